//! Tests the deadlines of operations and puts.

use std::time::Duration;

use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::queues::queue_at;
use tests::recipe_support::{
    TICK, assert_message, assert_unreachable, fails, ok, request_count, simulate, start_outage,
};
use tokio::time::{Instant, sleep};
use zk_client::Outcome;
use zk_recipes::DistributedQueue;
use zk_recipes::atomic::DistributedAtomicLong;

const TIMEOUT: Duration = Duration::from_secs(3);
/// The time between building an operation and awaiting it.
const DELAY: Duration = Duration::from_secs(2);

#[tokio::test(start_paused = true)]
async fn operation_that_is_awaited_late_fails_at_its_deadline() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let counter = DistributedAtomicLong::new(&client, "/counter").unwrap();
    start_outage(&client, &proxy).await;

    let deadline = Instant::now() + TIMEOUT;
    let add = counter.add(1).deadline(deadline);
    sleep(DELAY).await;
    assert_unreachable(&fails(add).await, Outcome::NotDone);
    assert_eq!(Instant::now(), deadline);
}

#[tokio::test(start_paused = true)]
async fn put_that_is_awaited_late_waits_for_room_until_its_deadline() {
    let (_server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
    let builder = DistributedQueue::builder(&client, "/queue").max_items(1);
    let queue = builder.build().unwrap();
    ok(queue.put("first")).await;

    let deadline = Instant::now() + TIMEOUT;
    let put = queue.put("second").deadline(deadline);
    sleep(DELAY).await;
    let error = fails(put).await;
    assert!(error.is_timed_out(), "{error}");
    assert_eq!(Instant::now(), deadline);
}

#[tokio::test(start_paused = true)]
async fn background_put_that_is_awaited_late_waits_for_the_buffer_until_its_deadline() {
    const ITEM_BYTES: usize = 900 << 10;
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let queue = queue_at(&client, "/queue");
    start_outage(&client, &proxy).await;
    let put = || queue.put(vec![0; ITEM_BYTES]);
    while put().fail_if_full().buffered().await.is_ok() {}

    let deadline = Instant::now() + TIMEOUT;
    let buffered = put().deadline(deadline).buffered();
    sleep(DELAY).await;
    assert_eq!(fails(buffered).await.outcome(), Outcome::NotDone);
    assert_eq!(Instant::now(), deadline);
}

#[tokio::test(start_paused = true)]
async fn write_is_not_sent_after_its_deadline() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let counter = DistributedAtomicLong::new(&client, "/counter").unwrap();
    let queue = queue_at(&client, "/queue");
    let deadline = Instant::now() + TIMEOUT;
    let add = counter.add(1).deadline(deadline);
    let put = queue.put("late").deadline(deadline);
    sleep(TIMEOUT).await;

    let requests = request_count(&proxy);
    for error in [fails(add).await, fails(put).await] {
        assert_unreachable(&error, Outcome::NotDone);
        assert_message(&error, "no time was left");
        assert!(!error.to_string().contains("fail_if_full"), "{error}");
    }
    assert_eq!(request_count(&proxy), requests);
}

#[tokio::test(start_paused = true)]
async fn counter_with_zero_timeout_gets_no_advice_about_queues() {
    let (_server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
    let counter = DistributedAtomicLong::new(&client, "/counter").unwrap();
    let error = fails(counter.add(1).timeout(Duration::ZERO)).await;
    assert!(!error.to_string().contains("fail_if_full"), "{error}");
}
