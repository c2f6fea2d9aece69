//! Tests for how work queues share, limit and redeliver items, and for their behavior in an outage.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_core::Stream;
use futures_util::future::try_join_all;
use testkit::cancel::drop_after;
use testkit::proxy::RequestFate;
use testkit::wait::with_timeout;
use tests::recipe_fixture::wait_state;
use tests::recipe_support::queues::{CONSUME_MODES, drain, next_delivery, queue_at};
use tests::recipe_support::{
    TICK, anyone, assert_kind, assert_unreachable, child_names, fails, next_err, next_ok, ok,
    simulate,
};
use tests::server::Connect as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument as _;
use zk_client::retry::{Retry, RetryOneTime};
use zk_client::{Client, OpCode, Outcome, Perms};
use zk_recipes::error::QueueError::{InvalidItem, TakeOutcomeUnknown};
use zk_recipes::error::{ErrorKind, QueueError};
use zk_recipes::guard::LockState;
use zk_recipes::queues::{
    DistributedDelayQueue, DistributedPriorityQueue, QueueSharder, SimpleDistributedQueue,
};
use zk_recipes::{DistributedQueue, Error};

use super::simulated_chaos::is_read_only;
use crate::locks::simulated_chaos::TIMEOUT;

pub(super) const PATH: &str = "/jobs";
pub(super) const LOCKS: &str = "/jobs-locks";
const DEAD_LETTERS: &str = "/jobs-dead-letters";
pub(super) const SECOND: Duration = Duration::from_secs(1);

pub(super) fn queue(client: &Client) -> DistributedQueue {
    DistributedQueue::new(client, PATH).unwrap()
}

pub(super) async fn claims(client: &Client, lock_path: &str) -> usize {
    let names = child_names(client, lock_path).await.into_iter();
    names.filter(|name| name.starts_with("queue-")).count()
}

pub(super) async fn dead_letters(client: &Client) -> Vec<bytes::Bytes> {
    let queue = DistributedQueue::new(client, DEAD_LETTERS).unwrap();
    let items = queue.peek_many(10).await.unwrap();
    items.into_iter().map(|item| item.data).collect()
}

#[tokio::test(start_paused = true)]
async fn concurrent_workers_share_items_evenly_if_one_starts_early() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    queue(&client).put_all(["job"; 60]).await.unwrap();
    let (done, mut finished) = tokio::sync::mpsc::unbounded_channel();
    let mut workers = JoinSet::new();
    for worker in 0..5 {
        let (client, done) = (proxy.client(TIMEOUT).await, done.clone());
        workers.spawn(async move {
            sleep(Duration::from_millis(400) * u32::from(worker > 0)).await;
            let (mut consumer, mut jobs) = (queue(&client).consume(), JoinSet::new());
            loop {
                if jobs.len() == 4 {
                    jobs.join_next().await.unwrap().unwrap();
                }
                let (job, done) = (next_delivery(&mut consumer).await, done.clone());
                jobs.spawn(async move {
                    sleep(2 * SECOND).await;
                    job.ack().await.unwrap();
                    done.send(worker).unwrap();
                });
            }
        });
    }
    let mut shares = [0; 5];
    for _ in 0..60 {
        shares[with_timeout(finished.recv()).await.unwrap()] += 1;
    }
    assert_eq!(shares, [12; 5]);
}

#[tokio::test(start_paused = true)]
async fn consumer_claims_only_requested_items_unless_prefetch_is_set() {
    for prefetch in [0, 3] {
        let (_server, _, client) = simulate(TICK, TIMEOUT).await;
        let queue = DistributedPriorityQueue::builder(&client, PATH);
        let queue = queue.prefetch(prefetch).build().unwrap();
        queue.put_all(["routine"; 60], 5).await.unwrap();
        let mut consumer = queue.consume();
        let _held = next_delivery(&mut consumer).await;
        sleep(SECOND / 2).await;
        let claimed = claims(&client, LOCKS).await;
        let expected = 1 + prefetch / 2..=1 + prefetch;
        assert!(expected.contains(&claimed), "{claimed}");
        assert_eq!(claimed > 1, prefetch > 0);
        if prefetch == 0 {
            queue.put("urgent", 0).await.unwrap();
            assert_eq!(next_delivery(&mut consumer).await.data(), "urgent");
        }
        assert!(consumer.close().await.unwrap().is_empty());
        assert_eq!(claims(&client, LOCKS).await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn sharded_consumer_claims_only_requested_items_in_round_robin_order() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let shards = ["queue-a", "queue-b", "queue-c"];
    for shard in shards {
        let queue = DistributedQueue::builder(&client, format!("{PATH}/{shard}"));
        let queue = queue.lock_path("/markers").build().unwrap();
        ok(queue.json::<String>().put_all([&shard.to_owned(); 5])).await;
    }
    let sharder = QueueSharder::<DistributedQueue>::builder(&client, PATH)
        .lock_path("/")
        .allocator(|shard| Ok(shard.build()?.json::<String>()));
    let mut consumer = sharder.start().unwrap().consume();
    let (mut held, mut shares) = (Vec::new(), BTreeMap::<String, usize>::new());
    for _ in 0..9 {
        let job = next_ok(consumer.next()).await;
        *shares.entry(job.item().clone()).or_default() += 1;
        held.push(job);
        sleep(SECOND / 10).await;
        let mut claimed = 0;
        for shard in shards {
            claimed += claims(&client, &format!("/{shard}")).await;
        }
        assert_eq!(claimed, held.len());
    }
    assert_eq!(shares.into_values().collect::<Vec<_>>(), [3; 3]);
    assert!(consumer.close().await.unwrap().is_empty());
    assert!(consumer.next().await.is_none());
}

/// Each attempt uses a new client, so the count and the backoff must come from the server.
#[tokio::test(start_paused = true)]
async fn requeues_drops_and_crashes_count_toward_delivery_limit() {
    for last in ["requeue", "drop", "crash"] {
        let (server, _, observer) = simulate(TICK, TIMEOUT).await;
        queue(&observer).put("poison").await.unwrap();
        let consume = |client: &Client| {
            let builder = DistributedQueue::builder(client, PATH).max_deliveries(5);
            let builder = builder.redelivery_backoff(20 * SECOND, 20 * SECOND);
            builder.build().unwrap().consume()
        };
        let mut has_backoff = false;
        for (attempt, failure) in (1..).zip(["crash", "crash", "requeue", "drop", last]) {
            let proxy = server.proxy();
            let client = proxy.client(TIMEOUT).await;
            let (started, mut consumer) = (Instant::now(), consume(&client));
            let job = next_delivery(&mut consumer).await;
            assert_eq!((job.attempt(), &job.data()[..]), (attempt, &b"poison"[..]));
            assert_eq!(started.elapsed() > 10 * SECOND, has_backoff, "{attempt}");
            has_backoff = failure != "crash";
            match failure {
                "requeue" => job.requeue().await.unwrap(),
                "drop" => drop(job),
                _ => {
                    proxy.blackhole(true);
                    // Long enough for the server to delete empty container nodes.
                    sleep(150 * SECOND).await;
                    continue;
                }
            }
            consumer.close().await.unwrap();
        }
        timeout(60 * SECOND, consume(&observer).next())
            .await
            .unwrap_err();
        assert!(queue(&observer).is_empty().await.unwrap());
        assert_eq!(dead_letters(&observer).await, ["poison"]);
        let dead_letters = queue_at(&observer, DEAD_LETTERS);
        assert_eq!(
            next_delivery(&mut dead_letters.consume()).await.attempt(),
            1
        );
    }
}

#[tokio::test(start_paused = true)]
async fn requeued_poison_item_neither_spins_nor_delays_other_items() {
    for consume in CONSUME_MODES {
        let (_server, _, client) = simulate(TICK, TIMEOUT).await;
        let queue = queue(&client);
        queue.put("poison").await.unwrap();
        let (mut consumer, mut attempts) = (consume(&queue), Vec::new());
        let deadline = Instant::now() + 3 * SECOND;
        while let Ok(job) = tokio::time::timeout_at(deadline, next_delivery(&mut consumer)).await {
            attempts.push(job.attempt());
            job.requeue().await.unwrap();
            queue.put("good").await.unwrap();
            let good = next_delivery(&mut consumer).await;
            assert_eq!((good.attempt(), &good.data()[..]), (1, &b"good"[..]));
            good.ack().await.unwrap();
        }
        assert!((3..=13).contains(&attempts.len()), "{attempts:?}");
        assert!(attempts.iter().copied().eq((1..).take(attempts.len())));
    }
}

#[tokio::test(start_paused = true)]
async fn requeue_in_simple_queue_does_not_spin() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
    queue.put("poison").await.unwrap();
    let (mut consumer, started) = (queue.consume_at_most_once(), Instant::now());
    for _ in 0..12 {
        next_delivery(&mut consumer).await.requeue().await.unwrap();
    }
    assert!(started.elapsed() >= 3 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn released_prefetched_item_does_not_count_as_attempt() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let eager = DistributedQueue::builder(&client, PATH).prefetch(4);
    let eager = eager.build().unwrap();
    eager.put_all(["1", "2"]).await.unwrap();
    let mut consumer = eager.consume();
    next_delivery(&mut consumer).await.ack().await.unwrap();
    let second = next_delivery(&mut queue(&client).consume()).await;
    assert_eq!((second.attempt(), &second.data()[..]), (1, &b"2"[..]));
}

#[tokio::test(start_paused = true)]
async fn prefetched_item_is_not_delivered_after_its_claim_is_lost() {
    let (server, _, client) = simulate(TICK, TIMEOUT).await;
    let operator = server.client(TIMEOUT).await;
    let eager = DistributedQueue::builder(&client, PATH).prefetch(4);
    let eager = eager.build().unwrap();
    ok(eager.put_all(["1", "2"])).await;
    let mut consumer = eager.consume();
    assert_eq!(drain(&mut consumer, 1).await, ["1"]);
    // The consumer releases a prefetched item after a second.
    sleep(SECOND / 4).await;
    let item = child_names(&operator, PATH).await.remove(0);
    ok(operator.delete(format!("{PATH}/{item}"))).await;
    ok(operator.delete(format!("{LOCKS}/{item}"))).await;
    sleep(SECOND / 4).await;
    fails(timeout(SECOND, consumer.next())).await;
}

#[tokio::test(start_paused = true)]
async fn read_only_item_is_redelivered_after_consumer_crash() {
    let (server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let other = proxy.client(TIMEOUT).await;
    // Without latency, an endless loop of requests would stop the clock instead of timing out.
    proxy.latency(Duration::from_millis(5));
    ok(queue(&client).put("job")).await;
    let lost = next_delivery(&mut queue(&client).consume()).await;
    let item = format!("{PATH}/{}", lost.node());
    ok(other.set_acl(item, [anyone(Perms::READ)])).await;
    server.kill_session(&client).await;
    assert_eq!(drain(&mut queue(&other).consume(), 1).await, ["job"]);
}

#[tokio::test(start_paused = true)]
async fn new_consumer_cleans_up_after_crash_if_item_was_removed() {
    let (server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let operator = server.proxy().client(TIMEOUT).await;
    queue(&client).put("1").await.unwrap();
    let job = next_delivery(&mut queue(&client).consume()).await;
    proxy.blackhole(true);
    sleep(2 * TIMEOUT).await;
    ok(operator.delete(format!("{PATH}/{}", job.node()))).await;
    assert_eq!(operator.get_children(LOCKS).await.unwrap().names.len(), 1);
    fails(timeout(SECOND, queue(&operator).consume().next())).await;
    assert_eq!(operator.get_children(LOCKS).await.unwrap().names, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn item_that_fails_to_deserialize_is_dead_lettered_alone() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    // The first node has three items, as written by Curator's `putMulti`.
    let node = &b"\0\x01\0\x01\x01\0\0\0\x011\x01\0\0\0\x01x\x01\0\0\0\x012\x02"[..];
    let create = client.create("/jobs/queue-0000000000", node);
    create.with_parents().await.unwrap();
    queue(&client).put("y").await.unwrap();
    let numbers = queue(&client).json::<u32>();
    numbers.put(&3).await.unwrap();
    let (mut consumer, mut items, mut errors) = (numbers.consume(), Vec::new(), 0);
    for _ in 0..5 {
        match with_timeout(consumer.next()).await.unwrap() {
            Ok(job) => {
                items.push(*job.item());
                job.ack().await.unwrap();
            }
            Err(error) => {
                assert_kind!(error, Queue(InvalidItem { .. }));
                errors += 1;
            }
        }
    }
    assert_eq!((items, errors), (vec![1, 2, 3], 2));
    assert!(numbers.is_empty().await.unwrap());
    assert_eq!(dead_letters(&client).await, ["x", "y"]);

    // JSON object keys must be strings.
    let maps = queue(&client).json::<BTreeMap<(u8, u8), u8>>();
    let error = maps.put(&BTreeMap::from([((1, 2), 3)])).await.unwrap_err();
    assert_kind!(error, Serialize(_));
}

#[tokio::test(start_paused = true)]
async fn waiting_puts_of_one_instance_never_exceed_max_items() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    proxy.latency(Duration::from_millis(1));
    let queue = DistributedQueue::builder(&client, PATH).max_items(10);
    let queue = queue.build().unwrap();
    let mut puts = JoinSet::new();
    for number in 0..310 {
        let queue = queue.clone();
        puts.spawn(async move {
            match number % 10 {
                0 => queue.put("job").buffered().await.unwrap(),
                _ => queue.put("job").await.unwrap(),
            }
        });
    }
    sleep(SECOND).await;
    let error = queue.put("late").timeout(SECOND).await.unwrap_err();
    assert!(error.is_timed_out(), "{error}");
    assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    let (mut consumer, before) = (queue.consume(), proxy.requests().len());
    for acked in 0..310 {
        assert_eq!(queue.len().await.unwrap(), (310 - acked).min(10));
        next_delivery(&mut consumer).await.ack().await.unwrap();
        sleep(SECOND / 10).await;
    }
    puts.join_all().await;
    let requests = proxy.requests().len() - before;
    assert!(requests < 310 * 15, "{requests} requests");
}

#[tokio::test(start_paused = true)]
async fn items_of_another_queue_kind_are_rejected_and_left_in_place() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let delayed = DistributedDelayQueue::new(&client, PATH).unwrap();
    ok(delayed.put_all(["tomorrow"; 2], 86_400 * SECOND)).await;
    let plain = queue(&client);
    let simple = SimpleDistributedQueue::new(&client, PATH).unwrap();
    let mut consumer = plain.consume();
    for error in [
        next_err(consumer.next()).await,
        plain.peek().await.unwrap_err(),
        fails(simple.take()).await,
    ] {
        let ErrorKind::Queue(QueueError::WrongKind { found, .. }) = error.kind() else {
            panic!("{error}");
        };
        assert_eq!(*found, "DistributedDelayQueue");
    }
    plain.put("today").await.unwrap();
    next_delivery(&mut consumer).await.ack().await.unwrap();
    timeout(SECOND, consumer.next()).await.unwrap_err();
    assert_eq!(delayed.len().await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn producer_needs_permission_only_on_queue_path() {
    for has_lock_path in [false, true] {
        let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
        client.create(PATH, "").await.unwrap();
        client.create("/hints", "").await.unwrap();
        if has_lock_path {
            ok(client.create(LOCKS, "").acl([anyone(Perms::READ)])).await;
        }
        client.set_acl("/", [anyone(Perms::READ)]).await.unwrap();
        let queue = queue(&client);
        queue.put("1").await.unwrap();
        // The first multi tries a commit marker.
        proxy.disconnect_at_request(OpCode::MULTI, 2, RequestFate::Delivered);
        assert_eq!(fails(queue.put("2")).await.outcome(), Outcome::Unknown);
        assert_eq!(queue.len().await.unwrap(), 2);

        let hints = SimpleDistributedQueue::new(&client, "/hints").unwrap();
        hints.put("hint").await.unwrap();
        assert_eq!(ok(hints.take()).await, "hint");
        let denied = queue_at(&client, "/other");
        let error = denied.put("1").await.unwrap_err();
        assert_eq!(error.code(), Some(zk_client::ErrorCode::NO_AUTH));
    }
}

#[tokio::test(start_paused = true)]
async fn unreadable_item_does_not_affect_peek_or_later_takes() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
    queue.put_all(["secret", "public"]).await.unwrap();
    ok(client.set_acl("/jobs/qn-0000000000", [anyone(Perms::WRITE)])).await;
    assert_eq!(queue.peek().await.unwrap().unwrap().data, "public");
    queue.poll().await.unwrap_err();
    assert_eq!(queue.poll().await.unwrap().unwrap(), "public");
    assert!(queue.take_timeout(SECOND).await.unwrap_err().is_timed_out());
}

#[tokio::test(start_paused = true)]
async fn take_fails_with_no_auth_if_item_may_not_be_deleted() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
    ok(queue.put("job")).await;
    ok(client.set_acl(PATH, [anyone(Perms::READ)])).await;
    // Without latency, an endless loop of requests would stop the clock instead of timing out.
    proxy.latency(Duration::from_millis(5));
    let error = fails(queue.take()).await;
    assert!(error.is_no_auth(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn operations_fail_during_outage_and_never_take_effect_later() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let client = client.with_retry(Retry::new(RetryOneTime::new(SECOND)));
    let queue = queue(&client);
    let simple = SimpleDistributedQueue::new(&client, "/hints").unwrap();
    queue.put_all(["1", "2", "3"]).await.unwrap();
    simple.put_all(["1", "2"]).await.unwrap();
    simple.take().await.unwrap();
    let mut consumer = queue.consume();
    let a = next_delivery(&mut consumer).await;
    let b = next_delivery(&mut consumer).await;
    let c = next_delivery(&mut consumer).await;
    proxy.refuse(true);
    proxy.disconnect_all();
    sleep(SECOND).await;

    let started = Instant::now();
    let results: [Result<(), Error>; 6] = tokio::join!(
        queue.put("4").timeout(SECOND).send(),
        a.ack().timeout(SECOND),
        b.requeue().timeout(SECOND),
        c.dead_letter().timeout(SECOND),
        async { simple.poll().timeout(SECOND).await.map(drop) },
        async { simple.take_timeout(SECOND).await.map(drop) },
    )
    .into();
    assert!(started.elapsed() < 2 * SECOND);
    let untimed = [
        queue.put("5").await,
        queue.len().await.map(drop),
        queue.peek().await.map(drop),
    ];
    assert!(started.elapsed() < 100 * SECOND);
    for result in results.into_iter().chain(untimed) {
        assert_unreachable(&result.unwrap_err(), Outcome::NotDone);
    }
    queue.put("6").buffered().await.unwrap();
    assert_eq!(queue.flush().await.unwrap_err().outcome(), Outcome::Unknown);
    assert!(consumer.close().await.unwrap().is_empty());

    proxy.heal();
    queue.flush().await.unwrap();
    let items = queue.peek_many(9).await.unwrap().into_iter();
    let items: Vec<_> = items.map(|item| item.data).collect();
    assert_eq!(items, ["1", "2", "3", "6"]);
    assert_eq!(simple.len().await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn put_that_times_out_in_flight_has_unknown_outcome() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let queue = queue(&client);
    queue.put("1").await.unwrap();
    proxy.stall_at_request(&[OpCode::MULTI]);
    let error = queue.put("2").timeout(SECOND).await.unwrap_err();
    assert_unreachable(&error, Outcome::Unknown);
}

#[tokio::test(start_paused = true)]
async fn put_works_with_future_combinators_and_is_sent_once() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let queue = queue(&client);
    let span = tracing::info_span!("put");
    queue.put("1").instrument(span).await.unwrap();
    let puts = ["2", "3"].map(|item| queue.put(item));
    try_join_all(puts).await.unwrap();
    let mut polled = pin!(queue.put("4"));
    assert!(drop_after(&mut polled, 1).await.is_none());
    polled.await.unwrap();
    assert_eq!(queue.len().await.unwrap(), 4);
}

#[tokio::test(start_paused = true)]
async fn queued_item_round_trips_through_serde() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let queue = DistributedDelayQueue::new(&client, PATH).unwrap();
    queue.put("later", SECOND).await.unwrap();
    let item = queue.peek().await.unwrap().unwrap();
    let json = serde_json::to_string(&item).unwrap();
    let parsed: zk_recipes::queues::QueuedItem = serde_json::from_str(&json).unwrap();
    assert_eq!(parsed, item);
}

#[tokio::test(start_paused = true)]
async fn poll_reports_unknown_outcome_of_canceled_take() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
    queue.put("1").await.unwrap();
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    proxy.refuse(true);
    timeout(SECOND, queue.take()).await.unwrap_err();
    sleep(2 * TIMEOUT).await;
    proxy.heal();
    sleep(60 * SECOND).await;
    let error = queue.poll().await.unwrap_err();
    assert_kind!(error, Queue(TakeOutcomeUnknown { .. }));
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[tokio::test(start_paused = true)]
async fn take_that_times_out_in_flight_has_unknown_outcome() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
    ok(queue.put("job")).await;
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    proxy.refuse(true);
    assert_unreachable(&fails(queue.take_timeout(SECOND)).await, Outcome::Unknown);
    proxy.heal();
    assert_eq!(ok(queue.take_cancelled()).await.unwrap(), "job");
}

#[tokio::test(start_paused = true)]
async fn poll_that_times_out_on_read_only_server_removes_nothing_later() {
    let (_server, proxy, _) = simulate(TICK, TIMEOUT).await;
    let client = proxy.builder(TIMEOUT).allow_read_only().connect();
    let client = client.await.unwrap();
    let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
    queue.put("1").await.unwrap();
    proxy.emulate_read_only(true);
    proxy.disconnect_all();

    wait_state(&client, is_read_only).await;
    let error = queue.poll().timeout(SECOND).await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotDone);
    proxy.emulate_read_only(false);
    proxy.disconnect_all();
    sleep(TIMEOUT).await;
    assert_eq!(queue.len().await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn put_is_exactly_once_again_as_soon_as_markers_are_allowed() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let queue = queue(&client);
    client.create("/jobs-commits", "").await.unwrap();
    let allow = |perms| client.set_acl("/jobs-commits", [anyone(perms)]);
    allow(Perms::READ | Perms::ADMIN).await.unwrap();
    queue.put("unmarked").await.unwrap();
    allow(Perms::ALL).await.unwrap();
    for fate in tests::recipe_support::FATES {
        proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
        queue.put("marked").await.unwrap();
    }
    assert_eq!(queue.len().await.unwrap(), 3);
}

#[tokio::test(start_paused = true)]
async fn claim_is_suspended_while_its_node_cannot_be_verified() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    queue(&client).put("job").await.unwrap();
    let job = next_delivery(&mut queue(&client).consume()).await;
    let claim = format!("/jobs-locks/{}", job.node());
    for (perms, state) in [
        (Perms::ADMIN, LockState::Suspended),
        (Perms::ALL, LockState::Held),
    ] {
        client.set_acl(&claim, [anyone(perms)]).await.unwrap();
        let mut states = job.watcher().unwrap().state_changes();
        with_timeout(states.wait_for(|it| *it == state))
            .await
            .unwrap();
    }
    job.ack().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn commit_marker_that_denies_writes_is_deleted() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let queue = queue(&client);
    for _ in 0..3 {
        queue.put("job").await.unwrap();
        sleep(SECOND).await;
        let markers = client.get_children("/jobs-commits").await.unwrap().names;
        assert_eq!(markers.len(), 1, "{markers:?}");
        let marker = format!("/jobs-commits/{}", markers[0]);
        client.set_acl(marker, [anyone(Perms::READ)]).await.unwrap();
    }
    assert_eq!(queue.len().await.unwrap(), 3);
}

#[tokio::test(start_paused = true)]
async fn closed_consumer_yields_to_other_tasks() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let mut consumer = queue(&client).consume();
    consumer.close().await.unwrap();
    let spin = async {
        for _ in 0..1_000 {
            let next = std::future::poll_fn(|cx| std::pin::Pin::new(&mut consumer).poll_next(cx));
            assert!(next.await.is_none());
        }
    };
    assert!(drop_after(spin, 1).await.is_none());
}
