//! Benchmarks for servers.
//!
//! * [`compare`], [`lifecycle`]: the throughput, latency, startup time, memory use and recovery
//!   time of a standalone server.
//! * [`members`], [`member_join`], [`reconfig`]: ensembles, including how long a new member takes
//!   to join and a change pauses writes.
//! * [`snapshots`], [`data_files`]: snapshots and log growth under sustained writes.

pub(crate) mod compare;
mod data_files;
pub(crate) mod lifecycle;
mod member_join;
pub(crate) mod members;
mod reconfig;
pub(crate) mod snapshots;
