//! Kerberos tests of the SDK, `zk` and `zk-server`, against an MIT KDC and Apache ZooKeeper.
//!
//! They need Debian's `krb5-kdc`, `krb5-admin-server`, `krb5-user` and `zookeeper` packages.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod client;
mod kdc;
mod quorum;
mod server;
mod support;
