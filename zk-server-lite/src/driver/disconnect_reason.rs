//! Why the server closed a connection, as the log says it: what the client did, which limit it reached, and which setting
//! changes it.
//!
//! The client itself only sees a closed socket. Ends that a client caused, or is told about, are logged at the level `debug`.

use std::fmt;
use std::net::SocketAddr;

use zk_proto::SessionId;
use zk_proto::frame::FrameError;

use super::shared::Shared;
use crate::pipeline::CloseReason;

/// See the [module page](self).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DisconnectReason {
    /// The engine wanted it.
    Engine(CloseReason),
    /// A length that no frame may have.
    InvalidFrame(FrameError),
    /// No session was begun in time.
    HandshakeTimeout,
    /// The client did not read its last answers in time.
    LingerTimeout,
    /// The limit of this key was reached.
    TooManyConnections { key: &'static str, limit: usize },
}

impl DisconnectReason {
    fn is_routine(self) -> bool {
        matches!(
            self,
            Self::Engine(
                CloseReason::SessionClosed
                    | CloseReason::SessionMoved
                    | CloseReason::SessionRejected
            )
        )
    }

    /// The reason without figures. Lines of the log are counted by it.
    fn message(self) -> &'static str {
        match self {
            Self::Engine(CloseReason::BadHandshake) => {
                "it did not begin with a connect request: no client of ZooKeeper's plain protocol"
            }
            Self::Engine(CloseReason::ClientAhead) => {
                "its client has seen transactions that this server does not have: the client comes from another server, \
                 or this one was started on older data"
            }
            Self::Engine(CloseReason::SessionRejected) => {
                "it asked for a session that is over, or with a wrong password"
            }
            Self::Engine(CloseReason::SessionMoved) => "its client attached on another connection",
            Self::Engine(CloseReason::SessionClosed) => "its session was closed",
            Self::Engine(CloseReason::SessionExpired) => {
                "its session expired: its client was silent for longer than the session's timeout"
            }
            Self::Engine(CloseReason::BadFrame) => "it sent a frame too short for a request",
            Self::Engine(CloseReason::UnknownOperation) => {
                "it asked for an operation that this server does not know"
            }
            Self::Engine(CloseReason::AuthFailed) => "an identity that it gave was refused",
            Self::Engine(CloseReason::SlowClient) => {
                "its client does not read: the events it has not taken are more than zkServerLite.maxUnsentBytes"
            }
            Self::Engine(CloseReason::NoLeader) => {
                "no member of the ensemble leads: its client tries the others"
            }
            Self::Engine(CloseReason::DedicatedLeader) => {
                "this member leads the ensemble, and leaderServes=no leaves clients to the others"
            }
            Self::Engine(CloseReason::StateReplaced) => {
                "this member took over the state of the ensemble's leader: its client asks again for its watches"
            }
            Self::Engine(CloseReason::OwnershipUnknown) => {
                "its session may have moved while this member had no leader; the client must reconnect"
            }
            Self::Engine(CloseReason::StaleHandshake) => {
                "it pipelined requests on a handshake that may predate its session's last reconnect"
            }
            Self::InvalidFrame(_) => {
                "it announced a frame that is larger than jute.maxbuffer: its client writes too much at once, or does not \
                 speak ZooKeeper's plain protocol"
            }
            Self::HandshakeTimeout => "it began no session within nio.sessionlessCnxnTimeout",
            Self::LingerTimeout => "its client did not take the last of what it was sent",
            Self::TooManyConnections { .. } => "there are as many connections as allowed",
        }
    }
}

impl fmt::Display for DisconnectReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message())?;
        match self {
            // A negative length is one above 2 GiB.
            Self::InvalidFrame(FrameError { length, max }) => {
                write!(f, " ({} bytes, {max} allowed)", length.cast_unsigned())
            }
            Self::TooManyConnections { key, limit } => write!(f, " ({key}={limit})"),
            _ => Ok(()),
        }
    }
}

impl Shared {
    /// Says in the log why a connection was ended; its session is 0 if it has none.
    pub(crate) fn log_disconnect(
        &self,
        peer: SocketAddr,
        session: SessionId,
        reason: DisconnectReason,
    ) {
        if reason.is_routine() {
            tracing::debug!(%peer, %session, %reason, "closed a connection");
        } else if self
            .log_limiter
            .should_log(reason.message(), self.clock.now())
        {
            tracing::info!(%peer, %session, %reason, "closed a connection");
        }
    }
}
