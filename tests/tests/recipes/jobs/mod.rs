//! Tests of scheduled jobs.

mod basics;
