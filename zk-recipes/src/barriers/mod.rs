//! Barriers: many clients go on at the same time.

mod barrier;
mod cyclic_barrier;
mod cyclic_member;
mod cyclic_rules;
mod double_barrier;

use zk_client::{Client, ErrorCode, MultiError};

use crate::kit::attempt_error::AttemptError;
use crate::kit::connection::{ConnectionMonitor, ConnectionState};

pub use barrier::DistributedBarrier;
pub use cyclic_barrier::{CyclicBarrier, CyclicBarrierBuilder};
pub use cyclic_member::{CyclicMember, PassedGeneration};
pub use double_barrier::{DistributedDoubleBarrier, DoubleBarrierGuard};

const NO_MEMBERS_MESSAGE: &str = "a barrier is for one member at least";

/// Whether a transaction was done; false if the nodes are not as they were, or if the answer was lost. Then they have to be read again.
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

/// Whether another attempt helps. After the answer of a server that takes no writes, waits for another server: to be cut off with a server
/// is to be cut off.
async fn should_retry(client: &Client, attempt_error: &AttemptError) -> bool {
    let AttemptError::Request(error) = attempt_error else {
        return false;
    };
    if error.code() == Some(ErrorCode::NOT_READ_ONLY) {
        return ConnectionMonitor::new(client).wait_connected().await != ConnectionState::Closed;
    }
    error.is_transient()
}
