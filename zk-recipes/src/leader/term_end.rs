//! The reasons for which a term ends.

use std::fmt;

use crate::error::LossReason;

/// The reason why a term ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TermEnd {
    /// The participant was closed, shut down or dropped.
    Closed,
    Resigned,
    Interrupted,
    JobCompleted,
    JobFailed,
    /// The safety deadline passed or was about to.
    MayHaveExpired,
    Lost(LossReason),
}

impl TermEnd {
    /// Returns the value of the `result` label.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Closed | Self::Lost(LossReason::ClientClosed) => "closed",
            Self::Resigned => "resigned",
            Self::Interrupted => "interrupted",
            Self::JobCompleted => "completed",
            Self::JobFailed => "failed",
            Self::MayHaveExpired | Self::Lost(_) => "lost",
        }
    }
}

impl fmt::Display for TermEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Closed => "the participant left the election",
            Self::Resigned => "the leader resigned",
            Self::Interrupted => "the job was interrupted",
            Self::JobCompleted => "the job completed",
            Self::JobFailed => "the job failed",
            Self::MayHaveExpired => "no quorum confirmed the session in time",
            Self::Lost(loss) => return loss.fmt(f),
        })
    }
}
