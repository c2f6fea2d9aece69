//! Service discovery.

mod basics;
mod faults;
mod simulated_tower;
