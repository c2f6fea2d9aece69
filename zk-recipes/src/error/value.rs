//! Errors that are specific to shared values and counters.

/// A failure that is specific to shared values and counters. See
/// [`ErrorKind::Value`](crate::error::ErrorKind::Value).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ValueError {
    /// The node of a [`SharedCount`](crate::shared::SharedCount) or
    /// [`DistributedAtomicLong`](crate::atomic::DistributedAtomicLong) has too few bytes to decode
    /// as a number.
    #[error(
        "invalid counter: expected {needed} bytes, found {bytes}; overwrite it with set(), or \
         choose another path"
    )]
    #[non_exhaustive]
    InvalidCounter {
        /// The length of the node's data, in bytes.
        bytes: usize,
        /// The size of the counter's integer type, in bytes.
        needed: usize,
    },
    /// The result would overflow the counter's integer type. The counter is unchanged.
    #[error(
        "the counter would overflow and was not changed; use try_update() to handle overflow \
         yourself"
    )]
    OutOfRange,
    /// The node's version has wrapped around to -1 after 2^32 - 1 writes.
    ///
    /// The server treats -1 as "any version", so a conditional write could overwrite another
    /// client's update. The write was not sent. An unconditional write advances the version and
    /// clears this error.
    #[error(
        "conditional write not sent: the node's version has wrapped to -1, which matches any \
         version; call set() once while no other client writes, then read the value again"
    )]
    VersionWrapped,
}
