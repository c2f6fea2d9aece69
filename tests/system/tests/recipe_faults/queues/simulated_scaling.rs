//! Operations whose requests or round trips must not grow with the number of items or callers.

use std::time::Duration;

use futures_util::future::join_all;
use testkit::proxy::Proxy;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::{TICK, assert_times_out, create, ok, simulate, unreadable};
use tokio::task::unconstrained;
use tokio::time::{Instant, sleep};
use zk_client::{Client, OpCode};
use zk_recipes::DistributedQueue;
use zk_recipes::queues::SimpleDistributedQueue;

use super::simulated_delivery::{PATH, SECOND};

const ROUND_TRIP: Duration = Duration::from_millis(10);
const SIZES: [u32; 2] = [50, 500];

async fn connect() -> (Client, Proxy) {
    let (_, proxy, client) = simulate(TICK, LONG_SESSION).await;
    proxy.latency(ROUND_TRIP / 2);
    (client, proxy)
}

fn items(count: u32) -> impl Iterator<Item = String> {
    (0..count).map(|item| format!("{item:04}"))
}

#[tokio::test(start_paused = true)]
async fn takers_of_one_simple_queue_share_their_listings() {
    for count in SIZES {
        let (client, proxy) = connect().await;
        let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
        ok(queue.put_all(items(count))).await;
        let mut taken = join_all((0..count).map(|_| ok(queue.take()))).await;
        taken.sort();
        assert!(items(count).eq(taken));
        assert_eq!(proxy.request_count(OpCode::GET_CHILDREN2), 1);

        // The first listing started before the other calls, so they need a second one.
        let started = Instant::now();
        let polled = join_all((0..count).map(|_| ok(queue.poll()))).await;
        assert!(polled.iter().all(Option::is_none));
        assert_eq!(started.elapsed(), 2 * ROUND_TRIP);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_takers_of_one_simple_queue_share_their_listings() {
    for count in SIZES {
        let (client, proxy) = connect().await;
        let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
        let put = async {
            sleep(SECOND).await;
            ok(queue.put_all(items(count))).await;
        };
        let (mut taken, ()) = tokio::join!(join_all((0..count).map(|_| ok(queue.take()))), put);
        taken.sort();
        assert!(items(count).eq(taken));
        let listings = proxy.request_count(OpCode::GET_CHILDREN2);
        assert!(listings <= 12, "{count} takers: {listings}");
    }
}

#[tokio::test(start_paused = true)]
async fn taker_that_is_not_polled_neither_blocks_others_nor_hides_a_later_item() {
    let (client, _proxy) = connect().await;
    let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
    let mut stalled = Box::pin(queue.take());
    let waited = tokio::time::timeout(ROUND_TRIP / 2, &mut stalled).await;
    assert!(waited.is_err());
    ok(queue.put("x")).await;
    assert_eq!(ok(queue.poll()).await.unwrap(), "x");
}

#[tokio::test(start_paused = true)]
async fn peek_many_reads_items_in_batches_and_skips_bad_ones() {
    for count in SIZES {
        let (client, _proxy) = connect().await;
        let queue = DistributedQueue::new(&client, PATH).unwrap();
        ok(queue.put("unreadable")).await;
        let first = format!("{PATH}/queue-0000000000");
        ok(client.set_acl(first, [unreadable()])).await;
        create(&client, format!("{PATH}/queue-0000000001"), "no envelope").await;
        ok(queue.put_all(items(count + 10))).await;
        let started = Instant::now();
        let peeked = ok(queue.peek_many(count as usize)).await;
        assert!(items(count).eq(peeked.into_iter().map(|item| item.data)));
        assert!(started.elapsed() <= ROUND_TRIP * (4 + count / 32));
    }
}

/// `zk-server` refuses a multi-read whose reply would exceed 4 MiB.
#[tokio::test(start_paused = true)]
async fn peek_many_reads_items_that_are_too_large_for_a_batch() {
    let (client, _proxy) = connect().await;
    let queue = DistributedQueue::new(&client, PATH).unwrap();
    for _ in 0..6 {
        ok(queue.put(vec![7; 900_000])).await;
    }
    assert_eq!(ok(queue.peek_many(10)).await.len(), 6);
}

#[tokio::test(start_paused = true)]
async fn concurrent_puts_of_one_handle_fill_the_queue_up_to_max_items() {
    for count in SIZES {
        let (client, _proxy) = connect().await;
        let queue = DistributedQueue::builder(&client, PATH).max_items(count + 1);
        let queue = queue.build().unwrap();
        ok(queue.put("first")).await;
        let puts = items(2 * count).map(|item| queue.put(item).fail_if_full());
        let results = join_all(puts).await;
        let (admitted, refused) = results.split_at(count as usize);
        assert!(admitted.iter().all(Result::is_ok));
        let is_refused = |result: &Result<(), zk_recipes::Error>| {
            result.as_ref().is_err_and(zk_recipes::Error::is_timed_out)
        };
        assert!(refused.iter().all(is_refused));
        assert_eq!(ok(queue.len()).await, count + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn separate_producers_exceed_max_items_by_little() {
    const LIMIT: u32 = 100;
    for producers in [2, 8, 32] {
        let (client, _proxy) = connect().await;
        let builder = DistributedQueue::builder(&client, PATH).max_items(LIMIT);
        let burst = async |_| {
            let queue = builder.clone().build().unwrap();
            join_all(items(2 * LIMIT).map(|item| queue.put(item).fail_if_full())).await;
        };
        join_all((0..producers).map(burst)).await;
        let stored = ok(builder.build().unwrap().len()).await;
        println!("{producers} producers have stored {stored} items");
        assert!((LIMIT..=LIMIT + 2 * producers).contains(&stored));
    }
}

#[tokio::test(start_paused = true)]
async fn batches_of_separate_producers_take_only_a_share_of_the_room() {
    const LIMIT: u32 = 100;
    for (producers, max_stored) in [(1, LIMIT), (8, LIMIT + 8), (32, 2 * LIMIT)] {
        let (client, _proxy) = connect().await;
        let builder = DistributedQueue::builder(&client, PATH).max_items(LIMIT);
        let burst = async |_| {
            let queue = builder.clone().build().unwrap();
            for item in items(LIMIT) {
                ok(queue.put(item).buffered()).await;
            }
            queue
        };
        let queues = unconstrained(join_all((0..producers).map(burst))).await;
        sleep(2 * SECOND).await;
        let stored = ok(queues[0].len()).await;
        assert!(
            (LIMIT..=max_stored).contains(&stored),
            "{producers} producers have stored {stored} items"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn put_does_not_use_room_that_was_found_before_its_call() {
    let (client, _proxy) = connect().await;
    let limited = DistributedQueue::builder(&client, PATH).max_items(3);
    let limited = limited.build().unwrap();
    ok(limited.put("a")).await;
    let other = DistributedQueue::new(&client, PATH).unwrap();
    ok(other.put_all(["b", "c"])).await;
    assert_times_out(limited.put("d").fail_if_full()).await;
}
