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

use super::connection::{Connection, ConnectionState};
use super::contender::LastRead;
use super::hold_state::{HoldState, Input, Loss};
use super::node::{OwnNode, is_same};
use super::setback::Setback;

/// Something held. Dropping it lets go in the background.
#[derive(Debug)]
pub(crate) struct Hold {
    told: Arc<Told>,
    watcher: HoldWatcher,
    /// Owns the node until it is known to be gone.
    node: OwnNode,
}

/// What the hold and its keeper both tell. Its channels close when both are gone.
#[derive(Debug)]
struct Told {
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
    pub(crate) connection: Connection,
}

impl Hold {
    /// Starts to keep watch. `connection` must have seen no change later than the last proof that the node is ours.
    pub(crate) fn begin(
        client: &Client,
        node: OwnNode,
        read: LastRead,
        connection: Connection,
    ) -> Self {
        let told = Arc::new(Told {
            client: client.clone(),
            path: node.path().to_owned(),
            stat: *node.stat(),
            state: watch::Sender::new(HoldState::Held),
            data: watch::Sender::new(read.data.unwrap_or_default()),
        });
        let keeper = Keeper {
            told: Arc::clone(&told),
            connection: connection.clone(),
            watch: read.watch,
            _heartbeat: client.quorum_heartbeat(),
        };
        tokio::spawn(keeper.run());
        let watcher = HoldWatcher {
            client: client.clone(),
            path: told.path.clone(),
            session: node.session(),
            token: node.stat().czxid,
            state: told.state.subscribe(),
            data: told.data.subscribe(),
            connection,
        };
        Self {
            told,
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
        let (told, session) = (&self.told, self.watcher.session);
        let state = self.watcher.state();
        if state.is_final() {
            return Ok(state);
        }
        let mut connection = self.watcher.connection.clone();
        loop {
            connection.mark_seen();
            let read = told.client.get_data(self.path()).send();
            match connection.during(session, read).await {
                Ok(Ok(node)) if is_same(&told.stat, &node.stat) => {
                    // A server that is partitioned from its quorum still shows the node.
                    told.client.wait_until_safe(session).await;
                    if connection.stood(session) {
                        return Ok(told.learn(Input::Seen));
                    }
                    // Over a connection that is gone, or from a server that is cut off: look again over a better one.
                    let state = told.learn(Input::Connection(connection.clear().await));
                    if state.is_final() {
                        return Ok(state);
                    }
                }
                Ok(Ok(_)) => return Ok(told.gone(connection.now())),
                Ok(Err(error)) => return told.told_by(error, connection.now()),
                Err(over) => return Ok(told.learn(Input::Connection(over))),
            }
        }
    }

    /// Ends the work under this, because somebody else is to have it next. The node stays until this is dropped.
    pub(crate) fn hand_over(&self) {
        self.told.learn(Input::HandedOver);
    }

    /// Deletes the node, through lost connections, for as long as its session lives. What is not known to be deleted then is
    /// left to the worker.
    ///
    /// # Cancellation
    ///
    /// Safe: the worker finishes.
    pub(crate) async fn release(&self) -> Result<(), Setback> {
        // From here on nobody may count on it, whether or not the node is still there.
        self.let_go();
        self.node.delete(&self.watcher.connection).await
    }

    /// Ends this by its owner's will, unless the session was over before. The keeper may not have taken that in yet, but whoever asked
    /// the watcher knows it: a loss must not become a release afterwards.
    fn let_go(&self) -> HoldState {
        let connection = self.watcher.connection.now();
        self.told.learn(Input::Connection(connection));
        self.told.learn(Input::Released)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // Nobody can ask any more; the node is dropped next, and the keeper stays until it is gone.
        if self.let_go() == HoldState::Lost(Loss::NodeDeleted) {
            self.node.forget();
        }
    }
}

impl HoldWatcher {
    /// The state, with the session asked anew: after a pause of the whole process the keeper may not have run yet. Silence
    /// is a doubt while it lasts, and is not remembered: it ends when the server is heard, or becomes a change of the connection.
    pub(crate) fn state(&self) -> HoldState {
        let now = Input::Connection(self.connection.now());
        let told = *self.state.borrow();
        match told.after(self.session, now) {
            HoldState::Held if self.connection.in_doubt() => HoldState::Suspended,
            state => state,
        }
    }
}

impl Told {
    /// Takes an input in; returns the state after it.
    fn learn(&self, input: Input) -> HoldState {
        let session = self.stat.ephemeral_owner;
        let mut after = HoldState::Held;
        self.state.send_if_modified(|state| {
            after = state.after(session, input);
            let news = after != *state;
            if news {
                tracing::debug!(path = %self.path, %session, from = ?*state, to = ?after, "hold");
                *state = after;
            }
            news
        });
        after
    }

    /// Takes in that the node is not there. Whose fault that is, the connection tells.
    fn gone(&self, connection: ConnectionState) -> HoldState {
        self.learn(Input::Connection(connection));
        self.learn(Input::Gone)
    }

    /// Takes in what a failed look says about the end of the hold; hands back what says nothing.
    fn told_by(&self, error: Error, connection: ConnectionState) -> Result<HoldState, Error> {
        match error.kind() {
            ErrorKind::Server(ErrorCode::NO_NODE) => Ok(self.gone(connection)),
            ErrorKind::SessionExpired => {
                Ok(self.learn(Input::Connection(ConnectionState::Between)))
            }
            ErrorKind::Closed => Ok(self.learn(Input::Connection(ConnectionState::Closed))),
            _ => Err(error),
        }
    }
}

/// The task.
struct Keeper {
    told: Arc<Told>,
    connection: Connection,
    watch: Option<OneshotWatch>,
    /// Here, so that it stops when the hold is lost even if its guard is kept.
    _heartbeat: QuorumHeartbeat,
}

/// A read of the own node under way, with a new watch where the old one is used up.
type Look = Pin<Box<dyn Future<Output = Seen> + Send>>;
type Seen = Result<(NodeData, Option<OneshotWatch>), Error>;

impl Keeper {
    async fn run(mut self) {
        let session = self.told.stat.ephemeral_owner;
        let mut look: Option<Look> = self.watch.is_none().then(|| self.look());
        while !self.is_over(look.is_some()) {
            let (own, looking) = (self.watch.as_mut(), look.as_mut());
            tokio::select! {
                biased;
                now = self.connection.changed() => {
                    self.told.learn(Input::Connection(now));
                    // Released or not: with its session the node is nobody's.
                    if now.session() != Some(session) {
                        return;
                    }
                    // A look that was under way saw another connection.
                    look = matches!(now, ConnectionState::Connected(_)).then(|| self.look());
                }
                event = async { match own { Some(watch) => watch.await, None => std::future::pending().await } } => {
                    self.watch = None;
                    match event.kind {
                        // The client says what became of the session before it ends watches.
                        EventKind::End => {
                            self.told.learn(Input::Connection(self.connection.now()));
                            return;
                        }
                        EventKind::Deleted => {
                            self.told.gone(self.connection.now());
                            return;
                        }
                        _ => look = Some(self.look()),
                    }
                }
                seen = async { match looking { Some(look) => look.await, None => std::future::pending().await } } => {
                    look = None;
                    if self.saw(seen) {
                        return;
                    }
                }
            }
        }
    }

    /// Whether there is nothing left to keep watch over. A released hold is watched until its node is gone.
    fn is_over(&self, looking: bool) -> bool {
        match *self.told.state.borrow() {
            HoldState::Lost(_) => true,
            HoldState::Released => self.watch.is_none() && !looking,
            _ => false,
        }
    }

    fn look(&self) -> Look {
        let told = Arc::clone(&self.told);
        let watched = self.watch.is_some();
        Box::pin(async move {
            let read = told.client.get_data(told.path.as_path());
            if watched {
                read.send().await.map(|node| (node, None))
            } else {
                let (node, watch) = read.watch().send().await?;
                Ok((node, Some(watch)))
            }
        })
    }

    /// Takes a look's result in; true if that is the end.
    fn saw(&mut self, seen: Seen) -> bool {
        match seen {
            Ok((node, watch)) if is_same(&self.told.stat, &node.stat) => {
                if watch.is_some() {
                    self.watch = watch;
                }
                let version = node.stat.version;
                self.told.data.send_if_modified(|data| {
                    let news = data.0 != version;
                    if news {
                        *data = (version, node.data);
                    }
                    news
                });
                self.told.learn(Input::Seen);
                false
            }
            Ok(_) => {
                self.told.gone(self.connection.now());
                true
            }
            Err(error) => match self.told.told_by(error, self.connection.now()) {
                Ok(state) => state.is_final(),
                Err(error) => {
                    // The node cannot be read (its access list was changed): in doubt is all that can be said.
                    let what = "the own node cannot be verified";
                    self.told.client.report_background_error(what, error);
                    false
                }
            },
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.told.learn(Input::Unattended);
    }
}
