//! Tests for features shared by the lock recipes: guard watchers, revocation and ACLs.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::rc::Rc;

use futures_util::FutureExt as _;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, wait_state};
use tests::recipe_support::locks::world_acl;
use tests::recipe_support::{ended, ok, setup};
use zk_client::Perms;
use zk_recipes::InterProcessMutex;
use zk_recipes::guard::{LockState, LossReason};
use zk_recipes::locks::{InterProcessReadWriteLock, Revoker};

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
    assert_eq!(watcher.state(), LockState::Suspended);
    proxy.refuse(false);
    assert_eq!(next_state().await, Some(LockState::Held));
    let reentered = guard.clone();
    guard.release().await.unwrap();
    assert_eq!(
        watcher.state(),
        LockState::Held,
        "a reentrant guard remains"
    );
    reentered.release().await.unwrap();
    assert_eq!(watcher.state(), LockState::Released);
    assert_eq!(next_state().await, Some(LockState::Released));
    assert_eq!(next_state().await, None);
    // The watcher is still alive but does not block the next acquire.
    assert!(with_timeout(mutex.try_acquire()).await.is_ok());

    let guard = ok(mutex.acquire()).await;
    let watcher = guard.watcher();
    other.delete(guard.path()).await.unwrap();
    let lost = LockState::Lost(LossReason::NodeDeleted);
    assert_eq!(ended(&watcher).await, lost);
    drop(guard);
    assert_eq!(watcher.state(), lost);
    assert!(watcher.fenced_multi().commit().await.is_err());
    wait_state(&client, zk_client::SessionState::is_connected).await;
}

#[tokio::test]
async fn revocation_requests_reach_readers_and_downgraded_writers() {
    let (fixture, client) = setup("waiting-revoked").await;
    let builder = InterProcessReadWriteLock::builder(&client, &fixture.path);
    let lock = builder.node_data("").build().unwrap();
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

#[tokio::test]
async fn work_can_borrow_and_futures_are_send_if_the_work_is() {
    fn send<F: Future + Send>(future: F) -> F {
        future
    }
    let (fixture, client) = setup("borrowing-work").await;
    let (mutex, mut calls) = (fixture.mutex(&client), 0);
    ok(send(mutex.with_lock(async |_| calls += 1))).await;
    // Work that is not `Send` is accepted too.
    let local = Rc::new(1);
    calls += ok(mutex.with_lock(async |_| *local)).await;

    let guard = ok(mutex.acquire()).await;
    ok(send(guard.run(async { calls += 1 }))).await;
    calls += ok(guard.run(async { *local })).await;
    // The output is never held across an await, so it need not be `Send`.
    calls += *ok(send(guard.run(async { Rc::new(1) }))).await;
    assert_eq!(calls, 5);
}

#[tokio::test]
async fn panic_releases_lock_even_if_the_future_is_kept() {
    let (fixture, client) = setup("panicking-work").await;
    let mutex = fixture.mutex(&client);
    let section = mutex.with_lock(async |_| panic!("expected panic"));
    let mut section = pin!(AssertUnwindSafe(section).catch_unwind());
    assert!(with_timeout(&mut section).await.is_err());
    ok(ok(mutex.acquire()).await.release()).await;
}
