//! Apache Curator's recipes for Rust. They use the same nodes as Java Curator, so that Java and Rust programs can share a
//! lock.
//!
//! ```
//! use zk_client::Client;
//! use zk_recipes::InterProcessMutex;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // A server inside this process, for tests. Elsewhere: "zk1:2181,zk2:2181,zk3:2181/app".
//! let server = zk_server_lite::ZkServer::start().await?;
//! let client = Client::connect(server.connect_string()).await?;
//!
//! let mutex = InterProcessMutex::new(&client, "/locks/report")?;
//! let guard = mutex.acquire().await?;
//! let token = guard.fencing_token();
//! // `run` stops the work before another process can have the lock.
//! guard.run(async { println!("written under {token}") }).await?;
//! guard.release().await?;
//! # client.close().await?;
//! # Ok(()) }
//! ```
//!
//! # Which recipe for which need
//!
//! | you need | use |
//! |---|---|
//! | one process at a time at some work, in the order in which they asked | [`InterProcessMutex::acquire`] |
//! | the same, for a limited time or without waiting | [`acquire_timeout`](InterProcessMutex::acquire_timeout), [`try_acquire`](InterProcessMutex::try_acquire) |
//! | code under the lock that acquires the same lock again | [`Guard::reenter`]; [`acquire_as`](InterProcessMutex::acquire_as) with an [`Owner`] where the guard cannot be passed on |
//! | to see who holds the lock, and who waits for whom | [`participants`](InterProcessMutex::participants); [`explain`](InterProcessMutex::explain) prints it; [`Contenders`] does without knowing the recipe |
//! | to know your place in the queue before you wait | [`enter`](InterProcessMutex::enter) |
//! | to ask the holder to release the lock | [`Revoker`]; the holder listens to [`revocations`](Guard::revocations) |
//! | a resource that refuses the writes of a former holder | [`fencing_token`](Guard::fencing_token); for writes to ZooKeeper itself [`fenced_multi`](Guard::fenced_multi) |
//! | many readers or one writer | [`InterProcessReadWriteLock`], whose two sides have the same methods |
//! | a limited number of clients at the same time | [`InterProcessSemaphoreV2`] |
//! | several locks, or none of them | [`InterProcessMultiLock`] |
//! | a leader among all who take part | [`LeaderLatch`] |
//! | to run work whenever it is this process's turn to lead | [`LeaderSelector`] |
//! | to know who leads, without taking part | [`LeaderObserver`] |
//! | to hand the leadership over to a certain participant | [`LeaderLatch::hand_over`], [`LeaderSelector::hand_over`]; [`LeaderObserver::set_successor`] |
//! | a number or a value that all clients read, set and follow | [`SharedCount`], [`SharedValue`] |
//! | a number that many clients add to | [`DistributedAtomicLong`], [`DistributedAtomicInteger`]; [`DistributedAtomicValue`] for what is no number |
//! | a value of a type of one's own, or a whole configuration of them | `Node`, `Configuration`, with the feature `serde` |
//! | numbers that are each given out once | [`CachedAtomicLong`] |
//! | a node that others see for as long as this process lives | [`PersistentNode`]; [`PersistentTtlNode`] if it has children |
//! | a list of live processes, and to be told who joins and leaves | [`GroupMember`]; [`Group`] for who is no member itself |
//! | to find a process that offers a service, also one in Java | `ServiceDiscovery`, with the feature `discovery` |
//! | to be told of each change of a node, or of all below it | [`PersistentWatcher`] |
//! | nodes that are read more often than they change, in memory; and to be told of each change with the data | [`CuratorCache`] |
//! | clients that begin together, and end together | [`DistributedDoubleBarrier`] |
//! | clients that wait for each other after each step of their work | [`CyclicBarrier`] |
//! | to hold up all clients for a while | [`DistributedBarrier`] |
//! | changes that several services make together or not at all | [`TransactionCoordinator`], [`TransactionParticipant`] |
//! | to hand work to whichever process is free | [`DistributedQueue`]; [`DistributedPriorityQueue`], [`DistributedDelayQueue`], [`DistributedIdQueue`] |
//! | a queue of hints, of which some may be lost | [`SimpleDistributedQueue`] |
//! | more items than one path can have | [`QueueSharder`] |
//!
//! These are all recipes that Curator's documentation lists, and some more.
//!
//! # Cargo features
//!
//! None is on by default.
//!
//! * `serde` adds `Node` and `Configuration`. The types of their values derive `Serialize` and `Deserialize`, so the program needs the crate
//!   `serde`, too, with its feature `derive`.
//! * `discovery` adds `ServiceDiscovery` and all that belongs to it. It includes `serde`.
//!
//! # In a service
//!
//! One of several replicas leads and does a job, the others wait. On shutdown the next one begins at once.
//!
//! ```no_run
//! # type Failure = Box<dyn std::error::Error + Send + Sync>;
//! # async fn job(token: zk_recipes::FencingToken) -> Result<(), std::io::Error> { Ok(()) }
//! use zk_recipes::LeaderSelector;
//!
//! /// Runs the job whenever this replica leads, until `shutdown` is ready.
//! async fn serve(
//!     selector: &LeaderSelector,
//!     shutdown: impl Future<Output = ()>,
//! ) -> Result<(), Failure> {
//!     tokio::select! {
//!         // Drops the job at the await point where it is, and after that gives the leadership back.
//!         () = shutdown => Ok(()),
//!         // The job is also dropped before another replica can lead, and begins again in the next term. With `auto_requeue` only an
//!         // error ends this: that of the election, or that of the job.
//!         ended = selector.run(|term| job(term.fencing_token())) => Ok(ended??),
//!     }
//! }
//! ```
//!
//! The selector is built with [`auto_requeue`](LeaderSelectorBuilder::auto_requeue). `shutdown` is ready when the process gets SIGTERM or
//! SIGINT. Call [`Client::close`](zk_client::Client::close) when `serve` has returned: it ends the session, and with it the leadership. A
//! process that does not handle these signals leaves the leadership to the session timeout. The repository's
//! `examples/src/bin/service.rs` is the whole program, and says how to choose that timeout.
//!
//! The job must not block its thread: the session is kept by a task of the same runtime, not by a thread as in Java, and
//! expires if that task cannot run. Long computations belong into `tokio::task::spawn_blocking`.
//!
//! # What a lost connection means
//!
//! Whatever a recipe holds belongs to the *session* of its client. The server ends a session when it has not heard from
//! the client for the session timeout, and then another client can have the lock. There are three steps:
//!
//! * **Suspended**: the connection is lost, or leads to a server that is cut off from its ensemble. The session may still
//!   live, and nobody else has the lock yet. When the connection is back with the same session, the guard reads its node
//!   and is held again.
//! * **Unsafe**: the [safety deadline](zk_client::Client::safe_for) has passed without a quorum confirming the session. From now on
//!   another client may have the lock. This is when [`run`](Guard::run) stops the work;
//!   [`run_until`](Guard::run_until) takes another of the steps.
//! * **Lost**: the session is over, as a server or the client's own clock says, or the node was deleted. The guard stays
//!   lost. The client opens a new session; a new `acquire` starts at the end of the queue.
//!
//! A client cannot stop work in a process that is paused or on a thread that is blocked. Nor can it notice that its clock
//! runs slow. In these cases only the resource can tell the
//! old holder from the new one: it has to refuse a smaller [fencing token](FencingToken) than it has seen.
//!
//! # Cancellation
//!
//! The future of every acquiring function may be dropped at any await point, by `select!`, a time-out or the end of its
//! task. No node, no watch and no task stays behind, also when connections and replies were lost. Guards may be dropped
//! anywhere, also outside of a runtime. If the client is dropped at the same time, its session is closed if a server can
//! be reached within a second; otherwise the session timeout removes what is left.
//!
//! # Names and data of nodes
//!
//! Nodes are named as Curator 5 names them (`_c_<uuid>-lock-<sequence>`) and hold what Curator's hold, the address of
//! this host. Their parents are containers, which servers delete when they have been empty for a while. The UUIDs of those who want to
//! lead are of version 8, which Java programs do not use: [`hand_over`](LeaderLatch::hand_over) knows them by that.
//!
//! After 2^31 creates below one path servers give every new node the same number: after twelve days at 2,000 grants a
//! second, if the path is never empty for long. The locks of this crate then go by the time of creation. Java Curator
//! does not, and lets two holders in: if Java programs use the path too, delete it before, while nobody uses it.
//! `(cversion + num_children) / 2` of its [`Stat`](zk_client::Stat) is the number of creates so far.

mod barriers;
mod contenders;
#[cfg(feature = "discovery")]
mod discovery;
mod error;
mod guard;
mod kit;
mod leader;
mod locks;
mod nodes;
mod participant;
mod pending_acquire;
mod queues;
mod revocation;
mod transactions;
#[cfg(feature = "serde")]
mod typed;
mod values;

pub use barriers::{
    CyclicBarrier, CyclicBarrierBuilder, CyclicMember, DistributedBarrier,
    DistributedDoubleBarrier, DoubleBarrierGuard, PassedGeneration,
};
pub use contenders::{Contenders, RecipeKind};
#[cfg(feature = "discovery")]
pub use discovery::{
    DownInstancePolicy, ProviderStrategy, RandomStrategy, RoundRobinStrategy, ServiceCache,
    ServiceChange, ServiceChanges, ServiceDiscovery, ServiceInstance, ServiceInstanceBuilder,
    ServiceProvider, ServiceProviderBuilder, ServiceRegistration, ServiceType, StickyStrategy,
    UriSpec,
};
pub use error::{Error, ErrorKind};
pub use guard::{FencingToken, Guard, GuardWatcher, HoldStateChanges};
pub use kit::hold_state::{HoldState, LossReason};
pub use kit::managed_node::NodeState;
pub use kit::stop::StopWhen;
pub use kit::tree_cache::CacheState;
pub use kit::tree_cache::node::CachedNode;
pub use leader::{
    LeaderChanges, LeaderLatch, LeaderLatchBuilder, LeaderObserver, LeaderSelector,
    LeaderSelectorBuilder, LeaderState, LeaderStateChanges,
};
pub use locks::{
    InterProcessMultiLock, InterProcessMutex, InterProcessReadWriteLock,
    InterProcessSemaphoreMutex, InterProcessSemaphoreV2, LeaseCount, LockMember, MultiLockBuilder,
    MutexBuilder, Owner, ReadLock, ReadWriteLockBuilder, SemaphoreBuilder, WriteLock,
};
pub use nodes::{
    CacheChange, CacheChanges, CacheSnapshot, CuratorCache, CuratorCacheBuilder, Group,
    GroupChange, GroupChanges, GroupMember, Member, NodeStateChanges, PersistentNode,
    PersistentNodeBuilder, PersistentTtlNode, PersistentWatcher, PersistentWatcherBuilder,
};
pub use participant::{Explanation, Participant};
pub use pending_acquire::PendingAcquire;
pub use queues::{
    Delivery, DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue,
    DistributedQueue, Put, QueueBuilder, QueueConsumer, QueueSharder, QueueSharderBuilder,
    QueuedItem, ShardedConsumer, SimpleDistributedQueue,
};
pub use revocation::{REVOKE_MESSAGE, Revocations, Revoker};
pub use transactions::{
    AbortReason, DecidedTransaction, Transaction, TransactionBuilder, TransactionCoordinator,
    TransactionDecision, TransactionParticipant, TransactionTask, VoteRequest,
};
#[cfg(feature = "serde")]
pub use typed::{Configuration, ConfigurationChanges, Format, Json, Node, NodeChanges};
pub use values::{
    CachedAtomicInteger, CachedAtomicLong, CountChanges, DistributedAtomicInteger,
    DistributedAtomicLong, DistributedAtomicValue, SharedCount, SharedValue, ValueChanges,
    VersionedCount, VersionedValue,
};
