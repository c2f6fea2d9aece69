//! Tests that `DistributedBarrier` and `DistributedDoubleBarrier` neither open early nor block
//! forever.

use std::time::Duration;

use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::Direction;
use tests::recipe_fixture::{RecipeFixture, wait_state};
use tests::recipe_support::barriers::{double_barrier, enter, leave, spawn_enter};
use tests::recipe_support::{
    anyone, assert_kind, assert_message, assert_times_out, create, fails, ok, setup, setup_pair,
    setup_proxied_pair, wait_for, wait_request, wait_watches,
};
use zk_client::{Client, CreateMode, OpCode, Perms};
use zk_recipes::inspect::Participant;
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier, InterProcessMutex};

const SHORT_WAIT: Duration = Duration::from_millis(50);

#[tokio::test]
async fn set_refuses_the_container_of_another_recipe() {
    let (fixture, client) = setup("barrier-container").await;
    let mutex = InterProcessMutex::new(&client, format!("{}/lock", fixture.path)).unwrap();
    let _guard = ok(mutex.acquire()).await;
    let barrier = DistributedBarrier::new(&client, &fixture.path).unwrap();
    let error = fails(barrier.set()).await;
    assert_kind!(error, NodeKindConflict { .. });
    assert!(!error.to_string().contains("delete the node"), "{error}");
}

#[tokio::test]
async fn wait_fails_while_chroot_is_missing() {
    let fixture = RecipeFixture::real("barrier-chroot").await;
    let admin = fixture.client().await;
    let hosts = format!("{}{}", fixture.server.addr(), fixture.path);
    let client = Client::builder(hosts).unwrap().start().unwrap();
    // A namespace may be missing, because recipes create it on demand.
    let client = client.with_namespace("/namespace").unwrap();
    let barrier = DistributedBarrier::new(&client, "/gate").unwrap();
    let assert_fails = async || {
        for error in [
            fails(barrier.wait()).await,
            fails(barrier.wait_timeout(Duration::ZERO)).await,
        ] {
            assert_message(&error, &format!("chroot {} does not exist", fixture.path));
        }
    };
    assert_fails().await;
    create(&admin, &fixture.path, "").await;
    ok(barrier.wait()).await;
    ok(admin.delete(&fixture.path)).await;
    assert_fails().await;
}

#[tokio::test]
async fn barrier_blocks_until_removed() {
    let (fixture, client, other) = setup_pair("barrier-single").await;
    let barrier = DistributedBarrier::new(&client, &fixture.path).unwrap();
    ok(barrier.wait()).await;
    barrier.remove().await.unwrap();
    barrier.set().await.unwrap();
    barrier.set().await.unwrap();
    for timeout in [Duration::ZERO, SHORT_WAIT] {
        assert_times_out(barrier.wait_timeout(timeout)).await;
    }
    other.sync(&fixture.path).await.unwrap();
    let theirs = DistributedBarrier::new(&other, &fixture.path).unwrap();
    let waiting = tokio::spawn(async move { theirs.wait().await });
    wait_watches(&fixture, 1).await;
    fixture.kill_session(&other).await;
    assert!(!waiting.is_finished());
    barrier.remove().await.unwrap();
    ok(waiting).await.unwrap();
    barrier.wait_timeout(Duration::ZERO).await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn members_enter_and_leave_together_repeatedly() {
    let (fixture, client) = setup("barrier-together").await;
    let barrier = double_barrier(&fixture.path, &client, 5);
    for _ in 0..10 {
        let mut inside = enter(&barrier, 4 + 1).await;
        let last = inside.pop().unwrap();
        let leaving = tokio::spawn(leave(inside));
        let has_shrunk = async || fixture.children(&client).await.len() < 6;
        wait_for("some have left", has_shrunk).await;
        assert!(!leaving.is_finished());
        ok(last.leave()).await;
        ok(leaving).await;
    }
    fixture.wait_clean(&client).await;
}

/// A waiter that reconnects must not count as an additional member.
#[tokio::test]
async fn enter_blocks_until_all_members_arrive() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("barrier-early").await;
    let barrier = double_barrier(&fixture.path, &client, 3);
    let waiting = tokio::spawn({
        let barrier = barrier.clone();
        async move { enter(&barrier, 2).await }
    });
    fixture.wait_children(&observer, 2).await;
    proxy.disconnect_all();
    wait_state(&client, |state| state.is_connected()).await;
    let late = double_barrier(&fixture.path, &observer, 3);
    fixture.wait_children(&observer, 2).await;
    assert!(!waiting.is_finished());
    let mut inside = enter(&late, 1).await;
    inside.extend(ok(waiting).await);
    leave(inside).await;
    fixture.wait_clean(&observer).await;
}

#[tokio::test]
async fn enter_fails_if_session_expires_after_member_has_arrived() {
    let (fixture, client, observer) = setup_pair("barrier-expired").await;
    let barrier = double_barrier(&fixture.path, &client, 2);
    let waiting = tokio::spawn(async move { barrier.enter().await });
    fixture.wait_children(&observer, 1).await;
    fixture.kill_session(&client).await;
    assert_kind!(ok(waiting).await.unwrap_err(), Lost(_));
    fixture.wait_clean(&observer).await;
}

/// The creation of the `ready` node must be enough to let a member enter. A slow member cannot rely
/// on counting the children, because the other members may already have left.
#[tokio::test]
async fn fs_r21_slow_member_enters_after_others_have_left() {
    let (fixture, slow, proxy, client) = setup_proxied_pair("barrier-late").await;
    let barrier = double_barrier(&fixture.path, &client, 2);
    let late = double_barrier(&fixture.path, &slow, 2);
    let entering = tokio::spawn(async move { late.enter().await });
    let has_counted = async || proxy.request_count(OpCode::EXISTS) == 2;
    wait_for("the slow member counts the children", has_counted).await;
    proxy.stall(Direction::ToClient, true);
    let first = enter(&barrier, 1).await;
    // Imitate a kazoo member: leave without waiting, and delete `ready`.
    drop(first);
    fixture.wait_children(&client, 2).await;
    ok(client.delete(format!("{}/ready", fixture.path))).await;
    proxy.stall(Direction::ToClient, false);
    let inside = ok(entering).await.unwrap();
    ok(inside.leave()).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn fs_r13_members_can_leave_after_another_members_session_expires() {
    let (fixture, client, doomed) = setup_pair("barrier-dies").await;
    let entering = spawn_enter(&double_barrier(&fixture.path, &doomed, 3));
    let inside = enter(&double_barrier(&fixture.path, &client, 3), 2).await;
    let dead = ok(entering).await;
    let leaving = tokio::spawn(leave(inside));
    fixture.kill_session(&doomed).await;
    ok(leaving).await;
    assert!(fails(dead.leave()).await.is_lost());
    fixture.wait_clean(&client).await;
}

/// Simulates a crash of all members while they are inside the barrier, which leaves a stale `ready`
/// node behind.
#[tokio::test]
async fn stale_ready_node_does_not_open_barrier() {
    let (fixture, client) = setup("barrier-stale").await;
    let ready = client.create(format!("{}/ready", fixture.path), "");
    ready.with_container_parents().await.unwrap();
    let barrier = double_barrier(&fixture.path, &client, 2);
    assert_times_out(barrier.enter_timeout(SHORT_WAIT)).await;
    fixture.wait_clean(&client).await;
    // While any member is inside, a late arrival enters immediately.
    let inside = enter(&barrier, 2).await;
    let late = ok(barrier.enter_timeout(SHORT_WAIT)).await;
    drop(inside);
    ok(late.leave()).await;
    fixture.wait_clean(&client).await;
}

/// New members can enter while any member is inside, even after all the original members have left.
#[tokio::test]
async fn late_member_keeps_barrier_open() {
    let (fixture, client) = setup("barrier-open").await;
    let barrier = double_barrier(&fixture.path, &client, 3);
    let mut inside = enter(&barrier, 3).await;
    let last = inside.pop().unwrap();
    let leaving = tokio::spawn(leave(inside));
    let has_shrunk = async || fixture.children(&client).await.len() < 4;
    wait_for("one member has left", has_shrunk).await;
    let late = ok(barrier.enter()).await;
    drop(last);
    ok(leaving).await;
    let later = ok(barrier.enter()).await;
    leave([late, later]).await;
    assert_times_out(barrier.enter_timeout(SHORT_WAIT)).await;
    fixture.wait_clean(&client).await;
}

/// Regression test for CURATOR-318. Members must agree on whether the barrier opened.
///
/// Member A times out and tries to delete its node. Before the delete reaches the server, member B
/// counts that node and opens the barrier. A must then enter as well.
#[tokio::test]
async fn curator_318_timed_out_member_enters_if_it_was_already_counted() {
    let (fixture, impatient, proxy, client) = setup_proxied_pair("barrier-agree").await;
    let barrier = double_barrier(&fixture.path, &client, 2);
    let impatient = double_barrier(&fixture.path, &impatient, 2);
    proxy.stall_at_request(&[OpCode::DELETE]);
    let entering = tokio::spawn(async move { impatient.enter_timeout(SHORT_WAIT).await });
    wait_request(&proxy, 0, &[OpCode::DELETE]).await;
    let first = ok(barrier.enter()).await;
    proxy.stall(Direction::ToServer, false);
    // The member was counted before its node was deleted, so it must enter.
    let second = ok(entering).await.unwrap();
    leave([first, second]).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn member_is_removed_even_if_leave_times_out() {
    let (fixture, client) = setup("barrier-leave").await;
    let barrier = double_barrier(&fixture.path, &client, 3);
    let mut inside = enter(&barrier, 3).await;
    for _ in 0..2 {
        let first = inside.remove(0);
        assert_times_out(first.leave_timeout(SHORT_WAIT)).await;
    }
    // The other two have left, so the last member does not have to wait.
    let last = inside.pop().unwrap();
    ok(last.leave_timeout(Duration::ZERO)).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn participants_report_which_members_have_entered() {
    let (fixture, client) = setup("barrier-participants").await;
    let barrier = double_barrier(&fixture.path, &client, 2);
    let error = DistributedDoubleBarrier::new(&client, &fixture.path, 0).unwrap_err();
    assert_kind!(error, InvalidArgument(_));
    let holder_flags = async || {
        let participants = barrier.participants().await.unwrap();
        let data = client.default_data();
        assert!(participants.iter().all(|member| member.data == data));
        Vec::from_iter(participants.iter().map(Participant::is_holder))
    };
    assert_eq!(holder_flags().await, [true; 0]);
    let first = spawn_enter(&barrier);
    fixture.wait_children(&client, 1).await;
    assert_eq!(holder_flags().await, [false]);
    let mut inside = enter(&barrier, 1).await;
    inside.push(ok(first).await);
    assert_eq!(holder_flags().await, [true, true]);
    leave(inside).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn curator_80_enter_cancelled_at_any_await_point_leaks_nothing() {
    let (fixture, client) = setup("barrier-dropped").await;
    let barrier = double_barrier(&fixture.path, &client, 2);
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
    ok(node.mode(CreateMode::Ephemeral).with_container_parents()).await;
    for point in drop_points(12) {
        // Both members are present, so `enter` may complete before it is dropped.
        drop(tokio::time::timeout(SHORT_WAIT, drop_at(barrier.enter(), point)).await);
        let is_expected = |name: &String| name == waiter_name || name == "ready";
        let is_clean = async || fixture.children(&client).await.iter().all(is_expected);
        wait_for("the canceled member's node is deleted", is_clean).await;
        let ready = client.delete(format!("{}/ready", fixture.path));
        ready.quietly().await.unwrap();
    }
}

/// A member's ACL hides its node from the others. It still counts, and they still wait for it.
#[tokio::test]
async fn unreadable_nodes_do_not_affect_other_members() {
    let (fixture, client) = setup("barrier-unreadable").await;
    let barrier = double_barrier(&fixture.path, &client, 3);
    create(&client, &fixture.path, "").await;
    let hidden = format!("{}/00000000-0000-0000-0000-000000000000", fixture.path);
    let stray = format!("{}/README", fixture.path);
    for path in [&hidden, &stray] {
        ok(client.create(path, "").acl([anyone(Perms::ADMIN)])).await;
    }
    assert_times_out(barrier.enter_timeout(Duration::ZERO)).await;
    let inside = enter(&barrier, 2).await;
    assert_eq!(barrier.participants().await.unwrap().len(), 2);
    let leaving = tokio::spawn(leave(inside));
    fixture.wait_children(&client, 3).await;
    assert!(!leaving.is_finished());
    client.delete(&hidden).await.unwrap();
    ok(leaving).await;
    client.delete(&stray).await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn round_stays_open_while_only_unreadable_members_have_entered() {
    let (fixture, client) = setup("barrier-hidden-entered").await;
    let barrier = double_barrier(&fixture.path, &client, 1);
    let _first = enter(&barrier, 1).await;
    let member = barrier.participants().await.unwrap().remove(0).path;

    ok(client.set_acl(&member, [anyone(Perms::ADMIN)])).await;
    let ready = format!("{}/ready", fixture.path);
    let opened = client.exists(&ready).await.unwrap().unwrap().czxid;

    let _second = enter(&barrier, 1).await;
    assert_eq!(client.exists(&ready).await.unwrap().unwrap().czxid, opened);
}
