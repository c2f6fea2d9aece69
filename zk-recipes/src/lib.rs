//! Apache Curator's ZooKeeper recipes for async Rust.
//!
//! This crate provides distributed locks, leader election, barriers, counters, caches, queues and
//! service discovery on top of [`zk_client`]. The recipes ported from Curator use the same znode
//! layout as the originals, so Java and Rust programs can share a lock.
//!
//! ```
//! use zk_client::Client;
//! use zk_recipes::InterProcessMutex;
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
//! # Choosing a recipe
//!
//! The crate implements every recipe listed in Curator's documentation, and adds a few more.
//!
//! ## Locks
//!
//! * [`InterProcessMutex`] is a fair, reentrant mutex. [`acquire`](InterProcessMutex::acquire)
//!   waits for the lock, [`acquire_timeout`](InterProcessMutex::acquire_timeout) limits the wait,
//!   and [`try_acquire`](InterProcessMutex::try_acquire) does not wait.
//!   [`enter`](InterProcessMutex::enter) reports your queue position before you wait.
//! * Code inside [`with_lock`](InterProcessMutex::with_lock) or [`Guard::run`] can acquire the same
//!   lock again, at any depth. [`reentrant`] lets code that is ported from Curator call `acquire`
//!   twice in a row. See [Reentrancy](InterProcessMutex#reentrancy).
//! * [`KeyedMutex`] provides one mutex for each account, file name or other key.
//! * [`InterProcessReadWriteLock`] admits many readers or one writer. Its read and write locks have
//!   the same methods as the mutex.
//! * [`InterProcessSemaphoreV2`] limits the number of concurrent holders.
//! * [`InterProcessMultiLock`] acquires a set of locks as a unit: either all of them or none.
//! * [`Guard::fencing_token`] lets an external resource reject writes from a former holder.
//!   [`Guard::fenced_multi`] gives the same protection for writes to ZooKeeper.
//! * [`Revoker`] requests that a holder release its lock. The holder receives such requests from
//!   [`Guard::revocations`].
//! * [`participants`](InterProcessMutex::participants) lists the holder and the waiters, and
//!   [`explain`](InterProcessMutex::explain) returns a printable report. [`Contenders`] lists them
//!   when you do not know which recipe uses a path.
//!
//! ## Leader election
//!
//! * [`LeaderLatch`] elects one leader among its participants.
//! * [`LeaderSelector`] runs a job whenever this process is the leader.
//!   [`spawn`](LeaderSelector::spawn) runs it in the background and supports graceful shutdown.
//! * [`LeaderObserver`] tracks the leader without joining the election.
//! * [`LeaderLatch::hand_over`] and [`LeaderSelector::hand_over`] transfer leadership to a specific
//!   participant. [`LeaderObserver::set_successor`] chooses the next leader.
//!
//! ## Shared values and counters
//!
//! * [`SharedCount`] and [`SharedValue`] hold a value that any client can read, set and watch.
//! * [`DistributedAtomicLong`] and [`DistributedAtomicInteger`] are counters that many clients
//!   update atomically. [`DistributedAtomicValue`] does the same for arbitrary bytes.
//! * [`CachedAtomicLong`] allocates unique numbers.
//! * `TypedNode` stores a value of your own type in one znode. `Configuration` deserializes a whole
//!   subtree into such a value. Both types require the `serde` feature.
//!
//! ## Membership and discovery
//!
//! * [`PersistentNode`] ensures that a node exists for as long as this process runs. Use
//!   [`PersistentTtlNode`] if the node needs children.
//! * [`GroupMember`] joins a group of live processes and reports who joins and leaves. [`Group`]
//!   watches a group without joining it.
//! * `ServiceDiscovery` registers and looks up service instances, including those registered by
//!   Java programs. It requires the `discovery` feature.
//!
//! ## Watches and caches
//!
//! * [`PersistentWatcher`] reports changes to a node or a subtree.
//! * [`CuratorCache`] keeps read-mostly nodes in memory and reports changes along with their data.
//!
//! ## Barriers and transactions
//!
//! * [`DistributedBarrier`] blocks clients until the barrier is removed.
//! * [`DistributedDoubleBarrier`] makes clients start and finish a computation together.
//! * [`CyclicBarrier`] makes clients wait for each other after each step of a computation.
//! * [`TransactionCoordinator`] and [`TransactionParticipant`] commit changes atomically across
//!   several services.
//!
//! ## Queues
//!
//! * [`DistributedQueue`] distributes work to available consumers. [`DistributedPriorityQueue`],
//!   [`DistributedDelayQueue`] and [`DistributedIdQueue`] add priorities, delays and item ids.
//!   Failed items are redelivered with backoff, up to an optional
//!   [limit](QueueBuilder::max_deliveries). The `serde` feature adds typed items.
//! * [`SimpleDistributedQueue`] is a queue for items that you can afford to lose.
//! * [`QueueSharder`] spreads a queue over several paths when it grows too large for one.
//!
//! # Cargo features
//!
//! No features are enabled by default.
//!
//! * `serde` adds `TypedNode` and `Configuration`. The types that you store in them must implement
//!   `Serialize` and `Deserialize`, so your crate also needs `serde` with the `derive` feature.
//! * `metrics` records lock wait and hold times, leadership and queue deliveries through the
//!   [`metrics`](https://docs.rs/metrics) crate. See `docs/operations/monitoring.md` in the
//!   repository.
//! * `discovery` adds `ServiceDiscovery` and its related types. It implies `serde`.
//! * `tower` adds `ServiceCache::discover`, which feeds tower's load balancers. It implies
//!   `discovery`.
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
//!     while !term.is_cancelled() {
//!         // Do one step of the work, and send `term.fencing_token()` with every write.
//! #       tokio::task::yield_now().await;
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Build the selector with [`auto_requeue`](LeaderSelectorBuilder::auto_requeue), and make
//! `shutdown` complete on SIGTERM or SIGINT. If your service already has a [`CancellationToken`],
//! pass it to [`shutdown_token`](LeaderSelectorBuilder::shutdown_token) instead. The shutdown takes
//! at most five seconds by default, even during an outage. After `serve` returns, call
//! [`Client::close`](zk_client::Client::close) to close the session, which also releases
//! leadership. A process that exits without handling these signals blocks the next leader until its
//! session times out. See `examples/src/bin/service.rs` in the repository for the full program and
//! for advice on choosing the session timeout.
//!
//! The job must not block its thread. Unlike the Java client, which has its own threads, this
//! client keeps the session alive from a task on your runtime, and the session expires if that task
//! is starved. Move long computations to [`LeaderTerm::spawn_blocking`], which keeps leadership
//! until they have stopped.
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
//!   cancels its work at this stage. Use [`run_until`](Guard::run_until) to cancel at a different
//!   stage.
//! * **Lost**: the node was deleted or the session expired. Expiry is either reported by a server
//!   or inferred from the client's own clock. The guard never recovers. After an expiry the client
//!   opens a new session, and a new `acquire` starts at the back of the queue.
//!
//! The client cannot stop work in a paused process or on a blocked thread, and it cannot detect
//! that its clock runs slow. In those cases only the protected resource can distinguish the old
//! holder from the new one. The resource must reject any [fencing token](FencingToken) lower than
//! the highest token it has seen.
//!
//! # Change streams
//!
//! A stream starts with the state at its first poll. From then on, a background task buffers up to
//! 256 unread items, so a busy reader still sees a change that was later undone. While the buffer
//! is full, further changes are coalesced, but the latest state is never lost. A buffered item can
//! be out of date, so call the recipe's `state` method for the current one.
//!
//! A `Configuration` stream has no buffer, and always yields the latest value.
//!
//! # Cancellation
//!
//! Every acquire method is cancel safe. Its future can be dropped at any await point, for example
//! by `select!`, a timeout or a task abort. Doing so does not leak nodes, watches or tasks, even if
//! connections or replies were lost.
//!
//! Guards can be dropped anywhere, even outside a runtime. When the client and all its guards are
//! dropped, the client tries to close its session. If it cannot reach a server within one second,
//! any remaining nodes are deleted when the session expires.
//!
//! # Node names and data
//!
//! Nodes follow Curator 5's naming scheme (`_c_<uuid>-lock-<sequence>`) and, as in Curator, contain
//! the address of the local host. Their parents are container nodes, which the server deletes some
//! time after they become empty. Election candidates use version 8 UUIDs, which Java programs do
//! not generate. [`hand_over`](LeaderLatch::hand_over) relies on this to recognize candidates from
//! this crate.
//!
//! After 2^31 nodes have been created under one parent, the sequence counter overflows and the
//! server gives every new node the same number. At 2,000 acquisitions per second this takes twelve
//! days, assuming that the parent is never empty long enough to be deleted. After an overflow, the
//! locks in this crate fall back to ordering contenders by when their nodes were created. Java
//! Curator has no such fallback, and can grant the lock to two holders at once. If Java programs
//! share the lock, delete the parent while the lock is idle, before the counter overflows. The
//! number of nodes created so far is `(cversion + num_children) / 2`, using the parent's
//! [`Stat`](zk_client::Stat).

#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod atomic;
pub mod barriers;
pub mod cache;
#[cfg(feature = "serde")]
pub mod config;
#[cfg(feature = "discovery")]
pub mod discovery;
pub mod error;
#[cfg(feature = "serde")]
pub mod format;
pub mod guard;
pub mod inspect;
pub mod leader;
pub mod locks;
pub mod nodes;
pub mod operation;
pub mod queues;
pub mod shared;
pub mod two_phase_commit;

mod commit_marker;
mod hold;
#[cfg(feature = "serde")]
mod payload;
mod session;
mod stream;
mod sync;
mod telemetry;
mod validate;
mod wait_queue;
mod watch;
mod znode;

pub use barriers::{DistributedBarrier, DistributedDoubleBarrier};
pub use error::Error;
pub use guard::Guard;
pub use leader::{LeaderLatch, LeaderSelector};
pub use locks::InterProcessMutex;
pub use queues::DistributedQueue;
