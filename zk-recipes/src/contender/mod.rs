//! Waiting in line for a lock, lease or leadership.
//!
//! A [`Contender`] creates its node in a [`WaitQueue`] and lists the other nodes. It then watches
//! its predecessor and its own node until it acquires the lock or the attempt fails. An
//! [`Acquisition`] rejoins the queue after a recoverable error, and uses one node at a time.
//! The caller decides whether the node represents a lock, a lease or leadership.
//!
//! | Module | Responsibility | Pure |
//! |---|---|---|
//! | [`wait_queue`] | Listing the contenders | |
//! | [`local_wait`] | Waiting in memory, before a lock's contender joins the queue | |
//! | [`blockers`] | Watching the nodes ahead | |
//! | [`readable_acl`] | Knowing that a contender can read its own node | |
//! | [`order`] | The names and the order of their nodes | yes |
//! | [`kind`] | Recognizing a recipe by those names | yes |
//! | [`participant`] | The public description of a contender | yes |
//! | [`lease_list`] | Listing a semaphore's holders and waiters together | yes |
//!
//! The steps of an acquisition:
//!
//! 1. [`Contender::enqueue`] creates an ephemeral sequential node, and lists the children in the
//!    same round trip.
//! 2. [`Contender::find_predecessor`] finds the closest node in the list that blocks ours.
//! 3. If there is one, [`Contender::wait_for_predecessor`] watches it and the node before it, until
//!    either changes. The contender then lists the children again, unless it is known to be first.
//!    That listing normally falls into the predecessor's hold, so a handoff takes one round trip.
//! 4. Once no node blocks ours, [`Contender::next_predecessor`] confirms that the session is alive.
//! 5. [`WaitQueue::start_hold`] turns the node into a [`Hold`], which a background task monitors.
//!
//! Invariants:
//!
//! * A contender has at most three watches: on its own node, on its predecessor (or on the parent,
//!   if the predecessor is unreadable), and on the node before that. It never leaves a watch on a
//!   node that does not exist.
//! * A contender acquires the lock only after listing the children in the session that owns its
//!   node. The list must show either that its node is first, or that exactly one node is ahead of
//!   it. In the second case, an event or a read on the same connection must then show that node's
//!   deletion. (If the same transaction also deleted the contender's node, the next watch event
//!   reports the lock as lost.)
//! * A contender stops waiting when its session ends, even if no server responds.

mod blockers;
pub(crate) mod kind;
pub(crate) mod lease_list;
mod local_wait;
pub(crate) mod order;
pub(crate) mod participant;
mod readable_acl;
pub(crate) mod wait_queue;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use zk_client::{CreateMode, EventKind};
use zk_proto::{SessionId, ZPath};

use crate::contender::blockers::{BlockerWatches, Blockers, Watched};
use crate::contender::kind::conflict;
use crate::contender::order::{Czxids, Turn};
use crate::contender::wait_queue::WaitQueue;
use crate::error::LossReason;
use crate::guard::LockState;
use crate::guard::hold::Hold;
use crate::guard::hold_task::LastRead;
use crate::guard::revocations::VersionedData;
use crate::line::SharedLine;
use crate::session::{AttemptError, ConnectionMonitor, WaitTimeout};
use crate::znode::owned_node::{OwnedNode, is_same_node};
use crate::znode::{child_names, is_unreadable};

/// The state of an attempt to acquire a lock, lease or leadership. The attempt may rejoin the queue
/// several times.
pub(crate) struct Acquisition {
    queue: Arc<WaitQueue>,
    /// See [`Contender::line`].
    line: Option<Arc<SharedLine>>,
    contender: Option<Contender>,
    /// The in-flight request that creates the contender's node. It is stored here so that it
    /// survives cancellation, and so that `leave` can wait for it to complete.
    pending: Option<BoxFuture<'static, Result<Contender, AttemptError>>>,
}

impl Acquisition {
    pub(crate) fn new(queue: &Arc<WaitQueue>) -> Self {
        Self {
            queue: Arc::clone(queue),
            line: None,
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
            let error = match &mut self.contender {
                Some(contender) => match contender.refresh_position().await {
                    Ok(()) => return Ok(()),
                    Err(error) => error,
                },
                None => match self.create_contender().await {
                    Ok(()) => continue,
                    Err(error) => error,
                },
            };
            self.recover(error).await?;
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
        contender.line = self.line.clone();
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
    /// Starts monitoring `node`, which has been granted. See [`Hold::new`].
    pub(crate) fn start_hold(
        &self,
        node: OwnedNode,
        last_read: LastRead,
        connection: ConnectionMonitor,
    ) -> Hold {
        // Creating a timer panics if the runtime has none. Trigger that panic in the caller,
        // because a panic in the background task would look like a lost lock.
        drop(tokio::time::sleep(Duration::ZERO));
        let (hold, task) = Hold::new(&self.client, node, last_read, connection);
        tokio::spawn(task.run());
        hold.with_user_client(&self.user_client)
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
                let mut connection = ConnectionMonitor::new(&self.client);
                if connection.state().is_final() {
                    return Err(AttemptError::Closed);
                }
                let reason = match error {
                    AttemptError::NodeGone => LossReason::NodeDeleted,
                    _ => LossReason::SessionEnded,
                };
                tracing::info!(
                    path = %self.path,
                    %reason,
                    "contender node lost; rejoining at the back of the queue"
                );
                // Wait for a session before rejoining the queue.
                if connection.wait_connected().await.is_final() {
                    return Err(AttemptError::Closed);
                }
                Ok(())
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
    let mode = CreateMode::Ephemeral;
    let node = match OwnedNode::create(&client, queue.path(), &name, mode, queue.data()).await {
        // The parent is gone, and so is the original node.
        Err(error) if error.is_no_node() => return Err(AttemptError::NodeGone),
        node => node?,
    };
    // Check that the original node still exists. Otherwise another client may have acquired the
    // lock before the new node was created.
    match held.verify().await? {
        LockState::Lost(LossReason::NodeDeleted) | LockState::Released => {
            return Err(AttemptError::NodeGone);
        }
        LockState::Lost(LossReason::ClientClosed | LossReason::AuthFailed) => {
            return Err(AttemptError::Closed);
        }
        LockState::Lost(_) => return Err(AttemptError::SessionEnded),
        LockState::Held | LockState::Suspended => {}
    }
    let hold = queue.start_hold(node, LastRead::default(), connection);
    Ok(Some(hold.with_token(held.token())))
}

/// Joins `queue` and waits until the lock is acquired. Leaves the queue and returns `None` if other
/// contenders block the attempt until `timeout` expires.
///
/// Rejoins the queue if the node is lost. The caller must bound the wait for a connection, and be
/// at the front of `line`.
///
/// # Cancellation
///
/// Cancel safe, as is [`try_acquire`]. The contender's node is deleted in the background.
pub(crate) async fn acquire(
    queue: &Arc<WaitQueue>,
    line: Option<Arc<SharedLine>>,
    timeout: &WaitTimeout,
) -> Result<Option<Hold>, AttemptError> {
    let mut acquisition = Acquisition {
        line,
        ..Acquisition::new(queue)
    };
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
pub(crate) async fn try_acquire(
    queue: &Arc<WaitQueue>,
    line: Option<Arc<SharedLine>>,
) -> Result<Option<Hold>, AttemptError> {
    queue.flush_deletes().await;
    // Check first, to avoid creating and deleting a node when the lock is contended.
    if queue.would_block().await? {
        if let Some(line) = line {
            line.on_contended();
        }
        return Ok(None);
    }
    acquire(queue, line, &WaitTimeout::new(Duration::ZERO)).await
}

/// A participant in the queue for a lock, lease or leadership. Dropping it deletes its node from
/// the queue.
#[derive(Debug)]
pub(crate) struct Contender {
    queue: Arc<WaitQueue>,
    /// The line of a mutex or a write lock, which learns what this contender finds in the queue.
    line: Option<Arc<SharedLine>>,
    connection: ConnectionMonitor,
    node: OwnedNode,
    last_read: LastRead,
    /// The czxids of our node and of contenders that cannot be ordered by name.
    czxids: Czxids,
    /// The list of children that was fetched when the node was created, or `None` if the list has
    /// already been used.
    prefetched: Option<Vec<String>>,
    /// Whether the last check used the prefetched list, which shows that the node is brand new.
    is_new: bool,
    /// The number of contenders ahead of us as of the last check.
    position: usize,
    /// The predecessor that `refresh_position` found, so that the next wait need not list again.
    known_predecessor: Option<Blockers>,
    /// Whether the path has been checked for semaphore leases. The check runs only once, when the
    /// contender joins. A semaphore that starts using the path later detects the conflict itself.
    leases_checked: bool,
    /// Whether the warning about a non-contender child has been logged.
    warned_foreign_child: bool,
}

impl Contender {
    /// Joins the queue by creating our node.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node is deleted in the background.
    pub(crate) async fn enqueue(queue: &Arc<WaitQueue>) -> Result<Self, AttemptError> {
        Self::enqueue_as(queue, queue.rules.lock_name()).await
    }

    /// Like [`enqueue`](Self::enqueue), with a `lock_name` that ends with the queue's own.
    pub(crate) async fn enqueue_as(
        queue: &Arc<WaitQueue>,
        lock_name: &str,
    ) -> Result<Self, AttemptError> {
        let client = &queue.client;
        let connection = ConnectionMonitor::new(client);
        let data = queue.data();
        let list = || child_names(client, queue.path());
        let (node, prefetched) =
            OwnedNode::create_and_list(client, queue.path(), lock_name, &data, list).await?;
        let mut czxids = Czxids::default();
        czxids.insert(node.name(), node.stat().czxid);
        Ok(Self {
            queue: Arc::clone(queue),
            line: None,
            connection,
            node,
            last_read: LastRead {
                watch: None,
                data: Some(VersionedData { version: 0, data }),
            },
            czxids,
            // If listing failed, the error resurfaces when the list is requested again.
            prefetched: prefetched.ok(),
            is_new: false,
            position: 0,
            known_predecessor: None,
            leases_checked: false,
            warned_foreign_child: false,
        })
    }

    pub(crate) fn path(&self) -> ZPath<'_> {
        self.node.path()
    }

    /// Returns the number of contenders ahead of us as of the last check.
    pub(crate) fn position(&self) -> usize {
        self.position
    }

    /// Discards the list of children that was fetched when the node was created.
    pub(crate) fn discard_prefetched(&mut self) {
        self.prefetched = None;
    }

    /// Updates this contender's queue position without waiting for other contenders.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn refresh_position(&mut self) -> Result<(), AttemptError> {
        let connection = self.connection.clone();
        let session = self.session();
        self.known_predecessor = None;
        let predecessor = connection.run_in_session(session, self.find_predecessor());
        self.known_predecessor = predecessor.await??;
        Ok(())
    }

    /// Waits until no other contender blocks this one. Returns `false` if `timeout` expires first.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node stays in the queue until the contender is dropped, and the wait can be
    /// resumed.
    pub(crate) async fn wait_turn(&mut self, timeout: &WaitTimeout) -> Result<bool, AttemptError> {
        let connection = self.connection.clone();
        let session = self.session();
        let wait = async {
            let mut is_first = false;
            let mut watches = BlockerWatches::default();
            // A timed wait must list the queue again, or it could time out on stale information.
            if let Some(blockers) = self.known_predecessor.take()
                && timeout.is_unlimited()
            {
                is_first = self.wait_for_predecessor(blockers, &mut watches).await?;
            }
            while let Some(blockers) = self.next_predecessor(is_first).await? {
                if timeout.is_expired() {
                    return Ok(false);
                }
                is_first = tokio::select! {
                    biased;
                    waited = self.wait_for_predecessor(blockers, &mut watches) => waited?,
                    () = timeout.expired() => return Ok(false),
                };
            }
            Ok(true)
        };
        connection.run_in_session(session, wait).await?
    }

    /// Splits the contender into the arguments for `WaitQueue::start_hold`.
    pub(crate) fn into_parts(self) -> (OwnedNode, LastRead, ConnectionMonitor) {
        (self.node, self.last_read, self.connection)
    }

    /// Leaves the queue and waits until our node is deleted.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node is deleted in the background when the contender is dropped.
    pub(crate) async fn leave(&self) -> Result<(), AttemptError> {
        match self.node.delete(&self.connection).await {
            Ok(()) | Err(AttemptError::SessionEnded | AttemptError::NodeGone) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn session(&self) -> SessionId {
        self.node.session()
    }

    /// Returns the nodes that this contender must wait for, or `None` if no node blocks it.
    async fn find_predecessor(&mut self) -> Result<Option<Blockers>, AttemptError> {
        loop {
            let prefetched = self.prefetched.take();
            let is_prefetched = prefetched.is_some();
            let mut children = match prefetched {
                Some(children) => children,
                None => {
                    // `is_first_without_predecessor` checks for disconnects from this point on.
                    self.connection.mark_seen();
                    child_names(&self.queue.client, self.queue.path()).await?
                }
            };
            self.is_new = is_prefetched;
            self.check_for_other_recipes(&children).await?;
            if let Some(line) = &self.line {
                line.on_listing(children.iter().any(|name| self.queue.rules.is_reader(name)));
            }

            let queue = &self.queue;
            // This repeats only after the sequence counter has overflowed, when ordering the
            // children requires their czxids.
            let assessment = loop {
                let names = children.iter().map(String::as_str);
                let missing = match queue.rules.assess(names, self.node.name(), &self.czxids) {
                    Ok(assessment) => break assessment,
                    Err(missing) => missing,
                };
                let gone = queue.fetch_czxids(&missing, &mut self.czxids).await?;
                children.retain(|name| !gone.contains(name));
            };
            if let Some(foreign) = assessment.foreign {
                self.warn_once_of_foreign_child(foreign);
            }

            self.czxids.retain(children.iter().map(String::as_str));
            self.position = assessment.position;
            match assessment.turn {
                Turn::Granted => return Ok(None),
                Turn::WaitFor(name) => {
                    let queue = &self.queue;
                    let path_of = |name| queue.path.join(name).map_err(|_| AttemptError::NodeGone);
                    let second = assessment.second.filter(|_| queue.looks_ahead());
                    return Ok(Some(Blockers {
                        predecessor: path_of(name)?,
                        second: second.map(path_of).transpose()?,
                    }));
                }
                // If the create was retried, the prefetched list may predate our node. List again.
                Turn::NodeGone if is_prefetched => {}
                Turn::NodeGone => return Err(self.node_gone_error()),
            }
        }
    }

    /// Fails if an incompatible recipe was using the path before our node was created.
    async fn check_for_other_recipes(&mut self, children: &[String]) -> Result<(), AttemptError> {
        let queue = &self.queue;
        let names = children.iter().map(String::as_str);
        if let Some(other) = queue.rules.find_conflict(names, self.node.name()) {
            return Err(conflict(other.to_owned()));
        }
        // Leases are checked only once, so wait for a list that includes our node. An earlier list
        // could miss a lease that was created after that list but before our node.
        if !self.leases_checked && children.iter().any(|name| name == self.node.name()) {
            let czxid = self.node.stat().czxid;
            if let Some(lease) = queue.find_conflicting_lease(children, czxid).await? {
                return Err(conflict(lease));
            }
            self.leases_checked = true;
        }
        Ok(())
    }

    fn warn_once_of_foreign_child(&mut self, child: &str) {
        if self.warned_foreign_child {
            return;
        }
        self.warned_foreign_child = true;
        tracing::warn!(
            path = %self.queue.path,
            child,
            "ignoring child node that is not a contender"
        );
    }

    /// Returns the nodes that this contender must wait for, or `None` if it has acquired the lock.
    ///
    /// Before returning `None`, this confirms that the session is alive. If the contender is
    /// already known to be first, set `is_first` to avoid listing the queue again.
    async fn next_predecessor(
        &mut self,
        mut is_first: bool,
    ) -> Result<Option<Blockers>, AttemptError> {
        loop {
            if is_first {
                // Skip only one listing. If the session is not confirmed below, list again.
                is_first = false;
                self.position = 0;
                self.is_new = false;
            } else if let Some(blockers) = self.find_predecessor().await? {
                return Ok(Some(blockers));
            }
            if self.last_read.watch.is_none() && !self.can_defer_own_read() {
                self.watch_own_node().await?;
            }
            // Never acquire the lock while the session is suspended or may have expired.
            let session = self.session();
            if self.connection.confirm_session(session).await? {
                return Ok(None);
            }
        }
    }

    /// Returns whether the holder can read and watch our node in the background, which saves an
    /// uncontended acquire its second round trip.
    ///
    /// That is safe only if everything that the read would prove is already known:
    ///
    /// * The node exists and is ours. The list that was pipelined with the create shows this.
    /// * The ACL lets us read it. The client has read an earlier node with the same ACL.
    ///
    /// A later deletion fails the background read as quickly as it would trigger the watch.
    fn can_defer_own_read(&self) -> bool {
        self.is_new && self.queue.can_read_own_nodes()
    }

    /// Returns the error to report when our node is missing or was replaced.
    fn node_gone_error(&self) -> AttemptError {
        match self.connection.state() {
            // A server that accepts the session has applied all of the session's writes, including
            // our create. The node was therefore really deleted.
            state if state.session() == Some(self.session()) => {
                self.node.mark_gone();
                AttemptError::NodeGone
            }
            state => state.into(),
        }
    }

    /// Reads the contender's node and sets a watch on it. Fails if the node was deleted or
    /// replaced.
    async fn watch_own_node(&mut self) -> Result<(), AttemptError> {
        let read = self.queue.client.get_data(self.node.path());
        let (node, watch) = match read.watch().send().await {
            Ok(read) => read,
            Err(error) if error.is_no_node() => return Err(self.node_gone_error()),
            Err(error) => return Err(error.into()),
        };
        if !is_same_node(self.node.stat(), &node.stat) {
            return Err(self.node_gone_error());
        }
        self.last_read = LastRead::new(node, watch);
        self.queue.on_own_node_read();
        Ok(())
    }

    /// Waits for an event that may change our position. Returns `true` if our node is now known to
    /// be first.
    async fn wait_for_predecessor(
        &mut self,
        blockers: Blockers,
        watches: &mut BlockerWatches,
    ) -> Result<bool, AttemptError> {
        match self.watch_blockers(&blockers, watches).await? {
            Watched::All => {}
            Watched::Changed => return Ok(false),
            Watched::PredecessorGone => return Ok(self.is_first_without_predecessor()),
        }
        let predecessor = watches.predecessor.as_mut();
        let predecessor = predecessor.expect("`watch_blockers` has set the watch");
        loop {
            let own_watch = OptionFuture::from(self.last_read.watch.as_mut());
            let second = watches.second.as_mut().map(|second| &mut second.watch);
            tokio::select! {
                biased;
                Some(event) = own_watch => {
                    self.last_read.watch = None;
                    let event = self.connection.check_event(event)?;
                    if event.kind == EventKind::Deleted {
                        return Err(self.node_gone_error());
                    }
                }
                event = &mut predecessor.watch => {
                    // The deletion of a predecessor in our session may be the first event of a
                    // session expiry that also deletes our node.
                    let is_foreign = predecessor.stat.ephemeral_owner != self.node.session();
                    watches.predecessor = None;
                    let is_deleted = self.connection.check_event(event)?.kind == EventKind::Deleted;
                    return Ok(is_deleted && is_foreign && self.is_first_without_predecessor());
                }
                Some(event) = OptionFuture::from(second) => {
                    watches.second = None;
                    self.connection.check_event(event)?;
                    return Ok(false);
                }
            }
            // Our node's data changed, which means that another client requested revocation before
            // we acquired the lock. Record the data and set the watch again.
            self.watch_own_node().await?;
        }
    }

    /// Watches `blockers` and our own node.
    async fn watch_blockers(
        &mut self,
        blockers: &Blockers,
        watches: &mut BlockerWatches,
    ) -> Result<Watched, AttemptError> {
        let queue = Arc::clone(&self.queue);
        let update = watches.update(&queue.client, blockers);
        // Pipeline the reads. Our node is read last, which shows that it has outlived a predecessor
        // that is already gone, whichever session that was in.
        let reads_own_node = self.last_read.watch.is_none();
        let errors = if reads_own_node {
            let (errors, own) = tokio::join!(biased; update, self.watch_own_node());
            own?;
            errors
        } else {
            update.await
        };
        let name = blockers.predecessor.name().unwrap_or_default();
        match errors.predecessor {
            None => {}
            // The node was deleted after the children were listed, so no watch was set.
            Some(error) if error.is_no_node() && reads_own_node && queue.looks_ahead() => {
                return Ok(Watched::PredecessorGone);
            }
            Some(error) if error.is_no_node() => return Ok(Watched::Changed),
            // The predecessor cannot be watched, but its deletion shows in the list of children.
            Some(error) if is_unreadable(&error) => {
                queue.wait_until_any_gone(&[name, self.node.name()]).await?;
                return Ok(Watched::Changed);
            }
            Some(error) => return Err(error.into()),
        }
        if let Some(predecessor) = &watches.predecessor
            && let Some(known) = self.czxids.get(name)
            && known != predecessor.stat.czxid
        {
            // The predecessor was deleted and re-created manually, so it is now behind us and may
            // be waiting for us.
            self.czxids.insert(name, predecessor.stat.czxid);
            return Ok(Watched::Changed);
        }
        match errors.second {
            None => Ok(Watched::All),
            Some(error) if error.is_no_node() => Ok(Watched::Changed),
            // Without this watch, the handoff just takes another listing.
            Some(error) if is_unreadable(&error) => Ok(Watched::All),
            Some(error) => Err(error.into()),
        }
    }

    /// Returns whether the deletion of the predecessor proves that our node is first, so that the
    /// children need not be listed again.
    fn is_first_without_predecessor(&self) -> bool {
        // No other node was ahead of our node, and none can have been inserted since.
        let was_only_node_ahead = self.position == 1 && self.queue.rules.is_append_only();
        // The list and the deletion must have arrived on the same connection.
        was_only_node_ahead && self.connection.has_stayed_connected(self.session())
    }
}
