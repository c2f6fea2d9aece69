//! Persistent nodes and groups.

mod faults;
mod group;
mod persistent;
mod simulated;
