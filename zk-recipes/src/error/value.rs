//! Errors that are specific to shared values and counters.

use std::fmt;

/// A failure that is specific to shared values and counters. See
/// [`ErrorKind::Value`](crate::error::ErrorKind::Value).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValueError {
    /// The node of a [`SharedCount`](crate::shared::SharedCount) or
    /// [`DistributedAtomicLong`](crate::atomic::DistributedAtomicLong) has too few bytes to decode
    /// as a number.
    InvalidCounter {
        /// The length of the node's data, in bytes.
        bytes: usize,
        /// The size of the counter's integer type, in bytes.
        needed: usize,
    },
    /// The result would overflow the counter's integer type. The counter is unchanged.
    OutOfRange,
    /// The node's version has wrapped around to -1 after 2^32 - 1 writes.
    ///
    /// The server treats -1 as "any version", so a conditional write could overwrite another
    /// client's update. The write was not sent. An unconditional write advances the version and
    /// clears this error.
    VersionWrapped,
}

impl fmt::Display for ValueError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidCounter { bytes, needed } => write!(
                f,
                "invalid counter: expected {needed} bytes, found {bytes}; overwrite it with set(), \
                 or choose another path"
            ),
            Self::OutOfRange => write!(
                f,
                "the counter would overflow and was not changed; use try_update() to handle \
                 overflow yourself"
            ),
            Self::VersionWrapped => write!(
                f,
                "conditional write not sent: the node's version has wrapped to -1, which matches \
                 any version; call set() once, then read the value again"
            ),
        }
    }
}

impl std::error::Error for ValueError {}
