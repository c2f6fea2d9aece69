//! Tests that run an embedded server and exercise it over raw connections.
//!
//! Tests run on a standalone server, a leader and a follower, unless they state why they cannot.
//! Tests that measure process-wide resource usage are in the `exhaustion` target.

#![allow(clippy::unwrap_used, reason = "tests may panic on failure")]

#[cfg(feature = "http")]
mod backup;
mod basics;
mod config;
mod disk_faults;
mod failing_disk;
#[path = "../common/fixture.rs"]
mod fixture;
mod four_letter_words;
mod hostile;
#[cfg(feature = "http")]
mod http;
mod metrics;
#[path = "../common/modes.rs"]
mod modes;
mod overload;
mod port;
mod purge;
mod restart;
mod security;
