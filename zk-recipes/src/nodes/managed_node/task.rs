//! The background task that creates a managed node, maintains it and deletes it.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use zk_client::__private::{ClientExt as _, ErrorExt as _};
use zk_client::{
    Client, CreateMode, ErrorCode, OneshotWatch, Outcome, SessionId, Stat, ZPathBuf, Zxid,
};

use super::late_create::LateCreates;
use super::ownership::{Action, NodeKind, Ownership};
use super::{ManagedNode, ManagedNodeWatcher};
use crate::error::{Error, ErrorKind};
use crate::session::background_result::BackgroundResult;
use crate::session::backoff::{Backoff, pause};
use crate::session::{AttemptError, ConnectionMonitor, ConnectionState, with_unlimited_retry};
use crate::sync::Mutex;
use crate::znode::{ANY_VERSION, MAX_DATA_BYTES};

/// The name of the child node that is written periodically to keep a TTL node from expiring.
const TOUCH_CHILD_NAME: &str = "touch";
/// How often a TTL node is refreshed within its TTL. Twice leaves half of the TTL to recover from a
/// connection loss.
const TOUCHES_PER_TTL: u32 = 2;
/// The index of the write, after the delete and the create, in the multi that replaces a node.
const BUMP_OP_INDEX: usize = 2;

/// The latest data that the caller has set for the node. `generation` is incremented on every
/// `set_data` call.
#[derive(Clone, Debug)]
pub(super) struct Desired {
    pub(super) generation: u64,
    pub(super) data: Bytes,
    /// Whether the handle was explicitly closed rather than dropped.
    pub(super) is_closed: bool,
}

/// A pending `set_data` call, stored as the generation of its data and the channel that receives
/// its result.
pub(super) type PendingWrite = (u64, oneshot::Sender<BackgroundResult>);

#[derive(Clone, Debug)]
pub(super) enum TaskStatus {
    Absent,
    Present(SessionId, Zxid),
    TakenOver,
    Refused(Error),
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
    late_creates: LateCreates,
    /// The session and czxid with which the node was last known to exist.
    confirmed: Option<(SessionId, Zxid)>,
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
            connection: ConnectionMonitor::new(client),
            desired: desired_rx,
            status,
            pending_writes: Arc::new(Mutex::new(VecDeque::new())),
            // The other kinds often exist already, and their cleanup could mistake that node for
            // the result of this create.
            create_first: matches!(kind, NodeKind::Ephemeral | NodeKind::Ttl(_)),
            czxid: None,
            ownership: Ownership::new(take_over),
            late_creates: LateCreates::new(client, &path),
            confirmed: None,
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
                    let error = Error::from_attempt(&self.client, &self.path, failure);
                    let context = "failed to create or maintain a managed node; retrying";
                    self.client.report_background_error(context, error.clone());
                    self.on_refused(error);
                    tokio::select! {
                        biased;
                        () = &mut dropped => break,
                        // If the client has stopped, the next pass returns at once.
                        _ = pause(&self.client, self.backoff.next_delay()) => {}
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
                self.confirm(session, stat.czxid);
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
                // The watch also fires when the other client updates its node.
                if !matches!(*self.status.borrow(), TaskStatus::TakenOver) {
                    tracing::warn!(
                        path = %self.path,
                        "another session has a node at the path; waiting for it to be deleted"
                    );
                }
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
        let create = create.with_container_parents().send();
        let created = match self.kind {
            NodeKind::Ephemeral => {
                self.late_creates
                    .track(session, &desired.data, create)
                    .await
            }
            _ => create.await,
        };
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
            let commit = multi.commit();
            match self
                .late_creates
                .track(session, &desired.data, commit)
                .await
            {
                // The node's own ACL or schema forbids writes.
                Err(failed) if failed.failed_index() == Some(BUMP_OP_INDEX) => bump = false,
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

    /// Records that the node exists in `session`, and logs if an ephemeral node was restored.
    fn confirm(&mut self, session: SessionId, czxid: Zxid) {
        self.ownership.confirm(session);
        let Some((old_session, old_czxid)) = self.confirmed.replace((session, czxid)) else {
            return;
        };
        if self.kind != NodeKind::Ephemeral || old_czxid == czxid {
            return;
        }
        let message = if old_session == session {
            "restored an ephemeral node that had been deleted or replaced"
        } else {
            "restored an ephemeral node in a new session"
        };
        tracing::info!(path = %self.path, session_id = %session, "{message}");
    }

    fn on_created(&mut self, session: SessionId, czxid: Zxid, desired: Desired) {
        // Record ownership now. If another client takes the path before our next read, we must
        // yield to it instead of replacing its node.
        self.confirm(session, czxid);
        self.written = Some((czxid, desired.generation));
        self.last_data = desired.data;
        self.czxid = Some(czxid);
        self.last_write = Some(Write { czxid, version: 0 });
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
        let czxid = found.czxid;
        let mut version = found.version;
        loop {
            let desired = self.desired_data();
            if self.written != Some((czxid, desired.generation)) {
                let write = client.set_data(&self.path, desired.data.clone());
                self.unconfirmed = Some(desired.data.clone());
                let result = write.version(version).send().await;
                self.unconfirmed.take_if(|_| has_known_outcome(&result));
                let result = match result {
                    // The node was replaced by one with the same version.
                    Ok(stat) if stat.czxid != czxid => {
                        tracing::warn!(
                            path = %self.path,
                            "overwrote the data of a node that had just replaced ours; its owner \
                             must write its data again"
                        );
                        return Ok(());
                    }
                    Ok(stat) => {
                        version = stat.version;
                        self.last_write = Some(Write::from(&stat));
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
            let touch = OptionFuture::from(next_touch.map(tokio::time::sleep_until));
            tokio::select! {
                biased;
                _ = &mut changed => return Ok(()),
                Some(()) = touch => {}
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
        if let Some(next) = self
            .last_touch
            .map(|last_touch| last_touch + ttl / TOUCHES_PER_TTL)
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
        Ok(now + ttl / TOUCHES_PER_TTL)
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
                let client = if is_closed {
                    self.client.clone()
                } else {
                    self.user_client.with_read_only_wait()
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
        // A canceled write may have gone through another server, so this one may not have it.
        client.commit_noop(self.path.as_path()).await?;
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
        // A canceled create may have gone through another server, so this one may not have it.
        client.commit_noop(self.path.as_path()).await?;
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
    error.is_temporary() || error.is_node_exists() || error.is_bad_version()
}

/// Removes the calls that timed out or were dropped, except for the oldest one.
///
/// That call completes no later than the removed ones would, and reports a failure as a background
/// error.
pub(super) fn prune_abandoned(writes: &mut VecDeque<PendingWrite>) {
    let mut is_oldest = true;
    writes.retain(|(_, reply)| !reply.is_closed() || std::mem::take(&mut is_oldest));
}

pub(super) const WRITE_FAILED: &str = "failed to write data to a managed node";
