//! Shares a low limit on open files among the tests that run in one process.

use std::cell::OnceCell;
use std::sync::{Condvar, Mutex, PoisonError};

/// The descriptors that are left for the test harness, and for tests that reserve none.
const HEADROOM: u64 = 64;

static RESERVED: Mutex<u64> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

struct Reservation(u64);

impl Drop for Reservation {
    fn drop(&mut self) {
        *RESERVED.lock().unwrap_or_else(PoisonError::into_inner) -= self.0;
        RELEASED.notify_all();
    }
}

/// Blocks until `count` file descriptors are available, and reserves them until this thread exits.
///
/// Call this on the test's own thread. Only the first call has an effect, so tests cannot deadlock.
pub fn reserve_fds(count: u64) {
    thread_local!(static HELD: OnceCell<Reservation> = const { OnceCell::new() });
    let reserve = || {
        let available = crate::sys::hard_fd_limit().saturating_sub(HEADROOM);
        let is_full = |reserved: &mut u64| *reserved > 0 && *reserved + count > available;
        let reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
        let reserved = RELEASED.wait_while(reserved, is_full);
        *reserved.unwrap_or_else(PoisonError::into_inner) += count;
        Reservation(count)
    };
    HELD.with(|held| {
        held.get_or_init(reserve);
    });
}
