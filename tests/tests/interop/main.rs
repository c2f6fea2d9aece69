//! Java programs and this project together, on both servers: Curator on the same nodes, Apache ZooKeeper on the same data
//! directory.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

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
