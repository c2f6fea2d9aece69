//! Barrier tests with disconnects, lost replies, late or extra members, and timeouts.

use std::time::Duration;

use testkit::proxy::Direction;
use testkit::wait::{wait_stable, with_timeout};
use tests::recipe::unless_timed_out;
use tests::recipe_fixture::{synced_stat, wait_state};
use tests::recipe_support::barriers::{double_barrier, enter, leave, spawn_enter};
use tests::recipe_support::{
    FATES, assert_times_out, ok, request_count, setup, setup_pair, setup_proxied,
    setup_proxied_pair, start_outage, wait_for, wait_watches,
};
use zk_client::OpCode;
use zk_recipes::DistributedBarrier;

/// `set` and `remove` must not return before their change has taken effect (fs R3).
#[tokio::test]
async fn fs_r3_barrier_can_be_set_and_removed_when_replies_are_lost() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("gate-replies").await;
    let barrier = DistributedBarrier::new(&client, &fixture.path).unwrap();
    // Otherwise the first multi would create this container.
    let markers = format!("{}-commits", fixture.path);
    ok(client.create(markers, "")).await;
    for fate in FATES {
        let connections = proxy.accepted();
        proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
        ok(barrier.set()).await;
        assert!(synced_stat(&observer, &fixture.path).await.is_some());
        proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
        ok(barrier.remove()).await;
        assert!(synced_stat(&observer, &fixture.path).await.is_none());
        // Both requests must have triggered a disconnect.
        assert_eq!(proxy.accepted(), connections + 2, "{fate:?}");
    }
}

/// A waiter must notice that the barrier was removed while it was disconnected, even if its session
/// expired in the meantime (fs R16, R17).
#[tokio::test]
async fn fs_r16_waiter_proceeds_if_barrier_was_removed_while_disconnected() {
    let (fixture, client, proxy, other) = setup_proxied_pair("gate-removed").await;
    let barrier = DistributedBarrier::new(&other, &fixture.path).unwrap();
    for expire_session in [false, true] {
        ok(barrier.set()).await;
        client.sync(&fixture.path).await.unwrap();
        let ours = DistributedBarrier::new(&client, &fixture.path).unwrap();
        let waiting = tokio::spawn(async move { ours.wait().await });
        wait_watches(&fixture, 1).await;
        start_outage(&client, &proxy).await;
        if expire_session {
            fixture.kill_session(&client).await;
        }
        ok(barrier.remove()).await;
        assert!(!waiting.is_finished());
        proxy.refuse(false);
        ok(waiting).await.unwrap();
    }
    fixture.wait_clean(&other).await;
}

/// Drops the connection once for each request type, both before and after the server applies the
/// request (fs R3, R5).
#[tokio::test]
async fn fs_r3_enter_and_leave_survive_lost_replies() {
    let (fixture, client, proxy, other) = setup_proxied_pair("gate-members").await;
    let ours = double_barrier(&fixture.path, &client, 2);
    let theirs = double_barrier(&fixture.path, &other, 2);
    for op in [
        OpCode::EXISTS,
        OpCode::CREATE2,
        OpCode::GET_CHILDREN2,
        OpCode::MULTI,
        OpCode::DELETE,
    ] {
        for fate in FATES {
            proxy.disconnect_at_request(op, 1, fate);
            // The second member to arrive opens the barrier.
            let waiting = spawn_enter(&theirs);
            fixture.wait_children(&other, 1).await;
            leave([ok(ours.enter()).await, ok(waiting).await]).await;
            fixture.wait_clean(&other).await;
            proxy.heal();
        }
    }
}

#[tokio::test]
async fn fs_r16_member_enters_if_barrier_opened_while_disconnected() {
    let (fixture, client, proxy, other) = setup_proxied_pair("gate-let-in").await;
    let waiting = spawn_enter(&double_barrier(&fixture.path, &client, 2));
    fixture.wait_children(&other, 1).await;
    start_outage(&client, &proxy).await;
    let second = ok(double_barrier(&fixture.path, &other, 2).enter()).await;
    assert!(!waiting.is_finished());
    // The second member leaves immediately, so `ready` may be deleted before the first member
    // reconnects.
    drop(second);
    proxy.refuse(false);
    leave([ok(waiting).await]).await;
    fixture.wait_clean(&other).await;
}

/// A member must enter only when all members are present, not merely because an event woke it.
#[tokio::test]
async fn github_1290_reconnect_does_not_open_barrier() {
    let (fixture, client, proxy, other) = setup_proxied_pair("gate-reconnect").await;
    let waiting = spawn_enter(&double_barrier(&fixture.path, &client, 2));
    fixture.wait_children(&other, 1).await;
    for _ in 0..10 {
        let accepted = proxy.accepted();
        proxy.disconnect_all();
        wait_for("a new connection", async || proxy.accepted() > accepted).await;
        wait_state(&client, |state| state.is_connected()).await;
        client.sync(&fixture.path).await.unwrap();
        assert!(!waiting.is_finished());
    }
    let second = ok(double_barrier(&fixture.path, &other, 2).enter()).await;
    leave([ok(waiting).await, second]).await;
    fixture.wait_clean(&other).await;
}

/// Regression test for CURATOR-233 and CURATOR-536. A waiting member must block on a watch instead
/// of busy-looping.
#[tokio::test]
async fn curator_233_waiting_member_does_not_poll() {
    let (fixture, client, proxy, other) = setup_proxied_pair("gate-idle").await;
    let ours = double_barrier(&fixture.path, &client, 2);
    let theirs = double_barrier(&fixture.path, &other, 2);
    let (first, second) = tokio::join!(with_timeout(ours.enter()), with_timeout(theirs.enter()));
    let leaving = tokio::spawn(first.unwrap().leave());
    wait_stable("requests", async || request_count(&proxy)).await;
    assert!(!leaving.is_finished());
    ok(second.unwrap().leave()).await;
    ok(leaving).await.unwrap();
    fixture.wait_clean(&other).await;
}

/// CURATOR-318: if one member times out just as the other arrives, either both enter or neither
/// does.
#[tokio::test]
async fn curator_318_both_members_or_neither_enter_when_timeout_races_arrival() {
    let (fixture, client, other) = setup_pair("gate-agree").await;
    let seed = testkit::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let ours = double_barrier(&fixture.path, &client, 2);
    let theirs = double_barrier(&fixture.path, &other, 2);
    let (mut both, mut neither) = (0, 0);
    for _ in 0..testkit::scaled(60, 200) {
        let mut random_duration = || Duration::from_micros(rng.u64(..6_000));
        let (first, delay, second) = (random_duration(), random_duration(), random_duration());
        let entering = async {
            tokio::time::sleep(delay).await;
            theirs.enter_timeout(second).await
        };
        // A member that enters stays inside until both results are known.
        let both_results = async { tokio::join!(ours.enter_timeout(first), entering) };
        let results = <[_; 2]>::from(with_timeout(both_results).await);
        match results.map(|result| unless_timed_out(result).unwrap()) {
            [Some(one), Some(two)] => {
                both += 1;
                leave([one, two]).await;
            }
            [None, None] => neither += 1,
            [one, two] => panic!("only one member entered: {one:?}, {two:?}"),
        }
        fixture.wait_clean(&client).await;
    }
    println!("both entered in {both} rounds, neither in {neither}");
}

#[tokio::test]
async fn netflix_99_extra_members_can_enter_and_leave_full_barrier() {
    let (fixture, client) = setup("gate-beyond").await;
    let barrier = double_barrier(&fixture.path, &client, 2);
    for _ in 0..10 {
        leave(enter(&barrier, 3).await).await;
        fixture.wait_clean(&client).await;
    }
}

#[tokio::test]
async fn timed_out_or_cancelled_wait_leaks_no_watch() {
    let (fixture, client, proxy) = setup_proxied("gate-in-vain").await;
    let barrier = DistributedBarrier::new(&client, &fixture.path).unwrap();
    ok(barrier.set()).await;
    for _ in 0..5 {
        let short_wait = Duration::from_millis(10);
        assert_times_out(barrier.wait_timeout(short_wait)).await;
        proxy.delay(Direction::ToClient, short_wait);
        drop(tokio::time::timeout(short_wait, barrier.wait()).await);
        proxy.heal();
    }
    wait_watches(&fixture, 0).await;
    ok(barrier.remove()).await;
}

/// An unrelated child node must neither open the barrier early nor block `leave`.
#[tokio::test]
async fn curator_43_stray_child_is_not_counted_as_member() {
    let (fixture, client) = setup("gate-stray").await;
    let stray = format!("{}/README", fixture.path);
    client.create(&stray, "").with_parents().await.unwrap();
    let barrier = double_barrier(&fixture.path, &client, 2);
    for _ in 0..2 {
        assert_times_out(barrier.enter_timeout(Duration::ZERO)).await;
        leave(enter(&barrier, 2).await).await;
        assert_eq!(fixture.children(&client).await, ["README"]);
    }
}
