//! Barriers.

mod basics;
mod cyclic;
mod faults;
mod simulated;
