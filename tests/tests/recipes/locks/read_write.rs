//! Tests for `InterProcessReadWriteLock`: shared reads, exclusive writes and downgrades.
//!
//! Behavior that the write lock shares with other locks is tested in `one_at_a_time`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use testkit::cancel::{drop_after, is_pending};
use testkit::proxy::RequestFate;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use tokio::task::JoinHandle;
use zk_client::{Client, OpCode};
use zk_recipes::{
    Error, ErrorKind, Guard, InterProcessMultiLock, InterProcessMutex, InterProcessReadWriteLock,
    LockError, Owner, Participant,
};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("read-write-{test}")).await
}

fn lock(fixture: &RecipeFixture, client: &Client) -> InterProcessReadWriteLock {
    InterProcessReadWriteLock::new(client, &fixture.path).unwrap()
}

/// Joins the queue for the read or write lock, then spawns a task that waits to acquire it.
async fn spawn_waiter(
    lock: &InterProcessReadWriteLock,
    is_writer: bool,
) -> JoinHandle<Result<Guard, Error>> {
    let mut waiting = if is_writer {
        lock.write_lock().enter().await.unwrap()
    } else {
        lock.read_lock().enter().await.unwrap()
    };
    tokio::spawn(async move { waiting.wait().await })
}

#[tokio::test]
async fn node_names_match_curator() {
    let fixture = fixture("wire").await;
    let client = fixture.client().await;
    let lock = lock(&fixture, &client);
    let guard = with_timeout(lock.read_lock().acquire()).await.unwrap();
    let name =
        |guard: &Guard| zk_client::protected::normalize(guard.path().name().unwrap()).to_owned();
    assert_eq!(name(&guard), "__READ__0000000000");
    guard.release().await.unwrap();
    let guard = with_timeout(lock.write_lock().acquire()).await.unwrap();
    assert_eq!(name(&guard), "__WRIT__0000000001");
    guard.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn readers_share_lock_but_do_not_overtake_waiting_writer() {
    let fixture = fixture("fair").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let lock = lock(&fixture, &client);
    let first = with_timeout(lock.read_lock().acquire()).await.unwrap();
    let second = with_timeout(lock.read_lock().try_acquire()).await.unwrap();
    let writer = spawn_waiter(&self::lock(&fixture, &other), true).await;
    let readers = [
        spawn_waiter(&lock, false).await,
        spawn_waiter(&lock, false).await,
    ];
    assert!(
        lock.read_lock()
            .try_acquire()
            .await
            .unwrap_err()
            .is_timed_out()
    );
    let participants = lock.read_lock().participants().await.unwrap();
    let waits_for = |index: usize| participants[index].waits_for.clone();
    let path = |index: usize| Some(participants[index].path.clone());
    assert_eq!(participants.len(), 5);
    assert_eq!((waits_for(0), waits_for(1)), (None, None));
    assert_eq!(
        waits_for(2),
        path(1),
        "the writer should wait for the last reader"
    );
    assert_eq!((waits_for(3), waits_for(4)), (path(2), path(2)));

    first.release().await.unwrap();
    assert!(!writer.is_finished());
    second.release().await.unwrap();
    let writer = with_timeout(writer).await.unwrap().unwrap();
    assert!(readers.iter().all(|reader| !reader.is_finished()));
    writer.release().await.unwrap();
    let mut held = Vec::new();
    for reader in readers {
        held.push(with_timeout(reader).await.unwrap().unwrap());
    }
    assert!(held.iter().all(Guard::is_held));
    drop(held);
    fixture.wait_clean(&client).await;
}

/// Checks that there is no herd effect. Each reader lists the children once when the writer
/// releases the lock, and readers never wake each other.
#[tokio::test]
async fn fs_r7_readers_are_woken_only_by_preceding_writer() {
    let fixture = fixture("herd").await;
    let observer = fixture.client().await;
    let (readers_client, proxy) = fixture.proxied(LONG_SESSION).await;
    let writer = with_timeout(lock(&fixture, &observer).write_lock().acquire())
        .await
        .unwrap();
    let lock = lock(&fixture, &readers_client);
    let mut readers = Vec::new();
    for _ in 0..50 {
        readers.push(spawn_waiter(&lock, false).await);
    }
    // Every reader watches its own node and the writer's node.
    eventually("watches from all readers", WAIT_TIMEOUT, async || {
        (fixture.watches().await == 52).then_some(())
    })
    .await;
    let before = proxy.requests().len();
    writer.release().await.unwrap();
    for reader in readers {
        with_timeout(reader)
            .await
            .unwrap()
            .unwrap()
            .release()
            .await
            .unwrap();
    }
    let requests = proxy.requests().split_off(before);
    let lists = requests.iter().filter(|op| **op == OpCode::GET_CHILDREN2);
    assert_eq!(lists.count(), 50);
    fixture.wait_clean(&observer).await;
}

#[tokio::test]
async fn fs_r11_cancelled_writer_unblocks_queued_readers() {
    let fixture = fixture("cancelled-writer").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let lock = lock(&fixture, &client);
    let first = with_timeout(lock.read_lock().acquire()).await.unwrap();
    let writer = spawn_waiter(&self::lock(&fixture, &other), true).await;
    let readers = [
        spawn_waiter(&lock, false).await,
        spawn_waiter(&lock, false).await,
    ];
    assert!(readers.iter().all(|reader| !reader.is_finished()));
    writer.abort();
    for reader in readers {
        let reader = with_timeout(reader).await.unwrap().unwrap();
        assert!(reader.is_held() && first.is_held());
    }
    drop(first);
    fixture.wait_clean(&client).await;
}

/// CURATOR-211: a reader whose node is missing from the child list must not acquire the lock.
#[tokio::test]
async fn curator_211_reader_requeues_when_its_node_is_deleted() {
    let fixture = fixture("vanish").await;
    let client = fixture.client().await;
    let lock = lock(&fixture, &client);
    let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
    let reader = spawn_waiter(&lock, false).await;
    let reader_path = async || {
        let participants = lock.read_lock().participants().await.unwrap();
        participants.get(1).map(|reader| reader.path.clone())
    };
    let first = reader_path().await.unwrap();
    client.delete(&first).await.unwrap();
    let new_path = eventually("a replacement reader node", WAIT_TIMEOUT, reader_path).await;
    assert!(new_path != first && !reader.is_finished() && writer.is_held());
    writer.release().await.unwrap();
    let reader = with_timeout(reader).await.unwrap().unwrap();
    assert_eq!(reader.path(), new_path.as_path());
    reader.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn fs_r4_waiting_reader_requeues_after_session_expiry() {
    let fixture = fixture("expired-reader").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let writer = with_timeout(lock(&fixture, &client).write_lock().acquire()).await;
    let reader = spawn_waiter(&lock(&fixture, &other), false).await;
    let old_session = other.session_id();
    fixture.kill_session(&other).await;
    let requeued = eventually(
        "a reader node in the new session",
        WAIT_TIMEOUT,
        async || {
            let participants = lock(&fixture, &client).read_lock().participants().await;
            let reader = participants.unwrap().into_iter().nth(1)?;
            (reader.session != old_session).then_some(reader)
        },
    )
    .await;
    assert!(!reader.is_finished());
    writer.unwrap().release().await.unwrap();
    let reader = with_timeout(reader).await.unwrap().unwrap();
    assert_eq!(reader.path(), requeued.path.as_path());
    reader.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// CURATOR-276, CURATOR-621: a queued writer must not acquire the lock while the current writer
/// downgrades to a read lock.
#[tokio::test]
async fn curator_276_downgrade_keeps_queued_writer_waiting() {
    let fixture = fixture("downgrade").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let lock = lock(&fixture, &client);
    let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
    let (token, sequence) = (writer.fencing_token(), sequence_number(&writer));
    let next = spawn_waiter(&self::lock(&fixture, &other), true).await;
    let reader = with_timeout(lock.downgrade(writer)).await.unwrap();
    assert_eq!(
        reader.fencing_token(),
        token,
        "downgrading must keep the fencing token, or the next writer would be fenced out"
    );
    assert_eq!(sequence_number(&reader), sequence);
    assert!(reader.path().as_str().contains("__READ__"));
    reader.verify().await.unwrap();
    let participants = lock.write_lock().participants().await.unwrap();
    let holds: Vec<_> = participants.iter().map(Participant::is_holder).collect();
    assert_eq!(holds, [true, false]);
    assert!(!next.is_finished());
    reader.release().await.unwrap();
    let next = with_timeout(next).await.unwrap().unwrap();
    assert!(next.fencing_token() > token);
    next.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

fn sequence_number(guard: &Guard) -> String {
    let name = guard.path().name().unwrap().to_owned();
    name[name.len() - 10..].to_owned()
}

#[tokio::test]
async fn downgrade_rejects_read_guard_and_unrelated_guard() {
    let fixture = fixture("wrong-guard").await;
    let client = fixture.client().await;
    let lock = lock(&fixture, &client);
    let reader = with_timeout(lock.read_lock().acquire()).await.unwrap();
    let mutex = InterProcessMutex::new(&client, format!("{}/mutex", fixture.path)).unwrap();
    let mutex_guard = with_timeout(mutex.acquire()).await.unwrap();
    for guard in [reader, mutex_guard] {
        let error = lock.downgrade(guard).await.unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::Lock(LockError::WriteLockNotHeld)),
            "{error}"
        );
    }
}

#[tokio::test]
async fn cancelled_downgrade_leaks_no_node_or_watch() {
    let fixture = fixture("cancel").await;
    let client = fixture.client().await;
    let observer = fixture.client().await;
    let lock = lock(&fixture, &client);
    for polls in 1.. {
        let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
        let done = with_timeout(drop_after(lock.downgrade(writer), polls)).await;
        let finished = done.is_some();
        drop(done);
        fixture.wait_clean(&observer).await;
        if finished {
            assert!(polls > 2, "too few await points were exercised");
            break;
        }
    }
}

#[tokio::test]
async fn downgrade_survives_connection_loss() {
    let fixture = fixture("downgrade-cut").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let lock = lock(&fixture, &client);
    for op in [OpCode::CREATE2, OpCode::GET_DATA, OpCode::DELETE] {
        for fate in [RequestFate::Withheld, RequestFate::Delivered] {
            let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
            proxy.disconnect_at_request(op, 1, fate);
            let reader = with_timeout(lock.downgrade(writer)).await.unwrap();
            with_timeout(reader.wait_resolved()).await.unwrap();
            assert_eq!(
                fixture.children(&observer).await,
                [reader.path().name().unwrap()]
            );
            reader.release().await.unwrap();
            proxy.heal();
        }
    }
}

/// If the session expires during a downgrade, the client must not end up holding a lock in its new
/// session.
#[tokio::test]
async fn downgrade_fails_after_session_expiry() {
    let fixture = fixture("downgrade-expired").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let lock = lock(&fixture, &client);
    let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
    proxy.refuse(true);
    proxy.disconnect_all();
    let downgrading = tokio::spawn({
        let lock = lock.clone();
        async move { lock.downgrade(writer).await }
    });
    fixture.kill_session(&client).await;
    proxy.refuse(false);
    let error = with_timeout(downgrading).await.unwrap().unwrap_err();
    assert!(error.is_lost(), "{error}");
    fixture.wait_clean(&observer).await;
}

/// A writer may also acquire the read lock. A reader that tries to acquire the write lock gets an
/// error, because waiting would deadlock.
#[tokio::test]
async fn writer_can_acquire_read_lock_but_reader_cannot_upgrade() {
    let fixture = fixture("owner").await;
    let client = fixture.client().await;
    let lock = lock(&fixture, &client);
    let owner = Owner::new();
    let writer = with_timeout(lock.write_lock().acquire_as(&owner))
        .await
        .unwrap();
    let mut reader = Box::pin(lock.read_lock().acquire_as(&owner));
    assert!(is_pending(reader.as_mut()).await);
    assert!(
        lock.write_lock().is_held_by(&owner),
        "the write lock should stay held while its owner acquires the read lock"
    );
    let reader = with_timeout(reader).await.unwrap();
    let reentered = with_timeout(lock.read_lock().acquire_as(&owner))
        .await
        .unwrap();
    assert_eq!(reader.path(), reentered.path());
    assert_eq!(reader.fencing_token(), writer.fencing_token());
    assert!(lock.write_lock().is_held_by(&owner) && lock.read_lock().is_held_by(&owner));
    writer.release().await.unwrap();
    assert!(!lock.write_lock().is_held_by(&owner) && lock.read_lock().is_held_by(&owner));
    let error = with_timeout(lock.write_lock().acquire_as(&owner))
        .await
        .unwrap_err();
    assert!(
        matches!(
            error.kind(),
            ErrorKind::Lock(LockError::UpgradeWouldDeadlock)
        ),
        "{error}"
    );
    drop((reader, reentered));
    let writer = with_timeout(lock.write_lock().acquire_as(&owner))
        .await
        .unwrap();
    writer.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_lock_is_exclusive_under_random_workload() {
    /// The amount that each writer adds to the `holders` counter. Each reader adds 1.
    const WRITER: usize = 1_000;
    let fixture = fixture("random").await;
    let observer = fixture.client().await;
    let seed = testkit::seed();
    let holders = Arc::new(AtomicUsize::new(0));
    let mut tasks = Vec::new();
    for number in 0..8u64 {
        let lock = lock(&fixture, &fixture.client().await);
        let holders = Arc::clone(&holders);
        tasks.push(tokio::spawn(async move {
            let mut rng = fastrand::Rng::with_seed(seed.wrapping_add(number));
            let mut concurrency = BTreeSet::new();
            for _ in 0..25 {
                let is_writer = rng.u8(..3) == 0;
                let polls = rng.usize(1..12);
                let guard = match (is_writer, rng.u8(..4)) {
                    (true, 0) => drop_after(lock.write_lock().acquire(), polls).await,
                    (false, 0) => drop_after(lock.read_lock().acquire(), polls).await,
                    (true, _) => Some(lock.write_lock().acquire().await),
                    (false, _) => Some(lock.read_lock().acquire().await),
                };
                let Some(mut guard) = guard.transpose().unwrap() else {
                    continue;
                };
                let weight = if is_writer { WRITER } else { 1 };
                let others = holders.fetch_add(weight, Ordering::SeqCst);
                assert!(
                    others == 0 || !is_writer && others < WRITER,
                    "conflicting lock holders: added {weight} when the holder count was {others}; \
                     seed {seed}"
                );
                concurrency.insert(others);
                for _ in 0..rng.u8(..6) {
                    tokio::task::yield_now().await;
                }
                if is_writer && rng.bool() {
                    // From here on, other readers may acquire the lock but writers may not.
                    holders.fetch_sub(WRITER - 1, Ordering::SeqCst);
                    guard = lock.downgrade(guard).await.unwrap();
                    tokio::task::yield_now().await;
                    holders.fetch_sub(1, Ordering::SeqCst);
                } else {
                    holders.fetch_sub(weight, Ordering::SeqCst);
                }
                if rng.bool() {
                    drop(guard);
                } else {
                    guard.release().await.unwrap();
                }
            }
            concurrency
        }));
    }
    let mut concurrency = BTreeSet::new();
    for task in tasks {
        let seen = tokio::time::timeout(WAIT_TIMEOUT * 4, task).await;
        concurrency.extend(seen.expect("tasks should not deadlock").unwrap());
    }
    assert!(
        concurrency.len() > 1,
        "no two readers ever held the lock concurrently"
    );
    fixture.wait_clean(&observer).await;
}

#[tokio::test]
async fn read_acquire_times_out_while_write_lock_is_held() {
    let fixture = fixture("timeout").await;
    let client = fixture.client().await;
    let lock = lock(&fixture, &client);
    let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
    let waited = lock.read_lock().acquire_timeout(Duration::from_millis(50));
    assert!(with_timeout(waited).await.unwrap_err().is_timed_out());
    writer.release().await.unwrap();
    let reader = lock.read_lock().acquire_timeout(Duration::ZERO);
    with_timeout(reader).await.unwrap().release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// `downgrade` must reject a multi-lock guard. Such a guard holds several locks at once, so it is
/// not a valid write guard for any one of them.
#[tokio::test]
async fn downgrade_rejects_multi_lock_guard() {
    let fixture = fixture("several").await;
    let client = fixture.client().await;
    let [first, second] = ["first", "second"].map(|name| {
        InterProcessReadWriteLock::new(&client, format!("{}/{name}", fixture.path)).unwrap()
    });
    // Make the first lock's sequence numbers higher than those of the second lock.
    for _ in 0..5 {
        let guard = with_timeout(first.write_lock().acquire()).await.unwrap();
        guard.release().await.unwrap();
    }
    let both = InterProcessMultiLock::builder()
        .lock(first.write_lock())
        .lock(second.write_lock());
    let guard = with_timeout(both.build().unwrap().acquire()).await.unwrap();
    let next = spawn_waiter(&second, true).await;
    let reader = second.downgrade(guard).await;
    let next = with_timeout(next).await.unwrap().unwrap();
    assert!(next.is_held());
    let error = reader.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::Lock(LockError::WriteLockNotHeld)),
        "{error}"
    );
}

#[tokio::test]
async fn downgrade_rejects_guard_from_another_client() {
    let fixture = fixture("anothers").await;
    let client = fixture.client().await;
    let other_lock = lock(&fixture, &fixture.client().await);
    let guard = with_timeout(other_lock.write_lock().acquire())
        .await
        .unwrap();
    let error = lock(&fixture, &client).downgrade(guard).await.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::Lock(LockError::WriteLockNotHeld)),
        "{error}"
    );
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn downgraded_guard_keeps_original_fencing_token() {
    let fixture = fixture("token").await;
    let client = fixture.client().await;
    let lock = lock(&fixture, &client);
    let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
    let token = writer.fencing_token();
    let reader = with_timeout(lock.downgrade(writer)).await.unwrap();
    let participants = lock.read_lock().participants().await.unwrap();
    assert_eq!(reader.fencing_token(), token);
    assert!(participants[0].fencing_token > token);
}
