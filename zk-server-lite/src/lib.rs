//! An embeddable ZooKeeper server for tests. It runs in memory, starts in milliseconds and needs no
//! JVM.
//!
//! ```
//! use zk_server_lite::ZkServer;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! let server = ZkServer::start().await?;
//! println!("clients connect to {}", server.connect_string());
//! // ... start your service and test it ...
//! server.stop().await;
//! # Ok::<(), zk_server_lite::StartError>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! The server implements the client protocol of Apache ZooKeeper 3.9, so it works with any client.
//! [`ZkEnsemble`] runs a multi-server ensemble in a single process. Both follow tokio's
//! [paused time](ZkServer#paused-time), where a failover test takes milliseconds.
//!
//! The [testing guide] has complete examples covering session expiry, connection loss, lost
//! replies, an unresponsive server and tokio's paused time. The test API is [stable][stability],
//! while [`ServerConfig`] and [`zoo_cfg`] are experimental.
//!
//! # Common tasks
//!
//! | Task | API |
//! |---|---|
//! | Start a server for a test | [`ZkServer::start`] |
//! | Start one without an async runtime | [`ZkServer::start_blocking`], [`ZkServerBuilder::start_blocking`], [`block_on`] |
//! | Set the port, data directory or limits | [`ZkServer::builder`] |
//! | Restart with the same data and port | [`ZkServer::stop`], then [`StoppedServer::restart`] |
//! | Start from a `zoo.cfg` | [`zoo_cfg::read`], then [`ZkServerBuilder::from_config`] |
//! | Connect without a port, or while tokio's time is paused | [`ZkServer::connector`] |
//! | Require TLS or a SASL login | `ZkServerBuilder::tls` (feature `test-certs`), [`ZkServerBuilder::sasl_user`] |
//! | Start an ensemble | [`ZkEnsemble::start`] |
//! | Replay a failed test from its seed | `run_seeded` (feature `test-util`) |
//!
//! # Fault injection
//!
//! Tests can inject the failures that occur in production:
//!
//! | Failure | API |
//! |---|---|
//! | Session ends early, so two holders can briefly overlap | [`ZkServer::expire_session`] |
//! | Connection loss | [`ZkServer::drop_connection`], [`ZkServer::refuse_connections`] |
//! | Request is lost before it is applied | [`ZkServer::drop_next_request`] |
//! | Request is applied but its reply is lost | [`ZkServer::drop_next_reply`] |
//! | Slow server | [`ZkServer::delay_replies`] |
//! | Server is unresponsive to all clients | [`ZkServer::pause`] |
//! | Server is unresponsive to one client | [`ZkServer::pause_session`] |
//! | Client is partitioned for longer than its session timeout | [`ZkServer::network`] |
//! | Server crash | [`ZkServer::crash`] |
//! | Leader crash | [`ZkEnsemble::kill`] |
//! | Network partition between servers | [`ZkEnsemble::partition`], [`ZkEnsemble::partition_one_way`] |
//! | Client is partitioned from some members | [`ZkEnsemble::network`] |
//! | Network latency | [`ZkEnsemble::set_latency`], [`Network::set_latency`] |
//!
//! Use [`Operation`] to select the requests that a fault applies to. Use the [`Fault`] handle to
//! check whether the fault has been triggered.
//!
//! # The `zk-server` binary
//!
//! Run `zk-server --data-dir zk-data` or `zk-server zoo.cfg` to start the same server as a separate
//! process. It stores its data in Apache ZooKeeper's on-disk formats.
//!
//! # Cargo features
//!
//! * `bin` (default) builds the `zk-server` binary and pulls in its dependencies. To embed the
//!   server, depend on this crate with `default-features = false, features = ["testing"]`.
//! * `testing` (default) enables [`ZkEnsemble`], fault injection, the simulated network and
//!   [`block_on`]. The binary does not need it.
//! * `tls`, `pkcs12` and `sasl` (default) enable TLS, PKCS12 stores and DIGEST-MD5.
//! * `http` (default) enables the AdminServer, health probes and the Prometheus endpoint.
//! * `kerberos` enables GSSAPI, and needs the system's Kerberos headers and libclang to build.
//! * `test-certs` enables `ZkServerBuilder::tls`, which generates certificates.
//! * `test-util` enables `run_seeded`, and tokio's feature of the same name.
//! * `unstable-internals` exposes the server's internal modules to this repository's tests.
//!   **Unstable:** these modules may change or be removed in any release.
//!
#![doc = concat!("[stability]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/stability.md")]
#![doc = concat!("[testing guide]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/testing.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
// Some internal items are used only by this repository's tests, so they appear unused unless
// `unstable-internals` is enabled.
#![cfg_attr(
    not(feature = "unstable-internals"),
    allow(
        dead_code,
        unreachable_pub,
        unused_imports,
        reason = "some internal items are used only by tests; these lints still apply when \
            `unstable-internals` is enabled"
    )
)]
#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::match_bool))]

#[cfg(feature = "unstable-internals")]
#[doc(hidden)]
pub mod engine;
#[cfg(feature = "unstable-internals")]
#[doc(hidden)]
pub mod state;
#[cfg(feature = "unstable-internals")]
#[doc(hidden)]
pub mod storage;

#[cfg(not(feature = "unstable-internals"))]
mod engine;
#[cfg(not(feature = "unstable-internals"))]
mod state;
#[cfg(not(feature = "unstable-internals"))]
mod storage;

// Only for the `zk` command.
#[doc(hidden)]
pub mod inspect;

mod admin;
mod config;
mod metrics;
mod net;
mod random;
mod runtime;
mod server;
mod sync;
mod sys;
#[cfg(feature = "testing")]
mod testing;

pub use config::{
    AccessPolicy, EnsembleConfig, HttpConfig, QuorumSecurity, SecurityConfig, ServerConfig,
    SnapshotCompression, TlsMode, Whitelist, zoo_cfg,
};
pub use engine::AUDIT_TARGET;
pub use runtime::shutdown::Failure;
pub use server::{InProcessStream, StartError, StoppedServer, ZkServer, ZkServerBuilder};
pub use storage::format::{Corruption, RestoreError, StorageError};
#[cfg(feature = "test-certs")]
pub use testing::TestCertificates;
#[cfg(feature = "testing")]
pub use testing::{
    AfterDrop, Connecting, Fault, MembershipError, Network, Operation, RequestFilter, ZkEnsemble,
    ZkEnsembleBuilder, block_on,
};
#[cfg(feature = "test-util")]
pub use testing::{allow_caught_panics, run_seeded, run_seeded_at};

pub use zk_auth::Secret;
#[doc(no_inline)]
pub use zk_auth::{sasl, tls};
#[doc(no_inline)]
pub use zk_proto::{SessionId, Zxid};
pub use zk_zab::{MemberConfig, Membership, QuorumConfig, ReconfigError};
