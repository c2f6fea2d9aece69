//! The benchmarks behind the subcommands.
//!
//! [`server`] measures servers, [`sdk`] measures client libraries and recipes, and [`shells`]
//! compares `zk` with `zkCli.sh`. [`warm_up`] waits for throughput to stabilize.

pub(crate) mod sdk;
pub(crate) mod server;
pub(crate) mod shells;
pub(crate) mod warm_up;
