//! Deterministic simulation of an ensemble.
//!
//! The real server code runs on a single thread in simulated time, with simulated disks, network
//! and clients. One seed drives every random choice, so any run can be replayed exactly.
//!
//! [`World`] holds the members and the network, and [`clients`] generates load on it; a `Scenario`
//! combines the two. [`checks`] verifies invariants over the members' writes and the clients'
//! replies. A [`Recorder`] feeds events to the checkers and optionally produces a readable trace.

pub mod bugs;
pub mod checks;
pub mod clients;
pub mod crash_points;
pub mod damage;
pub mod disk_loss;
pub mod liveness;
mod member;
pub mod mistakes;
pub mod reconfig;
mod recorder;
#[cfg(test)]
mod regressions;
pub mod role_changes;
pub mod rollout;
pub mod run;
mod scenario;
mod tamper;
mod trace;
mod tree_checks;
mod world;

use zk_proto::quorum::ServerId;

pub use recorder::Recorder;
pub use tree_checks::Checks;
pub use world::{ClientConnId, Interruption, World};

/// The data directory on each member's disk.
const DATA_DIR: &str = "/data";

fn index_of(id: ServerId) -> usize {
    usize::try_from(id.0 - 1).expect("server ids start at 1")
}
