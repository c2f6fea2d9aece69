//! Tests of what `Client::close` does with items that exist only in the client.

use std::time::Duration;

use testkit::options::Options;
use testkit::wait::with_timeout;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::queues::{assert_unconfirmed, next_delivery, queue_at};
use tests::recipe_support::{
    anyone, child_names, create, fails, ok, setup, setup_pair, setup_proxied_pair, wait_request,
};
use tests::server::TestServer;
use zk_client::{OpCode, Outcome, Perms};
use zk_recipes::queues::SimpleDistributedQueue;
use zk_recipes::{DistributedQueue, blocking};

#[tokio::test]
async fn close_stores_buffered_puts_and_refuses_new_ones() {
    let (fixture, client, observer) = setup_pair("close-buffered").await;
    let queue = queue_at(&client, &fixture.path);
    for number in 0..100 {
        ok(queue.put(number.to_string()).buffered()).await;
    }
    let late = fails(queue.put("late").buffered());
    let ((), refused) = tokio::join!(biased; ok(client.close()), late);
    assert_eq!(fixture.children(&observer).await.len(), 100);
    assert!(refused.is_closed(), "{refused}");
    assert_eq!(refused.outcome(), Outcome::NotDone);
}

#[tokio::test]
async fn close_reports_only_the_buffered_puts_that_the_server_refuses() {
    let (fixture, client, observer) = setup_pair("close-refused").await;
    let denied_path = format!("{}/denied", fixture.path);
    let allowed_path = format!("{}/allowed", fixture.path);
    create(&client, &denied_path, "").await;
    ok(client.set_acl(&denied_path, [anyone(Perms::READ)])).await;
    ok(queue_at(&client, &denied_path)
        .put_all(["1", "2"])
        .buffered())
    .await;
    ok(queue_at(&client, &allowed_path).put("3").buffered()).await;
    assert_unconfirmed(&fails(client.close()).await, 2);
    assert_unconfirmed(&fails(client.close()).await, 2);
    assert_eq!(child_names(&observer, &allowed_path).await.len(), 1);
}

#[tokio::test]
async fn close_reports_earlier_failures_unless_a_flush_has() {
    let (fixture, admin) = setup("close-earlier").await;
    create(&admin, &fixture.path, "").await;
    ok(admin.set_acl(&fixture.path, [anyone(Perms::READ)])).await;
    for is_flushed in [false, true] {
        let client = fixture.client().await;
        let mut errors = client.background_errors();
        let queue = queue_at(&client, &fixture.path);
        ok(queue.put_all(["1", "2", "3"]).buffered()).await;
        with_timeout(errors.next()).await.unwrap();
        if is_flushed {
            assert!(fails(queue.clone().flush()).await.is_no_auth());
            ok(client.close()).await;
        } else {
            drop(queue);
            assert_unconfirmed(&fails(client.close()).await, 3);
        }
    }
}

#[tokio::test]
async fn close_reports_a_failed_move_of_a_removed_item_unless_its_caller_has_the_error() {
    let (fixture, admin) = setup("close-failed-move").await;
    let dead_letters = format!("{}-dead-letters", fixture.path);
    create(&admin, &dead_letters, "").await;
    ok(admin.set_acl(&dead_letters, [anyone(Perms::READ)])).await;
    for is_awaited in [false, true] {
        let client = fixture.client().await;
        let mut errors = client.background_errors();
        let queue = queue_at(&client, &fixture.path);
        ok(queue.put("precious")).await;
        let mut consumer = queue.consume_at_most_once();
        let moved = next_delivery(&mut consumer).await.dead_letter();
        if is_awaited {
            assert!(fails(moved).await.is_no_auth());
            ok(client.close()).await;
        } else {
            drop(moved);
            with_timeout(errors.next()).await.unwrap();
            assert_unconfirmed(&fails(client.close()).await, 1);
        }
    }
}

#[tokio::test]
async fn close_puts_back_the_item_of_a_canceled_take() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("close-take").await;
    let queue = SimpleDistributedQueue::new(&client, &fixture.path).unwrap();
    ok(queue.put("precious")).await;
    let sent = proxy.requests().len();
    proxy.latency(Duration::from_millis(20));
    tokio::select! {
        () = wait_request(&proxy, sent, &[OpCode::MULTI]) => {}
        taken = queue.take() => panic!("the take was not canceled: {taken:?}"),
    }
    ok(client.close()).await;
    assert_eq!(fixture.children(&observer).await.len(), 1);
    assert_eq!(ok(queue.take_cancelled()).await, None);
}

#[tokio::test]
async fn close_waits_for_the_move_of_an_item_that_was_removed() {
    let (fixture, client, observer) = setup_pair("close-move").await;
    let queue = queue_at(&client, &fixture.path);
    ok(queue.put("precious")).await;
    let mut consumer = queue.consume_at_most_once();
    // This takes several requests, because the dead-letter path is missing.
    drop(next_delivery(&mut consumer).await.dead_letter());
    ok(client.close()).await;
    let dead_letters = format!("{}-dead-letters", fixture.path);
    assert_eq!(child_names(&observer, &dead_letters).await.len(), 1);
    let end = with_timeout(consumer.next()).await.unwrap();
    assert!(end.unwrap_err().is_closed());
}

#[test]
fn blocking_close_stores_or_reports_buffered_puts_even_while_a_lock_is_held() {
    let server = TestServer::real_blocking(Options::default()).pinned();
    let connect = || blocking::Client::connect_with(server.builder(LONG_SESSION)).unwrap();
    for holds_lock in [false, true] {
        let client = connect();
        let mutex = blocking::InterProcessMutex::new(&client, "/lock").unwrap();
        let _guard = holds_lock.then(|| mutex.acquire().unwrap());
        let path = format!("/jobs-{holds_lock}");
        let builder = DistributedQueue::builder(client.as_async(), &path);
        let queue = builder.max_items(2).build().unwrap();
        for item in ["1", "2", "no room"] {
            client
                .block_on(queue.put(item).buffered())
                .unwrap()
                .unwrap();
        }
        assert_unconfirmed(&client.close().unwrap_err(), 1);
        let stored = connect().get_children(&path).send().unwrap();
        assert_eq!(stored.names.len(), 2);
    }
}
