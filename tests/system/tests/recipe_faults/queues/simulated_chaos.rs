//! Chaos and fault tests for work queues.
//!
//! The chaos test runs for up to an hour of simulated time. Producers and consumers lose their
//! connections and sessions, and are canceled at arbitrary points. Each item must be acknowledged
//! once, no two consumers may process an item concurrently, and no nodes or watches may leak.

use std::collections::BTreeSet;
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::proxy::Proxy;
use testkit::wait::{eventually, with_timeout};
use testkit::{scaled, seed};
use tests::queue_workload::{SharedLedger, run_consumer};
use tests::recipe_support::queues::queue_at;
use tests::recipe_support::{
    TICK, anyone, child_names, create, fails, next_err, next_ok, ok, simulate,
};
use tests::server::{Connect as _, TestServer};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, Perms, SessionState};
use zk_recipes::DistributedQueue;
use zk_recipes::error::ErrorKind;
use zk_recipes::queues::QueueSharder;

use crate::locks::simulated_chaos::{
    STEP_TIMEOUT, TIMEOUT, network_faults, random_millis, run_time,
};

const PATH: &str = "/queues/a";
const CLIENTS: u64 = 3;

/// Records which of a producer's items were enqueued, and which have an unknown outcome.
#[derive(Debug, Default)]
struct PutOutcomes {
    /// Items that were definitely enqueued.
    confirmed: BTreeSet<String>,
    /// Items that may or may not have been enqueued, because the put was canceled or its reply was
    /// lost.
    unknown: BTreeSet<String>,
}

/// Enqueues unique items until the run ends.
async fn produce(queue: DistributedQueue, index: u64, mut rng: fastrand::Rng) -> PutOutcomes {
    let started = Instant::now();
    let mut puts = PutOutcomes::default();
    for item in 0.. {
        sleep(random_millis(&mut rng, 8_000)).await;
        if started.elapsed() > run_time() {
            break;
        }
        let item = format!("{index}-{item}");
        let put = queue.put(item.as_str()).send();
        let result = match rng.u8(..5) {
            0 => drop_after(put, rng.usize(..8)).await,
            _ => Some(put.await),
        };
        match result {
            Some(Ok(())) => puts.confirmed.insert(item),
            None => puts.unknown.insert(item),
            Some(Err(error)) => {
                let ErrorKind::Request(request) = error.kind() else {
                    panic!("{error}");
                };
                match request.outcome() {
                    zk_client::Outcome::Unknown => puts.unknown.insert(item),
                    // The put was not applied. If a consumer acknowledges the item anyway, the
                    // check at the end of the test fails.
                    _ => false,
                }
            }
        };
    }
    puts
}

#[tokio::test(start_paused = true)]
async fn each_item_is_acked_once_under_chaos() {
    let seed = seed();
    let server = TestServer::simulated(TICK);
    let ledger = SharedLedger::default();
    let (mut workers, mut producers) = (JoinSet::new(), JoinSet::new());
    let (mut clients, mut fault_tasks) = (Vec::new(), Vec::new());
    for index in 0..CLIENTS {
        let proxy = server.proxy();
        proxy.latency(Duration::from_millis(1));
        let client = proxy.builder(TIMEOUT).allow_read_only().connect();
        let client = client.await.unwrap();
        let mut rng = fastrand::Rng::with_seed(seed ^ (index << 8));
        let queue = queue_at(&client, PATH);
        clients.push(client);
        let faults = tokio::spawn(network_faults(proxy.clone(), rng.fork()));
        fault_tasks.push((proxy, faults));
        // Two consumers share each session.
        for _ in 0..2 {
            let (consumer, work) = (queue.consume(), Duration::from_secs(5));
            workers.spawn(run_consumer(consumer, ledger.clone(), rng.fork(), work));
        }
        producers.spawn(produce(queue, index, rng.fork()));
    }
    let (mut confirmed, mut unknown) = (BTreeSet::new(), BTreeSet::new());
    let joined = timeout(run_time() + 2 * STEP_TIMEOUT, producers.join_all()).await;
    for puts in joined.unwrap_or_else(|_| panic!("a producer hung; seed {seed}")) {
        confirmed.extend(puts.confirmed);
        unknown.extend(puts.unknown);
    }
    for (proxy, fault_task) in fault_tasks {
        fault_task.abort();
        proxy.blackhole(false);
        proxy.emulate_read_only(false);
        proxy.latency(Duration::from_millis(1));
        proxy.disconnect_all();
    }
    let observer = server.proxy().client(TIMEOUT).await;
    let children = async |path: &str| child_names(&observer, path).await.len();
    let drained = timeout(STEP_TIMEOUT, async {
        while children(PATH).await > 0 {
            sleep(Duration::from_secs(1)).await;
        }
    });
    if drained.await.is_err() {
        let mut remaining = String::new();
        for path in [PATH.to_owned(), format!("{PATH}-locks")] {
            for name in observer.get_children(&path).await.unwrap().names {
                let stat = observer.exists(format!("{path}/{name}")).await.unwrap();
                remaining += &format!("\n{path}/{name} {stat:?}");
            }
        }
        let states: Vec<_> = clients.iter().map(Client::state).collect();
        panic!("the queue did not drain; clients: {states:?}; nodes:{remaining}");
    }
    if let Some(result) = workers.try_join_next() {
        panic!("a consumer exited early: {result:?}; seed {seed}");
    }
    workers.shutdown().await;
    ledger.assert_none_lost(&confirmed);
    let acked = ledger.lock().acked.clone();
    let count = acked.len();
    assert!(count > scaled(50, 500), "{count} acked; seed {seed}");
    assert!(acked.is_subset(&(&confirmed | &unknown)), "seed {seed}");
    eventually("no claims or watches", STEP_TIMEOUT, async || {
        // A new consumer deletes what expired sessions left behind for items that are gone.
        let consumer = queue_at(&observer, PATH).consume();
        sleep(Duration::from_secs(1)).await;
        drop(consumer);
        sleep(Duration::from_secs(1)).await;
        let claims = children(&format!("{PATH}-locks")).await;
        (claims == 0 && server.watches() == 0).then_some(())
    })
    .await;
}

/// Starts a simulated server and connects a client that allows read-only mode.
async fn setup() -> (TestServer, Proxy, Client) {
    let server = TestServer::simulated(TICK);
    let proxy = server.proxy();
    let client = proxy.builder(TIMEOUT).allow_read_only().connect();
    let client = client.await.unwrap();
    (server, proxy, client)
}

pub(super) fn is_read_only(state: &SessionState) -> bool {
    matches!(state, SessionState::Connected { read_only, .. } if *read_only)
}

/// Asserts that the client is in read-only mode, then makes it reconnect to a read-write server.
fn leave_read_only(proxy: &Proxy, client: &Client) {
    assert!(is_read_only(&client.state()));
    proxy.emulate_read_only(false);
    proxy.disconnect_all();
}

/// The request to release a claimed item is lost, and the client reconnects to a read-only server.
/// The client cannot check the outcome or retry in read-only mode, so it must do so once it reaches
/// a read-write server.
#[tokio::test(start_paused = true)]
async fn lost_release_request_is_retried_after_read_only_period() {
    let (server, proxy, client) = setup().await;
    let queue = queue_at(&client, PATH);
    queue.put("1").await.unwrap();
    let mut consumer = queue.consume();
    let delivery = consumer.next().await.unwrap().unwrap();
    let session = client.session_id();

    proxy.latency(Duration::from_secs(1));
    drop((delivery, consumer));
    sleep(Duration::from_millis(500)).await;
    proxy.emulate_read_only(true);
    proxy.disconnect_all();
    proxy.latency(Duration::from_millis(1));
    sleep(TIMEOUT / 3).await;
    leave_read_only(&proxy, &client);

    let observer = server.proxy().client(TIMEOUT).await;
    eventually("the claim is released", STEP_TIMEOUT, async || {
        let claims = observer.get_children(format!("{PATH}-locks")).await;
        let is_claim = |name: &String| name.starts_with("queue-");
        (!claims.unwrap().names.iter().any(is_claim)).then_some(())
    })
    .await;
    assert_eq!(client.session_id(), session);
}

/// The reply to the request that claims an item is lost, and the client reconnects to a read-only
/// server. The consumer must later recognize that it already holds the claim.
#[tokio::test(start_paused = true)]
async fn claim_with_lost_reply_is_recovered_after_read_only_period() {
    let (server, proxy, client) = setup().await;
    let producer = server.proxy().client(TIMEOUT).await;
    let queue = queue_at(&producer, PATH);
    // Consume one item first, so that the next put triggers exactly one event.
    queue.put("0").await.unwrap();
    let mut consumer = queue_at(&client, PATH).consume();
    consumer.next().await.unwrap().unwrap().ack().await.unwrap();
    let mut next = std::pin::pin!(consumer.next());
    fails(timeout(Duration::from_secs(1), &mut next)).await;
    let session = client.session_id();

    // Deliver the event for the new item, then drop the connection.
    proxy.disconnect_after_frames(1);
    proxy.emulate_read_only(true);
    queue.put("1").await.unwrap();
    timeout(TIMEOUT / 3, &mut next).await.unwrap_err();
    leave_read_only(&proxy, &client);

    let delivery = timeout(STEP_TIMEOUT, next).await.unwrap().unwrap().unwrap();
    assert_eq!(delivery.watcher().unwrap().session_id(), session);
    delivery.ack().await.unwrap();
}

/// After a consumer and its client are dropped during an outage, their background tasks must exit
/// when the session expires, without waiting for a server.
#[tokio::test(start_paused = true)]
async fn consumer_dropped_during_outage_leaks_no_tasks() {
    let tasks = || Handle::current().metrics().num_alive_tasks();

    for with_consumer in [false, true] {
        let server = TestServer::simulated(TICK);
        let before = tasks();
        let proxy = server.proxy();
        let client = proxy.client(TIMEOUT).await;
        let queue = queue_at(&client, PATH);
        queue.put_all(["1", "2", "3"]).await.unwrap();
        let mut consumer = with_consumer.then(|| queue.consume());
        let mut held = Vec::new();
        if let Some(consumer) = &mut consumer {
            held.push(consumer.next().await.unwrap().unwrap());
        }
        proxy.blackhole(true);
        if let Some(consumer) = &mut consumer {
            // The consumer tries to claim the next item, and later to restart in a new session.
            let next = timeout(TIMEOUT * 2, consumer.next());
            assert!(next.await.is_err());
        } else {
            sleep(TIMEOUT * 2).await;
        }
        drop((consumer, held, queue, client, proxy));
        sleep(TIMEOUT * 2).await;
        assert_eq!(tasks(), before, "with a consumer: {with_consumer}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_consumer_releases_last_prefetched_item() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let queue = DistributedQueue::builder(&client, "/jobs").prefetch(4);
    let queue = queue.build().unwrap();
    queue.put("1").await.unwrap();
    let mut idle = queue.consume();
    let _first = idle.next().await.unwrap().unwrap();
    queue.put("2").await.unwrap();
    sleep(Duration::from_millis(100)).await;
    let claims = client.get_children("/jobs-locks").await.unwrap().names;
    let claims = claims.iter().filter(|name| name.starts_with("queue-"));
    assert_eq!(claims.count(), 2, "the second item was not prefetched");

    let second = with_timeout(queue.consume().next()).await;
    assert_eq!(second.unwrap().unwrap().data(), "2");
}

#[tokio::test(start_paused = true)]
async fn oversized_item_does_not_stop_consumer() {
    let (server, _, client) = simulate(TICK, TIMEOUT).await;
    let queue = queue_at(&client, "/jobs");
    let narrow = server.proxy().builder(TIMEOUT);
    let narrow = narrow.max_request_bytes(4_096).max_reply_bytes(0);
    let narrow = narrow.connect().await.unwrap();
    let large = "x".repeat(20_000);
    queue.put_all([&large, "small"]).await.unwrap();
    let mut consumer = queue_at(&narrow, "/jobs").consume();
    next_err(consumer.next()).await;
    let small = next_ok(consumer.next()).await;
    assert_eq!(small.data(), "small");
    let item = next_ok(queue.consume().next()).await;
    assert_eq!(*item.data(), large);
}

#[tokio::test(start_paused = true)]
async fn sharded_consumer_polls_other_shards_after_one_fails() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    create(&client, "/jobs/queue-a", "").await;
    for shard in ["/jobs/queue-b", "/jobs/queue-c"] {
        let queue = DistributedQueue::builder(&client, shard).lock_path("/unused");
        queue.build().unwrap().put_all(["1", "2"]).await.unwrap();
    }
    // Make the lock path of shard `b` read-only, so that its items cannot be claimed.
    let read_only = [anyone(Perms::READ)];
    client.create("/jobs-locks", "").await.unwrap();
    ok(client.create("/jobs-locks/queue-b", "").acl(read_only)).await;
    let sharder = QueueSharder::<DistributedQueue>::builder(&client, "/jobs");
    let sharder = sharder.start().unwrap();
    let mut consumer = sharder.consume();
    let (started, mut items, mut errors) = (Instant::now(), Vec::new(), 0);
    for _ in 0..3 {
        match with_timeout(consumer.next()).await.unwrap() {
            Ok(item) => {
                items.push(item.data().clone());
                item.ack().await.unwrap();
            }
            Err(_) => errors += 1,
        }
    }
    assert_eq!(errors, 1);
    assert_eq!(items, ["1", "2"]);
    assert_eq!(started.elapsed().as_secs(), 0, "shard c was skipped");
}
