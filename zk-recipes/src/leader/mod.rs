//! Leader election. A [`LeaderLatch`] leads until it is closed; a [`LeaderSelector`] leads for as long as its work takes.
//! A [`LeaderObserver`] takes no part.
//!
//! The first two stand on a [`candidate`], which queues and says what came of it. What a candidate does after each thing that it learns, and
//! what its followers are told, is decided in [`state`], without a client. Who leads next can be chosen: see [`succession`].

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
