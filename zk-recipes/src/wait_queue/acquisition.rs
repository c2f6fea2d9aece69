//! The retry loop for acquiring a lock, lease or leadership.
//!
//! The loop joins a queue and waits until no other contender blocks it. After a recoverable error,
//! it rejoins the queue. An [`Acquisition`] has at most one node in the queue at a time.
//!
//! All queue-based recipes use the functions at the end of this file. This module decides which
//! errors are recoverable, and [`wait_timeout`](crate::session::wait_timeout) decides how long
//! to wait for other clients.

use std::sync::Arc;
use std::time::Duration;

use zk_client::{BoxFuture, CreateMode};

use super::contender::Contender;
use crate::error::LossReason;
use crate::hold::state::LockState;
use crate::hold::{Hold, LastRead};
use crate::session::attempt_error::AttemptError;
use crate::session::connection::{ConnectionMonitor, ConnectionState};
use crate::session::wait_timeout::WaitTimeout;
use crate::wait_queue::queue::WaitQueue;
use crate::znode::OwnedNode;

/// The state of an attempt to acquire a lock, lease or leadership. The attempt may rejoin the queue
/// several times.
pub(crate) struct Acquisition {
    queue: Arc<WaitQueue>,
    contender: Option<Contender>,
    /// The in-flight request that creates the contender's node. It is stored here so that it
    /// survives cancellation, and so that `leave` can wait for it to complete.
    pending: Option<BoxFuture<'static, Result<Contender, AttemptError>>>,
}

impl Acquisition {
    pub(crate) fn new(queue: &Arc<WaitQueue>) -> Self {
        Self {
            queue: Arc::clone(queue),
            contender: None,
            pending: None,
        }
    }

    /// Returns the contender, or `None` if it is not currently in the queue.
    pub(crate) fn contender(&self) -> Option<&Contender> {
        self.contender.as_ref()
    }

    /// Joins the queue if necessary, then updates the contender's queue position.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The next call resumes where this one stopped.
    pub(crate) async fn enqueue(&mut self) -> Result<(), AttemptError> {
        loop {
            let result = match &mut self.contender {
                Some(contender) => contender.refresh_position().await,
                None => match self.create_contender().await {
                    Ok(()) => continue,
                    Err(error) => Err(error),
                },
            };
            match result {
                Ok(()) => return Ok(()),
                Err(error) => self.recover(error).await?,
            }
        }
    }

    /// Creates the contender's node.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The next call continues to wait for the same request.
    async fn create_contender(&mut self) -> Result<(), AttemptError> {
        let is_resumed = self.pending.is_some();
        let pending = self.pending.get_or_insert_with(|| {
            let queue = Arc::clone(&self.queue);
            Box::pin(async move { Contender::enqueue(&queue).await })
        });
        let created = pending.await;
        self.pending = None;
        let mut contender = created?;
        if is_resumed {
            // The replies may have arrived long ago, so they do not prove that the node exists.
            contender.discard_prefetched();
        }
        self.contender = Some(contender);
        Ok(())
    }

    /// Waits until the lock is acquired. Returns `None` if `timeout` expires first, and an error if
    /// the contender's node is lost.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node stays in the queue until `self` is dropped.
    pub(crate) async fn acquire_once(
        &mut self,
        timeout: &WaitTimeout,
    ) -> Result<Option<Hold>, AttemptError> {
        if self.contender.is_none() {
            self.create_contender().await?;
        }
        let contender = self
            .contender
            .as_mut()
            .expect("the contender exists or was just created");
        if !contender.wait_turn(timeout).await? {
            return Ok(None);
        }
        let winner = self.contender.take();
        Ok(winner.map(|contender| self.start_hold(contender)))
    }

    /// Leaves the queue and waits until our node is deleted.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The client's background worker completes the delete.
    pub(crate) async fn leave(self) -> Result<(), AttemptError> {
        let mut contender = self.contender;
        if let Some(pending) = self.pending {
            // An in-flight create must complete before its node can be deleted. Stop waiting if the
            // session ends, because the server then deletes the node.
            let connection = ConnectionMonitor::new(&self.queue.client);
            if let Some(session) = connection.state().session()
                && let Ok(created) = connection.run_in_session(session, pending).await
            {
                contender = created.ok();
            }
        }
        match contender {
            Some(contender) => contender.leave().await,
            None => Ok(()),
        }
    }

    /// Deletes the contender's node, if there is one. If the server refuses, the contender remains.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn delete_node(&mut self) -> Result<(), AttemptError> {
        if let Some(contender) = &self.contender {
            contender.leave().await?;
        }
        self.contender = None;
        Ok(())
    }

    /// Drops the current contender after `error`. Returns `Ok` if the caller should rejoin the
    /// queue.
    ///
    /// See [`WaitQueue::recover`] for details.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn recover(&mut self, error: AttemptError) -> Result<(), AttemptError> {
        self.contender = None;
        self.queue.recover(error).await
    }

    fn start_hold(&self, contender: Contender) -> Hold {
        let (node, last_read, connection) = contender.into_parts();
        let hold = self.queue.start_hold(node, last_read, connection);
        tracing::debug!(path = %hold.path(), token = hold.token().0, "acquired lock or leadership");
        hold
    }
}

impl WaitQueue {
    /// Starts monitoring `node`, which has been granted. See [`Hold::start`].
    pub(crate) fn start_hold(
        &self,
        node: OwnedNode,
        last_read: LastRead,
        connection: ConnectionMonitor,
    ) -> Hold {
        Hold::start(&self.client, node, last_read, connection).with_user_client(&self.user_client)
    }

    /// Waits until the client can rejoin the queue after `error`. Returns `error` if it is not
    /// recoverable.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn recover(&self, error: AttemptError) -> Result<(), AttemptError> {
        match error {
            AttemptError::SessionEnded | AttemptError::NodeGone if !self.fail_on_session_loss => {
                tracing::info!(
                    path = %self.path,
                    ?error,
                    "contender node lost; rejoining at the back of the queue"
                );
                // Wait for a session before rejoining the queue.
                match ConnectionMonitor::new(&self.client).wait_connected().await {
                    ConnectionState::Closed => Err(AttemptError::Closed),
                    _ => Ok(()),
                }
            }
            error => Err(error),
        }
    }
}

/// Downgrades the lock `held`, for example from a write lock to a read lock.
///
/// This creates a node with the role configured in `queue`. The new node has the same queue
/// position, session and fencing token as `held`, so no waiter can acquire the lock during the
/// downgrade.
///
/// Returns `None` if the sequence counter has overflowed. After an overflow, two nodes cannot share
/// a position.
///
/// # Cancellation
///
/// Cancel safe. The new node is deleted in the background.
pub(crate) async fn downgrade(
    queue: &Arc<WaitQueue>,
    held: &Hold,
) -> Result<Option<Hold>, AttemptError> {
    let name = held.path().name().unwrap_or_default();
    let Some(name) = queue.rules.name_at_position_of(name) else {
        return Ok(None);
    };
    let client = queue.client.with_session(held.watcher().session);
    let connection = ConnectionMonitor::new(&client);
    let create = || {
        let mode = CreateMode::Ephemeral;
        OwnedNode::create(&client, queue.path(), &name, mode, queue.data())
    };
    let node = connection.retry_on_read_only(create).await?;
    // Check that the original node still exists. Otherwise another client may have acquired the
    // lock before the new node was created.
    match held.verify().await? {
        LockState::Lost(LossReason::NodeDeleted) | LockState::Released => {
            return Err(AttemptError::NodeGone);
        }
        LockState::Lost(LossReason::ClientClosed) => return Err(AttemptError::Closed),
        LockState::Lost(_) => return Err(AttemptError::SessionEnded),
        LockState::Held | LockState::Suspended => {}
    }
    let hold = queue.start_hold(node, LastRead::default(), connection);
    Ok(Some(hold.with_token(held.token())))
}

/// Joins `queue` and waits until the lock is acquired. Leaves the queue and returns `None` if other
/// contenders block the attempt until `timeout` expires.
///
/// Rejoins the queue if the node is lost. The caller must bound the wait for a connection.
///
/// # Cancellation
///
/// Cancel safe, as is [`try_acquire`]. The contender's node is deleted in the background.
pub(crate) async fn acquire(
    queue: &Arc<WaitQueue>,
    timeout: &WaitTimeout,
) -> Result<Option<Hold>, AttemptError> {
    if !timeout.is_unlimited() {
        queue.flush_deletes().await;
    }
    let mut acquisition = Acquisition::new(queue);
    let hold = loop {
        match acquisition.acquire_once(timeout).await {
            Ok(hold) => break hold,
            Err(error) => acquisition.recover(error).await?,
        }
    };
    if hold.is_none() {
        // Wait until our node is deleted. Otherwise it could block other clients or our next
        // attempt.
        acquisition.leave().await?;
    }
    Ok(hold)
}

/// Tries to acquire the lock without waiting for other contenders. Returns `None` if one of them
/// blocks the attempt.
pub(crate) async fn try_acquire(queue: &Arc<WaitQueue>) -> Result<Option<Hold>, AttemptError> {
    queue.flush_deletes().await;
    // Check first, to avoid creating and deleting a node when the lock is contended.
    if queue.would_block().await? {
        return Ok(None);
    }
    acquire(queue, &WaitTimeout::new(Duration::ZERO)).await
}
