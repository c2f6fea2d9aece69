//! Why a recipe does not get what it wants: the end of the session, of the node or of the client, or a request that failed.
//!
//! A recipe decides after which of them it tries again, and reports the others to its user as an [`Error`](crate::Error).

use zk_client::{Error, ErrorKind};
use zk_proto::ErrorCode;

use super::connection::ConnectionState;

#[derive(Clone, Debug)]
pub(crate) enum AttemptError {
    /// The session in which something was made is over, and that with it.
    SessionEnded,
    /// Somebody deleted the own node.
    NodeGone,
    /// The client is closed.
    Closed,
    /// The path is used by a recipe whose nodes do not wait for ours: this child shows it.
    RecipeConflict(String),
    /// A request failed for good.
    Request(Error),
}

impl From<ConnectionState> for AttemptError {
    /// What came instead of the session that something hung on.
    fn from(state: ConnectionState) -> Self {
        match state {
            ConnectionState::Closed => Self::Closed,
            _ => Self::SessionEnded,
        }
    }
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        match error.kind() {
            ErrorKind::SessionExpired | ErrorKind::Server(ErrorCode::SESSION_EXPIRED) => {
                Self::SessionEnded
            }
            ErrorKind::Closed => Self::Closed,
            _ => Self::Request(error),
        }
    }
}
