//! Leader election.

mod faults;
mod simulated;
mod simulated_chaos;
