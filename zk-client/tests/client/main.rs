//! A client of the fake server, through its public interface: `ops_*` is about operations, `session_*` about the session under
//! them. One program, since each is linked with the whole client.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod ops_cancel;
mod ops_create;
mod ops_data;
mod ops_watch;
mod session_backoff;
mod session_close;
mod session_dedicated_thread;
mod session_faults;
mod session_hosts;
mod session_logs;
mod session_pause;
mod session_runtime;
mod session_teardown;
#[cfg(feature = "rustls")]
mod session_tls;
mod session_unreachable;
mod support;
