//! Whether anything still does a latch's work after a panic.
//!
//! The panic may have ended the loop that calls `leadership`, while another clone keeps the latch
//! in the election. Nothing shows that, except that no guard is taken any more.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::guard::FencingToken;

/// How long a latch leads after a panic without anybody taking a guard. It leaves room for a loop
/// that pauses after a failure.
const UNCLAIMED_TERM_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Worker(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    /// The term of the last guard that was taken.
    term: Option<FencingToken>,
    /// Whether work of that term has panicked since.
    has_panicked: bool,
}

impl Worker {
    pub(super) fn on_guard_taken(&self, term: FencingToken) {
        self.0.send_if_modified(|state| {
            state.term = Some(term);
            std::mem::take(&mut state.has_panicked)
        });
    }

    pub(super) fn on_panic(&self, term: FencingToken) {
        self.0.send_if_modified(|state| {
            // The work of an earlier term says nothing about a task that has taken a guard since.
            state.has_panicked |= state.term == Some(term);
            state.has_panicked
        });
    }

    /// Waits until work has panicked, and nobody has taken a guard for [`UNCLAIMED_TERM_TIMEOUT`].
    pub(super) async fn gone(&self) {
        let mut state = self.0.subscribe();
        loop {
            // The waits cannot fail, because `self` has the sender.
            drop(state.wait_for(|state| state.has_panicked).await);
            let returned = state.wait_for(|state| !state.has_panicked);
            if timeout(UNCLAIMED_TERM_TIMEOUT, returned).await.is_err() {
                return;
            }
        }
    }
}
