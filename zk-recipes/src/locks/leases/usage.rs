//! What a listing of a semaphore allows a call to do. This module performs no I/O.

use crate::contender::order::{LEASE_NAME, split_name};

/// A semaphore's nodes at one time, and its limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    /// The number of lease nodes, including those that have not been granted.
    pub(super) taken: u32,
    /// The number of clients that hold the internal mutex or wait for it.
    pub(super) waiters: u32,
    pub(super) limit: i64,
}

impl Usage {
    fn free(self) -> i64 {
        self.limit - i64::from(self.taken)
    }

    pub(super) fn has_free_leases(self, requested: u32) -> bool {
        self.free() >= i64::from(requested)
    }

    /// Returns whether a lease would remain if every waiter took one.
    ///
    /// Only then may a call skip the mutex. Otherwise holders would retake their leases, and the
    /// waiters would starve.
    pub(super) fn has_spare_lease(self) -> bool {
        self.free() > i64::from(self.waiters)
    }

    /// Returns whether a call for `requested` leases can never be granted, but blocks calls that
    /// could be. At a limit of zero, it blocks none.
    pub(super) fn allows_only_fewer_than(self, requested: u32) -> bool {
        (1..i64::from(requested)).contains(&self.limit)
    }

    /// Returns whether the lease nodes are within the limit, apart from `ignored` of them.
    pub(super) fn fits_without(self, ignored: u32) -> bool {
        self.free() + i64::from(ignored) >= 0
    }
}

/// Counts the lease nodes among `names` that are known to be newer than `own`.
///
/// Once the sequence counter has overflowed, the names do not show which node is newer.
pub(super) fn count_newer(names: &[String], own: &str) -> u32 {
    let number = |name| {
        let (_, sequence) = split_name(name, LEASE_NAME)?;
        sequence.is_ordered().then(|| sequence.number())
    };
    let Some(own) = number(own) else {
        return 0;
    };
    let numbers = names.iter().filter_map(|name| number(name));
    let newer = numbers.filter(|other| *other > own).count();
    u32::try_from(newer).expect("a listing has fewer than 2^32 names")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_is_spare_only_if_more_are_free_than_clients_wait() {
        let usage = |taken, waiters| Usage {
            taken,
            waiters,
            limit: 5,
        };
        assert!(usage(4, 0).has_spare_lease() && usage(2, 2).has_spare_lease());
        assert!(!usage(5, 0).has_spare_lease() && !usage(3, 2).has_spare_lease());
        assert!(usage(3, 2).has_free_leases(2) && !usage(3, 0).has_free_leases(3));
        assert!(usage(7, 0).fits_without(2) && !usage(7, 0).fits_without(1));
    }

    #[test]
    fn only_ordered_numbers_show_that_a_node_is_newer() {
        let names = [
            "_c_b-lease-0000000007",
            "_c_a-lease-0000000008",
            "_c_c-lease-2147483646",
            "_c_d-lease-2147483647",
            "_c_e-lease--2147483648",
            "other-0000000009",
        ];
        let names = names.map(str::to_owned);
        let newer = names.each_ref().map(|own| count_newer(&names, own));
        assert_eq!(newer, [2, 1, 0, 0, 0, 0]);
    }
}
