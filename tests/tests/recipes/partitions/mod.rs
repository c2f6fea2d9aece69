//! Tests of partition assignment.

mod basics;
mod simulated;
mod simulated_deploys;
