//! Reserves file descriptors for the server's own use, so that connections cannot exhaust them.
//!
//! This is necessary because a failure to open the next log file is fatal.
//!
//! The highest descriptor numbers below the process limit are reserved. The OS always allocates the
//! lowest free number. If a new descriptor falls in the reserved range, all unreserved descriptors
//! must therefore be in use, either by connections or by the application that embeds the server.

use std::os::fd::{AsFd, AsRawFd};

use rlimit::Resource;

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
        let (soft, _) = Resource::NOFILE
            .get()
            .unwrap_or((rlimit::INFINITY, rlimit::INFINITY));
        Self::new(soft)
    }

    fn new(total: u64) -> Self {
        Self {
            total,
            // With a low limit, leave most descriptors for clients.
            reserved: RESERVED_FDS.min(total / 4),
        }
    }

    fn allows(self, fd: u64) -> bool {
        fd < self.total - self.reserved
    }

    /// Returns whether a descriptor is available for a new connection.
    ///
    /// Finds the next free descriptor by briefly duplicating `probe`.
    pub(crate) fn has_free_fd(self, probe: &impl AsFd) -> bool {
        probe
            .as_fd()
            .try_clone_to_owned()
            .ok()
            .and_then(|next| u64::try_from(next.as_raw_fd()).ok())
            .is_some_and(|next| self.allows(next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_never_exceeds_a_quarter_of_the_fd_limit() {
        let limit = FdLimit::new(200);
        assert!(limit.allows(167) && !limit.allows(168));
        let low_limit = FdLimit::new(40);
        assert!(low_limit.allows(29) && !low_limit.allows(30));
        assert!(FdLimit::new(rlimit::INFINITY).allows(1 << 40));
        assert!(!FdLimit::new(0).allows(0));
    }
}
