//! The argument of a partition's task.

use tokio_util::sync::CancellationToken;

use crate::debug::debug_fields;
use crate::guard::{FencingToken, Guard};

/// The ownership of one partition, which a [`Partitioner`](super::Partitioner) passes to its task.
///
/// The partition's next owner waits until this value has been dropped, along with any clones of its
/// guard.
///
/// ```
/// use std::time::Duration;
/// use zk_recipes::partitions::Partition;
///
/// async fn consume(partition: Partition) -> Result<(), std::io::Error> {
///     let stop = partition.cancellation_token();
///     while !stop.is_cancelled() {
///         println!("a batch of {}, token {}", partition.name(), partition.fencing_token());
///         stop.run_until_cancelled(tokio::time::sleep(Duration::from_secs(1))).await;
///     }
///     // Save a checkpoint here. The next owner has not started yet.
///     Ok(())
/// }
/// ```
pub struct Partition {
    pub(super) name: String,
    pub(super) guard: Guard,
    pub(super) cancellation: CancellationToken,
}

debug_fields!(Partition, |partition| {
    name: partition.name,
    guard: partition.guard
});

impl Partition {
    /// Returns the partition's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the fencing token, which is greater than the partition's earlier tokens.
    pub fn fencing_token(&self) -> FencingToken {
        self.guard.fencing_token()
    }

    /// Returns the guard of the partition's lock.
    ///
    /// Use it for [fenced writes](Guard::fenced_multi), and to start [tasks](Guard::spawn) or
    /// [blocking code](Guard::spawn_blocking). When the partition's task ends, spawned tasks are
    /// canceled, and the next owner waits for blocking code.
    pub fn guard(&self) -> &Guard {
        &self.guard
    }

    /// Returns the token that tells the task to finish.
    ///
    /// It is canceled when the partition is reassigned, when the member shuts down, and shortly
    /// before the [safety deadline](zk_client::Client::safe_for). The task is dropped after the
    /// [grace period](super::PartitionerBuilder::grace_period), or as soon as the lock may be lost.
    ///
    /// Only the member's cancellation counts: a task that cancels the token itself and returns has
    /// failed. To stop a helper, prefer a [`child_token`](CancellationToken::child_token), so that
    /// the task still sees a handover.
    pub fn cancellation_token(&self) -> &CancellationToken {
        &self.cancellation
    }
}
