//! Workload scaling for long-running tests.

/// Returns `full` if `ZK_TEST_FULL` is set, as in CI's `full` step, and `quick` otherwise.
///
/// Use it for round counts, data sizes and simulated durations, never for timeouts.
#[must_use]
pub fn scaled<T>(quick: T, full: T) -> T {
    match std::env::var_os("ZK_TEST_FULL") {
        Some(_) => full,
        None => quick,
    }
}
