//! An asynchronous Apache ZooKeeper client for tokio, with automatic reconnection.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let server = zk_server_lite::ZkServer::start().await?;
//! # let hosts = server.connect_string();
//! use zk_client::{Client, CreateMode};
//!
//! // `hosts` is one or more "host:port" pairs, such as "zk1:2181,zk2:2181,zk3:2181/app".
//! let client = Client::connect(hosts).await?;
//! client.create("/config", "blue").await?;
//!
//! let (config, changed) = client.get_data("/config").watch().await?;
//! assert_eq!(&config.data[..], b"blue");
//! client.set_data("/config", "green").await?;
//! changed.await; // The watch fires once; read the node again to see the new data.
//! assert_eq!(&client.get_data("/config").await?.data[..], b"green");
//!
//! // This node is deleted when the session ends.
//! client.create("/workers/a", "").mode(CreateMode::Ephemeral).with_parents().await?;
//! client.close().await?;
//! # Ok(()) }
//! ```
//!
//! # Where to start
//!
//! * Connect: [`Client::connect`], or [`ClientBuilder`] to set options.
//! * Read the options from the environment or a file: `ClientConfig`.
//! * Read and write nodes: each operation is a method on [`Client`].
//! * Change several nodes atomically: [`Client::multi`].
//! * Watch for changes: [`OneshotWatch`] fires once and [`PersistentWatch`] keeps firing. The
//!   [`watch`] module compares them.
//! * Monitor the session: [`Client::state`], [`Client::state_changes`] and [`Client::health`].
//! * Retry requests after connection loss: the [`retry`] module.
//! * Receive errors from background tasks: [`Client::background_errors`].
//! * Check whether a failed request took effect: [`Error::outcome`].
//! * Control access to nodes: [`Acl`], [`Client::add_auth`] and `digest_id`.
//! * Choose ACLs by path: [`Client::with_acl_by_path`].
//! * Validate requests before they are sent: `SchemaSet`.
//! * Connect over TLS: [`TlsConfig`].
//! * Log in with a password or Kerberos: [`SaslConfig`].
//! * Compress data in a Curator-compatible format: `Client::with_gzip`.
//! * Track ensemble membership changes: [`ClientBuilder::follow_ensemble`] and
//!   [`Client::update_hosts`].
//! * Shut down: [`Client::close`]. See [`Client`] for what happens if you don't call it.
//!
//! # Operations are futures
//!
//! An operation such as [`GetData`] is both a builder and a [`Future`], so it works with `select!`,
//! `tokio::time::timeout`, `try_join_all` and `instrument`. It starts when it is first polled.
//! Polling it allocates once; its `send` method returns an equivalent future that is not boxed.
//!
//! To poll an operation by reference, as in a `select!` loop, [pin](std::pin::pin) it first. A
//! pinned operation cannot be moved, so setting an option after the first poll does not compile.
//!
//! # Logging
//!
//! This crate and its companion crates log through [`tracing`](https://docs.rs/tracing):
//! unreachable servers at `WARN`, session state changes at `INFO`, and each request (without its
//! data) at `DEBUG`. Install a subscriber, such as one from `tracing-subscriber`, to see the
//! output.
//!
//! # Cargo features
//!
//! No features are enabled by default.
//!
//! * `blocking` adds the `blocking` module, for programs without an async runtime.
//! * `rustls` enables TLS, with `ring` as the crypto provider unless the application installs
//!   another. `rustls-no-provider` enables TLS without compiling `ring`, for example for a
//!   [FIPS provider].
//! * `pkcs12` adds PKCS12 stores and encrypted PEM keys to TLS.
//! * `sasl` enables SASL with DIGEST-MD5, and JAAS files. `kerberos` adds GSSAPI, and needs the
//!   system's Kerberos headers and libclang to build.
//! * `config` adds `ClientConfig`, which reads the options from the environment or a file.
//! * `schema` adds `SchemaSet`, which validates requests before they are sent.
//! * `serde` implements `Serialize` and `Deserialize` for `ClientConfig`, [`Health`] and other
//!   plain data. It implies `config`.
//! * `metrics` records request latency, reconnects and session losses through the
//!   [`metrics`](https://docs.rs/metrics) crate. Install the recorder before starting a client. The
//!   [monitoring guide] lists the metrics.
//! * `gzip` enables `Client::with_gzip`.
//! * `digest` enables `digest_id`.
//!
//! # Scope
//!
//! The client supports Apache ZooKeeper 3.6 and later. On ClickHouse Keeper, everything but basic
//! reads fails with `UNIMPLEMENTED`.
//!
//! Locks and other recipes are in [`zk-recipes`](https://docs.rs/zk-recipes), and
//! [`zk-server-lite`](https://docs.rs/zk-server-lite) is the server that these examples run on. The
//! [guide] covers sessions, testing, deployment, migration and [stability].
//!
#![doc = concat!("[stability]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/stability.md")]
#![doc = concat!("[guide]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/README.md")]
#![doc = concat!("[monitoring guide]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/operations/monitoring.md")]
#![doc = concat!("[FIPS provider]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/operations/security.md#fips")]
#![warn(missing_debug_implementations)]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::match_bool))]

#[doc(hidden)]
pub mod __private;
mod background;
mod background_delete;
#[cfg(feature = "blocking")]
pub mod blocking;
mod builder;
mod client;
mod clock;
#[cfg(feature = "config")]
mod config;
mod core;
#[cfg(feature = "digest")]
mod digest;
mod driver;
mod error;
mod error_context;
#[cfg(feature = "gzip")]
mod gzip;
mod health;
mod hosts;
mod liveness;
mod local_address;
mod metrics;
mod namespace;
mod ops;
pub mod retry;
mod safety;
#[cfg(feature = "schema")]
mod schema;
mod security;
#[cfg(feature = "serde")]
mod serde_with;
mod server_version;
mod session;
mod sync;
mod sys;
mod view;
mod wall_clock;
pub mod watch;

pub use background::{BackgroundError, BackgroundErrors};
pub use builder::{ClientBuilder, ExpiryPolicy};
#[doc(no_inline)]
pub use bytes::Bytes;
pub use client::Client;
#[cfg(feature = "config")]
pub use config::{ClientConfig, Credentials};
#[cfg(feature = "digest")]
pub use digest::digest_id;
pub use driver::guards::CloseGuard;
pub use driver::stream::Transport;
pub use error::{Error, ErrorKind, Outcome};
#[doc(no_inline)]
pub use futures_core::Stream;
pub use health::Health;
pub use hosts::{DEFAULT_PORT, Host, HostsError};
pub use local_address::local_address;
pub use ops::{
    AclList, Children, Create, Created, Delete, Done, Exists, GetAcl, GetChildren, GetData, Handle,
    Identity, IntoData, IntoPath, Multi, MultiCheck, MultiCreate, MultiCreated, MultiDelete,
    MultiError, MultiOutcome, MultiRead, MultiReadOutcome, MultiReadResults, MultiResults,
    MultiSetData, NodeData, Reconfig, SetAcl, SetData, Watch, WatchedExists, WatchedGetChildren,
    WatchedGetData, WatcherType,
};
pub use safety::QuorumHeartbeat;
#[cfg(feature = "schema")]
pub use schema::{Allowance, Schema, SchemaSet, SchemaViolation};
pub use security::{ConfigError, Password, SaslConfig, TlsConfig, TlsVersion};
pub use session::{SessionState, StateChanges};
#[cfg(feature = "rustls-no-provider")]
pub use tokio_rustls::rustls;
pub use watch::{EventKind, OneshotWatch, PersistentWatch, WatchedEvent};
pub use zk_proto::{
    Acl, CreateMode, DecodeError, DecodeErrorKind, ErrorCode, Id, OpCode, ParseError, PathError,
    PathErrorKind, Perms, SessionId, Stat, ZPath, ZPathBuf, Zxid, zpath,
};

/// Compiles the README's sample as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}
