//! A put, a take or an ack that commits late is applied once, and reports what happened.

use std::pin::pin;

use futures_util::future::join_all;
use testkit::proxy::{HEARTBEAT, RequestFate};
use tests::recipe_support::queues::{drain, next_delivery, queue_at};
use tests::recipe_support::{TICK, anyone, child_names, create, fails, ok};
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
    assert_eq!(fixture.child_count(MARKERS).await, 0);
}

#[tokio::test(start_paused = true)]
async fn late_put_is_not_applied_after_an_operator_deletes_its_marker() {
    let fixture = Fixture::start().await;
    create(&fixture.client, MARKERS, "").await;
    let queue = queue_at(&fixture.client, PATH);
    fixture.hold(OpCode::MULTI, 1);
    ok(queue.put("job")).await;
    for marker in child_names(&fixture.other, MARKERS).await {
        ok(fixture.other.delete(format!("{MARKERS}/{marker}"))).await;
    }
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(PATH).await, 1);
}

#[tokio::test(start_paused = true)]
async fn late_first_put_of_new_queue_is_not_applied() {
    const NEW_PATH: &str = "/new";
    // The multis create the markers' container, find the queue missing, and add the item.
    for nth in 1..=3 {
        let fixture = Fixture::start().await;
        fixture.hold(OpCode::MULTI, nth);
        ok(queue_at(&fixture.client, NEW_PATH).put("job")).await;
        fixture.commit_late().await;
        assert_eq!(fixture.child_count(NEW_PATH).await, 1, "{nth}");
    }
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
    // The first put has a new marker, and later ones reuse it.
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

    // The canceled put's marker is gone, and the other's has changed.
    fixture.commit_late().await;
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(PATH).await, 1);
    assert_eq!(drain(&mut queue.consume(), 1).await, ["job"]);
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
    // These leave a marker for each of the puts below.
    join_all((0..PUTS).map(|_| ok(queue.put("earlier")))).await;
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
    // The canceled put can no longer commit, because its marker is gone.
    assert_eq!(fixture.child_count(PATH).await, 2 * PUTS - 1);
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
    let set_marker_acl = async |acl| {
        let marker = child_names(other, MARKERS).await.remove(0);
        ok(other.set_acl(format!("{MARKERS}/{marker}"), [acl])).await;
    };
    let deny = async {
        set_marker_acl(anyone(Perms::READ | Perms::ADMIN)).await;
        // This keeps the marker from being deleted.
        ok(other.set_acl(MARKERS, [anyone(Perms::READ | Perms::ADMIN)])).await;
    };
    let put = fixture.lose_transaction(RequestFate::Late, queue.put("job"), deny);
    assert_eq!(fails(put).await.outcome(), Outcome::Unknown);
    assert_eq!(fixture.child_count(PATH).await, 0);

    set_marker_acl(Acl::open_unsafe()).await;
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

#[tokio::test(start_paused = true)]
async fn put_keeps_its_marker_after_a_transient_refusal() {
    let fixture = Fixture::start().await;
    let Fixture { client, proxy, .. } = &fixture;
    create(client, MARKERS, "").await;
    let queue = queue_at(client, PATH);
    proxy.reject(OpCode::CREATE2, ErrorCode::THROTTLED_OP);
    let mut put = pin!(queue.put("job"));
    assert!(timeout(SETTLE, &mut put).await.is_err());
    assert_eq!(proxy.request_count(OpCode::MULTI), 0);
    proxy.heal();
    ok(put).await;
    assert_eq!(fixture.child_count(MARKERS).await, 1);
}

/// A container would be deleted and re-created meanwhile, and would then reuse the item's name.
#[tokio::test(start_paused = true)]
async fn slow_take_does_not_delete_the_item_of_a_later_put() {
    let fixture = Fixture::with_session_timeout(20 * DELAY).await;
    let queue_of = |client| SimpleDistributedQueue::new(client, "/hints").unwrap();
    let slow = queue_of(&fixture.client);
    let fast = queue_of(&fixture.other);
    ok(slow.put("first")).await;
    let overtake = fixture.proxy.before_request(OpCode::MULTI, 1, async {
        assert_eq!(ok(fast.take()).await, "first");
        sleep(5 * DELAY).await;
        ok(fast.put("second")).await;
    });
    let ((), taken) = tokio::join!(biased; overtake, slow.take());
    assert_eq!(taken.unwrap(), "second");
}
