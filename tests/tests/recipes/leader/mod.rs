//! Leader election.

mod faults;
mod hand_over;
mod helpers;
mod latch;
mod observer;
mod selector;
mod simulated;
mod simulated_chaos;
