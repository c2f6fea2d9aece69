//! A queue of work and everything at once: producers and consumers that give up anywhere, lose their connections and their sessions, for an
//! hour of simulated time. Each item is done once, nobody works beside somebody else, and nothing is left behind.

use std::collections::BTreeSet;
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::proxy::Proxy;
use testkit::scaled;
use testkit::wait::{eventually, with_timeout};
use tests::backend::Connect as _;
use tests::queue_workload::{SharedLedger, run_consumer};
use tests::simulated::SimulatedServer;
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::{Acl, Client, Id, Perms, SessionState};
use zk_recipes::{DistributedQueue, ErrorKind, QueueSharder};

use super::mutex_chaos::{STEP, TIMEOUT, ms, run_time, weather};
use testkit::seed;

const PATH: &str = "/queues/a";
const CLIENTS: u64 = 3;

/// What became of the items that one producer has put.
#[derive(Debug, Default)]
struct Puts {
    /// They are in the queue.
    sure: BTreeSet<String>,
    /// The answer did not come, or nobody waited for it.
    unsure: BTreeSet<String>,
}

/// Puts items, each with a text of its own, until the hour is over.
async fn produce(queue: DistributedQueue, number: u64, mut random: fastrand::Rng) -> Puts {
    let started = Instant::now();
    let mut puts = Puts::default();
    for item in 0.. {
        tokio::time::sleep(ms(&mut random, 8_000)).await;
        if started.elapsed() > run_time() {
            break;
        }
        let item = format!("{number}-{item}");
        let put = queue.put(item.as_str()).send();
        let done = match random.u8(..5) {
            0 => drop_after(put, random.usize(..8)).await,
            _ => Some(put.await),
        };
        match done {
            Some(Ok(())) => puts.sure.insert(item),
            None => puts.unsure.insert(item),
            Some(Err(error)) => {
                let ErrorKind::Request(request) = error.kind() else {
                    panic!("{error}");
                };
                match request.outcome() {
                    zk_client::Outcome::Unknown => puts.unsure.insert(item),
                    // The session ended before it was sent. Should somebody get it, the book says so.
                    _ => false,
                }
            }
        };
    }
    puts
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_work() {
    let seed = seed();
    let server = SimulatedServer::start(Duration::from_millis(100));
    let book = SharedLedger::default();
    let (mut weathers, mut workers, mut producers) = (Vec::new(), JoinSet::new(), JoinSet::new());
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let wire = server.proxy();
        wire.latency(Duration::from_millis(1));
        let client = wire.builder(TIMEOUT).allow_read_only(true).connect();
        let client = client.await.unwrap();
        let mut random = fastrand::Rng::with_seed(seed ^ (number << 8));
        let queue = DistributedQueue::new(&client, PATH).unwrap();
        clients.push(client);
        weathers.push((wire.clone(), tokio::spawn(weather(wire, random.fork()))));
        // Two of one session each.
        for _ in 0..2 {
            let (consumer, longest) = (queue.consume(), Duration::from_secs(5));
            workers.spawn(run_consumer(consumer, book.clone(), random.fork(), longest));
        }
        producers.spawn(produce(queue, number, random.fork()));
    }
    let (mut sure, mut unsure) = (BTreeSet::new(), BTreeSet::new());
    let ended = tokio::time::timeout(run_time() + 2 * STEP, async {
        while let Some(puts) = producers.join_next().await {
            let puts = puts.unwrap();
            sure.extend(puts.sure);
            unsure.extend(puts.unsure);
        }
    });
    ended
        .await
        .unwrap_or_else(|_| panic!("a producer hangs; seed {seed}"));
    for (wire, weather) in weathers {
        weather.abort();
        wire.blackhole(false);
        wire.emulate_read_only(false);
        wire.latency(Duration::from_millis(1));
        wire.disconnect_all();
    }
    let watcher = server.proxy().client(TIMEOUT).await;
    let children = async |path: &str| match watcher.get_children(path).await {
        Ok(children) => children.names.len(),
        Err(error) if error.is_no_node() => 0,
        Err(error) => panic!("{error}"),
    };
    let emptied = tokio::time::timeout(STEP, async {
        while children(PATH).await > 0 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
    if emptied.await.is_err() {
        let mut left = String::new();
        for path in [PATH.to_owned(), format!("{PATH}-locks")] {
            for name in watcher.get_children(&path).await.unwrap().names {
                let stat = watcher.exists(format!("{path}/{name}")).await.unwrap();
                left += &format!("\n{path}/{name} {stat:?}");
            }
        }
        let states: Vec<_> = clients.iter().map(Client::state).collect();
        panic!("the queue does not become empty; clients: {states:?}; nodes:{left}");
    }
    if let Some(ended) = workers.try_join_next() {
        panic!("a stream has ended: {ended:?}; seed {seed}");
    }
    workers.shutdown().await;
    {
        let book = book.lock();
        println!(
            "{} done of {}, {} unsure",
            book.acked.len(),
            sure.len(),
            book.in_doubt.len()
        );
        assert!(
            book.acked.len() > scaled(50, 500),
            "{}; seed {seed}",
            book.acked.len()
        );
        let lost: Vec<_> = sure
            .iter()
            .filter(|item| !book.may_be_acked(item))
            .collect();
        assert!(lost.is_empty(), "{lost:?} are lost; seed {seed}");
        assert!(
            book.acked
                .iter()
                .all(|item| sure.contains(item) || unsure.contains(item))
        );
    }
    // The server deletes the empty containers of expired claims once a minute.
    eventually(
        "nothing is left",
        STEP + Duration::from_secs(120),
        async || {
            let claims = children(&format!("{PATH}-locks")).await;
            (claims == 0 && server.watches() == 0).then_some(())
        },
    )
    .await;
}

/// A server, and a client that takes one without writes where there is no other.
async fn simulated() -> (SimulatedServer, Proxy, Client) {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let wire = server.proxy();
    let client = wire.builder(TIMEOUT).allow_read_only(true).connect();
    let client = client.await.unwrap();
    (server, wire, client)
}

/// The client has found a server that takes no writes. The next one takes them.
fn leave_read_only(wire: &Proxy, client: &Client) {
    assert!(matches!(
        client.state(),
        SessionState::Connected {
            read_only: true,
            ..
        }
    ));
    wire.emulate_read_only(false);
    wire.disconnect_all();
}

/// The request that gives an item back is lost on its way, and the next server is cut off from its ensemble: that one can neither tell whether
/// the request was done nor do it.
#[tokio::test(start_paused = true)]
async fn an_item_is_given_back_after_a_server_that_takes_no_writes() {
    let (server, wire, client) = simulated().await;
    let queue = DistributedQueue::new(&client, PATH).unwrap();
    queue.put("1").await.unwrap();
    let mut consumer = queue.consume();
    let delivery = consumer.next().await.unwrap().unwrap();
    let session = client.session_id();

    wire.latency(Duration::from_secs(1));
    drop((delivery, consumer));
    tokio::time::sleep(Duration::from_millis(500)).await;
    wire.emulate_read_only(true);
    wire.disconnect_all();
    wire.latency(Duration::from_millis(1));
    tokio::time::sleep(TIMEOUT / 3).await;
    leave_read_only(&wire, &client);

    let watcher = server.proxy().client(TIMEOUT).await;
    eventually("the claim is gone", STEP, async || {
        let claims = watcher.get_children(format!("{PATH}-locks")).await;
        let is_claim = |name: &String| name.starts_with("queue-");
        (!claims.unwrap().names.iter().any(is_claim)).then_some(())
    })
    .await;
    assert_eq!(client.session_id(), session);
}

/// The answer to a claim is lost, and the next server is cut off from its ensemble. The claim is there, and is the consumer's own.
#[tokio::test(start_paused = true)]
async fn a_claim_is_recognised_after_a_server_that_takes_no_writes() {
    let (server, wire, client) = simulated().await;
    let producer = server.proxy().client(TIMEOUT).await;
    let queue = DistributedQueue::new(&producer, PATH).unwrap();
    // The next item is one event.
    queue.put("0").await.unwrap();
    let mut consumer = DistributedQueue::new(&client, PATH).unwrap().consume();
    consumer.next().await.unwrap().unwrap().ack().await.unwrap();
    let mut next = std::pin::pin!(consumer.next());
    let nothing = tokio::time::timeout(Duration::from_secs(1), &mut next).await;
    assert!(nothing.is_err());
    let session = client.session_id();

    // It hears of the item, and nothing else.
    wire.disconnect_after_frames(1);
    wire.emulate_read_only(true);
    queue.put("1").await.unwrap();
    let waits = tokio::time::timeout(TIMEOUT / 3, &mut next).await;
    assert!(waits.is_err());
    leave_read_only(&wire, &client);

    let delivery = tokio::time::timeout(STEP, next).await;
    let delivery = delivery.expect("the item").unwrap().unwrap();
    assert_eq!(delivery.watcher().unwrap().session_id(), session);
    delivery.ack().await.unwrap();
}

/// A consumer and its client are dropped in an outage, whatever the consumer was doing: what is left of them in this process ends with the
/// session, and not when there is a server again.
#[tokio::test(start_paused = true)]
async fn a_consumer_that_is_dropped_in_an_outage_is_gone_with_its_session() {
    let tasks = || {
        let runtime = tokio::runtime::Handle::current();
        runtime.metrics().num_alive_tasks()
    };
    let mut left = Vec::new();
    for consumes in [false, true] {
        let server = SimulatedServer::start(Duration::from_millis(100));
        let before = tasks();
        let wire = server.proxy();
        let client = wire.client(TIMEOUT).await;
        let queue = DistributedQueue::new(&client, PATH).unwrap();
        queue.put_all(["1", "2", "3"]).await.unwrap();
        let mut consumer = consumes.then(|| queue.consume());
        let mut held = Vec::new();
        if let Some(consumer) = &mut consumer {
            held.push(consumer.next().await.unwrap().unwrap());
        }
        wire.blackhole(true);
        if let Some(consumer) = &mut consumer {
            // It is about to claim the next one, and later to begin anew in another session.
            let next = tokio::time::timeout(TIMEOUT * 2, consumer.next());
            assert!(next.await.is_err());
        } else {
            tokio::time::sleep(TIMEOUT * 2).await;
        }
        drop((consumer, held, queue, client, wire));
        tokio::time::sleep(TIMEOUT * 2).await;
        left.push(tasks() - before);
    }
    assert_eq!(left, [0, 0], "tasks without and with a consumer");
}

#[tokio::test(start_paused = true)]
async fn idle_consumer_gives_back_the_last_item_it_prefetched() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let client = server.proxy().client(TIMEOUT).await;
    let queue = DistributedQueue::new(&client, "/jobs").unwrap();
    queue.put("1").await.unwrap();
    let mut idle = queue.consume();
    let _first = idle.next().await.unwrap().unwrap();
    // Polling again at once makes the consumer prefetch, and cancelling leaves it idle.
    assert!(drop_after(idle.next(), 1).await.is_none());
    queue.put("2").await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    let claims = client.get_children("/jobs-locks").await.unwrap().names;
    let claims = claims.iter().filter(|name| name.starts_with("queue-"));
    assert_eq!(claims.count(), 2, "the second item was not prefetched");

    let second = with_timeout(queue.consume().next()).await;
    assert_eq!(second.unwrap().unwrap().data(), "2");
}

#[tokio::test(start_paused = true)]
async fn failed_consumer_gives_back_prefetched_items() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let client = server.proxy().client(TIMEOUT).await;
    let queue = DistributedQueue::new(&client, "/jobs").unwrap();
    queue.put("1").await.unwrap();
    let narrow = server.proxy().builder(TIMEOUT);
    let narrow = narrow.max_request_bytes(4_096).max_reply_bytes(0);
    let narrow = narrow.connect().await.unwrap();
    let mut failed = DistributedQueue::new(&narrow, "/jobs").unwrap().consume();
    let _first = failed.next().await.unwrap().unwrap();
    assert!(drop_after(failed.next(), 1).await.is_none());
    // It prefetches both items, and fails because the second exceeds its reply limit.
    queue.put_all(["2", &"x".repeat(20_000)]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    failed.next().await.unwrap().unwrap_err();

    let mut consumer = queue.consume();
    let mut sizes = BTreeSet::new();
    for _ in 0..2 {
        let item = with_timeout(consumer.next()).await.unwrap().unwrap();
        sizes.insert(item.data().len());
        item.ack().await.unwrap();
    }
    assert_eq!(sizes, [1, 20_000].into());
}

#[tokio::test(start_paused = true)]
async fn sharded_consumer_polls_the_other_shards_after_one_fails() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let client = server.proxy().client(TIMEOUT).await;
    client
        .create("/jobs/queue-a", "")
        .with_parents()
        .await
        .unwrap();
    for shard in ["/jobs/queue-b", "/jobs/queue-c"] {
        let queue = DistributedQueue::builder(&client, shard).lock_path("/receipts");
        queue.build().unwrap().put_all(["1", "2"]).await.unwrap();
    }
    // Shard b cannot be claimed.
    let read_only = vec![Acl {
        perms: Perms::READ,
        id: Id::anyone(),
    }];
    client.create("/jobs-locks", "").await.unwrap();
    client
        .create("/jobs-locks/queue-b", "")
        .acl(read_only)
        .await
        .unwrap();
    let sharder = QueueSharder::<DistributedQueue>::builder(&client, "/jobs")
        .start()
        .unwrap();
    let mut consumer = sharder.consume();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(drop_after(consumer.next(), 1).await.is_none());
    tokio::time::sleep(Duration::from_millis(100)).await;

    consumer.next().await.unwrap().unwrap_err();
    let started = Instant::now();
    for expected in ["1", "2"] {
        let item = with_timeout(consumer.next()).await.unwrap().unwrap();
        assert_eq!(item.data(), expected);
        item.ack().await.unwrap();
    }
    assert!(
        started.elapsed() < Duration::from_secs(1),
        "shard c was skipped"
    );
}
