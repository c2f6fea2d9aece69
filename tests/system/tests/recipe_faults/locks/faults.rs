//! Fault tests for `InterProcessMutex`: lost replies, dropped or stalled connections, and session
//! expiry.

use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe::assert_node_exists;
use tests::recipe_fixture::{
    LONG_SESSION, RecipeFixture, SHORT_SESSION, participant_paths, wait_state,
};
use tests::recipe_support::locks::{
    acquire_and_release, assert_pending_for, count_op, is_read_only, spawn_acquire, spawn_waiter,
};
use tests::recipe_support::{assert_kind, fails, ok, setup, start_outage, wait_watches};
use tests::server::Connect as _;
use tokio::time::Instant;
use zk_client::{ExpiryPolicy, SessionState};
use zk_proto::OpCode;
use zk_recipes::InterProcessMutex;
use zk_recipes::guard::{LockState, LossReason};

/// The opcode used to create a lock node.
const CREATE: OpCode = OpCode::CREATE2;

/// If the reply to the lock node's create is lost, the mutex must find that node instead of leaving
/// it orphaned (fs C2, R3). Regression test for CURATOR-45 and CURATOR-62.
#[tokio::test]
async fn curator_45_lock_node_is_found_after_lost_create_reply() {
    let (fixture, watcher) = setup("lost-reply").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    // Create the parent nodes up front so that the lock node's create is the first request.
    acquire_and_release(&fixture.mutex(&watcher)).await;
    for _ in 0..5 {
        proxy.drop_next_reply(CREATE, true);
        let guard = ok(fixture.mutex(&client).acquire()).await;
        let name = guard.path().name().unwrap();
        assert_eq!(fixture.children(&watcher).await, [name]);
        assert!(guard.is_held());
        guard.verify().await.unwrap();
        guard.release().await.unwrap();
    }
    fixture.wait_clean(&watcher).await;
}

#[tokio::test]
async fn curator_190_retried_create_adds_protection_prefix_once() {
    let (fixture, watcher) = setup("one-prefix").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    acquire_and_release(&fixture.mutex(&watcher)).await;
    let before = proxy.requests().len();
    for _ in 0..3 {
        proxy.disconnect_at_request(CREATE, 1, RequestFate::Withheld);
    }
    let guard = ok(fixture.mutex(&client).acquire()).await;
    let name = guard.path().name().unwrap();
    assert_eq!(name.matches("_c_").count(), 1, "{name}");
    // The mutex must not delete anything after a failed attempt, because the successful attempt
    // uses the same node name.
    client.sync(&fixture.path).await.unwrap();
    let sent = proxy.requests().split_off(before);
    let count = |op| count_op(&sent, op);
    assert_eq!((count(CREATE), count(OpCode::DELETE)), (4, 0), "{sent:?}");
    assert!(guard.is_held());
    assert_eq!(fixture.children(&watcher).await, [name]);
    guard.release().await.unwrap();
}

/// A canceled `acquire` must delete its node even if the create reply was lost. The session is
/// still alive, so an orphaned node would block the lock indefinitely.
///
/// If the client is also dropped during the disconnect, no task is left to delete the node. The
/// client must still close its session.
#[tokio::test]
async fn curator_45_cancelled_acquire_leaks_no_node_if_create_reply_is_lost() {
    let (fixture, watcher) = setup("abandoned").await;
    for drops_client in [false, true] {
        let (client, proxy) = fixture.proxied(LONG_SESSION).await;
        let mutex = fixture.mutex(&client);
        acquire_and_release(&mutex).await;
        // Cancel the acquire after the server has applied the create but before the reply arrives.
        proxy.stall(Direction::ToClient, true);
        assert_pending_for(200, mutex.acquire()).await;
        fixture.wait_children(&watcher, 1).await;
        let started = Instant::now();
        proxy.disconnect_all();
        if drops_client {
            wait_state(&client, |state| !state.is_connected()).await;
            drop((mutex, client));
        }
        proxy.heal();
        acquire_and_release(&fixture.mutex(&watcher)).await;
        // The lock must be free well before the session timeout.
        assert!(started.elapsed() < LONG_SESSION / 2, "{drops_client}");
        fixture.wait_clean(&watcher).await;
    }
}

#[tokio::test]
async fn lock_is_lost_on_reconnect_if_node_was_deleted_while_disconnected() {
    let (fixture, watcher) = setup("gone-meanwhile").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    start_outage(&client, &proxy).await;
    watcher.delete(guard.path()).await.unwrap();
    assert_eq!(guard.state(), LockState::Suspended);
    proxy.refuse(false);
    assert_eq!(with_timeout(guard.lost()).await, LossReason::NodeDeleted);
    assert!(fails(guard.verify()).await.is_lost());
}

/// While the holder and the waiter are disconnected, another client deletes and recreates their
/// nodes. Neither of them may mistake a recreated node for its own.
#[tokio::test]
async fn recreated_node_with_same_name_is_not_adopted() {
    let (fixture, watcher) = setup("impostor").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let mutex = fixture.mutex(&client);
    let guard = ok(mutex.acquire()).await;
    let other = proxy.client(LONG_SESSION).await;
    let mutex = fixture.mutex(&other);
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(&watcher, 2).await;
    wait_watches(&fixture, 3).await;
    let queue = participant_paths(&fixture.mutex(&watcher)).await;
    start_outage(&client, &proxy).await;
    for path in &queue {
        watcher.delete(path).await.unwrap();
        watcher.create(path, "").await.unwrap();
    }
    proxy.refuse(false);
    assert_eq!(with_timeout(guard.lost()).await, LossReason::NodeDeleted);
    assert!(guard.verify().await.unwrap_err().is_lost());
    // The waiter treats the recreated nodes as other contenders and requeues behind them.
    let queue = eventually("the waiter has requeued", WAIT_TIMEOUT, async || {
        let now = participant_paths(&fixture.mutex(&watcher)).await;
        (now.len() == 3).then_some(now)
    })
    .await;
    drop(guard);
    for path in &queue[..2] {
        let deleted = watcher.delete(path).await;
        deleted.expect("the mutex does not delete nodes that it did not create");
    }
    let next = ok(waiting).await.unwrap();
    assert_eq!(next.path(), queue[2].as_path());
    next.release().await.unwrap();
    fixture.wait_clean(&watcher).await;
}

/// When a handle acquires its own suspended lock, the call must be treated as reentrant. Creating a
/// second node behind the first would deadlock it for the rest of the session.
#[tokio::test]
async fn handle_reenters_suspended_lock_but_not_lost_lock() {
    let (fixture, watcher) = setup("owner-doubt").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let mut lock = fixture.mutex(&client).handle();
    let mut outer = ok(lock.acquire()).await;
    let watched = outer.guard().clone();
    start_outage(&client, &proxy).await;
    let mut inner = ok(outer.acquire()).await;
    assert_eq!(inner.guard().path(), watched.path());
    assert_eq!(watched.state(), LockState::Suspended);
    proxy.refuse(false);
    ok(watched.verify()).await;
    // A new node would hide the loss from code that expects to hold the lock without a gap.
    watcher.delete(watched.path()).await.unwrap();
    with_timeout(watched.lost()).await;
    assert!(inner.acquire().await.unwrap_err().is_lost());
    assert!(inner.release().await.unwrap_err().is_lost());
    assert!(outer.acquire().await.unwrap_err().is_lost());
    assert!(outer.release().await.unwrap_err().is_lost());
    let held = ok(lock.acquire()).await;
    held.release().await.unwrap();
    fixture.wait_clean(&watcher).await;
}

/// A read-only server cannot confirm that the lock is still held. It is partitioned from the
/// quorum, so its copy of the lock node may be stale.
#[tokio::test]
async fn lock_stays_suspended_on_read_only_server() {
    let fixture = RecipeFixture::new("read-only").await;
    let proxy = fixture.server.proxy();
    let builder = proxy.builder(LONG_SESSION).allow_read_only();
    let client = builder.connect().await.unwrap();
    let guard = ok(fixture.mutex(&client).acquire()).await;
    proxy.emulate_read_only(true);
    proxy.disconnect_all();
    wait_state(&client, is_read_only).await;
    assert_eq!(guard.state(), LockState::Suspended);
    // The lock must stay suspended even though the node still exists on the read-only server.
    assert_pending_for(300, guard.verify()).await;
    assert_eq!(guard.state(), LockState::Suspended);
    let mut states = guard.state_changes();
    assert_eq!(states.next().await, Some(LockState::Suspended));
    proxy.emulate_read_only(false);
    proxy.disconnect_all();
    ok(guard.verify()).await;
    assert!(guard.is_held());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn curator_604_first_contender_requeues_if_session_expires_before_create_reply() {
    let fixture = RecipeFixture::new("expired-in-front").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let watcher = fixture.client().await;
    acquire_and_release(&fixture.mutex(&watcher)).await;
    let mutex = fixture.mutex(&client);
    // The node is created and first in the queue, but the session is killed before any reply
    // confirms it.
    proxy.stall(Direction::ToClient, true);
    let acquiring = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(&watcher, 1).await;
    let old = fixture.children(&watcher).await;
    fixture.kill_session(&client).await;
    fixture.wait_children(&watcher, 0).await;
    proxy.disconnect_all();
    proxy.heal();
    let guard = ok(acquiring).await.unwrap();
    assert_ne!(guard.path().name(), Some(old[0].as_str()));
    assert_eq!(guard.session_id(), client.session_id());
    assert_node_exists(&watcher, &guard.watcher()).await;
    guard.release().await.unwrap();
}

/// The client has expired its session locally and opened a new one, but the server still has the
/// old session's node at the head of the queue. That node no longer belongs to the client. Also
/// covers CURATOR-498 and fs C3.
#[tokio::test]
async fn curator_604_node_from_previous_session_does_not_grant_lock() {
    let (fixture, watcher) = setup("last-session").await;
    // Use a longer session timeout. The test needs time to inspect the old node between the client
    // expiring the session and the server expiring it.
    let (client, proxy) = fixture.proxied(SHORT_SESSION * 3).await;
    acquire_and_release(&fixture.mutex(&watcher)).await;
    let mutex = fixture.mutex(&client);
    // Deliver the create reply but drop the getChildren reply. After the stall below, the client
    // receives nothing, but its reconnect attempts keep the session alive on the server.
    proxy.drop_next_reply(OpCode::GET_CHILDREN2, false);
    let acquiring = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(&watcher, 1).await;
    let old = client.session_id();
    // A ping shows that the client is idle, so the create's reply has arrived.
    eventually("the client sends a ping", WAIT_TIMEOUT, async || {
        let requests = proxy.requests();
        let mut ops = requests.iter();
        let list = ops.rposition(|op| *op == OpCode::GET_CHILDREN2)?;
        requests[list..].contains(&OpCode::PING).then_some(())
    })
    .await;
    proxy.stall(Direction::ToClient, true);
    wait_state(&client, |state| matches!(state, SessionState::Lost { .. })).await;
    let left = fixture.children(&watcher).await;
    assert_eq!(left.len(), 1, "the old session must still exist");
    proxy.heal();
    let guard = ok(acquiring).await.unwrap();
    assert_ne!(guard.session_id(), old);
    assert_eq!(guard.session_id(), client.session_id());
    assert_node_exists(&watcher, &guard.watcher()).await;
    guard.release().await.unwrap();
    fixture.wait_clean(&watcher).await;
}

#[tokio::test]
async fn waiter_fails_on_expiry_if_fail_on_session_loss_is_set() {
    let (fixture, client) = setup("fail-with-session").await;
    let holder = fixture.client().await;
    let guard = ok(fixture.mutex(&holder).acquire()).await;
    let mutex = InterProcessMutex::builder(&client, &fixture.path).fail_on_session_loss();
    let waiting = spawn_waiter(&fixture, &holder, &mutex.build().unwrap()).await;
    fixture.kill_session(&client).await;
    let error = ok(waiting).await.unwrap_err();
    assert_kind!(error, Lost(LossReason::SessionEnded));
    fixture.wait_children(&holder, 1).await;
    guard.release().await.unwrap();
}

/// With `ExpiryPolicy::Close`, the client does not start a new session after expiry, so waiters
/// must fail instead of hanging.
#[tokio::test]
async fn waiters_fail_when_client_closes_on_expiry() {
    let (fixture, holder) = setup("end-with-session").await;
    let builder = fixture.server.builder(LONG_SESSION);
    let client = ok(builder.on_expiry(ExpiryPolicy::Close).connect()).await;
    let guard = ok(fixture.mutex(&holder).acquire()).await;
    let mutex = fixture.mutex(&client);
    let waiting = spawn_acquire(&mutex);
    fixture.wait_children(&holder, 2).await;
    fixture.kill_session(&client).await;
    let error = ok(waiting).await.unwrap_err();
    assert!(error.is_closed(), "{error:?}");
    let error = fails(mutex.acquire()).await;
    assert!(error.is_closed(), "{error:?}");
    assert!(with_timeout(mutex.try_acquire()).await.is_err());
    assert!(with_timeout(mutex.participants()).await.is_err());
    guard.release().await.unwrap();
}
