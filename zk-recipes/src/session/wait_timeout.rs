//! A timeout that applies only to waiting for other clients or for a connection.
//!
//! Sending a request does not start the timer, so an uncontended lock can be acquired even with a
//! zero timeout. Requests have a [separate timeout](REPLY_TIMEOUT), because the client takes a long
//! time to detect an unresponsive server.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::Instant;
use zk_client::{Client, Outcome};

use crate::error::{Error, ErrorKind};
use crate::session::connection::{ConnectionMonitor, ConnectionState};

/// How long an attempt may wait for server replies, in addition to the caller's timeout.
///
/// A responsive server replies much faster than this.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A timeout that starts when the caller first has to wait for another client or for a connection.
/// The default value never expires.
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
        let tracker = client.retry_tracker();
        let kind = match self.run(ConnectionMonitor::new(client), work).await {
            Some(Ok(Some(output))) => return Ok(output),
            Some(Err(error)) => return Err(error),
            // While disconnected, the client cannot tell whether it is still blocked.
            Some(Ok(None)) if client.state().is_connected() => {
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
    /// A closed client is not treated as disconnected. This lets the pending operation fail with a
    /// `Closed` error instead of timing out.
    async fn expired_while_unresponsive(&self, mut connection: ConnectionMonitor) {
        let reply_timeout = async {
            match self
                .duration
                .and_then(|duration| duration.checked_add(REPLY_TIMEOUT))
            {
                Some(total) => tokio::time::sleep(total).await,
                None => std::future::pending().await,
            }
        };
        let connection_timeout = async {
            let mut state = connection.state();
            while state != ConnectionState::Closed {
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
            () = reply_timeout => {}
            () = connection_timeout => {}
        }
    }
}
