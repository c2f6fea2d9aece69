//! Integration tests of the client's public API against the fake server.
//!
//! The `ops_*` modules cover operations, and the `session_*` modules cover session management. They
//! share one test binary so that the client is linked only once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod config;
mod ops_cancel;
mod ops_create;
mod ops_data;
mod ops_futures;
mod ops_watch;
mod session_backoff;
mod session_close;
mod session_dedicated_thread;
mod session_faults;
mod session_hosts;
mod session_logs;
mod session_monitoring;
mod session_pause;
mod session_runtime;
mod session_teardown;
#[cfg(feature = "rustls")]
mod session_tls;
mod session_unreachable;
mod support;
