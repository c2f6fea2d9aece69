//! Tests of partition assignment.

mod simulated;
mod simulated_deploys;
