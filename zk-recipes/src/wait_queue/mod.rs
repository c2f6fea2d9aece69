//! Queues of sequential nodes, on which locks, semaphores and elections are built.
//!
//! | Module | Responsibility | Pure |
//! |---|---|---|
//! | [`queue`] | Listing the contenders in a queue | |
//! | [`participant`] | The public description of a contender | yes |
//! | [`contender`] | Waiting in a queue to acquire a lock, lease or leadership | |
//! | [`acquisition`] | Requeueing or failing after session expiry | |

pub(crate) mod acquisition;
pub(crate) mod contender;
pub(crate) mod participant;
pub(crate) mod queue;
