//! Errors that are specific to scheduled jobs.

use std::fmt;
use std::time::Duration;

use jiff::Timestamp;

/// A failure that is specific to scheduled jobs. See [`ErrorKind::Job`](super::ErrorKind::Job).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JobError {
    /// The job returned an error or panicked.
    Failed {
        /// The scheduled time of the period.
        scheduled: Timestamp,
        /// The message of the error or panic.
        message: String,
    },
    /// This replica's clock is too far from the ensemble's, so it does not run the job.
    ClockSkew {
        /// The difference between the clocks.
        skew: Duration,
        /// The [limit](crate::jobs::JobBuilder::max_clock_skew).
        limit: Duration,
    },
    /// The job's status was written at a time that has not come yet, so the job does not run.
    StatusInFuture {
        /// How far in the future that time is.
        ahead: Duration,
    },
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed { scheduled, message } => {
                write!(f, "the run for {scheduled} failed: {message}")
            }
            Self::ClockSkew { skew, limit } => write!(
                f,
                "this replica does not run the job, because its clock is {skew:.0?} from the \
                 ensemble's, and max_clock_skew is {limit:?}; correct the clock that is wrong"
            ),
            Self::StatusInFuture { ahead } => write!(
                f,
                "the job does not run, because its status is dated {ahead:.0?} in the future; \
                 correct the clocks, or delete the job's `state` node to restart the schedule"
            ),
        }
    }
}
