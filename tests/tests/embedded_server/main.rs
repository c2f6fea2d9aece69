//! Tests that need `zk-server-lite`: its engine, simulated time, or faults that no other server can produce.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod barriers;
mod election_chaos;
mod engine_golden;
mod ensemble;
mod ensemble_differs;
mod ensemble_snapshots;
mod fencing;
mod hosts;
mod leaders_killed;
mod mutex;
mod mutex_chaos;
mod on_network;
mod paused;
mod queues;
mod refusals;
mod safety_deadline;
mod transactions;
