//! The queue items that exist only in this client, and that `close` waits for.
//!
//! Those are background puts, and items that were removed from their queue but never delivered.
//! Storing them takes requests, so they are *drained* before the client stops.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};

use crate::sync::Mutex;

/// How far a client has come in closing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Open,
    Draining,
    /// The wait is over, and this many items were not confirmed.
    Drained {
        unconfirmed: usize,
    },
}

#[derive(Debug, Default)]
struct Counts {
    pending: usize,
    /// The items that have failed without a report to the application, or since `close` was called.
    failed: usize,
}

/// The pending items of a client.
#[derive(Debug, Default)]
pub(crate) struct ItemRegistry {
    counts: Mutex<Counts>,
    /// Changes only while `counts` is locked.
    phase: watch::Sender<Phase>,
    /// Notified when the last pending item of a draining client is confirmed or fails.
    emptied: Notify,
}

impl ItemRegistry {
    fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.phase() != Phase::Open
    }

    pub(crate) fn add(self: &Arc<Self>, count: usize) -> PendingItems {
        self.add_to(&mut self.counts.lock(), count)
    }

    pub(crate) fn add_unless_closing(self: &Arc<Self>, count: usize) -> Option<PendingItems> {
        let mut counts = self.counts.lock();
        (!self.is_closing()).then(|| self.add_to(&mut counts, count))
    }

    fn add_to(self: &Arc<Self>, counts: &mut Counts, count: usize) -> PendingItems {
        counts.pending += count;
        PendingItems {
            registry: Arc::clone(self),
            count,
            fate: Fate::Unknown,
        }
    }

    /// Stops counting `count` [failed](PendingItems::fail) items, unless the client is closing.
    pub(crate) fn forget_failed(&self, count: usize) {
        let mut counts = self.counts.lock();
        if !self.is_closing() {
            counts.failed -= count;
        }
    }

    /// Refuses new items. Returns a drain if this is the first call and any items are pending.
    pub(crate) fn start_drain(self: &Arc<Self>) -> Option<Drain> {
        let counts = self.counts.lock();
        if self.is_closing() {
            return None;
        }
        if counts.pending == 0 {
            self.phase.send_replace(Phase::Drained {
                unconfirmed: counts.failed,
            });
            return None;
        }
        self.phase.send_replace(Phase::Draining);
        Some(Drain(Arc::clone(self)))
    }

    /// Waits until `close` has been called.
    pub(crate) async fn closing(&self) {
        self.wait_for(|phase| *phase != Phase::Open).await;
    }

    /// Waits for the end of the drain, and returns the number of unconfirmed items.
    pub(crate) async fn drained(&self) -> usize {
        loop {
            let phase = self.phase();
            if let Phase::Drained { unconfirmed } = phase {
                return unconfirmed;
            }
            self.wait_for(|next| *next != phase).await;
        }
    }

    async fn wait_for(&self, condition: impl FnMut(&Phase) -> bool) {
        // This cannot fail, because `self` owns the sender.
        drop(self.phase.subscribe().wait_for(condition).await);
    }
}

/// The wait for a closing client's items. It ends when it is dropped, as by a runtime shutdown.
pub(crate) struct Drain(Arc<ItemRegistry>);

impl Drain {
    /// Waits until no item is pending, for at most `timeout`.
    pub(crate) async fn wait(&self, timeout: Duration) {
        let emptied = async {
            while self.0.counts.lock().pending > 0 {
                self.0.emptied.notified().await;
            }
        };
        // The items that are still pending after a timeout are counted on drop.
        let _ = tokio::time::timeout(timeout, emptied).await;
    }
}

impl Drop for Drain {
    fn drop(&mut self) {
        let counts = self.0.counts.lock();
        let unconfirmed = counts.pending + counts.failed;
        self.0.phase.send_replace(Phase::Drained { unconfirmed });
    }
}

/// Queue items that [`close`](crate::Client::close) waits for, and reports unless they are
/// [confirmed](Self::confirm).
#[derive(Debug)]
#[must_use = "`close` waits only until this is dropped"]
pub struct PendingItems {
    registry: Arc<ItemRegistry>,
    count: usize,
    fate: Fate,
}

#[derive(Clone, Copy, Debug)]
enum Fate {
    Unknown,
    Confirmed,
    Failed,
}

impl PendingItems {
    /// Records that the items are in their queue, or that the application has received them.
    pub fn confirm(mut self) {
        self.fate = Fate::Confirmed;
    }

    /// Records that the items may be lost, and that no caller has learned of that. `close` then
    /// fails, unless they are [forgotten](crate::__private::ClientExt::forget_failed_items) first.
    pub fn fail(mut self) {
        self.fate = Fate::Failed;
    }

    /// Calls [`confirm`](Self::confirm) or [`fail`](Self::fail), depending on `result`.
    pub fn settle<E>(self, result: &Result<(), E>) {
        match result {
            Ok(()) => self.confirm(),
            Err(_) => self.fail(),
        }
    }
}

impl Drop for PendingItems {
    fn drop(&mut self) {
        let mut counts = self.registry.counts.lock();
        counts.pending -= self.count;
        let is_draining = self.registry.phase() == Phase::Draining;
        match self.fate {
            Fate::Confirmed => {}
            // A caller has received the error.
            Fate::Unknown if !is_draining => {}
            Fate::Unknown | Fate::Failed => counts.failed += self.count,
        }
        if is_draining && counts.pending == 0 {
            self.registry.emptied.notify_one();
        }
    }
}
