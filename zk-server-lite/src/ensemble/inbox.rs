//! `Inbox`: what has arrived at a member, from whatever network, and is not handled yet.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use zk_proto::Zxid;
use zk_zab::QuorumConnId;

use super::transport::AcceptId;
use crate::pipeline::PeerEvent;
use crate::time::Time;

/// With so much that is not handled, connections are not read on.
const MAX_QUEUED_EVENTS: usize = 4096;

/// With so many bytes that are not written, a learner hears no more of its leader. That is more than an ensemble has in process, so only a member
/// that no quorum waits for gets there. Its leader gives it up then, and it is synchronised when its disk has caught up.
const MAX_UNWRITTEN_BYTES: usize = 256 << 20;

/// Something for a member.
#[derive(Debug)]
pub(crate) enum Incoming {
    /// For its engine.
    Event(PeerEvent),
    /// A piece of the image behind a `SNAP`.
    SnapshotChunk(QuorumConnId, Bytes),
    /// Another member wants a connection to its quorum port.
    ConnectRequest(AcceptId),
    /// The learner behind this connection has been sent what was read of the log before: [`Command::ReadLog`](crate::pipeline::Command::ReadLog) can
    /// be executed.
    ReadLog(QuorumConnId, Zxid, bool),
}

/// What has arrived at a member and is not handled yet.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    state: Mutex<InboxState>,
    wakeup: Condvar,
    /// Told when the member has taken what was there, or its disk has caught up.
    capacity_freed: Notify,
    /// Bytes of transactions that the disk has not taken.
    unwritten_bytes: AtomicUsize,
}

#[derive(Debug, Default)]
struct InboxState {
    incoming: VecDeque<Incoming>,
    /// Until when the member's thread sleeps, if it does.
    sleeps_until: Option<Time>,
    /// The earliest deadline that was named since it slept last.
    earliest_deadline: Option<Time>,
    is_closed: bool,
}

impl Inbox {
    pub(super) fn push(&self, incoming: Incoming) {
        let mut state = lock(&self.state);
        state.incoming.push_back(incoming);
        // To wake somebody takes a system call, also if nobody sleeps.
        let was_sleeping = state.sleeps_until.take().is_some();
        drop(state);
        if was_sleeping {
            self.wakeup.notify_one();
        }
    }

    /// Waits until the member has caught up with what has arrived.
    ///
    /// # Cancellation
    /// Safe.
    pub(super) async fn wait_for_capacity(&self) {
        loop {
            let capacity_freed = self.capacity_freed.notified();
            if lock(&self.state).incoming.len() < MAX_QUEUED_EVENTS {
                return;
            }
            capacity_freed.await;
        }
    }

    /// So many bytes more are to be written.
    pub(super) fn on_write_queued(&self, bytes: usize) {
        self.unwritten_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// So many of them are.
    pub(super) fn on_write_persisted(&self, bytes: usize) {
        let before = self.unwritten_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if before >= MAX_UNWRITTEN_BYTES {
            self.capacity_freed.notify_waiters();
        }
    }

    /// Waits until the disk has caught up with what a leader has sent.
    ///
    /// # Cancellation
    /// Safe.
    pub(super) async fn wait_for_disk_capacity(&self) {
        loop {
            let capacity_freed = self.capacity_freed.notified();
            if self.unwritten_bytes.load(Ordering::Relaxed) < MAX_UNWRITTEN_BYTES {
                return;
            }
            capacity_freed.await;
        }
    }

    /// The engine has to hear the time then.
    pub(crate) fn wake_at(&self, deadline: Time) {
        let mut state = lock(&self.state);
        // Also while the thread is awake: it may have asked for the deadline before.
        state.earliest_deadline = Some(
            state
                .earliest_deadline
                .map_or(deadline, |current| current.min(deadline)),
        );
        if state.sleeps_until.is_some_and(|until| deadline < until) {
            state.sleeps_until = None;
            self.wakeup.notify_one();
        }
    }

    /// Waits for something, so long, which is until then, and takes all there is. False when the member ends.
    pub(crate) fn recv_all(
        &self,
        timeout: Duration,
        until: Time,
        out: &mut VecDeque<Incoming>,
    ) -> bool {
        let mut state = lock(&self.state);
        let has_earlier_deadline = state
            .earliest_deadline
            .is_some_and(|deadline| deadline < until);
        if state.incoming.is_empty() && !state.is_closed && !has_earlier_deadline {
            state.sleeps_until = Some(until);
            let waited = self.wakeup.wait_timeout(state, timeout);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        state.sleeps_until = None;
        state.earliest_deadline = None;
        out.append(&mut state.incoming);
        let is_open = !state.is_closed;
        drop(state);
        self.capacity_freed.notify_waiters();
        is_open
    }

    /// Whether the member's thread has done everything, and sleeps.
    pub(crate) fn is_idle(&self) -> bool {
        lock(&self.state).sleeps_until.is_some()
    }

    pub(crate) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.wakeup.notify_one();
    }
}

/// These locks guard plain values that no panic leaves half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
