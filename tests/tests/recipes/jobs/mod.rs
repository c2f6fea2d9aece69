//! Tests of scheduled jobs.

mod basics;
pub(crate) mod helpers;
mod simulated;
mod simulated_chaos;
mod simulated_control;
mod simulated_deploys;
