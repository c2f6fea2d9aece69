//! The reasons for which a term ends.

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
