//! The calls that differ between operating systems.

use std::time::Duration;

/// Returns the process's limit on open files if it has almost been reached.
///
/// A server in the same process may then be unable to accept a connection, which to the client
/// looks like an unresponsive server.
#[cfg(unix)]
pub(crate) fn exhausted_fd_limit() -> Option<u64> {
    use std::os::fd::{AsFd as _, AsRawFd as _};

    // `zk-server-lite` keeps this many descriptors for its data directory.
    const RESERVED_FDS_DIVISOR: u64 = 4;
    const MAX_RESERVED_FDS: u64 = 32;

    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current?;
    let margin = (limit / RESERVED_FDS_DIVISOR).min(MAX_RESERVED_FDS);
    // A new descriptor gets the lowest free number.
    let is_exhausted = match std::io::stderr().as_fd().try_clone_to_owned() {
        Ok(next) => u64::from(next.as_raw_fd().cast_unsigned()) >= limit - margin,
        Err(_) => true,
    };
    is_exhausted.then_some(limit)
}

#[cfg(not(unix))]
pub(crate) fn exhausted_fd_limit() -> Option<u64> {
    None
}

/// Reads a monotonic clock that keeps running while the machine is suspended.
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
pub(crate) fn time_since_boot() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    let clock = cfg_select! {
        target_vendor = "apple" => ClockId::Monotonic,
        _ => ClockId::Boottime,
    };
    clock_gettime(clock).try_into().unwrap_or_default()
}

/// Always returns zero, so that the client relies on `Instant` alone.
#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
pub(crate) fn time_since_boot() -> Duration {
    Duration::ZERO
}
