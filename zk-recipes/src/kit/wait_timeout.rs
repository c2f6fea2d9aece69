//! A time limit for waiting that counts only the time for which other clients, or a missing connection, are the reason.
//!
//! The time that requests take does not count, so that a free lock is acquired even with a limit of zero. Requests have a
//! [limit of their own](REPLY_TIMEOUT), because it takes long to notice that a server has fallen silent.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::Instant;

use super::connection::{ConnectionMonitor, ConnectionState};

/// How long all requests of an attempt may take beyond what waiting is allowed. Far longer than they do, unless nobody answers.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait.
#[derive(Debug, Default)]
pub(crate) struct WaitTimeout {
    /// `None`: for ever.
    duration: Option<Duration>,
    /// The end of the limit, which begins with the first wait; `None` beyond what a clock can show.
    deadline: OnceLock<Option<Instant>>,
}

impl WaitTimeout {
    pub(crate) fn new(duration: Duration) -> Self {
        Self {
            duration: Some(duration),
            deadline: OnceLock::new(),
        }
    }

    /// Says that others are waited for from now on, if not before; returns when that has to end.
    fn deadline(&self) -> Option<Instant> {
        let duration = self.duration?;
        *self
            .deadline
            .get_or_init(|| Instant::now().checked_add(duration))
    }

    pub(crate) fn is_unlimited(&self) -> bool {
        self.duration.is_none()
    }

    /// Whether there is no time to wait for others.
    pub(crate) fn is_expired(&self) -> bool {
        self.deadline()
            .is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Waits until there is no time left to wait for others.
    ///
    /// # Cancellation
    ///
    /// Safe: the limit runs on.
    pub(crate) async fn expired(&self) {
        match self.deadline() {
            Some(deadline) => tokio::time::sleep_until(deadline).await,
            None => std::future::pending().await,
        }
    }

    /// Does `work`, but for no longer than there is time to wait for a connection, and for answers.
    ///
    /// # Cancellation
    ///
    /// As the work's own.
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

    /// Waits until there is no time left to wait for a connection, nor for answers. Never, once the client is closed: whoever
    /// waits is told so.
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
