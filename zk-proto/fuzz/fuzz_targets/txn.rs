//! Fuzz target for the `txn` entry point in `tests/support/entry_points.rs`.
#![no_main]

#[path = "../../tests/support/entry_points.rs"]
#[allow(dead_code, reason = "each fuzz target uses only one entry point")]
mod entry_points;

libfuzzer_sys::fuzz_target!(|data: &[u8]| entry_points::txn(data));
