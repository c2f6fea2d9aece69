//! Barriers.

mod faults;
mod simulated;
