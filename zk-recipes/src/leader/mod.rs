//! Leader election recipes.
//!
//! A [`LeaderLatch`] holds leadership until it is closed. A [`LeaderSelector`] holds leadership
//! only while it runs a task. A [`LeaderObserver`] tracks the leader without participating in the
//! election.
//!
//! The latch and the selector are both built on a [`candidate`], which joins the election queue and
//! publishes its state. [`state`] implements the state transitions and subscriber notifications,
//! and performs no I/O. [`succession`] implements leadership transfer.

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
