//! Leader election.

mod latch;
mod observer;
mod selector;
