//! The state of the client's connection as recipes need it: connected, suspended, or over.
//!
//! This is the only file that reads the client's session state. It knows no nodes.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use zk_client::{Client, Error, SessionState, StateChanges};
use zk_proto::{ErrorCode, SessionId, ZPath};

/// What is known of the session, with its number as epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionState {
    /// Connected with this session, to a server that takes writes.
    Connected(SessionId),
    /// Without such a connection; this session may still live.
    Suspended(SessionId),
    /// There is no session: the last one is over, the next one is not there yet.
    NoSession,
    /// The client is closed, or will have no session again.
    Closed,
}

impl ConnectionState {
    /// The session that lives, or may.
    pub(crate) fn session(self) -> Option<SessionId> {
        match self {
            Self::Connected(session) | Self::Suspended(session) => Some(session),
            Self::NoSession | Self::Closed => None,
        }
    }
}

impl From<SessionState> for ConnectionState {
    fn from(state: SessionState) -> Self {
        match state {
            SessionState::Connected {
                session,
                read_only: false,
            } => Self::Connected(session),
            // A server that takes no writes is cut off: what it shows is old, and the session may be over long ago.
            SessionState::Connected { session, .. } | SessionState::Suspended { session } => {
                Self::Suspended(session)
            }
            SessionState::AuthFailed | SessionState::Closed => Self::Closed,
            _ => Self::NoSession,
        }
    }
}

/// Follows the connection of a client.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionMonitor {
    client: Client,
    changes: StateChanges,
}

impl ConnectionMonitor {
    /// From now on.
    pub(crate) fn new(client: &Client) -> Self {
        let mut connection = Self {
            client: client.clone(),
            changes: client.state_changes(),
        };
        connection.mark_seen();
        connection
    }

    /// The state now, by the client's own clock too: after a pause of the process its driver may not have run yet.
    pub(crate) fn state(&self) -> ConnectionState {
        ConnectionState::from(self.client.state())
    }

    /// Returns whether the connection has been silent for too long, or the safety deadline has
    /// passed.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.time_left().0.is_zero()
    }

    /// Returns the time until the session is in doubt, and the time until its safety deadline.
    pub(crate) fn time_left(&self) -> (Duration, Duration) {
        let safe_for = self.client.safe_for();
        (self.client.healthy_for().min(safe_for), safe_for)
    }

    /// Runs a request about something that hangs on this session. Where the session is over first, nobody may answer any more:
    /// then it is given up, and what came instead is returned.
    ///
    /// # Cancellation
    ///
    /// As the request's own.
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

    /// Runs requests that follow from what was read with this connection. `None` if it is lost first: others may have changed everything
    /// meanwhile, so what was not sent yet is not sent, and it has to be read again.
    ///
    /// # Cancellation
    ///
    /// As the requests' own.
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

    /// Sends a write, and again where it met a server that takes none: to be cut off with a server is to be cut off.
    ///
    /// # Cancellation
    ///
    /// As the write's own.
    pub(crate) async fn retry_on_read_only<T, F>(&self, write: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        loop {
            match write().await {
                Err(error) if error.code() == Some(ErrorCode::NOT_READ_ONLY) => {
                    if self.clone().wait_connected().await == ConnectionState::Closed {
                        return Err(error);
                    }
                }
                result => return result,
            }
        }
    }

    /// Sees to it that what is read from now on shows everything that was done before. `client` is this connection's, or a view of it. A server
    /// that is cut off from the others refuses to say so: another one is waited for.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn sync(&self, client: &Client, path: ZPath<'_>) -> Result<(), Error> {
        self.retry_on_read_only(|| client.sync(path)).await
    }

    /// Counts everything up to now as seen.
    pub(crate) fn mark_seen(&mut self) {
        while try_next(&mut self.changes).is_some() {}
    }

    /// Whether this session has been connected without a break since the last [`mark_seen`](Self::mark_seen).
    pub(crate) fn has_stayed_connected(&self, session: SessionId) -> bool {
        self.state() == ConnectionState::Connected(session)
            && try_next(&mut self.changes.clone()).is_none()
    }

    /// Waits for a change that was not seen yet.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn changed(&mut self) -> ConnectionState {
        if self.changes.next().await.is_none() {
            return ConnectionState::Closed;
        }
        self.mark_seen();
        self.state()
    }

    /// Waits until this session is over; says what came instead.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn wait_session_end(&mut self, session: SessionId) -> ConnectionState {
        let mut state = self.state();
        while state.session() == Some(session) {
            state = self.changed().await;
        }
        state
    }

    /// Waits until the session that is suspended, if one is, is connected or over.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn wait_resolved(&mut self) -> ConnectionState {
        let mut state = self.state();
        while matches!(state, ConnectionState::Suspended(_)) {
            state = self.changed().await;
        }
        state
    }

    /// Whether an answer that came just now can be relied on: it was given in this session, and cannot have been overtaken by the end
    /// of it. If not, waits until there is a connection; then the question has to be asked again. An error says that the session is
    /// over, and what came instead.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn confirm_session(
        &mut self,
        session: SessionId,
    ) -> Result<bool, ConnectionState> {
        // If the session ends instead, the state shows that.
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

    /// Waits until there was a connection for so long without a break, or the end.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn wait_connected_for(&mut self, duration: Duration) {
        while self.wait_connected().await != ConnectionState::Closed {
            let disconnected =
                async { while matches!(self.changed().await, ConnectionState::Connected(_)) {} };
            if tokio::time::timeout(duration, disconnected).await.is_err() {
                return;
            }
        }
    }

    /// Waits for a connection, with whatever session, or the end.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn wait_connected(&mut self) -> ConnectionState {
        let mut state = self.state();
        while matches!(
            state,
            ConnectionState::Suspended(_) | ConnectionState::NoSession
        ) {
            state = self.changed().await;
        }
        state
    }
}

/// A change that has come already.
fn try_next(changes: &mut StateChanges) -> Option<SessionState> {
    match pin!(changes.next()).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(change) => change,
        Poll::Pending => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_state_maps_to_connection_state() {
        let session = SessionId(7);
        let connected = |read_only| SessionState::Connected { session, read_only };
        for (client, connection) in [
            (SessionState::Connecting, ConnectionState::NoSession),
            (connected(false), ConnectionState::Connected(session)),
            (connected(true), ConnectionState::Suspended(session)),
            (
                SessionState::Suspended { session },
                ConnectionState::Suspended(session),
            ),
            (SessionState::Lost { session }, ConnectionState::NoSession),
            (SessionState::AuthFailed, ConnectionState::Closed),
            (SessionState::Closed, ConnectionState::Closed),
        ] {
            assert_eq!(ConnectionState::from(client), connection);
        }
    }
}
