//! The engine of the server, without sockets, disks or a clock: frames in, frames out.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod arbitrary_logs;
mod basic;
mod bounds;
mod checks;
mod cves;
mod digests;
mod flow;
mod hostile;
mod learners;
mod multi;
mod recovery;
mod replay;
mod snap_sync;
mod support;
mod tree_checks;
mod watches;
