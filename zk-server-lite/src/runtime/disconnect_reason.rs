//! Log messages that explain why the server closed a client connection.
//!
//! The client sees only a closed socket, so each message states the cause and mentions any related
//! setting. If the client requested the disconnect or was notified of it, the message is logged at
//! `debug` level.

use std::fmt;

use zk_proto::frame::FrameError;

use crate::engine::CloseReason;

/// The reason the server closed a client connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DisconnectReason {
    /// The engine asked for the connection to be closed.
    Engine(CloseReason),
    /// The client sent a frame with an invalid length.
    InvalidFrame(FrameError),
    /// The client did not establish a session in time.
    HandshakeTimeout,
    /// The client did not authenticate in time, or sent a large frame first.
    LoginLimit,
    /// The client started a TLS handshake on a plaintext port.
    UnexpectedTls,
    /// The client sent plaintext to a TLS port.
    UnexpectedPlaintext,
    /// The TLS handshake failed or a record was invalid, for this reason.
    TlsFailed(String),
    /// The client sent no certificate or an invalid one. Unlike other TLS failures, each cause has a
    /// separate rate limit, so that a retrying client cannot hide the problems of others.
    CertificateRejected { kind: &'static str, reason: String },
    /// The client did not read its remaining replies in time while the connection was closing.
    LingerTimeout,
    /// A reconfiguration has closed the port that the client connected to.
    PortClosed,
    /// A connection limit was reached. `key` is the name of the setting that defines the limit.
    TooManyConnections { key: &'static str, limit: usize },
}

impl DisconnectReason {
    pub(super) fn is_routine(&self) -> bool {
        matches!(
            self,
            Self::Engine(
                CloseReason::SessionClosed
                    | CloseReason::SessionMoved
                    | CloseReason::SessionRejected
            )
        )
    }

    /// Returns the log message without its variable fields. The message is also used as the key for
    /// rate limiting.
    pub(super) fn message(&self) -> &'static str {
        match self {
            Self::Engine(CloseReason::BadHandshake) => {
                "first frame was not a connect request; the client is not using the plaintext \
                 ZooKeeper protocol"
            }
            Self::Engine(CloseReason::ClientAhead) => {
                "client has seen a newer zxid than this server has; the client was previously \
                 connected to another server, or this server was started with older data"
            }
            Self::Engine(CloseReason::SessionRejected) => {
                "requested session is expired or closed, or the session password is wrong"
            }
            Self::Engine(CloseReason::SessionMoved) => "session moved to another connection",
            Self::Engine(CloseReason::SessionClosed) => "client closed its session",
            Self::Engine(CloseReason::SessionExpired) => {
                "session expired; nothing was received from the client within the session timeout"
            }
            Self::Engine(CloseReason::BadFrame) => "frame is too short for a request header",
            Self::Engine(CloseReason::UnknownOperation) => "client requested an unknown operation",
            Self::Engine(CloseReason::AuthFailed) => "authentication failed",
            Self::Engine(CloseReason::AuthRequired) => {
                "client sent a request without the authentication that this server enforces; give \
                 the client credentials for an enforced scheme"
            }
            Self::Engine(CloseReason::SlowClient) => {
                "client is not reading; unsent watch events exceed zkServerLite.maxUnsentBytes"
            }
            Self::Engine(CloseReason::UnsentBudgetExceeded) => {
                "client is not reading, and the unsent output of all clients exceeds \
                 zkServerLite.maxTotalUnsentBytes"
            }
            Self::Engine(CloseReason::LeaderOverloaded) => {
                "too many requests are waiting for this leader's transaction log; check the disk"
            }
            Self::Engine(CloseReason::NoLeader) => {
                "this server has no leader; the client should try another server"
            }
            Self::Engine(CloseReason::DedicatedLeader) => {
                "this server is the leader and leaderServes=no; the client should try another \
                 server"
            }
            Self::Engine(CloseReason::StateReplaced) => {
                "local state was replaced while syncing with the leader; the client must reconnect \
                 and re-register its watches"
            }
            Self::Engine(CloseReason::StaleHandshake) => {
                "client sent requests before its handshake completed, and the session may have \
                 moved to a newer connection since they were sent"
            }
            Self::Engine(CloseReason::NotReadOnlyClient) => {
                "this server is in read-only mode, which the client does not allow; the client \
                 should try another server"
            }
            Self::Engine(CloseReason::GlobalSessionInReadOnlyMode) => {
                "this server is in read-only mode and cannot resume a global session; the client \
                 should try another server"
            }
            Self::Engine(CloseReason::ReadOnlyModeEnded) => {
                "this server has left read-only mode; the client must open a new session"
            }
            Self::InvalidFrame(_) => {
                "frame length exceeds jute.maxbuffer; the request is too large, or the client is \
                 not using the plaintext ZooKeeper protocol"
            }
            Self::HandshakeTimeout => {
                "no session was established within nio.sessionlessCnxnTimeout"
            }
            Self::LoginLimit => {
                "client did not authenticate within nio.sessionlessCnxnTimeout, or sent a large \
                 request first; give the client credentials for an enforced scheme"
            }
            Self::UnexpectedTls => {
                "client started a TLS handshake on a plaintext port; connect to secureClientPort, \
                 or set client.portUnification=true"
            }
            Self::UnexpectedPlaintext => {
                "client sent plaintext to a TLS port; enable TLS in the client, or connect to \
                 clientPort"
            }
            Self::TlsFailed(_) | Self::CertificateRejected { .. } => "TLS failed",
            Self::LingerTimeout => "timed out waiting for the client to read its final replies",
            Self::PortClosed => "a reconfiguration has removed this port from the server.N line",
            Self::TooManyConnections { .. } => "too many connections",
        }
    }
}

impl fmt::Display for DisconnectReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message())?;
        match self {
            // Display the length as unsigned. A negative length is shown as a value of 2 GiB or
            // more.
            Self::InvalidFrame(FrameError { length, max }) => {
                write!(f, " ({} bytes, {max} allowed)", length.cast_unsigned())
            }
            Self::TooManyConnections { key, limit } => write!(f, " ({key}={limit})"),
            Self::TlsFailed(reason) | Self::CertificateRejected { reason, .. } => {
                write!(f, ": {reason}")
            }
            _ => Ok(()),
        }
    }
}
