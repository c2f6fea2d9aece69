//! Interoperability tests against Curator and Apache ZooKeeper.
//!
//! Curator and `zk-recipes` share znodes on both server implementations. Apache ZooKeeper and
//! `zk-server` share data directories and ensembles.

#![allow(
    clippy::unwrap_used,
    reason = "tests should panic at the point of failure"
)]

mod curator;
mod curator_caches;
mod curator_contention;
mod curator_elections;
mod curator_groups;
mod curator_nodes;
mod curator_queues;
mod curator_recipes;
mod curator_values;
mod disk;
mod members;
mod migration_guides;
