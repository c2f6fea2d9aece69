//! Distributed barriers, which block a group of clients and release them together.
//!
//! * [`DistributedBarrier`] blocks clients until the barrier is removed.
//! * [`DistributedDoubleBarrier`] makes clients start and finish a computation together.

mod barrier;
mod double_barrier;

use std::time::Duration;

use tokio::time::Instant;
use zk_client::__private::ErrorExt as _;
use zk_client::{Client, EventKind, MultiError, ZPath};

use crate::session::AttemptError;
use crate::znode::wait_until::wait_for_event;
use crate::znode::{ChildMap, is_unreadable, read_named};

pub use barrier::DistributedBarrier;
pub use double_barrier::{DistributedDoubleBarrier, DoubleBarrierGuard};

const NO_MEMBERS_MESSAGE: &str = "a barrier requires at least one member";

/// Returns the time at which a member stops relying on a later arrival to release the barrier.
///
/// Releasing a barrier takes a multi that names every member. If members arrive together, they all
/// see a full barrier, so only the last one to arrive sends that multi. The others take over at a
/// random time, in case that member has crashed. The delay grows with the size of the multi.
fn takeover_time(members: usize) -> Instant {
    const BASE_DELAY: Duration = Duration::from_millis(200);
    const DELAY_PER_MEMBER: Duration = Duration::from_millis(5);
    let delay = BASE_DELAY + DELAY_PER_MEMBER * u32::try_from(members).unwrap_or(u32::MAX);
    Instant::now() + delay.mul_f64(1.0 + fastrand::f64())
}

/// Reads the children of `path` that are listed in `names`, skipping deleted and unreadable ones.
async fn read_readable(
    client: &Client,
    path: ZPath<'_>,
    names: &[String],
) -> Result<ChildMap, zk_client::Error> {
    let should_skip = |error: &zk_client::Error| error.is_no_node() || is_unreadable(error);
    read_named(client, path, names.iter().cloned(), should_skip).await
}

/// Waits until the node at `path` is deleted, even if it is then created again.
///
/// `on_wait` runs once the node is known to exist. A missing node is never watched, because
/// removing that watch would take another request.
async fn wait_deleted(
    client: &Client,
    path: ZPath<'_>,
    on_wait: impl Fn(),
) -> Result<(), AttemptError> {
    let mut first_czxid = None;
    loop {
        let (node, changed) = match client.get_data(path).watch().send().await {
            Ok(read) => read,
            Err(error) if error.is_no_node() => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        // A node that was replaced while the client was disconnected causes no deletion event.
        let original_czxid = *first_czxid.get_or_insert(node.stat.czxid);
        if node.stat.czxid > original_czxid {
            return Ok(());
        }
        on_wait();
        if wait_for_event(client, changed).await? == EventKind::Deleted {
            return Ok(());
        }
    }
}

/// Returns `true` if the multi is known to have committed.
///
/// Returns `false` if the multi conflicted with a concurrent change or failed with a retryable
/// error, such as a lost reply. In that case, the caller must read the nodes again.
fn check_committed<T>(committed: Result<T, MultiError>) -> Result<bool, AttemptError> {
    let Err(error) = committed else {
        return Ok(true);
    };
    let error = error.error().clone();
    let is_conflict = error.is_no_node()
        || error.is_node_exists()
        || error.is_bad_version()
        || error.is_not_empty();
    if is_conflict {
        return Ok(false);
    }
    match AttemptError::from(error) {
        AttemptError::Request(error) if error.is_temporary() => Ok(false),
        error => Err(error),
    }
}
