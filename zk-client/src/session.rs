//! The life of a session as its user sees it: a state, and a stream of its changes. It must not know how the changes come
//! about; that is `core`.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use tokio::sync::watch;
use zk_proto::SessionId;

/// The state of a client's session. After a lost session the client opens a new one with another id; nothing that
/// belonged to the old session, such as a lock or a watch, belongs to the new one.
///
/// ```text
///              .------------- a new session, by itself -------------.
///              v                                                    |
/// Connecting -> Connected <-> Suspended -> Lost --------------------'
///                   |             |
///                   '-- Closed, AuthFailed: the end
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias("ConnectionState", "KeeperState", "KazooState", "States"))]
pub enum SessionState {
    /// No session yet.
    Connecting,
    /// The session is attached to a server, which has taken the client's credentials.
    #[doc(alias("SyncConnected", "RECONNECTED"))]
    Connected {
        /// Which session.
        session: SessionId,
        /// Whether the server is cut off from its ensemble and takes no writes. Only where the builder allows such servers.
        read_only: bool,
    },
    /// The connection is lost. The session may still live: do not rely on what belongs to it, and do not give it up yet.
    #[doc(alias = "Disconnected")]
    Suspended {
        /// Which session.
        session: SessionId,
    },
    /// The session is over: a server said so, or nothing was received for 4/3 of the session timeout. Its ephemeral nodes
    /// are deleted, or will be. A new session follows, unless the builder says
    /// [otherwise](crate::ClientBuilder::on_expiry).
    #[doc(alias = "Expired")]
    Lost {
        /// Which session was lost.
        session: SessionId,
    },
    /// A server refused the credentials. The client does not try again.
    AuthFailed,
    /// The client was closed, or is being closed.
    Closed,
}

impl SessionState {
    /// Whether requests go out at once.
    #[must_use]
    #[doc(alias = "isConnected")]
    pub fn is_connected(&self) -> bool {
        matches!(self, Self::Connected { .. })
    }

    /// The session that lives, or may still live.
    #[must_use]
    pub fn session_id(&self) -> Option<SessionId> {
        match *self {
            Self::Connected { session, .. } | Self::Suspended { session } => Some(session),
            _ => None,
        }
    }
}

/// The newest states of a client, with the number of all that there were: readers keep their own place.
#[derive(Debug)]
pub(crate) struct StateHistory {
    states: VecDeque<SessionState>,
    /// How many states there were before the first of `states`.
    first_seq: u64,
    /// Why the session was lost that was lost last.
    last_loss: Option<(SessionId, Arc<str>)>,
}

/// How many changes wait for a reader. States change at the pace of connections, not of requests.
const MAX_RETAINED_STATES: usize = 256;

impl StateHistory {
    pub(crate) fn new() -> Self {
        Self {
            states: VecDeque::from([SessionState::Connecting]),
            first_seq: 0,
            last_loss: None,
        }
    }

    pub(crate) fn set_loss_reason(&mut self, session: SessionId, reason: Arc<str>) {
        self.last_loss = Some((session, reason));
    }

    /// Why this session was lost, if it was the last one.
    pub(crate) fn loss_reason(&self, session: SessionId) -> Option<Arc<str>> {
        let (lost, reason) = self.last_loss.as_ref()?;
        (*lost == session).then(|| Arc::clone(reason))
    }

    pub(crate) fn latest(&self) -> SessionState {
        *self.states.back().expect("there is always a last state")
    }

    /// Adds a state; false if it is no news.
    pub(crate) fn push(&mut self, state: SessionState) -> bool {
        if state == self.latest() {
            return false;
        }
        if self.states.len() == MAX_RETAINED_STATES {
            self.states.pop_front();
            self.first_seq += 1;
        }
        self.states.push_back(state);
        true
    }

    /// The number of the state that comes next.
    fn next_seq(&self) -> u64 {
        self.first_seq + self.states.len() as u64
    }

    /// The first state from this number on that is still known, and its number.
    fn first_since(&self, seq: u64) -> Option<(u64, SessionState)> {
        let seq = seq.max(self.first_seq);
        let index = usize::try_from(seq - self.first_seq).ok()?;
        Some((seq, *self.states.get(index)?))
    }
}

/// Follows the state of a session: a stream that yields the present state first and then every change. From
/// [`Client::state_changes`](crate::Client::state_changes). It ends when the client is closed or dropped.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_client::SessionState;
///
/// let mut changes = client.state_changes();
/// # let watcher = tokio::spawn(async move {
/// while let Some(state) = changes.next().await {
///     match state {
///         SessionState::Connected { session, .. } => println!("connected in session {session}"),
///         SessionState::Suspended { .. } => println!("the connection is lost, the session may still live"),
///         SessionState::Lost { session } => println!("session {session} is over, with its locks and ephemeral nodes"),
///         _ => {}
///     }
/// }
/// # });
/// # client.close().await?;
/// # watcher.await?;
/// # Ok(()) }
/// ```
///
/// A reader that is more than 256 changes behind misses the oldest of them, but always learns of the loss of a session
/// that it was told of. A clone continues where the original is.
pub struct StateChanges {
    history: watch::Receiver<StateHistory>,
    /// The number of the next state.
    next: u64,
    /// The state that was yielded last.
    last: Option<SessionState>,
    /// The present state, until it is yielded.
    current: Option<SessionState>,
    /// The wait of [`poll_next`](Self::poll_next).
    changed: Option<Pin<Box<dyn Future<Output = bool> + Send + Sync>>>,
}

impl StateChanges {
    /// From `current` on, which is the latest state, or what the clock makes of it.
    pub(crate) fn new(
        mut history: watch::Receiver<StateHistory>,
        current: impl FnOnce() -> SessionState,
    ) -> Self {
        let (next_seq, latest) = {
            let history = history.borrow_and_update();
            (history.next_seq(), history.latest())
        };
        let current = match current() {
            lost @ SessionState::Lost { session } if latest.session_id() == Some(session) => lost,
            _ => latest,
        };
        Self {
            history,
            next: next_seq,
            last: None,
            current: Some(current),
            changed: None,
        }
    }

    /// The next change; at first, the present state. `None` once the client is closed or gone.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn next(&mut self) -> Option<SessionState> {
        loop {
            if let Some(state) = self.try_next() {
                return Some(state);
            }
            self.history.changed().await.ok()?;
        }
    }

    /// Waits for a state that is `predicate`, and returns it: the present one, if it is and was not yielded yet. `None` if the
    /// client is closed or gone first.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// client.state_changes().wait_for(|state| state.is_connected()).await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Cancellation
    ///
    /// Changes that were passed over stay so.
    pub async fn wait_for(
        &mut self,
        mut predicate: impl FnMut(&SessionState) -> bool,
    ) -> Option<SessionState> {
        loop {
            let state = self.next().await?;
            if predicate(&state) {
                return Some(state);
            }
        }
    }

    /// What can be yielded at once.
    fn try_next(&mut self) -> Option<SessionState> {
        if let Some(current) = self.current.take() {
            self.last = Some(current);
            return self.last;
        }
        let history = self.history.borrow_and_update();
        while let Some((seq, state)) = history.first_since(self.next) {
            match self.last {
                // The clock said before the session's task did that this session is over.
                Some(SessionState::Lost { session })
                    if state.session_id() == Some(session)
                        || state == (SessionState::Lost { session }) =>
                {
                    self.next = seq + 1;
                }
                // The loss was among the changes that this reader missed.
                Some(
                    SessionState::Connected { session, .. } | SessionState::Suspended { session },
                ) if seq > self.next
                    && state.session_id() != Some(session)
                    && state != (SessionState::Lost { session }) =>
                {
                    self.last = Some(SessionState::Lost { session });
                    self.next = seq;
                    return self.last;
                }
                _ => {
                    self.next = seq + 1;
                    self.last = Some(state);
                    return self.last;
                }
            }
        }
        None
    }
}

impl Stream for StateChanges {
    type Item = SessionState;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<SessionState>> {
        loop {
            // What is found here was not seen by the wait, which then ends at once.
            if let Some(state) = self.try_next() {
                return Poll::Ready(Some(state));
            }
            let mut history = self.history.clone();
            let more = ready!(
                self.changed
                    .get_or_insert_with(|| Box::pin(async move { history.changed().await.is_ok() }))
                    .as_mut()
                    .poll(cx)
            );
            self.changed = None;
            if !more {
                return Poll::Ready(None);
            }
        }
    }
}

impl Clone for StateChanges {
    fn clone(&self) -> Self {
        Self {
            history: self.history.clone(),
            next: self.next,
            last: self.last,
            current: self.current,
            changed: None,
        }
    }
}

impl fmt::Debug for StateChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateChanges")
            .field("last", &self.last)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Waker;

    use super::*;

    fn connected(session: i64) -> SessionState {
        SessionState::Connected {
            session: SessionId(session),
            read_only: false,
        }
    }

    fn suspended(session: i64) -> SessionState {
        SessionState::Suspended {
            session: SessionId(session),
        }
    }

    fn lost(session: i64) -> SessionState {
        SessionState::Lost {
            session: SessionId(session),
        }
    }

    fn publish(states: &watch::Sender<StateHistory>, state: SessionState) {
        states.send_if_modified(|states| states.push(state));
    }

    /// What a reader is told at once, asked in both ways.
    fn read(changes: &mut StateChanges) -> Vec<SessionState> {
        let mut cx = Context::from_waker(Waker::noop());
        let mut streamed = changes.clone();
        let mut seen = Vec::new();
        while let Poll::Ready(Some(state)) = pin!(changes.next()).poll(&mut cx) {
            seen.push(state);
        }
        let mut from_stream = Vec::new();
        while let Poll::Ready(Some(state)) = Pin::new(&mut streamed).poll_next(&mut cx) {
            from_stream.push(state);
        }
        assert_eq!(seen, from_stream);
        seen
    }

    #[test]
    fn yields_current_state_then_every_change() {
        let (states, history) = watch::channel(StateHistory::new());
        publish(&states, connected(1));
        let mut changes = StateChanges::new(history, || connected(1));
        assert_eq!(read(&mut changes), [connected(1)]);
        assert_eq!(read(&mut changes), []);
        for state in [suspended(1), suspended(1), connected(1), lost(1)] {
            publish(&states, state);
        }
        let expected = [suspended(1), connected(1), lost(1)];
        assert_eq!(read(&mut changes), expected);
        drop(states);
        let mut cx = Context::from_waker(Waker::noop());
        for _ in 0..2 {
            assert_eq!(Pin::new(&mut changes).poll_next(&mut cx), Poll::Ready(None));
            assert_eq!(pin!(changes.next()).poll(&mut cx), Poll::Ready(None));
        }
    }

    #[test]
    fn lagging_reader_still_sees_session_loss() {
        let (states, history) = watch::channel(StateHistory::new());
        publish(&states, connected(1));
        let mut changes = StateChanges::new(history, || connected(1));
        assert_eq!(read(&mut changes), [connected(1)]);
        publish(&states, lost(1));
        for _ in 0..MAX_RETAINED_STATES {
            publish(&states, connected(2));
            publish(&states, suspended(2));
        }
        let seen = read(&mut changes);
        assert_eq!((seen[0], seen.len()), (lost(1), MAX_RETAINED_STATES + 1));
    }

    #[test]
    fn locally_detected_loss_is_reported_once() {
        let (states, history) = watch::channel(StateHistory::new());
        publish(&states, connected(1));
        let mut changes = StateChanges::new(history, || lost(1));
        assert_eq!(read(&mut changes), [lost(1)]);
        for state in [suspended(1), lost(1), connected(2)] {
            publish(&states, state);
        }
        assert_eq!(read(&mut changes), [connected(2)]);
    }
}
