//! The overload workload: calls arrive at a fixed rate, whether or not earlier ones have returned.
//!
//! Each call waits for its session's mutex until [`TIMEOUT`], and releases it immediately.
//! `tests/zk-bench/java/CuratorLoad.java` runs the same workload with a thread per call.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use zk_client::Client;
use zk_recipes::InterProcessMutex;

use crate::suites::sdk::load::GrantTracker;

const TIMEOUT: Duration = Duration::from_secs(1);

/// Starts a call every `interval` until the measurement period ends.
pub(crate) async fn run_service(
    client: Client,
    mutex: InterProcessMutex,
    interval: Duration,
    tracker: Arc<GrantTracker>,
) -> Result<(), String> {
    // The timer has a resolution of a millisecond, but makes up for missed ticks.
    let mut arrivals = tokio::time::interval(interval);
    let mut calls = JoinSet::new();
    while !tracker.is_finished() {
        tokio::select! {
            biased;
            Some(called) = calls.join_next() => called.map_err(|error| error.to_string())??,
            _ = arrivals.tick() => {
                calls.spawn(call(mutex.clone(), Arc::clone(&tracker)));
            }
        }
    }
    calls.shutdown().await;
    client.close().await.map_err(|error| error.to_string())
}

async fn call(mutex: InterProcessMutex, tracker: Arc<GrantTracker>) -> Result<(), String> {
    let guard = match mutex.acquire_timeout(TIMEOUT).await {
        Ok(guard) => guard,
        Err(error) if error.is_timed_out() => return Ok(()),
        Err(error) => return Err(error.to_string()),
    };
    tracker.on_grant(Instant::now(), guard.fencing_token().get())?;
    tracker.on_release();
    guard.release().await.map_err(|error| error.to_string())
}
