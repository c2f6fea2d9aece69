//! The scenarios, and their implementation with `zk-recipes`.
//!
//! `tests/zk-bench/java/CuratorScaling.java` implements them with Curator, and
//! `docs/performance.md` describes them. Recipes use their default options.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::json;
use zk_client::{BoxFuture, Client};
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::barriers::CyclicBarrier;
use zk_recipes::cache::{CuratorCache, PersistentWatcher};
use zk_recipes::config::Configuration;
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreV2,
};
use zk_recipes::nodes::{GroupMember, PersistentNode, PersistentTtlNode};
use zk_recipes::queues::{
    DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue, QueueConsumer,
    QueueSharder, SimpleDistributedQueue,
};
use zk_recipes::shared::SharedCount;
use zk_recipes::two_phase_commit::{
    TransactionCoordinator, TransactionParticipant, TransactionTask,
};
use zk_recipes::{
    DistributedBarrier, DistributedDoubleBarrier, DistributedQueue, InterProcessMutex, LeaderLatch,
    LeaderSelector,
};

use super::RECIPE_NODE;
use super::run::{Participant, Run, RunResult, check, join_all};
use crate::error::{BenchError, BenchResult};

/// The number of changes, puts or generations in the scenarios that repeat a step.
const ROUNDS: usize = 10;
/// The number of items taken from a backlog.
const TAKEN_ITEMS: usize = 100;
const SCARCE_LEASES: u32 = 3;
/// The most keys that `Configuration::update` is used for. Its multi names every key.
const MAX_UPDATED_KEYS: usize = 10_000;
const QUEUE_PARENTS: &[&str] = &["", "-locks"];
/// A timeout that is never reached.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// A scenario, which runs at every number of participants.
pub(crate) struct Scenario {
    pub(super) name: &'static str,
    pub(super) run: fn(Arc<Run>) -> BoxFuture<'static, RunResult>,
    pub(super) has_curator: bool,
    /// The recipe's limit, which replaces any larger number of participants.
    pub(super) max_participants: usize,
    /// The nodes that exist beforehand, as suffixes of the recipe's path. Otherwise, the race to
    /// create them would add a random number of requests.
    pub(super) parents: &'static [&'static str],
    /// If set, the scenario also runs with one participant at every number of items.
    pub(super) items: Option<Items>,
}

/// The children that exist under the recipe's path before a scenario starts.
pub(super) struct Items {
    /// Their number while the number of participants varies.
    pub(super) fixed_count: usize,
    /// Returns the name and data of a child.
    pub(super) node: fn(usize) -> (String, Vec<u8>),
}

impl Scenario {
    const fn new(name: &'static str, run: fn(Arc<Run>) -> BoxFuture<'static, RunResult>) -> Self {
        Self {
            name,
            run,
            has_curator: true,
            max_participants: usize::MAX,
            parents: &[""],
            items: None,
        }
    }

    const fn without_curator(mut self) -> Self {
        self.has_curator = false;
        self
    }

    const fn max_participants(mut self, limit: usize) -> Self {
        self.max_participants = limit;
        self
    }

    const fn parents(mut self, parents: &'static [&'static str]) -> Self {
        self.parents = parents;
        self
    }

    const fn items(mut self, fixed_count: usize, node: fn(usize) -> (String, Vec<u8>)) -> Self {
        self.items = Some(Items { fixed_count, node });
        self
    }
}

macro_rules! scenario {
    ($name:literal, $function:path $(, $argument:expr)?) => {
        Scenario::new($name, |run| Box::pin($function(run $(, $argument)?)))
    };
}

pub(crate) static ALL: &[Scenario] = &[
    scenario!("mutex", mutex),
    scenario!("read-write-lock", read_write_lock),
    scenario!("semaphore-free", semaphore_free).parents(&["", "/locks", "/leases"]),
    scenario!("semaphore-exhausted", semaphore_exhausted).parents(&["", "/locks", "/leases"]),
    scenario!("multi-lock", multi_lock).parents(&["", "/a", "/b"]),
    scenario!("latch", latch),
    scenario!("selector", selector),
    scenario!("barrier", barrier).parents(&[]),
    scenario!("double-barrier", double_barrier),
    scenario!("cyclic-barrier", cyclic_barrier)
        .parents(&[])
        .without_curator(),
    scenario!("atomic-counter", atomic_counter),
    scenario!("shared-count", shared_count).parents(&[]),
    scenario!("cache", cache).items(10, plain_node),
    scenario!("group", group).items(10, plain_node),
    scenario!("persistent-node", persistent_node),
    scenario!("ttl-node", ttl_node),
    scenario!("watcher", watcher),
    scenario!("discovery", discovery).items(10, instance_node),
    scenario!("queue-put", queue_put).parents(QUEUE_PARENTS),
    scenario!("queue-backlog", backlog, Kind::Fifo)
        .parents(QUEUE_PARENTS)
        .items(TAKEN_ITEMS, |i| item_node("", i)),
    scenario!("queue-idle", idle, Kind::Fifo).parents(QUEUE_PARENTS),
    scenario!("priority-queue-backlog", backlog, Kind::Priority)
        .parents(QUEUE_PARENTS)
        .items(TAKEN_ITEMS, |i| item_node("100000000", i)),
    scenario!("priority-queue-idle", idle, Kind::Priority).parents(QUEUE_PARENTS),
    scenario!("delay-queue-backlog", backlog, Kind::Delay)
        .parents(QUEUE_PARENTS)
        .items(TAKEN_ITEMS, |i| item_node("|00000001|", i)),
    scenario!("delay-queue-idle", idle, Kind::Delay).parents(QUEUE_PARENTS),
    scenario!("id-queue-backlog", backlog, Kind::Id)
        .parents(QUEUE_PARENTS)
        .items(TAKEN_ITEMS, |i| item_node("|id|", i)),
    scenario!("id-queue-idle", idle, Kind::Id).parents(QUEUE_PARENTS),
    scenario!("simple-queue-backlog", backlog, Kind::Simple)
        .parents(QUEUE_PARENTS)
        .items(TAKEN_ITEMS, |i| (format!("qn-{i:010}"), payload(i))),
    scenario!("simple-queue-idle", idle, Kind::Simple).parents(QUEUE_PARENTS),
    scenario!("sharder", sharder).parents(&[
        "",
        "/queue-0",
        "/queue-1",
        "-leader",
        "-locks",
        "-locks/queue-0",
        "-locks/queue-1",
    ]),
    scenario!("two-phase-commit", two_phase_commit)
        .max_participants(250)
        .without_curator(),
    scenario!("configuration", configuration)
        .items(10, plain_node)
        .without_curator(),
];

pub(crate) fn find(name: &str) -> BenchResult<&'static Scenario> {
    let found = ALL.iter().find(|scenario| scenario.name == name);
    found.ok_or_else(|| {
        let names: Vec<_> = ALL.iter().map(|scenario| scenario.name).collect();
        let names = names.join(", ");
        BenchError::Setup(format!("unknown scenario {name}; use one of {names}"))
    })
}

fn payload(number: usize) -> Vec<u8> {
    number.to_string().into_bytes()
}

fn plain_node(index: usize) -> (String, Vec<u8>) {
    (format!("node-{index}"), payload(0))
}

fn instance_node(index: usize) -> (String, Vec<u8>) {
    let id = format!("node-{index}");
    let instance = json!({
        "name": RECIPE_NODE, "id": id, "address": "10.0.0.1", "port": 80,
        "registrationTimeUTC": 1, "serviceType": "PERMANENT",
    });
    (id, instance.to_string().into_bytes())
}

/// Returns a queue item in Curator's format, where `key` holds the priority, due time or id.
fn item_node(key: &str, index: usize) -> (String, Vec<u8>) {
    let mut envelope = vec![0, 1, 0, 1, 1];
    crate::load::wire::put_buffer(&mut envelope, &payload(index));
    envelope.push(2);
    (format!("queue-{key}{index:010}"), envelope)
}

/// Returns the next item of a change stream.
macro_rules! next {
    ($stream:expr) => {
        $stream.next().await.ok_or("a stream ended")??
    };
}

/// Measures `work`, which every participant runs once.
async fn measure_each<F>(
    run: &Arc<Run>,
    work: impl Fn(Participant) -> F + Send + Sync + 'static,
) -> RunResult
where
    F: Future<Output = RunResult> + Send + 'static,
{
    run.start().await?;
    run.each(work).await?;
    run.stop().await
}

/// Runs `work`, and fails if one of the `background` tasks does.
async fn alongside(
    background: impl Future<Output = RunResult<Vec<()>>>,
    work: impl Future<Output = RunResult>,
) -> RunResult {
    tokio::select! {
        biased;
        Err(error) = background => Err(error),
        result = work => result,
    }
}

async fn mutex(run: Arc<Run>) -> RunResult {
    measure_each(&run, |p| async move {
        let mutex = InterProcessMutex::new(&p.client, &p.path)?;
        let guard = mutex.acquire().await?;
        p.hold(1, 1).await?;
        Ok(guard.release().await?)
    })
    .await
}

async fn read_write_lock(run: Arc<Run>) -> RunResult {
    measure_each(&run, |p| async move {
        let lock = InterProcessReadWriteLock::new(&p.client, &p.path)?;
        let (guard, share) = match p.index % 10 {
            0 => (lock.write_lock().acquire().await?, p.participants()),
            _ => (lock.read_lock().acquire().await?, 1),
        };
        p.hold(share, p.participants()).await?;
        Ok(guard.release().await?)
    })
    .await
}

async fn semaphore_free(run: Arc<Run>) -> RunResult {
    run.start().await?;
    let guards = run.each(|p| async move {
        let leases = u32::try_from(p.participants())?;
        let semaphore = InterProcessSemaphoreV2::new(&p.client, &p.path, leases)?;
        Ok(semaphore.acquire_timeout(LONG_TIMEOUT).await?)
    });
    let guards = guards.await?.into_iter();
    let releases = guards.map(|guard| async { Ok(guard.release().await?) });
    join_all(releases.collect()).await?;
    run.stop().await
}

async fn semaphore_exhausted(run: Arc<Run>) -> RunResult {
    measure_each(&run, |p| async move {
        let semaphore = InterProcessSemaphoreV2::new(&p.client, &p.path, SCARCE_LEASES)?;
        let guard = semaphore.acquire().await?;
        p.hold(1, SCARCE_LEASES as usize).await?;
        Ok(guard.release().await?)
    })
    .await
}

async fn multi_lock(run: Arc<Run>) -> RunResult {
    measure_each(&run, |p| async move {
        let mutex = |name| InterProcessMutex::new(&p.client, format!("{}/{name}", p.path));
        let locks = InterProcessMultiLock::builder().lock(&mutex("a")?);
        let locks = locks.lock(&mutex("b")?).build()?;
        let guard = locks.acquire().await?;
        p.hold(1, 1).await?;
        Ok(guard.release().await?)
    })
    .await
}

async fn latch(run: Arc<Run>) -> RunResult {
    measure_each(&run, |p| async move {
        let latch = LeaderLatch::start(&p.client, &p.path)?;
        let _term = latch.leadership().await?;
        p.hold(1, 1).await?;
        Ok(latch.close().await?)
    })
    .await
}

async fn selector(run: Arc<Run>) -> RunResult {
    measure_each(&run, |p| async move {
        let selector = LeaderSelector::new(&p.client, &p.path)?;
        selector.run(|_| p.hold(1, 1)).await?
    })
    .await
}

async fn barrier(run: Arc<Run>) -> RunResult {
    let barrier = DistributedBarrier::new(&run.clients[0], &run.path)?;
    let is_removed = Arc::new(AtomicBool::new(false));
    run.start().await?;
    barrier.set().await?;
    let shared = Arc::clone(&is_removed);
    let waiters = run.each(move |p| {
        let is_removed = Arc::clone(&shared);
        async move {
            DistributedBarrier::new(&p.client, &p.path)?.wait().await?;
            check(is_removed.load(Ordering::Relaxed), "a waiter passed early")
        }
    });
    run.settle().await?;
    is_removed.store(true, Ordering::Relaxed);
    barrier.remove().await?;
    waiters.await?;
    run.stop().await
}

/// Awaits `step`, and checks that `expected` arrivals were counted before it completed.
async fn rendezvous<T>(
    arrivals: &AtomicUsize,
    expected: usize,
    step: impl Future<Output = Result<T, zk_recipes::Error>>,
) -> RunResult<T> {
    arrivals.fetch_add(1, Ordering::Relaxed);
    let output = step.await?;
    let is_complete = arrivals.load(Ordering::Relaxed) >= expected;
    check(is_complete, "a member passed early")?;
    Ok(output)
}

async fn double_barrier(run: Arc<Run>) -> RunResult {
    let (arrivals, members) = (Arc::new(AtomicUsize::new(0)), run.participants());
    measure_each(&run, move |p| {
        let arrivals = Arc::clone(&arrivals);
        async move {
            let barrier = DistributedDoubleBarrier::new(&p.client, &p.path, members.try_into()?)?;
            let guard = rendezvous(&arrivals, members, barrier.enter()).await?;
            p.hold(1, members).await?;
            rendezvous(&arrivals, 2 * members, guard.leave()).await
        }
    })
    .await
}

async fn cyclic_barrier(run: Arc<Run>) -> RunResult {
    let (arrivals, members) = (Arc::new(AtomicUsize::new(0)), run.participants());
    measure_each(&run, move |p| {
        let arrivals = Arc::clone(&arrivals);
        async move {
            let barrier = CyclicBarrier::new(&p.client, &p.path, members.try_into()?)?;
            let mut member = barrier.join().await?;
            for round in 1..=ROUNDS {
                rendezvous(&arrivals, round * members, member.wait()).await?;
            }
            Ok(member.leave().await?)
        }
    })
    .await
}

async fn atomic_counter(run: Arc<Run>) -> RunResult {
    measure_each(&run, |p| async move {
        let counter = DistributedAtomicLong::new(&p.client, &p.path)?;
        counter.increment().await?;
        Ok(())
    })
    .await?;
    let counter = DistributedAtomicLong::new(&run.clients[0], &run.path)?;
    let total = usize::try_from(counter.get().await?)?;
    check(total == run.participants(), "the total is wrong")
}

async fn shared_count(run: Arc<Run>) -> RunResult {
    let (count, last) = (
        SharedCount::new(&run.clients[0], &run.path, 0)?,
        ROUNDS.try_into()?,
    );
    count.set(0).await?;
    run.start().await?;
    // Unlike a cache, this stream reads only while it is polled, so each one needs a task.
    let observers = run.each(|p| async move {
        let mut changes = SharedCount::new(&p.client, &p.path, 0)?.changes();
        loop {
            let value = next!(changes);
            p.deliver(format!("{} {value}", p.index).as_bytes())?;
        }
    });
    alongside(observers, async {
        for (round, value) in (0..=last).enumerate() {
            if round > 0 {
                count.set(value).await?;
            }
            run.wait_delivered((round + 1) * run.participants()).await?;
        }
        run.stop().await
    })
    .await
}

async fn cache(run: Arc<Run>) -> RunResult {
    run.start().await?;
    let caches = run.each(|p| async move {
        let cache = CuratorCache::start(&p.client, &p.path)?;
        cache.wait_live().await?;
        check(cache.snapshot().len() == p.items + 1, "nodes are missing")?;
        Ok((cache.changes(), cache))
    });
    let mut caches = caches.await?;
    let path = format!("{}/node-0", run.path);
    for data in (1..=ROUNDS).map(payload) {
        run.clients[0].set_data(&path, data.clone()).await?;
        for (changes, cache) in &mut caches {
            while cache.get(&path).is_none_or(|node| *node.data() != *data) {
                next!(changes);
            }
        }
    }
    run.stop().await
}

async fn group(run: Arc<Run>) -> RunResult {
    let size = run.items + run.participants();
    run.start().await?;
    let members = run.each(move |p| async move {
        let member = GroupMember::join(&p.client, &p.path, &format!("member-{}", p.index), "0")?;
        let mut changes = member.group().changes();
        while next!(changes).members.len() != size {}
        Ok((changes, member))
    });
    let mut members = members.await?;
    for round in 1..=ROUNDS {
        let path = format!("{}/late-{round}", run.path);
        run.clients[0].create(path, "0").await?;
        for (changes, _) in &mut members {
            while next!(changes).members.len() != size + round {}
        }
    }
    run.stop().await
}

/// Measures `start`, which creates a node at the given path and sets its data to "1".
async fn managed_nodes<T, F>(
    run: Arc<Run>,
    start: impl Fn(Client, String) -> F + Send + Sync + 'static,
) -> RunResult
where
    T: Send + 'static,
    F: Future<Output = RunResult<T>> + Send + 'static,
{
    let path = |index| format!("{}/{index}", run.path);
    run.start().await?;
    let _nodes = run
        .each(move |p| start(p.client.clone(), format!("{}/{}", p.path, p.index)))
        .await?;
    run.stop().await?;
    for index in 0..run.participants() {
        let stored = run.clients[0].get_data(path(index)).await?;
        check(stored.data == "1", "a node has the wrong data")?;
    }
    Ok(())
}

async fn persistent_node(run: Arc<Run>) -> RunResult {
    managed_nodes(run, |client, path| async move {
        let node = PersistentNode::start(&client, path, "0")?;
        node.wait_created().await?;
        node.set_data("1").await?;
        Ok(node)
    })
    .await
}

async fn ttl_node(run: Arc<Run>) -> RunResult {
    managed_nodes(run, |client, path| async move {
        let node = PersistentTtlNode::start(&client, path, "0", LONG_TIMEOUT)?;
        node.wait_created().await?;
        node.set_data("1").await?;
        Ok(node)
    })
    .await
}

async fn watcher(run: Arc<Run>) -> RunResult {
    run.start().await?;
    let watchers =
        run.each(|p| async move { Ok(PersistentWatcher::start(&p.client, &p.path).await?) });
    let mut watchers = watchers.await?;
    for round in 1..=ROUNDS {
        run.clients[0].set_data(&run.path, payload(round)).await?;
        for watcher in &mut watchers {
            next!(watcher);
        }
    }
    run.stop().await
}

async fn discovery(run: Arc<Run>) -> RunResult {
    run.start().await?;
    let caches = run.each(|p| async move {
        let cache = ServiceDiscovery::new(&p.client, &p.root)?.cache(RECIPE_NODE)?;
        let mut changes = cache.changes();
        while next!(changes).instances.len() != p.items {}
        Ok((changes, cache))
    });
    let mut caches = caches.await?;
    let discovery = ServiceDiscovery::new(&run.clients[0], &run.root)?;
    let mut registrations = Vec::new();
    for round in 1..=ROUNDS {
        registrations.push(discovery.register(ServiceInstance::builder(RECIPE_NODE).build())?);
        for (changes, _) in &mut caches {
            while next!(changes).instances.len() != run.items + round {}
        }
    }
    run.stop().await
}

async fn queue_put(run: Arc<Run>) -> RunResult {
    run.start().await?;
    let queues = run.each(|p| async move {
        let queue = DistributedQueue::new(&p.client, &p.path)?;
        for round in 0..ROUNDS {
            queue.put(payload(round)).await?;
        }
        Ok(queue)
    });
    let queues = queues.await?;
    run.stop().await?;
    let len = queues[0].len().await? as usize;
    check(len == ROUNDS * run.participants(), "items are missing")
}

async fn sharder(run: Arc<Run>) -> RunResult {
    run.start().await?;
    let sharders = run.each(|p| async move {
        let sharder = QueueSharder::<DistributedQueue>::builder(&p.client, &p.path).start()?;
        for round in 0..ROUNDS {
            sharder.queue().await?.put(payload(round)).await?;
        }
        Ok(sharder)
    });
    let sharders = sharders.await?;
    run.stop().await?;
    let mut len = 0;
    for shard in sharders[0].queues() {
        len += shard.len().await? as usize;
    }
    check(len == ROUNDS * run.participants(), "items are missing")
}

#[derive(Clone, Copy)]
enum Kind {
    Fifo,
    Priority,
    Delay,
    Id,
    Simple,
}

/// A queue of any [`Kind`].
enum Queue {
    Fifo(DistributedQueue),
    Priority(DistributedPriorityQueue),
    Delay(DistributedDelayQueue),
    Id(DistributedIdQueue),
    Simple(SimpleDistributedQueue),
}

impl Queue {
    fn new(kind: Kind, client: &Client, path: &str) -> RunResult<Self> {
        Ok(match kind {
            Kind::Fifo => Self::Fifo(DistributedQueue::new(client, path)?),
            Kind::Priority => Self::Priority(DistributedPriorityQueue::new(client, path)?),
            Kind::Delay => Self::Delay(DistributedDelayQueue::new(client, path)?),
            Kind::Id => Self::Id(DistributedIdQueue::new(client, path)?),
            Kind::Simple => Self::Simple(SimpleDistributedQueue::new(client, path)?),
        })
    }

    async fn put(&self, item: Vec<u8>) -> RunResult {
        match self {
            Self::Fifo(queue) => queue.put(item).await?,
            Self::Priority(queue) => queue.put(item, 0).await?,
            Self::Delay(queue) => queue.put(item, Duration::ZERO).await?,
            Self::Id(queue) => queue.put(item, "id").await?,
            Self::Simple(queue) => queue.put(item).await?,
        }
        Ok(())
    }
}

/// Takes up to [`TAKEN_ITEMS`] items, and then stays open. Returns only on failure.
async fn consume(p: Participant, kind: Kind) -> RunResult {
    let queue = Queue::new(kind, &p.client, &p.path)?;
    let mut consumer: QueueConsumer = match &queue {
        Queue::Fifo(queue) => queue.consume(),
        Queue::Priority(queue) => queue.consume(),
        Queue::Delay(queue) => queue.consume(),
        Queue::Id(queue) => queue.consume(),
        Queue::Simple(queue) => {
            for _ in 0..TAKEN_ITEMS {
                p.deliver(&queue.take().await?)?;
            }
            return std::future::pending().await;
        }
    };
    for _ in 0..TAKEN_ITEMS {
        let delivery = next!(consumer);
        p.deliver(delivery.data())?;
        delivery.ack().await?;
    }
    std::future::pending().await
}

async fn backlog(run: Arc<Run>, kind: Kind) -> RunResult {
    run.start().await?;
    alongside(run.each(move |p| consume(p, kind)), async {
        run.wait_delivered(run.items.min(TAKEN_ITEMS)).await?;
        run.stop().await
    })
    .await
}

async fn idle(run: Arc<Run>, kind: Kind) -> RunResult {
    let producer = Queue::new(kind, &run.clients[0], &run.path)?;
    alongside(run.each(move |p| consume(p, kind)), async {
        for round in 0..=ROUNDS {
            producer.put(payload(round)).await?;
            run.wait_delivered(round + 1).await?;
            // The first item is not measured, because it overlaps with the consumers' startup.
            match round {
                0 => run.start().await?,
                ROUNDS => run.stop().await?,
                _ => run.settle().await?,
            }
        }
        Ok(())
    })
    .await
}

async fn two_phase_commit(run: Arc<Run>) -> RunResult {
    run.start().await?;
    let participants = run.each(|p| async move {
        let mut tasks = TransactionParticipant::start(&p.client, &p.path, &p.index.to_string())?;
        loop {
            match next!(tasks) {
                TransactionTask::Vote(vote) => vote.yes().await?,
                TransactionTask::Apply(decided) => {
                    check(decided.decision().is_committed(), "the transaction aborted")?;
                    decided.mark_applied().await?;
                    return Ok(tasks);
                }
            }
        }
    });
    let coordinator = TransactionCoordinator::new(&run.clients[0], &run.path)?;
    let coordinate = async {
        let mut builder = coordinator.begin("order").timeout(LONG_TIMEOUT);
        for index in 0..run.participants() {
            builder = builder.participant(&index.to_string(), "0");
        }
        let transaction = builder.start().await?;
        transaction.decision().await?;
        transaction.wait_applied().await?;
        Ok(transaction.finish().await?)
    };
    let _participants = tokio::try_join!(participants, coordinate)?;
    run.stop().await
}

async fn configuration(run: Arc<Run>) -> RunResult {
    type Settings = BTreeMap<String, usize>;
    run.start().await?;
    let observers = run.each(|p| async move {
        let config = Configuration::<Settings>::start(&p.client, &p.path)?;
        let mut changes = config.changes();
        check(next!(changes).len() == p.items, "keys are missing")?;
        Ok((changes, config))
    });
    let mut observers = observers.await?;
    for round in 1..=ROUNDS {
        let change = |settings: &mut Settings| _ = settings.insert("node-0".into(), round);
        if run.items <= MAX_UPDATED_KEYS {
            observers[0].1.update(change).await?;
        } else {
            let key = format!("{}/node-0", run.path);
            run.clients[0].set_data(key, payload(round)).await?;
        }
        for (changes, _) in &mut observers {
            while next!(changes)["node-0"] != round {}
        }
    }
    run.stop().await
}
