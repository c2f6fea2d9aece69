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
    /// The run was canceled because it took too long.
    TimedOut {
        /// The scheduled time of the period.
        scheduled: Timestamp,
        /// The [run timeout](crate::jobs::JobBuilder::run_timeout).
        limit: Duration,
    },
    /// No replica has ever started a job at the path.
    NotFound,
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

impl std::error::Error for JobError {}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed { scheduled, message } => {
                write!(f, "the run for {scheduled} failed: {message}")
            }
            Self::TimedOut { scheduled, limit } => write!(
                f,
                "the run for {scheduled} was canceled, because it exceeded the run_timeout of \
                 {limit:?}"
            ),
            Self::NotFound => f.write_str(
                "there is no scheduled job here, so nothing was changed; check the path, or start \
                 a replica first",
            ),
            Self::ClockSkew { skew, limit } => write!(
                f,
                "this replica does not run the job, because its clock is {skew:.0?} from the \
                 ensemble's, and max_clock_skew is {limit:?}; correct the clock that is wrong"
            ),
            Self::StatusInFuture { ahead } => write!(
                f,
                "the job does not run, because its status is dated {ahead:.0?} in the future; \
                 correct the clocks, or skip the job's backlog to restart the schedule"
            ),
        }
    }
}
