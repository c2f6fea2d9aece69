//! A ZooKeeper server that runs inside your tests, in memory, in a few milliseconds, without Java.
//!
//! ```
//! use zk_server_lite::ZkServer;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! let server = ZkServer::start().await?;
//! println!("clients connect to {}", server.connect_string());
//! // … start your service, and test it …
//! server.stop().await;
//! # Ok::<(), zk_server_lite::StartError>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! **Test your service**, the page `docs/test-your-service.md` of the repository, shows whole tests: a session that expires, a lost
//! connection, a lost reply, a silent server, and an hour that passes at once.
//!
//! It speaks the client protocol of Apache ZooKeeper, so every client can use it. A [`ZkEnsemble`] is
//! several servers in one process that are one service. There is no network between servers in different processes yet.
//!
//! # What do you want to do?
//!
//! | task | how |
//! |---|---|
//! | start a server for a test | [`ZkServer::start`] |
//! | choose its port, its data directory or its limits | [`ZkServer::builder`] |
//! | restart it, with its data and on the same port | [`ZkServer::stop`], then [`StoppedServer::restart`] |
//! | start it as a `zoo.cfg` says | [`zoo_cfg::read`], then [`ZkServerBuilder::from_config`] |
//! | connect without a port, or while tokio's time is paused | [`ZkServer::connector`] |
//! | start an ensemble | [`ZkEnsemble::start`] |
//!
//! A server can fail on request, in the ways in which real ones do:
//!
//! | what your service has to survive | how |
//! |---|---|
//! | its session expires | [`ZkServer::expire_session`] |
//! | its connection is lost | [`ZkServer::drop_connection`], [`ZkServer::refuse_connections`] |
//! | a request is carried out, and the answer is lost | [`ZkServer::drop_next_reply`] |
//! | the server is slow | [`ZkServer::delay_replies`] |
//! | the server is silent, for everybody or for one client | [`ZkServer::pause`], [`ZkServer::pause_session`] |
//! | a client is cut off for longer than its session lives | [`ZkServer::network`] |
//! | the server crashes | [`ZkServer::crash`] |
//! | the leader of an ensemble is killed | [`ZkEnsemble::kill`] |
//! | servers of an ensemble do not hear each other | [`ZkEnsemble::partition`] |
//!
//! [`Operation`] says which requests a fault is for, and [`Fault`] whether it has happened.
//!
//! # The binary `zk-server`
//!
//! `zk-server --data-dir zk-data`, or `zk-server zoo.cfg`, is the same server as a program of its own. It keeps its data in the disk formats of Apache ZooKeeper.
//!
//! # Cargo features
//!
//! * `bin`, on by default, builds `zk-server`, with the crates that only a program needs. To embed the server, depend on this crate
//!   with `default-features = false`.
//! * `unstable-internals` makes the inner modules of the server public, for the tests of its own repository. **Unstable:** these
//!   modules can change or disappear in every release.

// What the tests of this repository see of the inside has no users without them.
#![cfg_attr(
    not(feature = "unstable-internals"),
    allow(
        dead_code,
        unreachable_pub,
        unused_imports,
        reason = "the inner modules have functions for tests alone, which are checked with the feature"
    )
)]

#[cfg(feature = "unstable-internals")]
pub mod ensemble;
#[cfg(feature = "unstable-internals")]
pub mod pipeline;
#[cfg(feature = "unstable-internals")]
pub mod session;
#[cfg(feature = "unstable-internals")]
pub mod storage;
#[cfg(feature = "unstable-internals")]
pub mod time;
#[cfg(feature = "unstable-internals")]
pub mod tree;

#[cfg(not(feature = "unstable-internals"))]
mod ensemble;
#[cfg(not(feature = "unstable-internals"))]
mod pipeline;
#[cfg(not(feature = "unstable-internals"))]
mod session;
#[cfg(not(feature = "unstable-internals"))]
mod storage;
#[cfg(not(feature = "unstable-internals"))]
mod time;
#[cfg(not(feature = "unstable-internals"))]
mod tree;

mod config;
mod driver;
mod faults;
mod four_letter;
mod net;
mod restore;
mod secret;
mod server;
mod summary;

pub use config::{
    EnsembleConfig, MemberConfig, ServerConfig, SnapshotCompression, Whitelist, zoo_cfg,
};
pub use driver::shutdown::Failure;
pub use ensemble::{ZkEnsemble, ZkEnsembleBuilder};
pub use faults::{AfterDrop, Fault, Operation, RequestFilter};
pub use secret::Secret;
pub use server::{
    Connecting, InProcessStream, Network, NetworkStream, StartError, StoppedServer, ZkServer,
    ZkServerBuilder,
};
pub use storage::{Corruption, RestoreError, StorageError};

#[doc(no_inline)]
pub use zk_proto::{SessionId, Zxid};
