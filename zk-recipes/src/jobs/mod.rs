//! Jobs that run once per period across all replicas of a service.
//!
//! Every replica starts a [`ScheduledJob`] with the same path and [`Schedule`]. The [`Guarantee`]
//! decides whether a failed or interrupted period is retried, and [`MissedPeriods`] what happens
//! after downtime. Any process can read the [`JobStatus`].
//!
//! A job has two nodes. `<path>/lock` is a mutex that every run holds. `<path>/state` contains the
//! status, and is written before and after each run in a transaction that checks the lock.

mod clock;
mod job;
mod replica;
mod rules;
mod run;
mod schedule;
mod status;

#[doc(no_inline)]
pub use jiff::Timestamp;

pub use self::clock::Clock;
pub use self::job::{JobBuilder, ScheduledJob};
pub use self::rules::{Guarantee, MissedPeriods};
pub use self::run::Run;
pub use self::schedule::{Schedule, ScheduleError};
pub use self::status::{JobStatus, RunOutcome, RunRecord};
