//! Measures the engine's work, so that no thread holds its lock for long.
//!
//! All clients wait while the lock is held. A loop over requests, transactions, events or nodes therefore ends when its
//! [`Budget`] is used up, and the rest is done later. Steps are counted, not time, so that the engine needs no clock and
//! tests are exact. One large step, such as a list of a million children, can exceed the budget.

/// Work done since the engine began. Counted always: it costs two additions a step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// Steps of a microsecond at most: a request, an operation of a transaction, a node it touches, an event sent.
    pub items: u64,
    /// Bytes read from requests and written to replies and events.
    pub bytes: u64,
}

impl Work {
    /// What was done since `earlier`.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Self {
        Self {
            items: self.items - earlier.items,
            bytes: self.bytes - earlier.bytes,
        }
    }

    /// One of `count` equal parts, in which something can be done.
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

    /// Counts a look for one of `ids` identities in an access list. Lists may have tens of thousands of entries.
    pub(crate) const fn add_acl_check(&mut self, entries: usize, ids: usize) {
        // An entry with an address costs several others.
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

/// Items above which one request is refused. A multi of some bytes for each operation may have each look through a list that
/// took a megabyte to write, and no request is cut in pieces.
pub(crate) const MAX_WORK_ITEMS_PER_REQUEST: u64 = 100_000;

/// How much may be done in one piece: it is spent when the engine's [`Work`] has grown by so much, in items or in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    end: Work,
}

impl Budget {
    /// What a piece may cost: about a millisecond.
    pub const DEFAULT_LIMIT: Work = Work {
        items: 1000,
        bytes: 1 << 20,
    };

    /// Begins a piece when the engine has done `work`.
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

    /// Whether a piece ends here, the engine having done `work`.
    #[must_use]
    pub const fn is_spent(self, work: Work) -> bool {
        work.items >= self.end.items || work.bytes >= self.end.bytes
    }
}
