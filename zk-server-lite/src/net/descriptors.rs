//! Reserves file descriptors for the server's own use, so that connections cannot exhaust them.
//!
//! This is necessary because a failure to open the next log file is fatal.
//!
//! The highest descriptor numbers below the process limit are reserved. The OS always allocates the
//! lowest free number. If a new descriptor falls in the reserved range, all unreserved descriptors
//! must therefore be in use, either by connections or by the application that embeds the server.

use socket2::SockRef;

use crate::sys;

/// The number of file descriptors reserved for the server's own use.
///
/// This is several times the number needed for log files, snapshots, directory fsyncs and purging.
const RESERVED_FDS: u64 = 32;

/// The process's file descriptor limit and the number of descriptors reserved for the server's own
/// use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FdLimit {
    pub(super) total: u64,
    pub(super) reserved: u64,
}

impl FdLimit {
    /// Reads the process's current file descriptor limit.
    ///
    /// The application that embeds the server may change the limit at any time.
    pub(crate) fn current() -> Self {
        // If the limit cannot be read, assume there is none. `has_free_fd` still detects when the
        // process runs out of descriptors.
        Self::new(sys::fd_limit().unwrap_or(u64::MAX))
    }

    fn new(total: u64) -> Self {
        Self {
            total,
            // With a low limit, leave most descriptors for clients.
            reserved: RESERVED_FDS.min(total / 4),
        }
    }

    /// Returns whether a descriptor is available for a new connection.
    pub(crate) fn has_free_fd(self, probe: SockRef<'_>) -> bool {
        sys::has_free_fd_below(self.total - self.reserved, &probe)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_never_exceeds_a_quarter_of_the_fd_limit() {
        for (total, reserved) in [(200, 32), (40, 10), (u64::MAX, 32), (0, 0)] {
            assert_eq!(FdLimit::new(total), FdLimit { total, reserved });
        }
    }
}
