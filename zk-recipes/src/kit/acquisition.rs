//! The whole way to a turn: enter a queue, wait, hold, and queue again after a setback.
//!
//! A [`Acquisition`] has at most one node in its queue. All recipes with a queue acquire through the functions at the end of this
//! file. After which setbacks it is worth to queue again is decided here; [`wait_timeout`](super::wait_timeout) decides how long to wait for
//! other clients. This file does not know what is held.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use zk_client::CreateMode;

use super::attempt_error::AttemptError;
use super::connection::{ConnectionMonitor, ConnectionState};
use super::contender::{Contender, LastRead};
use super::hold::Hold;
use super::hold_state::{HoldState, LossReason};
use super::node::OwnedNode;
use super::queue::Queue;
use super::wait_timeout::WaitTimeout;

/// Somebody who wants a turn.
#[derive(Debug)]
pub(crate) struct Acquisition {
    queue: Arc<Queue>,
    contender: Option<Contender>,
    /// The next contender, while it is created. It stays here if nobody waits for it any more, so that its node can be waited for.
    pending: Option<PendingContender>,
}

type CreateFuture = Pin<Box<dyn Future<Output = Result<Contender, AttemptError>> + Send>>;

/// The lock is never waited for: with it a campaign can be shared while this is in it.
struct PendingContender(Mutex<CreateFuture>);

impl PendingContender {
    fn start(queue: &Arc<Queue>) -> Self {
        let queue = Arc::clone(queue);
        Self(Mutex::new(Box::pin(async move {
            Contender::enqueue(&queue).await
        })))
    }

    /// # Cancellation
    ///
    /// Safe: goes on where it was.
    async fn wait(&mut self) -> Result<Contender, AttemptError> {
        let future = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        future.await
    }
}

impl fmt::Debug for PendingContender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Entering")
    }
}

impl Acquisition {
    pub(crate) fn new(queue: &Arc<Queue>) -> Self {
        Self {
            queue: Arc::clone(queue),
            contender: None,
            pending: None,
        }
    }

    pub(crate) fn queue(&self) -> &Queue {
        &self.queue
    }

    /// The own node's place, if there is one.
    pub(crate) fn contender(&self) -> Option<&Contender> {
        self.contender.as_ref()
    }

    /// Sees to a place in the queue, and looks how many are ahead.
    ///
    /// # Cancellation
    ///
    /// Safe: goes on where it was.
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

    /// Creates the contender.
    ///
    /// # Cancellation
    ///
    /// Safe: goes on where it was.
    async fn create_contender(&mut self) -> Result<(), AttemptError> {
        let start = || PendingContender::start(&self.queue);
        let created = self.pending.get_or_insert_with(start).wait().await;
        self.pending = None;
        self.contender = Some(created?);
        Ok(())
    }

    /// Waits for the turn, in a new place if the old one is lost; `None` if others were to be waited for longer than `patience`
    /// allows.
    ///
    /// # Cancellation
    ///
    /// Safe: the place in the queue stays until this value is dropped.
    pub(crate) async fn acquire(
        &mut self,
        timeout: &WaitTimeout,
    ) -> Result<Option<Hold>, AttemptError> {
        loop {
            match self.acquire_once(timeout).await {
                Err(error) => self.recover(error).await?,
                result => return result,
            }
        }
    }

    /// The same, but in the present place only, or in a first one if there is none: a setback is returned.
    ///
    /// # Cancellation
    ///
    /// As [`turn`](Self::turn).
    pub(crate) async fn acquire_once(
        &mut self,
        timeout: &WaitTimeout,
    ) -> Result<Option<Hold>, AttemptError> {
        if self.contender.is_none() {
            self.create_contender().await?;
        }
        let contender = self.contender.as_mut().expect("it is there by now");
        if !contender.wait_turn(timeout).await? {
            return Ok(None);
        }
        let winner = self.contender.take();
        Ok(winner.map(|contender| self.start_hold(contender)))
    }

    /// Gives the place up, and waits until the node is gone.
    ///
    /// # Cancellation
    ///
    /// Safe: the client's worker finishes.
    pub(crate) async fn leave(self) -> Result<(), AttemptError> {
        let mut contender = self.contender;
        if let Some(mut pending) = self.pending {
            // A node that is being created has to be there before it can be deleted. It cannot outlive the session.
            let connection = ConnectionMonitor::new(&self.queue.client);
            if let Some(session) = connection.state().session()
                && let Ok(created) = connection.run_in_session(session, pending.wait()).await
            {
                contender = created.ok();
            }
        }
        match contender {
            Some(contender) => contender.leave().await,
            None => Ok(()),
        }
    }

    /// Gives the place up after a setback, and decides whether to queue again: see [`Queue::recover`].
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn recover(&mut self, error: AttemptError) -> Result<(), AttemptError> {
        self.contender = None;
        self.queue.recover(error).await
    }

    fn start_hold(&self, contender: Contender) -> Hold {
        let (node, last_read, connection) = contender.into_parts();
        let hold = Hold::start(&self.queue.client, node, last_read, connection);
        tracing::debug!(path = %hold.path(), token = hold.token().0, "acquired");
        self.queue
            .pending_releases
            .track(hold.watcher().state.clone());
        hold
    }
}

impl Queue {
    /// Decides whether to queue again after a setback: then it waits until that is possible.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn recover(&self, error: AttemptError) -> Result<(), AttemptError> {
        match error {
            AttemptError::SessionEnded | AttemptError::NodeGone if !self.fail_on_session_loss => {
                tracing::info!(path = %self.path, ?error, "queueing again, at the back");
                // Without a session there is nothing to queue with, and no use in asking.
                match ConnectionMonitor::new(&self.client).wait_connected().await {
                    ConnectionState::Closed => Err(AttemptError::Closed),
                    _ => Ok(()),
                }
            }
            error => Err(error),
        }
    }
}

/// Holds in the role of this queue what is held in another one: with a node in the same place, so that nobody who waits can come
/// in between, in the same session, and with the same token. `None` where a place cannot be shared, because the numbers of the
/// nodes do not tell it any more.
///
/// # Cancellation
///
/// Safe: the new node is removed in the background.
pub(crate) async fn downgrade(
    queue: &Arc<Queue>,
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
        OwnedNode::create(
            &client,
            queue.path(),
            queue.new_id(),
            &name,
            mode,
            queue.data(),
        )
    };
    let node = connection.retry_on_read_only(create).await?;
    // The place is ours if the other node is still there now that this one is.
    match held.verify().await? {
        HoldState::Lost(LossReason::NodeDeleted) | HoldState::Released => {
            return Err(AttemptError::NodeGone);
        }
        HoldState::Lost(LossReason::ClientClosed) => return Err(AttemptError::Closed),
        HoldState::Lost(_) => return Err(AttemptError::SessionEnded),
        HoldState::Held | HoldState::Suspended => {}
    }
    let hold = Hold::start(&queue.client, node, LastRead::default(), connection);
    queue.pending_releases.track(hold.watcher().state.clone());
    Ok(Some(hold.with_token(held.token())))
}

/// Waits for a turn, for as long as it takes.
///
/// # Cancellation
///
/// Safe, as the others here: the place in the queue is given up, and the node removed in the background.
pub(crate) async fn acquire(queue: &Arc<Queue>) -> Result<Hold, AttemptError> {
    let (mut acquisition, timeout) = (Acquisition::new(queue), WaitTimeout::default());
    loop {
        if let Some(hold) = acquisition.acquire(&timeout).await? {
            return Ok(hold);
        }
    }
}

/// The same, but waits for `timeout` at most; `None` when the time is up, with the place given up.
pub(crate) async fn acquire_timeout(
    queue: &Arc<Queue>,
    timeout: Duration,
) -> Result<Option<Hold>, AttemptError> {
    let wait_timeout = WaitTimeout::new(timeout);
    let acquired = async {
        queue.pending_releases.wait_deleted(&queue.client).await;
        acquire_or_leave(queue, &wait_timeout).await
    };
    let bounded = wait_timeout.run(ConnectionMonitor::new(&queue.client), acquired);
    bounded.await.unwrap_or(Ok(None))
}

/// Takes the turn if there is nobody to wait for; does not write in vain.
pub(crate) async fn try_acquire(queue: &Arc<Queue>) -> Result<Option<Hold>, AttemptError> {
    queue.pending_releases.wait_deleted(&queue.client).await;
    // Two writes saved.
    if queue.would_block().await? {
        return Ok(None);
    }
    acquire_timeout(queue, Duration::ZERO).await
}

async fn acquire_or_leave(
    queue: &Arc<Queue>,
    timeout: &WaitTimeout,
) -> Result<Option<Hold>, AttemptError> {
    let mut acquisition = Acquisition::new(queue);
    let hold = acquisition.acquire(timeout).await?;
    if hold.is_none() {
        // Others must not find us in their way, nor our next attempt.
        acquisition.leave().await?;
    }
    Ok(hold)
}
