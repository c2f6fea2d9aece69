//! Tests of scheduled jobs.

mod simulated;
mod simulated_chaos;
mod simulated_control;
mod simulated_deploys;
