//! An adapter that exposes a leader selector's term as a held resource.
//!
//! The selector runs a placeholder future that only waits for the term to be released. The selector
//! itself is not polled during the term. If it were, it would drop the placeholder as soon as
//! leadership is lost. Another participant could then become leader while the command is still
//! shutting down. Instead, the [parent module](super) stops the command, as it does for locks.

use std::pin::Pin;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use zk_client::{Client, SessionId};
use zk_recipes::guard::{FencingToken, GuardWatcher, LockState};
use zk_recipes::stream::Changes;
use zk_recipes::{Error, LeaderSelector};

use super::held::{Held, RELEASE_TIMEOUT};
use super::{WaitMode, unless_timed_out};

/// A term of leadership, which lasts until it is released or dropped.
pub(crate) struct LeaderTerm {
    path: String,
    /// A view that is pinned to the term's session.
    client: Client,
    watcher: GuardWatcher,
    changes: Changes<LockState>,
    /// Dropping this sender ends the term by completing the future that the selector runs.
    release_tx: oneshot::Sender<!>,
    /// The future that runs the selector. `None` if leadership was lost immediately and the future
    /// has already completed.
    run: Option<SelectorRun>,
}

type SelectorRun = Pin<Box<dyn Future<Output = Result<Result<(), !>, Error>>>>;

impl LeaderTerm {
    /// Waits until the selector becomes leader. Returns `None` if leadership is not acquired within
    /// the time limit set by `wait_mode`.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the selector leaves the election in the background.
    pub(crate) async fn acquire(
        client: &Client,
        selector: LeaderSelector,
        wait_mode: WaitMode,
    ) -> Result<Option<Self>, Error> {
        let path = selector.path().as_str().to_owned();
        let (term_tx, mut term_rx) = mpsc::unbounded_channel();
        let mut run: SelectorRun = Box::pin(async move {
            let work = |term: zk_recipes::leader::LeaderTerm| {
                let (release_tx, release_rx) = oneshot::channel();
                // The send cannot fail, because this task still owns the receiver.
                drop(term_tx.send((term.watcher().clone(), release_tx)));
                async move {
                    // No value is ever sent; the sender is dropped when the term ends.
                    let _released = release_rx.await;
                    Ok(())
                }
            };
            match wait_mode {
                WaitMode::Forever => selector.run(work).await,
                WaitMode::Timeout(timeout) => selector.run_timeout(timeout, work).await,
                WaitMode::NoWait => selector.run_timeout(Duration::ZERO, work).await,
            }
        });
        let ((watcher, release_tx), run) = tokio::select! {
            biased;
            result = &mut run => match term_rx.try_recv() {
                Ok(term) => (term, None),
                Err(_) => return unless_timed_out(result).map(|_| None),
            },
            Some(term) = term_rx.recv() => (term, Some(run)),
        };
        Ok(Some(Self {
            path,
            client: client.with_session(watcher.session_id()),
            changes: watcher.state_changes(),
            watcher,
            release_tx,
            run,
        }))
    }

    pub(crate) fn fencing_token(&self) -> FencingToken {
        self.watcher.fencing_token()
    }
}

impl Held for LeaderTerm {
    fn tokens(&self) -> Vec<(String, u64)> {
        vec![(self.path.clone(), self.fencing_token().get())]
    }

    fn contender_session(&self) -> Option<SessionId> {
        Some(self.watcher.session_id())
    }

    fn safe_for(&self) -> Duration {
        self.client.safe_for()
    }

    fn state(&self) -> LockState {
        self.watcher.state()
    }

    async fn changed(&mut self) {
        if self.changes.next().await.is_none() {
            // The state is final and will not change again.
            std::future::pending().await
        }
    }

    async fn release(self) {
        drop(self.release_tx);
        if let Some(run) = self.run {
            // If the release fails, closing the session afterwards gives up leadership.
            drop(tokio::time::timeout(RELEASE_TIMEOUT, run).await);
        }
    }
}
