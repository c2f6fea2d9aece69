//! Barrier tests with disconnects, lost replies, late or extra members, and timeouts.

use std::time::Duration;

use testkit::proxy::{Direction, Proxy, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, wait_stable, with_timeout};
use tests::recipe::unless_timed_out;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat, wait_state};
use zk_client::{Client, OpCode};
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("gate-{test}")).await
}

fn double_barrier(
    fixture: &RecipeFixture,
    client: &Client,
    members: u32,
) -> DistributedDoubleBarrier {
    DistributedDoubleBarrier::new(client, &fixture.path, members).unwrap()
}

/// Returns the number of requests that the proxy has seen, excluding pings.
fn request_count(proxy: &Proxy) -> usize {
    let requests = proxy.requests();
    requests.iter().filter(|op| **op != OpCode::PING).count()
}

/// `set` and `remove` must not return before their change has taken effect (fs R3).
#[tokio::test]
async fn fs_r3_barrier_can_be_set_and_removed_when_replies_are_lost() {
    let fixture = fixture("replies").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let barrier = DistributedBarrier::new(&client, &fixture.path).unwrap();
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        let connections = proxy.accepted();
        proxy.disconnect_at_request(OpCode::CREATE2, 1, fate);
        with_timeout(barrier.set()).await.unwrap();
        assert!(synced_stat(&observer, &fixture.path).await.is_some());
        proxy.disconnect_at_request(OpCode::DELETE, 1, fate);
        with_timeout(barrier.remove()).await.unwrap();
        assert!(synced_stat(&observer, &fixture.path).await.is_none());
        assert_eq!(
            proxy.accepted(),
            connections + 2,
            "{fate:?}: expected both requests to trigger a disconnect"
        );
    }
}

/// A waiter must notice that the barrier was removed while it was disconnected, even if its session
/// expired in the meantime (fs R16, R17).
#[tokio::test]
async fn fs_r16_waiter_proceeds_if_barrier_was_removed_while_disconnected() {
    let fixture = fixture("removed").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let barrier = DistributedBarrier::new(&other, &fixture.path).unwrap();
    for expire_session in [false, true] {
        with_timeout(barrier.set()).await.unwrap();
        client.sync(&fixture.path).await.unwrap();
        let waiting = tokio::spawn({
            let barrier = DistributedBarrier::new(&client, &fixture.path).unwrap();
            async move { barrier.wait().await }
        });
        eventually("a watch", WAIT_TIMEOUT, async || {
            (fixture.watches().await == 1).then_some(())
        })
        .await;
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_state(&client, |state| !state.is_connected()).await;
        if expire_session {
            fixture.kill_session(&client).await;
        }
        with_timeout(barrier.remove()).await.unwrap();
        assert!(!waiting.is_finished());
        proxy.refuse(false);
        with_timeout(waiting).await.unwrap().unwrap();
    }
    fixture.wait_clean(&other).await;
}

/// Drops the connection once for each request type, both before and after the server applies the
/// request (fs R3, R5).
#[tokio::test]
async fn fs_r3_enter_and_leave_survive_lost_replies() {
    let fixture = fixture("members").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let (ours, theirs) = (
        double_barrier(&fixture, &client, 2),
        double_barrier(&fixture, &other, 2),
    );
    for op in [
        OpCode::EXISTS,
        OpCode::CREATE2,
        OpCode::GET_CHILDREN2,
        OpCode::MULTI,
        OpCode::DELETE,
    ] {
        for fate in [RequestFate::Withheld, RequestFate::Delivered] {
            proxy.disconnect_at_request(op, 1, fate);
            // The second member to arrive opens the barrier.
            let waiting = tokio::spawn({
                let barrier = theirs.clone();
                async move { barrier.enter().await }
            });
            fixture.wait_children(&other, 1).await;
            let ours = with_timeout(ours.enter()).await.unwrap();
            let theirs = with_timeout(waiting).await.unwrap().unwrap();
            let (ours, theirs) =
                tokio::join!(with_timeout(ours.leave()), with_timeout(theirs.leave()));
            ours.and(theirs).unwrap();
            fixture.wait_clean(&other).await;
            proxy.heal();
        }
    }
}

#[tokio::test]
async fn fs_r16_member_enters_if_barrier_opened_while_disconnected() {
    let fixture = fixture("let-in").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let waiting = tokio::spawn({
        let barrier = double_barrier(&fixture, &client, 2);
        async move { barrier.enter().await }
    });
    fixture.wait_children(&other, 1).await;
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    let second = with_timeout(double_barrier(&fixture, &other, 2).enter())
        .await
        .unwrap();
    assert!(!waiting.is_finished());
    // The second member leaves immediately, so `ready` may be deleted before the first member
    // reconnects.
    drop(second);
    proxy.refuse(false);
    with_timeout(with_timeout(waiting).await.unwrap().unwrap().leave())
        .await
        .unwrap();
    fixture.wait_clean(&other).await;
}

/// A member must enter only when all members are present, not merely because an event woke it.
#[tokio::test]
async fn github_1290_reconnect_does_not_open_barrier() {
    let fixture = fixture("reconnect").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let waiting = tokio::spawn({
        let barrier = double_barrier(&fixture, &client, 2);
        async move { barrier.enter().await }
    });
    fixture.wait_children(&other, 1).await;
    for _ in 0..10 {
        let accepted = proxy.accepted();
        proxy.disconnect_all();
        eventually("a new connection", WAIT_TIMEOUT, async || {
            (proxy.accepted() > accepted).then_some(())
        })
        .await;
        wait_state(&client, |state| state.is_connected()).await;
        client.sync(&fixture.path).await.unwrap();
        assert!(!waiting.is_finished());
    }
    let second = with_timeout(double_barrier(&fixture, &other, 2).enter())
        .await
        .unwrap();
    let first = with_timeout(waiting).await.unwrap().unwrap();
    let (first, second) = tokio::join!(with_timeout(first.leave()), with_timeout(second.leave()));
    first.and(second).unwrap();
    fixture.wait_clean(&other).await;
}

/// Regression test for CURATOR-233 and CURATOR-536. A waiting member must block on a watch instead
/// of busy-looping.
#[tokio::test]
async fn curator_233_waiting_member_does_not_poll() {
    let fixture = fixture("idle").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let (ours, theirs) = (
        double_barrier(&fixture, &client, 2),
        double_barrier(&fixture, &other, 2),
    );
    let (first, second) = tokio::join!(with_timeout(ours.enter()), with_timeout(theirs.enter()));
    let leaving = tokio::spawn(first.unwrap().leave());
    wait_stable("requests", async || request_count(&proxy)).await;
    assert!(!leaving.is_finished());
    with_timeout(second.unwrap().leave()).await.unwrap();
    with_timeout(leaving).await.unwrap().unwrap();
    fixture.wait_clean(&other).await;
}

/// CURATOR-318: if one member times out just as the other arrives, either both enter or neither
/// does.
#[tokio::test]
async fn curator_318_both_members_or_neither_enter_when_timeout_races_arrival() {
    let fixture = fixture("agree").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let seed = testkit::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let (ours, theirs) = (
        double_barrier(&fixture, &client, 2),
        double_barrier(&fixture, &other, 2),
    );
    let (mut both, mut neither) = (0, 0);
    for _ in 0..200 {
        let mut random_duration = || Duration::from_micros(rng.u64(..6_000));
        let (first, delay, second) = (random_duration(), random_duration(), random_duration());
        let entering = async {
            tokio::time::sleep(delay).await;
            theirs.enter_timeout(second).await
        };
        // A member that enters stays inside until both results are known.
        let (one, two) = tokio::join!(
            with_timeout(ours.enter_timeout(first)),
            with_timeout(entering)
        );
        match (
            unless_timed_out(one).unwrap(),
            unless_timed_out(two).unwrap(),
        ) {
            (Some(one), Some(two)) => {
                both += 1;
                let (one, two) = tokio::join!(with_timeout(one.leave()), with_timeout(two.leave()));
                one.and(two).unwrap();
            }
            (None, None) => neither += 1,
            (one, two) => panic!("only one member entered: {one:?}, {two:?}"),
        }
        fixture.wait_clean(&client).await;
    }
    println!("both entered in {both} rounds, neither in {neither}");
}

#[tokio::test]
async fn netflix_99_extra_members_can_enter_and_leave_full_barrier() {
    let fixture = fixture("beyond").await;
    let client = fixture.client().await;
    let barrier = double_barrier(&fixture, &client, 2);
    for _ in 0..10 {
        let (one, two, three) = tokio::join!(
            with_timeout(barrier.enter()),
            with_timeout(barrier.enter()),
            with_timeout(barrier.enter())
        );
        let (one, two, three) = tokio::join!(
            with_timeout(one.unwrap().leave()),
            with_timeout(two.unwrap().leave()),
            with_timeout(three.unwrap().leave())
        );
        one.and(two).and(three).unwrap();
        fixture.wait_clean(&client).await;
    }
}

#[tokio::test]
async fn timed_out_or_cancelled_wait_leaks_no_watch() {
    let fixture = fixture("in-vain").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let barrier = DistributedBarrier::new(&client, &fixture.path).unwrap();
    with_timeout(barrier.set()).await.unwrap();
    for _ in 0..5 {
        let short_wait = Duration::from_millis(10);
        assert!(
            with_timeout(barrier.wait_timeout(short_wait))
                .await
                .unwrap_err()
                .is_timed_out()
        );
        proxy.delay(Direction::ToClient, short_wait);
        drop(tokio::time::timeout(short_wait, barrier.wait()).await);
        proxy.heal();
    }
    eventually("no watches", WAIT_TIMEOUT, async || {
        (fixture.watches().await == 0).then_some(())
    })
    .await;
    with_timeout(barrier.remove()).await.unwrap();
}

/// An unrelated child node must neither open the barrier early nor block `leave`.
#[tokio::test]
async fn curator_43_stray_child_is_not_counted_as_member() {
    let fixture = fixture("stray").await;
    let client = fixture.client().await;
    let stray = format!("{}/README", fixture.path);
    client.create(&stray, "").with_parents().await.unwrap();
    let barrier = double_barrier(&fixture, &client, 2);
    for _ in 0..2 {
        let early = with_timeout(barrier.enter_timeout(Duration::ZERO)).await;
        assert!(
            early.is_err_and(|error| error.is_timed_out()),
            "barrier opened with only one of two members"
        );
        let (one, two) = tokio::join!(with_timeout(barrier.enter()), with_timeout(barrier.enter()));
        let (one, two) = (one.unwrap(), two.unwrap());
        let (one, two) = tokio::join!(with_timeout(one.leave()), with_timeout(two.leave()));
        one.and(two).unwrap();
        assert_eq!(fixture.children(&client).await, ["README"]);
    }
}
