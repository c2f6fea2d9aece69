//! Barriers.

mod basics;
mod faults;
mod simulated;
