//! The [`Epoch`] type.

use std::fmt;

use zk_proto::Zxid;

/// The number of a leader's term. It forms the high 32 bits of every zxid that the leader assigns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Epoch(pub u32);

impl Epoch {
    /// The highest valid epoch. Later epochs would make zxids negative.
    pub const MAX: Self = Self(i32::MAX.cast_unsigned());

    /// How many epochs are skipped when the history may have gone back (L6).
    ///
    /// The lost history may have had more elections than the files show. Its zxids live on as
    /// fencing tokens, and as the last zxid that each client has seen.
    pub const ROLLBACK_SKIP: u32 = 1000;

    /// Returns the first epoch in which a history can continue if it was rolled back to this one.
    #[must_use]
    pub fn after_rollback(self) -> Self {
        Self(self.0.saturating_add(Self::ROLLBACK_SKIP))
    }

    /// Returns the epoch of `zxid`.
    #[must_use]
    pub fn of(zxid: Zxid) -> Self {
        Self(zxid.epoch())
    }

    /// Returns the zxid in this epoch that has the given counter.
    ///
    /// No transaction has counter 0. Packets use that zxid to carry the epoch itself.
    #[must_use]
    pub fn zxid(self, counter: u32) -> Zxid {
        Zxid::new(self.0, counter)
    }

    /// Returns the epoch that follows this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl From<Epoch> for i64 {
    fn from(epoch: Epoch) -> Self {
        epoch.0.into()
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
