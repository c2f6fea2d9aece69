//! A timeout that applies only to waiting for other clients or for a connection.
//!
//! Request round trips do not start the clock, so an uncontended lock can be acquired even with a
//! zero timeout. Requests have a [separate timeout](REPLY_TIMEOUT) because the client is slow to
//! detect an unresponsive server.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::Instant;

use super::connection::{ConnectionMonitor, ConnectionState};

/// The total time allowed for the requests of one attempt, on top of the wait timeout.
///
/// This is far longer than the requests take unless the server is unresponsive.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A timeout that starts when the caller first has to wait for another client or for a connection.
/// The default value never expires.
#[derive(Debug, Default)]
pub(crate) struct WaitTimeout {
    /// `None` means no timeout.
    duration: Option<Duration>,
    /// The deadline, set when the clock starts. Contains `None` if it would overflow `Instant`.
    deadline: OnceLock<Option<Instant>>,
}

impl WaitTimeout {
    pub(crate) fn new(duration: Duration) -> Self {
        Self {
            duration: Some(duration),
            deadline: OnceLock::new(),
        }
    }

    /// Starts the clock if it is not already running, and returns the deadline.
    fn deadline(&self) -> Option<Instant> {
        let duration = self.duration?;
        *self
            .deadline
            .get_or_init(|| Instant::now().checked_add(duration))
    }

    pub(crate) fn is_unlimited(&self) -> bool {
        self.duration.is_none()
    }

    /// Returns `true` if the deadline has passed. Starts the clock if it is not already running.
    pub(crate) fn is_expired(&self) -> bool {
        self.deadline()
            .is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Waits until the deadline, starting the clock if it is not already running.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The clock keeps running.
    pub(crate) async fn expired(&self) {
        match self.deadline() {
            Some(deadline) => tokio::time::sleep_until(deadline).await,
            None => std::future::pending().await,
        }
    }

    /// Runs `work`, or returns `None` if it times out waiting for a connection or for replies.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `work` is.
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

    /// Completes when the wait for a connection or for replies times out.
    ///
    /// A closed client does not count as disconnected, so that the pending operation can report
    /// that the client was closed.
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
