//! `InterProcessMutex` with faults in the network: lost replies, connections that end or fall silent, sessions that end.

use std::time::Duration;
use tokio::time::Instant;

use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::backend::Connect as _;
use tests::recipe_fixture::{
    LONG_SESSION, RecipeFixture, SHORT_SESSION, participant_paths, synced_stat, wait_state,
};
use zk_client::{ExpiryPolicy, SessionState};
use zk_proto::OpCode;
use zk_recipes::{ErrorKind, HoldState, InterProcessMutex, LossReason};

/// The create of a lock's node on the wire.
const CREATE: OpCode = OpCode::CREATE2;

/// CURATOR-45, CURATOR-62, C2, R3: the node is there, its reply is not; it is found again.
#[tokio::test]
async fn curator_45_lock_node_is_found_after_lost_create_reply() {
    let fixture = RecipeFixture::new("lost-reply").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    // The parents are there, so that the create is the first request.
    with_timeout(fixture.mutex(&watcher).acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    for _ in 0..5 {
        proxy.drop_next_reply(CREATE, true);
        let guard = with_timeout(fixture.mutex(&client).acquire())
            .await
            .unwrap();
        assert_eq!(
            fixture.children(&watcher).await,
            [guard.path().name().unwrap()]
        );
        assert!(guard.is_held());
        guard.verify().await.unwrap();
        guard.release().await.unwrap();
    }
    fixture.wait_clean(&watcher).await;
}

/// CURATOR-190: however often it is tried, a name has one prefix.
#[tokio::test]
async fn curator_190_retried_create_adds_protection_prefix_once() {
    let fixture = RecipeFixture::new("one-prefix").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    with_timeout(fixture.mutex(&watcher).acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    let before = proxy.requests().len();
    for _ in 0..3 {
        proxy.disconnect_at_request(CREATE, 1, RequestFate::Withheld);
    }
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    let name = guard.path().name().unwrap();
    assert_eq!(name.matches("_c_").count(), 1, "{name}");
    // Nobody cleans up after the attempts that failed: the same name is the last one's.
    client.sync(&fixture.path).await.unwrap();
    let sent = proxy.requests().split_off(before);
    let count = |op| sent.iter().filter(|seen| **seen == op).count();
    assert_eq!((count(CREATE), count(OpCode::DELETE)), (4, 0), "{sent:?}");
    assert!(guard.is_held());
    assert_eq!(fixture.children(&watcher).await, [name]);
    guard.release().await.unwrap();
}

/// CURATOR-45: the one who gave up while the reply was lost leaves no node of his live session behind.
#[tokio::test]
async fn curator_45_cancelled_create_with_lost_reply_leaves_no_orphan() {
    let fixture = RecipeFixture::new("abandoned").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    with_timeout(fixture.mutex(&watcher).acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    let mutex = fixture.mutex(&client);
    // Nothing comes back: the acquire is dropped while its create was done and not answered.
    proxy.stall(Direction::ToClient, true);
    let waited = tokio::time::timeout(Duration::from_millis(200), mutex.acquire());
    assert!(waited.await.is_err());
    fixture.wait_children(&watcher, 1).await;
    let started = Instant::now();
    proxy.disconnect_all();
    proxy.heal();
    let guard = with_timeout(fixture.mutex(&watcher).acquire())
        .await
        .unwrap();
    assert!(
        started.elapsed() < LONG_SESSION / 2,
        "not by the end of the session"
    );
    guard.release().await.unwrap();
    fixture.wait_clean(&watcher).await;
}

/// CURATOR-45: the same, and whoever gave up lets go of the client as well, while there is no connection. Nobody is left to
/// look for the node; the client takes the moment to end its session, and the node does not stay for the session's timeout.
#[tokio::test]
async fn curator_45_cancelled_create_of_dropped_client_leaves_no_orphan() {
    let fixture = RecipeFixture::new("abandoned-gone").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let mutex = fixture.mutex(&client);
    with_timeout(mutex.acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    proxy.stall(Direction::ToClient, true);
    let waited = tokio::time::timeout(Duration::from_millis(200), mutex.acquire());
    assert!(waited.await.is_err());
    fixture.wait_children(&watcher, 1).await;
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    let started = Instant::now();
    drop((mutex, client));
    proxy.heal();
    let guard = with_timeout(fixture.mutex(&watcher).acquire())
        .await
        .unwrap();
    assert!(
        started.elapsed() < LONG_SESSION / 2,
        "not by the end of the session"
    );
    guard.release().await.unwrap();
    fixture.wait_clean(&watcher).await;
}

#[tokio::test]
async fn node_deleted_while_disconnected_is_reported_lost_on_reconnect() {
    let fixture = RecipeFixture::new("gone-meanwhile").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    watcher.delete(guard.path()).await.unwrap();
    assert_eq!(guard.state(), HoldState::Suspended);
    proxy.refuse(false);
    assert_eq!(with_timeout(guard.lost()).await, LossReason::NodeDeleted);
    assert!(
        with_timeout(guard.wait_resolved())
            .await
            .unwrap_err()
            .is_lost()
    );
}

/// A node of the same name, made by somebody else while nobody could look, is not ours: neither for its holder, nor for one
/// who waits.
#[tokio::test]
async fn recreated_node_with_same_name_is_not_adopted() {
    let fixture = RecipeFixture::new("impostor").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let mutex = fixture.mutex(&client);
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(&watcher, 2).await;
    eventually("the wait has begun", WAIT_TIMEOUT, async || {
        (fixture.watches().await == 2).then_some(())
    })
    .await;
    let queue = participant_paths(&fixture.mutex(&watcher)).await;
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    for path in &queue {
        watcher.delete(path).await.unwrap();
        watcher.create(path, "").await.unwrap();
    }
    proxy.refuse(false);
    assert_eq!(with_timeout(guard.lost()).await, LossReason::NodeDeleted);
    assert!(guard.verify().await.unwrap_err().is_lost());
    // The waiter queues again, behind what looks like other contenders.
    let queue = eventually("queued again", WAIT_TIMEOUT, async || {
        let now = participant_paths(&fixture.mutex(&watcher)).await;
        (now.len() == 3).then_some(now)
    })
    .await;
    drop(guard);
    for path in &queue[..2] {
        watcher
            .delete(path)
            .await
            .expect("nobody deleted what is not his");
    }
    let next = with_timeout(waiting).await.unwrap().unwrap();
    assert_eq!(next.path(), queue[2].as_path());
    next.release().await.unwrap();
    fixture.wait_clean(&watcher).await;
}

/// An owner that acquires again while it is in doubt gets the hold that is in doubt: queueing behind the own node would last as
/// long as the doubt, and the session.
#[tokio::test]
async fn owner_reenters_suspended_lock_but_not_lost_lock() {
    let fixture = RecipeFixture::new("owner-doubt").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let mutex = fixture.mutex(&client);
    let owner = zk_recipes::Owner::new();
    let guard = with_timeout(mutex.acquire_as(&owner)).await.unwrap();
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    assert!(!mutex.is_held_by(&owner));
    let again = with_timeout(mutex.acquire_as(&owner)).await.unwrap();
    assert_eq!(again.path(), guard.path());
    assert_eq!(again.state(), HoldState::Suspended);
    proxy.refuse(false);
    with_timeout(again.wait_resolved()).await.unwrap();
    assert!(mutex.is_held_by(&owner));
    // Lost: another one, though guards of the lost one are left.
    watcher.delete(guard.path()).await.unwrap();
    with_timeout(guard.lost()).await;
    let next = with_timeout(mutex.acquire_as(&owner)).await.unwrap();
    assert_ne!(next.path(), guard.path());
    drop((guard, again));
    assert!(mutex.is_held_by(&owner));
    next.release().await.unwrap();
    fixture.wait_clean(&watcher).await;
}

/// A server that takes no writes is cut off from the others: what it shows of the own node may be long over.
#[tokio::test]
async fn lock_stays_suspended_on_read_only_server() {
    let fixture = RecipeFixture::new("read-only").await;
    let proxy = fixture.server.proxy().await;
    let client = proxy
        .builder(LONG_SESSION)
        .allow_read_only(true)
        .connect()
        .await
        .unwrap();
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    proxy.emulate_read_only(true);
    proxy.disconnect_all();
    wait_state(&client, |state| {
        matches!(
            state,
            SessionState::Connected {
                read_only: true,
                ..
            }
        )
    })
    .await;
    assert_eq!(guard.state(), HoldState::Suspended);
    // The node is there, as this server says.
    let resolved = tokio::time::timeout(Duration::from_millis(300), guard.wait_resolved());
    assert!(resolved.await.is_err());
    assert_eq!(guard.state(), HoldState::Suspended);
    assert_eq!(
        guard.state_changes().next().await,
        Some(HoldState::Suspended)
    );
    proxy.emulate_read_only(false);
    proxy.disconnect_all();
    with_timeout(guard.wait_resolved()).await.unwrap();
    assert!(guard.is_held());
    guard.release().await.unwrap();
}

/// CURATOR-604: first in the queue of a session that is over is not first.
#[tokio::test]
async fn curator_604_expiry_at_head_of_queue_does_not_grant_lock() {
    let fixture = RecipeFixture::new("expired-in-front").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let watcher = fixture.client().await;
    with_timeout(fixture.mutex(&watcher).acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    let mutex = fixture.mutex(&client);
    // The node is made and in front; what would confirm it does not come back before the session is ended.
    proxy.stall(Direction::ToClient, true);
    let acquiring = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(&watcher, 1).await;
    let old = fixture.children(&watcher).await;
    fixture.kill_session(&client).await;
    fixture.wait_children(&watcher, 0).await;
    proxy.disconnect_all();
    proxy.heal();
    let guard = with_timeout(acquiring).await.unwrap().unwrap();
    assert_ne!(guard.path().name(), Some(old[0].as_str()));
    assert_eq!(guard.session_id(), client.session_id());
    let node = synced_stat(&watcher, guard.path()).await.expect("a node");
    assert_eq!(node.ephemeral_owner, guard.session_id());
    guard.release().await.unwrap();
}

/// CURATOR-604, CURATOR-498, C3: the client has given its session up by its own clock and has another one, while the server
/// still keeps the old one and its node, in front. That node is no longer ours.
#[tokio::test]
async fn curator_604_node_from_previous_session_does_not_grant_lock() {
    let fixture = RecipeFixture::new("last-session").await;
    let watcher = fixture.client().await;
    // Long enough that the old node can be looked at between the end by the client's clock and that by the server's.
    let (client, proxy) = fixture.proxied(SHORT_SESSION * 3).await;
    with_timeout(fixture.mutex(&watcher).acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    let mutex = fixture.mutex(&client);
    // The create is answered, the list is not; then the server hears every attempt to come back, and the client nothing.
    proxy.drop_next_reply(OpCode::GET_CHILDREN2, false);
    let acquiring = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(&watcher, 1).await;
    let old = client.session_id();
    // The client has nothing to send and pings: long before, the answer to the create has come.
    eventually("a ping", WAIT_TIMEOUT, async || {
        let requests = proxy.requests();
        let list = requests
            .iter()
            .rposition(|op| *op == OpCode::GET_CHILDREN2)?;
        requests[list..].contains(&OpCode::PING).then_some(())
    })
    .await;
    proxy.stall(Direction::ToClient, true);
    wait_state(&client, |state| matches!(state, SessionState::Lost { .. })).await;
    let left = fixture.children(&watcher).await;
    assert_eq!(
        left.len(),
        1,
        "the server keeps the old session; else nothing is tested"
    );
    proxy.heal();
    let guard = with_timeout(acquiring).await.unwrap().unwrap();
    assert_ne!(guard.session_id(), old);
    assert_eq!(guard.session_id(), client.session_id());
    let node = synced_stat(&watcher, guard.path()).await.expect("a node");
    assert_eq!(node.ephemeral_owner, guard.session_id());
    guard.release().await.unwrap();
    fixture.wait_clean(&watcher).await;
}

#[tokio::test]
async fn fail_on_session_loss_fails_waiter_on_expiry() {
    let fixture = RecipeFixture::new("fail-with-session").await;
    let client = fixture.client().await;
    let holder = fixture.client().await;
    let guard = with_timeout(fixture.mutex(&holder).acquire())
        .await
        .unwrap();
    let mutex = InterProcessMutex::builder(&client, &fixture.path)
        .fail_on_session_loss()
        .build()
        .unwrap();
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(&holder, 2).await;
    eventually("the wait has begun", WAIT_TIMEOUT, async || {
        (fixture.watches().await >= 3).then_some(())
    })
    .await;
    fixture.kill_session(&client).await;
    let error = with_timeout(waiting).await.unwrap().unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::Lost(LossReason::SessionEnded)),
        "{error:?}"
    );
    fixture.wait_children(&holder, 1).await;
    guard.release().await.unwrap();
}

/// A client that is told to end with its session does not make its locks wait for another one.
#[tokio::test]
async fn waiters_fail_when_client_closes_on_expiry() {
    let fixture = RecipeFixture::new("end-with-session").await;
    let holder = fixture.client().await;
    let client = fixture
        .server
        .builder(LONG_SESSION)
        .on_expiry(ExpiryPolicy::Close)
        .connect()
        .await
        .unwrap();
    let guard = with_timeout(fixture.mutex(&holder).acquire())
        .await
        .unwrap();
    let mutex = fixture.mutex(&client);
    let waiting = tokio::spawn({
        let mutex = mutex.clone();
        async move { mutex.acquire().await }
    });
    fixture.wait_children(&holder, 2).await;
    fixture.kill_session(&client).await;
    let error = with_timeout(waiting).await.unwrap().unwrap_err();
    assert!(error.is_closed(), "{error:?}");
    let error = with_timeout(mutex.acquire()).await.unwrap_err();
    assert!(error.is_closed(), "{error:?}");
    assert!(with_timeout(mutex.try_acquire()).await.is_err());
    assert!(with_timeout(mutex.participants()).await.is_err());
    guard.release().await.unwrap();
}
