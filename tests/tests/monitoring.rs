//! Tests of what recipes report: error sources, metrics, spans and warnings.
//!
//! These tests have their own binary, because the limit on `path` labels applies to the process.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

use std::any::Any;
use std::error::Error as _;
use std::io;
use std::time::Duration;

use testkit::log::{Level, LogCapture};
use testkit::metrics::MetricsCapture;
use testkit::wait::{wait_until, with_timeout};
use tests::recipe_support::jobs::now;
use tests::recipe_support::locks::spawn_acquire;
use tests::server::TestServer;
use tokio::runtime::{Builder, Handle};
use tokio::sync::mpsc::error::SendError;
use tokio::time::{advance, sleep, timeout};
use zk_client::Client;
use zk_recipes::cache::{CuratorCache, PersistentWatcher};
use zk_recipes::config::Configuration;
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_recipes::jobs::{Guarantee, MissedPeriods, Schedule, ScheduledJob};
use zk_recipes::locks::{InterProcessReadWriteLock, InterProcessSemaphoreV2, KeyedMutex};
use zk_recipes::nodes::{GroupMember, PersistentNode};
use zk_recipes::partitions::Partitioner;
use zk_recipes::queues::SimpleDistributedQueue;
use zk_recipes::{
    DistributedBarrier, DistributedQueue, InterProcessMutex, LeaderLatch, LeaderSelector, blocking,
};
use zk_server_lite::ZkServer;

const SECOND: Duration = Duration::from_secs(1);

/// Starts a server that works with paused time, and connects to it.
async fn start() -> (TestServer, Client) {
    let server = TestServer::simulated(2 * SECOND);
    let client = server.client(60 * SECOND).await;
    (server, client)
}

/// Asserts that a span named `name` has closed with all of `fields`.
#[track_caller]
fn assert_span(log: &LogCapture, name: &str, fields: &[&str]) {
    let spans = log.lines_with(&format!("{name}{{"));
    let matches = |line: &String| fields.iter().all(|field| line.contains(field));
    assert!(spans.iter().any(matches), "{fields:?}: {spans:#?}");
}

#[tokio::test(start_paused = true)]
async fn lock_reports_waits_and_holds() {
    let metrics = MetricsCapture::default();
    let (_recorder, (log, _subscriber)) = (metrics.install(), LogCapture::start(Level::INFO));
    let gauge = |name| metrics.value(&format!("zk_recipes_{name}{{path=/lock,lock=mutex}}"));
    let seconds = |name, result| {
        let labels = format!("path=/lock,lock=mutex,result={result}");
        metrics.samples(&format!("zk_recipes_lock_{name}_seconds{{{labels}}}"))
    };
    let (server, client) = start().await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();

    let first = mutex.acquire().await.unwrap();
    drop(first.run(mutex.acquire()).await.unwrap().unwrap());
    let error = mutex.acquire_timeout(SECOND).await.unwrap_err();
    assert!(error.is_timed_out(), "{error}");
    timeout(SECOND, mutex.acquire()).await.unwrap_err();
    let (second, ()) = tokio::join!(biased; mutex.acquire(), async {
        advance(3 * SECOND).await;
        assert_eq!((gauge("lock_waiters"), gauge("locks_held")), (1.0, 1.0));
        first.release().await.unwrap();
    });
    assert_eq!(seconds("wait", "acquired"), [0.0, 3.0]);
    assert_eq!(seconds("wait", "timed_out"), [1.0]);
    assert_eq!(seconds("wait", "canceled"), [1.0]);
    assert_eq!(seconds("hold", "released"), [5.0]);

    // A hold ends when it is lost, even though its guard still exists.
    let second = second.unwrap();
    let mut changes = second.state_changes();
    server.kill_session(&client).await;
    while changes.next().await.is_some_and(|state| !state.is_final()) {}
    client.sync("/").await.unwrap();
    assert_eq!(seconds("hold", "lost").len(), 1);
    drop(second);
    assert_eq!((gauge("lock_waiters"), gauge("locks_held")), (0.0, 0.0));
    assert_span(&log, "zk_lock_wait", &["path=/lock", "timed_out"]);
    assert_span(&log, "zk_lock_hold", &["path=/lock", "token=", "lost"]);
}

#[tokio::test(start_paused = true)]
async fn keys_share_one_series_and_other_locks_are_labeled_by_kind() {
    let metrics = MetricsCapture::default();
    let _recorder = metrics.install();
    let (_server, client) = start().await;
    let keyed = KeyedMutex::new(&client, "/users").unwrap();
    for key in 0..120 {
        let guard = keyed.key(key.to_string()).unwrap().acquire().await.unwrap();
        guard.release().await.unwrap();
    }
    let series = "zk_recipes_lock_hold_seconds{path=/users,lock=mutex,result=released}";
    assert_eq!(metrics.samples(series).len(), 120);
    assert_eq!(metrics.series("zk_recipes_").len(), 4);

    let semaphore = InterProcessSemaphoreV2::new(&client, "/pool", 3).unwrap();
    let _leases = semaphore.acquire_many(2).await.unwrap();
    let lock = InterProcessReadWriteLock::new(&client, "/rw").unwrap();
    let _read = lock.read_lock().acquire().await.unwrap();
    let held = |labels| metrics.value(&format!("zk_recipes_locks_held{{{labels}}}"));
    assert_eq!(held("path=/pool,lock=semaphore"), 2.0);
    assert_eq!(held("path=/rw,lock=read"), 1.0);
    let waits = "zk_recipes_lock_wait_seconds{path=/pool,lock=semaphore,result=acquired}";
    assert_eq!(metrics.samples(waits).len(), 1);
}

#[test]
fn blocking_recipes_report_like_the_async_ones() {
    // A local recorder would miss the client's thread.
    let metrics = MetricsCapture::install_globally();
    let server = ZkServer::start_blocking().unwrap();
    let client = blocking::Client::connect(server.connect_string()).unwrap();
    let value = |series: &str| metrics.value(&format!("zk_recipes_{series}"));
    let count = |series: &str| metrics.samples(&format!("zk_recipes_{series}")).len();

    let mutex = blocking::InterProcessMutex::new(&client, "/blocking").unwrap();
    let guards = [mutex.acquire().unwrap(), mutex.acquire().unwrap()];
    assert_eq!(value("locks_held{path=/blocking,lock=mutex}"), 1.0);
    guards
        .into_iter()
        .for_each(|guard| guard.release().unwrap());
    let labels = "path=/blocking,lock=mutex";
    assert_eq!(
        count(&format!("lock_wait_seconds{{{labels},result=acquired}}")),
        1
    );
    wait_until("the hold to be recorded", || {
        count(&format!("lock_hold_seconds{{{labels},result=released}}")) == 1
    });

    let latch = blocking::LeaderLatch::start(&client, "/blocking", "web-1").unwrap();
    drop(latch.leadership().unwrap());
    wait_until("the term to be recorded", || {
        value("leader{path=/blocking}") == 1.0
    });
    latch.close().unwrap();
    assert_eq!(
        count("leader_term_seconds{path=/blocking,result=closed}"),
        1
    );
}

#[tokio::test(start_paused = true)]
async fn election_reports_its_terms() {
    let metrics = MetricsCapture::default();
    let (_recorder, (log, _subscriber)) = (metrics.install(), LogCapture::start(Level::INFO));
    let terms = |result| {
        metrics.samples(&format!(
            "zk_recipes_leader_term_seconds{{path=/leader,result={result}}}"
        ))
    };
    let (server, client) = start().await;
    let latch = LeaderLatch::builder(&client, "/leader").id("web-1");
    let latch = latch.start().unwrap();
    let term = latch.leadership().await.unwrap();
    assert_eq!(metrics.value("zk_recipes_leader{path=/leader}"), 1.0);

    server.kill_session(&client).await;
    term.run(std::future::pending::<()>()).await.unwrap_err();
    drop(term);
    drop(latch.leadership().await.unwrap());
    advance(2 * SECOND).await;
    latch.close().await.unwrap();
    assert_eq!((terms("lost").len(), terms("closed")), (1, vec![2.0]));
    let total = metrics.value("zk_recipes_leader_terms_total{path=/leader}");
    assert_eq!(total, 2.0);
    assert_eq!(metrics.value("zk_recipes_leader{path=/leader}"), 0.0);
    assert_span(&log, "zk_leadership", &["path=/leader", "web-1", "lost"]);
}

#[tokio::test(start_paused = true)]
async fn queue_reports_deliveries_and_how_they_ended() {
    let metrics = MetricsCapture::default();
    let (_recorder, (log, _subscriber)) = (metrics.install(), LogCapture::start(Level::INFO));
    let value = |name| metrics.value(&format!("zk_recipes_queue_{name}"));
    let seconds = |result| {
        let labels = format!("path=/jobs,result={result}");
        metrics.samples(&format!("zk_recipes_queue_processing_seconds{{{labels}}}"))
    };
    let (_server, client) = start().await;
    let queue = DistributedQueue::new(&client, "/jobs").unwrap();
    let mut consumer = queue.consume();

    queue.put("good").await.unwrap();
    let delivery = consumer.next().await.unwrap().unwrap();
    assert_eq!(value("items_in_progress{path=/jobs}"), 1.0);
    let work = async {
        tracing::info!("working");
        advance(2 * SECOND).await;
    };
    delivery.run(work).await.unwrap();
    delivery.ack().await.unwrap();
    queue.put("bad").await.unwrap();
    let delivery = consumer.next().await.unwrap().unwrap();
    delivery.release().await.unwrap();
    let delivery = consumer.next().await.unwrap().unwrap();
    delivery.requeue().await.unwrap();
    let delivery = consumer.next().await.unwrap().unwrap();
    delivery.dead_letter().await.unwrap();

    assert_eq!(seconds("ack"), [2.0]);
    assert_eq!(seconds("release").len(), 1);
    assert_eq!(seconds("requeue").len(), 1);
    assert_eq!(seconds("dead_letter").len(), 1);
    assert_eq!(value("deliveries_total{path=/jobs,redelivered=false}"), 3.0);
    assert_eq!(value("deliveries_total{path=/jobs,redelivered=true}"), 1.0);
    assert_eq!(value("dead_letters_total{path=/jobs}"), 1.0);
    assert_eq!(value("items_in_progress{path=/jobs}"), 0.0);
    let fields = ["path=/jobs", "attempt=1", "working"];
    assert_span(&log, "zk_queue_delivery", &fields);

    let simple = SimpleDistributedQueue::new(&client, "/simple").unwrap();
    simple.put("item").await.unwrap();
    simple.take().await.unwrap();
    let deliveries = value("deliveries_total{path=/simple,redelivered=false}");
    assert_eq!(deliveries, 1.0);
}

#[tokio::test(start_paused = true)]
async fn job_reports_runs_delays_and_skips() {
    let metrics = MetricsCapture::default();
    let (_recorder, (log, _subscriber)) = (metrics.install(), LogCapture::start(Level::INFO));
    let (_server, client) = start().await;
    let schedule = Schedule::every(10 * SECOND).unwrap();
    let started = now();
    let job = ScheduledJob::builder(&client, "/job", schedule, Guarantee::AtMostOnce)
        .missed_periods(MissedPeriods::RunLatest)
        .grace_period(Duration::ZERO)
        .start(async move |run| {
            sleep(25 * SECOND).await;
            (run.scheduled_time() == started + 10 * SECOND)
                .then_some(())
                .ok_or("late")
        });
    // The first run lasts from 10 s to 35 s, so the period at 20 s is waiting.
    sleep(31 * SECOND).await;
    assert_eq!(
        metrics.value("zk_recipes_job_overdue_seconds{path=/job}"),
        10.0
    );
    sleep(30 * SECOND).await;
    assert_eq!(metrics.value("zk_recipes_jobs_running{path=/job}"), 1.0);
    job.unwrap().shutdown().await.unwrap();
    for (result, seconds) in [("succeeded", 25.0), ("failed", 25.0), ("interrupted", 1.0)] {
        let series = format!("zk_recipes_job_run_seconds{{path=/job,result={result}}}");
        assert_eq!(metrics.samples(&series), [seconds]);
    }
    let delays = metrics.samples("zk_recipes_job_delay_seconds{path=/job}");
    assert_eq!(delays, [0.0, 5.0, 0.0]);
    assert_eq!(metrics.value("zk_recipes_job_skips_total{path=/job}"), 2.0);
    assert_span(&log, "zk_job_run", &["scheduled=2023", "succeeded"]);
}

#[tokio::test(start_paused = true)]
async fn job_reports_the_periods_that_it_gives_up_on_until_one_succeeds() {
    let metrics = MetricsCapture::default();
    let _recorder = metrics.install();
    let (_server, client) = start().await;
    let schedule = Schedule::every(30 * SECOND).unwrap();
    // Start at the beginning of a period.
    sleep(10 * SECOND).await;
    let started = now();
    let _job = ScheduledJob::builder(&client, "/job", schedule, Guarantee::AtLeastOnce)
        .retry(zk_client::retry::RetryNTimes::new(2, SECOND))
        .start(async move |run| {
            (run.scheduled_time() > started + 60 * SECOND)
                .then_some(())
                .ok_or("no")
        });
    sleep(15 * SECOND).await;
    for periods in [0.0, 1.0, 2.0, 0.0] {
        assert_eq!(
            metrics.value("zk_recipes_job_failed_periods{path=/job}"),
            periods
        );
        sleep(30 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn partitions_report_their_tasks_without_a_series_each() {
    let metrics = MetricsCapture::default();
    let (_recorder, (log, _subscriber)) = (metrics.install(), LogCapture::start(Level::INFO));
    let value = |name| metrics.value(&format!("zk_recipes_{name}{{path=/group}}"));
    let (_server, client) = start().await;
    let member = Partitioner::builder(&client, "/group", ["a", "b", "c"]).start(async |it| {
        it.cancellation_token().cancelled().await;
        io::Result::Ok(())
    });
    sleep(SECOND).await;
    assert_eq!(value("partitions_owned"), 3.0);
    assert_eq!(value("partitions_expected"), 3.0);
    assert_eq!(value("partitions_failing"), 0.0);
    assert_eq!(value("partition_crash_loops"), 0.0);
    assert_eq!(value("partition_moves_total"), 3.0);
    assert_eq!(metrics.series("zk_recipes_leader{").len(), 2);
    member.unwrap().shutdown().await.unwrap();
    assert_eq!(value("partitions_owned"), 0.0);
    assert_eq!(value("partitions_expected"), 0.0);
    let series = "zk_recipes_partition_task_seconds{path=/group,result=released}";
    assert_eq!(metrics.samples(series).len(), 3);
    assert_span(&log, "zk_partition", &["path=/group", "released"]);
}

#[tokio::test(start_paused = true)]
async fn coordinator_counts_the_members_in_a_crash_loop() {
    let metrics = MetricsCapture::default();
    let _recorder = metrics.install();
    let crash_loops = || metrics.value("zk_recipes_partition_crash_loops{path=/group}");
    let (server, client) = start().await;
    let join = |client: &Client, id: &str| {
        let builder = Partitioner::builder(client, "/group", ["a", "b"]).id(id);
        builder
            .start(|_| std::future::pending::<io::Result<()>>())
            .unwrap()
    };
    let _coordinator = join(&client, "healthy");
    for expected in [0.0, 0.0, 1.0] {
        sleep(SECOND).await;
        let client = server.client(30 * SECOND).await;
        let _member = join(&client, "crashing");
        sleep(3 * SECOND).await;
        assert_eq!(crash_loops(), expected);
        // The member has no chance to record a shutdown.
        client.close().await.unwrap();
    }
    let _fixed = join(&client, "crashing");
    sleep(300 * SECOND).await;
    assert_eq!(crash_loops(), 0.0);
}

#[tokio::test(start_paused = true)]
async fn every_metric_has_a_unit_and_is_documented() {
    let metrics = MetricsCapture::default();
    let _recorder = metrics.install();
    let (_server, client) = start().await;
    let _recipes = start_recipes(&client, "/described").await;
    let page = include_str!("../../docs/operations/monitoring.md");
    let names = page
        .lines()
        .filter_map(|row| row.split('`').nth(1).filter(|_| row.starts_with('|')));
    let mut documented: Vec<_> = names
        .filter(|name| name.starts_with("zk_client_") || name.starts_with("zk_recipes_"))
        .collect();
    documented.sort_unstable();
    assert_eq!(metrics.described(), documented);
}

/// Starts the recipes that have background tasks or hold nodes, and returns them.
async fn start_recipes(client: &Client, base: &str) -> Box<dyn Any> {
    let path = |name| format!("{base}/{name}");
    let mutex = InterProcessMutex::new(client, path("lock")).unwrap();
    let keyed = KeyedMutex::new(client, path("keys")).unwrap();
    let semaphore = InterProcessSemaphoreV2::new(client, path("pool"), 2).unwrap();
    let guards = [
        mutex.acquire().await.unwrap(),
        keyed.key("a").unwrap().acquire().await.unwrap(),
        semaphore.acquire().await.unwrap(),
    ];
    let waiter = spawn_acquire(&mutex);

    let leader = LeaderLatch::start(client, path("leader")).unwrap();
    drop(leader.leadership().await.unwrap());
    let follower = LeaderLatch::start(client, path("leader")).unwrap();
    let selector = LeaderSelector::builder(client, path("job"));
    let selector = selector
        .grace_period(Duration::from_millis(100))
        .build()
        .unwrap();
    let job = selector.spawn(|_| std::future::pending::<io::Result<()>>());

    let node = PersistentNode::start(client, path("node"), "").unwrap();
    node.wait_created().await.unwrap();
    let member = GroupMember::join(client, path("group"), "a", "").unwrap();
    let cache = CuratorCache::start(client, base).unwrap();
    cache.wait_live().await.unwrap();
    let watcher = PersistentWatcher::start(client, base).await.unwrap();
    let config = Configuration::<u32>::start(client, path("config")).unwrap();
    let discovery = ServiceDiscovery::new(client, path("services")).unwrap();
    let instance = ServiceInstance::builder("web").build();
    let service = discovery.register(instance).unwrap();

    let queue = DistributedQueue::new(client, path("jobs")).unwrap();
    queue.put_all(["a", "b"]).await.unwrap();
    let mut consumer = queue.consume();
    let delivery = consumer.next().await.unwrap().unwrap();

    let (sender, mut started) = tokio::sync::mpsc::unbounded_channel();
    let schedule = Schedule::every(Duration::from_millis(50)).unwrap();
    let scheduled = ScheduledJob::builder(client, path("cron"), schedule, Guarantee::AtMostOnce);
    let on_run = sender.clone();
    let scheduled = scheduled.start(async move |run| {
        on_run.send(())?;
        run.cancellation_token().cancelled().await;
        Ok::<_, SendError<()>>(())
    });
    let partitioner = Partitioner::builder(client, path("shards"), ["a"]).start(async move |it| {
        sender.send(())?;
        it.cancellation_token().cancelled().await;
        Ok::<_, SendError<()>>(())
    });
    for _ in 0..2 {
        started.recv().await.unwrap();
    }
    let elections = (
        leader,
        follower,
        job,
        scheduled.unwrap(),
        partitioner.unwrap(),
    );
    let nodes = (node, member, cache, watcher, config, service);
    Box::new((guards, waiter, elections, nodes, delivery, consumer))
}

#[derive(Clone, Copy, Debug)]
enum Stop {
    CloseWithRecipesAlive,
    DropRecipesThenClose,
    DropEverything,
    ReturnFromMain,
    ShutDownRuntimeWithRecipesAlive,
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn clean_start_and_stop_log_no_warnings() {
    let server_runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let server = server_runtime.block_on(ZkServer::start()).unwrap();
    let tasks_exited = || {
        with_timeout(async {
            while Handle::current().metrics().num_alive_tasks() > 0 {
                tokio::task::yield_now().await;
            }
        })
    };
    let mut warnings = Vec::new();
    for stop in [
        Stop::CloseWithRecipesAlive,
        Stop::DropRecipesThenClose,
        Stop::DropEverything,
        Stop::ReturnFromMain,
        Stop::ShutDownRuntimeWithRecipesAlive,
    ] {
        let (log, _subscriber) = LogCapture::start(Level::WARN);
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let alive = runtime.block_on(async {
            let client = Client::connect(server.connect_string()).await.unwrap();
            let recipes = with_timeout(start_recipes(&client, &format!("/{stop:?}"))).await;
            match stop {
                Stop::CloseWithRecipesAlive => {
                    client.close().await.unwrap();
                    // Let the recipes' tasks see that the client is closed.
                    tokio::task::yield_now().await;
                    drop(recipes);
                }
                Stop::DropRecipesThenClose => {
                    drop(recipes);
                    client.close().await.unwrap();
                }
                Stop::DropEverything => drop((recipes, client)),
                Stop::ReturnFromMain => return None,
                Stop::ShutDownRuntimeWithRecipesAlive => return Some((recipes, client)),
            }
            tasks_exited().await;
            None
        });
        drop(runtime);
        drop(alive);
        warnings.extend(log.text().lines().map(|line| format!("{stop:?}: {line}")));
    }
    assert!(warnings.is_empty(), "{warnings:#?}");
}

#[tokio::test]
async fn guard_runs_a_client_operation() {
    let server = ZkServer::start().await.unwrap();
    let client = Client::connect(server.connect_string()).await.unwrap();
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    let created = guard.run(client.create("/a", "")).await.unwrap().unwrap();
    assert_eq!(created.path.as_str(), "/a");
}

#[tokio::test(start_paused = true)]
async fn recipe_error_leads_to_client_error_and_io_error() {
    let builder = Client::builder("zk1").unwrap().connector(|_| async {
        Err::<tokio::io::DuplexStream, _>(io::ErrorKind::ConnectionRefused.into())
    });
    let client = builder.start().unwrap();
    let barrier = DistributedBarrier::new(&client, "/barrier").unwrap();
    let error = barrier.set().await.unwrap_err();
    // Reporters such as anyhow print the message of each source.
    assert!(error.source().is_none());
    assert_eq!(error.to_string().matches("connection refused").count(), 1);
    let root = error.client_error().unwrap().io_error();
    assert_eq!(root.unwrap().kind(), io::ErrorKind::ConnectionRefused);
}
