//! A node in a queue, from its creation until its turn.
//!
//! Creates the node, lists the queue, watches the node that has to go first and its own one, and says when the turn has come, or
//! why it never will. The order comes from [`order`](super::order). This file does not know what the turn is for, nor
//! whether to queue again after a setback. Invariants:
//!
//! * There are at most two watches: on the own node, and on the one that has to go first. The reads that set them leave
//!   no watch on a node that does not exist.
//! * A turn is reported only if a list of the queue, read in the session that owns the node, showed it; or showed one node ahead,
//!   whose deletion was told over the same connection. (Where one transaction deleted the own node too, the hold that begins
//!   learns it from the next event, as from any later deletion.)
//! * Whatever waits here ends with that session, whether or not a server answers.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zk_client::{CreateMode, EventKind, NodeData, OneshotWatch, WatchedEvent};
use zk_proto::{SessionId, ZPath, ZPathBuf};

use super::attempt_error::AttemptError;
use super::connection::ConnectionMonitor;
use super::node::{OwnedNode, is_same_node};
use super::order::{Czxids, Turn};
use super::queue::Queue;
use super::wait_timeout::WaitTimeout;

/// How long to wait for the own client before the log says so. Tasks of one process may take turns, which is no mistake.
const SELF_WAIT_WARN_DELAY: Duration = Duration::from_secs(10);

/// A node in the queue. Dropping it gives the place up.
#[derive(Debug)]
pub(crate) struct Contender {
    queue: Arc<Queue>,
    connection: ConnectionMonitor,
    node: OwnedNode,
    last_read: LastRead,
    /// The own node's, and of others what names do not tell.
    czxids: Czxids,
    /// The list that was read along with the create, until it was looked at.
    prefetched_children: Option<Vec<String>>,
    /// How many had to go first when the queue was last looked at.
    position: usize,
    /// No semaphore had the path before us. One that comes later is none of our business.
    leases_checked: bool,
    /// The log was told of a child that is no contender.
    warned_foreign_child: bool,
    /// The log was told that the own client is waited for.
    warned_self_wait: bool,
}

/// The own node, as it was last read.
#[derive(Debug, Default)]
pub(crate) struct LastRead {
    /// Tells of its next change.
    pub(crate) watch: Option<OneshotWatch>,
    /// Its data with their version; `None` before the first read.
    pub(crate) data: Option<(i32, Bytes)>,
}

impl Contender {
    /// Creates the node.
    ///
    /// # Cancellation
    ///
    /// Safe: the node is removed in the background.
    pub(crate) async fn enqueue(queue: &Arc<Queue>) -> Result<Self, AttemptError> {
        let client = &queue.client;
        let connection = ConnectionMonitor::new(client);
        let data = queue.data();
        // Polled in this order, so sent in this order: the list, when all goes well, shows our node and saves a round trip.
        let create = || {
            let (marker, mode) = (queue.rules.marker(), CreateMode::EphemeralSequential);
            OwnedNode::create(
                client,
                queue.path(),
                queue.new_id(),
                marker,
                mode,
                data.clone(),
            )
        };
        let (node, prefetched_children) =
            tokio::join!(biased; connection.retry_on_read_only(create), queue.children(client));
        let node = node?;
        let mut czxids = Czxids::default();
        czxids.insert(node.name(), node.stat().czxid);
        Ok(Self {
            queue: Arc::clone(queue),
            connection,
            node,
            last_read: LastRead::default(),
            czxids,
            // What is wrong with the list will show again when it is asked for alone.
            prefetched_children: prefetched_children.ok(),
            position: 0,
            leases_checked: false,
            warned_foreign_child: false,
            warned_self_wait: false,
        })
    }

    pub(crate) fn path(&self) -> ZPath<'_> {
        self.node.path()
    }

    /// How many had to go first when the queue was last looked at.
    pub(crate) fn position(&self) -> usize {
        self.position
    }

    /// Looks at the queue, without waiting for anybody.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn refresh_position(&mut self) -> Result<(), AttemptError> {
        let (connection, session) = (self.connection.clone(), self.session());
        connection
            .run_in_session(session, self.find_predecessor())
            .await?
            .map(drop)
    }

    /// Waits until it is the own node's turn; false if others were to be waited for longer than `timeout` allows.
    ///
    /// # Cancellation
    ///
    /// Safe: the place in the queue stays until the contender is dropped, and the wait can be taken up again.
    pub(crate) async fn wait_turn(&mut self, timeout: &WaitTimeout) -> Result<bool, AttemptError> {
        let (connection, session) = (self.connection.clone(), self.session());
        let wait = async {
            let mut is_first = false;
            while let Some(predecessor) = self.next_predecessor(is_first).await? {
                if timeout.is_expired() {
                    return Ok(false);
                }
                is_first = tokio::select! {
                    biased;
                    waited = self.wait_for_predecessor(&predecessor) => waited?,
                    () = timeout.expired() => return Ok(false),
                };
            }
            Ok(true)
        };
        connection.run_in_session(session, wait).await?
    }

    /// The parts, for whoever keeps what was won.
    pub(crate) fn into_parts(self) -> (OwnedNode, LastRead, ConnectionMonitor) {
        (self.node, self.last_read, self.connection)
    }

    /// Gives the place up, and waits until the node is gone.
    ///
    /// # Cancellation
    ///
    /// Safe: the worker finishes.
    pub(crate) async fn leave(self) -> Result<(), AttemptError> {
        match self.node.delete(&self.connection).await {
            Ok(()) | Err(AttemptError::SessionEnded | AttemptError::NodeGone) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn session(&self) -> SessionId {
        self.node.session()
    }

    /// The node that is to be waited for; `None` if there is none.
    async fn find_predecessor(&mut self) -> Result<Option<ZPathBuf>, AttemptError> {
        loop {
            let prefetched = self.prefetched_children.take();
            let fresh = prefetched.is_none();
            let (queue, client) = (&self.queue, &self.queue.client);
            let mut children = match prefetched {
                Some(children) => children,
                None => {
                    self.connection.mark_seen();
                    queue.children(client).await?
                }
            };
            let names = children.iter().map(String::as_str);
            if let Some(other) = queue.rules.find_conflict(names, self.node.name()) {
                return Err(AttemptError::RecipeConflict(other.to_owned()));
            }
            if !self.leases_checked {
                if let Some(lease) = queue.find_conflicting_lease(&children).await? {
                    return Err(AttemptError::RecipeConflict(lease));
                }
                self.leases_checked = true;
            }
            let assessment = loop {
                let names = children.iter().map(String::as_str);
                let result = queue.rules.assess(names, self.node.name(), &self.czxids);
                let gone = match result {
                    Ok(assessment) => break assessment,
                    Err(missing) => {
                        queue
                            .fetch_czxids(client, &missing, &mut self.czxids)
                            .await?
                    }
                };
                children.retain(|name| !gone.contains(name));
            };
            if let (Some(foreign), false) = (assessment.foreign, self.warned_foreign_child) {
                self.warned_foreign_child = true;
                tracing::warn!(path = %queue.path, child = foreign, "a child that is no contender is ignored");
            }
            self.czxids.retain(children.iter().map(String::as_str));
            self.position = assessment.position;
            match assessment.turn {
                Turn::Granted => return Ok(None),
                Turn::WaitFor(name) => {
                    let predecessor = queue.path.join(name).map_err(|_| AttemptError::NodeGone)?;
                    return Ok(Some(predecessor));
                }
                // The list read along with the create may have overtaken a create that had to be repeated.
                Turn::NodeGone if !fresh => {}
                Turn::NodeGone => return Err(self.node_gone_error()),
            }
        }
    }

    /// `None` if it is our turn, beyond doubt; else the node that is to be waited for. The queue is not listed again where the own node
    /// is known to be the first.
    async fn next_predecessor(
        &mut self,
        mut is_first: bool,
    ) -> Result<Option<ZPathBuf>, AttemptError> {
        loop {
            if std::mem::take(&mut is_first) {
                self.position = 0;
            } else if let Some(predecessor) = self.find_predecessor().await? {
                return Ok(Some(predecessor));
            }
            if self.last_read.watch.is_none() {
                self.watch_own_node().await?;
            }
            // Nobody is told that it is his turn while that is in doubt.
            let session = self.session();
            if self.connection.confirm_session(session).await? {
                return Ok(None);
            }
        }
    }

    /// The own node is not there, or another one has its name.
    fn node_gone_error(&self) -> AttemptError {
        match self.connection.state() {
            // A server that this session has reached shows what the session made, if it is there.
            state if state.session() == Some(self.session()) => {
                self.node.mark_gone();
                AttemptError::NodeGone
            }
            state => state.into(),
        }
    }

    /// Reads and watches the own node; checks that it is ours.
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
        Ok(())
    }

    /// An event that ends its watch is a setback.
    fn check_watch_alive(&self, event: &WatchedEvent) -> Result<(), AttemptError> {
        match event.kind {
            EventKind::Closed => Err(self.connection.state().into()),
            _ => Ok(()),
        }
    }

    /// Waits until something happened that can change our standing; true if the own node is the first now.
    async fn wait_for_predecessor(&mut self, predecessor: &ZPathBuf) -> Result<bool, AttemptError> {
        let queue = Arc::clone(&self.queue);
        let watched = async {
            queue
                .client
                .get_data(predecessor.as_path())
                .watch()
                .send()
                .await
        };
        // One round trip for both; the own watch stands before the wait begins.
        let watched = if self.last_read.watch.is_none() {
            let (own, watched) = tokio::join!(biased; self.watch_own_node(), watched);
            own?;
            watched
        } else {
            watched.await
        };
        let is_own;
        let mut predecessor_watch = match watched {
            Ok((node, watch)) => {
                let name = predecessor.name().unwrap_or_default();
                let known = self.czxids.get(name);
                if known.is_some_and(|czxid| czxid != node.stat.czxid) {
                    // Deleted, and made again by hand: behind us, and waiting for us if it waits.
                    self.czxids.insert(name, node.stat.czxid);
                    return Ok(false);
                }
                is_own = node.stat.ephemeral_owner == self.session();
                watch
            }
            // Gone between the list and the read: no watch was left, look again.
            Err(error) if error.is_no_node() => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        let mut warn_self_wait = is_own && !self.warned_self_wait;
        let mut long_wait = pin!(async {
            tokio::time::sleep(SELF_WAIT_WARN_DELAY).await;
            queue
                .is_held_by(predecessor.name().unwrap_or_default())
                .await
        });
        loop {
            let own_watch = self.last_read.watch.as_mut();
            let event = tokio::select! {
                biased;
                event = async { match own_watch { Some(watch) => watch.await, None => std::future::pending().await } } => {
                    self.last_read.watch = None;
                    self.check_watch_alive(&event)?;
                    if event.kind == EventKind::Deleted {
                        return Err(self.node_gone_error());
                    }
                    None
                }
                event = &mut predecessor_watch => Some(event),
                is_holder = &mut long_wait, if warn_self_wait => {
                    warn_self_wait = false;
                    if is_holder {
                        self.warned_self_wait = true;
                        tracing::warn!(
                            path = %queue.path,
                            "waiting for something that the same client holds: a task that waits for itself waits for ever; to take \
                             it again, use Guard::reenter or acquire_as"
                        );
                    }
                    continue;
                }
            };
            match event {
                Some(event) => {
                    self.check_watch_alive(&event)?;
                    // The end of a session deletes all its nodes, and tells of them one by one.
                    return Ok(event.kind == EventKind::Deleted
                        && !is_own
                        && self.position == 1
                        && queue.rules.is_append_only()
                        && self.connection.has_stayed_connected(self.session()));
                }
                // The own data changed (a request to let go, before we even hold): note it, and watch on.
                None => self.watch_own_node().await?,
            }
        }
    }
}

impl LastRead {
    fn new(node: NodeData, watch: OneshotWatch) -> Self {
        Self {
            watch: Some(watch),
            data: Some((node.stat.version, node.data)),
        }
    }
}
