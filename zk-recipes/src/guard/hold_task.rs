//! The background task that watches a held node and its session, and publishes the [`LockState`].
//!
//! Invariants:
//!
//! * A read confirms ownership only if the connection did not change between request and reply.
//! * The task exits when the node is gone. The state channel closes once the task has exited and
//!   the hold has been dropped.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use tokio::sync::watch;
use zk_client::__private::ClientExt as _;
use zk_client::{Client, Error, ErrorKind, EventKind, NodeData, OneshotWatch, QuorumHeartbeat};
use zk_proto::{ErrorCode, Stat, ZPathBuf};

use super::hold_log::HoldLog;
use super::revocations::VersionedData;
use super::state::{HoldEvent, LockState};
use crate::line::Turn;
use crate::session::{ConnectionMonitor, ConnectionState};
use crate::sync::Mutex;
use crate::telemetry::Activity;
use crate::znode::owned_node::is_same_node;

/// How often to read a node that cannot be watched because it is unreadable.
const UNREADABLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The state shared by a hold and its [`HoldTask`]. The channels close once both are dropped.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) client: Client,
    pub(super) path: ZPathBuf,
    pub(super) stat: Stat,
    pub(super) log: Arc<HoldLog>,
    pub(super) state: watch::Sender<LockState>,
    /// The node's version and data as of the last read.
    pub(super) data: watch::Sender<VersionedData>,
    /// Set for a lock or lease, until the state is final.
    pub(super) activity: Mutex<Option<Activity>>,
    /// Set for an exclusive lock or a lease, until it is lost or its node is being deleted.
    pub(super) turn: Mutex<Option<Turn>>,
}

impl Shared {
    /// Applies an event and returns the new state.
    pub(super) fn apply(&self, event: HoldEvent) -> LockState {
        let session = self.stat.ephemeral_owner;
        let mut next = LockState::Held;
        self.state.send_if_modified(|state| {
            next = state.transition(session, event);
            let changed = next != *state;
            if changed {
                tracing::debug!(
                    path = %self.path,
                    session_id = %session,
                    from = ?*state,
                    to = ?next,
                    "hold state changed"
                );
                *state = next;
            }
            changed
        });
        if let LockState::Lost(loss) = next {
            self.log.on_lost(loss);
            self.end_turn();
        }
        if let Some(activity) = self.activity.lock().take_if(|_| next.is_final()) {
            activity.finish(if next == LockState::Released {
                "released"
            } else {
                "lost"
            });
        }
        next
    }

    /// Lets the client's next task join the lock's queue.
    pub(super) fn end_turn(&self) {
        let turn = self.turn.lock().take();
        drop(turn);
    }

    /// Records that the node is gone.
    ///
    /// Applies the connection state first, so that the loss reason is `SessionEnded` rather than
    /// `NodeDeleted` if the session has ended.
    pub(super) fn on_node_gone(&self, connection: ConnectionState) -> LockState {
        self.apply(HoldEvent::Connection(connection));
        self.apply(HoldEvent::NodeGone)
    }

    /// Handles a failed read of the node.
    ///
    /// If `error` means that ownership was lost, this updates the state and returns it. Otherwise
    /// it returns `error` unchanged.
    pub(super) fn on_read_error(
        &self,
        error: Error,
        connection: ConnectionState,
    ) -> Result<LockState, Error> {
        match error.kind() {
            ErrorKind::Server(ErrorCode::NO_NODE) => Ok(self.on_node_gone(connection)),
            ErrorKind::SessionExpired => {
                Ok(self.apply(HoldEvent::Connection(ConnectionState::NoSession)))
            }
            ErrorKind::Closed => Ok(self.apply(HoldEvent::Connection(ConnectionState::Closed))),
            ErrorKind::AuthFailed => {
                Ok(self.apply(HoldEvent::Connection(ConnectionState::AuthFailed)))
            }
            _ => Err(error),
        }
    }
}

/// The background task that monitors the node and session of a hold.
pub(crate) struct HoldTask {
    shared: Arc<Shared>,
    connection: ConnectionMonitor,
    watch: Option<OneshotWatch>,
    /// Whether the last read failed.
    is_unreadable: bool,
    /// Keeps the quorum heartbeat running. The task owns it so that the heartbeat stops when the
    /// lock is lost, even if the guard still exists.
    _heartbeat: QuorumHeartbeat,
}

/// A future that reads the lock's node. It also sets a new watch if the previous watch has fired.
type ReadFuture = BoxFuture<'static, ReadResult>;
type ReadResult = Result<(NodeData, Option<OneshotWatch>), Error>;

impl HoldTask {
    pub(super) fn new(
        shared: Arc<Shared>,
        connection: ConnectionMonitor,
        watch: Option<OneshotWatch>,
    ) -> Self {
        Self {
            _heartbeat: shared.client.quorum_heartbeat(),
            shared,
            connection,
            watch,
            is_unreadable: false,
        }
    }

    pub(crate) async fn run(mut self) {
        let session = self.shared.stat.ephemeral_owner;
        let mut pending_read: Option<ReadFuture> = self.watch.is_none().then(|| self.read_node());
        let mut deadline_jumps = self.shared.client.deadline_jumps();
        while !self.is_finished(pending_read.is_some()) {
            let deadline = self.check_deadline().map(tokio::time::sleep);
            let own_watch = self.watch.as_mut();
            let read = pending_read.as_mut();
            tokio::select! {
                biased;
                state = self.connection.changed() => {
                    self.shared.apply(HoldEvent::Connection(state));
                    // The session ended, so the node is gone and there is nothing left to monitor.
                    if state.session() != Some(session) {
                        return;
                    }
                    // Discard any in-flight read, which was sent on the previous connection.
                    pending_read = matches!(state, ConnectionState::Connected(_)).then(|| self.read_node());
                }
                Some(event) = OptionFuture::from(own_watch) => {
                    self.watch = None;
                    match event.kind {
                        // The client updates the session state before it closes watches.
                        EventKind::Closed => {
                            self.shared.apply(HoldEvent::Connection(self.connection.state()));
                            return;
                        }
                        EventKind::Deleted => {
                            self.shared.on_node_gone(self.connection.state());
                            return;
                        }
                        _ => pending_read = Some(self.read_node()),
                    }
                }
                Some(result) = OptionFuture::from(read) => {
                    if self.on_read_result(result) {
                        return;
                    }
                    pending_read = self.is_unreadable.then(|| self.read_node_later());
                }
                Ok(()) = deadline_jumps.changed() => {}
                Some(()) = OptionFuture::from(deadline) => {}
            }
        }
    }

    /// Logs that the safety deadline has passed or recovered, and returns the time until it passes.
    ///
    /// Not every holder runs its work through the guard. Some only check the state.
    fn check_deadline(&self) -> Option<Duration> {
        let safe_for = self.shared.client.safe_for();
        let shared = &self.shared;
        let connection = HoldEvent::Connection(self.connection.state());
        let state = shared
            .state
            .borrow()
            .transition(shared.stat.ephemeral_owner, connection);
        match state {
            LockState::Lost(_) | LockState::Released => return None,
            _ if safe_for.is_zero() => shared.log.on_deadline(),
            LockState::Held => shared.log.on_confirmed(),
            LockState::Suspended => {}
        }
        (!safe_for.is_zero()).then_some(safe_for)
    }

    /// Returns whether the task can exit. After a release, the task keeps running until the node is
    /// gone.
    fn is_finished(&self, is_reading: bool) -> bool {
        match *self.shared.state.borrow() {
            LockState::Lost(_) => true,
            LockState::Released => self.watch.is_none() && !is_reading,
            _ => false,
        }
    }

    fn read_node(&self) -> ReadFuture {
        let shared = Arc::clone(&self.shared);
        let has_watch = self.watch.is_some();
        Box::pin(async move {
            let read = shared.client.get_data(shared.path.as_path());
            if has_watch {
                read.send().await.map(|node| (node, None))
            } else {
                let (node, watch) = read.watch().send().await?;
                Ok((node, Some(watch)))
            }
        })
    }

    /// Polls an unreadable node. The server reports a missing node regardless of its ACL.
    fn read_node_later(&self) -> ReadFuture {
        let read = self.read_node();
        Box::pin(async move {
            tokio::time::sleep(UNREADABLE_POLL_INTERVAL).await;
            read.await
        })
    }

    /// Applies the result of a read. Returns `true` if the task should exit.
    fn on_read_result(&mut self, result: ReadResult) -> bool {
        let was_unreadable = std::mem::replace(&mut self.is_unreadable, result.is_err());
        match result {
            Ok((node, watch)) if is_same_node(&self.shared.stat, &node.stat) => {
                if watch.is_some() {
                    self.watch = watch;
                }
                let version = node.stat.version;
                self.shared.data.send_if_modified(|known| {
                    let changed = known.version != version;
                    if changed {
                        *known = VersionedData {
                            version,
                            data: node.data,
                        };
                    }
                    changed
                });
                self.shared.apply(HoldEvent::NodeVerified);
                false
            }
            Ok(_) => {
                self.shared.on_node_gone(self.connection.state());
                true
            }
            Err(error) => match self.shared.on_read_error(error, self.connection.state()) {
                Ok(state) => state.is_final(),
                Err(error) => {
                    if !was_unreadable {
                        let context =
                            "failed to verify ownership of a lock, lease, leader or claim node";
                        self.shared.client.report_background_error(context, error);
                    }
                    self.shared.apply(HoldEvent::NodeUnreadable).is_final()
                }
            },
        }
    }
}

impl Drop for HoldTask {
    fn drop(&mut self) {
        self.shared.apply(HoldEvent::TaskDropped);
    }
}

/// The result of the last read of our node.
#[derive(Debug, Default)]
pub(crate) struct LastRead {
    /// A watch that fires when the node next changes.
    pub(crate) watch: Option<OneshotWatch>,
    /// The node's version and data, if they are known.
    pub(crate) data: Option<VersionedData>,
}

impl LastRead {
    pub(crate) fn new(node: NodeData, watch: OneshotWatch) -> Self {
        Self {
            watch: Some(watch),
            data: Some(VersionedData {
                version: node.stat.version,
                data: node.data,
            }),
        }
    }
}
