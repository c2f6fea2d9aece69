//! Helpers that wait for a condition or a future, with a deadline.
//!
//! Tests should use these instead of sleeping. On timeout, each helper panics with a description of
//! what it was waiting for.

use std::future::Future;
use std::time::{Duration, Instant};

/// The default timeout for waits in tests.
///
/// This is long enough even for a heavily loaded two-core machine, so a timeout indicates a real
/// test failure.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Blocks until `condition` returns `true`.
///
/// # Panics
/// If the condition is not met within [`WAIT_TIMEOUT`]. The panic message includes `what`.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "condition not met within {WAIT_TIMEOUT:?}: {what}"
        );
        sleep_poll_interval();
    }
}

/// Polls `condition` until it returns `Some`, and returns the value. Uses tokio's clock.
///
/// # Panics
/// If the condition is not met within `timeout`. The panic message includes `what`.
///
/// # Cancellation
/// Cancel safe if `condition` is cancel safe.
pub async fn eventually<T, F: Future<Output = Option<T>>>(
    what: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> F,
) -> T {
    let deadline = tokio::time::Instant::now() + timeout;
    loop {
        if let Some(value) = condition().await {
            return value;
        }
        assert!(
            tokio::time::Instant::now() < deadline,
            "condition not met within {timeout:?}: {what}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Calls `sample` repeatedly until its result stays the same for 20 consecutive polls, and returns
/// that result.
///
/// Use this to wait for in-flight activity to settle.
///
/// # Panics
/// If the value is still changing after [`WAIT_TIMEOUT`]. The panic message includes `what`.
///
/// # Cancellation
/// Cancel safe if `sample` is cancel safe.
pub async fn wait_stable<T: PartialEq>(what: &str, mut sample: impl AsyncFnMut() -> T) -> T {
    const STABLE_SAMPLES: usize = 20;
    let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
    let (mut last, mut unchanged) = (sample().await, 0);
    while unchanged < STABLE_SAMPLES {
        assert!(
            tokio::time::Instant::now() < deadline,
            "value did not stabilize within {WAIT_TIMEOUT:?}: {what}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
        let current = sample().await;
        unchanged = if current == last { unchanged + 1 } else { 0 };
        last = current;
    }
    last
}

/// Awaits `future` with a timeout of [`WAIT_TIMEOUT`]. Uses tokio's clock.
///
/// # Panics
/// If the timeout elapses.
///
/// # Cancellation
/// Canceling this call also drops `future`.
pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(WAIT_TIMEOUT, future).await {
        Ok(output) => output,
        Err(_) => panic!("future did not complete within {WAIT_TIMEOUT:?}"),
    }
}

/// Runs `work` on tokio's blocking pool, so that it does not stall the runtime.
///
/// # Panics
/// If `work` panics.
///
/// # Cancellation
/// `work` keeps running even if the future is dropped.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work)
        .await
        .expect("blocking task panicked")
}

#[expect(
    clippy::disallowed_methods,
    reason = "this sleep is the interval of a polling loop that has a deadline"
)]
pub(crate) fn sleep_poll_interval() {
    std::thread::sleep(POLL_INTERVAL);
}
