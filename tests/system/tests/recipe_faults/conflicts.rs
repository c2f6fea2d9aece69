//! Tests for incompatible recipes that are used on the same path.
//!
//! Such recipes cannot provide mutual exclusion with each other. The one that arrives second fails
//! with `RecipeConflict`, and the first one is unaffected.

use tests::recipe::spawn_queued;
use tests::recipe_support::{
    assert_kind, assert_message, fails, ok, setup, setup_pair, setup_proxied_pair,
};
use zk_client::{Client, CreateMode, OpCode};
use zk_proto::ZPathBuf;
use zk_recipes::locks::{InterProcessReadWriteLock, InterProcessSemaphoreV2};
use zk_recipes::{Error, InterProcessMutex, LeaderLatch, LeaderSelector};

/// Pairs of a lock name used by Curator or kazoo, and the recipe description expected in the
/// error message.
const LOCK_NAMES: [(&str, &str); 6] = [
    ("lock-", "a mutex"),
    ("latch-", "a leader latch"),
    ("__READ__", "a read-write lock"),
    ("__WRIT__", "a read-write lock"),
    ("__lock__", "a kazoo lock"),
    ("__rlock__", "a kazoo lock"),
];

/// Creates a contender node that appears to belong to a different recipe.
async fn create_foreign_contender(client: &Client, path: &str, lock_name: &str) -> ZPathBuf {
    let node = format!("{path}/5f1dc0e7e8f34ac1a2b7a09c2bd2e3b7{lock_name}");
    let create = client
        .create(node, "")
        .mode(CreateMode::EphemeralSequential);
    create.with_parents().await.unwrap().path
}

/// Asserts that `error` reports a conflict with `node`, which belongs to `recipe`.
#[track_caller]
fn assert_conflict(error: &Error, node: &str, recipe: &str) {
    assert_kind!(error, RecipeConflict { node: found, .. } if found == node);
    assert_message(error, &format!("is in use by {recipe} (node "));
}

#[tokio::test]
async fn acquire_fails_when_another_recipe_uses_path() {
    let (fixture, client) = setup("other-kinds").await;
    let path = &fixture.path;
    let mutex = InterProcessMutex::new(&client, path).unwrap();
    let kazoo = InterProcessMutex::builder(&client, path).lock_name("__lock__");
    let kazoo = kazoo.extra_lock_name("__rlock__").build().unwrap();
    let lock = InterProcessReadWriteLock::new(&client, path).unwrap();
    let selector = LeaderSelector::new(&client, path).unwrap();
    for (lock_name, kind) in LOCK_NAMES {
        let node = create_foreign_contender(&client, path, lock_name).await;
        // A rejected contender deletes its node in the background. Wait for the deletion, or the
        // next contender of the same recipe would queue behind that node.
        let assert_rejected = async |error: Error| {
            assert_conflict(&error, node.name().unwrap(), kind);
            fixture.wait_children(&client, 1).await;
        };
        if lock_name != "lock-" {
            assert_rejected(fails(mutex.try_acquire()).await).await;
            assert_rejected(fails(mutex.acquire()).await).await;
            assert_rejected(fails(selector.run(async |_| Ok::<_, String>(()))).await).await;
        }
        if !kind.contains("read-write") {
            assert_rejected(fails(lock.read_lock().acquire()).await).await;
            assert_rejected(fails(lock.write_lock().acquire()).await).await;
        }
        if !kind.contains("kazoo") {
            assert_rejected(fails(kazoo.acquire()).await).await;
        }
        if lock_name != "latch-" {
            let latch = LeaderLatch::start(&client, path).unwrap();
            assert_rejected(fails(latch.leadership()).await).await;
        }
        client.delete(&node).await.unwrap();
    }
}

#[tokio::test]
async fn later_conflicting_nodes_do_not_affect_holder_or_waiter() {
    let (fixture, client, other) = setup_pair("later-kinds").await;
    let held = ok(fixture.mutex(&client).acquire()).await;
    let waiting = spawn_queued(&fixture.mutex(&other)).await;
    for (lock_name, _) in &LOCK_NAMES[1..] {
        create_foreign_contender(&client, &fixture.path, lock_name).await;
    }
    let lease = client.create(format!("{}/leases/lease-", fixture.path), "");
    let lease = lease.mode(CreateMode::EphemeralSequential);
    lease.with_container_parents().await.unwrap();
    assert!(held.is_held());
    held.release().await.unwrap();
    let held = ok(waiting).await.unwrap();
    assert!(held.is_held());
}

/// The mutex must detect a semaphore that uses the same path. Listing the children is not enough
/// for this, because lease nodes are grandchildren of the lock path.
#[tokio::test]
async fn mutex_acquire_fails_while_semaphore_leases_are_held() {
    let (fixture, other, proxy, client) = setup_proxied_pair("leases-there").await;
    let mutex = fixture.mutex(&other);
    let list_count = || proxy.request_count(OpCode::GET_CHILDREN2);
    // The first acquire also creates the path.
    drop(ok(mutex.acquire()).await);
    fixture.wait_clean(&client).await;
    let before = list_count();
    drop(ok(mutex.acquire()).await);
    // Without a semaphore, a single listing is enough.
    assert_eq!(list_count() - before, 1);
    fixture.wait_clean(&client).await;

    let semaphore = InterProcessSemaphoreV2::new(&client, &fixture.path, 2).unwrap();
    let lease = ok(semaphore.acquire()).await;
    // The server deletes this container while it is empty.
    let locks = client.delete(format!("{}/locks", fixture.path));
    locks.quietly().await.unwrap();
    other.sync(&fixture.path).await.unwrap();
    let error = fails(mutex.acquire()).await;
    let node = format!("leases/{}", lease.path().name().unwrap());
    assert_conflict(&error, &node, "a semaphore");
    lease.release().await.unwrap();
    other.sync(&fixture.path).await.unwrap();
    ok(mutex.acquire()).await.release().await.unwrap();
}

#[tokio::test]
async fn semaphore_acquire_fails_when_another_recipe_uses_path() {
    let (fixture, client) = setup("semaphore-second").await;
    let semaphore = InterProcessSemaphoreV2::new(&client, &fixture.path, 3).unwrap();
    for (lock_name, kind) in LOCK_NAMES {
        let node = create_foreign_contender(&client, &fixture.path, lock_name).await;
        for leases in [1, 2] {
            let error = fails(semaphore.acquire_many(leases)).await;
            assert_conflict(&error, node.name().unwrap(), kind);
        }
        client.delete(&node).await.unwrap();
    }
    // The rejected attempts must not keep any leases.
    let all = ok(semaphore.acquire_many(3)).await;
    all.release().await.unwrap();
}
