//! Fuzz target for the `store` entry point in zk-auth's `entry_points.rs`.
#![no_main]

#[path = "../../../zk-auth/tests/auth/entry_points.rs"]
#[allow(dead_code, reason = "each fuzz target uses only one entry point")]
mod entry_points;

libfuzzer_sys::fuzz_target!(|data: &[u8]| entry_points::store(data));
