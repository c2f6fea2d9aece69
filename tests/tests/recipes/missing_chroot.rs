//! Under a missing chroot, a recipe reports an error instead of finding an empty state.

use std::pin::pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use tests::recipe_support::jobs::{History, SECOND, every};
use tests::recipe_support::queues::queue_at;
use tests::recipe_support::{
    TICK, assert_message, assert_times_out, create, fails, next_err, ok, wait_for,
};
use tests::server::TestServer;
use tokio::time::sleep;
use zk_client::{Client, OpCode, Outcome};
use zk_recipes::atomic::{DistributedAtomicLong, DistributedAtomicValue};
use zk_recipes::cache::{CuratorCache, PersistentWatcher};
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::discovery::ServiceDiscovery;
use zk_recipes::inspect::Contenders;
use zk_recipes::jobs::{Guarantee, JobStatus, ScheduledJob};
use zk_recipes::leader::LeaderObserver;
use zk_recipes::nodes::Group;
use zk_recipes::partitions::{GroupStatus, Partitioner};
use zk_recipes::queues::{DistributedIdQueue, SimpleDistributedQueue};
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier, Error, InterProcessMutex};

const PATH: &str = "/recipe";

#[tokio::test]
async fn reads_fail_until_the_chroot_exists_and_then_do_not_check_it_again() -> Result<(), Error> {
    let fixture = RecipeFixture::real("missing-chroot").await;
    let proxy = fixture.server.proxy();
    let hosts = format!("{}{}", proxy.addr(), fixture.path);
    let client = Client::builder(hosts)?.start()?;
    let queue = queue_at(&client, PATH);
    let counter = DistributedAtomicLong::new(&client, PATH)?;
    let discovery = ServiceDiscovery::new(&client, PATH)?;
    let errors = [
        fails(queue.len()).await,
        fails(queue.is_empty()).await,
        fails(queue.peek()).await,
        fails(SimpleDistributedQueue::new(&client, PATH)?.poll()).await,
        fails(DistributedIdQueue::new(&client, PATH)?.remove("id")).await,
        fails(counter.get()).await,
        fails(counter.compare_and_set(1, 2)).await,
        fails(DistributedAtomicValue::new(&client, PATH)?.delete()).await,
        fails(TypedNode::<u8>::new(&client, PATH)?.get()).await,
        fails(Configuration::<Option<u8>>::start(&client, PATH)?.fetch_latest()).await,
        fails(DistributedBarrier::new(&client, PATH)?.remove()).await,
        fails(DistributedDoubleBarrier::new(&client, PATH, 1)?.participants()).await,
        fails(InterProcessMutex::new(&client, PATH)?.participants()).await,
        fails(LeaderObserver::new(&client, PATH)?.leader()).await,
        fails(Group::new(&client, PATH)?.members()).await,
        fails(discovery.names()).await,
        fails(discovery.instances("web")).await,
        fails(discovery.instance("web", "1")).await,
        fails(Contenders::read(&client, PATH)).await,
        fails(JobStatus::read(&client, PATH)).await,
        fails(GroupStatus::read(&client, PATH)).await,
    ];
    for error in errors {
        assert_message(&error, &format!("chroot {} does not exist", fixture.path));
        assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    }

    create(&fixture.client().await, &fixture.path, "").await;
    assert_eq!(ok(counter.get()).await, 0);
    proxy.clear_requests();
    assert_eq!(ok(counter.get()).await, 0);
    assert_eq!(proxy.request_count(OpCode::EXISTS), 0);
    Ok(())
}

fn start_in_chroot(server: &TestServer) -> Result<Client, zk_client::Error> {
    let proxy = server.proxy();
    let builder = Client::builder("simulated/app")?.connector(move |_| {
        let proxy = proxy.clone();
        async move { Ok(proxy.connect().await) }
    });
    builder.start()
}

#[tokio::test(start_paused = true)]
async fn watches_report_the_missing_chroot_and_recover_once_it_exists() -> Result<(), Error> {
    let server = TestServer::simulated(TICK);
    let client = start_in_chroot(&server)?;
    let cache = CuratorCache::start(&client, PATH)?;
    let configuration = Configuration::<Option<u8>>::start(&client, PATH)?;
    let discovery = ServiceDiscovery::new(&client, PATH)?;
    let provider = discovery.provider("web").start()?;
    let simple = SimpleDistributedQueue::new(&client, "/simple")?;
    let mut consumer = queue_at(&client, "/queue").consume();
    let mut values = configuration.changes();
    let mut typed = TypedNode::<u8>::new(&client, PATH)?.changes();
    let mut leaders = LeaderObserver::new(&client, PATH)?.changes();
    let mut members = Group::new(&client, PATH)?.changes();
    let errors = [
        fails(cache.wait_live()).await,
        fails(provider.instance()).await,
        fails(PersistentWatcher::start(&client, PATH)).await,
        fails(simple.take()).await,
        fails(simple.take_timeout(Duration::ZERO)).await,
        next_err(consumer.next()).await,
        next_err(values.next()).await,
        next_err(cache.changes().next()).await,
        next_err(provider.cache().changes().next()).await,
        next_err(typed.next()).await,
        next_err(leaders.next()).await,
        next_err(members.next()).await,
    ];
    for error in errors {
        assert_message(&error, "chroot /app does not exist");
    }
    assert_eq!(configuration.get(), None);

    let admin = server.client(LONG_SESSION).await;
    create(&admin, "/app", "").await;
    ok(queue_at(&admin, "/app/queue").put("job")).await;
    assert_eq!(first_ok(consumer).await.data(), "job");
    assert_eq!(*first_ok(values).await, None);
    assert_eq!(first_ok(typed).await, None);
    assert!(first_ok(leaders).await.is_none());
    assert!(first_ok(members).await.members.is_empty());
    wait_for("the cache is live", || async { cache.state().is_live() }).await;
    let _watcher = ok(PersistentWatcher::start(&client, PATH)).await;
    assert_times_out(simple.take_timeout(Duration::ZERO)).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn job_and_partitioner_start_once_the_chroot_exists() -> Result<(), Error> {
    let server = TestServer::simulated(TICK);
    let client = start_in_chroot(&server)?;
    let history = History::default();
    let job = ScheduledJob::builder(&client, "/job", every(SECOND), Guarantee::AtMostOnce);
    let _job = history.start_sleeper(job, Duration::ZERO);
    let member = Partitioner::builder(&client, "/partitions", ["a"]);
    let member = member.start(|_| std::future::pending::<Result<(), Error>>())?;
    sleep(3 * SECOND).await;

    create(&server.client(LONG_SESSION).await, "/app", "").await;
    history.wait(1).await;
    wait_for("a task runs", || async { member.owned() == ["a"] }).await;
    Ok(())
}

/// Skips the errors that a stream has buffered, and returns its next item.
async fn first_ok<T>(stream: impl Stream<Item = Result<T, Error>>) -> T {
    let mut items = pin!(stream.filter_map(async |item| item.ok()));
    with_timeout(items.next()).await.unwrap()
}
