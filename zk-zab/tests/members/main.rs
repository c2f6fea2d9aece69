//! Deterministic simulation tests that run ZAB members on faulty networks and disks.
//!
//! The tests check safety whenever a transaction is delivered. All replicas must apply the same
//! transactions in the same order, and a delivered transaction must never be rolled back. The tests
//! check liveness after the faults stop, when every member must catch up within a time limit.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod captured;
mod clients;
mod faults;
mod harness;
mod history_rules;
mod hostile;
mod leader_rules;
mod learner_rules;
mod liveness;
mod reconfig;
mod requests;
mod restore;
mod rollout;
mod trace;
mod transcripts;
mod world;
