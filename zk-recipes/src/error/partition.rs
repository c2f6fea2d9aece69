//! Errors that are specific to partitioned groups.

/// A failure that is specific to partitioned groups. See
/// [`ErrorKind::Partition`](super::ErrorKind::Partition).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PartitionError {
    /// A task returned an error, panicked, or returned before it was canceled.
    #[error("the task failed: {message}")]
    #[non_exhaustive]
    TaskFailed {
        /// The message of the error or panic.
        message: String,
    },
    /// The group has no [stored set](crate::partitions::PartitionSet).
    #[error(
        "there is no stored set of partitions; check the path, or create one with \
         PartitionSet::create_or_add or `zk partitions PATH add --create`"
    )]
    NoStoredSet,
    /// The member lists its partitions, but the group has a stored set.
    #[error(
        "the member lists its partitions, but the group has a stored set; use \
         Partitioner::builder_with_stored_set, or delete the group's `partition-set` node"
    )]
    HasStoredSet,
    /// No stored set was created, because a live member lists its partitions.
    #[error(
        "no stored set was created, because live members list their own partitions; stop them first"
    )]
    MembersListPartitions,
    /// Another process has joined with this member's id, and has its share until it leaves.
    #[error(
        "duplicate id {id:?}: a newer process has taken over its share; give each process its own id"
    )]
    #[non_exhaustive]
    DuplicateId {
        /// The [id](crate::partitions::PartitionerBuilder::id).
        id: String,
    },
    /// The member has been shut down.
    #[error("the member has been shut down; start a new one to rejoin")]
    ShutDown,
}
