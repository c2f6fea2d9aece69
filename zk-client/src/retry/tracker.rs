//! Applies a client's retry policy to work that retries its own requests.

use std::time::Duration;

use tokio::time::Instant;
use zk_proto::OpCode;

use super::RetryWhen;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Outcome};
use crate::session::SessionState;

/// How long [`RetryTracker::into_error`] waits for a stalled session task.
const SESSION_TASK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an attempt lasts once the connection timeout has passed without a connection.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Decides when a caller should stop waiting for a multi-step operation.
///
/// Some operations cannot be restarted from the top, because they must first find out whether an
/// earlier write was applied. They retry their own requests without limit, and race that work
/// against [`exhausted`](Self::exhausted) so that the client's retry policy still bounds the wait.
/// The one-shot operations in `zk-recipes` work this way.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() {
/// # let client = zk_client::Client::builder("unreachable.invalid").unwrap()
/// #     .connector(|_| std::future::pending::<std::io::Result<tokio::io::DuplexStream>>())
/// #     .start().unwrap();
/// # let work = std::future::pending::<()>();
/// let mut tracker = zk_client::__private::RetryTracker::new(&client);
/// let finished = tokio::select! {
///     () = work => true,
///     () = tracker.exhausted() => false,
/// };
/// if !finished {
///     // No server was reachable at any point, so nothing was sent.
///     assert_eq!(tracker.into_error().await.outcome(), zk_client::Outcome::NotDone);
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct RetryTracker {
    client: Client,
    started_at: Instant,
    /// The client's connection count when tracking started, or `None` if it was connected.
    connections: Option<u64>,
    /// Whether the policy gave up on a lost connection.
    connection_lost: bool,
}

impl RetryTracker {
    /// Starts applying the [retry policy](crate::retry) of `client` to a multi-step operation.
    ///
    /// Call this before the operation sends its first request.
    pub fn new(client: &Client) -> Self {
        // The session task publishes the state before it increments the count. Reading them in the
        // opposite order cannot miss a connection.
        let connections = client.shared().liveness.connection_count();
        let is_connected = client.shared().states.borrow().latest().is_writable();
        Self {
            client: client.clone(),
            started_at: Instant::now(),
            connections: (!is_connected).then_some(connections),
            connection_lost: false,
        }
    }

    /// Waits until the retry policy gives up or its deadline passes.
    ///
    /// Each lost connection counts as a failed attempt, as does the [connection
    /// timeout](crate::ClientBuilder::connection_timeout) passing without a read-write connection.
    /// As in Curator, later attempts in the same outage fail sooner, after a second each. The count
    /// restarts once a connection has lasted for the connection timeout. A closed client is not
    /// counted, because the operation's own requests fail.
    ///
    /// # Cancellation
    ///
    /// Dropping the future resets the attempt count, but not the deadline.
    pub async fn exhausted(&mut self) {
        match self.client.view().retries.deadline(Some(self.started_at)) {
            Some(deadline) => {
                let _ = tokio::time::timeout_at(deadline, self.count_failures()).await;
            }
            None => self.count_failures().await,
        }
    }

    async fn count_failures(&mut self) {
        let connection_timeout = self.client.shared().connection_timeout;
        let mut budget = self.client.retry_budget_since(Some(self.started_at));
        let mut changes = self.client.state_changes();
        let mut is_connected = changes
            .next()
            .await
            .is_some_and(|state| state.is_writable());
        let mut connected_at = self.started_at;
        let mut attempt_timeout = connection_timeout;
        loop {
            let kind = if is_connected {
                let state = changes.wait_for(|state| !state.is_writable()).await;
                if state.as_ref().is_none_or(is_terminal) {
                    break;
                }
                if connected_at.elapsed() >= connection_timeout {
                    budget.reset_attempts();
                }
                is_connected = false;
                ErrorKind::ConnectionLost
            } else {
                let connected = changes.wait_for(|state| state.is_writable() || is_terminal(state));
                match tokio::time::timeout(attempt_timeout, connected).await {
                    Ok(Some(state)) if state.is_writable() => {
                        is_connected = true;
                        connected_at = Instant::now();
                        attempt_timeout = connection_timeout;
                        continue;
                    }
                    Ok(_) => break,
                    Err(_) => {
                        attempt_timeout = attempt_timeout.min(RECONNECT_INTERVAL);
                        ErrorKind::Unreachable("no server is reachable".into())
                    }
                }
            };
            let connection_lost = matches!(kind, ErrorKind::ConnectionLost);
            let error = Error::new(OpCode::ERROR, None, kind, Outcome::NotDone);
            if budget.backoff(error, RetryWhen::Always).await.is_err() {
                self.connection_lost = connection_lost;
                return;
            }
        }
        std::future::pending().await
    }

    /// Returns the error for an operation that was abandoned. Drop the operation first.
    ///
    /// The kind is [`ConnectionLost`](ErrorKind::ConnectionLost) if the policy gave up on a lost
    /// connection, [`Unreachable`](ErrorKind::Unreachable) if the client is disconnected, and
    /// [`DeadlineExceeded`](ErrorKind::DeadlineExceeded) otherwise. The outcome is
    /// [`NotDone`](Outcome::NotDone) if the client has had no read-write connection since tracking
    /// started, and [`Unknown`](Outcome::Unknown) otherwise.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn into_error(self) -> Error {
        // After this round trip, the session task has either counted a new connection or will see
        // that the operation's requests were abandoned.
        let unreachable = self.client.unreachable_error(self.started_at.elapsed());
        let unreachable = tokio::time::timeout(SESSION_TASK_TIMEOUT, unreachable).await;
        let connections = self.client.shared().liveness.connection_count();
        let outcome = match unreachable {
            Ok(_) if self.connections == Some(connections) => Outcome::NotDone,
            _ => Outcome::Unknown,
        };
        let kind = match unreachable {
            _ if self.connection_lost => ErrorKind::ConnectionLost,
            Ok(kind) if !self.client.state().is_writable() => kind,
            _ => ErrorKind::DeadlineExceeded,
        };
        let error =
            Error::new(OpCode::ERROR, None, kind, outcome).with_method("operation abandoned");
        self.client.shared().monitor.add_io_cause(error)
    }
}

fn is_terminal(state: &SessionState) -> bool {
    matches!(state, SessionState::Closed | SessionState::AuthFailed)
}
