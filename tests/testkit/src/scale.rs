//! Workload scaling for long-running tests.

/// Returns `full` if `ZK_TEST_FULL` is set, and `quick` otherwise. The scheduled `full` CI step
/// sets this variable.
///
/// Use this to scale iteration counts, data sizes and simulated durations. Do not use it for
/// timeouts.
#[must_use]
pub fn scaled<T>(quick: T, full: T) -> T {
    match std::env::var_os("ZK_TEST_FULL") {
        Some(_) => full,
        None => quick,
    }
}
