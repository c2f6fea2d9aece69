//! Integration tests of `zk-auth`. The ignored tests need `openssl`, `keytool` or `java`.

#![allow(clippy::unwrap_used, reason = "a failed helper fails the test")]

mod certificates;
mod corpus;
mod entry_points;
mod handshake;
mod jaas;
mod revocation;
mod sasl;
mod saved_files;
mod stores;
mod subject;
mod support;
