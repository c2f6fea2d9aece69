//! Cancellation tests for elections, persistent nodes, groups and barriers.
//!
//! The tests cancel each async function at every await point, and check that it has no side effects
//! beyond the documented ones. Queue-based recipes, including `LeaderSelector::run`, are covered in
//! `locks`.

use std::collections::BTreeSet;
use std::time::Duration;

use testkit::cancel::{DropPoint, drop_after, drop_at};
use testkit::wait::{WAIT_TIMEOUT, wait_stable, with_timeout};
use tests::recipe_support::{
    assert_times_out, ok, setup, setup_pair, wait_data, wait_for, wait_watches,
};
use zk_recipes::leader::LeaderObserver;
use zk_recipes::nodes::{Group, GroupMember, PersistentNode, PersistentTtlNode};
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier, LeaderLatch, LeaderSelector};

/// How long to wait before assuming that a call is blocked waiting for another client.
const SHORT_WAIT: Duration = Duration::from_millis(50);

/// Tests cancellation of a call at every await point.
///
/// Invokes `round` with successively later [`DropPoint`]s, and stops once the call completes or
/// blocks before it can be canceled. `round` must return whether the call was canceled.
pub(crate) async fn sweep(mut round: impl AsyncFnMut(DropPoint) -> bool) {
    for polls in 0.. {
        let after = round(DropPoint::AfterPoll(polls)).await;
        let woken = round(DropPoint::OnWake(polls)).await;
        if !after && !woken {
            assert!(polls > 0, "the call was never cancelled");
            return;
        }
    }
}

/// Polls `call` until it reaches `point`, and then drops it. Returns `false` if the call completed
/// or blocked first.
async fn cancel_at<F: Future>(call: F, point: DropPoint) -> bool {
    let output = tokio::time::timeout(SHORT_WAIT, drop_at(call, point)).await;
    matches!(output, Ok(None))
}

/// Cancels `close` at `point`. Returns the latch if the call was polled, so that the cleanup cannot
/// come from dropping the latch.
async fn cancel_close(latch: LeaderLatch, point: DropPoint) -> (bool, Option<LeaderLatch>) {
    let cancelled = cancel_at(latch.close(), point).await;
    let was_polled = latch.state() == zk_recipes::leader::LeaderState::Closed;
    (cancelled, was_polled.then_some(latch))
}

/// Cancels each of the given read-only calls at every await point, using `sweep`.
macro_rules! sweep_queries {
    ($($call:expr),* $(,)?) => {
        $(sweep(async |point| cancel_at($call, point).await).await;)*
    };
}

#[tokio::test]
async fn cancelled_queries_leak_no_watches() {
    let (fixture, client, querier) = setup_pair("cancel-questions").await;
    let child_path = |name: &str| format!("{}/{name}", fixture.path);
    let leader = LeaderLatch::start(&client, child_path("latch")).unwrap();
    drop(ok(leader.leadership()).await);
    let follower = LeaderLatch::start(&querier, child_path("latch")).unwrap();
    let is_queued = async || follower.position().await.unwrap() == Some(1);
    wait_for("the second latch is queued", is_queued).await;
    let member = GroupMember::join(&client, child_path("group"), "ada", "").unwrap();
    ok(member.wait_created()).await;
    let observer = LeaderObserver::new(&querier, child_path("latch")).unwrap();
    let selector = LeaderSelector::new(&querier, child_path("selector")).unwrap();
    let group = Group::new(&querier, child_path("group")).unwrap();
    let barrier = DistributedBarrier::new(&querier, child_path("barrier")).unwrap();
    ok(barrier.set()).await;
    // Take a baseline once the long-lived recipes have set their watches.
    let watches = wait_stable("watches", async || {
        // Do a round trip between samples. Otherwise a slow reply could make the count look stable.
        client.sync("/").await.unwrap();
        fixture.watches().await
    })
    .await;
    sweep_queries![
        follower.participants(),
        follower.leader(),
        follower.position(),
        follower.explain(),
        follower.leadership(),
        follower.leadership_timeout(WAIT_TIMEOUT),
        selector.participants(),
        selector.leader(),
        selector.position(),
        observer.leader(),
        async { observer.changes().next().await },
        async { follower.state_changes().next().await },
        group.members(),
        async { group.changes().next().await },
        member.wait_created(),
        async { member.state_changes().next().await },
        barrier.wait(),
        barrier.wait_timeout(WAIT_TIMEOUT),
    ];
    // The handle keeps the progress of its last wait.
    drop(barrier);
    wait_watches(&fixture, watches).await;
    // The latch keeps its queue position after `leadership` is canceled.
    assert_eq!(follower.position().await.unwrap(), Some(1));
    ok(leader.close()).await;
    drop(ok(follower.leadership()).await);
}

#[tokio::test]
async fn cancelled_close_and_leave_complete_in_background() {
    let (fixture, client) = setup("cancel-ends").await;
    let path = &format!("{}/a", fixture.path);
    sweep(async |point| {
        let latch = LeaderLatch::start(&client, &fixture.path).unwrap();
        drop(ok(latch.leadership()).await);
        let (cancelled, _latch) = cancel_close(latch, point).await;
        fixture.wait_clean(&client).await;
        cancelled
    })
    .await;
    let leader = LeaderLatch::start(&client, &fixture.path).unwrap();
    drop(ok(leader.leadership()).await);
    sweep(async |point| {
        let latch = LeaderLatch::start(&client, &fixture.path).unwrap();
        fixture.wait_children(&client, 2).await;
        let (cancelled, _latch) = cancel_close(latch, point).await;
        fixture.wait_children(&client, 1).await;
        cancelled
    })
    .await;
    ok(leader.close()).await;
    for persistent in [false, true] {
        sweep(async |point| {
            let node = PersistentNode::builder(&client, path);
            let node = if persistent { node.persistent() } else { node };
            let node = node.start().unwrap();
            ok(node.wait_created()).await;
            let cancelled = cancel_at(node.close(), point).await;
            fixture.wait_clean(&client).await;
            cancelled
        })
        .await;
    }
    sweep(async |point| {
        let member = GroupMember::join(&client, &fixture.path, "ada", "").unwrap();
        ok(member.wait_created()).await;
        let cancelled = cancel_at(member.leave(), point).await;
        fixture.wait_clean(&client).await;
        cancelled
    })
    .await;
}

/// Once `set_data` has been polled, the write completes in the background even if the future is
/// dropped.
#[tokio::test]
async fn set_data_takes_effect_even_if_cancelled() {
    let (fixture, client) = setup("cancel-data").await;
    let path = &format!("{}/ada", fixture.path);

    let mut round = 0;
    let member = GroupMember::join(&client, &fixture.path, "ada", "").unwrap();
    ok(member.wait_created()).await;
    sweep(async |point| {
        round += 1;
        let cancelled = cancel_at(member.set_data(round.to_string()), point).await;
        // A future that was never polled has no effect.
        if !matches!(point, DropPoint::AfterPoll(0) | DropPoint::OnWake(0)) {
            wait_data(&client, path, &round.to_string()).await;
        }
        cancelled
    })
    .await;
    ok(member.leave()).await;
    let ttl = Duration::from_secs(60);
    let node = PersistentTtlNode::start(&client, path, "", ttl).unwrap();
    ok(node.wait_created()).await;
    sweep(async |point| {
        round += 1;
        let cancelled = cancel_at(node.set_data(round.to_string()), point).await;
        if !matches!(point, DropPoint::AfterPoll(0) | DropPoint::OnWake(0)) {
            wait_data(&client, path, &round.to_string()).await;
        }
        cancelled
    })
    .await;
}

/// A canceled `set` or `remove` has an unknown outcome, but the next call must still work.
#[tokio::test]
async fn barrier_is_usable_after_cancelled_set_or_remove() {
    let (fixture, client) = setup("cancel-barrier").await;
    let barrier = DistributedBarrier::new(&client, &fixture.path).unwrap();
    sweep(async |point| {
        let set = cancel_at(barrier.set(), point).await;
        ok(barrier.set()).await;
        assert_times_out(barrier.wait_timeout(Duration::ZERO)).await;
        let removed = cancel_at(barrier.remove(), point).await;
        ok(barrier.remove()).await;
        ok(barrier.wait()).await;
        set || removed
    })
    .await;
    fixture.wait_clean(&client).await;
}

/// Canceling either `enter` or `leave` removes the member from the barrier.
#[tokio::test]
async fn cancelled_double_barrier_member_does_not_block_others() {
    let (fixture, client) = setup("cancel-double").await;
    let barrier = DistributedDoubleBarrier::new(&client, &fixture.path, 2).unwrap();
    sweep(async |point| {
        let cancelled = cancel_at(barrier.enter_timeout(WAIT_TIMEOUT), point).await;
        fixture.wait_clean(&client).await;
        cancelled
    })
    .await;
    sweep(async |point| {
        let (one, two) = tokio::join!(with_timeout(barrier.enter()), with_timeout(barrier.enter()));
        let cancelled = cancel_at(one.unwrap().leave(), point).await;
        ok(two.unwrap().leave()).await;
        fixture.wait_clean(&client).await;
        cancelled
    })
    .await;
}

#[tokio::test]
async fn change_streams_are_cancel_safe() {
    let (fixture, client, other) = setup_pair("cancel-changes").await;
    let path = format!("{}/group", fixture.path);
    let mut changes = Group::new(&other, &path).unwrap().changes();
    let mut known = BTreeSet::new();
    let mut members = Vec::<GroupMember>::new();
    for round in 0..20 {
        let id = format!("{round:02}");
        members.push(GroupMember::join(&client, &path, &id, "").unwrap());
        if round % 3 == 2 {
            ok(members.remove(0).leave()).await;
        }
        for member in &members {
            ok(member.wait_created()).await;
        }
        let caught_up = async {
            while !known.iter().eq(members.iter().map(GroupMember::id)) {
                let Some(change) = drop_after(changes.next(), 1).await else {
                    // Sleep instead of yielding, because yielding would keep virtual time from
                    // advancing.
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    continue;
                };
                let change = change.expect("stream should not end").unwrap();
                for left in &change.left {
                    assert!(known.remove(&left.id), "{change:?}");
                }
                for joined in &change.joined {
                    assert!(known.insert(joined.id.clone()), "{change:?}");
                }
            }
        };
        with_timeout(caught_up).await;
    }

    let path = format!("{}/latch", fixture.path);
    let mut leaders = LeaderObserver::new(&other, &path).unwrap().changes();
    for round in 0..10 {
        let id = round.to_string();
        let latch = LeaderLatch::builder(&client, &path).id(&id).start();
        let mut latch = Some(latch.unwrap());
        for expected in [Some(&*id), None] {
            let observed = async {
                loop {
                    if let Some(change) = drop_after(leaders.next(), 1).await {
                        let change = change.expect("stream should not end").unwrap();
                        if change.as_ref().map(|leader| leader.id()).as_deref() == expected {
                            return;
                        }
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            with_timeout(observed).await;
            if let Some(latch) = latch.take() {
                ok(latch.close()).await;
            }
        }
    }
}
