//! A node that is there for as long as this process wants it: made again in each session, and when somebody deletes it.
//!
//! [`Ownership::decide`] decides what to do about what is found at the path; it is pure. A task, the keeper, does it, and says in which
//! [`NodeState`] the node is. This file does not know what the node is for. Invariants:
//!
//! * A node of this session is never deleted and made again: a lost connection alone changes nothing that others see.
//! * The node of an earlier session is replaced in one transaction, so that others never miss it.
//! * Two live clients with one path do not replace each other's node in turn: the one that came later has it.
//! * Whatever is written or deleted was looked at with the same connection, and had the version that was seen: after a lost connection
//!   the node may be that of another client.
//! * A replacement has a different version than the node that it replaces, so that a write or
//!   delete of the previous owner that is still in flight fails.
//! * Of a node's data the newest that were asked for are written once. What others write into the node stays.
//! * Data that a server refused to write into the node do not keep it from being made again.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use zk_client::{Client, CreateMode, ErrorCode, OneshotWatch, SessionId, Stat, ZPathBuf, Zxid};

use super::attempt_error::AttemptError;
use super::background_result::BackgroundResult;
use super::client_views::{with_bounded_retry, with_unlimited_retry};
use super::connection::{ConnectionMonitor, ConnectionState};
use super::node::MAX_DATA_BYTES;
use crate::error::{Error, ErrorKind};

/// The pause after a refusal; doubles up to the longest.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// The child that keeps a node with a time to live.
const TOUCH_CHILD_NAME: &str = "touch";

const WRITE_FAILED: &str = "failed to write the data of a kept node";

/// Whether a node that this process keeps is there for others.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum NodeState {
    /// The node is not there, or not known to be. It is made as soon as a server takes it.
    Absent,
    /// The node is there, since this transaction: a node that was made again is another state.
    Present(Zxid),
    /// The connection is lost. The node stays for as long as the session lives; that of no session stays anyway.
    Suspended,
    /// Another client has a node at this path, and came later. This one's is made again when that is gone.
    TakenOver,
    /// A server refuses the node, or a node of another kind is in its place. It is tried again, less and less often.
    Refused(Error),
    /// Nobody keeps the node any more: it was given up, the client is closed, or its runtime has ended.
    Closed,
}

impl NodeState {
    /// Whether the node is there, as far as a client with a connection can know.
    pub fn is_present(&self) -> bool {
        matches!(self, Self::Present(_))
    }
}

/// Refusals are equal if their texts are.
impl PartialEq for NodeState {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Present(one), Self::Present(other)) => one == other,
            (Self::Refused(one), Self::Refused(other)) => one.to_string() == other.to_string(),
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }
}

/// What kind of node is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeKind {
    /// It ends with the session.
    Ephemeral,
    /// It ends when it is given up.
    Persistent,
    /// It ends when it is [closed](ManagedNode::close), and stays if it is dropped.
    #[cfg_attr(
        not(feature = "discovery"),
        expect(dead_code, reason = "only services are permanent")
    )]
    Permanent,
    /// It ends this long after it was given up, or after this process has ended.
    Ttl(Duration),
}

/// What to do about what is found at the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Create,
    Keep,
    /// In one transaction.
    Replace,
    /// Wait until the node is gone, which belongs to somebody who came later.
    Yield,
    /// The same, for a node of another kind: to delete it could destroy what somebody needs.
    Conflict,
}

/// Which nodes at the path are our own.
#[derive(Debug, Default)]
struct Ownership {
    /// Sessions in which we may have made a node that is still there.
    sessions: Vec<SessionId>,
    /// Our node has been there once.
    was_present: bool,
}

impl Ownership {
    fn decide(&self, kind: NodeKind, session: SessionId, found: Option<&Stat>) -> Action {
        let Some(owner) = found.map(|stat| stat.ephemeral_owner) else {
            return Action::Create;
        };
        match (kind, owner) {
            (NodeKind::Ephemeral, SessionId(0)) => Action::Conflict,
            (NodeKind::Ephemeral, owner) if owner == session => Action::Keep,
            // Before our first node is there, whatever is there is that of an earlier process.
            (NodeKind::Ephemeral, owner) if !self.was_present || self.sessions.contains(&owner) => {
                Action::Replace
            }
            (NodeKind::Ephemeral, _) => Action::Yield,
            (_, SessionId(0)) => Action::Keep,
            _ => Action::Conflict,
        }
    }

    /// A node is about to be made.
    fn record_attempt(&mut self, session: SessionId) {
        if !self.sessions.contains(&session) {
            self.sessions.push(session);
        }
    }

    /// Our node is there: none of an earlier session is.
    fn confirm(&mut self, session: SessionId) {
        self.sessions = vec![session];
        self.was_present = true;
    }
}

/// Data that were asked for, and how many were before them.
#[derive(Clone, Debug)]
struct Desired {
    generation: u64,
    data: Bytes,
    /// Whether the node is to go, not only its keeper.
    is_closed: bool,
}

/// A call of `set_data`: the number of its data, and where to send its result.
type PendingWrite = (u64, oneshot::Sender<BackgroundResult>);

#[derive(Clone, Debug)]
enum TaskStatus {
    Absent,
    Present(SessionId, Zxid),
    TakenOver,
    Refused(Error),
}

/// A node that is kept. Dropping this gives it up in the background.
#[derive(Debug)]
pub(crate) struct ManagedNode {
    path: ZPathBuf,
    /// The keeper gives the node up when this is gone.
    desired: watch::Sender<Desired>,
    writes: mpsc::UnboundedSender<PendingWrite>,
    /// The result of deleting the node.
    delete_result: oneshot::Receiver<BackgroundResult>,
    watcher: ManagedNodeWatcher,
}

/// Knows the state, and keeps nothing.
#[derive(Clone, Debug)]
pub(crate) struct ManagedNodeWatcher {
    kind: NodeKind,
    status: watch::Receiver<TaskStatus>,
    connection: ConnectionMonitor,
}

impl ManagedNode {
    /// Starts to keep the node. Needs a runtime.
    pub(crate) fn start(client: &Client, path: ZPathBuf, kind: NodeKind, data: Bytes) -> Self {
        let (desired, desired_rx) = watch::channel(Desired {
            generation: 1,
            data,
            is_closed: false,
        });
        let (status, status_rx) = watch::channel(TaskStatus::Absent);
        let (writes, new_writes) = mpsc::unbounded_channel();
        let (delete_result_tx, delete_result) = oneshot::channel();
        let connection = ConnectionMonitor::new(client);
        let task = NodeTask {
            client: with_unlimited_retry(client),
            bounded_client: with_bounded_retry(client),
            path: path.clone(),
            kind,
            connection: connection.clone(),
            desired: desired_rx,
            status,
            new_writes,
            pending_writes: VecDeque::new(),
            czxid: None,
            ownership: Ownership::default(),
            written: None,
            last_data: None,
            refused_generation: 0,
            last_touch: None,
            backoff: INITIAL_BACKOFF,
        };
        tokio::spawn(task.run(delete_result_tx));
        Self {
            path,
            desired,
            writes,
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

    /// Waits until the node is there.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn wait_created(&self) -> Result<(), Error> {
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

    /// Writes the data, now or when the node is made, and waits until that is done.
    ///
    /// # Cancellation
    ///
    /// The data are still written. A failure becomes a background error.
    pub(crate) async fn set_data(&self, data: Bytes) -> Result<(), Error> {
        let (reply, result) = oneshot::channel();
        self.desired.send_modify(|desired| {
            desired.generation += 1;
            desired.data = data;
            // Before the task can see the data. If the task has ended, `result` reports that.
            drop(self.writes.send((desired.generation, reply)));
        });
        result.await.map_err(|_| self.closed_error())?.into_result()
    }

    /// Gives the node up, and waits until that is done.
    ///
    /// # Cancellation
    ///
    /// Safe: the keeper goes on.
    pub(crate) async fn close(self) -> Result<(), Error> {
        let Self {
            desired,
            watcher,
            delete_result,
            ..
        } = self;
        desired.send_modify(|desired| desired.is_closed = true);
        drop(desired);
        let mut status = watcher.status;
        while status.changed().await.is_ok() {}
        // Without a report the client was closed first.
        delete_result
            .await
            .map_or(Ok(()), BackgroundResult::into_result)
    }

    fn closed_error(&self) -> Error {
        Error::new(self.path.as_str(), ErrorKind::Closed)
    }
}

impl ManagedNodeWatcher {
    /// By the client's clock, too.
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
                // A new session, in which it was not made yet.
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

    /// Waits until the state is another one than `last`.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn next_state(&self, last: Option<&NodeState>) -> NodeState {
        let (mut status, mut connection) = (self.status.clone(), self.connection.clone());
        loop {
            status.mark_unchanged();
            connection.mark_seen();
            let state = self.state();
            if Some(&state) != last {
                return state;
            }
            // Once one of them has ended the state is `Closed`, and whoever has seen that does not ask again.
            tokio::select! {
                biased;
                _ = status.changed() => {}
                _ = connection.changed() => {}
            }
        }
    }
}

/// The task.
struct NodeTask {
    client: Client,
    /// For the end of a node that no session owns: it must not wait for a server for ever.
    bounded_client: Client,
    path: ZPathBuf,
    kind: NodeKind,
    connection: ConnectionMonitor,
    desired: watch::Receiver<Desired>,
    status: watch::Sender<TaskStatus>,
    new_writes: mpsc::UnboundedReceiver<PendingWrite>,
    /// Calls that have no result yet, oldest first.
    pending_writes: VecDeque<PendingWrite>,
    /// The czxid of our node; `None` while there is none, or its create has no reply yet.
    czxid: Option<Zxid>,
    ownership: Ownership,
    /// Into which node the data with which number were written.
    written: Option<(Zxid, u64)>,
    /// The newest data that the node has had.
    last_data: Option<Bytes>,
    /// The number of the last that were refused.
    refused_generation: u64,
    /// When the child of a node with a time to live was written last.
    last_touch: Option<Instant>,
    backoff: Duration,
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
                    let context = "a node that is to be kept is refused";
                    self.client.report_background_error(context, error.clone());
                    self.on_refused(error);
                    tokio::select! {
                        biased;
                        () = &mut dropped => break,
                        () = tokio::time::sleep(self.backoff) => {}
                    }
                    self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
                }
            }
        }
        let delete_result = self.delete_node().await;
        let delete_result = delete_result.map_err(|error| Error::from_client(&self.path, error));
        let context = "failed to delete a node that is no longer kept";
        drop(delete_result_tx.send(BackgroundResult::new(&self.client, context, delete_result)));
    }

    fn publish(&self, status: TaskStatus) {
        self.status.send_replace(status);
    }

    /// Sends `result` to the calls up to `generation`, including those whose data were superseded.
    fn complete_writes(&mut self, generation: u64, result: &Result<(), Error>) {
        while let Ok(write) = self.new_writes.try_recv() {
            self.pending_writes.push_back(write);
        }
        let done = self
            .pending_writes
            .partition_point(|(n, _)| *n <= generation);
        for (_, reply) in self.pending_writes.drain(..done) {
            drop(reply.send(BackgroundResult::new(
                &self.client,
                WRITE_FAILED,
                result.clone(),
            )));
        }
    }

    /// The data that the node is to have.
    fn desired_data(&mut self) -> Desired {
        let mut desired = self.desired.borrow_and_update().clone();
        if let Some(last_data) = self
            .last_data
            .clone()
            .filter(|_| desired.generation == self.refused_generation)
        {
            desired.data = last_data;
        }
        desired
    }

    fn on_refused(&mut self, error: Error) {
        self.publish(TaskStatus::Refused(error.clone()));
        self.refused_generation = self.desired.borrow().generation;
        self.complete_writes(self.refused_generation, &Err(error));
    }

    /// Looks at the path, does what follows from that, and waits until there is reason to look again.
    async fn run_once(&mut self) -> Result<(), AttemptError> {
        let ConnectionState::Connected(session) = self.connection.wait_connected().await else {
            return Err(AttemptError::Closed);
        };
        // What is decided in one session must not be done in the next, nor after a lost connection.
        let connection = self.connection.clone();
        let result = connection
            .run_while_connected(session, self.reconcile(session))
            .await;
        result.unwrap_or(Ok(()))
    }

    async fn reconcile(&mut self, session: SessionId) -> Result<(), AttemptError> {
        let client = self.client.with_session(session);
        let (found, changed) = client.exists(&self.path).watch().send().await?;
        let action = self.ownership.decide(self.kind, session, found.as_ref());
        match (action, found) {
            (Action::Keep, Some(stat)) => {
                self.ownership.confirm(session);
                self.czxid = Some(stat.czxid);
                self.backoff = INITIAL_BACKOFF;
                self.publish(TaskStatus::Present(session, stat.czxid));
                self.maintain(&client, &stat, changed).await
            }
            (Action::Replace, Some(stat)) => self.replace(&client, session, stat.version).await,
            (Action::Yield, _) => {
                tracing::warn!(path = %self.path, "another client has this node now");
                self.publish(TaskStatus::TakenOver);
                changed.await;
                Ok(())
            }
            (Action::Conflict, _) => {
                let kind = ErrorKind::NodeKindConflict {
                    ephemeral: self.kind != NodeKind::Ephemeral,
                };
                // No node of ours is left to delete.
                self.ownership.sessions.clear();
                self.czxid = None;
                self.desired.mark_unchanged();
                self.on_refused(Error::new(self.path.as_str(), kind));
                // Whoever wants other data from now on is told of the refusal, too.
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
        let created = create.with_container_parents().send().await?;
        self.on_created(session, created.stat.czxid, desired);
        Ok(())
    }

    /// Puts our node into the place of one that is ours, too, but ends with another session.
    async fn replace(
        &mut self,
        client: &Client,
        session: SessionId,
        version: i32,
    ) -> Result<(), AttemptError> {
        self.ownership.record_attempt(session);
        let desired = self.desired_data();
        // A new node has version 0. If the old one has too, a write makes them differ.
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
            // It went by itself, or was changed.
            Err(error) if error.error().is_no_node() => {}
            Err(error) => return Err(error.error().clone().into()),
        }
        Ok(())
    }

    fn on_created(&mut self, session: SessionId, czxid: Zxid, desired: Desired) {
        // Also if another client has the path before the next look: that one came later.
        self.ownership.confirm(session);
        self.written = Some((czxid, desired.generation));
        self.last_data = Some(desired.data);
        self.last_touch = None;
        self.czxid = Some(czxid);
        self.complete_writes(desired.generation, &Ok(()));
    }

    /// Does what the node needs while it is there, until it is changed.
    async fn maintain(
        &mut self,
        client: &Client,
        found: &Stat,
        mut changed: OneshotWatch,
    ) -> Result<(), AttemptError> {
        let (czxid, mut version) = (found.czxid, found.version);
        loop {
            let desired = self.desired_data();
            if self.written != Some((czxid, desired.generation)) {
                let write = client.set_data(&self.path, desired.data.clone());
                let result = match write.version(version).send().await {
                    // The node was replaced by one with the same version.
                    Ok(stat) if stat.czxid != czxid => return Ok(()),
                    Ok(stat) => {
                        version = stat.version;
                        self.last_data = Some(desired.data);
                        Ok(())
                    }
                    Err(error) if error.is_no_node() => return Ok(()),
                    Err(error) if is_retryable(&error) => return Err(error.into()),
                    // The node is there with other data, and whoever wanted these is told.
                    Err(error) => {
                        self.refused_generation = desired.generation;
                        Err(Error::from_client(&self.path, error))
                    }
                };
                self.written = Some((czxid, desired.generation));
                // The initial data have no caller that could receive an error.
                if let (1, Err(error)) = (desired.generation, &result) {
                    client.report_background_error(WRITE_FAILED, error.clone());
                }
                self.complete_writes(desired.generation, &result);
            }
            let next_touch = match self.kind {
                NodeKind::Ttl(ttl) => Some(self.touch(client, ttl).await?),
                _ => None,
            };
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

    /// Waits until other data are wanted than those that were looked at last.
    async fn wait_data_change(&mut self) {
        if self.desired.changed().await.is_err() {
            // The keeper is about to hear that from its own look at the handle.
            std::future::pending().await
        }
    }

    /// Writes the child whose presence keeps a node with a time to live, if it is time; returns when it is again. Half of the time to
    /// live is left for lost connections.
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
            // The node itself is gone, as the watch says.
            Err(error) if error.is_no_node() => {}
            Err(error) => return Err(error.into()),
        }
        self.last_touch = Some(now);
        Ok(now + ttl / 2)
    }

    /// Deletes the node. That of a session which has ended goes without us.
    async fn delete_node(&mut self) -> Result<(), zk_client::Error> {
        let is_closed = self.desired.borrow().is_closed;
        match self.kind {
            NodeKind::Ttl(_) => Ok(()),
            NodeKind::Permanent if !is_closed => Ok(()),
            NodeKind::Persistent | NodeKind::Permanent => {
                if self.ownership.sessions.is_empty() {
                    // Not made by us. One from before is to go, too, if somebody says so before it was looked at.
                    let found = match is_closed {
                        true => self.bounded_client.exists(&self.path).send().await?,
                        false => None,
                    };
                    match found.filter(|stat| stat.ephemeral_owner == SessionId(0)) {
                        Some(stat) => self.czxid = Some(stat.czxid),
                        None => return Ok(()),
                    }
                }
                let mut delete = self.bounded_client.delete(&self.path);
                if let Some(czxid) = self.czxid {
                    delete = delete.czxid(czxid);
                }
                delete.quietly().guaranteed().send().await
            }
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

    async fn delete_own(&self, client: &Client) -> Result<(), zk_client::Error> {
        // A create that was given up may still be under way through another server.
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

/// Whether another look at the path helps: a connection was lost, or somebody else was faster.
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
    fn replaces_any_ephemeral_initially_then_only_own_nodes() {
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
        assert_eq!(decide(&ownership, OTHER_SESSION), Action::Replace);
        ownership.record_attempt(OLD_SESSION);
        ownership.confirm(OLD_SESSION);
        assert_eq!(decide(&ownership, CURRENT_SESSION), Action::Keep);
        assert_eq!(decide(&ownership, OLD_SESSION), Action::Replace);
        assert_eq!(decide(&ownership, OTHER_SESSION), Action::Yield);
        // Made in a session that ended before the answer came: the next one finds it.
        ownership.record_attempt(OTHER_SESSION);
        assert_eq!(decide(&ownership, OTHER_SESSION), Action::Replace);
        assert_eq!(decide(&ownership, OLD_SESSION), Action::Replace);
    }

    #[test]
    fn node_of_other_kind_is_conflict() {
        let (no_owner, ownership) = (SessionId(0), Ownership::default());
        for (kind, owner, expected) in [
            (NodeKind::Ephemeral, no_owner, Action::Conflict),
            (NodeKind::Persistent, no_owner, Action::Keep),
            (NodeKind::Persistent, OTHER_SESSION, Action::Conflict),
            (NodeKind::Ttl(INITIAL_BACKOFF), no_owner, Action::Keep),
            (
                NodeKind::Ttl(INITIAL_BACKOFF),
                CURRENT_SESSION,
                Action::Conflict,
            ),
        ] {
            let action = ownership.decide(kind, CURRENT_SESSION, stat_owned_by(owner).as_ref());
            assert_eq!(action, expected, "{kind:?} {owner}");
        }
    }
}
