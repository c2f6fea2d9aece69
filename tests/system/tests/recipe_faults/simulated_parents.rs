//! The containers that a recipe's first call creates above its node.

use std::collections::BTreeMap;
use std::time::Duration;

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
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier, Error, InterProcessMutex};

const ROUND_TRIP: Duration = Duration::from_millis(4);
const PATH: &str = "/a/b/c/recipe";

/// Makes a recipe's first call on [`PATH`].
async fn first_call(recipe: &str, client: &Client) -> Result<(), Error> {
    match recipe {
        "mutex" => LockKind::Mutex.on(client, PATH).hold().await.map(drop),
        "semaphore" => LockKind::Semaphore.on(client, PATH).hold().await.map(drop),
        "latch" => LockKind::Latch.on(client, PATH).hold().await.map(drop),
        "double barrier" => {
            let barrier = DistributedDoubleBarrier::new(client, PATH, 1)?;
            barrier.enter().await.map(drop)
        }
        "barrier" => DistributedBarrier::new(client, PATH)?.set().await,
        "counter" => DistributedAtomicLong::new(client, PATH)?.set(1).await,
        "value" => SharedValue::new(client, PATH, "")?.get().await.map(drop),
        "queue" => {
            let queue = SimpleDistributedQueue::new(client, PATH)?;
            queue.put("item").await.map(drop)
        }
        "configuration" => {
            let keys = BTreeMap::from([("key".to_owned(), 1)]);
            let configuration = Configuration::start(client, PATH)?;
            configuration.initialize(&keys).await.map(drop)
        }
        "transaction" => {
            let coordinator = TransactionCoordinator::new(client, PATH)?;
            let transaction = coordinator.begin("order").participant("stock", "");
            transaction.start().await.map(drop)
        }
        _ => panic!("unknown recipe {recipe}"),
    }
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

/// Cancels the first call of `recipe` in each of its round trips. None of `containers`, which are
/// suffixes of [`PATH`], and none of its ancestors may remain without ever having had a child.
async fn cancel_first_call(recipe: &str, containers: &[&str], max_in_flight: usize) {
    for round_trips in 0.. {
        let server = simulated_server();
        let proxy = server.proxy();
        let builder = proxy.builder(LONG_SESSION).max_in_flight(max_in_flight);
        let client = ok(builder.connect()).await;
        proxy.latency(ROUND_TRIP / 2);
        let limit = ROUND_TRIP * round_trips + ROUND_TRIP / 4;
        let result = timeout(limit, first_call(recipe, &client)).await;
        sleep(100 * ROUND_TRIP).await;
        for path in childless_nodes(&client).await {
            let is_container = match path.strip_prefix(PATH) {
                Some(suffix) => containers.contains(&suffix),
                None => true,
            };
            assert!(!is_container, "{recipe} left {path} after {limit:?}");
        }
        if let Ok(result) = result {
            return result.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn canceled_first_call_leaves_no_container_that_never_had_a_child() {
    let recipes: [(_, &[_]); _] = [
        ("mutex", &[""]),
        ("semaphore", &["", "/locks", "/leases"]),
        ("latch", &[""]),
        ("double barrier", &[""]),
        ("barrier", &["-commits"]),
        ("counter", &[]),
        ("value", &[]),
        ("queue", &["-commits"]),
        ("configuration", &[]),
        ("transaction", &["", "/participants", "/participants/stock"]),
    ];
    for (recipe, containers) in recipes {
        // With one request in flight, a cancellation also falls between the pipelined creates.
        for max_in_flight in [1, 100] {
            cancel_first_call(recipe, containers, max_in_flight).await;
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
