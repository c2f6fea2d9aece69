//! Tests of `zk-server-lite` ensembles: failover, disk loss, reconfiguration and liveness.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod basics;
mod digest_mismatch;
mod disk_loss;
mod fencing;
mod healthy_logs;
mod liveness;
mod local_sessions;
mod logs;
mod mistakes;
mod network;
mod paused_time;
mod processes;
mod read_only;
mod recipe_chaos;
mod reconfig;
mod rollouts;
mod safety_deadline;
mod secure_addresses;
mod snapshots;
mod stale_reads;
mod support;
