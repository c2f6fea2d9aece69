//! The machine that runs the benchmarks: its idle states and its process statistics.

pub(crate) mod awake;
pub(crate) mod procfs;
