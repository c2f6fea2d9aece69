//! `Debug` of a handle ends up in logs, so it must be short and show nobody's data.

use std::fmt::Debug;
use std::time::Duration;

use futures_util::FutureExt as _;
use testkit::wait::with_timeout;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::locks::spawn_acquire;
use tests::recipe_support::queues::{next_delivery, queue_at};
use tests::recipe_support::two_phase_commit::next_vote_request;
use tests::recipe_support::{TICK, create, simulate, start_outage};
use tokio::sync::mpsc;
use zk_recipes::atomic::{CachedAtomicLong, DistributedAtomicLong, DistributedAtomicValue};
use zk_recipes::cache::{CuratorCache, PersistentWatcher};
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_recipes::jobs::{Guarantee, JobControl, Schedule, ScheduledJob};
use zk_recipes::leader::LeaderObserver;
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreV2, KeyedMutex,
};
use zk_recipes::nodes::{GroupMember, PersistentNode};
use zk_recipes::partitions::{PartitionSet, Partitioner};
use zk_recipes::queues::SimpleDistributedQueue;
use zk_recipes::shared::{SharedCount, SharedValue};
use zk_recipes::two_phase_commit::{TransactionCoordinator, TransactionParticipant};
use zk_recipes::{
    DistributedBarrier, DistributedDoubleBarrier, Error, InterProcessMutex, LeaderLatch,
    LeaderSelector,
};

const SECRET: &str = "hunter2";
const MAX_BYTES: usize = 1_000;
/// Enough tasks, items or nodes that an output which lists them is too long.
const MANY: usize = 200;

/// Returns a description of each output that is too long or shows [`SECRET`].
fn leaks(outputs: impl IntoIterator<Item = String>) -> Vec<String> {
    let secret_bytes = format!("{:?}", SECRET.as_bytes());
    let secret_bytes = secret_bytes.trim_matches(['[', ']']);
    let leaks = |text: &String| {
        text.len() >= MAX_BYTES || text.contains(SECRET) || text.contains(secret_bytes)
    };
    let leaks = outputs.into_iter().filter(leaks);
    leaks
        .map(|text| format!("{} bytes: {text:.400}", text.len()))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn handles_are_short_and_show_no_data() -> Result<(), Error> {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let client = client.with_default_data(SECRET);
    let mut handles: Vec<Box<dyn Debug>> = Vec::new();
    macro_rules! keep {
        ($($handle:expr),* $(,)?) => {{ $(handles.push(Box::new($handle));)* }};
    }

    let mutex = InterProcessMutex::new(&client, "/mutex")?;
    let guard = mutex.acquire().await?;
    let _waiters: Vec<_> = (0..MANY).map(|_| spawn_acquire(&mutex)).collect();
    let semaphore = InterProcessSemaphoreV2::new(&client, "/semaphore", 100)?;
    let keyed = KeyedMutex::new(&client, "/keys")?;
    let mut multi_lock = InterProcessMultiLock::builder();
    for key in 0..50_u8 {
        multi_lock = multi_lock.lock(&keyed.key([key])?);
    }
    let multi_lock = multi_lock.build()?;
    keep!(
        guard.watcher(),
        guard.spawn(async {}),
        guard,
        mutex.handle(),
        mutex
    );
    keep!(semaphore.acquire_many(50).await?, semaphore, keyed);
    keep!(multi_lock.acquire().await?, multi_lock);
    keep!(InterProcessReadWriteLock::new(&client, "/read-write")?);

    let latch = LeaderLatch::start(&client, "/latch")?;
    keep!(
        latch.leadership().await?,
        latch,
        LeaderObserver::new(&client, "/latch")?
    );
    let double_barrier = DistributedDoubleBarrier::new(&client, "/double", 1)?;
    keep!(double_barrier.enter().await?, double_barrier);
    keep!(DistributedBarrier::new(&client, "/barrier")?);

    let counter = DistributedAtomicLong::new(&client, "/counter")?;
    counter.add(1).await?;
    keep!(
        CachedAtomicLong::new(&counter, 10.try_into().unwrap()),
        counter
    );
    keep!(DistributedAtomicValue::new(&client, "/atomic")?);
    keep!(
        SharedValue::new(&client, "/shared", SECRET)?,
        SharedCount::new(&client, "/count", 0)?
    );
    let configuration = Configuration::start(&client, "/configuration")?;
    configuration.initialize(&SECRET.to_owned()).await?;
    keep!(configuration, TypedNode::<String>::new(&client, "/typed")?);

    for index in 0..MANY {
        create(&client, format!("/tree/{index}"), SECRET).await;
    }
    let cache = CuratorCache::start(&client, "/tree")?;
    cache.wait_live().await?;
    keep!(cache.snapshot());
    keep!(cache, PersistentWatcher::start(&client, "/tree").await?);
    keep!(PersistentNode::start(&client, "/node", SECRET)?);
    keep!(GroupMember::join(&client, "/group", "a", SECRET)?);
    let discovery = ServiceDiscovery::new(&client, "/services")?;
    let instance = ServiceInstance::builder("web").payload(SECRET.into());
    keep!(
        discovery.register(instance.build())?,
        discovery.cache("web")?
    );
    keep!(discovery.provider("web").start()?, discovery);

    let queue = queue_at(&client, "/queue");
    queue.put(SECRET).await?;
    let mut consumer = queue.consume();
    keep!(next_delivery(&mut consumer).await, consumer, queue);
    let simple = SimpleDistributedQueue::new(&client, "/simple")?;
    simple.put_all([SECRET; MANY]).await?;
    simple.take().await?;
    keep!(simple);

    let coordinator = TransactionCoordinator::new(&client, "/shop")?;
    let mut participant = TransactionParticipant::start(&client, "/shop", "stock")?;
    keep!(
        coordinator
            .begin("1")
            .participant("stock", SECRET)
            .start()
            .await?,
        coordinator
    );
    keep!(next_vote_request(&mut participant).await, participant);

    // The arguments of the user's jobs.
    let (sender, mut arguments) = mpsc::unbounded_channel();
    let report = move |argument: &dyn Debug| {
        drop(sender.send(format!("{argument:?}")));
        std::future::pending::<Result<(), Error>>()
    };
    let [on_term, on_run, on_partition] = [(); 3].map(|()| report.clone());
    keep!(LeaderSelector::new(&client, "/selector")?.spawn(move |term| on_term(&term)));
    let schedule = Schedule::every(Duration::from_secs(1)).unwrap();
    let job = ScheduledJob::builder(&client, "/job", schedule, Guarantee::AtMostOnce);
    keep!(
        job.start(move |run| on_run(&run))?,
        JobControl::new(&client, "/job")?
    );
    let partitioner = Partitioner::builder(&client, "/partitions", ["a"]);
    keep!(partitioner.start(move |partition| on_partition(&partition))?);
    keep!(PartitionSet::new(&client, "/partitions")?);
    let mut outputs = Vec::new();
    for _ in 0..3 {
        outputs.push(with_timeout(arguments.recv()).await.unwrap());
    }

    keep!(
        client.watch("/tree").await?,
        client.exists("/missing").watch().await?.1
    );
    keep!(
        client.clone(),
        client.quorum_heartbeat(),
        client.defer_close()
    );
    keep!(client.state_changes(), client.background_errors());

    start_outage(&client, &proxy).await;
    let unsent = (0..MANY).map(|_| Box::pin(client.set_data("/other", SECRET)));
    let mut unsent: Vec<_> = unsent.collect();
    assert!(
        unsent
            .iter_mut()
            .all(|write| write.now_or_never().is_none())
    );
    outputs.extend(handles.iter().map(|handle| format!("{handle:?}")));
    outputs.push(format!("{:?}", client.get_data("/own")));
    let leaks = leaks(outputs);
    assert!(leaks.is_empty(), "{leaks:#?}");
    Ok(())
}

#[test]
fn blocking_handles_are_short_and_show_no_data() -> Result<(), Error> {
    use zk_recipes::blocking::{InterProcessMutex, LeaderLatch};

    let server = tests::server::TestServer::real_blocking(Default::default());
    let client = zk_client::blocking::Client::connect(server.connect_string())?;
    let mutex = InterProcessMutex::new(&client, "/mutex")?;
    let latch = LeaderLatch::start(&client, "/latch", "a")?;
    let guards = [mutex.acquire()?, latch.leadership()?];
    let handles: [&dyn Debug; _] = [&client, &mutex, &latch, &guards[0], &guards[1]];
    let leaks = leaks(handles.map(|handle| format!("{handle:?}")));
    assert!(leaks.is_empty(), "{leaks:#?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn client_and_guard_show_their_identity_and_state() -> Result<(), Error> {
    let (_server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
    let view = client.with_namespace("/app")?;
    let guard = InterProcessMutex::new(&view, "/lock")?.acquire().await?;
    let session = format!("{:?}", client.session_id());
    for (output, parts) in [
        (format!("{view:?}"), ["/app", "Connected", &session]),
        (format!("{guard:?}"), ["/lock/", "Held", "fencing_token"]),
    ] {
        assert!(parts.iter().all(|part| output.contains(part)), "{output}");
    }
    Ok(())
}
