//! Members in a network and on disks that fail, all from one seed.
//!
//! What must hold is checked at each transaction that a replica gets: all replicas have the same sequence, and what one has got is never taken
//! back. At the end the faults stop, and all members must have everything soon.

#![allow(
    clippy::unwrap_used,
    reason = "a test ends where its data is not what it must be"
)]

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
