//! Errors that are specific to two-phase commit.

use std::fmt;

/// A failure that is specific to two-phase commit. See
/// [`ErrorKind::Transaction`](crate::error::ErrorKind::Transaction).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TransactionError {
    /// An unfinished transaction already has this id. No new transaction was started.
    Exists,
    /// The transaction no longer exists, because its coordinator finished it or its node was
    /// deleted.
    NotFound,
    /// The participant voted no, but another process had already voted yes under the same
    /// participant name. The earlier vote remains in effect.
    ConflictingVote,
    /// Another process has taken over as the coordinator for this path. No transaction was started.
    NotCoordinator,
    /// The transaction node contains unrelated data, or was written by a newer version of this
    /// crate.
    InvalidRecord,
}

impl fmt::Display for TransactionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exists => write!(
                f,
                "an unfinished transaction with this id already exists; call resume() to continue \
                 it, or use another id"
            ),
            Self::NotFound => write!(
                f,
                "the transaction no longer exists: it has finished, or its node was deleted"
            ),
            Self::ConflictingVote => write!(
                f,
                "conflicting vote: another process already voted yes for this participant, and the \
                 vote cannot be changed; run only one process per participant at a time"
            ),
            Self::NotCoordinator => write!(
                f,
                "transaction not started: another process has taken over as coordinator; run only \
                 one coordinator at a time (to become the coordinator again, create a new \
                 TransactionCoordinator)"
            ),
            Self::InvalidRecord => write!(
                f,
                "the node is not a transaction record that this version of zk-recipes can read; \
                 use the version that wrote it, or choose another path"
            ),
        }
    }
}

impl std::error::Error for TransactionError {}
