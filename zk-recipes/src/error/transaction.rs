//! Errors that are specific to two-phase commit.

/// A failure that is specific to two-phase commit. See
/// [`ErrorKind::Transaction`](crate::error::ErrorKind::Transaction).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransactionError {
    /// An unfinished transaction already has this id. No new transaction was started.
    #[error(
        "an unfinished transaction with this id already exists; call resume() to continue it, or \
         use another id"
    )]
    Exists,
    /// The transaction no longer exists, because its coordinator finished it or its node was
    /// deleted.
    #[error("the transaction no longer exists: it has finished, or its node was deleted")]
    NotFound,
    /// The participant voted no, but another process had already voted yes under the same
    /// participant name. The earlier vote remains in effect.
    #[error(
        "conflicting vote: another process already voted yes for this participant, and the vote \
         cannot be changed; run only one process per participant at a time"
    )]
    ConflictingVote,
    /// Another process has taken over as the coordinator for this path. No transaction was started.
    #[error(
        "transaction not started: another process has taken over as coordinator; run only one \
         coordinator at a time (to become the coordinator again, create a new \
         TransactionCoordinator)"
    )]
    NotCoordinator,
    /// The transaction node contains unrelated data, or was written by a newer version of this
    /// crate.
    #[error(
        "the node is not a transaction record that this version of zk-recipes can read; use the \
         version that wrote it, or choose another path"
    )]
    InvalidRecord,
}
