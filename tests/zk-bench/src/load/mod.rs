//! The load generator: its workloads, connections and wire format.

pub(crate) mod conn;
pub(crate) mod wire;
pub(crate) mod workload;
