//! Tests that run an embedded server and exercise it over raw connections.
//!
//! Tests that measure process-wide resource usage are in the `exhaustion` target.

#![allow(clippy::unwrap_used, reason = "tests may panic on failure")]

mod basics;
mod config;
mod disk_faults;
mod failing_disk;
mod four_letter_words;
mod hostile;
mod metrics;
mod port;
mod purge;
mod restart;
mod security;
