//! Tests of scheduled jobs.

mod basics;
mod helpers;
mod simulated;
mod simulated_chaos;
