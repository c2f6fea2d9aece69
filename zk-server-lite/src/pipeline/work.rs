//! Work accounting that bounds how long a thread holds the engine lock.
//!
//! All clients wait while the lock is held, so loops over requests, transactions, events or nodes
//! stop when their [`Budget`] is spent and defer the rest. Work is measured in steps instead of
//! time, which keeps the engine free of clocks and makes tests deterministic. A single large step,
//! such as listing a million children, can exceed the budget.

/// An amount of work done by the engine.
///
/// Accounting is always enabled and costs two additions per step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// The number of steps, each taking at most about a microsecond.
    ///
    /// A step is a request, an operation in a transaction, a touched node or a sent watch event.
    pub items: u64,
    /// The number of bytes read from requests and written to replies and watch events.
    pub bytes: u64,
}

impl Work {
    /// Returns the work done since `earlier`.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Self {
        Self {
            items: self.items - earlier.items,
            bytes: self.bytes - earlier.bytes,
        }
    }

    /// Divides this amount into `count` equal shares and returns one share.
    ///
    /// A share has at least one item and one byte, which guarantees progress.
    pub(crate) fn divided_by(self, count: u64) -> Self {
        Self {
            items: (self.items / count).max(1),
            bytes: (self.bytes / count).max(1),
        }
    }

    pub(crate) const fn add(&mut self, items: usize, bytes: usize) {
        self.items += items as u64;
        self.bytes += bytes as u64;
    }

    /// Adds the cost of checking `ids` identities against an ACL with `entries` entries.
    ///
    /// An ACL can have tens of thousands of entries.
    pub(crate) const fn add_acl_check(&mut self, entries: usize, ids: usize) {
        // The constant 8 allows for `ip` entries, which are several times slower to check.
        self.items += (entries * (ids + 8) / 200) as u64;
    }
}

impl std::ops::Add for Work {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            items: self.items + other.items,
            bytes: self.bytes + other.bytes,
        }
    }
}

/// The maximum number of work items per request. A request that needs more is rejected.
///
/// A limit is needed because a request cannot be split across batches, and each small operation in
/// a multi can force a scan of a megabyte-sized ACL.
pub(crate) const MAX_WORK_ITEMS_PER_REQUEST: u64 = 100_000;

/// A limit on one batch of work.
///
/// The budget is spent once either the items or the bytes in the engine's [`Work`] total have
/// increased by their limit.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    end: Work,
}

impl Budget {
    /// The default limit per batch, which corresponds to about a millisecond.
    pub const DEFAULT_LIMIT: Work = Work {
        items: 1000,
        bytes: 1 << 20,
    };

    /// Creates a budget with the default limit, given the engine's current `work` total.
    #[must_use]
    pub const fn new(work: Work) -> Self {
        Self::with_limit(Self::DEFAULT_LIMIT, work)
    }

    pub(crate) const fn with_limit(limit: Work, work: Work) -> Self {
        Self {
            end: Work {
                items: work.items + limit.items,
                bytes: work.bytes + limit.bytes,
            },
        }
    }

    /// Returns whether the budget is spent, given the engine's current `work` total.
    #[must_use]
    pub const fn is_spent(self, work: Work) -> bool {
        work.items >= self.end.items || work.bytes >= self.end.bytes
    }
}
