//! The only place that reports gaining and losing leadership.

use std::fmt;
use std::sync::Arc;

use super::candidate::Candidate;
use crate::guard::{GuardWatcher, WeakGuard};
use crate::hold::state::{LockState, LossReason};
use crate::telemetry::Activity;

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
    pub(super) const HANDED_OVER: Self = Self::Lost(LossReason::HandedOver);

    /// Returns the value of the `result` label.
    fn label(self) -> &'static str {
        match self {
            Self::Closed | Self::Lost(LossReason::ClientClosed) => "closed",
            Self::Resigned => "resigned",
            Self::Interrupted => "interrupted",
            Self::JobCompleted => "completed",
            Self::JobFailed => "failed",
            Self::Lost(LossReason::HandedOver) => "handed_over",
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

/// A term in progress. Creating it reports that leadership was gained, and dropping it reports that
/// leadership was lost, so each is reported exactly once however the term ends.
#[derive(Debug)]
pub(super) struct ActiveTerm {
    candidate: Arc<Candidate>,
    pub(super) guard: WeakGuard,
    pub(super) watcher: GuardWatcher,
    /// The reason to report, unless the term was lost or the candidate was asked to step down.
    pub(super) end: TermEnd,
    activity: Activity,
}

impl ActiveTerm {
    pub(super) fn start(
        candidate: &Arc<Candidate>,
        guard: WeakGuard,
        watcher: GuardWatcher,
    ) -> Self {
        tracing::info!(
            path = %candidate.queue.path,
            id = candidate.id,
            token = %watcher.fencing_token(),
            "gained leadership"
        );
        Self {
            activity: Activity::leadership(
                candidate.queue.path(),
                &candidate.id,
                watcher.fencing_token(),
            ),
            candidate: Arc::clone(candidate),
            guard,
            watcher,
            end: TermEnd::Closed,
        }
    }

    fn reason(&self) -> TermEnd {
        match self.watcher.state() {
            LockState::Lost(loss) if loss != LossReason::HandedOver => TermEnd::Lost(loss),
            _ => {
                let requested = self
                    .candidate
                    .step_down_reason(self.watcher.fencing_token());
                requested.unwrap_or(self.end)
            }
        }
    }
}

impl Drop for ActiveTerm {
    fn drop(&mut self) {
        let reason = self.reason();
        self.activity.set_result(reason.label());
        tracing::info!(
            path = %self.candidate.queue.path,
            id = self.candidate.id,
            token = %self.watcher.fencing_token(),
            %reason,
            "lost leadership"
        );
    }
}
