//! Tests for features shared by the lock recipes: `PendingAcquire`, guard watchers, revocation and
//! ACLs.

use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, participant_paths, wait_state};
use zk_client::Perms;
use zk_recipes::InterProcessMutex;
use zk_recipes::guard::{LockState, LossReason};
use zk_recipes::locks::{InterProcessReadWriteLock, Revoker};

use super::helpers::{cancel_at_each_poll, world_acl};
use crate::support::{assert_times_out, ok, setup};

#[tokio::test]
async fn pending_acquire_keeps_position_when_wait_is_cancelled() {
    let (fixture, client) = setup("waiting-place").await;
    let other = fixture.client().await;
    let mutex = fixture.mutex(&client);
    let held = ok(mutex.acquire()).await;
    let mut first = ok(mutex.enter()).await;
    let mut second = ok(fixture.mutex(&other).enter()).await;
    assert_eq!((first.position(), second.position()), (1, 2));
    client.sync(&fixture.path).await.unwrap();
    let queue = participant_paths(&mutex).await;
    assert_eq!(first.path(), Some(queue[1].as_path()));
    for polls in 1..6 {
        // Once the future has set its watches, nothing wakes it, so it may be polled fewer than
        // `polls` times. In that case, the timeout drops it.
        let wait = drop_after(first.wait(), polls);
        let waited = tokio::time::timeout(Duration::from_millis(20), wait).await;
        assert!(!matches!(waited, Ok(Some(_))));
    }
    assert_times_out(first.wait_timeout(Duration::from_millis(20))).await;
    assert_eq!(participant_paths(&mutex).await, queue);

    held.release().await.unwrap();
    let held = ok(first.wait()).await;
    assert_eq!(held.path(), queue[1].as_path());
    assert_eq!(first.path(), None);
    // After the lock has been acquired, another call to `wait` creates a new node at the back of
    // the queue.
    assert_times_out(first.wait_timeout(Duration::from_millis(20))).await;
    let now = participant_paths(&mutex).await;
    assert_eq!(now.len(), 3);
    assert_eq!(first.path(), Some(now[2].as_path()));
    held.release().await.unwrap();
    let held = ok(second.wait()).await;
    ok(first.leave()).await;
    assert_eq!(participant_paths(&mutex).await, [held.path().to_owned()]);
    held.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn cancelled_enter_leaks_no_node_or_watch() {
    let (fixture, client) = setup("waiting-cancel").await;
    let observer = fixture.client().await;
    let enter = async || fixture.mutex(&client).enter().await;
    let polls = cancel_at_each_poll(enter, async || fixture.wait_clean(&observer).await).await;
    assert!(polls > 1, "too few await points were exercised");
}

/// When its session expires, the waiter loses its position and rejoins at the back of the queue.
#[tokio::test]
async fn pending_acquire_requeues_after_session_expiry() {
    let (fixture, client) = setup("waiting-expired").await;
    let holder = fixture.client().await;
    let held = ok(fixture.mutex(&holder).acquire()).await;
    let mut waiting = ok(fixture.mutex(&client).enter()).await;
    let lost = waiting.path().unwrap().to_owned();
    fixture.kill_session(&client).await;
    held.release().await.unwrap();
    let held = ok(waiting.wait()).await;
    assert_ne!(held.path(), lost.as_path());
    assert_eq!(held.session_id(), client.session_id());
    held.release().await.unwrap();
    fixture.wait_clean(&holder).await;
}

#[tokio::test]
async fn guard_watcher_tracks_state_without_holding_lock() {
    let (fixture, other) = setup("waiting-watcher").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let mutex = fixture.mutex(&client);
    let guard = ok(mutex.acquire()).await;
    let (watcher, mut changes) = (guard.watcher(), guard.state_changes());
    assert_eq!(watcher.path(), guard.path());
    assert_eq!(watcher.fencing_token(), guard.fencing_token());
    assert_eq!(watcher.session_id(), guard.session_id());
    let mut next_state = async || with_timeout(changes.next()).await;
    assert_eq!(next_state().await, Some(LockState::Held));
    proxy.refuse(true);
    proxy.disconnect_all();
    assert_eq!(next_state().await, Some(LockState::Suspended));
    assert!(!watcher.is_held());
    proxy.refuse(false);
    assert_eq!(next_state().await, Some(LockState::Held));
    let reentered = guard.clone();
    guard.release().await.unwrap();
    assert!(watcher.is_held(), "a reentrant guard remains");
    reentered.release().await.unwrap();
    assert_eq!(with_timeout(watcher.ended()).await, LockState::Released);
    assert_eq!(next_state().await, Some(LockState::Released));
    assert_eq!(next_state().await, None);
    // The watcher is still alive but does not block the next acquire.
    assert!(with_timeout(mutex.try_acquire()).await.is_ok());

    let guard = ok(mutex.acquire()).await;
    let watcher = guard.watcher();
    other.delete(guard.path()).await.unwrap();
    let lost = LockState::Lost(LossReason::NodeDeleted);
    assert_eq!(with_timeout(watcher.ended()).await, lost);
    drop(guard);
    assert_eq!(watcher.state(), lost);
    assert!(watcher.fenced_multi().commit().await.is_err());
    wait_state(&client, zk_client::SessionState::is_connected).await;
}

#[tokio::test]
async fn revocation_requests_reach_readers_and_downgraded_writers() {
    let (fixture, client) = setup("waiting-revoked").await;
    let builder = InterProcessReadWriteLock::builder(&client, &fixture.path);
    let lock = builder.revocable().build().unwrap();
    for downgraded in [false, true] {
        let reader = match downgraded {
            false => ok(lock.read_lock().acquire()).await,
            true => ok(lock.downgrade(ok(lock.write_lock().acquire()).await)).await,
        };
        let mut revocations = reader.revocations();
        ok(Revoker::attempt_revoke(&client, reader.path())).await;
        assert_eq!(with_timeout(revocations.next()).await, Some(()));
        reader.release().await.unwrap();
    }
    fixture.wait_clean(&client).await;
}

/// The client's ACL must apply to the lock node and to any parent nodes that the recipe creates.
#[tokio::test]
async fn recipe_nodes_use_client_acl() {
    let (fixture, client) = setup("waiting-acl").await;
    let acl = world_acl(Perms::READ | Perms::CREATE | Perms::DELETE);
    let view = client.with_acl(acl.clone());
    let path = format!("{}/below", fixture.path);
    let guard = ok(InterProcessMutex::new(&view, &path).unwrap().acquire()).await;
    for path in [guard.path().as_str(), &path, &fixture.path] {
        let found = client.get_acl(path).await.unwrap().acl;
        assert_eq!(found, acl, "{path}");
    }
    guard.release().await.unwrap();
}
