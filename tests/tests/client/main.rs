//! Tests of `zk-client`: operations, watches and sessions, with and without faults.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod chaos;
mod compatibility;
mod config;
mod error_messages;
mod exit;
mod faults;
mod gzip;
mod hosts;
mod limits;
mod ops;
mod ops_cancel;
mod ops_create;
mod ops_data;
mod ops_futures;
mod ops_watch;
mod paused_time;
mod proxy;
mod rules;
mod security;
mod session;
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
mod session_tls;
mod session_unreachable;
mod support;
mod watch_kinds;
mod watches;
