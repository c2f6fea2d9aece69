//! Waits for a condition, or for a future, with a deadline. Tests wait for real events in no other way.
//!
//! When the time is up, each function panics and says what did not happen.

use std::future::Future;
use std::time::{Duration, Instant};

/// Long enough for a loaded two-core machine; a test that needs all of it has failed.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a condition is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Blocks until `condition` holds.
///
/// # Panics
/// When it does not within [`WAIT_TIMEOUT`], naming `what`.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "not within {WAIT_TIMEOUT:?}: {what}"
        );
        sleep_poll_interval();
    }
}

/// Waits until `condition` yields a value, on the runtime's clock.
///
/// # Panics
/// When it does not within `timeout`, naming `what`.
///
/// # Cancellation
/// Nothing is held between two looks at the condition.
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
            "not within {timeout:?}: {what}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Looks until the value has been the same twenty times in a row, and returns it: what was under way has come to rest.
///
/// # Panics
/// When it goes on changing for [`WAIT_TIMEOUT`], naming `what`.
///
/// # Cancellation
/// Nothing is held between two looks.
pub async fn wait_stable<T: PartialEq>(what: &str, mut sample: impl AsyncFnMut() -> T) -> T {
    const STABLE_SAMPLES: usize = 20;
    let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
    let (mut last, mut unchanged) = (sample().await, 0);
    while unchanged < STABLE_SAMPLES {
        assert!(
            tokio::time::Instant::now() < deadline,
            "not the same for a while within {WAIT_TIMEOUT:?}: {what}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
        let current = sample().await;
        unchanged = if current == last { unchanged + 1 } else { 0 };
        last = current;
    }
    last
}

/// The output of `future`, on the runtime's clock.
///
/// # Panics
/// When it is not ready within [`WAIT_TIMEOUT`].
///
/// # Cancellation
/// `future` is dropped.
pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(WAIT_TIMEOUT, future).await {
        Ok(output) => output,
        Err(_) => panic!("a future is not ready within {WAIT_TIMEOUT:?}"),
    }
}

/// Runs work that blocks on a thread of its own, while the runtime goes on.
///
/// # Panics
/// When the work does.
///
/// # Cancellation
/// The work goes on.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work)
        .await
        .expect("the work does not panic")
}

/// Gives up the processor between two looks at a condition.
#[expect(
    clippy::disallowed_methods,
    reason = "the pause between two looks at a condition that has a deadline"
)]
pub(crate) fn sleep_poll_interval() {
    std::thread::sleep(POLL_INTERVAL);
}
