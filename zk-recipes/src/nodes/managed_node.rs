//! A node that is automatically re-created if it is deleted or its session expires.
//!
//! The node is maintained for as long as its handle exists. [`Ownership::decide`] is a pure
//! function that picks an action based on the node currently at the path. A background [`NodeTask`]
//! performs the action and publishes the [`NodeState`]. This module is independent of any
//! particular recipe.
//!
//! Invariants:
//!
//! * A node owned by the current session is never deleted and re-created. Other clients therefore
//!   see no change after a mere connection loss.
//! * A node from this client's earlier session is replaced in a single transaction, so other
//!   clients never see it missing.
//! * Another client's ephemeral node is replaced only on request, and only at startup. Two running
//!   clients therefore do not keep replacing each other's node.
//! * A persistent node is deleted only if this client was the last to write it.
//! * Every write and delete checks a version that was read over the same connection. After a
//!   connection loss, the node may belong to another client.
//! * A replacement has a different version than the node it replaces, so an in-flight write or
//!   delete from the previous owner fails.
//! * The latest data set by the caller is written only once. If another client overwrites it, that
//!   change is not reverted.
//! * The node is re-created even if the server rejected the latest data.

use std::collections::VecDeque;
use std::fmt;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use tokio::task::coop;
use tokio::time::Instant;
use zk_client::{
    Client, CreateMode, ErrorCode, OneshotWatch, Outcome, SessionId, Stat, ZPathBuf, Zxid,
};

use crate::error::{Error, ErrorKind};
use crate::operation::Operation;
use crate::session::attempt_error::AttemptError;
use crate::session::background_result::BackgroundResult;
use crate::session::backoff::Backoff;
use crate::session::client_views::with_unlimited_retry;
use crate::session::connection::{ConnectionMonitor, ConnectionState};
use crate::sync::Mutex;
use crate::znode::{ANY_VERSION, MAX_DATA_BYTES};

/// The name of the child node that is written periodically to keep a TTL node from expiring.
const TOUCH_CHILD_NAME: &str = "touch";

const WRITE_FAILED: &str = "failed to write data to a managed node";

/// The state of a node that this process creates and keeps alive, such as a `PersistentNode`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum NodeState {
    /// The node does not exist, or its creation has not been confirmed yet. It will be created as
    /// soon as possible.
    Absent,
    /// The node exists. Contains the node's creation zxid, so that re-creating the node changes the
    /// state.
    Present(Zxid),
    /// The connection is lost. An ephemeral node continues to exist until its session expires.
    /// Other kinds of nodes are not affected.
    Suspended,
    /// Another client's ephemeral node is at the path. This client creates its node once the other
    /// client's node is gone.
    TakenOver,
    /// The server refused to create or update the node, or a node of a different kind exists at the
    /// path.
    ///
    /// If the server refused the request, it is retried with backoff. If a conflicting node exists,
    /// the client waits for that node to be deleted and then retries.
    Refused(Error),
    /// The node is no longer kept alive, because its handle was closed or dropped, the client was
    /// closed, or the runtime shut down.
    Closed,
}

impl NodeState {
    /// Returns whether the client is connected and the node is known to exist.
    pub fn is_present(&self) -> bool {
        matches!(self, Self::Present(_))
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("absent"),
            Self::Present(_) => f.write_str("present"),
            Self::Suspended => f.write_str("suspended"),
            Self::TakenOver => f.write_str("taken over by another client"),
            Self::Refused(error) => write!(f, "refused: {error}"),
            Self::Closed => f.write_str("closed"),
        }
    }
}

impl Eq for NodeState {}

/// Two `Refused` states are equal if they have the same error message.
impl PartialEq for NodeState {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Present(one), Self::Present(other)) => one == other,
            (Self::Refused(one), Self::Refused(other)) => one.to_string() == other.to_string(),
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }
}

/// The kind of a [`ManagedNode`], which determines when the node is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeKind {
    /// Deleted when the session ends, or when the handle is closed or dropped.
    Ephemeral,
    /// Deleted when the handle is closed or dropped.
    Persistent,
    /// Deleted when the handle is [closed](ManagedNode::close), but not when it is dropped.
    #[cfg_attr(
        not(feature = "discovery"),
        expect(dead_code, reason = "only service discovery creates permanent nodes")
    )]
    Permanent,
    /// Kept alive while the handle exists. After the handle is closed or dropped, or the process
    /// exits, the node expires when this TTL elapses.
    Ttl(Duration),
}

/// The next action to take, based on the node that currently exists at the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Create,
    Keep,
    /// Delete and re-create the node in one transaction.
    Replace,
    /// Wait for the existing node to be deleted, because it belongs to another client.
    Yield,
    /// Wait for the existing node to be deleted. It is a different kind of node, so replacing it
    /// could destroy data.
    Conflict,
}

/// The state used to decide whether an existing node was created by this client.
#[derive(Debug, Default)]
struct Ownership {
    /// The ids of this client's sessions that may own the existing node.
    sessions: Vec<SessionId>,
    /// Whether another client's node may be replaced. This ends once our node has been created.
    take_over: bool,
}

impl Ownership {
    fn decide(&self, kind: NodeKind, session: SessionId, found: Option<&Stat>) -> Action {
        let Some(owner) = found.map(|stat| stat.ephemeral_owner) else {
            return Action::Create;
        };
        match (kind, owner) {
            (NodeKind::Ephemeral, SessionId(0)) => Action::Conflict,
            (NodeKind::Ephemeral, owner) if owner == session => Action::Keep,
            (NodeKind::Ephemeral, owner) if self.take_over || self.sessions.contains(&owner) => {
                Action::Replace
            }
            (NodeKind::Ephemeral, _) => Action::Yield,
            (_, SessionId(0)) => Action::Keep,
            _ => Action::Conflict,
        }
    }

    /// Records that a create is about to be sent in `session`.
    fn record_attempt(&mut self, session: SessionId) {
        if !self.sessions.contains(&session) {
            self.sessions.push(session);
        }
    }

    /// Records that the node exists in `session`, and forgets all earlier sessions.
    fn confirm(&mut self, session: SessionId) {
        self.sessions = vec![session];
        self.take_over = false;
    }
}

/// The latest data that the caller has set for the node. `generation` is incremented on every
/// `set_data` call.
#[derive(Clone, Debug)]
struct Desired {
    generation: u64,
    data: Bytes,
    /// Whether the handle was explicitly closed rather than dropped.
    is_closed: bool,
}

/// A pending `set_data` call, stored as the generation of its data and the channel that receives
/// its result.
type PendingWrite = (u64, oneshot::Sender<BackgroundResult>);

/// Removes the calls that timed out or were dropped, except for the oldest one.
///
/// That call completes no later than the removed ones would, and reports a failure as a background
/// error.
fn prune_abandoned(writes: &mut VecDeque<PendingWrite>) {
    let mut is_oldest = true;
    writes.retain(|(_, reply)| !reply.is_closed() || std::mem::take(&mut is_oldest));
}

#[derive(Clone, Debug)]
enum TaskStatus {
    Absent,
    Present(SessionId, Zxid),
    TakenOver,
    Refused(Error),
}

/// A handle to a node that a background task keeps alive.
///
/// Dropping the handle stops the task, which deletes the node if its [`NodeKind`] requires it.
#[derive(Debug)]
pub(crate) struct ManagedNode {
    /// The user's client, whose retry policy bounds `set_data` and `close`.
    client: Client,
    path: ZPathBuf,
    /// The data that the node should contain. Dropping this sender tells the task to clean up and
    /// exit.
    desired: watch::Sender<Desired>,
    /// Owned by the task, so that pending calls fail when it exits.
    pending_writes: Weak<Mutex<VecDeque<PendingWrite>>>,
    delete_result: oneshot::Receiver<BackgroundResult>,
    watcher: ManagedNodeWatcher,
}

/// A handle that observes the state of a [`ManagedNode`] without keeping the node alive.
#[derive(Clone, Debug)]
pub(crate) struct ManagedNodeWatcher {
    kind: NodeKind,
    status: watch::Receiver<TaskStatus>,
    connection: ConnectionMonitor,
}

impl ManagedNode {
    /// Spawns the task that creates the node and keeps it alive. Must be called within a tokio
    /// runtime.
    ///
    /// If `take_over` is set, an ephemeral node that another client has at the path is replaced.
    pub(crate) fn start(
        client: &Client,
        path: ZPathBuf,
        kind: NodeKind,
        take_over: bool,
        data: Bytes,
    ) -> Self {
        let (desired, desired_rx) = watch::channel(Desired {
            generation: 1,
            data: data.clone(),
            is_closed: false,
        });
        let (status, status_rx) = watch::channel(TaskStatus::Absent);
        let (delete_result_tx, delete_result) = oneshot::channel();
        let connection = ConnectionMonitor::new(client);
        let task = NodeTask {
            client: with_unlimited_retry(client),
            user_client: client.clone(),
            path: path.clone(),
            kind,
            connection: connection.clone(),
            desired: desired_rx,
            status,
            pending_writes: Arc::new(Mutex::new(VecDeque::new())),
            // The other kinds often exist already, and their cleanup could mistake that node for
            // the result of this create.
            create_first: matches!(kind, NodeKind::Ephemeral | NodeKind::Ttl(_)),
            czxid: None,
            ownership: Ownership {
                sessions: Vec::new(),
                take_over,
            },
            written: None,
            last_write: None,
            unconfirmed: None,
            last_data: data,
            interrupted_generation: 0,
            refused_generation: 0,
            last_touch: None,
            backoff: Backoff::new(),
        };
        let pending_writes = Arc::downgrade(&task.pending_writes);
        tokio::spawn(task.run(delete_result_tx));
        Self {
            client: client.clone(),
            path,
            desired,
            pending_writes,
            delete_result,
            watcher: ManagedNodeWatcher {
                kind,
                status: status_rx,
                connection,
            },
        }
    }

    pub(crate) fn path(&self) -> &ZPathBuf {
        &self.path
    }

    pub(crate) fn watcher(&self) -> &ManagedNodeWatcher {
        &self.watcher
    }

    /// Waits until the node exists.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_created(&self) -> Result<(), Error> {
        coop::consume_budget().await;
        let mut state = self.watcher.state();
        loop {
            match state {
                NodeState::Present(_) => return Ok(()),
                NodeState::Refused(error) => return Err(error),
                NodeState::Closed => return Err(self.closed_error()),
                other => state = self.watcher.next_state(Some(&other)).await,
            }
        }
    }

    /// Sets the node's data and waits until it has been written.
    ///
    /// If the node does not exist yet, the data is written when the node is created.
    ///
    /// # Cancellation
    ///
    /// If the operation times out or is dropped, the data is still written. A failure is then
    /// reported as a background error.
    pub(crate) fn set_data(&self, data: Bytes) -> Operation<'_, ()> {
        Operation::detached(&self.client, self.path.as_str(), self.write(data))
    }

    async fn write(&self, data: Bytes) -> Result<(), Error> {
        if self.watcher.state() == NodeState::Closed {
            return Err(self.closed_error());
        }
        let (reply, result) = oneshot::channel();
        self.desired.send_modify(|desired| {
            desired.generation += 1;
            desired.data = data;
            // Queue the reply channel before the task can see the new data. If the task has exited,
            // awaiting `result` fails below.
            if let Some(writes) = self.pending_writes.upgrade() {
                let mut writes = writes.lock();
                prune_abandoned(&mut writes);
                writes.push_back((desired.generation, reply));
            }
        });
        // The client may have been closed while the write was in flight.
        let closed = |_| self.closed_error().with_outcome(Outcome::Unknown);
        result.await.map_err(closed)?.into_result()
    }

    /// Stops the background task and waits for its cleanup. The node is deleted unless it has a
    /// TTL.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The task completes the cleanup in the background.
    pub(crate) fn close(self) -> Operation<'static, ()> {
        let closed = self.closed_error();
        let Self {
            client,
            path,
            desired,
            watcher,
            delete_result,
            ..
        } = self;
        Operation::shutdown(&client, path.into_string(), async move {
            desired.send_modify(|desired| desired.is_closed = true);
            drop(desired);
            let mut status = watcher.status;
            while status.changed().await.is_ok() {}
            // The task sends no result if the client was closed first.
            match (delete_result.await, watcher.kind) {
                (Ok(result), _) => result.into_result(),
                (Err(_), NodeKind::Persistent | NodeKind::Permanent) => Err(closed),
                (Err(_), NodeKind::Ephemeral | NodeKind::Ttl(_)) => Ok(()),
            }
        })
    }

    fn closed_error(&self) -> Error {
        Error::new(self.path.as_str(), ErrorKind::Closed)
    }
}

impl ManagedNodeWatcher {
    /// Returns the current state of the node.
    ///
    /// This also checks the session, because the background task may not have noticed a change yet.
    pub(crate) fn state(&self) -> NodeState {
        let connection = self.connection.state();
        if connection == ConnectionState::Closed || self.status.has_changed().is_err() {
            return NodeState::Closed;
        }
        match self.status.borrow().clone() {
            TaskStatus::Absent => NodeState::Absent,
            TaskStatus::TakenOver => NodeState::TakenOver,
            TaskStatus::Refused(error) => NodeState::Refused(error),
            TaskStatus::Present(session, czxid) => match connection {
                // The node has not been re-created in the new session yet.
                connection
                    if self.kind == NodeKind::Ephemeral
                        && connection.session() != Some(session) =>
                {
                    NodeState::Absent
                }
                ConnectionState::Connected(_) => NodeState::Present(czxid),
                _ => NodeState::Suspended,
            },
        }
    }

    /// Waits until the state differs from `last`.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn next_state(&self, last: Option<&NodeState>) -> NodeState {
        let (mut status, mut connection) = (self.status.clone(), self.connection.clone());
        loop {
            status.mark_unchanged();
            connection.mark_seen();
            let state = self.state();
            if Some(&state) != last {
                return state;
            }
            // This loop cannot spin on a closed channel. Once either channel closes, the state is
            // `Closed`, and callers do not call again after seeing `Closed`.
            tokio::select! {
                biased;
                _ = status.changed() => {}
                _ = connection.changed() => {}
            }
        }
    }
}

/// Identifies a write to a node.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Write {
    czxid: Zxid,
    version: i32,
}

impl From<&Stat> for Write {
    fn from(&Stat { czxid, version, .. }: &Stat) -> Self {
        Self { czxid, version }
    }
}

/// The background task that creates and maintains the node.
struct NodeTask {
    client: Client,
    /// A client with the user's retry policy. It deletes a non-ephemeral node whose handle was
    /// dropped, so that an outage does not make this task keep the client open forever.
    user_client: Client,
    path: ZPathBuf,
    kind: NodeKind,
    connection: ConnectionMonitor,
    desired: watch::Receiver<Desired>,
    status: watch::Sender<TaskStatus>,
    /// The `set_data` calls awaiting a result, oldest first.
    pending_writes: Arc<Mutex<VecDeque<PendingWrite>>>,
    /// Whether the next pass starts with a create, which saves a read if the path is free.
    create_first: bool,
    /// The czxid of our node; `None` if it does not exist or its create is still in flight.
    czxid: Option<Zxid>,
    ownership: Ownership,
    /// The node's czxid and the data generation at the time of the last write.
    written: Option<(Zxid, u64)>,
    /// This client's last confirmed write to the node.
    last_write: Option<Write>,
    /// The data of a write that was sent and has not been confirmed.
    unconfirmed: Option<Bytes>,
    /// The last data that was successfully written, or else the initial data.
    last_data: Bytes,
    /// The data generation at the last connection loss. A write up to this generation may have been
    /// applied without a reply.
    interrupted_generation: u64,
    /// The most recent data generation that the server rejected.
    refused_generation: u64,
    /// When a TTL node was created or its `touch` child last written; `None` if that is unknown.
    last_touch: Option<Instant>,
    backoff: Backoff,
}

impl NodeTask {
    async fn run(mut self, delete_result_tx: oneshot::Sender<BackgroundResult>) {
        let mut handle = self.desired.clone();
        let mut dropped = pin!(async move { while handle.changed().await.is_ok() {} });
        loop {
            let result = tokio::select! {
                biased;
                () = &mut dropped => break,
                result = self.run_once() => result,
            };
            match result {
                Ok(()) | Err(AttemptError::SessionEnded | AttemptError::NodeGone) => {}
                Err(AttemptError::Closed) => return,
                Err(AttemptError::Request(error)) if is_retryable(&error) => {}
                Err(failure) => {
                    let error = Error::from_attempt(&self.path, failure);
                    let context = "failed to create or maintain a managed node; retrying";
                    self.client.report_background_error(context, error.clone());
                    self.on_refused(error);
                    tokio::select! {
                        biased;
                        () = &mut dropped => break,
                        () = tokio::time::sleep(self.backoff.next_delay()) => {}
                    }
                }
            }
        }
        let deleted = self.delete_node().await;
        let code = deleted.as_ref().err().and_then(zk_client::Error::code);
        let deleted = deleted.map_err(|error| Error::from_write(&self.path, error));
        let context = "failed to delete a managed node during cleanup";
        drop(delete_result_tx.send(BackgroundResult::new(&self.client, context, deleted)));
        if code.is_some_and(|code| code != ErrorCode::NOT_EMPTY) {
            self.delete_in_background();
        }
    }

    /// Leaves a refused cleanup to the client's worker, which retries until the session ends.
    fn delete_in_background(&self) {
        let (session, czxid, version) = match (self.kind, self.czxid, self.last_write) {
            (NodeKind::Ephemeral, Some(czxid), _) => {
                let session = self.ownership.sessions.last().copied().unwrap_or_default();
                (session, czxid, ANY_VERSION)
            }
            (NodeKind::Persistent | NodeKind::Permanent, _, Some(write)) => {
                (self.client.session_id(), write.czxid, write.version)
            }
            _ => return,
        };
        let client = self.client.with_session(session);
        client.delete_node_in_background(self.path.as_path(), Some(czxid), version);
    }

    fn publish(&self, status: TaskStatus) {
        self.status.send_replace(status);
    }

    /// Sends `result` to every pending `set_data` call up to `generation`, including calls whose
    /// data was superseded by a later call.
    fn complete_writes(&self, generation: u64, result: &Result<(), Error>) {
        let mut writes = self.pending_writes.lock();
        let count = writes.partition_point(|(n, _)| *n <= generation);
        let mut done: VecDeque<_> = writes.drain(..count).collect();
        drop(writes);
        prune_abandoned(&mut done);
        for (generation, reply) in done {
            let mut result = result.clone();
            if generation <= self.interrupted_generation {
                result = result.map_err(|error| error.with_outcome(Outcome::Unknown));
            }
            drop(reply.send(BackgroundResult::new(&self.client, WRITE_FAILED, result)));
        }
    }

    /// Returns the data to write to the node.
    ///
    /// This is normally the latest data set by the caller. If the server rejected that data, this
    /// returns the last data that the server accepted.
    fn desired_data(&mut self) -> Desired {
        let mut desired = self.desired.borrow_and_update().clone();
        if desired.generation == self.refused_generation {
            desired.data = self.last_data.clone();
        }
        desired
    }

    fn on_refused(&mut self, error: Error) {
        self.publish(TaskStatus::Refused(error.clone()));
        self.refused_generation = self.desired.borrow().generation;
        self.complete_writes(self.refused_generation, &Err(error));
    }

    /// Creates or updates the node as needed, then waits until it must be checked again.
    async fn run_once(&mut self) -> Result<(), AttemptError> {
        let ConnectionState::Connected(session) = self.connection.wait_connected().await else {
            return Err(AttemptError::Closed);
        };
        // Stop reconciling if the connection is lost, because the node may change while the client
        // is disconnected.
        let connection = self.connection.clone();
        let result = connection
            .run_while_connected(session, self.reconcile(session))
            .await;
        let is_interrupted = match &result {
            Some(Ok(())) => false,
            Some(Err(AttemptError::Request(error))) => error.outcome() != Outcome::NotDone,
            Some(Err(_)) | None => true,
        };
        if is_interrupted {
            self.interrupted_generation = self.desired.borrow().generation;
        }
        result.unwrap_or(Ok(()))
    }

    async fn reconcile(&mut self, session: SessionId) -> Result<(), AttemptError> {
        let client = self.client.with_session(session);
        if std::mem::take(&mut self.create_first) {
            match self.create(&client, session).await {
                // An existing node may make the create unnecessary, whatever the error was.
                Err(AttemptError::Request(error)) if error.outcome() == Outcome::NotDone => {}
                result => result?,
            }
        }
        let (found, changed) = client.exists(&self.path).watch().send().await?;
        let action = self.ownership.decide(self.kind, session, found.as_ref());
        match (action, found) {
            (Action::Keep, Some(stat)) => {
                self.ownership.confirm(session);
                if self.czxid.replace(stat.czxid) != Some(stat.czxid) {
                    self.last_touch = None;
                }
                // After a refusal, `maintain` must succeed first, or the state would flap.
                if !matches!(*self.status.borrow(), TaskStatus::Refused(_)) {
                    self.publish(TaskStatus::Present(session, stat.czxid));
                }
                self.maintain(&client, session, &stat, changed).await
            }
            (Action::Replace, Some(stat)) => self.replace(&client, session, stat.version).await,
            (Action::Yield, _) => {
                tracing::warn!(
                    path = %self.path,
                    "another session has a node at the path; waiting for it to be deleted"
                );
                self.publish(TaskStatus::TakenOver);
                changed.await;
                Ok(())
            }
            (Action::Conflict, _) => {
                let kind = ErrorKind::NodeKindConflict {
                    ephemeral: self.kind != NodeKind::Ephemeral,
                };
                // We no longer own a node that needs cleanup.
                self.ownership.sessions.clear();
                self.czxid = None;
                self.desired.mark_unchanged();
                self.on_refused(Error::new(self.path.as_str(), kind));
                // Also wake up on new data, so that later `set_data` calls receive the error.
                tokio::select! {
                    biased;
                    _ = changed => {}
                    () = self.wait_data_change() => {}
                }
                Ok(())
            }
            _ => self.create(&client, session).await,
        }
    }

    async fn create(&mut self, client: &Client, session: SessionId) -> Result<(), AttemptError> {
        self.publish(TaskStatus::Absent);
        self.czxid = None;
        self.ownership.record_attempt(session);
        let desired = self.desired_data();
        let create = client.create(&self.path, desired.data.clone());
        let create = match self.kind {
            NodeKind::Ephemeral => create.mode(CreateMode::Ephemeral),
            NodeKind::Persistent | NodeKind::Permanent => create,
            NodeKind::Ttl(ttl) => create.mode(CreateMode::PersistentWithTtl).ttl(ttl),
        };
        let sent_at = Instant::now();
        self.unconfirmed = Some(desired.data.clone());
        let created = create.with_container_parents().send().await;
        self.unconfirmed.take_if(|_| has_known_outcome(&created));
        let created = created?;
        // Creating a TTL node starts its first period.
        self.last_touch = Some(sent_at);
        self.on_created(session, created.stat.czxid, desired);
        Ok(())
    }

    /// Atomically replaces an ephemeral node left by an earlier session.
    async fn replace(
        &mut self,
        client: &Client,
        session: SessionId,
        version: i32,
    ) -> Result<(), AttemptError> {
        self.ownership.record_attempt(session);
        let desired = self.desired_data();
        // The replacement must have a different version than the old node. A new node has version
        // 0, so add a write if the old node also has version 0.
        let mut bump = version == 0;
        let replaced = loop {
            let is_too_large = bump && 2 * desired.data.len() > MAX_DATA_BYTES;
            let initial = if is_too_large {
                Bytes::new()
            } else {
                desired.data.clone()
            };
            let mut multi = client.multi();
            multi.delete(&self.path).version(version);
            multi
                .create(&self.path, initial)
                .mode(CreateMode::Ephemeral);
            if bump {
                multi.set_data(&self.path, desired.data.clone());
            }
            match multi.commit().await {
                // The node's own ACL or schema forbids writes.
                Err(failed) if failed.failed_index() == Some(2) => bump = false,
                replaced => break replaced,
            }
        };
        match replaced {
            Ok(results) => self.on_created(session, results.zxid(), desired),
            // The old node disappeared in the meantime. The next pass rechecks the path.
            Err(error) if error.error().is_no_node() => {}
            Err(error) => return Err(error.error().clone().into()),
        }
        Ok(())
    }

    fn on_created(&mut self, session: SessionId, czxid: Zxid, desired: Desired) {
        // Record ownership now. If another client takes the path before our next read, we must
        // yield to it instead of replacing its node.
        self.ownership.confirm(session);
        self.written = Some((czxid, desired.generation));
        self.last_data = desired.data;
        (self.czxid, self.last_write) = (Some(czxid), Some(Write { czxid, version: 0 }));
        self.complete_writes(desired.generation, &Ok(()));
    }

    /// Keeps the node's data up to date and refreshes its TTL. Returns when the node's watch fires.
    async fn maintain(
        &mut self,
        client: &Client,
        session: SessionId,
        found: &Stat,
        mut changed: OneshotWatch,
    ) -> Result<(), AttemptError> {
        let (czxid, mut version) = (found.czxid, found.version);
        loop {
            let desired = self.desired_data();
            if self.written != Some((czxid, desired.generation)) {
                let write = client.set_data(&self.path, desired.data.clone());
                self.unconfirmed = Some(desired.data.clone());
                let result = write.version(version).send().await;
                self.unconfirmed.take_if(|_| has_known_outcome(&result));
                let result = match result {
                    // The node was replaced by one with the same version.
                    Ok(stat) if stat.czxid != czxid => return Ok(()),
                    Ok(stat) => {
                        (version, self.last_write) = (stat.version, Some(Write::from(&stat)));
                        self.last_data = desired.data;
                        Ok(())
                    }
                    Err(error) if error.is_no_node() => return Ok(()),
                    // No caller waits for the initial data, so only this task can retry it.
                    Err(error) if is_retryable(&error) || desired.generation == 1 => {
                        return Err(error.into());
                    }
                    // The node keeps its old data, and the caller receives the error.
                    Err(error) => {
                        self.refused_generation = desired.generation;
                        Err(Error::from_client(&self.path, error))
                    }
                };
                self.written = Some((czxid, desired.generation));
                self.complete_writes(desired.generation, &result);
            }
            let next_touch = match self.kind {
                NodeKind::Ttl(ttl) => Some(self.touch(client, ttl).await?),
                _ => None,
            };
            self.backoff.reset();
            self.publish(TaskStatus::Present(session, czxid));
            let touch = async {
                match next_touch {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                _ = &mut changed => return Ok(()),
                () = touch => {}
                () = self.wait_data_change() => {}
            }
        }
    }

    /// Waits until the caller sets new data for the node.
    async fn wait_data_change(&mut self) {
        if self.desired.changed().await.is_err() {
            // The handle was dropped. `run` detects the drop separately and cancels this future.
            std::future::pending().await
        }
    }

    /// Refreshes a TTL node by writing to its `touch` child, and returns the time of the next
    /// refresh.
    ///
    /// The node is refreshed only after half of the TTL has elapsed. This leaves the remaining half
    /// to recover from a connection loss.
    async fn touch(&mut self, client: &Client, ttl: Duration) -> Result<Instant, AttemptError> {
        if let Some(next) = self.last_touch.map(|last_touch| last_touch + ttl / 2)
            && next > Instant::now()
        {
            return Ok(next);
        }
        let now = Instant::now();
        let child = format!("{}/{TOUCH_CHILD_NAME}", self.path);
        let touch = client.create(child, client.default_data());
        let touch = touch.mode(CreateMode::PersistentWithTtl).ttl(ttl);
        match touch.or_set_data().send().await {
            Ok(_) => {}
            // The node itself was deleted, which the watch will report.
            Err(error) if error.is_no_node() => {}
            Err(error) => return Err(error.into()),
        }
        self.last_touch = Some(now);
        Ok(now + ttl / 2)
    }

    /// Deletes the node if its [`NodeKind`] requires cleanup.
    ///
    /// Does nothing for an ephemeral node whose session has ended, because the server deletes that
    /// node.
    async fn delete_node(&mut self) -> Result<(), zk_client::Error> {
        let is_closed = self.desired.borrow().is_closed;
        match self.kind {
            NodeKind::Ttl(_) => Ok(()),
            NodeKind::Permanent if !is_closed => Ok(()),
            NodeKind::Persistent | NodeKind::Permanent => {
                if self.last_write.is_none() && self.unconfirmed.is_none() {
                    return Ok(());
                }
                let client = match is_closed {
                    true => self.client.clone(),
                    false => self.user_client.clone(),
                };
                self.delete_if_last_writer(&client).await
            }
            // No create was ever sent.
            NodeKind::Ephemeral if self.ownership.sessions.is_empty() => Ok(()),
            NodeKind::Ephemeral => {
                let Some(session) = self.connection.state().session() else {
                    return Ok(());
                };
                let client = self.client.with_session(session);
                while self.connection.wait_resolved().await == ConnectionState::Connected(session) {
                    let delete = self
                        .connection
                        .run_while_connected(session, self.delete_own(&client));
                    let Some(deleted) = delete.await else {
                        continue;
                    };
                    match deleted.map_err(AttemptError::from) {
                        Ok(()) | Err(AttemptError::SessionEnded | AttemptError::Closed) => break,
                        Err(AttemptError::Request(error)) if !is_retryable(&error) => {
                            return Err(error);
                        }
                        Err(_) => {}
                    }
                }
                Ok(())
            }
        }
    }

    /// Deletes a persistent node, unless another client has written it and may now depend on it.
    async fn delete_if_last_writer(&mut self, client: &Client) -> Result<(), zk_client::Error> {
        // Sync first, because a canceled write may still be in flight on another server.
        self.connection.sync(client, self.path.as_path()).await?;
        let node = match client.get_data(&self.path).send().await {
            Err(error) if error.is_no_node() => return Ok(()),
            node => node?,
        };
        let is_ours = self.last_write == Some(Write::from(&node.stat))
            || self.unconfirmed.as_ref() == Some(&node.data);
        if !is_ours || node.stat.ephemeral_owner != SessionId(0) {
            tracing::info!(path = %self.path, "keeping a node that another client has written");
            return Ok(());
        }
        self.last_write = Some(Write::from(&node.stat));
        let delete = client.delete(&self.path).czxid(node.stat.czxid);
        match delete
            .version(node.stat.version)
            .quietly()
            .guaranteed()
            .send()
            .await
        {
            Err(error) if error.is_bad_version() => Ok(()),
            deleted => deleted,
        }
    }

    async fn delete_own(&self, client: &Client) -> Result<(), zk_client::Error> {
        // Sync first, because a canceled create request may still be in flight on another server.
        client.sync(&self.path).await?;
        match client.exists(&self.path).send().await? {
            Some(stat) if self.ownership.sessions.contains(&stat.ephemeral_owner) => {
                let delete = client.delete(&self.path).version(stat.version);
                delete.quietly().send().await
            }
            _ => Ok(()),
        }
    }
}

fn has_known_outcome<T>(result: &Result<T, zk_client::Error>) -> bool {
    !result
        .as_ref()
        .is_err_and(|error| error.outcome() == Outcome::Unknown)
}

/// Returns whether a retry may succeed, for example after connection loss or after losing a race
/// with another client.
fn is_retryable(error: &zk_client::Error) -> bool {
    let code = error.code();
    let race_codes = [
        ErrorCode::NODE_EXISTS,
        ErrorCode::BAD_VERSION,
        ErrorCode::NOT_READ_ONLY,
    ];
    error.is_transient() || code.is_some_and(|code| race_codes.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD_SESSION: SessionId = SessionId(1);
    const CURRENT_SESSION: SessionId = SessionId(2);
    const OTHER_SESSION: SessionId = SessionId(3);

    fn stat_owned_by(owner: SessionId) -> Option<Stat> {
        Some(Stat {
            ephemeral_owner: owner,
            ..Stat::default()
        })
    }

    #[test]
    fn node_owned_by_another_client_is_replaced_only_on_request_at_startup() {
        let mut ownership = Ownership::default();
        let decide = |ownership: &Ownership, owner| {
            ownership.decide(
                NodeKind::Ephemeral,
                CURRENT_SESSION,
                stat_owned_by(owner).as_ref(),
            )
        };
        assert_eq!(
            ownership.decide(NodeKind::Ephemeral, CURRENT_SESSION, None),
            Action::Create
        );
        assert_eq!(decide(&ownership, OTHER_SESSION), Action::Yield);
        ownership.take_over = true;
        assert_eq!(decide(&ownership, OTHER_SESSION), Action::Replace);
        ownership.record_attempt(OLD_SESSION);
        ownership.confirm(OLD_SESSION);
        assert_eq!(decide(&ownership, CURRENT_SESSION), Action::Keep);
        assert_eq!(decide(&ownership, OLD_SESSION), Action::Replace);
        assert_eq!(decide(&ownership, OTHER_SESSION), Action::Yield);
        // If a session ends before its create is acknowledged, the next session still recognizes
        // the node.
        ownership.record_attempt(OTHER_SESSION);
        assert_eq!(decide(&ownership, OTHER_SESSION), Action::Replace);
        assert_eq!(decide(&ownership, OLD_SESSION), Action::Replace);
    }

    #[test]
    fn pruning_keeps_waiting_calls_and_oldest_abandoned_call() {
        let (mut writes, mut waiting) = (VecDeque::new(), Vec::new());
        for generation in 1..=6 {
            let (reply, result) = oneshot::channel();
            writes.push_back((generation, reply));
            if matches!(generation, 1 | 4) {
                waiting.push(result);
            }
        }
        prune_abandoned(&mut writes);
        let generations: Vec<_> = writes.iter().map(|(generation, _)| *generation).collect();
        assert_eq!(generations, [1, 2, 4]);
        drop(waiting);
    }

    #[test]
    fn existing_node_of_different_kind_causes_conflict() {
        let (no_owner, ownership) = (SessionId(0), Ownership::default());
        for (kind, owner, expected) in [
            (NodeKind::Ephemeral, no_owner, Action::Conflict),
            (NodeKind::Persistent, no_owner, Action::Keep),
            (NodeKind::Persistent, OTHER_SESSION, Action::Conflict),
            (
                NodeKind::Ttl(Duration::from_secs(1)),
                no_owner,
                Action::Keep,
            ),
            (
                NodeKind::Ttl(Duration::from_secs(1)),
                CURRENT_SESSION,
                Action::Conflict,
            ),
        ] {
            let action = ownership.decide(kind, CURRENT_SESSION, stat_owned_by(owner).as_ref());
            assert_eq!(action, expected, "{kind:?} {owner}");
        }
    }
}
