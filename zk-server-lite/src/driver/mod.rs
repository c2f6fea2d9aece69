//! The I/O driver, which connects the engine to threads, clocks and files.
//!
//! The engine (`pipeline`) is a state machine that performs no I/O. The driver keeps it behind a
//! lock, feeds it events and acts on its output by sending replies, logging transactions and
//! closing connections.
//!
//! A thread with input for the engine takes the lock once, delivers all of its input and collects
//! the output. It writes to sockets only after releasing the lock. The poller delivers requests,
//! the log thread reports durable transactions, and the ticker advances time. No lock is held
//! across an `await`, and system calls are made under the engine lock only with `forceSync=no`.

pub(crate) mod backlog;
pub(crate) mod clock;
pub(crate) mod conn_handle;
pub(crate) mod disconnect_reason;
pub(crate) mod disk;
pub(crate) mod journal;
pub(crate) mod log_rate_limiter;
pub(crate) mod open;
pub(crate) mod paused_time;
pub(crate) mod poll_waker;
pub(crate) mod purge;
pub(crate) mod rows;
pub(crate) mod shared;
pub(crate) mod shutdown;
pub(crate) mod snapshot_policy;
pub(crate) mod snapshotter;
pub(crate) mod ticker;
