//! Tests for features shared by the lock recipes: `PendingAcquire`, guard watchers, revocation and
//! ACLs.

use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, participant_paths, wait_state};
use zk_recipes::{HoldState, InterProcessMutex, InterProcessReadWriteLock, LossReason, Revoker};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("waiting-{test}")).await
}

#[tokio::test]
async fn pending_acquire_keeps_position_when_wait_is_cancelled() {
    let fixture = fixture("place").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let mutex = fixture.mutex(&client);
    let held = with_timeout(mutex.acquire()).await.unwrap();
    let mut first = with_timeout(mutex.enter()).await.unwrap();
    let mut second = with_timeout(fixture.mutex(&other).enter()).await.unwrap();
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
    let waited = first.wait_timeout(Duration::from_millis(20));
    assert!(with_timeout(waited).await.unwrap_err().is_timed_out());
    assert_eq!(participant_paths(&mutex).await, queue);

    held.release().await.unwrap();
    let held = with_timeout(first.wait()).await.unwrap();
    assert_eq!(held.path(), queue[1].as_path());
    assert_eq!(first.path(), None);
    // After the lock has been acquired, another call to `wait` creates a new node at the back of
    // the queue.
    let waited = first.wait_timeout(Duration::from_millis(20));
    assert!(with_timeout(waited).await.unwrap_err().is_timed_out());
    let now = participant_paths(&mutex).await;
    assert_eq!(now.len(), 3);
    assert_eq!(first.path(), Some(now[2].as_path()));
    held.release().await.unwrap();
    let held = with_timeout(second.wait()).await.unwrap();
    with_timeout(first.leave()).await.unwrap();
    assert_eq!(participant_paths(&mutex).await, [held.path().to_owned()]);
    held.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn cancelled_enter_leaks_no_node_or_watch() {
    let fixture = fixture("cancel").await;
    let client = fixture.client().await;
    let observer = fixture.client().await;
    for polls in 1.. {
        let done = with_timeout(drop_after(fixture.mutex(&client).enter(), polls)).await;
        let finished = done.is_some();
        drop(done);
        fixture.wait_clean(&observer).await;
        if finished {
            assert!(polls > 1, "too few await points were exercised");
            break;
        }
    }
}

/// When its session expires, the waiter loses its position and rejoins at the back of the queue.
#[tokio::test]
async fn pending_acquire_requeues_after_session_expiry() {
    let fixture = fixture("expired").await;
    let client = fixture.client().await;
    let holder = fixture.client().await;
    let held = with_timeout(fixture.mutex(&holder).acquire())
        .await
        .unwrap();
    let mut waiting = with_timeout(fixture.mutex(&client).enter()).await.unwrap();
    let lost = waiting.path().unwrap().to_owned();
    fixture.kill_session(&client).await;
    held.release().await.unwrap();
    let held = with_timeout(waiting.wait()).await.unwrap();
    assert_ne!(held.path(), lost.as_path());
    assert_eq!(held.session_id(), client.session_id());
    held.release().await.unwrap();
    fixture.wait_clean(&holder).await;
}

#[tokio::test]
async fn guard_watcher_tracks_state_without_holding_lock() {
    let fixture = fixture("watcher").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let mutex = fixture.mutex(&client);
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    let (watcher, mut changes) = (guard.watcher(), guard.state_changes());
    assert_eq!(
        (
            watcher.path(),
            watcher.fencing_token(),
            watcher.session_id()
        ),
        (guard.path(), guard.fencing_token(), guard.session_id())
    );
    assert_eq!(with_timeout(changes.next()).await, Some(HoldState::Held));
    proxy.refuse(true);
    proxy.disconnect_all();
    assert_eq!(
        with_timeout(changes.next()).await,
        Some(HoldState::Suspended)
    );
    assert!(!watcher.is_held());
    proxy.refuse(false);
    assert_eq!(with_timeout(changes.next()).await, Some(HoldState::Held));
    let reentered = guard.reenter();
    guard.release().await.unwrap();
    assert!(
        watcher.is_held(),
        "the reentrant guard should still hold the lock"
    );
    reentered.release().await.unwrap();
    assert_eq!(with_timeout(watcher.ended()).await, HoldState::Released);
    assert_eq!(
        with_timeout(changes.next()).await,
        Some(HoldState::Released)
    );
    assert_eq!(changes.next().await, None);
    // The watcher is still alive but does not block the next acquire.
    assert!(with_timeout(mutex.try_acquire()).await.is_ok());

    let guard = with_timeout(mutex.acquire()).await.unwrap();
    let watcher = guard.watcher();
    other.delete(guard.path()).await.unwrap();
    let lost = HoldState::Lost(LossReason::NodeDeleted);
    assert_eq!(with_timeout(watcher.ended()).await, lost);
    drop(guard);
    assert_eq!(watcher.state(), lost);
    assert!(watcher.fenced_multi().commit().await.is_err());
    wait_state(&client, zk_client::SessionState::is_connected).await;
}

#[tokio::test]
async fn revocation_requests_reach_readers_and_downgraded_writers() {
    let fixture = fixture("revoked").await;
    let client = fixture.client().await;
    let lock = InterProcessReadWriteLock::builder(&client, &fixture.path)
        .revocable()
        .build()
        .unwrap();
    let reader = with_timeout(lock.read_lock().acquire()).await.unwrap();
    let mut revocations = reader.revocations();
    Revoker::attempt_revoke(&client, reader.path())
        .await
        .unwrap();
    assert_eq!(with_timeout(revocations.next()).await, Some(()));
    reader.release().await.unwrap();
    let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
    let reader = with_timeout(lock.downgrade(writer)).await.unwrap();
    let mut revocations = reader.revocations();
    Revoker::attempt_revoke(&client, reader.path())
        .await
        .unwrap();
    assert_eq!(with_timeout(revocations.next()).await, Some(()));
    reader.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// The client's ACL must apply to the lock node and to any parent nodes that the recipe creates.
#[tokio::test]
async fn recipe_nodes_use_client_acl() {
    use zk_client::{Acl, Perms};
    let fixture = fixture("acl").await;
    let client = fixture.client().await;
    let mut acl = Acl::open_unsafe();
    acl.perms = Perms::READ | Perms::CREATE | Perms::DELETE;
    let view = client.with_acl(vec![acl.clone()]);
    let path = format!("{}/below", fixture.path);
    let guard = with_timeout(InterProcessMutex::new(&view, &path).unwrap().acquire())
        .await
        .unwrap();
    for path in [guard.path().as_str(), &path, &fixture.path] {
        let found = client.get_acl(path).await.unwrap().acl;
        assert_eq!(found, [acl.clone()], "{path}");
    }
    guard.release().await.unwrap();
}
