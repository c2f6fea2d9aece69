//! Tests of scheduled jobs.

mod basics;
mod simulated;
mod simulated_chaos;
mod simulated_control;
mod simulated_deploys;
