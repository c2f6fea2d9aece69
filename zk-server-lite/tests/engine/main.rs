//! The engine of the server, without sockets, disks or a clock: frames in, frames out.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on says where")]

mod any_log;
mod basic;
mod bounds;
mod checks;
mod cves;
mod digests;
mod flow;
mod followers;
mod hostile;
mod images;
mod multi;
mod recovery;
mod replay;
mod support;
mod tree_image;
mod watches;
