//! TLS and SASL as Apache ZooKeeper uses them, shared by `zk-client` and `zk-server-lite`.
//!
//! **Internal:** any release may change this crate's API.
//!
//! * [`tls`] turns key stores and trust stores into rustls configurations.
//! * [`sasl`] implements both sides of DIGEST-MD5 and GSSAPI as state machines.
//! * [`jaas`] reads SASL credentials from Java's login configuration files.
//! * [`text_file`] decodes those files, and every other one that people write.
//!
//! The crate opens no sockets. Settings can be parsed without any cargo feature, so that using a
//! feature that is compiled out is an error rather than a silent downgrade.
//!
//! # Cargo features
//!
//! * `tls` enables TLS with PEM and JKS stores, and `ring` adds a crypto provider.
//! * `pkcs12` adds PKCS12 stores and encrypted PEM keys.
//! * `digest-md5` and `kerberos` enable the SASL mechanisms.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::match_bool))]

pub mod jaas;
pub mod sasl;
mod secret;
pub mod text_file;
pub mod tls;

pub use secret::Secret;
