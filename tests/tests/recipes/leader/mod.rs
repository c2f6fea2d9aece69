//! Leader election.

mod faults;
mod latch;
mod observer;
mod selector;
mod simulated;
mod simulated_chaos;
