//! Tests for `InterProcessMultiLock`, which acquires all of its locks or none.
//!
//! Behavior shared with other locks is tested in `one_at_a_time`.

use std::time::Duration;

use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::RecipeFixture;
use zk_client::Client;
use zk_recipes::{
    ErrorKind, InterProcessMultiLock, InterProcessMutex, InterProcessReadWriteLock,
    InterProcessSemaphoreV2,
};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("multi-{test}")).await
}

fn mutex(fixture: &RecipeFixture, client: &Client, name: &str) -> InterProcessMutex {
    InterProcessMutex::new(client, format!("{}/{name}", fixture.path)).unwrap()
}

#[tokio::test]
async fn multi_lock_can_combine_mutex_with_read_lock_and_semaphore() {
    let fixture = fixture("kinds").await;
    let client = fixture.client().await;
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
    let guard = with_timeout(multi_lock.acquire()).await.unwrap();
    guard.verify().await.unwrap();
    guard.fenced_multi().commit().await.unwrap();
    // Each lock has the fencing token that it would have if acquired separately.
    let tokens = guard.fencing_tokens();
    assert_eq!(tokens.len(), 3);
    assert!(tokens.is_sorted() && tokens[2] == guard.fencing_token());
    let holder = &mutex.participants().await.unwrap()[0];
    assert_eq!(holder.fencing_token, tokens[0]);
    assert!(mutex.try_acquire().await.unwrap_err().is_timed_out());
    assert!(
        rw_lock
            .write_lock()
            .try_acquire()
            .await
            .unwrap_err()
            .is_timed_out()
    );
    assert!(rw_lock.read_lock().try_acquire().await.is_ok());
    assert!(semaphore.try_acquire().await.unwrap_err().is_timed_out());
    // If any lock is unavailable, the others are released before the call returns.
    let contender = InterProcessMultiLock::builder()
        .lock(&semaphore)
        .lock(&mutex);
    assert!(
        contender
            .build()
            .unwrap()
            .try_acquire()
            .await
            .unwrap_err()
            .is_timed_out()
    );
    guard.release().await.unwrap();
    let lease = with_timeout(semaphore.try_acquire())
        .await
        .expect("the lease was released");
    let waited = multi_lock.acquire_timeout(Duration::from_millis(50));
    assert!(with_timeout(waited).await.unwrap_err().is_timed_out());
    assert!(mutex.try_acquire().await.is_ok());
    lease.release().await.unwrap();
}

#[tokio::test]
async fn build_rejects_empty_list_duplicate_locks_and_mixed_namespaces() {
    let fixture = fixture("refused").await;
    let client = fixture.client().await;
    let lock = mutex(&fixture, &client, "a");
    let view = client.with_namespace(&fixture.path).unwrap();
    let namespaced = InterProcessMutex::new(&view, "/b").unwrap();
    for builder in [
        InterProcessMultiLock::builder(),
        InterProcessMultiLock::builder().lock(&lock).lock(&lock),
        InterProcessMultiLock::builder()
            .lock(&lock)
            .lock(&namespaced),
    ] {
        let error = builder.build().unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::InvalidArgument(_)),
            "{error}"
        );
    }
}

/// The multi-lock loses its first lock while it waits for the second. It must then acquire both
/// locks again in the original order.
#[tokio::test]
async fn lock_lost_during_acquire_is_reacquired() {
    let fixture = fixture("lost").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let [first, second] = ["first", "second"].map(|name| mutex(&fixture, &client, name));
    let blocker = with_timeout(mutex(&fixture, &other, "second").acquire())
        .await
        .unwrap();
    let both = InterProcessMultiLock::builder().lock(&first).lock(&second);
    let both = both.build().unwrap();
    let acquiring = tokio::spawn(async move { both.acquire().await });
    let held = eventually(
        "the multi-lock holds the first lock and waits for the second",
        WAIT_TIMEOUT,
        async || {
            let queue = second.participants().await.unwrap();
            let held = first.participants().await.unwrap().into_iter().next()?;
            (queue.len() == 2).then_some(held)
        },
    )
    .await;
    other.delete(&held.path).await.unwrap();
    eventually("the first lock is reacquired", WAIT_TIMEOUT, async || {
        let queue = first.participants().await.unwrap();
        (queue.len() == 1 && queue[0].path != held.path).then_some(())
    })
    .await;
    assert!(!acquiring.is_finished());
    blocker.release().await.unwrap();
    let guard = with_timeout(acquiring).await.unwrap().unwrap();
    guard.verify().await.unwrap();
    guard.release().await.unwrap();
    assert_eq!(first.participants().await.unwrap(), []);
}

/// `acquire_timeout` must return on time while the client is disconnected, even though it cannot
/// yet release the lock that it has already acquired.
#[tokio::test]
async fn acquire_times_out_while_disconnected() {
    let fixture = fixture("time").await;
    let (client, proxy) = fixture.proxied(Duration::from_secs(120)).await;
    let other = fixture.client().await;
    let blocker = with_timeout(mutex(&fixture, &other, "second").acquire())
        .await
        .unwrap();
    let [first, second] = ["first", "second"].map(|name| mutex(&fixture, &client, name));
    let both = InterProcessMultiLock::builder().lock(&first).lock(&second);
    let both = both.build().unwrap();
    let acquiring = tokio::spawn(async move { both.acquire_timeout(Duration::from_secs(2)).await });
    let queue = mutex(&fixture, &other, "second");
    eventually(
        "the multi-lock is queued on the second lock",
        WAIT_TIMEOUT,
        async || (queue.participants().await.unwrap().len() == 2).then_some(()),
    )
    .await;
    proxy.refuse(true);
    proxy.disconnect_all();
    assert!(
        with_timeout(acquiring)
            .await
            .unwrap()
            .unwrap_err()
            .is_unreachable()
    );
    proxy.heal();
    blocker.release().await.unwrap();
    for name in ["first", "second"] {
        let lock = mutex(&fixture, &other, name);
        with_timeout(lock.acquire())
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn only_the_lost_member_decides_whether_to_fail_on_loss() {
    let fixture = fixture("strict").await;
    let client = fixture.client().await;
    let lenient = mutex(&fixture, &client, "lenient");
    let strict = InterProcessMutex::builder(&client, format!("{}/strict", fixture.path));
    let strict = strict.fail_on_session_loss().build().unwrap();
    for (first, second, fails) in [(&lenient, &strict, false), (&strict, &lenient, true)] {
        let blocker = with_timeout(second.acquire()).await.unwrap();
        let both = InterProcessMultiLock::builder().lock(first).lock(second);
        let both = both.build().unwrap();
        let acquiring = tokio::spawn(async move { both.acquire().await });
        eventually("the multi-lock is queued", WAIT_TIMEOUT, async || {
            (second.participants().await.unwrap().len() == 2).then_some(())
        })
        .await;
        // One transaction grants the second lock and takes away the first.
        let held = first.participants().await.unwrap().remove(0).path;
        let mut multi = client.multi();
        multi.delete(&held);
        multi.delete(blocker.path());
        multi.commit().await.unwrap();
        match with_timeout(acquiring).await.unwrap() {
            Ok(guard) => {
                assert!(!fails);
                guard.verify().await.unwrap();
                guard.release().await.unwrap();
            }
            Err(error) => assert!(fails && error.is_lost(), "{error}"),
        }
    }
}
