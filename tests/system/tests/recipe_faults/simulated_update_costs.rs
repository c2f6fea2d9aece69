//! Request counts of change streams and of contended optimistic updates.

use std::collections::BTreeMap;
use std::time::Duration;

use testkit::proxy::Direction;
use tests::recipe_fixture::{LONG_SESSION, stable_request_count};
use tests::recipe_support::{assert_kind, fails, ok, simulate};
use tests::server::{Connect as _, TestServer};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};
use zk_client::{CreateMode, Outcome};
use zk_proto::OpCode;
use zk_recipes::DistributedBarrier;
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::shared::{SharedCount, SharedValue};
use zk_recipes::two_phase_commit::{
    TransactionCoordinator, TransactionParticipant, TransactionTask,
};

const TICK: Duration = Duration::from_secs(2);
const ROUND_TRIP: Duration = Duration::from_millis(100);
const CONTENDERS: usize = 60;
/// Without backoff, the contenders retry in lockstep and make 1,830 attempts.
const MAX_ATTEMPTS: usize = 12 * CONTENDERS;

#[tokio::test(start_paused = true)]
async fn value_streams_send_one_request_per_change() {
    let (server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let writer = server.client(LONG_SESSION).await;
    let mut counts = SharedCount::new(&client, "/count", 0).unwrap().changes();
    let mut values = SharedValue::new(&client, "/value", "").unwrap().changes();
    let mut nodes = TypedNode::<i32>::new(&client, "/node").unwrap().changes();
    let before = stable_request_count(&client, &proxy).await;
    for round in 0..5_i32 {
        let (bytes, text) = (round.to_be_bytes(), round.to_string());
        writer.create("/count", bytes).or_set_data().await.unwrap();
        writer.create("/value", bytes).or_set_data().await.unwrap();
        writer.create("/node", text).or_set_data().await.unwrap();
        assert_eq!(counts.next().await.unwrap().unwrap(), round);
        assert_eq!(values.next().await.unwrap().unwrap(), bytes[..]);
        assert_eq!(nodes.next().await.unwrap().unwrap(), Some(round));
        let any = async { tokio::join!(counts.next(), values.next(), nodes.next()) };
        assert!(tokio::time::timeout(TICK, any).await.is_err());
    }
    assert_eq!(stable_request_count(&client, &proxy).await - before, 3 * 5);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_an_absent_barrier_takes_two_requests() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let before = stable_request_count(&client, &proxy).await;
    let barrier = DistributedBarrier::new(&client, "/gate").unwrap();
    barrier.wait().await.unwrap();
    assert_eq!(stable_request_count(&client, &proxy).await - before, 2);
}

#[tokio::test(start_paused = true)]
async fn simultaneous_increments_do_not_retry_in_lockstep() {
    let server = TestServer::simulated(TICK);
    let proxy = server.proxy();
    let mut counters = Vec::new();
    for _ in 0..CONTENDERS {
        let client = proxy.client(LONG_SESSION).await;
        counters.push(DistributedAtomicLong::new(&client, "/count").unwrap());
    }
    proxy.latency(Duration::from_millis(2));
    let increments: JoinSet<_> = counters
        .into_iter()
        .map(|counter| async move { counter.increment().await.unwrap() })
        .collect();
    let total = increments.join_all().await.into_iter().max().unwrap();
    assert_eq!(usize::try_from(total).unwrap(), CONTENDERS);
    let attempts = proxy.request_count(OpCode::MULTI);
    assert!(attempts < MAX_ATTEMPTS, "{attempts} attempts");
}

/// An add takes two round trips. A handle's first one takes three, because it creates a marker.
#[tokio::test(start_paused = true)]
async fn add_that_times_out_during_its_commit_does_not_slow_down_later_adds() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    ok(client.create("/count", 0_i64.to_be_bytes())).await;
    let counter = DistributedAtomicLong::new(&client, "/count").unwrap();
    proxy.latency(ROUND_TRIP / 2);
    let add = || counter.add(1).timeout(ROUND_TRIP * 5 / 2);
    assert_eq!(fails(add()).await.outcome(), Outcome::Unknown);
    for expected in 2..=100 {
        assert_eq!(ok(add()).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn set_takes_one_round_trip_after_the_first_until_its_node_is_replaced() {
    let (server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let other = server.client(LONG_SESSION).await;
    let counter = DistributedAtomicLong::new(&client, "/count").unwrap();
    proxy.latency(ROUND_TRIP / 2);
    for _ in 0..2 {
        ok(counter.set(1)).await;
        let started = Instant::now();
        ok(counter.set(2)).await;
        assert_eq!(started.elapsed(), ROUND_TRIP);

        ok(other.delete("/count").with_children()).await;
        ok(other.create("/count", "").mode(CreateMode::Container)).await;
    }
    ok(counter.set(3)).await;
    drop(counter);
    sleep(Duration::from_secs(300)).await;
    let counter = DistributedAtomicLong::new(&other, "/count").unwrap();
    assert_eq!(ok(counter.get()).await, 3, "the container needed a keeper");
}

#[tokio::test(start_paused = true)]
async fn counter_under_even_load_recovers_from_silence() {
    const SILENCE: Duration = Duration::from_secs(2);
    const ADD_TIMEOUT: Duration = Duration::from_secs(1);
    const ADDS: usize = 100;
    /// The adds that start during the silence, and a few after it.
    const MAX_TIMEOUTS: usize = 10;

    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let counter = DistributedAtomicLong::new(&client, "/count").unwrap();
    ok(counter.add(0)).await;
    proxy.latency(ROUND_TRIP / 2);
    let adds = async {
        // The counter is busy for 80% of the time.
        let mut ticks = interval(ROUND_TRIP * 5 / 2);
        let mut adds = JoinSet::new();
        for _ in 0..ADDS {
            ticks.tick().await;
            let counter = counter.clone();
            adds.spawn(async move { counter.add(1).timeout(ADD_TIMEOUT).await });
        }
        adds.join_all().await
    };
    let silence = async {
        sleep(SILENCE + ROUND_TRIP).await;
        proxy.stall(Direction::ToClient, true);
        sleep(SILENCE).await;
        proxy.stall(Direction::ToClient, false);
    };
    let (results, ()) = tokio::join!(adds, silence);
    let timeouts = results.iter().filter(|result| result.is_err()).count();
    assert!((1..=MAX_TIMEOUTS).contains(&timeouts), "{timeouts}");
}

#[tokio::test(start_paused = true)]
async fn simultaneous_votes_do_not_retry_in_lockstep() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let coordinator = TransactionCoordinator::new(&client, "/shop").unwrap();
    let (mut builder, mut voters) = (coordinator.begin("order"), JoinSet::new());
    for name in (0..CONTENDERS).map(|index| index.to_string()) {
        builder = builder.participant(&name, "");
        let client = proxy.client(LONG_SESSION).await;
        let mut tasks = TransactionParticipant::start(&client, "/shop", &name).unwrap();
        voters.spawn(async move {
            let TransactionTask::Vote(vote) = tasks.next().await.unwrap().unwrap() else {
                panic!("expected a vote request");
            };
            vote.yes().await.unwrap();
        });
    }
    proxy.latency(Duration::from_millis(2));
    let transaction = builder.start().await.unwrap();
    voters.join_all().await;
    assert!(transaction.decision().await.unwrap().is_committed());
    let attempts = proxy.request_count(OpCode::MULTI);
    assert!(attempts < MAX_ATTEMPTS, "{attempts} attempts");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: thousands of nodes"]
async fn large_configuration_loads_off_the_executor_and_rejects_oversized_update() {
    const KEYS: usize = 2_500;
    let (_server, _, client) = simulate(TICK, LONG_SESSION).await;
    client.create("/config", "").await.unwrap();
    for key in 0..KEYS {
        ok(client.create(format!("/config/{key:0400}"), "1")).await;
    }
    let executor = std::thread::current().id();
    let validator = move |_: &BTreeMap<String, u8>| match std::thread::current().id() == executor {
        true => Err("ran on the executor"),
        false => Ok(()),
    };
    let config = Configuration::builder(&client, "/config").validator(validator);
    let config = config.start().unwrap();
    assert_eq!(config.fetch_latest().await.unwrap().len(), KEYS);

    let config = Configuration::<BTreeMap<String, u8>>::start(&client, "/config").unwrap();
    let update = config.update(|keys| _ = keys.insert("new".into(), 1));
    assert_kind!(update.await.unwrap_err(), TooLarge { .. });
}
