//! The I/O driver, which provides the threads, clocks and file access needed to run the engine.
//!
//! The engine (`engine`) is a state machine that performs no I/O. The driver keeps it behind a
//! lock, feeds it events and acts on its output by sending replies, logging transactions and
//! closing connections.
//!
//! The engine has three main sources of input. The poller thread delivers requests, the log thread
//! reports which transactions are durable, and the ticker task advances time. Each source takes the
//! lock once, delivers all of its input and collects the output. Socket writes happen only after
//! the lock is released.
//!
//! No lock is held across an `await`. No system calls are made while the engine lock is held,
//! unless `forceSync=no` is set.

pub(crate) mod backlog;
pub(crate) mod clock;
pub(crate) mod closed_port;
pub(crate) mod conn_handle;
pub(crate) mod disconnect_reason;
pub(crate) mod disk_watchdog;
pub(crate) mod handshake;
pub(crate) mod hooks;
pub(crate) mod inbox;
pub(crate) mod log_rate_limiter;
pub(crate) mod log_thread;
pub(crate) mod log_writer;
pub(crate) mod login_throttle;
pub(crate) mod maintenance;
pub(crate) mod metrics;
pub(crate) mod peer_thread;
pub(crate) mod poll_waker;
pub(crate) mod quorum_peer;
pub(crate) mod rows;
pub(crate) mod shared;
pub(crate) mod shutdown;
pub(crate) mod start_error;
pub(crate) mod ticker;
#[cfg_attr(not(feature = "tls"), path = "tls_disabled.rs")]
pub(crate) mod tls;
pub(crate) mod transport;
