//! Scenarios for the system tests, which run whole ensembles, server processes and other programs.
//!
//! The tests are in `tests/system/tests`, beside those of the recipes under faults. A plain
//! `cargo test` builds none of them.
//!
//! * [`mixed`]: an ensemble of `zk-server-lite` and Apache ZooKeeper members on real sockets.
//! * [`guarantees`]: checks of the extra guarantees that a `zk-server-lite` leader provides.
//! * [`fencing`]: checks that a session's requests stay ordered across connections.
//! * [`partitions`]: checks of lock safety during partitions and elections.
//! * [`disk_loss`]: scenarios for lost and foreign data directories.
//! * [`procedures`] and [`reconfig`]: the membership procedures of the operations guides.
//! * [`differential`]: differential testing of two servers with random operation sequences and
//!   shrinking.

pub mod differential;
pub mod disk_loss;
pub mod fencing;
pub mod guarantees;
pub mod mixed;
pub mod partitions;
pub mod procedures;
pub mod reconfig;
