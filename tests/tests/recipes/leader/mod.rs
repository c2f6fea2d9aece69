//! Leader election.

mod faults;
mod helpers;
mod latch;
mod observer;
mod selector;
mod simulated;
mod simulated_chaos;
