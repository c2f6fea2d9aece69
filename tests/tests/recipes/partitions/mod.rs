//! Tests of partition assignment.

mod basics;
mod simulated;
