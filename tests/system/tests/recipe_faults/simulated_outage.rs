//! Calls every public async method during a total outage, in simulated time.
//!
//! Each row of the table runs with cold and warm local state, and with servers that refuse
//! connections or that have gone silent. The same table checks that recipes wait out a read-only
//! server, and refuse ClickHouse Keeper.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{Stream, StreamExt as _};
use testkit::proxy::Proxy;
use tests::recipe_fixture::wait_state;
use tests::recipe_support::locks::is_read_only;
use tests::recipe_support::queues::queue_at;
use tests::recipe_support::{assert_unreachable, start_outage};
use tests::server::{Connect as _, TestServer};
use tokio::time::{Instant, sleep, timeout};
use zk_client::retry::{Retry, RetryForever, RetryOneTime};
use zk_client::{Acl, Client, ErrorCode, OpCode, Outcome};
use zk_recipes::atomic::{CachedAtomicLong, DistributedAtomicLong, DistributedAtomicValue};
use zk_recipes::cache::{CuratorCache, PersistentWatcher};
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_recipes::guard::{LockState, LossReason, StopWhen};
use zk_recipes::inspect::{Contenders, RecipeKind};
use zk_recipes::jobs::{Backlog, Guarantee, JobControl, JobStatus, Schedule, ScheduledJob};
use zk_recipes::leader::{LeaderObserver, LeaderSelectorHandle, LeaderTerm};
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreMutex,
    InterProcessSemaphoreV2, KeyedMutex, LockMember, Revoker,
};
use zk_recipes::nodes::{Group, GroupMember, PersistentNode, PersistentTtlNode};
use zk_recipes::partitions::{GroupStatus, PartitionSet, Partitioner};
use zk_recipes::queues::{
    Delivery, DistributedDelayQueue, DistributedIdQueue, QueueConsumer, QueueSharder,
    SimpleDistributedQueue,
};
use zk_recipes::shared::{SharedCount, SharedValue};
use zk_recipes::two_phase_commit::{
    DecidedTransaction, Transaction, TransactionCoordinator, TransactionParticipant,
    TransactionTask, VoteRequest,
};
use zk_recipes::{
    DistributedBarrier, DistributedDoubleBarrier, DistributedQueue, Error, InterProcessMutex,
    LeaderLatch, LeaderSelector,
};

const PATH: &str = "/recipe";
const SECOND: Duration = Duration::from_secs(1);
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// A call that is still pending after this long is assumed to wait indefinitely.
const FOREVER: Duration = Duration::from_secs(180);

/// How a method must behave during an outage.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Expect {
    /// Fails as unreachable when the retry policy gives up, and has no effect.
    Read,
    /// Like `Read`, but the outcome may be unknown if the client had not noticed the outage.
    Write,
    /// Fails as unreachable when the retry policy gives up, and may continue in the background.
    Detached,
    /// Fails as unreachable soon after the caller's timeout of one second.
    Timed,
    /// Like `Timed`, but the other members may have seen the call.
    TimedWrite,
    /// Returns within a few seconds. Cleanup continues in the background.
    Shutdown,
    /// Returns no later than when the session is lost, with any result.
    Returns,
    /// Keeps waiting for the ensemble to recover.
    Waits,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    /// The client has never been connected.
    Cold,
    /// The recipe has been used, and the client knows that it is disconnected.
    Refused,
    /// The recipe has been used, and the client has not noticed yet that the servers are silent.
    Silent,
    /// The recipe has been used, and the client has since connected to a read-only server.
    ReadOnly,
    /// There is no outage, but the client is about to find that the server is ClickHouse Keeper.
    Keeper,
}

struct Scenario {
    server: TestServer,
    proxy: Proxy,
    client: Client,
    mode: Mode,
}

/// What a call did. `result` is `None` if the call was still pending.
#[derive(Debug)]
struct Observation {
    result: Option<Result<(), Error>>,
    elapsed: Duration,
    changed_data: bool,
}

impl Scenario {
    async fn new(mode: Mode) -> Self {
        let server = TestServer::simulated(SECOND);
        let proxy = server.proxy();
        proxy.refuse(mode == Mode::Cold);
        let mut builder = proxy.builder(SESSION_TIMEOUT);
        if mode == Mode::ReadOnly {
            builder = builder.allow_read_only();
        }
        let client = builder.start().unwrap();
        if mode == Mode::Keeper {
            proxy.emulate_keeper();
        } else if mode != Mode::Cold {
            wait_state(&client, |state| state.is_connected()).await;
        }
        Self {
            server,
            proxy,
            client,
            mode,
        }
    }

    async fn start_outage(&self) {
        match self.mode {
            Mode::Cold | Mode::Refused => start_outage(&self.client, &self.proxy).await,
            Mode::Silent => self.proxy.blackhole(true),
            Mode::ReadOnly => {
                self.proxy.emulate_read_only(true);
                self.proxy.disconnect_all();
                wait_state(&self.client, is_read_only).await;
            }
            Mode::Keeper => {}
        }
    }

    /// Starts the outage, makes the call, and then ends the outage.
    async fn observe(&self, call: LocalBoxFuture<'_, Result<(), Error>>) -> Observation {
        let observer = self.server.proxy().client(SESSION_TIMEOUT).await;
        // Let background work finish, so that it is not attributed to the call.
        sleep(SECOND / 10).await;
        let before = stored_data(&observer).await;
        self.start_outage().await;
        let started = Instant::now();
        let result = timeout(FOREVER, call).await.ok();
        let elapsed = started.elapsed();
        if self.mode != Mode::Keeper {
            self.proxy.heal();
        }
        if self.mode == Mode::ReadOnly {
            self.proxy.disconnect_all();
        }
        sleep(SESSION_TIMEOUT).await;
        let after = stored_data(&observer).await;
        // A delivery that is abandoned has its attempt count appended to the item.
        let is_same = |(old, new): (&Bytes, &Bytes)| new.starts_with(old);
        let changed_data =
            !before.keys().eq(after.keys()) || !before.values().zip(after.values()).all(is_same);
        Observation {
            result,
            elapsed,
            changed_data,
        }
    }
}

/// Returns the data of all persistent nodes that have any.
async fn stored_data(client: &Client) -> BTreeMap<String, Bytes> {
    let (mut data, mut paths) = (BTreeMap::new(), vec!["/".to_owned()]);
    while let Some(path) = paths.pop() {
        let (Ok(node), Ok(children)) =
            tokio::join!(client.get_data(&path), client.get_children(&path))
        else {
            continue;
        };
        let parent = path.trim_end_matches('/');
        paths.extend(children.names.iter().map(|name| format!("{parent}/{name}")));
        // A partitioner gets its share whenever it connects.
        let is_share = path.contains("/assignments/");
        if !node.data.is_empty() && node.stat.ephemeral_owner.0 == 0 && !is_share {
            data.insert(path, node.data);
        }
    }
    // A job's replica creates these whenever it first connects.
    let replicas = client.exists(format!("{PATH}/replicas")).await.unwrap();
    if replicas.is_some_and(|stat| stat.num_children > 0) {
        data.remove(&format!("{PATH}/state"));
        data.remove(&format!("{PATH}/control"));
    }
    data
}

impl Observation {
    fn satisfies(&self, expect: Expect, mode: Mode) -> bool {
        let Some(result) = &self.result else {
            return expect == Expect::Waits;
        };
        let detection = match mode {
            Mode::Silent => SESSION_TIMEOUT * 2 / 3,
            _ => Duration::ZERO,
        };
        let limit = match expect {
            Expect::Waits => return false,
            Expect::Returns => SESSION_TIMEOUT * 4 / 3,
            Expect::Shutdown => SECOND * 5,
            // In-flight requests get five seconds in addition to the timeout.
            Expect::Timed | Expect::TimedWrite if mode == Mode::Silent => SECOND * 6,
            Expect::Timed | Expect::TimedWrite => SECOND,
            _ => detection + CONNECTION_TIMEOUT,
        };
        let is_expected = match (expect, result) {
            (Expect::Returns, _) | (Expect::Shutdown, Ok(())) => true,
            (_, Ok(())) => false,
            (_, Err(error)) => {
                let is_outcome_expected = match error.outcome() {
                    Outcome::NotDone => !self.changed_data,
                    _ if expect == Expect::Write => mode == Mode::Silent,
                    _ => matches!(
                        expect,
                        Expect::Detached | Expect::Shutdown | Expect::TimedWrite
                    ),
                };
                let may_apply_twice = error.outcome() != Outcome::NotDone
                    && matches!(expect, Expect::Write | Expect::TimedWrite);
                let is_retry_expected = error.is_transient() || may_apply_twice;
                error.is_unreachable() && is_retry_expected && is_outcome_expected
            }
        };
        is_expected && self.elapsed <= limit + SECOND / 2
    }
}

/// Converts the output of any async method to success or failure.
trait Report {
    fn report(self) -> Result<(), Error>;
}

impl<T, E: Into<Error>> Report for Result<T, E> {
    fn report(self) -> Result<(), Error> {
        self.map(drop).map_err(Into::into)
    }
}

macro_rules! infallible {
    ($($type:ty),*) => {$(
        impl Report for $type {
            fn report(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}
infallible!((), LossReason, LockState);

impl<T> Report for Option<T> {
    fn report(self) -> Result<(), Error> {
        Ok(())
    }
}

/// Adapts a stream so that `next` returns only when the stream ends, or reports that the server is
/// unsupported.
struct Drain<S>(S);

impl<S: Stream<Item: Report> + Unpin> Drain<S> {
    async fn next(&mut self) -> Result<(), Error> {
        while let Some(item) = self.0.next().await {
            match item.report() {
                Err(error) if error.code() == Some(ErrorCode::UNIMPLEMENTED) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Lets the table call associated functions, and methods with borrowed arguments.
struct Calls(Client);

impl Calls {
    async fn detect(&self) -> impl Report {
        RecipeKind::detect(&self.0, PATH).await
    }

    async fn read(&self) -> impl Report {
        Contenders::read(&self.0, PATH).await
    }

    async fn attempt_revoke(&self) -> impl Report {
        Revoker::attempt_revoke(&self.0, "/recipe/lock-0000000000").await
    }

    async fn start(&self) -> impl Report {
        PersistentWatcher::start(&self.0, PATH).await
    }

    async fn send(&self) -> impl Report {
        queue_at(&self.0, PATH).put("x").send().await
    }

    async fn buffered(&self) -> impl Report {
        queue_at(&self.0, PATH).put("x").buffered().await
    }
}

/// Like [`Calls`], for the status of a job.
struct Statuses(Client);

impl Statuses {
    async fn read(&self) -> impl Report {
        JobStatus::read(&self.0, PATH).await
    }
}

/// Like [`Calls`], for the status of a partitioned group.
struct GroupStatuses(Client);

impl GroupStatuses {
    async fn read(&self) -> impl Report {
        GroupStatus::read(&self.0, PATH).await
    }
}

struct Case {
    /// The file in `zk-recipes/src` that defines the method.
    source: &'static str,
    method: &'static str,
    expect: Expect,
    modes: &'static [Mode],
    run: fn(&Scenario) -> LocalBoxFuture<'_, Result<Observation, Error>>,
}

/// Builds the table. A `handle` needs no server, so its methods also run cold, and are called once
/// before a warm outage. A `held` value is obtained from the server, so it is always warm. A
/// `cold` row runs only before the first connection.
macro_rules! cases {
    ($($source:literal: $kind:ident $client:ident, $binding:pat = $setup:expr => $receiver:ident {
        $($method:ident $args:tt => $expect:ident,)*
    })*) => {
        vec![$($(Case {
            source: $source,
            method: stringify!($method),
            expect: Expect::$expect,
            modes: cases!(@modes $kind),
            run: |scenario| Box::pin(async move {
                let $client = &scenario.client;
                #[allow(unused_mut, unused_variables, reason = "the rows share their setup")]
                let $binding = $setup;
                cases!(@warm $kind, scenario, $receiver.$method $args);
                Ok(scenario.observe(Box::pin(async { $receiver.$method $args.await.report() })).await)
            }),
        },)*)*]
    };
    (@modes handle) => { &[Mode::Cold, Mode::Refused, Mode::Silent] };
    (@modes held) => { &[Mode::Refused, Mode::Silent] };
    (@modes cold) => { &[Mode::Cold] };
    (@warm handle, $scenario:ident, $call:expr) => {
        if matches!($scenario.mode, Mode::Refused | Mode::Silent | Mode::ReadOnly) {
            drop(timeout(SECOND, $call).await.map(Report::report));
        }
    };
    (@warm $kind:ident, $scenario:ident, $call:expr) => {};
}

fn endless() -> impl Future<Output = Result<(), Error>> {
    std::future::pending()
}

fn scheduled_job(client: &Client) -> Result<ScheduledJob, Error> {
    let yearly = Schedule::cron("@yearly", "UTC").unwrap();
    ScheduledJob::builder(client, PATH, yearly, Guarantee::AtMostOnce).start(|_| endless())
}

fn partitioner(client: &Client) -> Result<Partitioner, Error> {
    let builder = Partitioner::builder(client, PATH, ["a"]);
    builder.grace_period(SECOND).start(|_| endless())
}

fn instance() -> ServiceInstance {
    ServiceInstance::builder("web").id("1").build()
}

async fn delivery(client: &Client) -> Result<(Delivery, QueueConsumer), Error> {
    let queue = DistributedQueue::new(client, PATH)?;
    queue.put("item").await?;
    let mut consumer = queue.consume();
    Ok((consumer.next().await.unwrap()?, consumer))
}

async fn transaction(
    client: &Client,
) -> Result<(Transaction, VoteRequest, TransactionParticipant), Error> {
    let mut participant = TransactionParticipant::start(client, PATH, "stock")?;
    let begin = TransactionCoordinator::new(client, PATH)?.begin("1");
    let begin = begin.participant("stock", "").timeout(FOREVER * 10);
    let transaction = begin.start().await?;
    match participant.next().await.unwrap()? {
        TransactionTask::Vote(vote) => Ok((transaction, vote, participant)),
        task => panic!("expected a vote request, got {task:?}"),
    }
}

async fn decided(client: &Client) -> Result<DecidedTransaction, Error> {
    let (transaction, vote, mut participant) = transaction(client).await?;
    vote.yes().await?;
    transaction.decision().await?;
    match participant.next().await.unwrap()? {
        TransactionTask::Apply(decided) => Ok(decided),
        task => panic!("expected a decision, got {task:?}"),
    }
}

/// Returns a latch that leads, and one with the id `next` that waits behind it.
async fn latches(client: &Client) -> Result<(LeaderLatch, LeaderLatch), Error> {
    let leader = LeaderLatch::start(client, PATH)?;
    drop(leader.leadership().await?);
    let next = LeaderLatch::start(client, PATH)?;
    Ok((leader, next))
}

async fn term(client: &Client) -> Result<(LeaderTerm, LeaderSelectorHandle), Error> {
    let (sender, mut terms) = tokio::sync::mpsc::unbounded_channel();
    let handle = LeaderSelector::new(client, PATH)?.spawn(move |term| {
        sender.send(term).unwrap();
        endless()
    });
    Ok((terms.recv().await.unwrap(), handle))
}

type Settings = BTreeMap<String, u32>;

#[rustfmt::skip]
fn table() -> Vec<Case> {
    cases! {
        "": handle c, r = c => r {
            create("/node", "x") => Write, delete("/node") => Write, set_data("/node", "x") => Write,
            set_acl("/node", [Acl::open_unsafe()]) => Write, exists("/") => Read, get_data("/") => Read,
            get_children("/") => Read, get_acl("/") => Read, sync("/") => Read, watch("/") => Read,
            add_auth("digest", "bob:secret") => Returns,
        }
        "": held c, r = c => r { close() => Shutdown, }
        "locks/lock": handle c, r = InterProcessMutex::new(c, PATH)? => r {
            acquire() => Waits,
            acquire_timeout(SECOND) => Timed,
            try_acquire() => Read, participants() => Read, explain() => Read,
        }
        "locks/section": handle c, r = InterProcessMutex::new(c, PATH)? => r {
            with_lock(async |_| ()) => Waits, with_lock_timeout(SECOND, async |_| ()) => Timed,
        }
        "locks/lock": handle c, r = InterProcessReadWriteLock::new(c, PATH)?.read_lock().clone() => r {
            acquire() => Waits, acquire_timeout(SECOND) => Timed, try_acquire() => Read,
        }
        "locks/lock": handle c, r = KeyedMutex::new(c, PATH)?.key("a/b")? => r {
            acquire() => Waits, acquire_timeout(SECOND) => Timed, try_acquire() => Read,
        }
        "locks/lock": handle c, r = InterProcessSemaphoreMutex::new(c, PATH)? => r {
            acquire() => Waits, acquire_timeout(SECOND) => Timed, try_acquire() => Read,
        }
        "locks/semaphore": handle c, r = InterProcessSemaphoreV2::new(c, PATH, &SharedCount::new(c, "/limit", 2)?)? => r {
            acquire_many(2) => Waits, acquire_many_timeout(2, SECOND) => Timed,
            try_acquire() => Read, participants() => Read,
        }
        "locks/multi": handle c, r = InterProcessMultiLock::builder().lock(&InterProcessMutex::new(c, PATH)?).build()? => r {
            acquire() => Waits, with_lock(async |_| ()) => Waits, acquire_timeout(SECOND) => Timed,
            try_acquire() => Read,
        }
        "locks/multi": handle c, r = LockMember::from(&InterProcessMutex::new(c, PATH)?) => r { participants() => Read, }
        "locks/read_write": held c, (r, writer) = {
            let lock = InterProcessReadWriteLock::new(c, PATH)?;
            let writer = lock.write_lock().acquire().await?;
            (lock, writer)
        } => r { downgrade(writer) => Returns, }
        "locks/handle": cold c, mut r = InterProcessMutex::new(c, PATH)?.handle() => r {
            acquire() => Waits, acquire_timeout(SECOND) => Timed, try_acquire() => Read,
        }
        "locks/handle": held c, mut r = {
            // The row needs a value that does not borrow from this block.
            let lock = Box::leak(Box::new(InterProcessMutex::new(c, PATH)?.handle()));
            lock.acquire().await?
        } => r { acquire() => Returns, release() => Shutdown, }
        "inspect/contenders": handle c, r = Calls(c.clone()) => r { detect() => Read, read() => Read, }
        "locks/revocation": handle c, r = Calls(c.clone()) => r { attempt_revoke() => Write, }
        "guard/run": held c, r = InterProcessMutex::new(c, PATH)?.acquire().await? => r {
            run(endless()) => Returns, run_until(StopWhen::Lost, endless()) => Returns,
        }
        "guard/notice": held c, r = InterProcessMutex::new(c, PATH)?.acquire().await? => r {
            expiring(SECOND) => Returns,
        }
        "guard/ownership": held c, r = InterProcessMutex::new(c, PATH)?.acquire().await? => r {
            lost() => Returns, verify() => Read, release() => Shutdown,
        }
        "stream": held c, (mut r, _guard) = {
            let guard = InterProcessMutex::new(c, PATH)?.acquire().await?;
            (guard.state_changes(), guard)
        } => r { wait_for(|_| false) => Returns, }

        "leader/latch": handle c, r = LeaderLatch::start(c, PATH)? => r {
            participants() => Read, leader() => Read, explain() => Read,
        }
        "leader/latch": cold c, r = LeaderLatch::start(c, PATH)? => r { leadership() => Waits, leadership_timeout(SECOND) => Timed, }
        // Until it notices a silent server, a waiting latch reports the contention that it last
        // saw.
        "leader/latch": held c, (_leader, r) = latches(c).await? => r {
            leadership() => Waits, leadership_timeout(SECOND) => Returns, close() => Shutdown,
        }
        "leader/candidate": held c, (r, _next) = latches(c).await? => r {
            participants() => Read, leader() => Read, position() => Read, explain() => Read,
            close() => Shutdown,
        }
        "leader/observer": handle c, r = LeaderObserver::new(c, PATH)? => r {
            leader() => Read,
        }
        "leader/selector": handle c, r = LeaderSelector::new(c, PATH)? => r {
            run(|_| endless()) => Waits, run_timeout(SECOND, |_| endless()) => Timed,
        }
        "leader/selector": cold c, r = LeaderSelector::builder(c, PATH).auto_requeue().build()? => r { run(|_| endless()) => Waits, }
        "leader/job": held c, (r, _handle) = term(c).await? => r { cancelled() => Returns, }
        "leader/handle": held c, r = LeaderSelector::builder(c, PATH).auto_requeue().build()?.spawn(|_| endless()) => r {
            shutdown() => Shutdown, stopped() => Waits,
        }

        "barriers/barrier": handle c, r = DistributedBarrier::new(c, PATH)? => r {
            set() => Write, remove() => Write, wait() => Waits, wait_timeout(SECOND) => Timed,
        }
        "barriers/double_barrier/mod": handle c, r = DistributedDoubleBarrier::new(c, PATH, 2)? => r {
            enter() => Waits, enter_timeout(SECOND) => Timed, participants() => Read,
        }
        "barriers/double_barrier/mod": held c, r = DistributedDoubleBarrier::new(c, PATH, 1)?.enter().await? => r {
            leave() => Waits, leave_timeout(SECOND) => TimedWrite,
        }

        "atomic/number": handle c, r = DistributedAtomicLong::new(c, PATH)? => r {
            get() => Read, add(2) => Read, increment() => Read, decrement() => Read,
            try_update(|n| Some(n + 1)) => Read, compare_and_set(0, 1) => Read,
            initialize(1) => Write, set(1) => Write,
        }
        "atomic/value": handle c, r = DistributedAtomicValue::new(c, PATH)? => r {
            get() => Read, try_update(|_| Some("x")) => Read, compare_and_set("x", "y") => Read,
            initialize("x") => Write, set("x") => Write, delete() => Read,
        }
        "atomic/cached": handle c, r = CachedAtomicLong::new(&DistributedAtomicLong::new(c, PATH)?, NonZeroU32::MIN) => r {
            next() => Read,
        }
        "shared/count": handle c, r = SharedCount::new(c, PATH, 1)? => r { get() => Read, set(2) => Write, }
        "shared/count": held c, (r, read) = {
            let count = SharedCount::new(c, PATH, 1)?;
            (count.clone(), count.get().await?)
        } => r { try_set(read, 2) => Read, }
        "shared/value": handle c, r = SharedValue::new(c, PATH, "x")? => r { get() => Read, set("y") => Write, }
        "shared/value": held c, (r, read) = {
            let value = SharedValue::new(c, PATH, "x")?;
            (value.clone(), value.get().await?)
        } => r { try_set(&read, "y") => Read, }
        "config/typed_node": handle c, r = TypedNode::<u32>::new(c, PATH)? => r {
            get() => Read, set(&1) => Write, initialize(&1) => Write, update(|n| *n += 1) => Read,
            try_update(|_| Some(1)) => Read, delete() => Read,
        }
        "config/configuration": handle c, r = Configuration::<Settings>::start(c, PATH)? => r {
            fetch_latest() => Read, update(|_| ()) => Write, initialize(&Settings::new()) => Write,
        }

        "queues/kinds": handle c, r = DistributedQueue::new(c, PATH)? => r {
            put("x") => Write, put_all(["x", "y"]) => Write, peek() => Read, peek_many(2) => Read,
            len() => Read, is_empty() => Read, flush() => Returns,
        }
        "queues/kinds": handle c, r = DistributedQueue::builder(c, PATH).max_items(1).build()? => r { put("x") => Write, }
        "queues/kinds": handle c, r = DistributedDelayQueue::new(c, PATH)? => r {
            put("x", SECOND) => Write, put_at("x", std::time::UNIX_EPOCH) => Write,
        }
        "queues/kinds": handle c, r = DistributedIdQueue::new(c, PATH)? => r { put("x", "id") => Write, remove("id") => Write, }
        "queues/producer/put": handle c, r = Calls(c.clone()) => r { send() => Write, buffered() => Returns, }
        "queues/consumer/stream": handle c, mut r = DistributedQueue::new(c, PATH)?.consume() => r { next() => Waits, }
        "queues/consumer/stream": cold c, mut r = Drain(DistributedQueue::new(c, PATH)?.consume()) => r { next() => Waits, }
        "queues/consumer/stream": held c, (_delivery, mut r) = delivery(c).await? => r { close() => Shutdown, }
        "queues/consumer/delivery": held c, (r, _consumer) = delivery(c).await? => r {
            run(endless()) => Returns, ack() => Write,
            requeue() => Write, dead_letter() => Write, release() => Shutdown,
        }
        "queues/simple": handle c, r = SimpleDistributedQueue::new(c, PATH)? => r {
            put("x") => Write, put_all(["x"]) => Write, take() => Waits, take_timeout(SECOND) => Timed,
            poll() => Write, take_cancelled() => Returns, peek() => Read, peek_many(2) => Read,
            len() => Read, is_empty() => Read, flush() => Returns,
        }
        "queues/sharder": handle c, r = QueueSharder::<DistributedQueue>::builder(c, PATH).start()? => r { queue() => Returns, }
        "queues/sharder": handle c, mut r = QueueSharder::<DistributedQueue>::builder(c, PATH).start()?.consume() => r {
            next() => Waits, close() => Shutdown,
        }

        "cache/curator_cache": handle c, r = CuratorCache::start(c, PATH)? => r { sync() => Read, close() => Shutdown, }
        "cache/curator_cache": cold c, r = CuratorCache::start(c, PATH)? => r { wait_live() => Waits, }
        "cache/persistent_watcher": handle c, r = Calls(c.clone()) => r { start() => Read, }
        "cache/persistent_watcher": held c, mut r = Drain(PersistentWatcher::start(c, PATH).await?) => r { next() => Waits, }
        "nodes/persistent_node": handle c, r = PersistentNode::start(c, PATH, "")? => r { set_data("x") => Detached, }
        "nodes/persistent_node": cold c, r = PersistentNode::start(c, PATH, "")? => r { wait_created() => Waits, close() => Shutdown, }
        "nodes/persistent_node": held c, r = PersistentNode::start(c, PATH, "")? => r { close() => Shutdown, }
        "nodes/persistent_ttl_node": cold c, r = PersistentTtlNode::start(c, PATH, "", FOREVER)? => r {
            wait_created() => Waits, set_data("x") => Detached,
        }
        "nodes/group": handle c, r = Group::new(c, PATH)? => r { members() => Read, }
        "nodes/group": cold c, r = GroupMember::join(c, PATH, "a", "")? => r { wait_created() => Waits, leave() => Shutdown, }
        "nodes/group": held c, r = GroupMember::join(c, PATH, "a", "")? => r { set_data("x") => Detached, leave() => Shutdown, }

        "discovery/mod": handle c, r = ServiceDiscovery::new(c, PATH)? => r {
            names() => Read, instances("web") => Read, instance("web", "1") => Read,
        }
        "discovery/registration": cold c, r = ServiceDiscovery::new(c, PATH)?.register(instance())? => r {
            wait_created() => Waits, unregister() => Shutdown,
        }
        "discovery/registration": held c, r = ServiceDiscovery::new(c, PATH)?.register(instance())? => r {
            update(instance()) => Detached, unregister() => Shutdown,
        }
        "discovery/cache": handle c, r = ServiceDiscovery::new(c, PATH)?.cache("web")? => r { sync() => Read, }
        "discovery/cache": cold c, r = ServiceDiscovery::new(c, PATH)?.cache("web")? => r { wait_live() => Waits, }
        "discovery/endpoints": handle c, mut r = Drain(ServiceDiscovery::new(c, PATH)?.cache("web")?.discover(|_| Some(()))) => r { next() => Waits, }
        // A provider that has loaded keeps serving the last known instances.
        "discovery/provider": held c, r = ServiceDiscovery::new(c, PATH)?.provider("web").start()? => r {
            instance() => Returns, instances() => Returns,
        }
        "jobs/job": handle c, r = scheduled_job(c)? => r { status() => Read, }
        "jobs/job": held c, r = scheduled_job(c)? => r { shutdown() => Shutdown, stopped() => Waits, }
        "jobs/control": cold c, r = JobControl::new(c, PATH)? => r { pause() => Read, create_paused() => Read, resume(Backlog::RunAll) => Read, trigger() => Read, skip_backlog() => Read, }
        "jobs/status": handle c, r = Statuses(c.clone()) => r { read() => Read, }
        "partitions/partitioner": handle c, r = partitioner(c)? => r { status() => Read, }
        "partitions/partitioner": cold c, r = partitioner(c)? => r { wait_joined() => Waits, }
        "partitions/set": cold c, r = PartitionSet::new(c, PATH)? => r { names() => Read, add(["a"]) => Read, create_or_add(["a"]) => Read, remove(["a"]) => Read, }
        "partitions/partitioner": held c, r = partitioner(c)? => r { shutdown() => Shutdown, stopped() => Waits, }
        "partitions/status": handle c, r = GroupStatuses(c.clone()) => r { read() => Read, }
        "discovery/provider": cold c, r = ServiceDiscovery::new(c, PATH)?.provider("web").start()? => r {
            instance() => Read, instances() => Read,
        }

        "two_phase_commit/coordinator": handle c, r = TransactionCoordinator::new(c, PATH)? => r { resume("1") => Read, unfinished() => Read, }
        "two_phase_commit/coordinator": held c, r = TransactionCoordinator::new(c, PATH)?.begin("1").participant("a", "") => r { start() => Write, }
        "two_phase_commit/coordinator": held c, (r, _vote, _participant) = transaction(c).await? => r {
            decision() => Waits, wait_applied() => Waits, finish() => Write,
        }
        "two_phase_commit/participant": held c, (_transaction, r, _participant) = transaction(c).await? => r { yes() => Write, no("sold out") => Write, }
        "two_phase_commit/participant": held c, r = decided(c).await? => r { mark_applied() => Write, }

        "two_phase_commit/participant": handle c, mut r = Drain(TransactionParticipant::start(c, PATH, "a")?) => r { next() => Waits, }
        "stream": handle c, mut r = Drain(SharedCount::new(c, PATH, 1)?.changes()) => r { next() => Waits, }
        "stream": handle c, mut r = Drain(TypedNode::<u32>::new(c, PATH)?.changes()) => r { next() => Waits, }
        "stream": handle c, mut r = Drain(Configuration::<Settings>::start(c, PATH)?.changes()) => r { next() => Waits, }
        "stream": handle c, mut r = Drain(CuratorCache::start(c, PATH)?.changes()) => r { next() => Waits, }
        "stream": handle c, mut r = Drain(Group::new(c, PATH)?.changes()) => r { next() => Waits, }
        "stream": handle c, mut r = Drain(LeaderObserver::new(c, PATH)?.changes()) => r { next() => Waits, }
        "stream": handle c, mut r = Drain(ServiceDiscovery::new(c, PATH)?.cache("web")?.changes()) => r { next() => Waits, }
    }
}

#[test]
#[ignore = "slow: simulates hundreds of outages"]
fn every_async_method_behaves_as_documented_in_an_outage() {
    let mut failures = Vec::new();
    for case in table() {
        for &mode in case.modes {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_time().start_paused(true).build().unwrap();
            let name = format!("{} {} ({mode:?})", case.source, case.method);
            match runtime.block_on(async { (case.run)(&Scenario::new(mode).await).await }) {
                Ok(seen) if seen.satisfies(case.expect, mode) => {}
                Ok(seen) => failures.push(format!("{name}: {seen:?} is not {:?}", case.expect)),
                Err(error) => failures.push(format!("{name}: setup failed: {error}")),
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn every_recipe_method_waits_out_a_read_only_server() {
    let mut failures = Vec::new();
    let is_warm_recipe = |case: &&Case| !case.source.is_empty() && case.modes != [Mode::Cold];
    for case in table().iter().filter(is_warm_recipe) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        let seen = runtime.block_on(async {
            let scenario = Scenario::new(Mode::ReadOnly).await;
            (case.run)(&scenario).await.unwrap()
        });
        let is_expected = match &seen.result {
            // The server still serves reads.
            Some(Ok(())) if case.expect == Expect::Read => !seen.changed_data,
            // A simple queue's `poll` needs no write to find it empty.
            Some(Ok(())) if case.method == "poll" => true,
            // Only a read-write server can end the session, so a guard stays suspended.
            None if case.source.starts_with("guard/") || case.method == "wait_for" => {
                case.expect == Expect::Returns
            }
            Some(Err(error)) if error.is_unreachable() => {
                seen.satisfies(case.expect, Mode::ReadOnly)
                    && error.to_string().contains("is read-only")
            }
            _ => seen.satisfies(case.expect, Mode::ReadOnly),
        };
        if !is_expected {
            failures.push(format!("{} {}: {seen:?}", case.source, case.method));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn every_async_method_only_reads_or_fails_at_once_on_clickhouse_keeper() {
    let (mut failures, mut pending) = (Vec::new(), Vec::new());
    for case in table().iter().filter(|it| it.modes.contains(&Mode::Cold)) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let scenario = Scenario::new(Mode::Keeper).await;
            let seen = (case.run)(&scenario).await.unwrap();
            let is_expected = match &seen.result {
                Some(Err(error)) if error.client_error().is_some() => {
                    seen.elapsed < SECOND && error.to_string().contains("ClickHouse Keeper")
                }
                // Basic reads were enough.
                Some(_) => seen.elapsed.is_zero(),
                None => {
                    pending.push(case.source);
                    true
                }
            };
            let requests = scenario.proxy.requests();
            let writes = [OpCode::DELETE, OpCode::SET_DATA, OpCode::MULTI];
            let has_written = writes.iter().any(|op| requests.contains(op));
            // Any other unsupported request would have closed the connection.
            if !is_expected || has_written || scenario.proxy.accepted() > 1 {
                failures.push(format!("{} {}: {seen:?}", case.source, case.method));
            }
        });
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    // The tower stream reports the error through a placeholder service. `TypedNode` and
    // `LeaderObserver` need only one-shot watches.
    assert_eq!(pending, ["discovery/endpoints", "stream", "stream"]);
}

#[tokio::test(start_paused = true)]
async fn job_and_partitioner_stop_on_clickhouse_keeper() {
    let scenario = Scenario::new(Mode::Keeper).await;
    let client = &scenario.client;
    let (job, member) = (scheduled_job(client).unwrap(), partitioner(client).unwrap());
    sleep(SECOND).await;
    for result in [job.shutdown().await, member.shutdown().await] {
        let error = result.unwrap_err();
        assert!(error.to_string().contains("ClickHouse Keeper"), "{error}");
    }
}

#[test]
fn outage_table_covers_every_async_method() {
    let table = table();
    let covered = BTreeSet::from_iter(table.iter().map(|case| (case.source, case.method)));
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../zk-recipes/src");
    let (mut paths, mut missing, mut found) = (vec![root.clone()], Vec::new(), 0);
    while let Some(path) = paths.pop() {
        if let Ok(entries) = path.read_dir() {
            paths.extend(entries.map(|entry| entry.unwrap().path()));
            continue;
        }
        let source = path.strip_prefix(&root).unwrap().with_extension("");
        let text = std::fs::read_to_string(&path).unwrap();
        for item in text.split(" pub ").skip(1) {
            let signature = item.split('{').next().unwrap();
            let futures = ["Operation<", "-> Put<", "-> impl Future<"];
            let returns_future = futures.iter().any(|future| signature.contains(future));
            let function = signature.strip_prefix("fn ").filter(|_| returns_future);
            if let Some(function) = signature.strip_prefix("async fn ").or(function) {
                found += 1;
                let method = function.split(['(', '<']).next().unwrap();
                if !covered.contains(&(source.to_str().unwrap(), method)) {
                    missing.push(format!("{} {method}", source.display()));
                }
            }
        }
    }
    assert!(found > 100, "only found {found} methods");
    assert!(missing.is_empty(), "add these to the table: {missing:#?}");
}

#[tokio::test(start_paused = true)]
async fn operations_follow_the_clients_retry_policy_and_the_callers_timeout() {
    let scenario = Scenario::new(Mode::Refused).await;
    let client = &scenario.client;
    scenario.start_outage().await;
    let forever = Retry::new(RetryForever::new(SECOND));
    let once = client.with_retry(RetryOneTime::new(SECOND));
    let with_deadline = client.with_retry(forever.clone().deadline(SECOND * 4));
    for (client, timeout, expected) in [
        (client.without_retries(), FOREVER, CONNECTION_TIMEOUT),
        (once, FOREVER, CONNECTION_TIMEOUT + SECOND * 2),
        (with_deadline, FOREVER, SECOND * 4),
        (client.with_retry(forever.clone()), FOREVER, FOREVER),
        (client.clone(), SECOND, SECOND),
    ] {
        let counter = DistributedAtomicLong::new(&client, "/counter").unwrap();
        let queue = queue_at(&client, "/queue");
        let started = Instant::now();
        let (added, put) = tokio::join!(
            counter.add(1).timeout(timeout),
            queue.put("x").timeout(timeout)
        );
        assert_eq!(started.elapsed().as_secs(), expected.as_secs());
        assert_unreachable(&added.unwrap_err(), Outcome::NotDone);
        assert_unreachable(&put.unwrap_err(), Outcome::NotDone);
    }
    let counter = DistributedAtomicLong::new(&client.with_retry(forever), "/counter").unwrap();
    let heal = async {
        sleep(FOREVER).await;
        scenario.proxy.heal();
    };
    let (sum, ()) = tokio::join!(counter.add(1), heal);
    assert_eq!(sum.unwrap(), 1, "the failed updates must not be applied");
}

#[tokio::test(start_paused = true)]
async fn timeout_reports_an_unknown_outcome_for_a_write_without_a_reply() {
    let scenario = Scenario::new(Mode::Silent).await;
    let counter = DistributedAtomicLong::new(&scenario.client, PATH).unwrap();
    counter.add(1).await.unwrap();
    counter.add(1).await.unwrap();
    scenario.proxy.stall_at_request(&[OpCode::MULTI]);
    let error = counter.add(1).timeout(SECOND).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    scenario.proxy.heal();
    assert_eq!(counter.get().await.unwrap(), 3);
}

#[tokio::test(start_paused = true)]
async fn update_continues_in_the_next_session_if_nothing_was_written() {
    for op in [OpCode::SYNC, OpCode::GET_DATA, OpCode::EXISTS] {
        let scenario = Scenario::new(Mode::Silent).await;
        let client = scenario.client.with_retry(RetryForever::new(SECOND));
        let session = client.session_id();
        client.create(PATH, vec![0; 8]).await.unwrap();
        let counter = DistributedAtomicLong::new(&client, PATH).unwrap();
        scenario.proxy.stall_at_request(&[op]);
        let heal = async {
            sleep(SESSION_TIMEOUT * 2).await;
            scenario.proxy.heal();
        };
        let (sum, ()) = tokio::join!(counter.add(1), heal);
        assert_eq!(sum.unwrap(), 1, "{op}");
        assert_ne!(client.session_id(), session, "{op}");
    }
}

#[tokio::test(start_paused = true)]
async fn cleanup_continues_in_the_same_session_after_its_timeout() {
    let scenario = Scenario::new(Mode::Refused).await;
    let client = &scenario.client;
    let session = client.session_id();
    let mutex = InterProcessMutex::new(client, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    let latch = LeaderLatch::start(client, "/latch").unwrap();
    let term = latch.leadership().await.unwrap().path().to_owned();
    let discovery = ServiceDiscovery::new(client, PATH).unwrap();
    let registration = discovery.register(instance()).unwrap();
    registration.wait_created().await.unwrap();
    let nodes = [
        guard.path().to_owned(),
        term,
        registration.path().to_owned(),
    ];

    scenario.start_outage().await;
    let release = guard.release().timeout(SECOND);
    let results = tokio::join!(release, latch.close(), registration.unregister());
    for result in <[_; 3]>::from(results) {
        assert_eq!(result.unwrap_err().outcome(), Outcome::Unknown);
    }
    scenario.proxy.heal();
    sleep(SECOND * 10).await;
    assert_eq!(client.session_id(), session);
    for node in nodes {
        assert_eq!(client.exists(&node).await.unwrap(), None, "{node}");
    }
}
