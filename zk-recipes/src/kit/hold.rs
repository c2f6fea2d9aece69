//! A node that holds, until it is released or lost.
//!
//! A [`Hold`] owns the node. A task, the keeper, watches the node and its session, and publishes the state, which
//! [`hold_state`](super::hold_state) decides. A [`HoldWatcher`] reads the state and owns nothing. This file does not know which
//! recipe holds. Invariants:
//!
//! * A read of the node counts only if the connection did not change between the request and its reply.
//! * The keeper ends when the node is gone. When the hold is gone too, the channel of the state closes.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use zk_client::{Client, Error, ErrorKind, EventKind, NodeData, OneshotWatch, QuorumHeartbeat};
use zk_proto::{ErrorCode, SessionId, Stat, ZPath, ZPathBuf, Zxid};

use super::attempt_error::AttemptError;
use super::connection::{ConnectionMonitor, ConnectionState};
use super::contender::LastRead;
use super::hold_state::{HoldEvent, HoldState, LossReason};
use super::node::{OwnedNode, is_same_node};

/// Something held. Dropping it lets go in the background.
#[derive(Debug)]
pub(crate) struct Hold {
    shared: Arc<Shared>,
    watcher: HoldWatcher,
    /// Owns the node until it is known to be gone.
    node: OwnedNode,
}

/// What the hold and its keeper both tell. Its channels close when both are gone.
#[derive(Debug)]
struct Shared {
    client: Client,
    path: ZPathBuf,
    stat: Stat,
    state: watch::Sender<HoldState>,
    /// The node's data with its version, each time it was read.
    data: watch::Sender<(i32, Bytes)>,
}

/// What is known of a hold, without a part in it.
#[derive(Clone, Debug)]
pub(crate) struct HoldWatcher {
    pub(crate) client: Client,
    pub(crate) path: ZPathBuf,
    pub(crate) session: SessionId,
    /// The transaction that granted it: that of its node, or of the hold that it goes on from.
    pub(crate) token: Zxid,
    pub(crate) state: watch::Receiver<HoldState>,
    pub(crate) data: watch::Receiver<(i32, Bytes)>,
    pub(crate) connection: ConnectionMonitor,
}

impl Hold {
    /// Starts to keep watch. `connection` must have seen no change later than the last proof that the node is ours.
    pub(crate) fn start(
        client: &Client,
        node: OwnedNode,
        last_read: LastRead,
        connection: ConnectionMonitor,
    ) -> Self {
        let shared = Arc::new(Shared {
            client: client.clone(),
            path: node.path().to_owned(),
            stat: *node.stat(),
            state: watch::Sender::new(HoldState::Held),
            data: watch::Sender::new(last_read.data.unwrap_or_default()),
        });
        let task = HoldTask {
            shared: Arc::clone(&shared),
            connection: connection.clone(),
            watch: last_read.watch,
            _heartbeat: client.quorum_heartbeat(),
        };
        tokio::spawn(task.run());
        let watcher = HoldWatcher {
            client: client.clone(),
            path: shared.path.clone(),
            session: node.session(),
            token: node.stat().czxid,
            state: shared.state.subscribe(),
            data: shared.data.subscribe(),
            connection,
        };
        Self {
            shared,
            watcher,
            node,
        }
    }

    /// Has the token of a hold from which this one goes on: tokens that changed within it would make a resource refuse the next
    /// holder.
    pub(crate) fn with_token(mut self, token: Zxid) -> Self {
        self.watcher.token = token;
        self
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

    /// Looks at the node.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn verify(&self) -> Result<HoldState, Error> {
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
                    // A server that is partitioned from its quorum still shows the node.
                    shared.client.wait_until_safe(session).await;
                    if connection.has_stayed_connected(session) {
                        return Ok(shared.apply(HoldEvent::NodeVerified));
                    }
                    // Over a connection that is gone, or from a server that is cut off: look again over a better one.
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

    /// Ends the work under this, because somebody else is to have it next. The node stays until this is dropped.
    pub(crate) fn hand_over(&self) {
        self.shared.apply(HoldEvent::HandedOver);
    }

    /// Deletes the node, through lost connections, for as long as its session lives. What is not known to be deleted then is
    /// left to the worker.
    ///
    /// # Cancellation
    ///
    /// Safe: the worker finishes.
    pub(crate) async fn release(&self) -> Result<(), AttemptError> {
        // From here on nobody may count on it, whether or not the node is still there.
        self.mark_released();
        self.node.delete(&self.watcher.connection).await
    }

    /// Ends this by its owner's will, unless the session was over before. The keeper may not have taken that in yet, but whoever asked
    /// the watcher knows it: a loss must not become a release afterwards.
    fn mark_released(&self) -> HoldState {
        let connection = self.watcher.connection.state();
        self.shared.apply(HoldEvent::Connection(connection));
        self.shared.apply(HoldEvent::Released)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // Nobody can ask any more; the node is dropped next, and the keeper stays until it is gone.
        if self.mark_released() == HoldState::Lost(LossReason::NodeDeleted) {
            self.node.mark_gone();
        }
    }
}

impl HoldWatcher {
    /// The state, with the session asked anew: after a pause of the whole process the keeper may not have run yet. Silence
    /// is a doubt while it lasts, and is not remembered: it ends when the server is heard, or becomes a change of the connection.
    pub(crate) fn state(&self) -> HoldState {
        let event = HoldEvent::Connection(self.connection.state());
        let published = *self.state.borrow();
        match published.transition(self.session, event) {
            HoldState::Held if self.connection.is_in_doubt() => HoldState::Suspended,
            state => state,
        }
    }
}

impl Shared {
    /// Takes an input in; returns the state after it.
    fn apply(&self, event: HoldEvent) -> HoldState {
        let session = self.stat.ephemeral_owner;
        let mut next = HoldState::Held;
        self.state.send_if_modified(|state| {
            next = state.transition(session, event);
            let changed = next != *state;
            if changed {
                tracing::debug!(path = %self.path, %session, from = ?*state, to = ?next, "hold");
                *state = next;
            }
            changed
        });
        next
    }

    /// Takes in that the node is not there. Whose fault that is, the connection tells.
    fn on_node_gone(&self, connection: ConnectionState) -> HoldState {
        self.apply(HoldEvent::Connection(connection));
        self.apply(HoldEvent::NodeGone)
    }

    /// Takes in what a failed look says about the end of the hold; hands back what says nothing.
    fn on_read_error(&self, error: Error, connection: ConnectionState) -> Result<HoldState, Error> {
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

/// The task.
struct HoldTask {
    shared: Arc<Shared>,
    connection: ConnectionMonitor,
    watch: Option<OneshotWatch>,
    /// Here, so that it stops when the hold is lost even if its guard is kept.
    _heartbeat: QuorumHeartbeat,
}

/// A read of the own node under way, with a new watch where the old one is used up.
type ReadFuture = Pin<Box<dyn Future<Output = ReadResult> + Send>>;
type ReadResult = Result<(NodeData, Option<OneshotWatch>), Error>;

impl HoldTask {
    async fn run(mut self) {
        let session = self.shared.stat.ephemeral_owner;
        let mut pending_read: Option<ReadFuture> = self.watch.is_none().then(|| self.read_node());
        while !self.is_finished(pending_read.is_some()) {
            let (own_watch, read) = (self.watch.as_mut(), pending_read.as_mut());
            tokio::select! {
                biased;
                state = self.connection.changed() => {
                    self.shared.apply(HoldEvent::Connection(state));
                    // Released or not: with its session the node is nobody's.
                    if state.session() != Some(session) {
                        return;
                    }
                    // A look that was under way saw another connection.
                    pending_read = matches!(state, ConnectionState::Connected(_)).then(|| self.read_node());
                }
                event = async { match own_watch { Some(watch) => watch.await, None => std::future::pending().await } } => {
                    self.watch = None;
                    match event.kind {
                        // The client says what became of the session before it ends watches.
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
                    pending_read = None;
                    if self.on_read_result(result) {
                        return;
                    }
                }
            }
        }
    }

    /// Whether there is nothing left to keep watch over. A released hold is watched until its node is gone.
    fn is_finished(&self, is_reading: bool) -> bool {
        match *self.shared.state.borrow() {
            HoldState::Lost(_) => true,
            HoldState::Released => self.watch.is_none() && !is_reading,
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

    /// Takes a look's result in; true if that is the end.
    fn on_read_result(&mut self, result: ReadResult) -> bool {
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
                    // The node cannot be read (its access list was changed): in doubt is all that can be said.
                    let context = "the own node cannot be verified";
                    self.shared.client.report_background_error(context, error);
                    false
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
