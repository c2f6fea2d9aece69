//! Service discovery.

mod faults;
mod simulated_tower;
