//! Tests of partition assignment.

mod basics;
