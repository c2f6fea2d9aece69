//! Tests that `DistributedBarrier` and `DistributedDoubleBarrier` neither open early nor block
//! forever.

use std::time::Duration;

use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::Direction;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, wait_state};
use tokio::task::JoinSet;
use zk_client::{Acl, Client, CreateMode, Id, OpCode, Perms};
use zk_recipes::{
    DistributedBarrier, DistributedDoubleBarrier, DoubleBarrierGuard, ErrorKind, Participant,
};

const SHORT_WAIT: Duration = Duration::from_millis(50);

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("barrier-{test}")).await
}

fn double_barrier(
    fixture: &RecipeFixture,
    client: &Client,
    members: u32,
) -> DistributedDoubleBarrier {
    DistributedDoubleBarrier::new(client, &fixture.path, members).unwrap()
}

/// Spawns `members` tasks that enter the barrier concurrently, and returns their guards.
async fn enter(barrier: &DistributedDoubleBarrier, members: usize) -> Vec<DoubleBarrierGuard> {
    let mut entering = JoinSet::new();
    for _ in 0..members {
        let barrier = barrier.clone();
        entering.spawn(async move { barrier.enter().await.unwrap() });
    }
    with_timeout(entering.join_all()).await
}

async fn leave(inside: Vec<DoubleBarrierGuard>) {
    let mut leaving = JoinSet::new();
    for member in inside {
        leaving.spawn(async move { member.leave().await.unwrap() });
    }
    with_timeout(leaving.join_all()).await;
}

#[tokio::test]
async fn barrier_blocks_until_removed() {
    let fixture = fixture("single").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let barrier = DistributedBarrier::new(&client, &fixture.path).unwrap();
    with_timeout(barrier.wait()).await.unwrap();
    barrier.remove().await.unwrap();
    barrier.set().await.unwrap();
    barrier.set().await.unwrap();
    for timeout in [Duration::ZERO, SHORT_WAIT] {
        assert!(
            with_timeout(barrier.wait_timeout(timeout))
                .await
                .unwrap_err()
                .is_timed_out()
        );
    }
    let waiting = tokio::spawn({
        let barrier = DistributedBarrier::new(&other, &fixture.path).unwrap();
        async move { barrier.wait().await }
    });
    eventually("a watch", WAIT_TIMEOUT, async || {
        (fixture.watches().await == 1).then_some(())
    })
    .await;
    fixture.kill_session(&other).await;
    assert!(!waiting.is_finished());
    barrier.remove().await.unwrap();
    with_timeout(waiting).await.unwrap().unwrap();
    barrier.wait_timeout(Duration::ZERO).await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn members_enter_and_leave_together_repeatedly() {
    let fixture = fixture("together").await;
    let client = fixture.client().await;
    let barrier = double_barrier(&fixture, &client, 5);
    for _ in 0..10 {
        let mut inside = enter(&barrier, 4 + 1).await;
        let last = inside.pop().unwrap();
        let leaving = tokio::spawn(leave(inside));
        eventually("some have left", WAIT_TIMEOUT, async || {
            (fixture.children(&client).await.len() < 6).then_some(())
        })
        .await;
        assert!(!leaving.is_finished());
        with_timeout(last.leave()).await.unwrap();
        with_timeout(leaving).await.unwrap();
    }
    fixture.wait_clean(&client).await;
}

/// A waiter that reconnects or starts a new session must not count as an additional member.
#[tokio::test]
async fn enter_blocks_until_all_members_arrive() {
    let fixture = fixture("early").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let barrier = double_barrier(&fixture, &client, 3);
    let waiting = tokio::spawn({
        let barrier = barrier.clone();
        async move { enter(&barrier, 2).await }
    });
    fixture.wait_children(&observer, 2).await;
    proxy.disconnect_all();
    wait_state(&client, |state| state.is_connected()).await;
    let late = double_barrier(&fixture, &observer, 3);
    fixture.kill_session(&client).await;
    fixture.wait_children(&observer, 2).await;
    assert!(!waiting.is_finished());
    let mut inside = enter(&late, 1).await;
    inside.extend(with_timeout(waiting).await.unwrap());
    leave(inside).await;
    fixture.wait_clean(&observer).await;
}

/// The creation of the `ready` node must be enough to let a member enter. A slow member cannot rely
/// on counting the children, because the other members may already have left.
#[tokio::test]
async fn fs_r21_slow_member_enters_after_others_have_left() {
    let fixture = fixture("late").await;
    let (client, (slow, proxy)) = (fixture.client().await, fixture.proxied(LONG_SESSION).await);
    let (barrier, late) = (
        double_barrier(&fixture, &client, 2),
        double_barrier(&fixture, &slow, 2),
    );
    let entering = tokio::spawn(async move { late.enter().await });
    eventually(
        "the slow member counts the children",
        WAIT_TIMEOUT,
        async || {
            let requests = proxy.requests();
            let reads = requests.iter().filter(|op| **op == OpCode::EXISTS);
            (reads.count() == 2).then_some(())
        },
    )
    .await;
    proxy.stall(Direction::ToClient, true);
    let first = enter(&barrier, 1).await;
    // Imitate a kazoo member: leave without waiting, and delete `ready`.
    drop(first);
    fixture.wait_children(&client, 2).await;
    client
        .delete(format!("{}/ready", fixture.path))
        .await
        .unwrap();
    proxy.stall(Direction::ToClient, false);
    let inside = with_timeout(entering).await.unwrap().unwrap();
    with_timeout(inside.leave()).await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn fs_r13_members_can_leave_after_another_members_session_expires() {
    let fixture = fixture("dies").await;
    let (client, doomed) = (fixture.client().await, fixture.client().await);
    let entering = tokio::spawn({
        let barrier = double_barrier(&fixture, &doomed, 3);
        async move { barrier.enter().await.unwrap() }
    });
    let inside = enter(&double_barrier(&fixture, &client, 3), 2).await;
    let dead = with_timeout(entering).await.unwrap();
    let leaving = tokio::spawn(leave(inside));
    fixture.kill_session(&doomed).await;
    with_timeout(leaving).await.unwrap();
    assert!(with_timeout(dead.leave()).await.unwrap_err().is_lost());
    fixture.wait_clean(&client).await;
}

/// Simulates a crash of all members while they are inside the barrier, which leaves a stale `ready`
/// node behind.
#[tokio::test]
async fn stale_ready_node_does_not_open_barrier() {
    let fixture = fixture("stale").await;
    let client = fixture.client().await;
    let ready = client.create(format!("{}/ready", fixture.path), "");
    ready.with_container_parents().await.unwrap();
    let barrier = double_barrier(&fixture, &client, 2);
    assert!(
        with_timeout(barrier.enter_timeout(SHORT_WAIT))
            .await
            .unwrap_err()
            .is_timed_out()
    );
    fixture.wait_clean(&client).await;
    // While any member is inside, a late arrival enters immediately.
    let inside = enter(&barrier, 2).await;
    let late = with_timeout(barrier.enter_timeout(SHORT_WAIT))
        .await
        .unwrap();
    drop(inside);
    with_timeout(late.leave()).await.unwrap();
    fixture.wait_clean(&client).await;
}

/// New members can enter while any member is inside, even after all the original members have left.
#[tokio::test]
async fn late_member_keeps_barrier_open() {
    let fixture = fixture("open").await;
    let client = fixture.client().await;
    let barrier = double_barrier(&fixture, &client, 3);
    let mut inside = enter(&barrier, 3).await;
    let last = inside.pop().unwrap();
    let leaving = tokio::spawn(leave(inside));
    eventually("one member has left", WAIT_TIMEOUT, async || {
        (fixture.children(&client).await.len() < 4).then_some(())
    })
    .await;
    let late = with_timeout(barrier.enter()).await.unwrap();
    drop(last);
    with_timeout(leaving).await.unwrap();
    let later = with_timeout(barrier.enter()).await.unwrap();
    leave(vec![late, later]).await;
    let alone = with_timeout(barrier.enter_timeout(SHORT_WAIT)).await;
    assert!(alone.unwrap_err().is_timed_out());
    fixture.wait_clean(&client).await;
}

/// Regression test for CURATOR-318. Members must agree on whether the barrier opened.
///
/// Member A times out and tries to delete its node. Before the delete reaches the server, member B
/// counts that node and opens the barrier. A must then enter as well.
#[tokio::test]
async fn curator_318_timed_out_member_enters_if_it_was_already_counted() {
    let fixture = fixture("agree").await;
    let (client, (impatient, proxy)) =
        (fixture.client().await, fixture.proxied(LONG_SESSION).await);
    let (barrier, impatient) = (
        double_barrier(&fixture, &client, 2),
        double_barrier(&fixture, &impatient, 2),
    );
    proxy.stall_at_request(&[OpCode::DELETE]);
    let entering = tokio::spawn(async move { impatient.enter_timeout(SHORT_WAIT).await });
    eventually("the impatient member times out", WAIT_TIMEOUT, async || {
        proxy.requests().contains(&OpCode::DELETE).then_some(())
    })
    .await;
    let first = with_timeout(barrier.enter()).await.unwrap();
    proxy.stall(Direction::ToServer, false);
    let second = with_timeout(entering)
        .await
        .unwrap()
        .expect("a member that was counted before its node was deleted should enter");
    leave(vec![first, second]).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn member_is_removed_even_if_leave_times_out() {
    let fixture = fixture("leave").await;
    let client = fixture.client().await;
    let barrier = double_barrier(&fixture, &client, 3);
    let mut inside = enter(&barrier, 3).await;
    for _ in 0..2 {
        let first = inside.remove(0);
        assert!(
            with_timeout(first.leave_timeout(SHORT_WAIT))
                .await
                .unwrap_err()
                .is_timed_out()
        );
    }
    // The other two have left, so the last member does not have to wait.
    let last = inside.pop().unwrap();
    with_timeout(last.leave_timeout(Duration::ZERO))
        .await
        .unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn participants_report_which_members_have_entered() {
    let fixture = fixture("participants").await;
    let client = fixture.client().await;
    let barrier = double_barrier(&fixture, &client, 2);
    let error = DistributedDoubleBarrier::new(&client, &fixture.path, 0).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::InvalidArgument(_)));
    let holder_flags = async || {
        let participants = barrier.participants().await.unwrap();
        let data = client.default_data();
        assert!(participants.iter().all(|member| member.data == data));
        participants
            .iter()
            .map(Participant::is_holder)
            .collect::<Vec<_>>()
    };
    assert_eq!(holder_flags().await, [true; 0]);
    let first = tokio::spawn({
        let barrier = barrier.clone();
        async move { enter(&barrier, 1).await }
    });
    fixture.wait_children(&client, 1).await;
    assert_eq!(holder_flags().await, [false]);
    let mut inside = enter(&barrier, 1).await;
    inside.extend(with_timeout(first).await.unwrap());
    assert_eq!(holder_flags().await, [true, true]);
    leave(inside).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn curator_80_enter_cancelled_at_any_await_point_leaks_nothing() {
    let fixture = fixture("dropped").await;
    let client = fixture.client().await;
    let barrier = double_barrier(&fixture, &client, 2);
    for point in drop_points(10) {
        // `enter` may block waiting for the second member before it reaches the drop point. The
        // timeout then drops it.
        let entered = tokio::time::timeout(SHORT_WAIT, drop_at(barrier.enter(), point)).await;
        assert!(!matches!(entered, Ok(Some(_))));
        fixture.wait_clean(&client).await;
    }
    // With another member waiting, a canceled `enter` must also remove its node.
    let waiter_name = "870f69b4-1c1e-4d0e-8a4b-0d9f7a3f8e11";
    let node = client.create(format!("{}/{waiter_name}", fixture.path), "");
    node.mode(CreateMode::Ephemeral)
        .with_container_parents()
        .await
        .unwrap();
    for point in drop_points(12) {
        // Both members are present, so `enter` may complete before it is dropped.
        drop(tokio::time::timeout(SHORT_WAIT, drop_at(barrier.enter(), point)).await);
        eventually(
            "the cancelled member's node is deleted",
            WAIT_TIMEOUT,
            async || {
                let names = fixture.children(&client).await;
                names
                    .iter()
                    .all(|name| name == waiter_name || name == "ready")
                    .then_some(())
            },
        )
        .await;
        let ready = client.delete(format!("{}/ready", fixture.path));
        ready.quietly().await.unwrap();
    }
}

/// A member's ACL hides its node from the others. It still counts, and they still wait for it.
#[tokio::test]
async fn unreadable_nodes_do_not_affect_other_members() {
    let fixture = fixture("unreadable").await;
    let client = fixture.client().await;
    let barrier = double_barrier(&fixture, &client, 3);
    client
        .create(&fixture.path, "")
        .with_parents()
        .await
        .unwrap();
    let hidden = format!("{}/00000000-0000-0000-0000-000000000000", fixture.path);
    let stray = format!("{}/README", fixture.path);
    for path in [&hidden, &stray] {
        let acl = Acl {
            perms: Perms::ADMIN,
            id: Id::anyone(),
        };
        client.create(path, "").acl([acl]).await.unwrap();
    }
    let early = with_timeout(barrier.enter_timeout(Duration::ZERO)).await;
    assert!(early.unwrap_err().is_timed_out());
    let inside = enter(&barrier, 2).await;
    assert_eq!(barrier.participants().await.unwrap().len(), 2);
    let leaving = tokio::spawn(leave(inside));
    fixture.wait_children(&client, 3).await;
    assert!(!leaving.is_finished());
    client.delete(&hidden).await.unwrap();
    with_timeout(leaving).await.unwrap();
    client.delete(&stray).await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn round_stays_open_while_only_unreadable_members_have_entered() {
    let fixture = fixture("unreadable-entered").await;
    let client = fixture.client().await;
    let barrier = double_barrier(&fixture, &client, 1);
    let _first = enter(&barrier, 1).await;
    let member = barrier.participants().await.unwrap().remove(0).path;
    let acl = Acl {
        perms: Perms::ADMIN,
        id: Id::anyone(),
    };
    client.set_acl(&member, [acl]).await.unwrap();
    let ready = format!("{}/ready", fixture.path);
    let opened = client.exists(&ready).await.unwrap().unwrap().czxid;

    let _second = enter(&barrier, 1).await;
    assert_eq!(client.exists(&ready).await.unwrap().unwrap().czxid, opened);
}
