//! Tests of a runtime that shuts down under running recipes, as it does when `main` returns.

use std::any::Any;
use std::collections::BTreeMap;
use std::future::pending;
use std::sync::mpsc;
use std::time::Duration;
use std::{panic, thread};

use futures_util::StreamExt as _;
use testkit::options::Options;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use tests::recipe_support::leader::{join_at, start_latch, wait_position};
use tests::recipe_support::{assert_kind, fails};
use tests::server::TestServer;
use tokio::runtime::Builder;
use tokio::spawn;
use zk_client::{Client, blocking};
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::cache::{CuratorCache, PersistentWatcher};
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_recipes::guard::LossReason;
use zk_recipes::jobs::{Guarantee, Schedule, ScheduledJob};
use zk_recipes::leader::LeaderObserver;
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreV2, KeyedMutex,
};
use zk_recipes::nodes::{GroupMember, PersistentNode, PersistentTtlNode};
use zk_recipes::partitions::Partitioner;
use zk_recipes::queues::{QueueSharder, SimpleDistributedQueue};
use zk_recipes::shared::SharedCount;
use zk_recipes::two_phase_commit::{TransactionCoordinator, TransactionParticipant};
use zk_recipes::{
    DistributedBarrier, DistributedDoubleBarrier, DistributedQueue, Error, InterProcessMutex,
    LeaderLatch, LeaderSelector,
};

type Handles = Box<dyn Any>;

async fn endless<T>(_: T) -> Result<(), !> {
    pending().await
}

/// Starts every recipe, and returns the handles that no task owns.
async fn start_recipes(client: &Client) -> Result<Handles, Error> {
    let mut handles: Vec<Handles> = Vec::new();
    let count = SharedCount::new(client, "/count", 1)?;
    // One of each pair holds, and the other waits.
    for _ in 0..2 {
        let lock = InterProcessMultiLock::builder()
            .lock(&InterProcessMutex::new(client, "/mutex")?)
            .lock(&KeyedMutex::new(client, "/keyed")?.key("a")?)
            .lock(InterProcessReadWriteLock::new(client, "/read-write")?.write_lock())
            .build()?;
        spawn(async move { lock.acquire().await?.spawn(endless(())).await });
        let semaphore = InterProcessSemaphoreV2::new(client, "/semaphore", &count)?;
        spawn(async move { semaphore.acquire().await?.run(endless(())).await });
        let second = Schedule::every(Duration::from_secs(1)).unwrap();
        handles.push(Box::new((
            LeaderLatch::start(client, "/latch")?,
            LeaderSelector::new(client, "/selector")?.spawn(endless),
            ScheduledJob::builder(client, "/job", second, Guarantee::AtLeastOnce).start(endless)?,
        )));
    }
    spawn(count.changes().count());
    spawn(LeaderObserver::new(client, "/latch")?.changes().count());
    spawn(TypedNode::<u32>::new(client, "/typed")?.changes().count());
    spawn(PersistentWatcher::start(client, "/latch").await?.count());

    let barrier = DistributedBarrier::new(client, "/barrier")?;
    barrier.set().await?;
    spawn(async move { barrier.wait().await });
    let barrier = DistributedDoubleBarrier::new(client, "/double-barrier", 2)?;
    spawn(async move { barrier.enter().await });
    let counter = DistributedAtomicLong::new(client, "/counter")?;
    spawn(async move { while counter.increment().await.is_ok() {} });

    let queue = DistributedQueue::new(client, "/queue")?;
    queue.put("item").buffered().await?;
    let mut consumer = queue.consume();
    let delivery = consumer.next().await.unwrap()?;
    spawn(delivery.spawn(endless));
    let simple = SimpleDistributedQueue::new(client, "/simple")?;
    spawn(async move { simple.take().await });

    let begin = TransactionCoordinator::new(client, "/commit")?.begin("1");
    let transaction = begin.participant("stock", "").start().await?;
    spawn(async move { transaction.decision().await });
    let discovery = ServiceDiscovery::new(client, "/services")?;
    handles.push(Box::new((
        QueueSharder::<DistributedQueue>::builder(client, "/shards").start()?,
        TransactionParticipant::start(client, "/commit", "stock")?,
        discovery.register(ServiceInstance::builder("web").build())?,
        discovery.provider("web").start()?,
        CuratorCache::start(client, "/counter")?,
        Configuration::<BTreeMap<String, u32>>::start(client, "/config")?,
        PersistentNode::start(client, "/node", "")?,
        PersistentTtlNode::start(client, "/ttl", "", LONG_SESSION)?,
        GroupMember::join(client, "/group", "a", "")?,
    )));

    let (started, mut tasks) = tokio::sync::mpsc::unbounded_channel();
    let names = Vec::from_iter((0..16).map(|index| index.to_string()));
    let partitioner = Partitioner::builder(client, "/partitions", names.clone())
        .start(move |partition| endless((partition, started.send(()))))?;
    for _ in names {
        tasks.recv().await;
    }
    Ok(Box::new((handles, queue, consumer, partitioner)))
}

#[test]
fn no_recipe_panics_when_its_runtime_shuts_down() {
    const WORKER: &str = "exiting-worker";
    // Tokio catches a task's panic, so only the hook sees it.
    let (previous, (sender, panics)) = (panic::take_hook(), mpsc::channel());
    panic::set_hook(Box::new(move |panic| {
        if thread::current().name() == Some(WORKER) {
            drop(sender.send(panic.to_string()));
        }
        previous(panic);
    }));
    let server = TestServer::real_blocking(Options::default());
    // The order in which the workers drop their tasks varies.
    for round in 0..8 {
        let mut builder = Builder::new_multi_thread();
        let builder = builder.worker_threads(2).thread_name(WORKER);
        let runtime = builder.enable_all().build().unwrap();
        let recipes = runtime.block_on(with_timeout(async {
            let (client, root) = (server.client(LONG_SESSION).await, format!("/{round}"));
            client.create(&root, "").await?;
            start_recipes(&client.with_namespace(root)?).await
        }));
        match round % 4 {
            0 => drop((runtime, recipes.unwrap())),
            _ => drop((recipes.unwrap(), runtime)),
        }
    }
    assert_eq!(panics.try_recv().ok(), None);
}

#[tokio::test]
async fn leadership_fails_after_runtime_of_waiting_latch_shuts_down() {
    let fixture = RecipeFixture::real("latch-runtime").await;
    let client = fixture.client().await;
    let _leader = join_at(&client, &fixture, "leader", 0).await;
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build().unwrap();
    let waiter = {
        let _entered = runtime.enter();
        start_latch(&client, &fixture, "waiter")
    };
    wait_position(&waiter, 1).await;
    runtime.shutdown_background();
    let error = fails(waiter.leadership()).await;
    assert_kind!(error, Lost(LossReason::RuntimeShutdown));
}

#[test]
fn recipe_that_outlives_its_blocking_client_is_reported() {
    let server = TestServer::real_blocking(Options::default());
    let reports = |finish: fn(blocking::Client, Handles) -> Option<Handles>, root| {
        let client = blocking::Client::connect_with(server.builder(LONG_SESSION)).unwrap();
        client.create(root, "").send().unwrap();
        let view = client.as_async().with_namespace(root).unwrap();
        let errors = view.background_errors();
        let recipes = client.block_on(async move { start_recipes(&view).await });
        let _recipes = finish(client, recipes.unwrap().unwrap());
        let errors = errors.map(|error| error.to_string()).collect::<Vec<_>>();
        let errors = zk_server_lite::block_on(with_timeout(errors));
        errors.iter().any(|it| it.contains("blocking client"))
    };
    assert!(reports(|_, recipes| Some(recipes), "/outlives"));
    assert!(!reports(|_client, _recipes| None, "/dropped"));
    let close = |client: blocking::Client, recipes| client.close().ok().and(Some(recipes));
    assert!(!reports(close, "/closed"));
}
