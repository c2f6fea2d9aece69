//! The client's session as recipes see it: its state, and waits that span a connection loss.
//!
//! This module does not deal with nodes.

pub(crate) mod background_result;
pub(crate) mod backoff;

use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::time::Instant;
use zk_client::__private::{ClientExt as _, RetryTracker};
use zk_client::retry::{Retry, RetryForever};
use zk_client::{Client, EventKind, Outcome, SessionState, StateChanges, WatchedEvent};
use zk_proto::{ErrorCode, SessionId, ZPath};

use crate::error::{Error, ErrorKind, LossReason, RecipeKind};

/// The state of the client's connection. Variants include the session id, so that callers can
/// detect a session change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionState {
    /// Connected to a read-write server.
    Connected(SessionId),
    /// Not connected to a read-write server. The session may still be alive.
    Suspended(SessionId),
    /// No session has been established yet, or the last session ended and has not been replaced
    /// yet.
    NoSession,
    /// The view is pinned to a session that has ended.
    PinnedSessionEnded(SessionId),
    /// A server has rejected the client's credentials.
    AuthFailed,
    /// The client is closed, or has stopped after an expiry as its policy demands.
    Closed,
}

impl ConnectionState {
    /// Returns the current state of `client`, which may be a pinned view.
    ///
    /// This also checks the session's deadlines against the clock, because the client's connection
    /// task may not have run yet after a process pause.
    pub(crate) fn of(client: &Client) -> Self {
        Self::in_view(client.state(), client.pinned_session())
    }

    /// Returns what `state` means to a view that may be `pinned` to a session.
    fn in_view(state: SessionState, pinned: Option<SessionId>) -> Self {
        let connection = Self::from(state);
        let is_pending_or_final = state == SessionState::Connecting || connection.is_final();
        match pinned {
            Some(pinned) if !is_pending_or_final && connection.session() != Some(pinned) => {
                Self::PinnedSessionEnded(pinned)
            }
            _ => connection,
        }
    }

    /// Returns whether no request can ever succeed again, so that recipes must end.
    pub(crate) fn is_final(self) -> bool {
        matches!(
            self,
            Self::PinnedSessionEnded(_) | Self::AuthFailed | Self::Closed
        )
    }

    /// Returns why a holder has lost its node, once its session is no longer the current one.
    pub(crate) fn loss_reason(self) -> LossReason {
        match self {
            Self::AuthFailed => LossReason::AuthFailed,
            Self::Closed => LossReason::ClientClosed,
            _ => LossReason::SessionEnded,
        }
    }

    /// Returns the session id if the session is connected or suspended.
    pub(crate) fn session(self) -> Option<SessionId> {
        match self {
            Self::Connected(session) | Self::Suspended(session) => Some(session),
            _ => None,
        }
    }
}

impl From<SessionState> for ConnectionState {
    fn from(state: SessionState) -> Self {
        match state {
            SessionState::Connected {
                session,
                read_only: false,
                ..
            } => Self::Connected(session),
            // A read-only server is partitioned from the quorum. Its data is stale, and the session
            // may have expired long ago.
            SessionState::Connected { session, .. } | SessionState::Suspended { session } => {
                Self::Suspended(session)
            }
            SessionState::AuthFailed => Self::AuthFailed,
            SessionState::Closed => Self::Closed,
            _ => Self::NoSession,
        }
    }
}

/// A subscription to a client's connection state.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionMonitor {
    client: Client,
    changes: StateChanges,
}

impl ConnectionMonitor {
    /// Creates a monitor that reports only future changes.
    pub(crate) fn new(client: &Client) -> Self {
        let mut connection = Self {
            client: client.clone(),
            changes: client.state_changes(),
        };
        connection.mark_seen();
        connection
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the [current state](ConnectionState::of).
    pub(crate) fn state(&self) -> ConnectionState {
        ConnectionState::of(&self.client)
    }

    /// Returns whether the session must be treated as suspended.
    ///
    /// This is the case if the server has not responded for too long, or if the [safety
    /// deadline](Client::safe_for) has passed.
    pub(crate) fn is_in_doubt(&self) -> bool {
        let (until_suspended, _) = self.time_left();
        until_suspended.is_zero()
    }

    /// Returns two durations: the time until the session must be treated as suspended, and the time
    /// until its [safety deadline](Client::safe_for).
    pub(crate) fn time_left(&self) -> (Duration, Duration) {
        let safe_for = self.client.safe_for();
        (self.client.healthy_for().min(safe_for), safe_for)
    }

    /// Runs `request` until it completes or `session` ends.
    ///
    /// If the session ends first, this drops the request, because its reply may never arrive. The
    /// error contains the new connection state.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `request` is cancel safe.
    pub(crate) async fn run_in_session<T>(
        &self,
        session: SessionId,
        request: impl Future<Output = T>,
    ) -> Result<T, ConnectionState> {
        let mut connection = self.clone();
        tokio::select! {
            biased;
            reply = request => Ok(reply),
            state = connection.wait_session_end(session) => Err(state),
        }
    }

    /// Runs `requests` to completion, or returns `None` if the connection is lost first.
    ///
    /// Use this for requests that depend on data that was read over the current connection. Other
    /// clients may change that data while this client is disconnected. Any unsent requests are
    /// therefore dropped, and the caller must read the data again.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `requests` is cancel safe.
    pub(crate) async fn run_while_connected<T>(
        &self,
        session: SessionId,
        requests: impl Future<Output = T>,
    ) -> Option<T> {
        let mut connection = self.clone();
        connection.mark_seen();
        if connection.state() != ConnectionState::Connected(session) {
            return None;
        }
        tokio::select! {
            biased;
            _ = connection.changed() => None,
            result = requests => Some(result),
        }
    }

    /// Marks all state changes so far as seen.
    pub(crate) fn mark_seen(&mut self) {
        while self.changes.try_next().is_some() {}
    }

    /// Returns whether `session` has stayed connected since the last
    /// [`mark_seen`](Self::mark_seen).
    pub(crate) fn has_stayed_connected(&self, session: SessionId) -> bool {
        self.state() == ConnectionState::Connected(session)
            && self.changes.clone().try_next().is_none()
    }

    /// Returns `event`, or an error if it signals that the watch was closed.
    pub(crate) fn check_event(&self, event: WatchedEvent) -> Result<WatchedEvent, AttemptError> {
        match event.kind {
            EventKind::Closed => Err(self.state().into()),
            _ => Ok(event),
        }
    }

    /// Waits for a state change that this monitor has not seen yet, then returns the current state.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn changed(&mut self) -> ConnectionState {
        // Report a buffered change even if the task's cooperative budget is exhausted. Callers rely
        // on this branch of a `select!` to take priority.
        if self.changes.try_next().is_none() && self.changes.next().await.is_none() {
            let state = Some(self.state()).filter(|state| state.is_final());
            return state.unwrap_or(ConnectionState::Closed);
        }
        self.mark_seen();
        self.state()
    }

    /// Waits until `session` ends and returns the new state.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_session_end(&mut self, session: SessionId) -> ConnectionState {
        self.wait_while(|state| state.session() == Some(session))
            .await
    }

    /// Waits until the session is no longer suspended, which happens when it reconnects or ends.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_resolved(&mut self) -> ConnectionState {
        self.wait_while(|state| matches!(state, ConnectionState::Suspended(_)))
            .await
    }

    /// Checks that `session` is still alive, so that the caller can trust a reply that it just
    /// received.
    ///
    /// Returns `true` if the session is known to be alive. Returns `false` if this cannot be
    /// confirmed, in which case the caller must retry its request. If the connection is suspended,
    /// this waits until the session reconnects or ends, and then returns `false`.
    ///
    /// # Errors
    ///
    /// Returns the new connection state if the session has already ended.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn confirm_session(
        &mut self,
        session: SessionId,
    ) -> Result<bool, ConnectionState> {
        // The result can be ignored: if the session ends, the state below reflects it.
        self.client.wait_until_safe(session).await;
        match self.state() {
            ConnectionState::Connected(current) if current == session => Ok(!self.is_in_doubt()),
            ConnectionState::Suspended(current) if current == session => {
                self.wait_resolved().await;
                Ok(false)
            }
            state => Err(state),
        }
    }

    /// Waits until the client is connected or the state is [final](ConnectionState::is_final). The
    /// connection may belong to a new session.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_connected(&mut self) -> ConnectionState {
        use ConnectionState::{NoSession, Suspended};
        self.wait_while(|state| matches!(state, Suspended(_) | NoSession))
            .await
    }

    /// Waits until the client has a session, which may be suspended or read-only. Returns `None` if
    /// it will never have one. Cancel safe.
    pub(crate) async fn wait_session(&mut self) -> Option<SessionId> {
        let state = self.wait_while(|state| state == ConnectionState::NoSession);
        state.await.session()
    }

    /// Waits until the state is [final](ConnectionState::is_final). Cancel safe.
    pub(crate) async fn wait_final(&mut self) {
        self.wait_while(|state| !state.is_final()).await;
    }

    /// Waits for a state that does not satisfy `condition`, and returns it. Cancel safe.
    async fn wait_while(&mut self, condition: impl Fn(ConnectionState) -> bool) -> ConnectionState {
        let mut state = self.state();
        while condition(state) {
            state = self.changed().await;
        }
        state
    }
}

/// The error of a single attempt. Each recipe decides which of these to retry, and reports the rest
/// as an [`Error`].
#[derive(Clone, Debug)]
pub(crate) enum AttemptError {
    /// The session ended, so its ephemeral nodes are gone.
    SessionEnded,
    /// The recipe's node was deleted externally, for example by another client.
    NodeGone,
    /// The recipe is closed, or its client is closed or has failed for good.
    Closed,
    /// An incompatible recipe is using the same path.
    RecipeConflict {
        node: String,
        recipe: Option<RecipeKind>,
    },
    /// A request failed and will not be retried by the client.
    Request(zk_client::Error),
}

impl From<ConnectionState> for AttemptError {
    /// Returns `Closed` if the client has stopped and `SessionEnded` otherwise. Use this conversion
    /// only after the operation's session has ended.
    fn from(state: ConnectionState) -> Self {
        match state {
            ConnectionState::AuthFailed | ConnectionState::Closed => Self::Closed,
            _ => Self::SessionEnded,
        }
    }
}

impl From<zk_client::Error> for AttemptError {
    fn from(error: zk_client::Error) -> Self {
        use zk_client::ErrorKind;
        match error.kind() {
            ErrorKind::SessionExpired | ErrorKind::Server(ErrorCode::SESSION_EXPIRED) => {
                Self::SessionEnded
            }
            ErrorKind::AuthFailed | ErrorKind::Closed => Self::Closed,
            _ => Self::Request(error),
        }
    }
}

impl Error {
    /// Returns the error of a recipe that has stopped. If its `client` has failed, that is the
    /// cause: an application takes a closed error for a shutdown that it has asked for.
    pub(crate) fn closed(client: &Client, path: impl AsRef<str>) -> Self {
        Self::from_attempt(client, path, AttemptError::Closed)
    }

    /// `client` must be the recipe's own view, not one that it has pinned for a single attempt.
    pub(crate) fn from_attempt(
        client: &Client,
        path: impl AsRef<str>,
        error: AttemptError,
    ) -> Self {
        let failure = || match ConnectionState::of(client) {
            ConnectionState::AuthFailed => Some(client.auth_failed_error()),
            ConnectionState::PinnedSessionEnded(session) => {
                Some(client.pinned_session_error(session))
            }
            _ => None,
        };
        let kind = match error {
            AttemptError::SessionEnded => {
                let lost = ErrorKind::Lost(LossReason::SessionEnded);
                failure().map_or(lost, ErrorKind::Request)
            }
            AttemptError::NodeGone => ErrorKind::Lost(LossReason::NodeDeleted),
            AttemptError::Closed => failure().map_or(ErrorKind::Closed, ErrorKind::Request),
            AttemptError::RecipeConflict { node, recipe } => {
                ErrorKind::RecipeConflict { node, recipe }
            }
            AttemptError::Request(error) => ErrorKind::Request(error),
        };
        Self::new(path.as_ref(), kind)
    }

    /// Like [`from_attempt`](Self::from_attempt), for a holder, to which the end of its session or
    /// client is a loss.
    pub(crate) fn from_holder(client: &Client, path: impl AsRef<str>, error: AttemptError) -> Self {
        let loss = match error {
            AttemptError::SessionEnded => LossReason::SessionEnded,
            AttemptError::Closed if client.state() == SessionState::AuthFailed => {
                LossReason::AuthFailed
            }
            AttemptError::Closed => LossReason::ClientClosed,
            error => return Self::from_attempt(client, path, error),
        };
        Self::lost(path, loss)
    }
}

/// How long an attempt may wait for server replies, in addition to the caller's timeout.
///
/// A responsive server replies much faster than this.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A timeout that starts when the caller first has to wait for another client or for a connection.
/// The default value never expires.
///
/// Sending a request does not start the timer, so an uncontended lock can be acquired even with a
/// zero timeout. Requests have a [separate timeout](REPLY_TIMEOUT), because the client takes a long
/// time to detect an unresponsive server.
#[derive(Debug, Default)]
pub(crate) struct WaitTimeout {
    /// The length of the timeout, or `None` to wait indefinitely.
    duration: Option<Duration>,
    /// The deadline, which is set when the timer starts. The inner value is `None` if the deadline
    /// is too far in the future to represent.
    deadline: OnceLock<Option<Instant>>,
}

impl WaitTimeout {
    pub(crate) fn new(duration: Duration) -> Self {
        Self {
            duration: Some(duration),
            deadline: OnceLock::new(),
        }
    }

    /// Starts the timer if it is not already running, and returns the deadline.
    fn deadline(&self) -> Option<Instant> {
        let duration = self.duration?;
        *self
            .deadline
            .get_or_init(|| Instant::now().checked_add(duration))
    }

    pub(crate) fn is_unlimited(&self) -> bool {
        self.duration.is_none()
    }

    /// Returns `true` if the deadline has passed. Starts the timer if it is not already running.
    pub(crate) fn is_expired(&self) -> bool {
        self.deadline()
            .is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Waits until the deadline, starting the timer if it is not already running.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The timer keeps running.
    pub(crate) async fn expired(&self) {
        match self.deadline() {
            Some(deadline) => tokio::time::sleep_until(deadline).await,
            None => std::future::pending().await,
        }
    }

    /// Runs a timed wait to completion. `work` returns `None` if other clients block it until this
    /// timeout expires.
    ///
    /// # Errors
    ///
    /// Returns [`TimedOut`](ErrorKind::TimedOut) if `work` returns `None`, and an
    /// [unreachable](Error::is_unreachable) error if the timeout expires while waiting for a
    /// connection or a reply.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `work` is cancel safe.
    pub(crate) async fn wait<T>(
        &self,
        client: &Client,
        path: &str,
        work: impl Future<Output = Result<Option<T>, Error>>,
    ) -> Result<T, Error> {
        let tracker = RetryTracker::new(client);
        let is_writable = || matches!(client.state().into(), ConnectionState::Connected(_));
        let kind = match self.run(ConnectionMonitor::new(client), work).await {
            Some(Ok(Some(output))) => return Ok(output),
            Some(Err(error)) => return Err(error),
            // Without a read-write server, the client cannot tell whether it is still blocked.
            Some(Ok(None)) if is_writable() => {
                ErrorKind::TimedOut(self.duration.unwrap_or(Duration::MAX))
            }
            Some(Ok(None)) | None => ErrorKind::Request(tracker.into_error().await),
        };
        Err(Error::new(path, kind).with_outcome(Outcome::NotDone))
    }

    /// Runs `work` and returns its output. Returns `None` if the timeout expires while waiting for
    /// a connection or for a server reply.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `work` is cancel safe.
    pub(crate) async fn run<T>(
        &self,
        connection: ConnectionMonitor,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            output = work => Some(output),
            () = self.expired_while_unresponsive(connection) => None,
        }
    }

    /// Completes when the client has waited too long for a connection or for a server reply.
    ///
    /// A final state is not treated as disconnected. This lets the pending operation fail with its
    /// cause instead of timing out.
    async fn expired_while_unresponsive(&self, mut connection: ConnectionMonitor) {
        let total = self
            .duration
            .and_then(|duration| duration.checked_add(REPLY_TIMEOUT));
        let reply_timeout = OptionFuture::from(total.map(tokio::time::sleep));
        let connection_timeout = async {
            let mut state = connection.state();
            while !state.is_final() {
                state = match state {
                    ConnectionState::Connected(_) => connection.changed().await,
                    _ => tokio::select! {
                        biased;
                        state = connection.changed() => state,
                        () = self.expired() => return,
                    },
                };
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            Some(()) = reply_timeout => {}
            () = connection_timeout => {}
        }
    }
}

/// The delay before retrying a request that failed with connection loss.
///
/// The delay can be short because it only limits the retry rate on a flapping connection. While the
/// client is disconnected, each attempt already waits in the session's request queue for up to 15
/// seconds.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns a client view that retries until the client is closed.
///
/// A recipe must find out what happened to a write before it can give up. The user's retry policy
/// bounds the caller's wait instead; see [`Operation`](crate::operation::Operation). The view
/// inherits the client's namespace, ACL and default data.
///
/// Only idempotent requests are retried. A request that the server rejects is not retried, unless
/// that server is read-only: a write or a sync then waits for a read-write server.
pub(crate) fn with_unlimited_retry(client: &Client) -> Client {
    client.with_retry(unlimited_retry()).with_read_only_wait()
}

/// Returns the policy of [`with_unlimited_retry`].
pub(crate) fn unlimited_retry() -> Retry {
    Retry::new(RetryForever::new(RETRY_DELAY))
}

/// Fails if the client's chroot is missing, where every recipe would look empty. Sends nothing once
/// the chroot has been seen.
///
/// # Cancellation
///
/// Cancel safe.
pub(crate) async fn check_unseen_chroot(client: &Client) -> Result<(), zk_client::Error> {
    if client.has_unseen_chroot() {
        // Boxed so that this rare path does not increase the size of the callers' futures.
        Box::pin(with_unlimited_retry(client).check_chroot()).await?;
    }
    Ok(())
}

/// Fails the shutdown of a recipe with an ephemeral node after a rejected login. Unlike a closed
/// client, such a client leaves its session and the node behind.
pub(crate) fn check_login(client: &Client, path: impl AsRef<str>) -> Result<(), Error> {
    if client.state() != SessionState::AuthFailed {
        return Ok(());
    }
    let error = Error::closed(client, path).with_outcome(Outcome::Unknown);
    Err(error.with_hint("the recipe's node can remain until the session expires"))
}

/// Runs `read` behind a sync of `path`, in one round trip. On Apache ZooKeeper, the result can
/// still be stale.
///
/// # Cancellation
///
/// Cancel safe if `read` is cancel safe.
pub(crate) async fn read_after_sync<T, F>(
    client: &Client,
    path: ZPath<'_>,
    read: impl Fn() -> F,
) -> Result<T, zk_client::Error>
where
    F: Future<Output = Result<T, zk_client::Error>>,
{
    let connection = ConnectionMonitor::new(client);
    let session = client.session_id();
    let (synced, result) = tokio::join!(biased; client.sync(path), read());
    synced?;
    if connection.has_stayed_connected(session) {
        return result;
    }
    // A read-only server may have served the read, while the sync waited for another server.
    read().await
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn disconnected_session_state_maps_to_connection_state() {
        let session = SessionId(7);
        for (client, connection) in [
            (SessionState::Connecting, ConnectionState::NoSession),
            (
                SessionState::Suspended { session },
                ConnectionState::Suspended(session),
            ),
            (SessionState::Lost { session }, ConnectionState::NoSession),
            (SessionState::AuthFailed, ConnectionState::AuthFailed),
            (SessionState::Closed, ConnectionState::Closed),
        ] {
            assert_eq!(ConnectionState::from(client), connection);
        }
    }

    #[test]
    fn pinned_view_ends_with_its_session() {
        let session = SessionId(7);
        let next = SessionId(8);
        let ended = ConnectionState::PinnedSessionEnded(session);
        for (client, connection) in [
            (SessionState::Connecting, ConnectionState::NoSession),
            (
                SessionState::Suspended { session },
                ConnectionState::Suspended(session),
            ),
            (SessionState::Lost { session }, ended),
            (SessionState::Suspended { session: next }, ended),
            (SessionState::AuthFailed, ConnectionState::AuthFailed),
            (SessionState::Closed, ConnectionState::Closed),
        ] {
            assert_eq!(ConnectionState::in_view(client, Some(session)), connection);
        }
    }
}
