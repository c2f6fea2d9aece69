//! Tracking of an acquired lock, lease, leadership or queue claim until it is released or lost.
//!
//! A [`Hold`] has an [`OwnedNode`]. A background [`HoldTask`] watches the node and its session, and
//! publishes the [`LockState`]. A [`HoldWatcher`] observes that state without owning the node. This
//! module is independent of any particular recipe.
//!
//! Invariants:
//!
//! * A read confirms ownership only if the connection did not change between request and reply.
//! * The task exits when the node is gone. The state channel closes once the task has exited and
//!   the `Hold` has been dropped.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use zk_client::protected::random_id;
use zk_client::{
    Client, Error, ErrorKind, EventKind, NodeData, OneshotWatch, QuorumHeartbeat, SessionGuard,
};
use zk_proto::{CreateMode, ErrorCode, SessionId, Stat, ZPath, ZPathBuf, Zxid};

use crate::error::LossReason;
use crate::guard::local_turn::LocalTurn;
use crate::guard::state::HoldEvent;
use crate::guard::{FencingToken, LockState};
use crate::session::{AttemptError, ConnectionMonitor, ConnectionState};
use crate::sync::Mutex;
use crate::telemetry::{Activity, LockInfo};
use crate::znode::{ANY_VERSION, child_path};

/// How often to read a node that cannot be watched because it is unreadable.
const UNREADABLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An acquired lock, lease or leadership. Dropping it deletes the node in the background.
#[derive(Debug)]
pub(crate) struct Hold {
    shared: Arc<Shared>,
    watcher: HoldWatcher,
    /// The underlying node. It is deleted on drop, unless it is known to be deleted already.
    node: OwnedNode,
    /// The client whose retry policy bounds one-shot operations on the guard.
    user_client: Client,
    /// Keeps a runtime shutdown from closing the session while another thread relies on the node.
    _session: SessionGuard,
}

/// The state shared by a [`Hold`] and its [`HoldTask`]. The channels close once both are dropped.
#[derive(Debug)]
struct Shared {
    client: Client,
    path: ZPathBuf,
    stat: Stat,
    state: watch::Sender<LockState>,
    /// The node's version and data as of the last read.
    data: watch::Sender<(i32, Bytes)>,
    /// Set for a lock or lease, until the state is final.
    activity: Mutex<Option<Activity>>,
    /// Set for the lock of a key, until the state is final.
    local_turn: Mutex<Option<LocalTurn>>,
}

/// A handle that observes the state of a [`Hold`] without keeping the lock held.
#[derive(Clone, Debug)]
pub(crate) struct HoldWatcher {
    pub(crate) client: Client,
    pub(crate) path: ZPathBuf,
    pub(crate) session: SessionId,
    /// The fencing token. This is the node's czxid, except that a downgraded lock keeps the token
    /// of the original write lock.
    pub(crate) token: Zxid,
    pub(crate) state: watch::Receiver<LockState>,
    pub(crate) data: watch::Receiver<(i32, Bytes)>,
    pub(crate) connection: ConnectionMonitor,
}

impl Hold {
    /// Spawns a task that monitors `node`, and returns the `Hold` that owns the node.
    ///
    /// The task must see every connection state change that happened after ownership of the node
    /// was last verified. The caller must therefore not mark those changes as seen in `connection`.
    pub(crate) fn start(
        client: &Client,
        node: OwnedNode,
        last_read: LastRead,
        connection: ConnectionMonitor,
    ) -> Self {
        let (hold, task) = Self::new(client, node, last_read, connection);
        tokio::spawn(task.run());
        hold
    }

    /// Like [`start`](Self::start), but the caller runs the task. Until then, the state follows
    /// only the session.
    pub(crate) fn new(
        client: &Client,
        node: OwnedNode,
        last_read: LastRead,
        connection: ConnectionMonitor,
    ) -> (Self, HoldTask) {
        let shared = Arc::new(Shared {
            client: client.clone(),
            path: node.path().to_owned(),
            stat: *node.stat(),
            state: watch::Sender::new(LockState::Held),
            data: watch::Sender::new(last_read.data.unwrap_or_default()),
            activity: Mutex::new(None),
            local_turn: Mutex::new(None),
        });
        let task = HoldTask {
            shared: Arc::clone(&shared),
            connection: connection.clone(),
            watch: last_read.watch,
            is_unreadable: false,
            _heartbeat: client.quorum_heartbeat(),
        };
        let watcher = HoldWatcher {
            client: client.clone(),
            path: shared.path.clone(),
            session: node.session(),
            token: node.stat().czxid,
            state: shared.state.subscribe(),
            data: shared.data.subscribe(),
            connection,
        };
        let hold = Self {
            shared,
            watcher,
            node,
            user_client: client.clone(),
            _session: client.session_guard(),
        };
        (hold, task)
    }

    /// Sets the client whose retry policy bounds one-shot operations on the guard.
    pub(crate) fn with_user_client(mut self, client: &Client) -> Self {
        self.user_client = client.clone();
        self
    }

    pub(crate) fn user_client(&self) -> &Client {
        &self.user_client
    }

    /// Replaces the fencing token, so that a downgraded lock keeps the token of the original lock.
    ///
    /// A downgraded lock cannot use its own czxid, which may be higher than the next holder's
    /// token. A resource that checks fencing tokens would then reject the next holder.
    pub(crate) fn with_token(mut self, token: Zxid) -> Self {
        self.watcher.token = token;
        self
    }

    /// Reports this as a hold of `lock` in spans and metrics.
    pub(crate) fn report_as(&self, lock: LockInfo<'_>) {
        let mut activity = self.shared.activity.lock();
        if !self.shared.state.borrow().is_final() {
            *activity = Some(lock.hold(FencingToken::new(self.token()).get()));
        }
    }

    /// Keeps `turn` until the lock is released or lost. A lost guard that has not been dropped then
    /// blocks this client's waiters no more than it blocks other clients.
    pub(crate) fn keep_until_ended(&self, turn: LocalTurn) {
        let mut local_turn = self.shared.local_turn.lock();
        if !self.shared.state.borrow().is_final() {
            *local_turn = Some(turn);
        }
    }

    pub(crate) fn watcher(&self) -> &HoldWatcher {
        &self.watcher
    }

    pub(crate) fn path(&self) -> ZPath<'_> {
        self.node.path()
    }

    pub(crate) fn token(&self) -> Zxid {
        self.watcher.token
    }

    /// Reads the node to verify that this client still owns it, and returns the updated state.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn verify(&self) -> Result<LockState, Error> {
        let (shared, session) = (&self.shared, self.watcher.session);
        let state = self.watcher.state();
        if state.is_final() {
            return Ok(state);
        }
        let mut connection = self.watcher.connection.clone();
        loop {
            connection.mark_seen();
            let read = shared.client.get_data(self.path()).send();
            match connection.run_in_session(session, read).await {
                Ok(Ok(node)) if is_same_node(&shared.stat, &node.stat) => {
                    // Confirm that the session is alive, because a server that is partitioned from
                    // its quorum can still return a node that has been deleted.
                    shared.client.wait_until_safe(session).await;
                    if connection.has_stayed_connected(session) {
                        return Ok(shared.apply(HoldEvent::NodeVerified));
                    }
                    // The connection was lost, or the server is partitioned from the quorum, so the
                    // reply may be stale. Retry after reconnecting.
                    let state =
                        shared.apply(HoldEvent::Connection(connection.wait_resolved().await));
                    if state.is_final() {
                        return Ok(state);
                    }
                }
                Ok(Ok(_)) => return Ok(shared.on_node_gone(connection.state())),
                Ok(Err(error)) => return shared.on_read_error(error, connection.state()),
                Err(ended) => return Ok(shared.apply(HoldEvent::Connection(ended))),
            }
        }
    }

    /// Ends the term, which cancels the leader's work. The node remains until the `Hold` is
    /// dropped.
    pub(crate) fn resign(&self) {
        self.shared.apply(HoldEvent::Resigned);
    }

    /// Deletes the node. If the connection is lost, retries for as long as the session is alive.
    ///
    /// If the delete cannot be confirmed, the client's background worker keeps retrying it.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The client's background worker completes the delete.
    pub(crate) async fn release(&self) -> Result<(), AttemptError> {
        // Mark the lock as released first, so that no work relies on it while the delete is in
        // flight.
        self.mark_released();
        self.node.delete(&self.watcher.connection).await
    }

    /// Sets the state to `Released`, or to `Lost` if the session has already ended.
    ///
    /// The session is checked here because a [`HoldWatcher`] may report `Lost` before the
    /// monitoring task notices that the session has ended. The state must not then change to
    /// `Released`.
    pub(crate) fn mark_released(&self) -> LockState {
        let connection = self.watcher.connection.state();
        self.shared.apply(HoldEvent::Connection(connection));
        self.shared.apply(HoldEvent::Released)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // `self.node` is dropped next, which deletes the node. The monitoring task runs until the
        // node is gone.
        if self.mark_released() == LockState::Lost(LossReason::NodeDeleted) {
            self.node.mark_gone();
        }
    }
}

impl HoldWatcher {
    /// Returns the current state of the lock, lease or leadership.
    ///
    /// This also checks the session, because the monitoring task may not have run yet after a
    /// process pause.
    ///
    /// If the server has not responded for too long, this returns `Suspended` but leaves the stored
    /// state unchanged. That condition is temporary: either the server responds, or the connection
    /// state changes.
    pub(crate) fn state(&self) -> LockState {
        let event = HoldEvent::Connection(self.connection.state());
        let published = *self.state.borrow();
        match published.transition(self.session, event) {
            LockState::Held if self.connection.is_in_doubt() => LockState::Suspended,
            state => state,
        }
    }
}

impl Shared {
    /// Applies an event and returns the new state.
    fn apply(&self, event: HoldEvent) -> LockState {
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
        drop(self.local_turn.lock().take_if(|_| next.is_final()));
        if let Some(activity) = self.activity.lock().take_if(|_| next.is_final()) {
            activity.finish(if next == LockState::Released {
                "released"
            } else {
                "lost"
            });
        }
        next
    }

    /// Records that the node is gone.
    ///
    /// Applies the connection state first, so that the loss reason is `SessionEnded` rather than
    /// `NodeDeleted` if the session has ended.
    fn on_node_gone(&self, connection: ConnectionState) -> LockState {
        self.apply(HoldEvent::Connection(connection));
        self.apply(HoldEvent::NodeGone)
    }

    /// Handles a failed read of the node.
    ///
    /// If `error` means that ownership was lost, this updates the state and returns it. Otherwise
    /// it returns `error` unchanged.
    fn on_read_error(&self, error: Error, connection: ConnectionState) -> Result<LockState, Error> {
        match error.kind() {
            ErrorKind::Server(ErrorCode::NO_NODE) => Ok(self.on_node_gone(connection)),
            ErrorKind::SessionExpired => {
                Ok(self.apply(HoldEvent::Connection(ConnectionState::NoSession)))
            }
            ErrorKind::Closed => Ok(self.apply(HoldEvent::Connection(ConnectionState::Closed))),
            _ => Err(error),
        }
    }
}

/// The background task that monitors the node and session of a [`Hold`].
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
type ReadFuture = Pin<Box<dyn Future<Output = ReadResult> + Send>>;
type ReadResult = Result<(NodeData, Option<OneshotWatch>), Error>;

impl HoldTask {
    pub(crate) async fn run(mut self) {
        let session = self.shared.stat.ephemeral_owner;
        let mut pending_read: Option<ReadFuture> = self.watch.is_none().then(|| self.read_node());
        while !self.is_finished(pending_read.is_some()) {
            let (own_watch, read) = (self.watch.as_mut(), pending_read.as_mut());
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
                event = async { match own_watch { Some(watch) => watch.await, None => std::future::pending().await } } => {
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
                result = async { match read { Some(pending_read) => pending_read.await, None => std::future::pending().await } } => {
                    if self.on_read_result(result) {
                        return;
                    }
                    pending_read = self.is_unreadable.then(|| self.read_node_later());
                }
            }
        }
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
                self.shared.data.send_if_modified(|data| {
                    let changed = data.0 != version;
                    if changed {
                        *data = (version, node.data);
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
    pub(crate) data: Option<(i32, Bytes)>,
}

impl LastRead {
    pub(crate) fn new(node: NodeData, watch: OneshotWatch) -> Self {
        Self {
            watch: Some(watch),
            data: Some((node.stat.version, node.data)),
        }
    }
}

/// An owned ephemeral node that is deleted on drop. It is created exactly once, even if a reply is
/// lost.
///
/// The node is created with the client's protected mode, which adds a UUID to the name. If the
/// reply is lost, the client searches for the node and checks its owner. If the request is
/// canceled, the client deletes the node. Once the node has been created, an [`OwnedNode`] owns it.
///
/// An `OwnedNode` is dropped together with the future or guard that holds it, for example after an
/// error or a runtime shutdown. The client's background worker then deletes the node. If the
/// connection is lost, the worker retries until the node is deleted or the session ends. All
/// drop-based cleanup in this crate uses this mechanism.
#[derive(Debug)]
#[must_use = "dropping an `OwnedNode` deletes the node"]
pub(crate) struct OwnedNode {
    client: Client,
    path: ZPathBuf,
    stat: Stat,
    gone: AtomicBool,
}

impl OwnedNode {
    /// Creates `<parent>/_c_<uuid>-<name>`, with a sequence number if `mode` is sequential.
    ///
    /// Missing parents are created as containers.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node is located and deleted in the background.
    pub(crate) async fn create(
        client: &Client,
        parent: ZPath<'_>,
        name: &str,
        mode: CreateMode,
        data: Bytes,
    ) -> Result<Self, Error> {
        let create = client.create(child_path(parent, name), data).mode(mode);
        let created = create.with_container_parents().protected().send().await?;
        Ok(Self {
            client: client.clone(),
            path: created.path,
            stat: created.stat,
            gone: AtomicBool::new(false),
        })
    }

    /// Creates the ephemeral node `<parent>/<uuid>`, for recipes whose node names are a plain UUID.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node is deleted in the background.
    pub(crate) async fn create_unique(client: &Client, parent: ZPath<'_>) -> Result<Self, Error> {
        let path = child_path(parent, &random_id().to_string());
        let mut node = Self {
            client: client.clone(),
            path: ZPathBuf::new(path).expect("a UUID is a valid node name"),
            stat: Stat::default(),
            gone: AtomicBool::new(false),
        };
        let create = client.create(node.path(), client.default_data());
        let create = create.mode(CreateMode::Ephemeral).with_container_parents();
        // If this future is canceled after this point, dropping `node` deletes the path. That is
        // safe because the name is unique.
        node.stat = match create.idempotent().send().await {
            Ok(created) => created.stat,
            // The reply was lost, and another client wrote to the node before the retry found it.
            Err(error) if error.is_node_exists() => {
                let found = client.exists(node.path()).send().await?;
                found.ok_or(error)?
            }
            Err(error) => return Err(error),
        };
        Ok(node)
    }

    /// Refers to a node that the caller deletes by other means.
    pub(crate) fn unmanaged(client: &Client, path: ZPathBuf, stat: Stat) -> Self {
        Self {
            client: client.clone(),
            path,
            stat,
            gone: AtomicBool::new(true),
        }
    }

    pub(crate) fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    pub(crate) fn name(&self) -> &str {
        self.path.name().unwrap_or_default()
    }

    /// Returns the `Stat` from when the node was created.
    ///
    /// If the create reply was lost, the `Stat` comes from the read that found the node.
    pub(crate) fn stat(&self) -> &Stat {
        &self.stat
    }

    pub(crate) fn session(&self) -> SessionId {
        self.stat.ephemeral_owner
    }

    /// Marks the node as already deleted, so that dropping `self` does not delete a newer node with
    /// the same name.
    pub(crate) fn mark_gone(&self) {
        self.gone.store(true, Ordering::Release);
    }

    /// Deletes the node. If the connection is lost, retries for as long as the session is alive.
    ///
    /// Returns [`NodeGone`](AttemptError::NodeGone) if the node was already deleted externally.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node is deleted in the background when `self` is dropped.
    pub(crate) async fn delete(&self, connection: &ConnectionMonitor) -> Result<(), AttemptError> {
        self.delete_version(connection, ANY_VERSION).await
    }

    /// Like [`delete`](Self::delete), but returns `false` without deleting if the node was modified
    /// since its creation.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node is deleted in the background when `self` is dropped, even if it was
    /// modified.
    pub(crate) async fn delete_if_unmodified(
        &self,
        connection: &ConnectionMonitor,
    ) -> Result<bool, AttemptError> {
        match self.delete_version(connection, 0).await {
            Ok(()) => Ok(true),
            Err(AttemptError::Request(error)) if error.is_bad_version() => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn delete_version(
        &self,
        connection: &ConnectionMonitor,
        version: i32,
    ) -> Result<(), AttemptError> {
        let delete = || {
            let delete = self.client.delete(self.path()).version(version);
            delete.unique_name().idempotent().send()
        };
        let mut delete = pin!(connection.retry_on_read_only(delete));
        let deleted = match connection
            .run_in_session(self.session(), delete.as_mut())
            .await
        {
            Ok(deleted) => deleted,
            // The client is closing, but still completes or fails every request that was already
            // submitted, so wait for the result.
            Err(ConnectionState::Closed) => delete.await,
            Err(_) => return Err(AttemptError::SessionEnded),
        };
        match deleted {
            Ok(()) => {
                self.mark_gone();
                Ok(())
            }
            Err(error) if error.is_no_node() => {
                self.mark_gone();
                Err(AttemptError::NodeGone)
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns whether `found` describes the same node as `created`, rather than a later node with the
/// same name. Compares the owner and czxid.
pub(crate) fn is_same_node(created: &Stat, found: &Stat) -> bool {
    found.ephemeral_owner == created.ephemeral_owner && found.czxid == created.czxid
}

impl Drop for OwnedNode {
    fn drop(&mut self) {
        if !self.gone.load(Ordering::Acquire) {
            self.client.delete_unique_in_background(self.path.as_path());
        }
    }
}
