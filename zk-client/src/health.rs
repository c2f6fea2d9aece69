//! The health snapshot, and the record of connection events that it shares with metrics and spans.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{Span, field};
use zk_proto::SessionId;

use crate::__private::ClientExt as _;
use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::hosts::Host;
use crate::metrics::Metrics;
use crate::session::SessionState;
use crate::sync::Mutex;

/// A snapshot of a client's connection, returned by [`Client::health`].
///
/// With the `serde` feature, it serializes as follows:
///
/// ```json
/// {
///   "healthy": true,
///   "state": "connected",
///   "session": "0x1000a2b3c4d0001",
///   "read_only": false,
///   "server": "zk2:2181",
///   "session_timeout_ms": 30000,
///   "reconnects": 1,
///   "sessions_lost": 0,
///   "last_disconnect": "the server closed the connection"
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Health {
    /// Whether the client is connected to a read-write server that has responded within
    /// two thirds of the session timeout. To decide whether a lock is still held, use
    /// [`Client::safe_for`] instead.
    pub healthy: bool,
    /// The session state.
    #[cfg_attr(feature = "serde", serde(flatten))]
    pub state: SessionState,
    /// The server that the client is connected to, if any.
    pub server: Option<Host>,
    /// The negotiated session timeout, or the requested one before the first connection.
    #[cfg_attr(
        feature = "serde",
        serde(rename = "session_timeout_ms", with = "crate::serde_with::millis")
    )]
    pub session_timeout: Duration,
    /// How many times the client has connected again, in the same session or a new one.
    pub reconnects: u64,
    /// How many of the client's sessions have expired.
    pub sessions_lost: u64,
    /// Why the client last lost its connection or session, even if it has since recovered.
    pub last_disconnect: Option<String>,
}

impl Client {
    /// Returns a snapshot of the connection for a health endpoint, without sending a request.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// let health = client.health();
    /// let status = if health.healthy { 200 } else { 503 };
    /// assert_eq!(status, 200);
    /// # Ok(()) }
    /// ```
    ///
    /// Do not use it to decide whether a lock is still held; see [`safe_for`](Self::safe_for).
    #[must_use]
    pub fn health(&self) -> Health {
        let state = self.state();
        let healthy = state.is_connected() && !self.healthy_for().is_zero();
        let history = self.shared().monitor.history.lock();
        Health {
            healthy,
            state,
            server: history.server.clone().filter(|_| state.is_connected()),
            session_timeout: self.session_timeout(),
            reconnects: history.reconnects,
            sessions_lost: history.sessions_lost,
            last_disconnect: history.last_disconnect.as_deref().map(str::to_owned),
        }
    }
}

/// Observes a client's connections and sessions.
#[derive(Debug)]
pub(crate) struct SessionMonitor {
    history: Mutex<History>,
    /// Locked separately, because subscribers and recorders run under this lock and may call
    /// `health`.
    connection: Mutex<Connection>,
    metrics: Metrics,
}

#[derive(Debug, Default)]
struct History {
    /// The server of the current connection or connection attempt.
    server: Option<Host>,
    /// The server of the current or last connection.
    last_server: Option<Host>,
    reconnects: u64,
    sessions_lost: u64,
    last_disconnect: Option<Arc<str>>,
    /// The most recent I/O error since the client was last connected.
    io_error: Option<Arc<io::Error>>,
}

#[derive(Debug)]
enum Connection {
    /// The client has not connected yet, or has terminated.
    None,
    Up(SessionId),
    Down {
        since: Instant,
        span: Span,
    },
}

impl SessionMonitor {
    pub(crate) fn new() -> Self {
        Self {
            history: Mutex::new(History::default()),
            connection: Mutex::new(Connection::None),
            metrics: Metrics::new(),
        }
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    pub(crate) fn on_connecting(&self, server: &Host) {
        self.history.lock().server = Some(server.clone());
    }

    pub(crate) fn on_io_error(&self, error: io::Error) {
        self.history.lock().io_error = Some(Arc::new(error));
    }

    pub(crate) fn last_server(&self) -> Option<Host> {
        self.history.lock().last_server.clone()
    }

    pub(crate) fn last_disconnect(&self) -> Option<Arc<str>> {
        self.history.lock().last_disconnect.clone()
    }

    /// Attaches the latest I/O error to an error that the connection caused.
    pub(crate) fn add_io_cause(&self, error: Error) -> Error {
        match error.kind() {
            ErrorKind::ConnectionLost | ErrorKind::Unreachable(_) => {
                error.with_io_cause(self.history.lock().io_error.clone())
            }
            _ => error,
        }
    }

    /// Records a state that is about to be published.
    pub(crate) fn on_state(&self, state: SessionState, reason: Option<&Arc<str>>) {
        let mut connection = self.connection.lock();
        self.history.lock().record(&connection, state, reason);
        if matches!(*connection, Connection::Up(_)) != state.is_connected() {
            self.metrics.connection_changed(state.is_connected());
        }
        match (&*connection, state) {
            (previous, SessionState::Connected { session, .. }) => {
                if let Connection::Down { since, span } = previous {
                    self.metrics.reconnected(since.elapsed());
                    span.record("reconnected", true);
                }
                *connection = Connection::Up(session);
            }
            (_, SessionState::Closed | SessionState::AuthFailed) => *connection = Connection::None,
            (Connection::Up(session), _) => {
                let span = tracing::info_span!(
                    parent: None,
                    "zk_reconnect",
                    session_id = %session,
                    reason = reason.map(|reason| &**reason),
                    session_lost = field::Empty,
                    reconnected = field::Empty,
                );
                let since = Instant::now();
                *connection = Connection::Down { since, span };
            }
            _ => {}
        }
        if matches!(state, SessionState::Lost { .. }) {
            self.metrics.session_lost();
            if let Connection::Down { span, .. } = &*connection {
                span.record("session_lost", true);
            }
        }
    }
}

impl History {
    fn record(&mut self, previous: &Connection, state: SessionState, reason: Option<&Arc<str>>) {
        match state {
            SessionState::Connected { .. } => {
                if matches!(previous, Connection::Down { .. }) {
                    self.reconnects += 1;
                }
                self.io_error = None;
                self.last_server.clone_from(&self.server);
            }
            SessionState::Suspended { .. } | SessionState::AuthFailed => {
                self.last_disconnect = reason.cloned()
            }
            SessionState::Lost { .. } => {
                self.sessions_lost += 1;
                self.last_disconnect = reason.cloned();
            }
            _ => {}
        }
    }
}
