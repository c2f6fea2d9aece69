//! Tests that run only against `zk-server-lite`, because they need simulated time, fault injection
//! or direct access to the server's engine.

#![allow(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

mod barriers;
mod digest_mismatch;
mod disk_loss;
mod election_chaos;
mod elections;
mod engine_golden;
mod ensemble;
mod ensemble_snapshots;
mod error_messages;
mod fencing;
mod hosts;
mod leader_churn;
mod liveness;
mod local_sessions;
mod membership;
mod mutex;
mod mutex_chaos;
mod outage;
mod paused_time;
mod peak_memory;
mod process_ensemble;
mod prometheus;
mod queue_cost;
mod queue_delivery;
mod queues;
mod read_only;
mod reconfig;
mod request_counts;
mod rollouts;
mod safety_deadline;
mod security;
mod security_process;
mod semaphore;
mod startup;
mod transactions;
mod update_costs;
mod watch_overflow;
