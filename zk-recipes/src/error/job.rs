//! Errors that are specific to scheduled jobs.

use std::fmt;
use std::time::Duration;

use jiff::Timestamp;

/// A failure that is specific to scheduled jobs. See [`ErrorKind::Job`](super::ErrorKind::Job).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JobError {
    /// The job returned an error or panicked.
    #[non_exhaustive]
    Failed {
        /// The scheduled time of the period.
        scheduled: Timestamp,
        /// The message of the error or panic.
        message: String,
    },
    /// The run was canceled because it took too long.
    #[non_exhaustive]
    TimedOut {
        /// The scheduled time of the period.
        scheduled: Timestamp,
        /// The [run timeout](crate::jobs::JobBuilder::run_timeout).
        limit: Duration,
    },
    /// There is no job at the path.
    NotFound,
    /// The job cannot be triggered, because no replica has started it yet.
    NotStarted,
    /// The job cannot be resumed, because it is not paused.
    NotPaused,
    /// The job was not resumed, because of [`FailIfSeveral`](crate::jobs::Backlog::FailIfSeveral).
    #[non_exhaustive]
    Backlog {
        /// The number of periods that are due, counting up to 10,000.
        periods: usize,
    },
    /// This replica's clock is too far from the ensemble's, so it does not run the job.
    #[non_exhaustive]
    ClockSkew {
        /// The difference between the clocks.
        skew: Duration,
        /// The [limit](crate::jobs::JobBuilder::max_clock_skew).
        limit: Duration,
    },
    /// The job's status was written at a time that has not come yet, so the job does not run.
    #[non_exhaustive]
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
            Self::NotStarted => f.write_str(
                "the job was not triggered, because no replica has started it yet; start one first",
            ),
            Self::NotPaused => f.write_str("the job is not paused, so nothing was changed"),
            Self::Backlog { periods } => write!(
                f,
                "the job is still paused, because at least {periods} periods are due; choose \
                 whether to run none, the latest or all"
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
