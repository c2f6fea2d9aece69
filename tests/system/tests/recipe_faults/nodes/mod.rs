//! Persistent nodes and groups.

mod faults;
mod simulated;
