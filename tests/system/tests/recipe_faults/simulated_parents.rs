//! The containers that a recipe's first call creates above its node.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tests::recipe::LockKind;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::locks::{simulated_server, world_acl};
use tests::recipe_support::{fails, ok, request_count};
use tests::server::Connect as _;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, OpCode, Perms};
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::config::Configuration;
use zk_recipes::queues::SimpleDistributedQueue;
use zk_recipes::shared::SharedValue;
use zk_recipes::two_phase_commit::TransactionCoordinator;
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier, InterProcessMutex};

const ROUND_TRIP: Duration = Duration::from_millis(4);
const PATH: &str = "/a/b/c/recipe";

type FirstCall = fn(Client) -> LocalBoxFuture<'static, ()>;

macro_rules! first_calls {
    ($($name:literal: |$client:ident| $call:expr,)*) => {
        [$(($name, (|$client| Box::pin(async move { drop($call.await.unwrap()) })) as FirstCall)),*]
    };
}

/// Returns the nodes under `/a` that have never had a child.
async fn childless_nodes(client: &Client) -> Vec<String> {
    let mut childless = Vec::new();
    let mut paths = vec!["/a".to_owned()];
    while let Some(path) = paths.pop() {
        match client.get_children(&path).await {
            Ok(children) if children.stat.cversion == 0 => childless.push(path),
            Ok(children) => {
                paths.extend(children.names.iter().map(|name| format!("{path}/{name}")));
            }
            Err(error) => assert!(error.is_no_node(), "{error}"),
        }
    }
    childless
}

/// With one request in flight, a cancellation also falls between the pipelined creates.
#[tokio::test(start_paused = true)]
async fn canceled_first_call_leaves_no_container_that_never_had_a_child() {
    #[allow(dropping_copy_types, reason = "some of the calls return nothing")]
    let calls = first_calls![
        "mutex": |client| LockKind::Mutex.on(&client, PATH).hold(),
        "semaphore": |client| LockKind::Semaphore.on(&client, PATH).hold(),
        "latch": |client| LockKind::Latch.on(&client, PATH).hold(),
        "barrier": |client| DistributedBarrier::new(&client, PATH).unwrap().set(),
        "double barrier": |client| DistributedDoubleBarrier::new(&client, PATH, 1).unwrap().enter(),
        "counter": |client| DistributedAtomicLong::new(&client, PATH).unwrap().add(1),
        "value": |client| SharedValue::new(&client, PATH, "").unwrap().get(),
        "queue": |client| SimpleDistributedQueue::new(&client, PATH).unwrap().put("item"),
        "configuration": |client| Configuration::start(&client, PATH).unwrap().initialize(&BTreeMap::from([("key".to_owned(), 1)])),
        "transaction": |client| TransactionCoordinator::new(&client, PATH).unwrap().begin("order").participant("stock", "").start(),
    ];
    for ((name, call), max_in_flight) in calls.into_iter().flat_map(|call| [(call, 1), (call, 100)])
    {
        for round_trips in 0.. {
            let server = simulated_server();
            let proxy = server.proxy();
            let builder = proxy.builder(LONG_SESSION).max_in_flight(max_in_flight);
            let client = ok(builder.connect()).await;
            proxy.latency(ROUND_TRIP / 2);
            let limit = ROUND_TRIP * round_trips + ROUND_TRIP / 4;
            let has_finished = timeout(limit, call(client.clone())).await.is_ok();
            sleep(100 * ROUND_TRIP).await;
            for path in childless_nodes(&client).await {
                let is_container = PATH.starts_with(&format!("{path}/"))
                    || ["-commits", "/locks", "/leases", "/stock"]
                        .iter()
                        .any(|end| path.ends_with(end))
                    || path == PATH
                        && ["mutex", "semaphore", "latch", "double barrier"].contains(&name);
                assert!(
                    !is_container,
                    "{name} left {path} after {limit:?}, with {max_in_flight}"
                );
            }
            if has_finished {
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn missing_ancestors_take_two_more_round_trips_at_any_depth() {
    let proxy = simulated_server().proxy();
    let client = proxy.client(LONG_SESSION).await;
    proxy.latency(ROUND_TRIP / 2);
    for (parent, round_trips, creates) in [("/a", 2, 1), ("/a/b", 2, 1), ("/a/b/c/d/e/f", 3, 7)] {
        proxy.clear_requests();
        let started = Instant::now();
        ok(client
            .create(format!("{parent}/node"), "")
            .with_container_parents())
        .await;
        assert_eq!(started.elapsed(), ROUND_TRIP * round_trips, "{parent}");
        assert_eq!(proxy.request_count(OpCode::CREATE_CONTAINER), creates);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_create_of_an_ancestor_counts_only_if_that_is_missing() {
    let client = simulated_server().client(LONG_SESSION).await;
    ok(client.create("/closed/open", "").with_parents()).await;
    ok(client.set_acl("/closed", world_acl(Perms::READ))).await;
    let acquire = async |path| InterProcessMutex::new(&client, path)?.acquire().await;
    assert!(ok(acquire("/closed/open/a/b/lock")).await.is_held());
    let error = fails(acquire("/closed/missing/a/lock")).await;
    assert!(error.is_no_auth(), "{error}");
    assert_eq!(
        error.client_error().unwrap().path(),
        Some("/closed/missing")
    );
}

/// Both the barrier and its marker's container need the ancestors.
#[tokio::test(start_paused = true)]
async fn barrier_under_a_missing_chroot_fails_after_few_requests() {
    let proxy = simulated_server().proxy();
    let connector = proxy.clone();
    let builder = Client::builder("simulated/missing").unwrap();
    let builder = builder.connector(move |_| {
        let proxy = connector.clone();
        async move { Ok(proxy.connect().await) }
    });
    let client = builder.start().unwrap();
    let error = fails(DistributedBarrier::new(&client, PATH).unwrap().set()).await;
    assert!(error.to_string().contains("chroot"), "{error}");
    assert!(request_count(&proxy) <= 10, "{:?}", proxy.requests());
}
