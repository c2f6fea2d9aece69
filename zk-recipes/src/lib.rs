//! Apache Curator's ZooKeeper recipes for async Rust.
//!
//! This crate provides distributed locks, leader election, barriers, counters, caches, queues and
//! service discovery on top of [`zk_client`]. The recipes ported from Curator use the same znode
//! layout as the originals, so Java and Rust programs can share a lock.
//!
//! ```
//! use zk_recipes::InterProcessMutex;
//! use zk_recipes::zk_client::Client;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // An in-process test server. In production, connect to "zk1:2181,zk2:2181,zk3:2181/app".
//! let server = zk_server_lite::ZkServer::start().await?;
//! let client = Client::connect(server.connect_string()).await?;
//!
//! let mutex = InterProcessMutex::new(&client, "/locks/report")?;
//! let guard = mutex.acquire().await?;
//! let token = guard.fencing_token();
//! // `run` cancels the work before another process can acquire the lock.
//! guard.run(async { println!("written under {token}") }).await?;
//! guard.release().await?;
//! # client.close().await?;
//! # Ok(()) }
//! ```
//!
//! This crate re-exports the client, so your crate needs only `tokio` as well. Its tests can use
//! [`zk-server-lite`](https://docs.rs/zk-server-lite). In production, use Apache ZooKeeper 3.6 or
//! later; ClickHouse Keeper is unsupported. The [guide] covers each recipe, testing, deployment and
//! migration.
//!
//! # Choosing a recipe
//!
//! The crate implements every recipe in Curator's documentation, and adds a few more. Of those,
//! `jobs`, `partitions`, `config` and `two_phase_commit` are [experimental][stability].
//!
//! | To | Use | In |
//! |---|---|---|
//! | Let one process at a time do something | [`InterProcessMutex`], and the read-write lock, semaphore, multi-lock and keyed mutex | [`locks`] |
//! | Elect a leader | [`LeaderLatch`], [`LeaderSelector`] | [`leader`] |
//! | Run a job once per period | `ScheduledJob` | `jobs` |
//! | Divide shards among processes | `Partitioner` | `partitions` |
//! | Make processes wait for each other | [`DistributedBarrier`], [`DistributedDoubleBarrier`] | [`barriers`] |
//! | Distribute work items | [`DistributedQueue`], and the priority, delay and id queues | [`queues`] |
//! | Count, or allocate unique numbers | `DistributedAtomicLong`, `CachedAtomicLong` | [`atomic`] |
//! | Share and watch a value | `SharedCount`, `SharedValue` | [`shared`] |
//! | Keep nodes in memory, or watch them | `CuratorCache`, `PersistentWatcher` | [`cache`] |
//! | Announce that a process is alive | `GroupMember`, `PersistentNode` | [`nodes`] |
//! | Register and find services | `ServiceDiscovery` | `discovery` |
//! | Read and update typed settings | `Configuration`, `TypedNode` | `config` |
//! | Commit atomically across services | `TransactionCoordinator` | `two_phase_commit` |
//!
//! Locks and elections grant a [`Guard`], which cancels your work before another process can take
//! over. A call that contacts the server returns an [`Operation`](operation::Operation), which
//! accepts a timeout, and recipes report changes as a [`Changes`](stream::Changes) stream.
//!
//! # Cargo features
//!
//! No features are enabled by default, and `full` enables all of those in this list.
//!
//! * `blocking` adds a mutex and a latch for programs without an async runtime.
//! * `serde` adds the `config` module and JSON queue items. Your crate also needs `serde` with the
//!   `derive` feature.
//! * `group` adds `nodes::GroupMember` and `nodes::Group`.
//! * `discovery` adds the `discovery` module. It implies `serde` and `group`.
//! * `tower` adds `ServiceCache::discover`, which feeds tower's load balancers. It implies
//!   `discovery`.
//! * `jobs` and `partitions` add the modules of the same names. Both imply `serde`, and
//!   `partitions` implies `group`.
//! * `queue-sharder` adds `queues::QueueSharder`, and `simple-queue` adds
//!   `queues::SimpleDistributedQueue`.
//! * `two-phase-commit` adds the `two_phase_commit` module.
//! * `inspect` adds `inspect::Contenders`, for tools that do not know which recipe uses a path.
//! * `metrics` records lock wait and hold times, leadership and queue deliveries through the
//!   [`metrics`](https://docs.rs/metrics) crate. The [monitoring guide] lists them.
//!
//! Each [feature of the client](zk_client#cargo-features), such as `rustls` or `sasl`, is also a
//! feature of this crate. The client's `config` is called `client-config` here.
//!
//! # Leader election in a service
//!
//! In this example, one replica is the leader and runs a job while the others stand by. When the
//! leader shuts down, the next replica takes over immediately.
//!
//! ```no_run
//! use zk_recipes::leader::LeaderTerm;
//! use zk_recipes::{Error, LeaderSelector};
//!
//! /// Runs the job whenever this replica leads, until `shutdown` is ready.
//! async fn serve(selector: &LeaderSelector, shutdown: impl Future<Output = ()>) -> Result<(), Error> {
//!     let handle = selector.spawn(job);
//!     tokio::select! {
//!         // Signals the job, gives it a grace period to finish, and then releases leadership.
//!         () = shutdown => handle.shutdown().await,
//!         // With `auto_requeue`, the selector restarts the job after a failure or a lost term. It
//!         // stops by itself only if the election fails.
//!         result = handle.stopped() => result,
//!     }
//! }
//!
//! async fn job(term: LeaderTerm) -> Result<(), std::io::Error> {
//!     // Record `term.fencing_token()` in your storage before the first read.
//!     while !term.is_cancelled() {
//!         // Do one step of the work, with each write conditional on the recorded token.
//!         let pause = tokio::time::sleep(std::time::Duration::from_secs(1));
//!         term.cancellation_token().run_until_cancelled(pause).await;
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Build the selector with [`auto_requeue`](leader::LeaderSelectorBuilder::auto_requeue), and make
//! `shutdown` complete on SIGTERM or SIGINT. If your service already has a `CancellationToken`,
//! pass it to [`shutdown_token`](leader::LeaderSelectorBuilder::shutdown_token) instead. The
//! shutdown takes at most five seconds by default, even during an outage. After `serve` returns,
//! call [`Client::close`](zk_client::Client::close), which releases what is left and takes up to
//! three more. In an outage both can fail, so log the first error instead of returning early.
//!
//! A process that exits without handling these signals blocks the next leader until its
//! [session times out](zk_client::ClientBuilder::session_timeout). The [service example] is the
//! full program, which uses tokio's `signal` feature.
//!
//! The job must not block its thread. Unlike the Java client, which has its own threads, this
//! client keeps the session alive from a task on your runtime, and the session expires if that task
//! is starved. Move long computations to [`spawn_blocking`](leader::LeaderTerm::spawn_blocking),
//! which keeps leadership until they have stopped. If other code may block the runtime, give the
//! session a [dedicated thread](zk_client::ClientBuilder::dedicated_thread).
//!
//! # Connection loss
//!
//! Locks, leases and leadership belong to the client's *session*. The ensemble expires a session
//! after receiving nothing from the client for the session timeout, and another client can then
//! acquire the lock. A disconnected holder goes through three stages:
//!
//! * **Suspended**: the client is disconnected, or its server is partitioned from the ensemble. The
//!   session may still be alive, and no other client has the lock yet. If the client reconnects
//!   with the same session, the guard checks that its node still exists and returns to the held
//!   state.
//! * **May have expired**: the [safety deadline](zk_client::Client::safe_for) passed before a
//!   quorum confirmed the session, so another client may now hold the lock. [`run`](Guard::run)
//!   cancels its work at this stage, which loses the guard, so that later work gets a new fencing
//!   token. Use [`run_until`](Guard::run_until) to cancel at a different stage.
//! * **Lost**: the node was deleted or the session expired. Expiry is either reported by a server
//!   or inferred from the client's own clock. The guard never recovers. After an expiry the client
//!   opens a new session, and a new `acquire` starts at the back of the queue.
//!
//! Only a committed write extends the safety deadline, so a session that holds anything sends
//! [quorum heartbeats](zk_client::Client::quorum_heartbeat), which every server logs. **Enable
//! autopurge on your servers**, where it is off by default.
//!
//! The client cannot stop work in a paused process or on a blocked thread, recall a request that
//! the work has sent, or detect that its clock runs slow. In those cases only the protected
//! resource can distinguish the old holder from the new one. Record the [fencing
//! token](guard::FencingToken) there before the first read, and make every write conditional on
//! it.
//!
//! # Stale reads
//!
//! A server serves reads from its own copy of the data. That copy lags the leader's, normally by
//! milliseconds, and by seconds if the server is partitioned. A session sees its own completed
//! writes, but it can miss a write that has already returned on another client. If the servers use
//! local sessions, it can also miss what the client's expired session wrote or read.
//!
//! Calls that wait for their turn or skip a write do not act on such a read. They read after a
//! write of their own, or after a *no-op*, a transaction that changes nothing but that every member
//! logs. A [sync](zk_client::Client::sync) is weaker: on Apache ZooKeeper it involves no quorum, so
//! it can miss a write if the leader is busy or has just been replaced. The guide
//! [lists what each call sees][stale reads].
//!
//! Plain queries, such as `get` and `peek`, can be stale, and their documentation says so. If such
//! a read must not be stale, first commit a [`multi`](zk_client::Client::multi) on the same client.
//! It can consist of a single `check`. A cache or configuration reads from memory, so call its
//! `sync` or `fetch_latest` instead.
//!
//! # Cancellation
//!
//! Every acquire method is cancel safe. Its future can be dropped at any await point, for example
//! by `select!`, a timeout or a task abort. Doing so does not leak nodes, watches or tasks, even if
//! connections or replies were lost. On Apache ZooKeeper, a create that was lost with its
//! connection can commit late. Its node is deleted after the session timeout or 30 seconds,
//! whichever is longer.
//!
//! Streams, queue consumers and most waits keep their progress when a call is canceled, so a
//! `select!` loop can call them again on each iteration. Calls that queue for a lock, run a
//! selector or enter a double barrier withdraw instead, and a barrier's `wait` or an
//! [`Operation`](operation::Operation) starts over. [Pin](std::pin::pin) such a future outside the
//! loop, and select on `&mut future`.
//!
//! Guards can be dropped anywhere, even outside a runtime. When the client and all its guards are
//! dropped, the client tries to close its session. If it cannot reach a server within three
//! seconds, any remaining nodes are deleted when the session expires.
//!
//! # Node names and data
//!
//! Nodes follow Curator 5's naming scheme (`_c_<uuid>-lock-<sequence>`) and, as in Curator, contain
//! the address of the local host. Their parents are container nodes, which the server deletes some
//! time after they become empty.
//!
//! After 2^31 nodes have been created under one parent, the sequence counter overflows and the
//! server gives every new node the same number. At 2,000 acquisitions per second this takes twelve
//! days, assuming that the parent is never empty long enough to be deleted. After an overflow, the
//! locks in this crate fall back to ordering contenders by when their nodes were created. Java
//! Curator has no such fallback, and can grant the lock to two holders at once. If Java programs
//! share the lock, delete the parent while the lock is idle, before the counter overflows. The
//! last ten digits of the newest node's name show the count so far.
//!
#![doc = concat!("[stability]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/stability.md")]
#![doc = concat!("[guide]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/README.md")]
#![doc = concat!("[stale reads]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/consistency.md#stale-reads")]
#![doc = concat!("[monitoring guide]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/operations/monitoring.md")]
#![doc = concat!("[service example]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/examples/src/bin/service.rs")]
#![warn(missing_debug_implementations)]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::match_bool))]

pub mod atomic;
pub mod barriers;
#[cfg(feature = "blocking")]
pub mod blocking;
pub mod cache;
#[cfg(feature = "serde")]
pub mod config;
#[cfg(feature = "discovery")]
pub mod discovery;
pub mod error;
pub mod format;
pub mod guard;
pub mod inspect;
#[cfg(feature = "jobs")]
pub mod jobs;
pub mod leader;
pub mod locks;
pub mod nodes;
pub mod operation;
#[cfg(feature = "partitions")]
pub mod partitions;
pub mod queues;
pub mod shared;
pub mod stream;
#[cfg(feature = "two-phase-commit")]
pub mod two_phase_commit;

mod contender;
mod debug;
mod job;
mod line;
mod session;
mod sync;
mod telemetry;
mod znode;

pub use barriers::{DistributedBarrier, DistributedDoubleBarrier};
pub use error::Error;
pub use guard::Guard;
pub use leader::{LeaderLatch, LeaderSelector};
pub use locks::InterProcessMutex;
pub use queues::DistributedQueue;
#[doc(no_inline)]
pub use zk_client;
