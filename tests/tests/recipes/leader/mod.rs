//! Leader election.

mod faults;
mod hand_over;
mod latch;
mod selector;
mod simulated;
mod simulated_chaos;
