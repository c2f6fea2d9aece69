//! Jobs that run once per period across all replicas of a service.
//!
//! **Experimental:** any release may change this module's API. Its znodes stay readable, unchanged
//! or through a migration.
//!
//! Every replica starts a [`ScheduledJob`] with the same path and [`Schedule`]. The [`Guarantee`]
//! decides whether a failed or interrupted period is retried, and [`MissedPeriods`] what happens
//! after downtime. Any process can read the [`JobStatus`], and pause or trigger the job with
//! [`JobControl`].
//!
//! | Node | Content |
//! |---|---|
//! | `<path>/lock` | The mutex that every run holds |
//! | `<path>/state` | The status, which only the holder of the lock writes |
//! | `<path>/control` | The requests of [`JobControl`] |
//! | `<path>/replicas/<uuid>` | The id and schedule of a live replica |

mod clock;
mod control;
mod job;
mod layout;
#[cfg(test)]
mod model;
mod replica;
mod rules;
mod run;
mod schedule;
mod status;

#[doc(no_inline)]
pub use jiff::Timestamp;

pub use self::control::JobControl;
pub use self::job::{JobBuilder, ScheduledJob};
pub use self::layout::Backlog;
pub use self::rules::{Guarantee, MissedPeriods};
pub use self::run::Run;
pub use self::schedule::{Schedule, ScheduleError};
pub use self::status::{JobStatus, RunOutcome, RunRecord, Skip, SkipReason};
