//! Logs and snapshots: written, damaged, found again, and read from Apache ZooKeeper's directories.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod corruption;
mod log;
mod member_store;
mod restart;
mod samples;
mod support;
