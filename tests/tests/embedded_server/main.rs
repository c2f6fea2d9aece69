//! Tests that need `zk-server-lite`: its engine, simulated time, or faults that no other server can produce.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod barriers;
mod digest_mismatch;
mod election_chaos;
mod engine_golden;
mod ensemble;
mod ensemble_snapshots;
mod error_messages;
mod fencing;
mod hosts;
mod leader_churn;
mod mutex;
mod mutex_chaos;
mod paused_time;
mod process_ensemble;
mod queues;
mod safety_deadline;
mod transactions;
