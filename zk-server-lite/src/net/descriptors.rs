//! Reserves some open files for the server itself, because a log that cannot open its next file ends the server.
//!
//! The system always gives the lowest free file number. A new number within the reserve therefore means that all lower ones
//! are in use, whether by connections or by the program that embeds the server.

use std::os::fd::{AsFd, AsRawFd};

use rlimit::Resource;

/// Kept for log files, snapshots, directories that are forced, and a purge, each several times over.
const RESERVED_FDS: u64 = 32;

/// How many descriptors this process may have, and how many of them are not for connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FdLimit {
    pub(super) total: u64,
    pub(super) reserved: u64,
}

impl FdLimit {
    /// As it is now: the program that embeds the server may change it.
    pub(crate) fn current() -> Self {
        // A system that does not say it shows it when it gives no more.
        let (soft, _) = Resource::NOFILE
            .get()
            .unwrap_or((rlimit::INFINITY, rlimit::INFINITY));
        Self::new(soft)
    }

    fn new(total: u64) -> Self {
        Self {
            total,
            // Where there are few, some are left for clients.
            reserved: RESERVED_FDS.min(total / 4),
        }
    }

    fn allows(self, fd: u64) -> bool {
        fd < self.total - self.reserved
    }

    /// Whether the next descriptor is one for a connection. Asks the system for one, by copying `probe`, and gives it back.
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
    fn highest_fds_are_reserved_up_to_quarter_of_limit() {
        let limit = FdLimit::new(200);
        assert!(limit.allows(167) && !limit.allows(168));
        let low_limit = FdLimit::new(40);
        assert!(low_limit.allows(29) && !low_limit.allows(30));
        assert!(FdLimit::new(rlimit::INFINITY).allows(1 << 40));
        assert!(!FdLimit::new(0).allows(0));
    }
}
