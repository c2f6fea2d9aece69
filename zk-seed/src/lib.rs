//! The random numbers and the wall clock of a seeded test.
//!
//! **Internal:** any release may change this crate's API.
//!
//! The client and the server do not depend on each other, so this crate is where both find out that
//! their thread runs a seeded test. Anywhere else, its functions return `None`, and the caller uses
//! the operating system's random numbers and clock. Only [`enter`] changes that: no environment
//! variable or setting can.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::match_bool))]

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

thread_local! {
    static CURRENT: RefCell<Option<Test>> = const { RefCell::new(None) };
}

struct Test {
    /// Not the thread's `fastrand` generator, which a test may reseed. UUIDs would then repeat.
    rng: fastrand::Rng,
    wall_clock: WallClock,
}

/// A function that returns the wall-clock time.
#[derive(Clone)]
pub struct WallClock(Arc<dyn Fn() -> SystemTime + Send + Sync>);

impl WallClock {
    /// Creates a clock that calls `now`.
    pub fn new(now: impl Fn() -> SystemTime + Send + Sync + 'static) -> Self {
        Self(Arc::new(now))
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(&self) -> SystemTime {
        (self.0)()
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WallClock").finish_non_exhaustive()
    }
}

/// Ends the seeded test when it is dropped, which must happen on the test's thread.
#[derive(Debug)]
#[must_use = "the seed applies only until the guard is dropped"]
pub struct Guard(());

impl Drop for Guard {
    fn drop(&mut self) {
        // This fails only if the thread is exiting, and has already dropped the test.
        let _ = CURRENT.try_with(RefCell::take);
    }
}

/// Starts a seeded test on this thread.
///
/// # Panics
///
/// Panics if the thread already runs one.
pub fn enter(seed: u64, wall_clock: WallClock) -> Guard {
    assert!(!is_active(), "this thread already runs a seeded test");
    let rng = fastrand::Rng::with_seed(seed);
    CURRENT.set(Some(Test { rng, wall_clock }));
    Guard(())
}

/// Returns whether this thread runs a seeded test.
#[must_use]
pub fn is_active() -> bool {
    with_test(|_| ()).is_some()
}

/// Returns the next number of this thread's seeded test.
#[must_use]
pub fn random() -> Option<u128> {
    with_test(|test| test.rng.u128(..))
}

/// Returns the wall clock of this thread's seeded test.
#[must_use]
pub fn wall_clock() -> Option<WallClock> {
    with_test(|test| test.wall_clock.clone())
}

fn with_test<T>(read: impl FnOnce(&mut Test) -> T) -> Option<T> {
    // The destructor of another thread-local may use a client after this one is gone.
    let result = CURRENT.try_with(|current| current.borrow_mut().as_mut().map(read));
    result.ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_applies_only_to_its_thread_and_until_the_guard_is_dropped() {
        assert_eq!(random(), None);
        let guard = enter(1, WallClock::new(|| SystemTime::UNIX_EPOCH));
        assert_eq!(wall_clock().unwrap().now(), SystemTime::UNIX_EPOCH);
        assert_ne!(random(), random());
        assert_eq!(std::thread::spawn(random).join().unwrap(), None);
        drop(guard);
        assert_eq!(random(), None);
        assert!(wall_clock().is_none());
    }
}
