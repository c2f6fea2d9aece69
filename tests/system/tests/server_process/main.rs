//! Tests of the server that need the client or the `zk-server` binary.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod golden;
#[cfg(unix)]
mod open_file_limit;
mod peak_memory;
mod prometheus;
mod security;
mod startup;
