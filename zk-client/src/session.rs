//! The `SessionState` type and the stream that reports state changes.
//!
//! The state transitions are implemented in `core`.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use tokio::sync::watch;
use tokio::task::coop;
use zk_proto::SessionId;

/// The state of a client's session.
///
/// After a session is lost, the client by default opens a new one with a different id. Locks,
/// watches and other session state do not carry over.
///
/// ```text
///              .------------- automatic new session ----------------.
///              v                                                    |
/// Connecting -> Connected <-> Suspended -> Lost --------------------'
///                   |             |
///                   '-- Closed, AuthFailed (terminal)
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(tag = "state", rename_all = "snake_case")
)]
#[non_exhaustive]
#[doc(alias("ConnectionState", "KeeperState", "KazooState", "States"))]
pub enum SessionState {
    /// No session has been established yet.
    Connecting,
    /// The client is connected to a server, which has accepted its credentials.
    #[doc(alias("SyncConnected", "RECONNECTED"))]
    #[non_exhaustive]
    Connected {
        /// The session id.
        session: SessionId,
        /// Whether the server is partitioned from its quorum and rejects writes.
        ///
        /// This can only be true with [`allow_read_only`](crate::ClientBuilder::allow_read_only).
        read_only: bool,
    },
    /// The connection was lost, but the session may still be alive.
    ///
    /// Do not rely on the session's locks and ephemeral nodes in this state, but do not assume that
    /// they are gone either.
    #[doc(alias = "Disconnected")]
    Suspended {
        /// The session id.
        session: SessionId,
    },
    /// The session has expired.
    ///
    /// Either a server reported the expiry, or the client received nothing for 4/3 of the session
    /// timeout. The session's ephemeral nodes have been or will be deleted. The client opens a new
    /// session unless [configured otherwise](crate::ClientBuilder::on_expiry).
    #[doc(alias = "Expired")]
    Lost {
        /// The id of the expired session.
        session: SessionId,
    },
    /// A server rejected the credentials. The client does not reconnect.
    AuthFailed,
    /// The client is closed or closing.
    Closed,
}

impl SessionState {
    /// Returns true if the client is connected, so that requests are sent immediately.
    #[must_use]
    #[doc(alias = "isConnected")]
    pub fn is_connected(&self) -> bool {
        matches!(self, Self::Connected { .. })
    }

    /// Returns true if the client is connected to a read-write server.
    pub(crate) fn is_writable(&self) -> bool {
        matches!(self, Self::Connected { read_only, .. } if !read_only)
    }

    /// Returns the session id if the session is or may still be alive.
    #[must_use]
    pub fn session_id(&self) -> Option<SessionId> {
        match *self {
            Self::Connected { session, .. } | Self::Suspended { session } => Some(session),
            _ => None,
        }
    }
}

/// Formats the state without its session id, for example as `connected`.
impl fmt::Display for SessionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Connecting => "connecting",
            Self::Connected {
                read_only: false, ..
            } => "connected",
            Self::Connected { .. } => "connected (read-only)",
            Self::Suspended { .. } => "suspended",
            Self::Lost { .. } => "lost",
            Self::AuthFailed => "authentication failed",
            Self::Closed => "closed",
        })
    }
}

/// A bounded log of recent session states. Each reader tracks its position by sequence number.
#[derive(Debug)]
pub(crate) struct StateHistory {
    states: VecDeque<SessionState>,
    /// The sequence number of the first entry in `states`.
    first_seq: u64,
    /// The most recently lost session and the reason for its loss.
    last_loss: Option<(SessionId, Arc<str>)>,
}

/// The number of state changes retained for slow readers.
///
/// A small limit is enough, because state changes are caused by connection events rather than by
/// individual requests.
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

    /// Returns why `session` was lost, if it is the most recently lost session.
    pub(crate) fn loss_reason(&self, session: SessionId) -> Option<Arc<str>> {
        let (lost, reason) = self.last_loss.as_ref()?;
        (*lost == session).then(|| Arc::clone(reason))
    }

    pub(crate) fn latest(&self) -> SessionState {
        *self
            .states
            .back()
            .expect("the state history is never empty")
    }

    /// Appends a state. Returns false if it equals the latest one.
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

    fn next_seq(&self) -> u64 {
        self.first_seq + self.states.len() as u64
    }

    /// Returns the oldest retained state whose sequence number is at least `seq`, along with that
    /// sequence number.
    fn first_since(&self, seq: u64) -> Option<(u64, SessionState)> {
        let seq = seq.max(self.first_seq);
        let index = usize::try_from(seq - self.first_seq).ok()?;
        Some((seq, *self.states.get(index)?))
    }
}

/// A stream of [`SessionState`] changes.
///
/// The first item is the current state. After that, the stream yields each new state.
///
/// Returned by [`Client::state_changes`](crate::Client::state_changes). The stream ends when the
/// client is closed or dropped.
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
///         SessionState::Connected { session, .. } => println!("connected with session {session}"),
///         SessionState::Suspended { .. } => println!("disconnected; the session may survive"),
///         SessionState::Lost { session } => println!("session {session} expired; locks are lost"),
///         _ => {}
///     }
/// }
/// # });
/// # client.close().await?;
/// # watcher.await?;
/// # Ok(()) }
/// ```
///
/// A reader that falls more than 256 changes behind misses the oldest changes. However, once the
/// stream has reported a session, it always yields [`Lost`](SessionState::Lost) if that session
/// expires. A cloned stream starts at the same position as the original.
pub struct StateChanges {
    history: watch::Receiver<StateHistory>,
    /// The sequence number of the next state to yield.
    next: u64,
    /// The most recently yielded state.
    last: Option<SessionState>,
    /// The first state to yield, or `None` if it has already been yielded.
    current: Option<SessionState>,
    /// The future that [`poll_next`](Self::poll_next) uses to wait for the next change.
    changed: Option<Pin<Box<dyn Future<Output = bool> + Send + Sync>>>,
}

impl StateChanges {
    /// Creates a stream that starts at the latest published state.
    ///
    /// If `current` reports that the session has already expired according to the local clock, the
    /// stream starts at `Lost` instead.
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

    /// Waits for the next state change. The first call returns the current state.
    ///
    /// Returns `None` once the client is closed or dropped.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. No change is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<SessionState> {
        let next = async {
            loop {
                if let Some(state) = self.try_next() {
                    return Some(state);
                }
                self.history.changed().await.ok()?;
            }
        };
        coop::cooperative(next).await
    }

    /// Waits for a state that satisfies `predicate` and returns it.
    ///
    /// The current state is also tested, unless the stream has already yielded it. Returns `None`
    /// if the client is closed or dropped first.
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
    /// If the future is dropped, any states that `predicate` has already rejected are not yielded
    /// again.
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

    /// Returns the next state if one is available without waiting.
    ///
    /// Use this instead of polling [`next`](Self::next) once, which may yield to other tasks even
    /// though a state is available.
    pub fn try_next(&mut self) -> Option<SessionState> {
        if let Some(current) = self.current.take() {
            self.last = Some(current);
            return self.last;
        }
        let history = self.history.borrow_and_update();
        while let Some((seq, state)) = history.first_since(self.next) {
            match self.last {
                // Skip this state. The stream already yielded `Lost` for this session, based on the
                // local clock, before the session task detected the expiry.
                Some(SessionState::Lost { session })
                    if state.session_id() == Some(session)
                        || state == (SessionState::Lost { session }) =>
                {
                    self.next = seq + 1;
                }
                // This reader lagged and missed the loss of its session, so synthesize a `Lost`
                // state.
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
        let budget = ready!(coop::poll_proceed(cx));
        loop {
            // The stored `changed` future has its own receiver, so it may complete for a state that
            // `try_next` has already returned. In that case, the loop waits again.
            if let Some(state) = self.try_next() {
                budget.made_progress();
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
                budget.made_progress();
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

    /// Returns all states that are available without waiting, and asserts that `next` and
    /// `poll_next` yield the same states.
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
    fn stream_yields_current_state_then_every_change() {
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
    fn session_loss_is_not_repeated_when_published_after_stream_reported_it() {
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
