//! Owning the node of an acquired lock, lease, leadership or queue claim.
//!
//! A [`Hold`] has an [`OwnedNode`], which a [`HoldTask`] monitors. This module is independent of
//! any particular recipe.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::watch;
use zk_client::__private::{ClientExt as _, SessionGuard};
use zk_client::{Client, Error};
use zk_proto::{ZPath, Zxid};

use super::fencing_token::FencingToken;
use super::hold_log::{HoldLog, Subject};
use super::hold_task::{HoldTask, LastRead, Shared};
use super::hold_watcher::HoldWatcher;
use super::state::{HoldEvent, LockState};
use crate::error::LossReason;
use crate::line::Turn;
use crate::session::{AttemptError, ConnectionMonitor};
use crate::sync::Mutex;
use crate::telemetry::LockInfo;
use crate::znode::owned_node::{OwnedNode, is_same_node};

/// An acquired lock, lease or leadership. Dropping it deletes the node in the background.
#[derive(Debug)]
pub(crate) struct Hold {
    shared: Arc<Shared>,
    watcher: HoldWatcher,
    /// The underlying node. It is deleted on drop, unless it is known to be deleted already.
    node: OwnedNode,
    /// The number of pieces of work that are running under the hold.
    work_count: AtomicUsize,
    /// The client whose retry policy bounds one-shot operations on the guard.
    user_client: Client,
    /// Keeps a runtime shutdown from closing the session while another thread relies on the node.
    _session: SessionGuard,
}

impl Hold {
    /// Returns the `Hold` that owns `node`, and the task that monitors it. Until the caller runs
    /// the task, the state follows only the session.
    ///
    /// The task must see every connection state change that happened after ownership of the node
    /// was last verified. The caller must therefore not mark those changes as seen in `connection`.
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
            log: Arc::new(HoldLog::new(client, node.session())),
            state: watch::Sender::new(LockState::Held),
            data: watch::Sender::new(last_read.data.unwrap_or_default()),
            activity: Mutex::new(None),
            turn: Mutex::new(None),
        });
        let task = HoldTask::new(Arc::clone(&shared), connection.clone(), last_read.watch);
        let watcher = HoldWatcher {
            client: client.clone(),
            path: shared.path.clone(),
            session: node.session(),
            token: node.stat().czxid,
            state: shared.state.subscribe(),
            data: shared.data.subscribe(),
            connection,
            log: Arc::clone(&shared.log),
        };
        let hold = Self {
            shared,
            watcher,
            node,
            work_count: AtomicUsize::new(0),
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

    /// Starts logging the loss of this hold, which the application knows as `name` at `path`.
    pub(crate) fn log_as(&self, name: &'static str, path: ZPath<'_>, id: Option<&str>) {
        self.shared.log.start(Subject {
            name,
            path: path.as_str().to_owned(),
            id: id.map(str::to_owned),
            token: FencingToken::new(self.token()),
        });
    }

    /// Reports this as a hold of `lock` in logs, spans and metrics.
    pub(crate) fn report_as(&self, lock: LockInfo<'_>) {
        self.log_as("the lock", lock.path, None);
        let mut activity = self.shared.activity.lock();
        if !self.shared.state.borrow().is_final() {
            *activity = Some(lock.hold(FencingToken::new(self.token()).get()));
        }
    }

    /// Keeps `turn` until the lock is released or lost. A lost guard that has not been dropped then
    /// blocks this client's waiters no more than it blocks other clients.
    pub(crate) fn keep_until_ended(&self, turn: Turn) {
        let mut kept = self.shared.turn.lock();
        if !self.shared.state.borrow().is_final() {
            *kept = Some(turn);
        }
    }

    /// Tells the line that the holder has dropped its work unfinished.
    pub(super) fn on_work_abandoned(&self) {
        if let Some(turn) = &mut *self.shared.turn.lock() {
            turn.on_work_abandoned();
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
        let shared = &self.shared;
        let session = self.watcher.session;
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

    /// Returns whether the session's safety deadline has passed.
    pub(super) fn is_overdue(&self) -> bool {
        self.watcher.client.safe_for().is_zero()
    }

    pub(super) fn on_work_started(&self) {
        self.work_count.fetch_add(1, Ordering::AcqRel);
    }

    /// Loses the hold, so that no later work shares a token with the canceled work's writes.
    pub(super) fn on_work_canceled(&self) {
        // If the session has ended, that is the reason to report.
        let connection = self.watcher.connection.state();
        self.shared.apply(HoldEvent::Connection(connection));
        self.shared.apply(HoldEvent::WorkCanceled);
    }

    /// Deletes the node of a hold whose work was canceled, once all of its work has stopped.
    ///
    /// An idle guard must not keep that node. As after any other loss, its owner may acquire the
    /// lock again before it drops the guard.
    pub(super) fn on_work_ended(&self) {
        let was_last = self.work_count.fetch_sub(1, Ordering::AcqRel) == 1;
        if was_last && *self.shared.state.borrow() == LockState::Lost(LossReason::WorkCanceled) {
            self.node.delete_in_background();
        }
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
        // The next task's create then follows the delete in the same round trip.
        let on_sent = || self.shared.end_turn();
        let connection = &self.watcher.connection;
        let deleted = self.node.delete_and_then(connection, on_sent).await;
        if matches!(deleted, Err(AttemptError::NodeGone)) {
            self.shared.log.on_lost(LossReason::NodeDeleted);
        }
        deleted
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
        // The monitoring task runs until the node is gone.
        if self.mark_released() == LockState::Lost(LossReason::NodeDeleted) {
            self.node.mark_gone();
        }
        // The next task's create follows this delete, so it must be queued first.
        self.node.delete_in_background();
        self.shared.end_turn();
    }
}
