//! Tests of `zk-client`: operations, watches and sessions, with and without faults.
//!
//! The modules outside [`simulated`] run on the server that `ZK_TEST_SERVER` selects.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod blocking;
mod chaos;
mod compatibility;
mod ephemerals;
mod error_messages;
mod exit;
mod faults;
mod gzip;
mod limits;
mod ops;
mod proxy;
mod rules;
mod session;
mod simulated;
mod support;
mod threads;
mod watch_kinds;
mod watches;
