//! Benchmarks for client libraries and recipes.
//!
//! * [`client`]: client libraries, against the null server.
//! * [`recipes`], [`overload`], [`elections`], [`queues`], [`caches`], [`scenarios`], [`curator`]:
//!   workloads for `zk-recipes`, and the comparison with Apache Curator.
//! * [`heartbeats`]: what idle lock holders cost the servers.

pub(crate) mod caches;
pub(crate) mod client;
pub(crate) mod curator;
pub(crate) mod elections;
pub(crate) mod heartbeats;
mod load;
mod overload;
pub(crate) mod queues;
pub(crate) mod recipes;
pub(crate) mod scenarios;
