//! The internal error type for a single attempt of a recipe operation.
//!
//! Each recipe decides which of these errors to retry, and reports the rest as an
//! [`Error`].

use zk_proto::ErrorCode;

use crate::error::{Error, ErrorKind, LossReason};
use crate::session::connection::ConnectionState;

#[derive(Clone, Debug)]
pub(crate) enum AttemptError {
    /// The session ended, so its ephemeral nodes are gone.
    SessionEnded,
    /// The recipe's node was deleted externally, for example by another client.
    NodeGone,
    /// The client is closed.
    Closed,
    /// An incompatible recipe is using the same path. Contains the name of the conflicting child
    /// node.
    RecipeConflict(String),
    /// A request failed and will not be retried by the client.
    Request(zk_client::Error),
}

impl From<ConnectionState> for AttemptError {
    /// Returns `Closed` if the client is closed and `SessionEnded` otherwise. Use this conversion
    /// only after the operation's session has ended.
    fn from(state: ConnectionState) -> Self {
        match state {
            ConnectionState::Closed => Self::Closed,
            _ => Self::SessionEnded,
        }
    }
}

impl From<zk_client::Error> for AttemptError {
    fn from(error: zk_client::Error) -> Self {
        use zk_client::ErrorKind;
        match error.kind() {
            ErrorKind::SessionExpired | ErrorKind::Server(ErrorCode::SESSION_EXPIRED) => {
                Self::SessionEnded
            }
            ErrorKind::Closed => Self::Closed,
            _ => Self::Request(error),
        }
    }
}

impl Error {
    pub(crate) fn from_attempt(path: impl AsRef<str>, error: AttemptError) -> Self {
        let kind = match error {
            AttemptError::SessionEnded => ErrorKind::Lost(LossReason::SessionEnded),
            AttemptError::NodeGone => ErrorKind::Lost(LossReason::NodeDeleted),
            AttemptError::Closed => ErrorKind::Closed,
            AttemptError::RecipeConflict(node) => ErrorKind::RecipeConflict { node },
            AttemptError::Request(error) => ErrorKind::Request(error),
        };
        Self::new(path.as_ref(), kind)
    }
}
