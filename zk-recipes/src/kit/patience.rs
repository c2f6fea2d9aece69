//! A time limit for waiting that counts only the time for which other clients, or a missing connection, are the reason.
//!
//! The time that requests take does not count, so that a free lock is acquired even with a limit of zero. Requests have a
//! [limit of their own](ANSWERS), because it takes long to notice that a server has fallen silent.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::Instant;

use super::connection::{Connection, ConnectionState};

/// How long all requests of an attempt may take beyond what waiting is allowed. Far longer than they do, unless nobody answers.
pub(crate) const ANSWERS: Duration = Duration::from_secs(5);

/// How long to wait.
#[derive(Debug, Default)]
pub(crate) struct Patience {
    /// `None`: for ever.
    limit: Option<Duration>,
    /// The end of the limit, which begins with the first wait; `None` beyond what a clock can show.
    end: OnceLock<Option<Instant>>,
}

impl Patience {
    pub(crate) fn of(limit: Duration) -> Self {
        Self {
            limit: Some(limit),
            end: OnceLock::new(),
        }
    }

    /// Says that others are waited for from now on, if not before; returns when that has to end.
    fn end(&self) -> Option<Instant> {
        let limit = self.limit?;
        *self.end.get_or_init(|| Instant::now().checked_add(limit))
    }

    pub(crate) fn is_unlimited(&self) -> bool {
        self.limit.is_none()
    }

    /// Whether there is no time to wait for others.
    pub(crate) fn is_over(&self) -> bool {
        self.end().is_some_and(|end| end <= Instant::now())
    }

    /// Waits until there is no time left to wait for others.
    ///
    /// # Cancellation
    ///
    /// Safe: the limit runs on.
    pub(crate) async fn over(&self) {
        match self.end() {
            Some(end) => tokio::time::sleep_until(end).await,
            None => std::future::pending().await,
        }
    }

    /// Does `work`, but for no longer than there is time to wait for a connection, and for answers.
    ///
    /// # Cancellation
    ///
    /// As the work's own.
    pub(crate) async fn limit<T>(
        &self,
        connection: Connection,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.over_without_answers(connection) => None,
        }
    }

    /// Waits until there is no time left to wait for a connection, nor for answers. Never, once the client is closed: whoever
    /// waits is told so.
    async fn over_without_answers(&self, mut connection: Connection) {
        let answers = async {
            match self.limit.and_then(|limit| limit.checked_add(ANSWERS)) {
                Some(time) => tokio::time::sleep(time).await,
                None => std::future::pending().await,
            }
        };
        let connection = async {
            let mut now = connection.now();
            while now != ConnectionState::Closed {
                now = match now {
                    ConnectionState::Connected(_) => connection.changed().await,
                    _ => tokio::select! {
                        biased;
                        now = connection.changed() => now,
                        () = self.over() => return,
                    },
                };
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = answers => {}
            () = connection => {}
        }
    }
}
