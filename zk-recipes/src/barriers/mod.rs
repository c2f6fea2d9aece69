//! Distributed barriers, which block a group of clients and release them together.

mod barrier;
mod cyclic_barrier;
mod cyclic_member;
mod cyclic_rules;
mod double_barrier;

use zk_client::{Client, ErrorCode, MultiError};

use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::connection::{ConnectionMonitor, ConnectionState};

pub use barrier::DistributedBarrier;
pub use cyclic_barrier::{CyclicBarrier, CyclicBarrierBuilder};
pub use cyclic_member::{CyclicMember, PassedGeneration};
pub use double_barrier::{DistributedDoubleBarrier, DoubleBarrierGuard};

const NO_MEMBERS_MESSAGE: &str = "a barrier requires at least one member";

/// Returns `true` if the multi is known to have committed.
///
/// Returns `false` if the multi conflicted with a concurrent change or failed with a retryable
/// error, such as a lost reply. In that case, the caller must read the nodes again.
async fn check_committed<T>(
    client: &Client,
    committed: Result<T, MultiError>,
) -> Result<bool, AttemptError> {
    let Err(error) = committed else {
        return Ok(true);
    };
    let error = error.error().clone();
    let is_not_empty = error.code() == Some(ErrorCode::NOT_EMPTY);
    if error.is_no_node() || error.is_node_exists() || error.is_bad_version() || is_not_empty {
        return Ok(false);
    }
    let attempt_error = AttemptError::from(error);
    if should_retry(client, &attempt_error).await {
        return Ok(false);
    }
    Err(attempt_error)
}

/// Returns `true` if the failed attempt should be retried.
///
/// `NotReadOnly` is treated like a connection loss, because a read-only server is partitioned from
/// the quorum. In that case, this function first waits until the client is connected to a writable
/// server.
async fn should_retry(client: &Client, attempt_error: &AttemptError) -> bool {
    let AttemptError::Request(error) = attempt_error else {
        return false;
    };
    if error.code() == Some(ErrorCode::NOT_READ_ONLY) {
        return ConnectionMonitor::new(client).wait_connected().await != ConnectionState::Closed;
    }
    error.is_transient()
}
