//! Deterministic simulation tests of ZAB members with faulty networks and disks.
//!
//! Safety is checked on every delivery: all replicas apply the same sequence, and a delivered
//! transaction is never rolled back. Liveness is checked once the faults stop: every member must
//! catch up soon.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod captured;
mod clients;
mod faults;
mod harness;
mod hostile;
mod leader_rules;
mod learner_rules;
mod requests;
mod trace;
mod transcripts;
mod world;
