//! The overload workload: calls arrive at a fixed rate, whether or not earlier ones have returned.
//!
//! `tests/zk-bench/java/CuratorLoad.java` makes the calls of [`call_with_timeout`] with a thread
//! for each, and a fair local lock in front of each session's mutex.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use zk_recipes::InterProcessMutex;

use crate::suites::sdk::load::GrantTracker;

const TIMEOUT: Duration = Duration::from_secs(1);
/// The duration of the work that an outer timeout can cancel.
const WORK: Duration = Duration::from_millis(10);

/// Starts a call every `interval` until the measurement period ends.
pub(crate) async fn run_service<F>(
    mutex: InterProcessMutex,
    interval: Duration,
    tracker: Arc<GrantTracker>,
    call: fn(InterProcessMutex, Arc<GrantTracker>) -> F,
) -> Result<(), String>
where
    F: Future<Output = Result<(), String>> + Send + 'static,
{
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
    Ok(())
}

/// Waits for the mutex until [`TIMEOUT`], and releases it immediately.
pub(crate) async fn call_with_timeout(
    mutex: InterProcessMutex,
    tracker: Arc<GrantTracker>,
) -> Result<(), String> {
    let guard = match mutex.acquire_timeout(TIMEOUT).await {
        Ok(guard) => guard,
        Err(error) if error.is_timed_out() => return Ok(()),
        Err(error) => return Err(error.to_string()),
    };
    tracker.on_grant(Instant::now(), guard.fencing_token().get())?;
    tracker.on_release();
    guard.release().await.map_err(|error| error.to_string())
}

/// Works under the mutex, and counts a grant only if that ends within [`TIMEOUT`].
pub(crate) async fn call_in_outer_timeout(
    mutex: InterProcessMutex,
    tracker: Arc<GrantTracker>,
) -> Result<(), String> {
    let call = mutex.with_lock(async |guard| {
        tokio::time::sleep(WORK).await;
        tracker.on_grant(Instant::now(), guard.fencing_token().get())?;
        tracker.on_release();
        Ok(())
    });
    match tokio::time::timeout(TIMEOUT, call).await {
        Ok(called) => called.map_err(|error| error.to_string())?,
        Err(_elapsed) => Ok(()),
    }
}
