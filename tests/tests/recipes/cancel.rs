//! Cancellation tests for elections, persistent nodes, groups and barriers.
//!
//! The tests cancel each async function at every await point, and check that it has no side effects
//! beyond the documented ones. Queue-based recipes, including `LeaderSelector::run`, are covered in
//! `queueing`.

use std::collections::BTreeSet;
use std::time::Duration;

use testkit::cancel::{DropPoint, drop_after, drop_at};
use testkit::wait::{WAIT_TIMEOUT, eventually, wait_stable, with_timeout};
use tests::recipe_fixture::RecipeFixture;
use zk_recipes::{
    DistributedBarrier, DistributedDoubleBarrier, Group, GroupMember, LeaderLatch, LeaderObserver,
    LeaderSelector, PersistentNode, PersistentTtlNode,
};

/// How long to wait before assuming that a call is blocked waiting for another client.
const SHORT_WAIT: Duration = Duration::from_millis(50);

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("cancel-{test}")).await
}

/// Tests cancellation of a call at every await point.
///
/// Invokes `round` with successively later [`DropPoint`]s, and stops once the call completes or
/// blocks before it can be canceled. `round` must run the call with [`cancel_at`] and return the
/// result.
async fn sweep(mut round: impl AsyncFnMut(DropPoint) -> bool) {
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
    matches!(
        tokio::time::timeout(SHORT_WAIT, drop_at(call, point)).await,
        Ok(None)
    )
}

/// Cancels `close` at `point`. Returns the latch if the call was polled, so that the cleanup cannot
/// come from dropping the latch.
async fn cancel_close(latch: LeaderLatch, point: DropPoint) -> (bool, Option<LeaderLatch>) {
    let cancelled = cancel_at(latch.close(), point).await;
    let was_polled = latch.state() == zk_recipes::LeaderState::Closed;
    (cancelled, was_polled.then_some(latch))
}

/// Cancels each of the given read-only calls at every await point, using `sweep`.
macro_rules! sweep_queries {
    ($($call:expr),* $(,)?) => {
        $(sweep(async |point| cancel_at($call, point).await).await;)*
    };
}

async fn wait_watch_count(fixture: &RecipeFixture, count: usize) {
    eventually(&format!("{count} watches"), WAIT_TIMEOUT, async || {
        (fixture.watches().await == count).then_some(())
    })
    .await;
}

#[tokio::test]
async fn cancelled_queries_leak_no_watches() {
    let fixture = fixture("questions").await;
    let (client, querier) = (fixture.client().await, fixture.client().await);
    let child_path = |name: &str| format!("{}/{name}", fixture.path);
    let leader = LeaderLatch::start(&client, child_path("latch")).unwrap();
    drop(with_timeout(leader.leadership()).await.unwrap());
    let follower = LeaderLatch::start(&querier, child_path("latch")).unwrap();
    eventually("the second latch is queued", WAIT_TIMEOUT, async || {
        (follower.position().await.unwrap() == Some(1)).then_some(())
    })
    .await;
    let member = GroupMember::join(&client, child_path("group"), "ada", "").unwrap();
    with_timeout(member.wait_created()).await.unwrap();
    let (observer, selector, group, barrier) = (
        LeaderObserver::new(&querier, child_path("latch")).unwrap(),
        LeaderSelector::new(&querier, child_path("selector")).unwrap(),
        Group::new(&querier, child_path("group")).unwrap(),
        DistributedBarrier::new(&querier, child_path("barrier")).unwrap(),
    );
    with_timeout(barrier.set()).await.unwrap();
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
    wait_watch_count(&fixture, watches).await;
    // The latch keeps its queue position after `leadership` is canceled.
    assert_eq!(follower.position().await.unwrap(), Some(1));
    with_timeout(leader.close()).await.unwrap();
    drop(with_timeout(follower.leadership()).await.unwrap());
}

#[tokio::test]
async fn cancelled_close_and_leave_complete_in_background() {
    let fixture = fixture("ends").await;
    let client = fixture.client().await;
    let path = &format!("{}/a", fixture.path);
    sweep(async |point| {
        let latch = LeaderLatch::start(&client, &fixture.path).unwrap();
        drop(with_timeout(latch.leadership()).await.unwrap());
        let (cancelled, _latch) = cancel_close(latch, point).await;
        fixture.wait_clean(&client).await;
        cancelled
    })
    .await;
    let leader = LeaderLatch::start(&client, &fixture.path).unwrap();
    drop(with_timeout(leader.leadership()).await.unwrap());
    sweep(async |point| {
        let latch = LeaderLatch::start(&client, &fixture.path).unwrap();
        fixture.wait_children(&client, 2).await;
        let (cancelled, _latch) = cancel_close(latch, point).await;
        fixture.wait_children(&client, 1).await;
        cancelled
    })
    .await;
    with_timeout(leader.close()).await.unwrap();
    for persistent in [false, true] {
        sweep(async |point| {
            let node = PersistentNode::builder(&client, path);
            let node = if persistent { node.persistent() } else { node };
            let node = node.start().unwrap();
            with_timeout(node.wait_created()).await.unwrap();
            let cancelled = cancel_at(node.close(), point).await;
            fixture.wait_clean(&client).await;
            cancelled
        })
        .await;
    }
    sweep(async |point| {
        let member = GroupMember::join(&client, &fixture.path, "ada", "").unwrap();
        with_timeout(member.wait_created()).await.unwrap();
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
    let fixture = fixture("data").await;
    let client = fixture.client().await;
    let path = &format!("{}/ada", fixture.path);
    let wait_data = async |data: &str| {
        eventually(data, WAIT_TIMEOUT, async || {
            let node = client.get_data(path).await.unwrap();
            (node.data == data.as_bytes()).then_some(())
        })
        .await;
    };
    let mut round = 0;
    let member = GroupMember::join(&client, &fixture.path, "ada", "").unwrap();
    with_timeout(member.wait_created()).await.unwrap();
    sweep(async |point| {
        round += 1;
        let cancelled = cancel_at(member.set_data(round.to_string()), point).await;
        // A future that was never polled has no effect.
        if !matches!(point, DropPoint::AfterPoll(0) | DropPoint::OnWake(0)) {
            wait_data(&round.to_string()).await;
        }
        cancelled
    })
    .await;
    with_timeout(member.leave()).await.unwrap();
    let ttl = Duration::from_secs(60);
    let node = PersistentTtlNode::start(&client, path, "", ttl).unwrap();
    with_timeout(node.wait_created()).await.unwrap();
    sweep(async |point| {
        round += 1;
        let cancelled = cancel_at(node.set_data(round.to_string()), point).await;
        if !matches!(point, DropPoint::AfterPoll(0) | DropPoint::OnWake(0)) {
            wait_data(&round.to_string()).await;
        }
        cancelled
    })
    .await;
}

/// A canceled `set` or `remove` has an unknown outcome, but the next call must still work.
#[tokio::test]
async fn barrier_is_usable_after_cancelled_set_or_remove() {
    let fixture = fixture("barrier").await;
    let client = fixture.client().await;
    let barrier = DistributedBarrier::new(&client, &fixture.path).unwrap();
    sweep(async |point| {
        let set = cancel_at(barrier.set(), point).await;
        with_timeout(barrier.set()).await.unwrap();
        assert!(
            with_timeout(barrier.wait_timeout(Duration::ZERO))
                .await
                .unwrap_err()
                .is_timed_out()
        );
        let removed = cancel_at(barrier.remove(), point).await;
        with_timeout(barrier.remove()).await.unwrap();
        with_timeout(barrier.wait()).await.unwrap();
        set || removed
    })
    .await;
    fixture.wait_clean(&client).await;
}

/// Canceling either `enter` or `leave` removes the member from the barrier.
#[tokio::test]
async fn cancelled_double_barrier_member_does_not_block_others() {
    let fixture = fixture("double").await;
    let client = fixture.client().await;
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
        with_timeout(two.unwrap().leave()).await.unwrap();
        fixture.wait_clean(&client).await;
        cancelled
    })
    .await;
}

#[tokio::test]
async fn change_streams_are_cancel_safe() {
    let fixture = fixture("changes").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let path = format!("{}/group", fixture.path);
    let mut changes = Group::new(&other, &path).unwrap().changes();
    let mut known = BTreeSet::new();
    let mut members = Vec::<GroupMember>::new();
    for round in 0..20 {
        let id = format!("{round:02}");
        members.push(GroupMember::join(&client, &path, &id, "").unwrap());
        if round % 3 == 2 {
            with_timeout(members.remove(0).leave()).await.unwrap();
        }
        for member in &members {
            with_timeout(member.wait_created()).await.unwrap();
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
                with_timeout(latch.close()).await.unwrap();
            }
        }
    }
}
