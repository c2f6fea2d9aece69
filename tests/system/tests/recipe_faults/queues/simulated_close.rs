//! Tests of `Client::close` with items that exist only in the client: every timing of a canceled
//! take, outages, and the time limit.

use std::time::Duration;

use futures_util::FutureExt as _;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, wait_state};
use tests::recipe_support::queues::{assert_unconfirmed, next_delivery};
use tests::recipe_support::{TICK, child_names, fails, ok, simulate, start_outage, wait_deleted};
use tokio::time::{Instant, sleep, timeout};
use zk_client::{CreateMode, ErrorCode, OpCode, SessionState};
use zk_recipes::DistributedQueue;
use zk_recipes::queues::SimpleDistributedQueue;

use super::simulated_delivery::{PATH, SECOND, queue};

const LATENCY: Duration = Duration::from_millis(5);
/// The time limit of `close` with a session timeout of [`LONG_SESSION`].
const CLOSE_LIMIT: Duration = Duration::from_secs(3);
/// Allows for the rounding of timers.
const SLACK: Duration = Duration::from_millis(50);

/// Returns times at which to cancel a call, up to a time by which it has succeeded.
fn cancel_times() -> impl Iterator<Item = Duration> {
    (0..40).map(|step| step * Duration::from_millis(4))
}

#[tokio::test(start_paused = true)]
async fn close_after_canceled_take_loses_no_item() {
    for drops_queue in [true, false] {
        for cancel_after in cancel_times() {
            let (server, proxy, client) = simulate(TICK, LONG_SESSION).await;
            let observer = server.client(LONG_SESSION).await;
            let theirs = SimpleDistributedQueue::new(&observer, PATH).unwrap();
            ok(theirs.put("precious")).await;
            proxy.latency(LATENCY);
            let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
            let taken = timeout(cancel_after, queue.take()).await;
            let _kept = (!drops_queue).then_some(queue);
            ok(client.close()).await;
            let left = ok(theirs.len()).await;
            let case = format!("{drops_queue} {cancel_after:?}");
            assert_eq!(left, u32::from(taken.is_err()), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn close_after_canceled_next_of_at_most_once_consumer_loses_no_item() {
    for drops_consumer in [true, false] {
        for cancel_after in cancel_times() {
            let (server, proxy, client) = simulate(TICK, LONG_SESSION).await;
            let theirs = queue(&server.client(LONG_SESSION).await);
            ok(theirs.put("precious")).await;
            proxy.latency(LATENCY);
            let mut consumer = queue(&client).consume_at_most_once();
            let taken = timeout(cancel_after, consumer.next()).await;
            let _kept = (!drops_consumer).then_some(consumer);
            ok(client.close()).await;
            let left = ok(theirs.len()).await;
            let case = format!("{drops_consumer} {cancel_after:?}");
            assert_eq!(left, u32::from(taken.is_err()), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn item_that_close_cannot_put_back_is_reported_and_stays_with_its_handle() {
    let (server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let observer = server.client(LONG_SESSION).await;
    let simple = SimpleDistributedQueue::new(&client, "/hints").unwrap();
    ok(simple.put("hint")).await;
    ok(queue(&client).put("job")).await;
    let mut consumer = queue(&client).consume_at_most_once();
    proxy.latency(100 * LATENCY);
    tokio::select! {
        () = wait_deleted(&observer, "/hints/qn-0000000000") => {}
        _ = simple.take() => panic!("the take was not canceled"),
    }
    tokio::select! {
        () = wait_deleted(&observer, "/jobs/queue-0000000000") => {}
        _ = consumer.next() => panic!("the call was not canceled"),
    }
    // This reply arrives after those to the deletes.
    ok(client.exists("/")).await;
    start_outage(&client, &proxy).await;
    assert_unconfirmed(&fails(client.close()).await, 2);
    assert_eq!(ok(simple.take_cancelled()).await.unwrap(), "hint");
    let leftovers = ok(consumer.close()).await;
    let items: Vec<_> = leftovers.iter().flatten().map(|job| job.data()).collect();
    assert_eq!(items, ["job"]);
}

#[tokio::test(start_paused = true)]
async fn close_gives_puts_a_third_of_its_time_limit_and_then_ends_the_session() {
    let (server, _, client) = simulate(TICK, LONG_SESSION).await;
    ok(client.create("/mine", "").mode(CreateMode::Ephemeral)).await;
    let queue = DistributedQueue::builder(&client, PATH).max_items(1);
    let queue = queue.build().unwrap();
    ok(queue.put("stored").buffered()).await;
    ok(queue.put("no room").buffered()).await;
    let started = Instant::now();
    assert_unconfirmed(&fails(client.close()).await, 1);
    assert!(started.elapsed().abs_diff(CLOSE_LIMIT / 3) < SLACK);
    let observer = server.client(LONG_SESSION).await;
    assert_eq!(ok(observer.exists("/mine")).await, None);
}

#[tokio::test(start_paused = true)]
async fn close_stores_buffered_puts_that_take_all_the_room_of_a_distant_queue() {
    const LIMIT: u32 = 100;
    let (server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    proxy.latency(5 * LATENCY);
    let queue = DistributedQueue::builder(&client, PATH).max_items(LIMIT);
    let queue = queue.build().unwrap();
    for _ in 0..LIMIT {
        ok(queue.put("job").buffered()).await;
    }
    ok(client.close()).await;
    let observer = server.client(LONG_SESSION).await;
    assert_eq!(child_names(&observer, PATH).await.len(), LIMIT as usize);
}

#[tokio::test(start_paused = true)]
async fn lone_producer_keeps_up_under_a_low_limit_so_that_close_loses_nothing() {
    const ITEMS: usize = 500;
    let (server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    proxy.latency(LATENCY);
    let consuming = queue(&server.client(LONG_SESSION).await);
    let consumed = tokio::spawn(async move {
        let mut consumer = consuming.consume();
        for _ in 0..ITEMS {
            ok(next_delivery(&mut consumer).await.ack()).await;
        }
    });
    let queue = DistributedQueue::builder(&client, PATH).max_items(10);
    let queue = queue.build().unwrap();
    for _ in 0..ITEMS {
        ok(queue.put("job").buffered()).await;
        sleep(SECOND / 100).await;
    }
    let started = Instant::now();
    ok(client.close()).await;
    assert!(started.elapsed() < SECOND / 5, "{:?}", started.elapsed());
    ok(consumed).await;
}

#[tokio::test(start_paused = true)]
async fn close_in_an_outage_keeps_its_time_limit_and_reports_both_failures() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    proxy.blackhole(true);
    ok(queue(&client).put_all(["1", "2", "3"]).buffered()).await;
    let started = Instant::now();
    let error = fails(client.close()).await;
    assert!(started.elapsed().abs_diff(CLOSE_LIMIT) < SLACK);
    assert_unconfirmed(&error, 3);
    let message = error.to_string();
    assert!(message.contains("the session may remain"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn canceled_close_still_stores_buffered_puts_and_closes_the_client() {
    let (server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    proxy.latency(LATENCY);
    ok(queue(&client).put("job").buffered()).await;
    assert!(client.close().now_or_never().is_none());
    let is_closed = wait_state(&client, |state| *state == SessionState::Closed);
    ok(timeout(SECOND, is_closed)).await;
    let observer = server.client(LONG_SESSION).await;
    assert_eq!(child_names(&observer, PATH).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn failed_ack_does_not_hide_lost_puts_from_any_handle() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let queue = queue(&client);
    let clone = queue.clone();
    let mut errors = client.background_errors();
    ok(queue.put_all(["1", "2", "3"])).await;
    let mut consumer = queue.consume();
    let mut deliveries = Vec::new();
    for _ in 0..3 {
        deliveries.push(next_delivery(&mut consumer).await);
    }
    proxy.reject(OpCode::MULTI, ErrorCode::QUOTA_EXCEEDED);
    ok(queue.put("refused").buffered()).await;
    with_timeout(errors.next()).await.unwrap();
    proxy.heal();

    let mut fail_ack = async || {
        let delivery = deliveries.pop().unwrap();
        ok(client.delete(format!("{PATH}/{}", delivery.node()))).await;
        delivery.ack_in_background();
    };
    for handle in [&queue, &clone] {
        fail_ack().await;
        let error = fails(handle.flush()).await;
        assert_eq!(error.code(), Some(ErrorCode::QUOTA_EXCEEDED), "{error}");
    }
    // A loss that has been reported does not hide a later ack in turn.
    fail_ack().await;
    assert!(fails(queue.flush()).await.is_lost());
}
