//! Tests for incompatible recipes that are used on the same path.
//!
//! Such recipes cannot provide mutual exclusion with each other. The one that arrives second fails
//! with `RecipeConflict`, and the first one is unaffected.

use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use zk_client::{Client, CreateMode, OpCode};
use zk_proto::ZPathBuf;
use zk_recipes::{
    Error, ErrorKind, InterProcessMutex, InterProcessReadWriteLock, InterProcessSemaphoreV2,
    LeaderLatch, LeaderSelector,
};

/// Pairs of a node name marker used by Curator or kazoo, and the recipe description expected in the
/// error message.
const RECIPE_MARKERS: [(&str, &str); 6] = [
    ("lock-", "a mutex"),
    ("latch-", "a leader latch"),
    ("__READ__", "a read-write lock"),
    ("__WRIT__", "a read-write lock"),
    ("__lock__", "a kazoo lock"),
    ("__rlock__", "a kazoo lock"),
];

/// Creates a contender node that appears to belong to a different recipe.
async fn create_foreign_contender(client: &Client, path: &str, marker: &str) -> ZPathBuf {
    let create = client.create(
        format!("{path}/5f1dc0e7e8f34ac1a2b7a09c2bd2e3b7{marker}"),
        "",
    );
    let create = create.mode(CreateMode::EphemeralSequential);
    create.with_parents().await.unwrap().path
}

#[tokio::test]
async fn acquire_fails_when_another_recipe_uses_path() {
    let fixture = RecipeFixture::new("other-kinds").await;
    let client = fixture.client().await;
    let path = &fixture.path;
    let mutex = InterProcessMutex::new(&client, path).unwrap();
    let kazoo = InterProcessMutex::builder(&client, path).lock_name("__lock__");
    let kazoo = kazoo.extra_lock_name("__rlock__").build().unwrap();
    let lock = InterProcessReadWriteLock::new(&client, path).unwrap();
    let selector = LeaderSelector::new(&client, path).unwrap();
    for (marker, kind) in RECIPE_MARKERS {
        let node = create_foreign_contender(&client, path, marker).await;
        // A rejected contender deletes its node in the background. Wait for the deletion, or the
        // next contender of the same recipe would queue behind that node.
        let assert_conflict = async |result: Result<(), Error>| {
            let error = result.unwrap_err();
            assert!(
                matches!(error.kind(), ErrorKind::RecipeConflict { node: found } if node.name() == Some(found)),
                "{error}"
            );
            let text = error.to_string();
            assert!(
                text.contains(&format!("is in use by {kind} (node ")),
                "{text}"
            );
            fixture.wait_children(&client, 1).await;
        };
        if marker != "lock-" {
            assert_conflict(with_timeout(mutex.try_acquire()).await.map(drop)).await;
            assert_conflict(with_timeout(mutex.acquire()).await.map(drop)).await;
            assert_conflict(
                with_timeout(selector.run(async |_| Ok::<_, String>(())))
                    .await
                    .map(drop),
            )
            .await;
        }
        if !kind.contains("read-write") {
            assert_conflict(with_timeout(lock.read_lock().acquire()).await.map(drop)).await;
            assert_conflict(with_timeout(lock.write_lock().acquire()).await.map(drop)).await;
        }
        if !kind.contains("kazoo") {
            assert_conflict(with_timeout(kazoo.acquire()).await.map(drop)).await;
        }
        if marker != "latch-" {
            let latch = LeaderLatch::start(&client, path).unwrap();
            assert_conflict(with_timeout(latch.leadership()).await.map(drop)).await;
        }
        client.delete(&node).await.unwrap();
    }
}

#[tokio::test]
async fn later_conflicting_nodes_do_not_affect_holder_or_waiter() {
    let fixture = RecipeFixture::new("later-kinds").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let held = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    let mut waiting = with_timeout(fixture.mutex(&other).enter()).await.unwrap();
    for (marker, _) in &RECIPE_MARKERS[1..] {
        create_foreign_contender(&client, &fixture.path, marker).await;
    }
    let lease = client.create(format!("{}/leases/lease-", fixture.path), "");
    let lease = lease.mode(CreateMode::EphemeralSequential);
    lease.with_container_parents().await.unwrap();
    assert!(held.is_held());
    held.release().await.unwrap();
    let held = with_timeout(waiting.wait()).await.unwrap();
    assert!(held.is_held());
}

/// The mutex must detect a semaphore that uses the same path. Listing the children is not enough
/// for this, because lease nodes are grandchildren of the lock path.
#[tokio::test]
async fn mutex_acquire_fails_while_semaphore_leases_are_held() {
    let fixture = RecipeFixture::new("leases-there").await;
    let client = fixture.client().await;
    let (other, proxy) = fixture.proxied(LONG_SESSION).await;
    let mutex = fixture.mutex(&other);
    let list_count = || {
        let requests = proxy.requests();
        let lists = requests.iter().filter(|op| **op == OpCode::GET_CHILDREN2);
        lists.count()
    };
    // The first acquire also creates the path.
    drop(with_timeout(mutex.acquire()).await.unwrap());
    fixture.wait_clean(&client).await;
    let before = list_count();
    drop(with_timeout(mutex.acquire()).await.unwrap());
    assert_eq!(
        list_count() - before,
        1,
        "expected a single child listing when there is no semaphore"
    );
    fixture.wait_clean(&client).await;

    let semaphore = InterProcessSemaphoreV2::new(&client, &fixture.path, 2).unwrap();
    let lease = with_timeout(semaphore.acquire()).await.unwrap();
    // The server deletes this container while it is empty.
    let locks = client.delete(format!("{}/locks", fixture.path));
    locks.quietly().await.unwrap();
    other.sync(&fixture.path).await.unwrap();
    let error = with_timeout(mutex.acquire()).await.unwrap_err();
    let name = lease.path().name().unwrap().to_owned();
    assert!(
        matches!(error.kind(), ErrorKind::RecipeConflict { node } if *node == format!("leases/{name}")),
        "{error}"
    );
    assert!(
        error
            .to_string()
            .contains("is in use by a semaphore (node ")
    );
    lease.release().await.unwrap();
    other.sync(&fixture.path).await.unwrap();
    with_timeout(mutex.acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
}

#[tokio::test]
async fn semaphore_acquire_fails_when_another_recipe_uses_path() {
    let fixture = RecipeFixture::new("semaphore-second").await;
    let client = fixture.client().await;
    let semaphore = InterProcessSemaphoreV2::new(&client, &fixture.path, 3).unwrap();
    for (marker, kind) in RECIPE_MARKERS {
        let node = create_foreign_contender(&client, &fixture.path, marker).await;
        for leases in [1, 2] {
            let error = with_timeout(semaphore.acquire_many(leases))
                .await
                .unwrap_err();
            assert!(
                matches!(error.kind(), ErrorKind::RecipeConflict { node: found } if node.name() == Some(found)),
                "{error}"
            );
            assert!(
                error
                    .to_string()
                    .contains(&format!("is in use by {kind} (node "))
            );
        }
        client.delete(&node).await.unwrap();
    }
    // The rejected attempts must not keep any leases.
    let all = with_timeout(semaphore.acquire_many(3)).await.unwrap();
    all.release().await.unwrap();
}
