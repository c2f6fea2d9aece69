//! A client for Apache ZooKeeper on tokio: reads, writes and watches in one session, which survives lost connections.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let server = zk_server_lite::ZkServer::start().await?;
//! # let hosts = server.connect_string();
//! use zk_client::{Client, CreateMode};
//!
//! // `hosts` is "host:port", or several of them: "zk1:2181,zk2:2181,zk3:2181/app".
//! let client = Client::connect(hosts).await?;
//! client.create("/config", "blue").await?;
//!
//! let (config, changed) = client.get_data("/config").watch().await?;
//! assert_eq!(&config.data[..], b"blue");
//! client.set_data("/config", "green").await?;
//! changed.await; // the watch fires once: read again
//! assert_eq!(&client.get_data("/config").await?.data[..], b"green");
//!
//! // This node is deleted when the session ends.
//! client.create("/workers/a", "").mode(CreateMode::Ephemeral).with_parents().await?;
//! client.close().await?;
//! # Ok(()) }
//! ```
//!
//! # Where to find what
//!
//! | you want to | see |
//! |---|---|
//! | connect, with or without options | [`Client::connect`], [`ClientBuilder`] |
//! | read and write nodes | [`Client`]: each operation is a method |
//! | change several nodes at once, or none | [`Client::multi`] |
//! | learn of changes | [`OneshotWatch`] for one, [`PersistentWatch`] for all; [`watch`] compares them |
//! | know whether the session is alive | [`Client::state`], [`Client::state_changes`] |
//! | repeat requests after a lost connection | [`retry`] |
//! | learn of errors that no caller gets | [`Client::background_errors`] |
//! | know whether a failed request was done | [`Error::outcome`] |
//! | restrict who may read and write a node | [`Acl`], [`Client::add_auth`]; `digest_id`, with the cargo feature `digest` |
//! | have the access list follow from the path | [`Client::with_acl_by_path`] |
//! | refuse what does not belong into a node, before it is sent | [`SchemaSet`] |
//! | connect with TLS | `ClientBuilder::tls`, with the cargo feature `rustls` |
//! | compress data as Java Curator does | `Client::with_gzip`, with the cargo feature `gzip` |
//! | follow members that join the ensemble or leave it | [`ClientBuilder::follow_ensemble`], [`Client::update_hosts`] |
//! | end the program | [`Client::close`]; [`Client`] says what happens without it |
//!
//! # The log
//!
//! The crates of this project write to [`tracing`](https://docs.rs/tracing). At the level `WARN` they name servers that cannot be reached,
//! at `INFO` each change of the session's state, at `DEBUG` each request, without its data. A subscriber such as that of the crate
//! `tracing-subscriber` shows it.
//!
//! # Cargo features
//!
//! None is on by default. `rustls` adds `ClientBuilder::tls`, `gzip` adds `Client::with_gzip`, and `digest` adds `digest_id`.
//!
//! # What is elsewhere
//!
//! Locks are in the crate `zk-recipes`. There is no SASL.

mod background;
mod builder;
mod client;
mod core;
#[cfg(feature = "digest")]
mod digest;
mod driver;
mod ensemble;
mod error;
mod error_context;
#[cfg(feature = "gzip")]
mod gzip;
mod hosts;
mod listeners;
mod liveness;
mod local_address;
mod namespace;
mod ops;
mod reaper;
pub mod retry;
mod safety;
mod schema;
mod servers;
mod session;
mod view;
pub mod watch;

pub use builder::{ClientBuilder, ExpiryPolicy};
pub use client::Client;
#[cfg(feature = "digest")]
pub use digest::digest_id;
pub use driver::shutdown::SessionGuard;
pub use driver::transport::Transport;
pub use error::{Error, ErrorKind, Outcome};
pub use hosts::{DEFAULT_PORT, Host, HostsError};
pub use listeners::{BackgroundError, BackgroundErrors};
pub use ops::*;
pub use safety::QuorumHeartbeat;
pub use schema::{Allowance, Schema, SchemaSet, SchemaViolation};
pub use session::{SessionState, StateChanges};
#[cfg(feature = "rustls")]
pub use tokio_rustls::rustls;
pub use watch::{EventKind, OneshotWatch, PersistentWatch, WatchedEvent};
pub use zk_proto::{
    Acl, CreateMode, ErrorCode, Id, OpCode, PathError, Perms, SessionId, Stat, ZPath, ZPathBuf,
    Zxid, zpath,
};
