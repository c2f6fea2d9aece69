//! The driver of the engine: everything that threads, clocks and files have to do with it.
//!
//! The engine (`pipeline`) only decides. This module keeps it behind a lock, tells it what has happened, and does what it
//! decides: it sends answers, writes transactions to the log, and closes connections.
//!
//! A thread that has something for the engine takes the lock once, tells the engine everything, collects what is to be done,
//! and releases the lock. Only then does it write to sockets. These threads are the poller (requests), the log thread
//! (transactions that are on the disk) and the ticker (time). No lock is held across an `await`. A system call is made under
//! the lock only with `forceSync=no`. `docs/threading.md` gives the reasons.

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
