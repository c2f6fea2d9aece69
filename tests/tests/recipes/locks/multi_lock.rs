//! Tests for `InterProcessMultiLock`, which acquires all of its locks or none.
//!
//! Behavior shared with other locks is tested in `exclusive`.

use std::time::Duration;

use tests::recipe_fixture::RecipeFixture;
use tests::recipe_support::locks::{acquire_and_release, spawn_acquire};
use tests::recipe_support::{assert_kind, assert_times_out, ok, setup, wait_for};
use tests::server::Kind;
use tokio::time::Instant;
use zk_client::Client;
use zk_recipes::InterProcessMutex;
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreV2,
};

fn mutex(fixture: &RecipeFixture, client: &Client, name: &str) -> InterProcessMutex {
    InterProcessMutex::new(client, format!("{}/{name}", fixture.path)).unwrap()
}

fn pair(first: &InterProcessMutex, second: &InterProcessMutex) -> InterProcessMultiLock {
    let builder = InterProcessMultiLock::builder().lock(first).lock(second);
    builder.build().unwrap()
}

async fn wait_queue_len(mutex: &InterProcessMutex, len: usize) {
    let is_queued = async || mutex.participants().await.unwrap().len() == len;
    wait_for("the multi-lock is queued", is_queued).await;
}

#[tokio::test]
async fn multi_lock_can_combine_mutex_with_read_lock_and_semaphore() {
    let (fixture, client) = setup("multi-kinds").await;
    let mutex = mutex(&fixture, &client, "mutex");
    let rw_lock = InterProcessReadWriteLock::new(&client, format!("{}/rw", fixture.path)).unwrap();
    let semaphore =
        InterProcessSemaphoreV2::new(&client, format!("{}/leases", fixture.path), 1).unwrap();
    let multi_lock = InterProcessMultiLock::builder()
        .lock(&mutex)
        .lock(rw_lock.read_lock())
        .lock(&semaphore)
        .build()
        .unwrap();
    let guard = ok(multi_lock.acquire()).await;
    guard.verify().await.unwrap();
    guard.fenced_multi().commit().await.unwrap();
    // Each lock has the fencing token that it would have if acquired separately.
    let tokens = guard.fencing_tokens();
    assert_eq!(tokens.len(), 3);
    assert!(tokens.is_sorted() && tokens[2] == guard.fencing_token());
    let holder = &mutex.participants().await.unwrap()[0];
    assert_eq!(holder.fencing_token, tokens[0]);
    assert_times_out(mutex.try_acquire()).await;
    assert_times_out(rw_lock.write_lock().try_acquire()).await;
    assert!(rw_lock.read_lock().try_acquire().await.is_ok());
    assert_times_out(semaphore.try_acquire()).await;
    // If any lock is unavailable, the others are released before the call returns.
    let contender = InterProcessMultiLock::builder()
        .lock(&semaphore)
        .lock(&mutex);
    assert_times_out(contender.build().unwrap().try_acquire()).await;
    guard.release().await.unwrap();
    let lease = ok(semaphore.try_acquire()).await;
    assert_times_out(multi_lock.acquire_timeout(Duration::from_millis(50))).await;
    assert!(mutex.try_acquire().await.is_ok());
    lease.release().await.unwrap();
}

#[tokio::test]
async fn build_rejects_empty_list_duplicate_locks_and_mixed_namespaces() {
    let (fixture, client) = setup("multi-refused").await;
    let lock = mutex(&fixture, &client, "a");
    let view = client.with_namespace(&fixture.path).unwrap();
    let namespaced = InterProcessMutex::new(&view, "/b").unwrap();
    let new = InterProcessMultiLock::builder;
    for builder in [
        new(),
        new().lock(&lock).lock(&lock),
        new().lock(&lock).lock(&namespaced),
    ] {
        let error = builder.build().unwrap_err();
        assert_kind!(error, InvalidArgument(_));
    }
}

/// The multi-lock loses its first lock while it waits for the second. It must then acquire both
/// locks again in the original order.
#[tokio::test]
async fn lock_lost_during_acquire_is_reacquired() {
    let (fixture, client) = setup("multi-lost").await;
    let other = fixture.client().await;
    let [first, second] = ["first", "second"].map(|name| mutex(&fixture, &client, name));
    let blocker = ok(mutex(&fixture, &other, "second").acquire()).await;
    let acquiring = spawn_acquire(&pair(&first, &second));
    wait_queue_len(&second, 2).await;
    let held = first.participants().await.unwrap().remove(0);
    other.delete(&held.path).await.unwrap();
    wait_for("the first lock is reacquired", async || {
        let queue = first.participants().await.unwrap();
        queue.len() == 1 && queue[0].path != held.path
    })
    .await;
    assert!(!acquiring.is_finished());
    blocker.release().await.unwrap();
    let guard = ok(acquiring).await.unwrap();
    guard.verify().await.unwrap();
    guard.release().await.unwrap();
    assert_eq!(first.participants().await.unwrap(), []);
}

/// `acquire_timeout` must return on time while the client is disconnected, even though it cannot
/// yet release the lock that it has already acquired.
#[tokio::test]
async fn acquire_times_out_while_disconnected() {
    let fixture = RecipeFixture::new("multi-time").await;
    let (client, proxy) = fixture.proxied(Duration::from_secs(120)).await;
    let other = fixture.client().await;
    let blocker = ok(mutex(&fixture, &other, "second").acquire()).await;
    let [first, second] = ["first", "second"].map(|name| mutex(&fixture, &client, name));
    let both = pair(&first, &second);
    let started = Instant::now();
    let acquiring = tokio::spawn(async move { both.acquire_timeout(Duration::from_secs(2)).await });
    wait_queue_len(&mutex(&fixture, &other, "second"), 2).await;
    proxy.refuse(true);
    proxy.disconnect_all();
    assert!(ok(acquiring).await.unwrap_err().is_unreachable());
    if fixture.server.kind() == Kind::Simulated {
        // Releasing the first lock must not wait for a connection.
        assert!(started.elapsed() < Duration::from_secs(3));
    }
    proxy.heal();
    blocker.release().await.unwrap();
    for name in ["first", "second"] {
        acquire_and_release(&mutex(&fixture, &other, name)).await;
    }
}

#[tokio::test]
async fn only_the_lost_member_decides_whether_to_fail_on_loss() {
    let (fixture, client) = setup("multi-strict").await;
    let lenient = mutex(&fixture, &client, "lenient");
    let strict = InterProcessMutex::builder(&client, format!("{}/strict", fixture.path));
    let strict = strict.fail_on_session_loss().build().unwrap();
    let other = fixture.client().await;
    for (first, second, fails) in [(&lenient, &strict, false), (&strict, &lenient, true)] {
        let blocker = InterProcessMutex::new(&other, second.path()).unwrap();
        let blocker = ok(blocker.acquire()).await;
        let acquiring = spawn_acquire(&pair(first, second));
        wait_queue_len(second, 2).await;
        // One transaction grants the second lock and takes away the first.
        let held = first.participants().await.unwrap().remove(0).path;
        let mut multi = client.multi();
        multi.delete(&held);
        multi.delete(blocker.path());
        multi.commit().await.unwrap();
        match ok(acquiring).await {
            Ok(guard) => {
                assert!(!fails);
                guard.verify().await.unwrap();
                guard.release().await.unwrap();
            }
            Err(error) => assert!(fails && error.is_lost(), "{error}"),
        }
    }
}
