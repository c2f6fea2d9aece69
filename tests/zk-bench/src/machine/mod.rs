//! The machine that runs the benchmarks: its raw performance, its idle states and its process
//! statistics.

pub(crate) mod awake;
pub(crate) mod limits;
pub(crate) mod procfs;
