//! Fault tests for work queues: lost connections and replies, session expiry, crashes, cancellation
//! and deleted paths.
//!
//! An item must stay queued until it is acknowledged, and two consumers must never hold it at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use testkit::cancel::{DropPoint, drop_at};
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::queue_workload::{SharedLedger, item_text, run_consumer};
use tests::recipe_fixture::{LONG_SESSION, SHORT_SESSION, wait_state};
use tokio::task::JoinSet;
use zk_client::{Client, OpCode};
use zk_recipes::{DistributedIdQueue, DistributedQueue};

use crate::queues::basics::{child_names, drain, fixture, next_delivery, wait_remaining};

/// Runs every queue operation on `path`, and checks that each took effect exactly once. The checks
/// use `observer`, which bypasses the proxy.
async fn run_all_operations(client: &Client, observer: &Client, path: &str) {
    let count = async |suffix: &str| {
        child_names(observer, &format!("{path}{suffix}"))
            .await
            .len()
    };
    let queue = DistributedIdQueue::builder(client, path)
        .redelivery_backoff(Duration::ZERO, Duration::ZERO)
        .build()
        .unwrap();
    with_timeout(queue.put("1", "one").send()).await.unwrap();
    assert_eq!(count("").await, 1, "item count after put");
    let mut consumer = queue.consume();
    let delivery = next_delivery(&mut consumer).await;
    assert_eq!(item_text(&delivery), "1");
    with_timeout(delivery.requeue()).await.unwrap();
    assert_eq!(count("").await, 1, "item count after requeue");
    assert_eq!(drain(&mut consumer, 1).await, ["1"]);
    assert_eq!(count("").await, 0, "item count after ack");
    with_timeout(queue.put("2", "two").in_background())
        .await
        .unwrap();
    with_timeout(queue.flush()).await.unwrap();
    assert_eq!(count("").await, 1, "item count after background put");
    with_timeout(next_delivery(&mut consumer).await.dead_letter())
        .await
        .unwrap();
    assert_eq!(
        (count("").await, count("-aside").await),
        (0, 1),
        "item counts after dead_letter"
    );
    drop(consumer);
    with_timeout(queue.put("3", "three").send()).await.unwrap();
    assert_eq!(with_timeout(queue.remove("three")).await.unwrap(), 1);
    assert_eq!(count("").await, 0, "item count after remove");
    with_timeout(queue.put("4", "four").send()).await.unwrap();
    let mut consumer = queue.consume_at_most_once();
    assert_eq!(item_text(&next_delivery(&mut consumer).await), "4");
    assert_eq!(count("").await, 0, "item count after at-most-once delivery");
}

/// Drops the connection at each request in turn (fs R3, fs R5). Every request is tested twice. In
/// the first run the request is lost, and in the second run its reply is lost.
#[tokio::test]
async fn operations_apply_once_despite_disconnect_at_any_request() {
    let fixture = fixture("each-request").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    run_all_operations(&client, &observer, &format!("{}/first", fixture.path)).await;
    let mut counts = BTreeMap::<u32, (OpCode, usize)>::new();
    for op in proxy.requests() {
        counts.entry(op.0.cast_unsigned()).or_insert((op, 0)).1 += 1;
    }
    let excluded = [OpCode::PING, OpCode::CREATE_SESSION, OpCode::CLOSE_SESSION];
    counts.retain(|_, (op, _)| !excluded.contains(op));
    for (op, count) in counts.into_values() {
        for nth in 1..=count {
            for fate in [RequestFate::Withheld, RequestFate::Delivered] {
                println!("{op} {nth} {fate:?}");
                let path = format!("{}/{op}-{nth}-{fate:?}", fixture.path).replace(' ', "");
                proxy.disconnect_at_request(op, nth, fate);
                run_all_operations(&client, &observer, &path).await;
                proxy.heal();
            }
        }
    }
}

/// The consumers share a session, so the `ephemeralOwner` of an item's lock node does not show
/// which consumer claimed the item.
#[tokio::test]
async fn consumers_sharing_a_client_do_not_claim_the_same_item() {
    let fixture = fixture("one-client").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    for round in 0..24 {
        let path = format!("{}/{round}", fixture.path);
        let queue = DistributedQueue::new(&client, &path).unwrap();
        with_timeout(queue.put("1").send()).await.unwrap();
        let fate = [RequestFate::Withheld, RequestFate::Delivered][round % 2];
        proxy.disconnect_at_request(OpCode::MULTI, 1 + round / 2 % 3, fate);
        let (mut one, mut two) = (queue.consume(), queue.consume());
        // Both consumers race for the item, and the winner holds it until the loser times out.
        let (first, second) = tokio::join!(
            tokio::time::timeout(Duration::from_millis(400), one.next()),
            tokio::time::timeout(Duration::from_millis(400), two.next()),
        );
        assert!(
            first.is_err() || second.is_err(),
            "both consumers received the item: {first:?}, {second:?}"
        );
        drop((first, second, one, two));
        proxy.heal();
        eventually("release of all claims", WAIT_TIMEOUT, async || {
            let claims = child_names(&observer, &format!("{path}-locks")).await;
            claims
                .iter()
                .all(|name| name.starts_with("receipt"))
                .then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn dead_letter_reports_lost_claim_if_session_ends_while_creating_its_path() {
    let fixture = fixture("dead-path").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    with_timeout(queue.put("1").send()).await.unwrap();
    let mut consumer = queue.consume();
    let delivery = next_delivery(&mut consumer).await;
    let creates = [OpCode::CREATE, OpCode::CREATE2];
    proxy.clear_requests();
    proxy.stall_at_request(&creates);
    let expire = async {
        eventually("the path is being created", WAIT_TIMEOUT, async || {
            proxy.requests().into_iter().find(|op| creates.contains(op))
        })
        .await;
        fixture.kill_session(&client).await;
        proxy.disconnect_all();
        proxy.heal();
    };
    let (result, ()) =
        with_timeout(async { tokio::join!(delivery.dead_letter().into_future(), expire) }).await;
    let error = result.unwrap_err();
    assert!(error.is_lost(), "{error:?}");
}

/// When a consumer crashes, its items must be redelivered, but only after its session has ended.
#[tokio::test]
async fn fs_r14_items_are_redelivered_after_consumer_crash() {
    let fixture = fixture("dies").await;
    let other = fixture.client().await;
    let other_queue = DistributedQueue::new(&other, &fixture.path).unwrap();
    for killed in [false, true] {
        let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
        let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
        with_timeout(queue.put_all(["1", "2"]).send())
            .await
            .unwrap();
        let mut consumer = queue.consume();
        let (one, two) = (
            next_delivery(&mut consumer).await,
            next_delivery(&mut consumer).await,
        );
        let work = tokio::spawn(async move { one.run(std::future::pending::<()>()).await });
        if killed {
            fixture.kill_session(&client).await;
        } else {
            // Partition the client from the server until its session expires.
            proxy.stall(Direction::ToServer, true);
            proxy.stall(Direction::ToClient, true);
        }
        let mut consumer = other_queue.consume();
        let mut redelivered = vec![
            next_delivery(&mut consumer).await,
            next_delivery(&mut consumer).await,
        ];
        redelivered.sort_by_key(item_text);
        assert_eq!(
            redelivered.iter().map(item_text).collect::<Vec<_>>(),
            ["1", "2"]
        );
        if !killed {
            assert!(
                work.is_finished(),
                "the old consumer is still working on a redelivered item"
            );
        }
        with_timeout(work).await.unwrap().unwrap_err();
        proxy.heal();
        let error = with_timeout(two.ack()).await.unwrap_err();
        assert!(error.is_lost(), "{error}");
        for delivery in redelivered {
            with_timeout(delivery.ack()).await.unwrap();
        }
    }
    drop(other_queue);
    wait_remaining(&fixture, &other, 0).await;
}

/// Dropping the last client handle closes the session, which releases the items that its consumers
/// had claimed.
#[tokio::test]
async fn fs_r14_items_are_redelivered_after_client_is_dropped() {
    let fixture = fixture("client-dropped").await;
    let other = fixture.client().await;
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    with_timeout(queue.put_all(["1", "2"]).send())
        .await
        .unwrap();
    let mut consumer = queue.consume();
    let held = next_delivery(&mut consumer).await;
    drop((client, queue, consumer, held));
    let other_queue = DistributedQueue::new(&other, &fixture.path).unwrap();
    let mut all = drain(&mut other_queue.consume(), 2).await;
    all.sort();
    assert_eq!(all, ["1", "2"]);
    drop(other_queue);
    wait_remaining(&fixture, &other, 0).await;
}

/// CURATOR-623: an idle consumer must resume after an outage, whether or not its session expired.
#[tokio::test]
async fn curator_623_consumer_receives_new_items_after_reconnect() {
    let fixture = fixture("cut-off").await;
    let other = fixture.client().await;
    let other_queue = DistributedQueue::new(&other, &fixture.path).unwrap();
    let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    let mut consumer = queue.consume();
    for expire_session in [false, true] {
        with_timeout(other_queue.put("before").send())
            .await
            .unwrap();
        assert_eq!(drain(&mut consumer, 1).await, ["before"]);
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_state(&client, |state| !state.is_connected()).await;
        if expire_session {
            fixture.kill_session(&client).await;
        }
        with_timeout(other_queue.put("meanwhile").send())
            .await
            .unwrap();
        proxy.refuse(false);
        assert_eq!(drain(&mut consumer, 1).await, ["meanwhile"]);
        with_timeout(other_queue.put("after").send()).await.unwrap();
        assert_eq!(drain(&mut consumer, 1).await, ["after"]);
    }
}

/// CURATOR-308: an operator deletes the queue and its lock path while a consumer is running
/// (fs R20). Sequence numbers restart, so new items reuse old names.
#[tokio::test]
async fn curator_308_consumer_recovers_when_queue_is_deleted() {
    let fixture = fixture("path-gone").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    let other_queue = DistributedQueue::new(&other, &fixture.path).unwrap();
    let mut consumer = queue.consume();
    let delete_all = async || {
        for path in [fixture.path.clone(), format!("{}-locks", fixture.path)] {
            let delete = other.delete(&path).with_children();
            with_timeout(delete.send()).await.unwrap();
        }
    };
    for disconnect in [false, true, true] {
        with_timeout(other_queue.put_all(["1", "2"]).send())
            .await
            .unwrap();
        let held = next_delivery(&mut consumer).await;
        assert_eq!(drain(&mut consumer, 1).await, ["2"]);
        delete_all().await;
        let error = with_timeout(held.ack()).await.unwrap_err();
        assert!(error.is_lost(), "{error}");
        with_timeout(other_queue.put_all(["3", "4"]).send())
            .await
            .unwrap();
        assert_eq!(drain(&mut consumer, 2).await, ["3", "4"]);
        if disconnect {
            proxy.refuse(true);
            proxy.disconnect_all();
            wait_state(&client, |state| !state.is_connected()).await;
        }
        delete_all().await;
        with_timeout(other_queue.put_all(["5", "6"]).send())
            .await
            .unwrap();
        proxy.refuse(false);
        assert_eq!(drain(&mut consumer, 2).await, ["5", "6"]);
        delete_all().await;
    }
}

/// Cancels every operation at each await point, both before and after the reply arrives (fs R6).
#[tokio::test]
async fn cancelled_operations_neither_lose_nor_duplicate_items() {
    let fixture = fixture("dropped-anywhere").await;
    let client = fixture.client().await;
    let queue = DistributedIdQueue::builder(&client, &fixture.path)
        .redelivery_backoff(Duration::ZERO, Duration::ZERO)
        .build()
        .unwrap();
    let dead_letters = DistributedIdQueue::new(&client, format!("{}-aside", fixture.path)).unwrap();
    let len = async |queue: &DistributedIdQueue| with_timeout(queue.len()).await.unwrap();
    // Cancels `$call` at successively later points, and runs `$then` after each attempt. The loop
    // ends when the call completes without being canceled at either drop point.
    macro_rules! sweep {
        ($call:expr, $then:expr) => {
            for polls in 0.. {
                let mut cancelled = false;
                for drop_point in [DropPoint::AfterPoll(polls), DropPoint::OnWake(polls)] {
                    let call = $call;
                    cancelled |= with_timeout(drop_at(call, drop_point)).await.is_none();
                    $then.await;
                }
                if !cancelled {
                    break;
                }
            }
        };
    }
    let drain_all = async || {
        let mut consumer = queue.consume();
        while len(&queue).await > 0 {
            drain(&mut consumer, 1).await;
        }
    };
    sweep!(queue.put("1", "a").send(), async {
        // Requests are ordered, so this read sees any put that was sent.
        let queued = len(&queue).await;
        assert!(queued <= 1, "found {queued} copies of the item");
        drain_all().await;
    });
    sweep!(queue.put("1", "a").in_background(), async {
        with_timeout(queue.flush()).await.unwrap();
        let queued = len(&queue).await;
        assert!(queued <= 1, "found {queued} copies of the item");
        drain_all().await;
    });
    let mut consumer = queue.consume();
    with_timeout(queue.put("1", "a").send()).await.unwrap();
    sweep!(consumer.next(), async {});
    drop(consumer);
    drain_all().await;
    // A canceled ack, requeue or dead-letter either takes effect or leads to redelivery.
    for action in 0..3 {
        let mut consumer = queue.consume();
        for polls in 0.. {
            let mut cancelled = false;
            for drop_point in [DropPoint::AfterPoll(polls), DropPoint::OnWake(polls)] {
                with_timeout(queue.put("1", "a").send()).await.unwrap();
                let delivery = next_delivery(&mut consumer).await;
                let settle = async {
                    match action {
                        0 => delivery.ack().await,
                        1 => delivery.requeue().await,
                        _ => delivery.dead_letter().await,
                    }
                };
                cancelled |= with_timeout(drop_at(settle, drop_point)).await.is_none();
                let (queued, moved) = (len(&queue).await, len(&dead_letters).await);
                match action {
                    0 => assert!(queued <= 1),
                    1 => assert_eq!(queued, 1),
                    _ => assert_eq!(queued + moved, 1),
                }
                if queued > 0 {
                    assert_eq!(drain(&mut consumer, 1).await, ["1"]);
                }
                if moved > 0 {
                    assert_eq!(drain(&mut dead_letters.consume(), 1).await, ["1"]);
                }
            }
            if !cancelled {
                break;
            }
        }
    }
    sweep!(
        async {
            queue.put("1", "a").await.unwrap();
            queue.remove("a").await.unwrap()
        },
        async {
            let queued = len(&queue).await;
            assert!(queued <= 1, "found {queued} copies of the item");
            drain_all().await;
        }
    );
    for _ in 0..20 {
        with_timeout(queue.put("1", "a").send()).await.unwrap();
        drop(queue.consume());
        let mut consumer = queue.consume();
        let _ = drop_at(consumer.next(), DropPoint::AfterPoll(1)).await;
    }
    assert_eq!(drain(&mut queue.consume(), 20).await.len(), 20);
    drop((queue, dead_letters));
    wait_remaining(&fixture, &client, 0).await;
}

/// Three clients with two consumers each share a queue while connections drop, replies are lost and
/// sessions expire.
#[tokio::test]
async fn fs_r14_each_item_is_acked_once_under_random_faults() {
    let seed = testkit::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let fixture = fixture("chaos").await;
    let observer = fixture.client().await;
    let queue = DistributedQueue::new(&observer, &fixture.path).unwrap();
    let items: BTreeSet<_> = (0..testkit::scaled(150, 600))
        .map(|number| number.to_string())
        .collect();
    with_timeout(queue.put_all(&items).send()).await.unwrap();
    let ledger = SharedLedger::default();
    let (mut workers, mut clients) = (JoinSet::new(), Vec::new());
    for _ in 0..3 {
        let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
        let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
        for _ in 0..2 {
            let max_work_time = Duration::from_millis(20);
            workers.spawn(run_consumer(
                queue.consume(),
                ledger.clone(),
                rng.fork(),
                max_work_time,
            ));
        }
        clients.push((client, proxy));
    }
    // Stop injecting faults after a while. On a slow machine they can be so frequent that the
    // consumers make no progress.
    let faults_end = tokio::time::Instant::now() + WAIT_TIMEOUT;
    let deadline = faults_end + WAIT_TIMEOUT;
    while !queue.is_empty().await.unwrap() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "timed out draining the queue: {:?}",
            ledger.lock()
        );
        if let Some(ended) = workers.try_join_next() {
            ended.unwrap();
            panic!("a consumer stream ended unexpectedly");
        }
        if tokio::time::Instant::now() > faults_end {
            clients.iter().for_each(|(_, proxy)| proxy.heal());
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        }
        let (client, proxy) = &clients[rng.usize(..clients.len())];
        let op = [OpCode::MULTI, OpCode::EXISTS, OpCode::GET_DATA][rng.usize(..3)];
        match rng.u8(..8) {
            0 => proxy.disconnect_all(),
            1 if client.state().is_connected() => {
                ledger.mark_killed(client.session_id());
                fixture.kill_session(client).await;
            }
            2 => proxy.stall_open_connections(),
            3 => proxy.disconnect_at_request(op, rng.usize(1..4), RequestFate::Withheld),
            _ => proxy.disconnect_at_request(op, rng.usize(1..4), RequestFate::Delivered),
        }
        tokio::time::sleep(Duration::from_millis(rng.u64(..100))).await;
    }
    for (_, proxy) in &clients {
        proxy.heal();
    }
    workers.shutdown().await;
    {
        let ledger = ledger.lock();
        let lost: Vec<_> = items
            .iter()
            .filter(|item| !ledger.may_be_acked(item))
            .collect();
        assert!(lost.is_empty(), "lost items: {lost:?}");
        println!(
            "{} acked, {} in doubt",
            ledger.acked.len(),
            ledger.in_doubt.len()
        );
    }
    drop(queue);
    wait_remaining(&fixture, &observer, 0).await;
}

#[tokio::test]
async fn put_on_stalled_connection_does_not_report_earlier_full_queue() {
    let fixture = fixture("stale-full").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let queue = DistributedQueue::builder(&client, &fixture.path).max_items(1);
    let queue = queue.build().unwrap();
    queue.put("first").await.unwrap();
    let timeout = Duration::from_millis(500);
    let error = queue.put("full").timeout(timeout).await.unwrap_err();
    assert!(error.client_error().is_none(), "{error}");

    proxy.blackhole(true);
    let error = queue.put("stalled").timeout(timeout).await.unwrap_err();
    assert!(error.client_error().is_some(), "{error}");
    proxy.heal();
}
