//! Reporting the start and the end of a term.

use std::sync::Arc;

use tokio::time::Instant;

use super::candidate::Candidate;
use super::term_end::TermEnd;
use crate::error::LossReason;
use crate::guard::{GuardWatcher, LockState, WeakGuard};
use crate::telemetry::Activity;

/// A term in progress. Creating it reports that leadership was gained, and dropping it reports that
/// the term has ended, so each is reported exactly once however the term ends.
#[derive(Debug)]
pub(super) struct ActiveTerm {
    pub(super) candidate: Arc<Candidate>,
    pub(super) guard: WeakGuard,
    pub(super) watcher: GuardWatcher,
    /// The reason to report, unless the term was lost or the candidate was asked to step down.
    pub(super) end: TermEnd,
    pub(super) started: Instant,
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
            "gained {}",
            candidate.wording.role
        );
        Self {
            activity: Activity::leadership(
                candidate.queue.path(),
                &candidate.id,
                watcher.fencing_token().get(),
            ),
            candidate: Arc::clone(candidate),
            guard,
            watcher,
            end: TermEnd::Closed,
            started: Instant::now(),
        }
    }

    /// Returns why the term ended. A loss takes precedence over a request to step down, which takes
    /// precedence over `self.end`.
    fn reason(&self) -> TermEnd {
        match self.watcher.state() {
            LockState::Lost(loss) if loss != LossReason::Resigned => TermEnd::Lost(loss),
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
        let log = &self.watcher.last_hold().log;
        match reason {
            TermEnd::Lost(loss) => log.on_lost(loss),
            TermEnd::MayHaveExpired => log.on_abandoned(),
            _ => {}
        }
        // If a warning has reported the loss, do not also log the end of the term.
        if log.has_logged_loss() {
            return;
        }
        tracing::info!(
            path = %self.candidate.queue.path,
            id = self.candidate.id,
            token = %self.watcher.fencing_token(),
            reason = %self.candidate.wording.reason(reason),
            "{}",
            self.candidate.wording.ended
        );
    }
}
