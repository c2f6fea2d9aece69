//! Tests of `zk-server-lite` ensembles: failover, disk loss, reconfiguration and liveness.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod basics;
mod digest_mismatch;
mod disk_loss;
mod fencing;
mod leader_churn;
mod liveness;
mod local_sessions;
mod mistakes;
mod processes;
mod read_only;
mod reconfig;
mod rollouts;
mod snapshots;
mod support;
