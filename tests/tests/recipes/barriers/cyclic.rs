//! Tests that the members of a `CyclicBarrier` advance from one generation to the next together,
//! even when a session expires, a wait is canceled or a reply is lost.

use std::time::Duration;

use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::Direction;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{RecipeFixture, stable_request_count};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use zk_client::{Client, OpCode};
use zk_recipes::Error;
use zk_recipes::barriers::{CyclicBarrier, CyclicMember, PassedGeneration};
use zk_recipes::error::BarrierError::{Broken, ConfigMismatch};
use zk_recipes::inspect::Participant;

use crate::support::{
    FATES, assert_kind, assert_times_out, fails, ok, setup, setup_pair, setup_proxied_pair,
    wait_for, wait_watches,
};

const SHORT_TIMEOUT: Duration = Duration::from_millis(50);

fn barrier(fixture: &RecipeFixture, client: &Client, members: u32) -> CyclicBarrier {
    CyclicBarrier::new(client, &fixture.path, members).unwrap()
}

async fn join(barrier: &CyclicBarrier) -> CyclicMember {
    ok(barrier.join()).await
}

type WaitTask = JoinHandle<(CyclicMember, Result<PassedGeneration, Error>)>;

/// Runs `wait` on a new task. The task returns the member along with the result.
fn spawn_wait(mut member: CyclicMember) -> WaitTask {
    tokio::spawn(async move {
        let passed = member.wait().await;
        (member, passed)
    })
}

/// Asserts that the task's member passes `generation`, and returns the member.
async fn assert_passes(waiting: WaitTask, generation: u64) -> CyclicMember {
    let (member, passed) = ok(waiting).await;
    assert_eq!(passed.unwrap().generation, generation);
    member
}

/// Waits until `count` members have reached the barrier in the current generation.
async fn wait_arrivals(barrier: &CyclicBarrier, count: usize) {
    wait_for(&format!("{count} members have arrived"), async || {
        let members = barrier.participants().await.unwrap();
        members.iter().filter(|member| !member.is_holder()).count() == count
    })
    .await;
}

/// Waits until no members or watches remain. Ignores the container nodes, which the server
/// deletes later.
async fn wait_empty(fixture: &RecipeFixture, client: &Client) {
    wait_for("no members or watches remain", async || {
        let mut is_empty = true;
        for name in fixture.children(client).await {
            let stat = client.exists(format!("{}/{name}", fixture.path)).await;
            is_empty &= ["members", "joiners"].contains(&name.as_str())
                && stat.unwrap().is_none_or(|stat| stat.num_children == 0);
        }
        is_empty && fixture.watches().await == 0
    })
    .await;
}

/// Unrelated nodes under `members` must neither take a member's slot nor block the barrier.
#[tokio::test]
async fn unrelated_child_nodes_are_not_counted_as_members() {
    let (fixture, client) = setup("cyclic-foreign-nodes").await;
    let barrier = barrier(&fixture, &client, 2);
    let first = join(&barrier).await;
    let foreign_nodes =
        ["README", "7-notes"].map(|name| format!("{}/members/{name}", fixture.path));
    for node in &foreign_nodes {
        client.create(node, "").await.unwrap();
    }
    let second = join(&barrier).await;
    assert_eq!(barrier.participants().await.unwrap().len(), 2);
    assert_times_out(barrier.join_timeout(SHORT_TIMEOUT)).await;
    for waiting in [spawn_wait(first), spawn_wait(second)] {
        assert_passes(waiting, 0).await.leave().await.unwrap();
    }
    for node in &foreign_nodes {
        client.delete(node).await.unwrap();
    }
    wait_empty(&fixture, &client).await;
}

#[tokio::test]
async fn members_advance_through_generations_in_lockstep() {
    const MEMBERS: u32 = 5;
    let (fixture, client) = setup("cyclic-together").await;
    let barrier = barrier(&fixture, &client, MEMBERS);
    let mut tasks = JoinSet::new();
    for _ in 0..MEMBERS {
        let barrier = barrier.clone();
        tasks.spawn(async move {
            let mut member = barrier.join().await.unwrap();
            let mut times_leader = 0;
            for generation in 0..20 {
                assert_eq!(member.generation(), generation);
                let passed = member.wait().await.unwrap();
                assert_eq!(passed.generation, generation);
                times_leader += usize::from(passed.is_leader);
            }
            let index = member.index();
            member.leave().await.unwrap();
            (index, times_leader)
        });
    }
    let mut done = with_timeout(tasks.join_all()).await;
    done.sort_unstable();
    let (indexes, times_leader): (Vec<_>, Vec<_>) = done.into_iter().unzip();
    assert_eq!(indexes, [0, 1, 2, 3, 4]);
    assert_eq!(times_leader.iter().sum::<usize>(), 20);
    wait_empty(&fixture, &client).await;
}

/// In each generation, a member sends one write and two reads, unless it is the last to arrive.
#[tokio::test]
async fn waiting_member_sends_three_requests_per_generation() {
    let (fixture, counted, proxy, client) = setup_proxied_pair("cyclic-cost").await;
    let barrier = barrier(&fixture, &client, 2);
    let mut last = join(&barrier).await;
    // A join that reads from a lagging server has to queue, and cleans up in the background.
    counted.sync("/").await.unwrap();
    let mut first = join(&self::barrier(&fixture, &counted, 2)).await;
    stable_request_count(&counted, &proxy).await;
    for _ in 0..3 {
        let before = proxy.requests().len();
        let waiting = spawn_wait(first);
        wait_watches(&fixture, 1).await;
        assert!(ok(last.wait()).await.is_leader);
        let (member, passed) = ok(waiting).await;
        assert!(!passed.unwrap().is_leader);
        first = member;
        let mut requests = proxy.requests().split_off(before);
        requests.retain(|op| *op != OpCode::PING);
        let expected = [OpCode::MULTI, OpCode::GET_DATA, OpCode::MULTI_READ];
        assert_eq!(requests, expected);
    }
}

/// When a member's session expires, the other members wait for a replacement. The expired member
/// cannot take part again.
#[tokio::test]
async fn member_is_replaced_after_its_session_expires() {
    let (fixture, client, victim_client) = setup_pair("cyclic-replaced").await;
    let barrier = barrier(&fixture, &client, 3);
    let victim = join(&self::barrier(&fixture, &victim_client, 3)).await;
    let index = victim.index();
    let (first, second) = (join(&barrier).await, join(&barrier).await);
    assert_times_out(barrier.join_timeout(SHORT_TIMEOUT)).await;
    let spare = tokio::spawn({
        let barrier = barrier.clone();
        async move { barrier.join().await.unwrap() }
    });
    let (first, victim) = (spawn_wait(first), spawn_wait(victim));
    wait_arrivals(&barrier, 2).await;
    fixture.kill_session(&victim_client).await;
    let (dead, lost) = ok(victim).await;
    assert!(lost.unwrap_err().is_lost());
    let mut spare = ok(spare).await;
    assert_eq!((spare.index(), spare.generation()), (index, 0));
    let second = spawn_wait(second);
    wait_arrivals(&barrier, 2).await;
    assert!(!first.is_finished() && !second.is_finished());
    ok(spare.wait()).await;
    for waiting in [first, second] {
        drop(assert_passes(waiting, 0).await);
    }
    let (_, lost) = ok(spawn_wait(dead)).await;
    assert!(lost.unwrap_err().is_lost());
    drop(spare);
    wait_empty(&fixture, &client).await;
}

/// When the barrier breaks, `wait` must fail with `BarrierError::Broken` for members that are
/// already waiting and for those that arrive later. The next generation starts once a replacement
/// member joins.
#[tokio::test]
async fn all_members_fail_if_one_is_lost_and_break_on_loss_is_set() {
    let (fixture, client, victim_client) = setup_pair("cyclic-broken").await;
    let barrier = |client: &Client| {
        let barrier = CyclicBarrier::builder(client, &fixture.path, 3);
        barrier.break_on_loss().build().unwrap()
    };
    let (barrier, victim_barrier) = (barrier(&client), barrier(&victim_client));
    let assert_broken = |error: Error| assert_kind!(error, Barrier(Broken { generation: 1 }));
    let first = spawn_wait(join(&barrier).await);
    wait_arrivals(&barrier, 1).await;
    // A member that leaves before the barrier has ever been full does not break it.
    join(&barrier).await.leave().await.unwrap();
    let second = spawn_wait(join(&barrier).await);
    let victim = spawn_wait(join(&victim_barrier).await);
    let first = assert_passes(first, 0).await;
    let mut second = assert_passes(second, 0).await;
    let _victim = ok(victim).await;

    let first = spawn_wait(first);
    wait_arrivals(&barrier, 1).await;
    fixture.kill_session(&victim_client).await;
    let (mut first, broken) = ok(first).await;
    assert_broken(broken.unwrap_err());
    assert_broken(fails(second.wait()).await);
    assert_times_out(first.wait_timeout(SHORT_TIMEOUT)).await;
    let third = spawn_wait(join(&barrier).await);
    let (first, second) = (spawn_wait(first), spawn_wait(second));
    for waiting in [first, second, third] {
        drop(assert_passes(waiting, 2).await);
    }
    wait_empty(&fixture, &client).await;
}

#[tokio::test]
async fn invalid_or_mismatched_config_is_rejected() {
    let (fixture, client) = setup("cyclic-terms").await;
    let error = CyclicBarrier::new(&client, &fixture.path, 0).unwrap_err();
    assert_kind!(error, InvalidArgument(_));
    let member = join(&barrier(&fixture, &client, 2)).await;
    let other_size = barrier(&fixture, &client, 3);
    let other_policy = CyclicBarrier::builder(&client, &fixture.path, 2).break_on_loss();
    for other in [&other_size, &other_policy.build().unwrap()] {
        let error = fails(other.join()).await;
        assert_kind!(error, Barrier(ConfigMismatch { members: 2, .. }));
    }
    // The old configuration no longer applies once all members have left.
    member.leave().await.unwrap();
    join(&other_size).await.leave().await.unwrap();
    wait_empty(&fixture, &client).await;
    client.set_data(&fixture.path, "mine").await.unwrap();
    assert_kind!(fails(other_size.join()).await, NodeKindConflict { .. });
}

/// `wait` must fail if the barrier node's data has been overwritten. Otherwise the member would
/// wait forever for the next generation.
#[tokio::test]
async fn wait_fails_when_barrier_node_is_overwritten() {
    let (fixture, client) = setup("cyclic-overwritten").await;
    let mut member = join(&barrier(&fixture, &client, 1)).await;
    assert_eq!(ok(member.wait()).await.generation, 0);
    client.set_data(&fixture.path, "").await.unwrap();
    assert_kind!(fails(member.wait()).await, NodeKindConflict { .. });
}

#[tokio::test]
async fn participant_list_shows_which_member_has_not_arrived() {
    let (fixture, client) = setup("cyclic-participants").await;
    let barrier = barrier(&fixture, &client, 2);
    assert!(barrier.participants().await.unwrap().is_empty());
    let (mut first, second) = (join(&barrier).await, join(&barrier).await);
    let second = spawn_wait(second);
    wait_arrivals(&barrier, 1).await;
    let participants = barrier.participants().await.unwrap();
    let is_holder: Vec<_> = participants.iter().map(Participant::is_holder).collect();
    assert_eq!(is_holder, [true, false]);
    let awaited = participants[1].waits_for.as_ref();
    assert_eq!(awaited, Some(&participants[0].path));
    ok(first.wait()).await;
    ok(second).await.1.unwrap();
}

#[tokio::test]
async fn join_and_wait_are_rolled_back_when_cancelled() {
    let (fixture, client) = setup("cyclic-dropped").await;
    let barrier = barrier(&fixture, &client, 2);
    join(&barrier).await.leave().await.unwrap();
    for point in drop_points(8) {
        drop(with_timeout(drop_at(barrier.join(), point)).await);
        wait_empty(&fixture, &client).await;
    }
    let (mut first, mut second) = (join(&barrier).await, join(&barrier).await);
    for point in drop_points(8) {
        // If the future blocks on the other member before reaching `point`, the timeout drops it.
        let passed = tokio::time::timeout(SHORT_TIMEOUT, drop_at(first.wait(), point)).await;
        assert!(!matches!(passed, Ok(Some(_))));
        wait_arrivals(&barrier, 0).await;
        assert_times_out(second.wait_timeout(SHORT_TIMEOUT)).await;
    }
    let second = spawn_wait(second);
    assert_eq!(ok(first.wait()).await.generation, 0);
    let mut second = ok(second).await.0;
    // Cancel the last member's `wait` at every await point. Either both members pass or neither
    // does.
    for (point, generation) in drop_points(12).zip(1..) {
        let waiting = spawn_wait(second);
        wait_arrivals(&barrier, 1).await;
        drop(tokio::time::timeout(SHORT_TIMEOUT, drop_at(first.wait(), point)).await);
        if first.generation() == generation {
            assert_eq!(ok(first.wait()).await.generation, generation);
        }
        second = assert_passes(waiting, generation).await;
    }
    drop((first, second));
    wait_empty(&fixture, &client).await;
}

/// A member cancels `wait`, but the barrier opens before the cancellation reaches the server. The
/// member's next `wait` must immediately return the generation that it missed, so that it stays in
/// step with the others.
#[tokio::test]
async fn wait_after_cancellation_returns_missed_generation() {
    let (fixture, slow, proxy, client) = setup_proxied_pair("cyclic-behind").await;
    let barrier = barrier(&fixture, &client, 2);
    let mut member = join(&barrier).await;
    let mut slow_member = join(&self::barrier(&fixture, &slow, 2)).await;
    let (cancel_tx, cancel_rx) = oneshot::channel();
    let waiting = tokio::spawn(async move {
        tokio::select! {
            passed = slow_member.wait() => panic!("wait returned {passed:?} before the other \
                member arrived"),
            signal = cancel_rx => signal.unwrap(),
        }
        slow_member
    });
    wait_arrivals(&barrier, 1).await;
    proxy.stall(Direction::ToServer, true);
    proxy.stall(Direction::ToClient, true);
    cancel_tx.send(()).unwrap();
    let mut slow_member = ok(waiting).await;
    ok(member.wait()).await;
    proxy.heal();
    assert_eq!(ok(slow_member.wait()).await.generation, 0);
    let waiting = spawn_wait(slow_member);
    wait_arrivals(&barrier, 1).await;
    assert!(!waiting.is_finished());
    assert_eq!(ok(member.wait()).await.generation, 1);
    ok(waiting).await.1.unwrap();
}

/// Drops the connection at each request sent by the last arriving member. Each request is tested
/// twice: once before it reaches the server, and once after.
#[tokio::test]
async fn barrier_survives_connection_loss_at_each_request() {
    let (fixture, flaky_client, proxy, client) = setup_proxied_pair("cyclic-lost").await;
    let flaky_barrier = barrier(&fixture, &flaky_client, 2);
    let barrier = barrier(&fixture, &client, 2);
    let mut steady = join(&barrier).await;
    let mut generation = 0;
    let multis = (1..=3).map(|nth| (OpCode::MULTI, nth));
    let reads = (1..=2).map(|nth| (OpCode::GET_DATA, nth));
    let multi_reads = (1..=3).map(|nth| (OpCode::MULTI_READ, nth));
    let requests = multis.chain(reads).chain(multi_reads);
    for fate in FATES {
        for (op, nth) in requests.clone() {
            proxy.disconnect_at_request(op, nth, fate);
            let mut member = join(&flaky_barrier).await;
            let waiting = spawn_wait(steady);
            wait_arrivals(&barrier, 1).await;
            let last = ok(member.wait()).await;
            let (returned, passed) = ok(waiting).await;
            steady = returned;
            let passed = passed.unwrap();
            assert_eq!(last.generation, generation);
            assert_eq!(passed.generation, generation);
            assert!(last.is_leader != passed.is_leader, "{op:?} {nth} {fate:?}");
            generation += 1;
            ok(member.leave()).await;
            proxy.heal();
        }
    }
    drop(steady);
    wait_empty(&fixture, &client).await;
}
