//! The queue of events that a member has received from its peers. It is used by both the TCP and
//! in-memory transports.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;
use zk_proto::Zxid;
use zk_zab::QuorumConnId;

use super::shutdown::Failure;
use crate::config::ClientPort;
use crate::engine::PeerEvent;
use crate::state::Time;
use crate::sync::Mutex;

/// The maximum number of queued events. When the queue is full, the transport stops reading from
/// peer connections.
const MAX_QUEUED_EVENTS: usize = 4096;

/// The maximum number of transaction bytes waiting to be written to disk. At this limit, a learner
/// stops reading from its leader.
///
/// The limit exceeds the amount of data that an ensemble can have in flight. A learner can
/// therefore reach it only by falling behind the quorum. The leader then disconnects the learner,
/// and the learner resyncs once its disk has caught up.
const MAX_UNWRITTEN_BYTES: usize = 256 << 20;

/// The new address of each client port that changes, or `None` to close it.
pub(crate) type PortChanges = BTreeMap<ClientPort, Option<SocketAddr>>;

/// An item in a member's inbox.
#[derive(Debug)]
pub(crate) enum Incoming {
    /// A reconfiguration has changed this server's client addresses.
    PortChanges(PortChanges),
    /// An event to pass to the engine.
    Event(PeerEvent),
    /// A chunk of snapshot data. The leader sends these chunks after a SNAP packet.
    SnapshotChunk(QuorumConnId, Bytes),
    /// An incoming connection on this member's quorum port.
    ConnectRequest(AcceptId),
    /// A deferred [`Command::ReadLog`](crate::engine::Command::ReadLog) that is now ready to run.
    ///
    /// The command is deferred until the previous batch of transactions has been sent to the
    /// learner.
    ReadLog(QuorumConnId, Zxid, bool),
    /// The transport cannot continue, so the server must stop.
    Failed(Failure),
}

/// A queue of incoming events for a member's peer thread.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    state: Mutex<InboxState>,
    wakeup: Notify,
    /// Notified when the queue is drained or the backlog of disk writes falls below its limit.
    capacity_freed: Notify,
    /// The number of transaction bytes queued for the disk but not yet persisted.
    unwritten_bytes: AtomicUsize,
}

#[derive(Debug, Default)]
struct InboxState {
    incoming: VecDeque<Incoming>,
    /// The time at which the peer thread will wake up, or `None` if it is awake.
    sleeps_until: Option<Time>,
    /// The earliest deadline passed to `wake_at` since the thread last woke up.
    earliest_deadline: Option<Time>,
    is_closed: bool,
}

impl Inbox {
    pub(crate) fn push(&self, incoming: Incoming) {
        let mut state = self.state.lock();
        state.incoming.push_back(incoming);
        let was_sleeping = state.sleeps_until.take().is_some();
        drop(state);
        if was_sleeping {
            self.wakeup.notify_one();
        }
    }

    /// Waits until the queue is below its length limit.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_for_capacity(&self) {
        loop {
            let capacity_freed = self.capacity_freed.notified();
            if self.state.lock().incoming.len() < MAX_QUEUED_EVENTS {
                return;
            }
            capacity_freed.await;
        }
    }

    /// Adds `bytes` to the count of bytes waiting to be written to disk.
    pub(crate) fn on_write_queued(&self, bytes: usize) {
        self.unwritten_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Subtracts `bytes` from the count of bytes waiting to be written to disk.
    pub(crate) fn on_write_persisted(&self, bytes: usize) {
        let before = self.unwritten_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if before >= MAX_UNWRITTEN_BYTES {
            self.capacity_freed.notify_waiters();
        }
    }

    /// Waits until the backlog of unwritten transactions is below its limit.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_for_disk_capacity(&self) {
        loop {
            let capacity_freed = self.capacity_freed.notified();
            if self.unwritten_bytes.load(Ordering::Relaxed) < MAX_UNWRITTEN_BYTES {
                return;
            }
            capacity_freed.await;
        }
    }

    /// Ensures that the peer thread wakes up by `deadline` to tick the engine.
    pub(crate) fn wake_at(&self, deadline: Time) {
        let mut state = self.state.lock();
        // Record the deadline even if the thread is awake, because the thread may be about to sleep
        // based on an outdated deadline.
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

    /// Waits for an event, for a deadline earlier than `until`, or for `timer`, which must complete
    /// at `until`. Returns `true` if there are events to handle.
    pub(super) async fn wait(&self, until: Time, timer: impl Future<Output = ()>) -> bool {
        {
            let mut state = self.state.lock();
            let has_earlier_deadline = state.earliest_deadline.is_some_and(|at| at < until);
            if !state.incoming.is_empty() || state.is_closed || has_earlier_deadline {
                return !state.incoming.is_empty();
            }
            state.sleeps_until = Some(until);
        }
        tokio::select! {
            biased;
            () = self.wakeup.notified() => true,
            () = timer => false,
        }
    }

    /// Moves all queued events to `out`. Returns `false` if the inbox is closed.
    pub(crate) fn drain(&self, out: &mut VecDeque<Incoming>) -> bool {
        let mut state = self.state.lock();
        state.sleeps_until = None;
        state.earliest_deadline = None;
        out.append(&mut state.incoming);
        let is_open = !state.is_closed;
        drop(state);
        self.capacity_freed.notify_waiters();
        is_open
    }

    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.wakeup.notify_one();
    }
}

/// A unique id for an inbound quorum connection that has not been accepted yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct AcceptId(pub(crate) u64);
