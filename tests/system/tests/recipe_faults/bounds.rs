//! Checks that what the SDK creates on its own stays bounded. See `docs/recipes/README.md`.
//!
//! Apache ZooKeeper cannot restart after closing a session with about 1 MB of ephemeral paths.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, stream};
use testkit::cancel::drop_after;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use tests::recipe_support::{
    TICK, anyone, assert_message, create, next_ok, ok, setup_proxied, simulate, wait_for,
    wait_request,
};
use tests::server::{Connect as _, TestServer};
use zk_client::{Client, OpCode, Perms};
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::cache::CuratorCache;
use zk_recipes::locks::KeyedMutex;
use zk_recipes::{DistributedQueue, InterProcessMutex};

const POOLED_MARKERS: usize = 128;
const BURST: usize = 300;

async fn setup(name: &str) -> (RecipeFixture, Client) {
    let (fixture, client, proxy) = setup_proxied(&format!("bounds-{name}")).await;
    proxy.latency(Duration::from_millis(5));
    // The proxy stops when its last handle is dropped.
    tokio::spawn(async move { (std::future::pending::<()>().await, proxy) });
    (fixture, client)
}

async fn ephemerals(client: &Client) -> usize {
    client.get_ephemerals("/").await.unwrap().len()
}

#[tokio::test]
async fn commit_markers_are_bounded_by_the_transactions_in_progress() {
    let (fixture, client) = setup("markers").await;
    let path = |name: &str| format!("{}/{name}", fixture.path);
    let queue = || DistributedQueue::new(&client, path("jobs")).unwrap();
    let counters: Vec<_> = (0..BURST)
        .map(|n| DistributedAtomicLong::new(&client, path(&n.to_string())).unwrap())
        .collect();
    let shared = queue();
    let bursts = async {
        ok(try_join_all((0..BURST).map(|_| shared.put("x")))).await;
        ok(try_join_all(
            (0..BURST).map(async |_| queue().put("x").await),
        ))
        .await;
        ok(try_join_all(counters.iter().map(|it| it.increment()))).await;
        let sums = ok(try_join_all(counters.iter().map(|it| it.increment()))).await;
        join_all((0..BURST).map(|_| drop_after(shared.put("x"), 1))).await;
        sums
    };
    let sample = async {
        loop {
            let count = ephemerals(&client).await;
            // The markers of the previous burst may still be being deleted.
            assert!(
                count <= POOLED_MARKERS + 2 * BURST,
                "{count} ephemeral nodes"
            );
        }
    };
    tokio::select! {
        sums = bursts => assert_eq!(sums, [2; BURST]),
        () = sample => {}
    }
    let is_trimmed = async || ephemerals(&client).await <= POOLED_MARKERS;
    wait_for("only pooled markers remain", is_trimmed).await;
    assert!(shared.len().await.unwrap() as usize >= 2 * BURST);
    let locks = client.exists(path("jobs-locks")).await.unwrap();
    assert_eq!(locks, None, "a producer's ACL could lock the consumers out");
}

#[tokio::test]
async fn cleanup_keeps_up_with_dropped_guards_and_canceled_acquires() {
    let (fixture, client) = setup("cleanup").await;
    let keys = KeyedMutex::new(&client, &fixture.path).unwrap();
    let mutexes: Vec<_> = (0..BURST)
        .map(|n| keys.key(n.to_string()).unwrap())
        .collect();
    for _ in 0..3 {
        // The guards that the last round dropped do not make these attempts fail.
        let guards = ok(try_join_all(
            mutexes.iter().map(InterProcessMutex::try_acquire),
        ))
        .await;
        assert_eq!(ephemerals(&client).await, guards.len());
    }
    for _ in 0..6 {
        let mut attempts = Box::pin(join_all(mutexes.iter().map(InterProcessMutex::acquire)));
        tokio::select! {
            biased;
            _ = &mut attempts => {}
            _ = client.exists("/") => {}
        }
        drop(attempts);
        let count = ephemerals(&client).await;
        assert!(count <= 3 * BURST, "{count} ephemeral nodes");
    }
    wait_for("all nodes are deleted", async || {
        ephemerals(&client).await == 0
    })
    .await;
    wait_for("all watches are removed", async || {
        fixture.watches().await == 0
    })
    .await;
}

#[tokio::test]
async fn puts_that_are_not_being_polled_do_not_block_other_transactions() {
    let (fixture, client) = setup("unpolled").await;
    let queue = DistributedQueue::new(&client, format!("{}/jobs", fixture.path)).unwrap();
    let counter = DistributedAtomicLong::new(&client, format!("{}/count", fixture.path)).unwrap();
    let puts = stream::iter(0..2 * BURST).map(|_| queue.put("x").send());
    let mut puts = puts.buffer_unordered(BURST);
    for _ in 0..3 {
        with_timeout(puts.next()).await.unwrap().unwrap();
        ok(counter.increment()).await;
        ok(queue.put("x")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn simulated_update_is_fenced_however_many_markers_are_in_use() {
    let (server, proxy, client) = simulate(TICK, Duration::from_secs(30)).await;
    let counter = |client, path| DistributedAtomicLong::new(client, path).unwrap();
    ok(counter(&client, "/count").increment()).await;
    let acl = anyone(Perms(Perms::ALL.0 & !Perms::DELETE.0));
    client.set_acl("/count", [acl]).await.unwrap();
    for _ in 0..BURST {
        ok(counter(&client, "/count").increment()).await;
    }

    // Replace the node between the update's read and its write.
    let other = server.client(Duration::from_secs(30)).await;
    create(&other, "/reused", 1_i64.to_be_bytes().to_vec()).await;
    let (reused, before) = (counter(&client, "/reused"), proxy.requests().len());
    proxy.stall_at_request(&[OpCode::MULTI]);
    let replace = async {
        wait_request(&proxy, before, &[OpCode::MULTI]).await;
        other.delete("/reused").with_children().await.unwrap();
        create(&other, "/reused", 100_i64.to_be_bytes().to_vec()).await;
        proxy.heal();
    };
    assert_eq!(tokio::join!(ok(reused.increment()), replace).0, 101);
}

#[tokio::test]
async fn cleanup_after_canceled_waiters_does_not_list_their_queue() {
    let (fixture, client, proxy) = setup_proxied("bounds-listings").await;
    let mutex = fixture.mutex(&client);
    let _holder = ok(mutex.acquire()).await;
    let before = proxy.requests().len();
    for _ in 0..20 {
        let create = client.create(format!("{}/lock-", fixture.path), "");
        let create = create
            .mode(zk_client::CreateMode::EphemeralSequential)
            .protected();
        drop_after(create.into_future(), 1).await;
    }
    let count = |op| {
        proxy.requests()[before..]
            .iter()
            .filter(|it| **it == op)
            .count()
    };
    let has_run = async || count(OpCode::GET_EPHEMERALS) >= 20;
    wait_for("every cleanup has run", has_run).await;
    fixture.wait_children(&fixture.client().await, 1).await;
    assert_eq!(count(OpCode::GET_CHILDREN2), 0);
}

#[tokio::test]
async fn cache_reads_about_128_kb_per_reply() {
    const NODE_BYTES: usize = 20_000;
    let (fixture, client, proxy) = setup_proxied("bounds-replies").await;
    let paths = (0..100).map(|n| format!("{}/{}/{n}", fixture.path, n % 3));
    join_all(paths.map(|path| create(&client, path, vec![7; NODE_BYTES]))).await;
    let cache = CuratorCache::start(&client, &fixture.path).unwrap();
    ok(cache.sync()).await;
    assert_eq!(cache.snapshot().len(), 104);
    let bytes = proxy.largest_reply();
    assert!(bytes <= (128 << 10) + NODE_BYTES, "{bytes} bytes");
    assert!(bytes > 2 * NODE_BYTES, "reads are not batched");
}

/// The small nodes make the cache expect small ones, and `zk-server` limits a multi-read to 4 MiB.
#[tokio::test]
async fn cache_loads_large_nodes_that_follow_many_small_ones() {
    let (fixture, client, _proxy) = setup_proxied("bounds-large").await;
    let small = (0..500).map(|n| format!("{}/a{n}", fixture.path));
    join_all(small.map(|path| create(&client, path, ""))).await;
    for n in 0..8 {
        create(
            &client,
            format!("{}/a250-{n}", fixture.path),
            vec![7; 900_000],
        )
        .await;
    }
    let cache = CuratorCache::start(&client, &fixture.path).unwrap();
    ok(cache.sync()).await;
    assert_eq!(cache.snapshot().len(), 509);
}

#[tokio::test(start_paused = true)]
async fn simulated_cleanup_takes_a_few_round_trips_for_any_number_of_nodes() {
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    let (server, proxy, client) = simulate(TICK, Duration::from_secs(30)).await;
    let observer = server.client(Duration::from_secs(30)).await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    ok(mutex.with_lock(async |_| ())).await;
    let _keeps_the_container = ok(observer.create("/lock/other", "").into_future()).await;
    proxy.latency(ROUND_TRIP / 2);
    for (count, canceled_after) in [(1, 1), (BURST, 1), (BURST, 3), (BURST, 100)] {
        let waiters = join_all((0..count).map(|_| mutex.acquire()));
        let _ = tokio::time::timeout(ROUND_TRIP * canceled_after / 2, waiters).await;
        tokio::time::sleep(ROUND_TRIP * 4).await;
        let left = observer.get_children("/lock").await.unwrap().names;
        assert_eq!(left.len(), 1, "{count} canceled after {canceled_after}");
    }
}

#[tokio::test(start_paused = true)]
async fn full_session_refuses_locks_without_stalling_and_still_requeues_items() {
    let proxy = TestServer::simulated(TICK).proxy();
    let client = ok(proxy.builder(LONG_SESSION).max_ephemeral_bytes(0).connect()).await;
    proxy.latency(Duration::from_millis(15));
    let locks = KeyedMutex::new(&client, "/locks").unwrap();
    let acquire = async |key: usize| locks.key(key.to_string()).unwrap().acquire().await;
    let start = tokio::time::Instant::now();
    for result in join_all((0..BURST).map(acquire)).await {
        assert_message(&result.unwrap_err(), "too many ephemeral nodes");
    }
    assert!(start.elapsed() < Duration::from_secs(1));

    let queue = DistributedQueue::new(&client, "/jobs").unwrap();
    ok(queue.put("x")).await;
    let mut consumer = queue.consume_at_most_once();
    ok(next_ok(consumer.next()).await.requeue()).await;
    assert_eq!(next_ok(consumer.next()).await.data(), "x");
}
