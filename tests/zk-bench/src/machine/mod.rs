//! The machine that runs the benchmarks: its fsync latency, its idle states and its process
//! statistics.

pub(crate) mod awake;
pub(crate) mod fsync;
pub(crate) mod procfs;
