//! Tests that pass frames directly to the server engine, without sockets, disks or a real clock.
//!
//! Tests of client-visible behavior run on a standalone engine, a leader and a follower.

mod arbitrary_logs;
mod basic;
mod bounds;
mod busy_ensemble;
mod checks;
mod cves;
mod digests;
mod flow;
mod hostile;
mod learners;
mod local_sessions;
mod multi;
mod read_only;
mod recovery;
mod replay;
mod session_moves;
mod snap_sync;
mod support;
mod tree_checks;
mod unsent_budget;
mod watches;
