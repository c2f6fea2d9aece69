//! Checks that holders keep working on slow networks, and that recipes outlast refused requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use testkit::cancel::drop_after;
use testkit::proxy::Direction;
use tests::recipe_support::{
    TICK, anyone, child_names, create, next_err, next_ok, ok, simulate, start_node,
};
use tests::server::TestServer;
use tokio::time::{Instant, sleep, timeout};
use zk_client::__private::ClientExt as _;
use zk_client::{Acl, Client, Outcome, Perms};
use zk_recipes::cache::CuratorCache;
use zk_recipes::nodes::PersistentNode;
use zk_recipes::{DistributedQueue, InterProcessMutex, LeaderLatch, LeaderSelector};

const SECOND: Duration = Duration::from_secs(1);

fn mutex(client: &Client) -> InterProcessMutex {
    InterProcessMutex::new(client, "/lock").unwrap()
}

#[tokio::test(start_paused = true)]
async fn holder_survives_a_reset_when_new_connections_are_slow() {
    let (server, timeout) = (TestServer::simulated(TICK), SECOND * 40);
    let proxy = server.proxy();
    let connector = proxy.clone();
    let builder = Client::builder("a,b,c").unwrap().session_timeout(timeout);
    let builder = builder.connector(move |_| {
        let proxy = connector.clone();
        async move {
            sleep(SECOND * 5).await;
            Ok(proxy.connect().await)
        }
    });
    let client = builder.connect().await.unwrap();
    let guard = ok(mutex(&client).acquire()).await;
    for phase in 0..10 {
        guard.run(sleep(timeout + SECOND * phase)).await.unwrap();
        proxy.reset_all();
    }
}

#[tokio::test(start_paused = true)]
async fn pause_in_replies_does_not_fail_a_holders_writes() {
    let (_server, proxy, client) = simulate(TICK, SECOND * 15).await;
    proxy.latency(Duration::from_millis(1));
    let guard = ok(mutex(&client).acquire()).await;
    for phase in 0..40 {
        sleep(SECOND * 15 + SECOND * phase / 8).await;
        proxy.stall(Direction::ToClient, true);
        let resume = async {
            sleep(Duration::from_millis(3_600)).await;
            proxy.stall(Direction::ToClient, false);
        };
        let (written, ()) = tokio::join!(guard.run(client.set_data("/lock", "x")), resume);
        written.unwrap().unwrap();
    }
    assert_eq!(proxy.accepted(), 1);
}

#[tokio::test(start_paused = true)]
async fn work_stops_promptly_after_the_machine_resumes() {
    for suspended in [SECOND * 10, SECOND * 45] {
        let (_server, proxy, client) = simulate(TICK, SECOND * 40).await;
        let guard = ok(mutex(&client).acquire()).await;
        let work = guard.spawn(std::future::pending::<()>());
        sleep(SECOND).await;
        // No timer fires during a suspend, and no packet announces its end.
        proxy.blackhole(true);
        let left = guard.safe_for().saturating_sub(suspended);
        client.simulate_suspend(suspended);
        assert_eq!(guard.safe_for(), left);
        let stopped = timeout(left + SECOND / 4, work).await.unwrap();
        assert_eq!(stopped.unwrap_err().outcome(), Outcome::Unknown);
    }
}

#[tokio::test(start_paused = true)]
async fn bulk_transfers_on_a_slow_link_do_not_cost_leadership() {
    let (nodes, session) = testkit::scaled((400, SECOND * 4), (1_500, SECOND * 10));
    let (_server, proxy, client) = simulate(TICK, session).await;
    proxy.latency(Duration::from_millis(10));
    proxy.throttle(1_250_000);
    create(&client, "/data", "").await;
    let latch = LeaderLatch::start(&client, "/leader").unwrap();
    let term = ok(latch.leadership()).await;
    let paths = || (0..nodes).map(|n| format!("/data/{n}"));
    let work = term.run(async {
        let writes = paths().map(|path| client.create(path, vec![7; 20_000]).into_future());
        try_join_all(writes).await.unwrap();
        let reads = paths().map(|path| client.get_data(path).into_future());
        try_join_all(reads).await.unwrap();
        let cache = CuratorCache::start(&client, "/data").unwrap();
        cache.sync().await.unwrap();
        assert_eq!(cache.snapshot().len(), nodes + 1);
    });
    work.await.unwrap();
    assert_eq!(proxy.accepted(), 1);
}

#[tokio::test(start_paused = true)]
async fn cache_load_does_not_cost_leadership_when_small_nodes_precede_large_ones() {
    let nodes = testkit::scaled(500, 1_500);
    for is_nested in [true, false] {
        let (server, proxy, client) = simulate(TICK, SECOND * 10).await;
        let writer = server.client(SECOND * 10).await;
        for n in 0..nodes {
            let (path, bytes) = match is_nested {
                true => (format!("/data/{n:04}/blob"), 20_000),
                false => (format!("/data/{n:04}"), usize::from(n % 33 == 32) * 500_000),
            };
            create(&writer, path, vec![7; bytes]).await;
        }
        proxy.latency(Duration::from_millis(10));
        proxy.throttle(1_250_000);
        let latch = LeaderLatch::start(&client, "/leader").unwrap();
        let term = ok(latch.leadership()).await;
        let cache = CuratorCache::start(&client, "/data").unwrap();
        term.run(cache.sync()).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_puts_are_added_once_despite_resets_and_cancellation() {
    let (_server, proxy, client) = simulate(TICK, SECOND * 30).await;
    proxy.latency(Duration::from_millis(10));
    for millis in (5..125).step_by(testkit::scaled(20, 2)) {
        let queue = DistributedQueue::new(&client, format!("/jobs-{millis}")).unwrap();
        let puts = (0..200u8).map(async |n| match n % 50 {
            0 => drop(drop_after(queue.put(vec![n]).send(), 1).await),
            _ => ok(queue.put(vec![n])).await,
        });
        let reset = async {
            sleep(Duration::from_millis(millis)).await;
            proxy.reset_all();
        };
        tokio::join!(join_all(puts), reset);
        let items = ok(queue.peek_many(400)).await;
        for n in 0..200u8 {
            let count = items.iter().filter(|item| item.data[..] == [n]).count();
            assert!(
                count == 1 || (count, n % 50) == (0, 0),
                "{count} of {n}; reset at {millis} ms"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_puts_keep_flowing_through_repeated_resets() {
    let (_server, proxy, client) = simulate(TICK, SECOND * 40).await;
    let queue = DistributedQueue::new(&client, "/jobs").unwrap();
    ok(queue.put("first")).await;
    proxy.latency(Duration::from_millis(50));
    let start = Instant::now();
    let produce = async |n: u64| {
        let (mut puts, mut slowest) = (0, Duration::ZERO);
        while start.elapsed() < SECOND * 7 {
            sleep(Duration::from_millis((n * 37 + puts * 611) % 700)).await;
            let sent = Instant::now();
            queue.put("x").await.unwrap();
            (puts, slowest) = (puts + 1, slowest.max(sent.elapsed()));
        }
        (puts, slowest)
    };
    let reset = async {
        loop {
            sleep(SECOND * 2).await;
            proxy.reset_all();
        }
    };
    let results = tokio::select! {
        results = join_all((0..400).map(produce)) => results,
        () = reset => unreachable!(),
    };
    let puts: u64 = results.iter().map(|it| it.0).sum();
    assert_eq!(u64::from(queue.len().await.unwrap()), puts + 1);
    let slowest = results.iter().map(|it| it.1).max().unwrap();
    assert!(slowest < SECOND * 2, "a put took {slowest:?}");
}

/// Denies `perms` on `path` for three seconds, starting before this returns.
async fn deny(client: &Client, path: &'static str, perms: Perms) {
    let acl = anyone(Perms(Perms::ALL.0 & !perms.0));
    client.set_acl(path, [acl]).await.unwrap();
    let client = client.clone();
    tokio::spawn(async move {
        sleep(SECOND * 3).await;
        client.set_acl(path, [Acl::open_unsafe()]).await.unwrap();
    });
}

#[tokio::test(start_paused = true)]
async fn refused_deletes_are_reported_and_retried() {
    let (_server, _proxy, client) = simulate(TICK, SECOND * 30).await;
    create(&client, "/lock", "").await;
    for kind in [
        "dropped guard",
        "released guard",
        "latch",
        "persistent node",
        "static node",
    ] {
        let mut errors = client.background_errors();
        let refuse = deny(&client, "/lock", Perms::DELETE);
        match kind {
            "dropped guard" => drop((ok(mutex(&client).acquire()).await, refuse.await)),
            "released guard" => {
                let guard = ok(mutex(&client).acquire()).await;
                refuse.await;
                guard.release().await.unwrap_err();
            }
            "latch" => {
                let latch = LeaderLatch::start(&client, "/lock").unwrap();
                drop((ok(latch.leadership()).await, refuse.await));
            }
            "static node" => {
                let node = PersistentNode::builder(&client, "/lock/node");
                let node = node.persistent().start().unwrap();
                ok(node.wait_created()).await;
                refuse.await;
            }
            _ => drop((start_node(&client, "/lock/node", "").await, refuse.await)),
        }
        let error = errors.next().await.unwrap().to_string();
        assert!(error.contains("/lock"), "{kind}: {error}");
        sleep(SECOND * 10).await;
        assert_eq!(child_names(&client, "/lock").await, [""; 0], "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn elections_outlast_refused_creates_and_deletes() {
    let (_server, _proxy, client) = simulate(TICK, SECOND * 30).await;
    create(&client, "/selector", "").await;
    create(&client, "/latch", "").await;
    let latch = LeaderLatch::start(&client, "/latch").unwrap();
    let terms = Arc::new(AtomicU32::new(0));
    let selector = LeaderSelector::builder(&client, "/selector").auto_requeue();
    let counter = Arc::clone(&terms);
    let _handle = selector.build().unwrap().spawn(async move |_| {
        counter.fetch_add(1, Ordering::SeqCst);
        Ok::<_, !>(())
    });
    for perms in [Perms::CREATE, Perms::DELETE] {
        let mut errors = client.background_errors();
        let token = ok(latch.leadership()).await.fencing_token();
        deny(&client, "/selector", perms).await;
        deny(&client, "/latch", perms).await;
        assert!(latch.resign());
        assert!(ok(latch.leadership()).await.fencing_token() > token);
        errors.next().await.unwrap();
        let before = terms.load(Ordering::SeqCst);
        sleep(SECOND * 15).await;
        assert!(terms.load(Ordering::SeqCst) > before + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_outlasts_refused_claims_and_releases() {
    let (_server, _proxy, client) = simulate(TICK, SECOND * 30).await;
    create(&client, "/jobs-locks", "").await;
    let queue = DistributedQueue::new(&client, "/jobs").unwrap();
    ok(queue.put("job")).await;
    deny(&client, "/jobs-locks", Perms::CREATE).await;
    let mut consumer = queue.consume();
    next_err(consumer.next()).await;
    let job = loop {
        if let Ok(job) = consumer.next().await.unwrap() {
            break job;
        }
    };
    deny(&client, "/jobs-locks", Perms::DELETE).await;
    drop(job);
    ok(next_ok(consumer.next()).await.ack()).await;
}

#[tokio::test(start_paused = true)]
async fn background_puts_survive_session_expiry() {
    let (_server, proxy, client) = simulate(TICK, SECOND * 4).await;
    let queue = DistributedQueue::new(&client, "/jobs").unwrap();
    ok(queue.put("first")).await;
    proxy.stall_open_connections();
    proxy.refuse(true);
    for _ in 0..200 {
        queue.put("job").buffered().await.unwrap();
    }
    sleep(SECOND * 9).await;
    proxy.heal();
    ok(queue.flush()).await;
    assert_eq!(queue.len().await.unwrap(), 201);
}
