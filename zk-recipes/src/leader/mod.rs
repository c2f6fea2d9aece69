//! Leader election recipes.
//!
//! A [`LeaderLatch`] holds leadership until it is closed, and a [`LeaderSelector`] holds it while
//! its work runs. A [`LeaderObserver`] tracks the leader without participating.
//!
//! The latch and the selector are both built on a [`candidate`], which joins the election queue and
//! publishes its state. The state transitions and subscriber notifications are implemented without
//! I/O in [`state`]. Leadership transfer is in [`succession`].

mod candidate;
mod latch;
mod observer;
mod selector;
mod state;
mod succession;

pub use candidate::LeaderStateChanges;
pub use latch::{LeaderLatch, LeaderLatchBuilder};
pub use observer::{LeaderChanges, LeaderObserver};
pub use selector::{LeaderSelector, LeaderSelectorBuilder};
pub use state::LeaderState;
