//! A put, a take or an ack that commits late is applied once, and reports what happened.

use futures_util::future::join_all;
use testkit::proxy::{HEARTBEAT, RequestFate};
use tests::recipe_support::queues::{drain, next_delivery, queue_at};
use tests::recipe_support::{TICK, anyone, create, fails, ok};
use tokio::time::{Duration, sleep, timeout};
use zk_client::{Acl, ErrorCode, OpCode, Outcome, Perms};
use zk_recipes::queues::SimpleDistributedQueue;

use super::{DELAY, Fixture, MARKERS, PATH, SETTLE};

#[tokio::test(start_paused = true)]
async fn late_put_is_not_applied_after_handle_is_dropped() {
    let fixture = Fixture::start().await;
    create(&fixture.client, MARKERS, "").await;
    fixture.hold(OpCode::MULTI, 1);
    ok(queue_at(&fixture.client, PATH).put("job")).await;
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(PATH).await, 1);
    assert_eq!(fixture.child_count(MARKERS).await, 1);

    sleep(DELAY).await;
    assert_eq!(fixture.child_count(MARKERS).await, 0);
}

#[tokio::test(start_paused = true)]
async fn late_first_put_of_new_queue_is_not_applied() {
    const NEW_PATH: &str = "/new";
    let fixture = Fixture::start().await;
    fixture.hold(OpCode::MULTI, 1);
    ok(queue_at(&fixture.client, NEW_PATH).put("job")).await;
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(NEW_PATH).await, 1);
}

#[tokio::test(start_paused = true)]
async fn late_put_is_not_applied_if_its_retry_is_canceled() {
    let fixture = Fixture::start().await;
    create(&fixture.client, MARKERS, "").await;
    fixture.hold(OpCode::MULTI, 1);
    let queue = queue_at(&fixture.client, PATH);
    let put = queue.put("job");
    fixture.poll_until_request(put, OpCode::MULTI, 2).await;
    drop(queue);
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(PATH).await, 1);
}

#[tokio::test(start_paused = true)]
async fn put_that_commits_just_before_its_retry_is_applied_once() {
    // The first put creates the marker, and later ones update it.
    for earlier_puts in [0, 1] {
        let fixture = Fixture::start().await;
        create(&fixture.client, MARKERS, "").await;
        let queue = queue_at(&fixture.client, PATH);
        for _ in 0..earlier_puts {
            ok(queue.put("earlier")).await;
        }
        fixture.hold(OpCode::MULTI, 1);
        ok(fixture.commit_late_before_retry(queue.put("job"))).await;
        assert_eq!(fixture.child_count(PATH).await, earlier_puts + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn late_put_is_not_applied_after_late_first_put_that_was_canceled() {
    let fixture = Fixture::start().await;
    create(&fixture.client, MARKERS, "").await;
    let queue = queue_at(&fixture.client, PATH);
    fixture.hold(OpCode::MULTI, 1);
    fixture.proxy.refuse(true);
    assert!(timeout(TICK, queue.put("canceled")).await.is_err());
    fixture.proxy.refuse(false);
    fixture.hold(OpCode::MULTI, 1);
    ok(queue.put("job")).await;

    // The canceled put creates its marker, which must not let the other one commit again.
    fixture.commit_late().await;
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(PATH).await, 2);
    assert_eq!(drain(&mut queue.consume(), 2).await, ["job", "canceled"]);
}

#[tokio::test(start_paused = true)]
async fn late_put_is_applied_once_if_session_expires_during_retry() {
    for earlier_puts in [0, 1] {
        let fixture = Fixture::start().await;
        create(&fixture.client, MARKERS, "").await;
        let queue = queue_at(&fixture.client, PATH);
        for _ in 0..earlier_puts {
            ok(queue.put("earlier")).await;
        }
        let error = fails(fixture.commit_late_then_expire(queue.put("job"))).await;
        assert_eq!(error.outcome(), Outcome::Unknown);
        assert_eq!(fixture.child_count(PATH).await, earlier_puts + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn late_put_of_burst_is_applied_once_if_another_put_is_canceled() {
    const PUTS: usize = 33;
    let fixture = Fixture::start().await;
    create(&fixture.client, MARKERS, "").await;
    let queue = queue_at(&fixture.client, PATH);
    // All puts are lost, and the first and the last are late.
    fixture.hold(OpCode::MULTI, 1);
    fixture.proxy.refuse(true);
    let mut puts: Vec<_> = (0..PUTS).map(|_| Box::pin(queue.put("job"))).collect();
    for put in &mut puts {
        assert!(timeout(Duration::ZERO, put).await.is_err());
    }
    sleep(SETTLE).await;
    fixture.proxy.heal();
    let last = puts.pop().unwrap();
    drop(puts.remove(0));
    join_all(puts.into_iter().map(ok)).await;
    fixture.hold(OpCode::MULTI, 1);
    ok(last).await;
    fixture.commit_late().await;
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(PATH).await, PUTS);
}

#[tokio::test(start_paused = true)]
async fn late_put_is_not_applied_after_its_retry_has_been_refused() {
    for earlier_puts in [0, 1] {
        let fixture = Fixture::start().await;
        let other = &fixture.other;
        let queue = queue_at(&fixture.client, PATH);
        for _ in 0..earlier_puts {
            ok(queue.put("earlier")).await;
        }
        let deny = ok(other.set_acl(PATH, [anyone(Perms::READ | Perms::ADMIN)]));
        let put = fixture.lose_transaction(RequestFate::Late, queue.put("job"), deny);
        let error = fails(put).await;
        assert_eq!(error.code(), Some(ErrorCode::NO_AUTH));
        assert_eq!(error.outcome(), Outcome::NotDone);

        ok(other.set_acl(PATH, [Acl::open_unsafe()])).await;
        fixture.commit_late().await;
        assert_eq!(fixture.child_count(PATH).await, earlier_puts);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_put_does_not_go_without_marker_if_its_marker_is_refused() {
    let fixture = Fixture::start().await;
    let other = &fixture.other;
    create(other, MARKERS, "").await;
    let queue = queue_at(&fixture.client, PATH);
    let deny = ok(other.set_acl(MARKERS, [anyone(Perms::READ | Perms::ADMIN)]));
    let put = fixture.lose_transaction(RequestFate::Late, queue.put("job"), deny);
    assert_eq!(fails(put).await.outcome(), Outcome::Unknown);

    ok(other.set_acl(MARKERS, [Acl::open_unsafe()])).await;
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(PATH).await, 1);
}

#[tokio::test(start_paused = true)]
async fn ack_that_commits_just_before_its_retry_succeeds() {
    let fixture = Fixture::start().await;
    ok(queue_at(&fixture.other, PATH).put("job")).await;
    let mut consumer = queue_at(&fixture.client, PATH).consume();
    let job = next_delivery(&mut consumer).await;
    fixture.hold(OpCode::MULTI, 1);
    ok(fixture.commit_late_before_retry(job.ack())).await;
    assert_eq!(fixture.child_count(PATH).await, 0);
}

/// The delete commits just before its retry, before the abort that follows, or after that.
#[tokio::test(start_paused = true)]
async fn take_returns_its_item_whenever_its_delete_commits_late() {
    for (op, nth) in [(HEARTBEAT, 1), (OpCode::MULTI, 2), (OpCode::MULTI, 3)] {
        let fixture = Fixture::start().await;
        let Fixture { client, proxy, .. } = &fixture;
        let queue = SimpleDistributedQueue::new(client, PATH).unwrap();
        ok(queue.put_all(["first", "second"])).await;
        fixture.hold(OpCode::MULTI, 1);
        let commit_late = proxy.before_request(op, nth, async {
            proxy.release_late_request();
        });
        let (_, taken) = tokio::join!(biased; ok(timeout(DELAY, commit_late)), ok(queue.take()));
        assert_eq!(taken, "first", "{op} {nth}");
        assert_eq!(ok(queue.len()).await, 1, "{op} {nth}");
    }
}
