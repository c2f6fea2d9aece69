//! What goes wrong around queues of work: lost connections and replies, sessions that end, processes that die, calls that are dropped, and
//! paths that vanish. Each item is there until it is acknowledged, and nobody has it beside somebody else.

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

use super::recipe_queue::{drain, fixture, names, next, until_left};

/// Everything that can be done with items, one after the other, on a path of its own. Looks past the network whether each was done once.
async fn one_of_everything(client: &Client, witness: &Client, path: &str) {
    let count = async |below: &str| names(witness, &format!("{path}{below}")).await.len();
    let queue = DistributedIdQueue::new(client, path).unwrap();
    with_timeout(queue.put("1", "one").send()).await.unwrap();
    assert_eq!(count("").await, 1, "put once");
    let mut consumer = queue.consume();
    let delivery = next(&mut consumer).await;
    assert_eq!(item_text(&delivery), "1");
    with_timeout(delivery.requeue()).await.unwrap();
    assert_eq!(count("").await, 1, "put back once");
    assert_eq!(drain(&mut consumer, 1).await, ["1"]);
    assert_eq!(count("").await, 0, "acknowledged");
    with_timeout(queue.put("2", "two").in_background())
        .await
        .unwrap();
    with_timeout(queue.flush()).await.unwrap();
    assert_eq!(count("").await, 1, "put once");
    with_timeout(next(&mut consumer).await.dead_letter())
        .await
        .unwrap();
    assert_eq!(
        (count("").await, count("-aside").await),
        (0, 1),
        "set aside"
    );
    drop(consumer);
    with_timeout(queue.put("3", "three").send()).await.unwrap();
    assert_eq!(with_timeout(queue.remove("three")).await.unwrap(), 1);
    assert_eq!(count("").await, 0, "removed");
    with_timeout(queue.put("4", "four").send()).await.unwrap();
    let mut consumer = queue.consume_at_most_once();
    assert_eq!(item_text(&next(&mut consumer).await), "4");
    assert_eq!(count("").await, 0, "taken");
}

/// R3, R5: each request of everything that can be done loses its connection once, before or after it reached the server.
#[tokio::test]
async fn each_request_may_lose_its_connection() {
    let fixture = fixture("each-request").await;
    let witness = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    one_of_everything(&client, &witness, &format!("{}/first", fixture.path)).await;
    let mut counts = BTreeMap::<u32, (OpCode, usize)>::new();
    for op in proxy.requests() {
        counts.entry(op.0.cast_unsigned()).or_insert((op, 0)).1 += 1;
    }
    let never_cut = [OpCode::PING, OpCode::CREATE_SESSION, OpCode::CLOSE_SESSION];
    counts.retain(|_, (op, _)| !never_cut.contains(op));
    for (op, count) in counts.into_values() {
        for nth in 1..=count {
            for reach in [RequestFate::Withheld, RequestFate::Delivered] {
                println!("{op} {nth} {reach:?}");
                let path = format!("{}/{op}-{nth}-{reach:?}", fixture.path).replace(' ', "");
                proxy.disconnect_at_request(op, nth, reach);
                one_of_everything(&client, &witness, &path).await;
                proxy.heal();
            }
        }
    }
}

/// Two consumers of one client have one session, and a claim of it is not the claim of both.
#[tokio::test]
async fn consumers_of_one_client_do_not_share_a_claim() {
    let fixture = fixture("one-client").await;
    let witness = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    for round in 0..24 {
        let path = format!("{}/{round}", fixture.path);
        let queue = DistributedQueue::new(&client, &path).unwrap();
        with_timeout(queue.put("1").send()).await.unwrap();
        let reach = [RequestFate::Withheld, RequestFate::Delivered][round % 2];
        proxy.disconnect_at_request(OpCode::MULTI, 1 + round / 2 % 3, reach);
        let (mut one, mut two) = (queue.consume(), queue.consume());
        // Both try it at once, and the one that has it keeps it for a while.
        let (first, second) = tokio::join!(
            tokio::time::timeout(Duration::from_millis(400), one.next()),
            tokio::time::timeout(Duration::from_millis(400), two.next()),
        );
        assert!(
            first.is_err() || second.is_err(),
            "both have it: {first:?}, {second:?}"
        );
        drop((first, second, one, two));
        proxy.heal();
        eventually("no claims", WAIT_TIMEOUT, async || {
            let claims = names(&witness, &format!("{path}-locks")).await;
            claims
                .iter()
                .all(|name| name.starts_with("receipt"))
                .then_some(())
        })
        .await;
    }
}

/// R14: the item of a consumer whose process dies, at whatever step, goes to another one, and to nobody before the session is over.
#[tokio::test]
async fn fs_r14_the_items_of_a_consumer_that_dies_are_delivered_again() {
    let fixture = fixture("dies").await;
    let other = fixture.client().await;
    let theirs = DistributedQueue::new(&other, &fixture.path).unwrap();
    for killed in [false, true] {
        let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
        let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
        with_timeout(queue.put_all(["1", "2"]).send())
            .await
            .unwrap();
        let mut consumer = queue.consume();
        let (one, two) = (next(&mut consumer).await, next(&mut consumer).await);
        let work = tokio::spawn(async move { one.run(std::future::pending::<()>()).await });
        if killed {
            fixture.kill_session(&client).await;
        } else {
            // Nothing of it reaches the server any more.
            proxy.stall(Direction::ToServer, true);
            proxy.stall(Direction::ToClient, true);
        }
        let mut consumer = theirs.consume();
        let mut again = vec![next(&mut consumer).await, next(&mut consumer).await];
        again.sort_by_key(item_text);
        assert_eq!(again.iter().map(item_text).collect::<Vec<_>>(), ["1", "2"]);
        if !killed {
            assert!(work.is_finished(), "it works beside the next one");
        }
        with_timeout(work).await.unwrap().unwrap_err();
        proxy.heal();
        let late = with_timeout(two.ack()).await.unwrap_err();
        assert!(late.is_lost(), "{late}");
        for delivery in again {
            with_timeout(delivery.ack()).await.unwrap();
        }
    }
    drop(theirs);
    until_left(&fixture, &other, 0).await;
}

/// The last handles of a client are dropped while it has items: its session ends, and the items are free.
#[tokio::test]
async fn fs_r14_a_client_that_is_dropped_leaves_its_items_to_others() {
    let fixture = fixture("client-dropped").await;
    let other = fixture.client().await;
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    with_timeout(queue.put_all(["1", "2"]).send())
        .await
        .unwrap();
    let mut consumer = queue.consume();
    let held = next(&mut consumer).await;
    drop((client, queue, consumer, held));
    let theirs = DistributedQueue::new(&other, &fixture.path).unwrap();
    let mut all = drain(&mut theirs.consume(), 2).await;
    all.sort();
    assert_eq!(all, ["1", "2"]);
    drop(theirs);
    until_left(&fixture, &other, 0).await;
}

/// CURATOR-623: also one that had nothing to do, and one whose session ended meanwhile.
#[tokio::test]
async fn curator_623_a_consumer_that_was_cut_off_hears_of_new_items() {
    let fixture = fixture("cut-off").await;
    let other = fixture.client().await;
    let theirs = DistributedQueue::new(&other, &fixture.path).unwrap();
    let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    let mut consumer = queue.consume();
    for session_ends in [false, true] {
        with_timeout(theirs.put("before").send()).await.unwrap();
        assert_eq!(drain(&mut consumer, 1).await, ["before"]);
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_state(&client, |state| !state.is_connected()).await;
        if session_ends {
            fixture.kill_session(&client).await;
        }
        with_timeout(theirs.put("meanwhile").send()).await.unwrap();
        proxy.refuse(false);
        assert_eq!(drain(&mut consumer, 1).await, ["meanwhile"]);
        with_timeout(theirs.put("after").send()).await.unwrap();
        assert_eq!(drain(&mut consumer, 1).await, ["after"]);
    }
}

/// CURATOR-308, R20: an operator deletes the queue under its consumers, with the paths beside it. New items have the names of old ones then.
#[tokio::test]
async fn curator_308_a_queue_that_is_deleted_under_its_consumers_is_made_again() {
    let fixture = fixture("path-gone").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    let theirs = DistributedQueue::new(&other, &fixture.path).unwrap();
    let mut consumer = queue.consume();
    let delete_all = async || {
        for path in [fixture.path.clone(), format!("{}-locks", fixture.path)] {
            let delete = other.delete(&path).with_children();
            with_timeout(delete.send()).await.unwrap();
        }
    };
    for cut_off in [false, true, true] {
        with_timeout(theirs.put_all(["1", "2"]).send())
            .await
            .unwrap();
        let held = next(&mut consumer).await;
        assert_eq!(drain(&mut consumer, 1).await, ["2"]);
        delete_all().await;
        let late = with_timeout(held.ack()).await.unwrap_err();
        assert!(late.is_lost(), "{late}");
        with_timeout(theirs.put_all(["3", "4"]).send())
            .await
            .unwrap();
        assert_eq!(drain(&mut consumer, 2).await, ["3", "4"]);
        if cut_off {
            proxy.refuse(true);
            proxy.disconnect_all();
            wait_state(&client, |state| !state.is_connected()).await;
        }
        delete_all().await;
        with_timeout(theirs.put_all(["5", "6"]).send())
            .await
            .unwrap();
        proxy.refuse(false);
        assert_eq!(drain(&mut consumer, 2).await, ["5", "6"]);
        delete_all().await;
    }
}

/// R6: every call is dropped at each of its await points, before and after the answer has come. An item is there once, or is done.
#[tokio::test]
async fn what_is_dropped_anywhere_loses_no_item_and_doubles_none() {
    let fixture = fixture("dropped-anywhere").await;
    let client = fixture.client().await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    let aside = DistributedIdQueue::new(&client, format!("{}-aside", fixture.path)).unwrap();
    let left = async |queue: &DistributedIdQueue| with_timeout(queue.len()).await.unwrap();
    // Whether a call was dropped before it was done, in each way.
    macro_rules! sweep {
        ($call:expr, $then:expr) => {
            for polls in 0.. {
                let mut cut = false;
                for way in [DropPoint::AfterPoll(polls), DropPoint::OnWake(polls)] {
                    let call = $call;
                    cut |= with_timeout(drop_at(call, way)).await.is_none();
                    $then.await;
                }
                if !cut {
                    break;
                }
            }
        };
    }
    let drain_all = async || {
        let mut consumer = queue.consume();
        while left(&queue).await > 0 {
            drain(&mut consumer, 1).await;
        }
    };
    sweep!(queue.put("1", "a").send(), async {
        // What was sent is done before this is answered.
        let there = left(&queue).await;
        assert!(there <= 1, "{there} of one item");
        drain_all().await;
    });
    sweep!(queue.put("1", "a").in_background(), async {
        with_timeout(queue.flush()).await.unwrap();
        let there = left(&queue).await;
        assert!(there <= 1, "{there} of one item");
        drain_all().await;
    });
    let mut consumer = queue.consume();
    with_timeout(queue.put("1", "a").send()).await.unwrap();
    sweep!(consumer.next(), async {});
    drop(consumer);
    drain_all().await;
    // The item is done, or comes again.
    for end in 0..3 {
        let mut consumer = queue.consume();
        for polls in 0.. {
            let mut cut = false;
            for way in [DropPoint::AfterPoll(polls), DropPoint::OnWake(polls)] {
                with_timeout(queue.put("1", "a").send()).await.unwrap();
                let delivery = next(&mut consumer).await;
                let ending = async {
                    match end {
                        0 => delivery.ack().await,
                        1 => delivery.requeue().await,
                        _ => delivery.dead_letter().await,
                    }
                };
                cut |= with_timeout(drop_at(ending, way)).await.is_none();
                let (there, moved) = (left(&queue).await, left(&aside).await);
                match end {
                    0 => assert!(there <= 1),
                    1 => assert_eq!(there, 1),
                    _ => assert_eq!(there + moved, 1),
                }
                if there > 0 {
                    assert_eq!(drain(&mut consumer, 1).await, ["1"]);
                }
                if moved > 0 {
                    assert_eq!(drain(&mut aside.consume(), 1).await, ["1"]);
                }
            }
            if !cut {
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
            let there = left(&queue).await;
            assert!(there <= 1, "{there} of one item");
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
    drop((queue, aside));
    until_left(&fixture, &client, 0).await;
}

/// R14: connections are cut, replies are lost and sessions end, while several clients work on one queue, each with two consumers.
#[tokio::test]
async fn fs_r14_each_item_is_done_once_in_any_weather() {
    let seed = testkit::seed();
    let mut random = fastrand::Rng::with_seed(seed);
    let fixture = fixture("weather").await;
    let witness = fixture.client().await;
    let queue = DistributedQueue::new(&witness, &fixture.path).unwrap();
    let items: BTreeSet<_> = (0..testkit::scaled(150, 600))
        .map(|number| number.to_string())
        .collect();
    with_timeout(queue.put_all(&items).send()).await.unwrap();
    let book = SharedLedger::default();
    let (mut workers, mut networks) = (JoinSet::new(), Vec::new());
    for _ in 0..3 {
        let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
        let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
        for _ in 0..2 {
            let longest = Duration::from_millis(20);
            workers.spawn(run_consumer(
                queue.consume(),
                book.clone(),
                random.fork(),
                longest,
            ));
        }
        networks.push((client, proxy));
    }
    // On a slow machine the faults can come faster than anybody gets anything done, so they end at last.
    let calm = tokio::time::Instant::now() + WAIT_TIMEOUT;
    let deadline = calm + WAIT_TIMEOUT;
    while !queue.is_empty().await.unwrap() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "items are left: {:?}",
            book.lock()
        );
        if let Some(ended) = workers.try_join_next() {
            ended.unwrap();
            panic!("a stream has ended");
        }
        if tokio::time::Instant::now() > calm {
            networks.iter().for_each(|(_, proxy)| proxy.heal());
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        }
        let (client, proxy) = &networks[random.usize(..networks.len())];
        let op = [OpCode::MULTI, OpCode::EXISTS, OpCode::GET_DATA][random.usize(..3)];
        match random.u8(..8) {
            0 => proxy.disconnect_all(),
            1 if client.state().is_connected() => {
                book.mark_killed(client.session_id());
                fixture.kill_session(client).await;
            }
            2 => proxy.stall_open_connections(),
            3 => proxy.disconnect_at_request(op, random.usize(1..4), RequestFate::Withheld),
            _ => proxy.disconnect_at_request(op, random.usize(1..4), RequestFate::Delivered),
        }
        tokio::time::sleep(Duration::from_millis(random.u64(..100))).await;
    }
    for (_, proxy) in &networks {
        proxy.heal();
    }
    workers.shutdown().await;
    {
        let book = book.lock();
        let lost: Vec<_> = items
            .iter()
            .filter(|item| !book.may_be_acked(item))
            .collect();
        assert!(lost.is_empty(), "{lost:?} are lost");
        println!("{} done, {} unsure", book.acked.len(), book.in_doubt.len());
    }
    drop(queue);
    until_left(&fixture, &witness, 0).await;
}
