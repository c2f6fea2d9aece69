//! Work accounting that bounds how long a thread holds the engine lock.
//!
//! All clients wait while the lock is held, so loops over requests, transactions, events or nodes
//! stop when their [`Budget`] is spent and defer the rest. Work is measured in steps instead of
//! time, which keeps the engine free of clocks and makes tests deterministic. A single large step,
//! such as listing a million children, can exceed the budget.

/// An amount of work done by the engine.
///
/// The engine always tracks its work. The overhead is only two integer additions per step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// The number of work items. Each item takes about a microsecond or less.
    ///
    /// Each request, transaction operation, modified node and delivered watch event counts as one
    /// item.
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

    /// Returns this amount of work divided by `count`.
    ///
    /// The result is at least one item and one byte, so that the engine can always make progress.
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

    /// Adds the cost of an ACL check, given the number of ACL entries and client identities.
    ///
    /// This cost can be significant, because an ACL can have tens of thousands of entries.
    pub(crate) const fn add_acl_check(&mut self, entries: usize, ids: usize) {
        // The extra 8 accounts for `ip` entries, which are several times slower to check.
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

/// The maximum number of work items per request. Requests that exceed this limit are rejected.
///
/// A request cannot be split across batches, so its cost must be bounded. Without a limit, a single
/// multi could scan a megabyte-sized ACL once for each of its operations.
pub(crate) const MAX_WORK_ITEMS_PER_REQUEST: u64 = 100_000;

/// A limit on the amount of work that the engine does in one batch.
///
/// A budget limits both the number of [`Work`] items and the number of bytes. It is exhausted as
/// soon as either limit is reached.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    end: Work,
}

impl Budget {
    /// The default work limit for one batch, roughly equivalent to one millisecond of processing.
    pub const DEFAULT_LIMIT: Work = Work {
        items: 1000,
        bytes: 1 << 20,
    };

    /// Creates a budget with the default limit.
    ///
    /// `work` is the total amount of work that the engine has done so far.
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

    /// Returns whether the budget is exhausted.
    ///
    /// `work` is the total amount of work that the engine has done so far.
    #[must_use]
    pub const fn is_spent(self, work: Work) -> bool {
        work.items >= self.end.items || work.bytes >= self.end.bytes
    }
}
