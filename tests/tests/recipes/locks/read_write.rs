//! Tests for `InterProcessReadWriteLock`: shared reads, exclusive writes and downgrades.
//!
//! Behavior that the write lock shares with other locks is tested in `exclusive`.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use testkit::cancel::{drop_after, is_pending};
use testkit::proxy::RequestFate;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe::spawn_queued;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use tests::recipe_support::locks::{
    acquire_and_release, completes_within, join_contenders, release_or_drop,
};
use tests::recipe_support::{assert_kind, assert_times_out, fails, ok, setup, wait_watches};
use tokio::task::{JoinHandle, JoinSet};
use zk_client::{Client, OpCode};
use zk_recipes::error::LockError;
use zk_recipes::inspect::Participant;
use zk_recipes::locks::{InterProcessMultiLock, InterProcessReadWriteLock};
use zk_recipes::{Error, Guard, InterProcessMutex};

fn lock(fixture: &RecipeFixture, client: &Client) -> InterProcessReadWriteLock {
    InterProcessReadWriteLock::new(client, &fixture.path).unwrap()
}

/// Spawns a task that acquires the read or write lock, and waits until it is queued.
async fn spawn_waiter(
    lock: &InterProcessReadWriteLock,
    is_writer: bool,
) -> JoinHandle<Result<Guard, Error>> {
    if is_writer {
        spawn_queued(lock).await
    } else {
        spawn_queued(lock.read_lock()).await
    }
}

#[tokio::test]
async fn node_names_match_curator() {
    let (fixture, client) = setup("read-write-wire").await;
    let lock = lock(&fixture, &client);
    let guard = ok(lock.read_lock().acquire()).await;
    let name = |guard: &Guard| {
        zk_client::__private::protected::normalize(guard.path().name().unwrap()).to_owned()
    };
    assert_eq!(name(&guard), "__READ__0000000000");
    guard.release().await.unwrap();
    let guard = ok(lock.write_lock().acquire()).await;
    assert_eq!(name(&guard), "__WRIT__0000000001");
    guard.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn readers_share_lock_but_do_not_overtake_waiting_writer() {
    let (fixture, client) = setup("read-write-fair").await;
    let other = fixture.client().await;
    let lock = lock(&fixture, &client);
    let first = ok(lock.read_lock().acquire()).await;
    let second = ok(lock.read_lock().try_acquire()).await;
    let writer = spawn_waiter(&self::lock(&fixture, &other), true).await;
    let readers = [
        spawn_waiter(&lock, false).await,
        spawn_waiter(&lock, false).await,
    ];
    assert_times_out(lock.read_lock().try_acquire()).await;
    let participants = lock.read_lock().participants().await.unwrap();
    let waits_for = |index: usize| participants[index].waits_for.clone();
    let path = |index: usize| Some(participants[index].path.clone());
    assert_eq!(participants.len(), 5);
    assert_eq!((waits_for(0), waits_for(1)), (None, None));
    // The writer waits for the last reader.
    assert_eq!(waits_for(2), path(1));
    assert_eq!((waits_for(3), waits_for(4)), (path(2), path(2)));

    first.release().await.unwrap();
    assert!(!writer.is_finished());
    second.release().await.unwrap();
    let writer = ok(writer).await.unwrap();
    assert!(readers.iter().all(|reader| !reader.is_finished()));
    writer.release().await.unwrap();
    let mut held = Vec::new();
    for reader in readers {
        held.push(ok(reader).await.unwrap());
    }
    assert!(held.iter().all(Guard::is_held));
    drop(held);
    fixture.wait_clean(&client).await;
}

/// Checks that there is no herd effect. Each reader lists the children once when the writer
/// releases the lock, and readers never wake each other.
#[tokio::test]
async fn fs_r7_readers_are_woken_only_by_preceding_writer() {
    let (fixture, observer) = setup("read-write-herd").await;
    let (readers_client, proxy) = fixture.proxied(LONG_SESSION).await;
    let writer = ok(lock(&fixture, &observer).write_lock().acquire()).await;
    let lock = lock(&fixture, &readers_client);
    let mut readers = Vec::new();
    for _ in 0..50 {
        readers.push(spawn_waiter(&lock, false).await);
    }
    // Every reader watches its own node and the writer's node.
    wait_watches(&fixture, 52).await;
    let before = proxy.requests().len();
    writer.release().await.unwrap();
    for reader in readers {
        ok(reader).await.unwrap().release().await.unwrap();
    }
    let requests = proxy.requests().split_off(before);
    let lists = requests.iter().filter(|op| **op == OpCode::GET_CHILDREN2);
    assert_eq!(lists.count(), 50);
    fixture.wait_clean(&observer).await;
}

#[tokio::test]
async fn fs_r11_cancelled_writer_unblocks_queued_readers() {
    let (fixture, client) = setup("read-write-cancelled-writer").await;
    let other = fixture.client().await;
    let lock = lock(&fixture, &client);
    let first = ok(lock.read_lock().acquire()).await;
    let writer = spawn_waiter(&self::lock(&fixture, &other), true).await;
    let readers = [
        spawn_waiter(&lock, false).await,
        spawn_waiter(&lock, false).await,
    ];
    assert!(readers.iter().all(|reader| !reader.is_finished()));
    writer.abort();
    for reader in readers {
        let reader = ok(reader).await.unwrap();
        assert!(reader.is_held() && first.is_held());
    }
    drop(first);
    fixture.wait_clean(&client).await;
}

/// CURATOR-211: a reader whose node is missing from the child list must not acquire the lock.
#[tokio::test]
async fn curator_211_reader_requeues_when_its_node_is_deleted() {
    let (fixture, client) = setup("read-write-vanish").await;
    let lock = lock(&fixture, &client);
    let writer = ok(lock.write_lock().acquire()).await;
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
    let reader = ok(reader).await.unwrap();
    assert_eq!(reader.path(), new_path.as_path());
    reader.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn fs_r4_waiting_reader_requeues_after_session_expiry() {
    let (fixture, client) = setup("read-write-expired-reader").await;
    let other = fixture.client().await;
    let writer = with_timeout(lock(&fixture, &client).write_lock().acquire()).await;
    let reader = spawn_waiter(&lock(&fixture, &other), false).await;
    let old_session = other.session_id();
    fixture.kill_session(&other).await;
    let requeued = eventually("the reader requeues", WAIT_TIMEOUT, async || {
        let participants = lock(&fixture, &client).read_lock().participants().await;
        let reader = participants.unwrap().into_iter().nth(1)?;
        (reader.session != old_session).then_some(reader)
    })
    .await;
    assert!(!reader.is_finished());
    writer.unwrap().release().await.unwrap();
    let reader = ok(reader).await.unwrap();
    assert_eq!(reader.path(), requeued.path.as_path());
    reader.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// CURATOR-276, CURATOR-621: a queued writer must not acquire the lock while the current writer
/// downgrades to a read lock.
#[tokio::test]
async fn curator_276_downgrade_keeps_queued_writer_waiting() {
    let (fixture, client) = setup("read-write-downgrade").await;
    let other = fixture.client().await;
    let lock = lock(&fixture, &client);
    let writer = ok(lock.write_lock().acquire()).await;
    let (token, sequence) = (writer.fencing_token(), sequence_number(&writer));
    let next = spawn_waiter(&self::lock(&fixture, &other), true).await;
    let reader = ok(lock.downgrade(writer)).await;
    // Downgrading must keep the fencing token, or the next writer would be fenced out.
    assert_eq!(reader.fencing_token(), token);
    assert_eq!(sequence_number(&reader), sequence);
    assert!(reader.path().as_str().contains("__READ__"));
    reader.verify().await.unwrap();
    let participants = lock.write_lock().participants().await.unwrap();
    let holds: Vec<_> = participants.iter().map(Participant::is_holder).collect();
    assert_eq!(holds, [true, false]);
    // The reader's node is newer than the token that the guard reports.
    assert!(participants[0].fencing_token > token);
    assert!(!next.is_finished());
    reader.release().await.unwrap();
    let next = ok(next).await.unwrap();
    assert!(next.fencing_token() > token);
    next.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

fn sequence_number(guard: &Guard) -> String {
    let name = guard.path().name().unwrap().to_owned();
    name[name.len() - 10..].to_owned()
}

#[tokio::test]
async fn downgrade_rejects_read_guard_and_guard_of_another_lock_or_client() {
    let (fixture, client) = setup("read-write-wrong-guard").await;
    let lock = lock(&fixture, &client);
    let reader = ok(lock.read_lock().acquire()).await;
    let assert_rejected = async |guard| {
        let error = lock.downgrade(guard).await.unwrap_err();
        assert_kind!(error, Lock(LockError::WriteLockNotHeld));
    };
    assert_rejected(reader).await;
    let theirs = self::lock(&fixture, &fixture.client().await);
    assert_rejected(ok(theirs.write_lock().acquire()).await).await;
    fixture.wait_clean(&client).await;
    let mutex = InterProcessMutex::new(&client, format!("{}/mutex", fixture.path)).unwrap();
    assert_rejected(ok(mutex.acquire()).await).await;
}

#[tokio::test]
async fn cancelled_downgrade_leaks_no_node_or_watch() {
    let (fixture, client) = setup("read-write-cancel").await;
    let observer = fixture.client().await;
    let lock = lock(&fixture, &client);
    for polls in 1.. {
        let writer = ok(lock.write_lock().acquire()).await;
        let finished = completes_within(polls, lock.downgrade(writer)).await;
        fixture.wait_clean(&observer).await;
        if finished {
            assert!(polls > 2, "too few await points were exercised");
            break;
        }
    }
}

#[tokio::test]
async fn downgrade_survives_connection_loss() {
    let (fixture, observer) = setup("read-write-downgrade-cut").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let lock = lock(&fixture, &client);
    for op in [OpCode::CREATE2, OpCode::GET_DATA, OpCode::DELETE] {
        for fate in [RequestFate::Withheld, RequestFate::Delivered] {
            let writer = ok(lock.write_lock().acquire()).await;
            proxy.disconnect_at_request(op, 1, fate);
            let reader = ok(lock.downgrade(writer)).await;
            ok(reader.verify()).await;
            let name = reader.path().name().unwrap();
            assert_eq!(fixture.children(&observer).await, [name]);
            reader.release().await.unwrap();
            proxy.heal();
        }
    }
}

/// If the session expires during a downgrade, the client must not end up holding a lock in its new
/// session.
#[tokio::test]
async fn downgrade_fails_after_session_expiry() {
    let (fixture, observer) = setup("read-write-downgrade-expired").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let lock = lock(&fixture, &client);
    let writer = ok(lock.write_lock().acquire()).await;
    proxy.refuse(true);
    proxy.disconnect_all();
    let downgrading = tokio::spawn({
        let lock = lock.clone();
        async move { lock.downgrade(writer).await }
    });
    fixture.kill_session(&client).await;
    proxy.refuse(false);
    let error = ok(downgrading).await.unwrap_err();
    assert!(error.is_lost(), "{error}");
    fixture.wait_clean(&observer).await;
}

/// A writer may also acquire the read lock. A reader that tries to acquire the write lock gets an
/// error, because waiting would deadlock.
#[tokio::test]
async fn writer_can_acquire_read_lock_but_reader_cannot_upgrade() {
    let (fixture, client) = setup("read-write-owner").await;
    let lock = lock(&fixture, &client);
    let writer = ok(lock.write_lock().acquire()).await;
    // A canceled attempt must not block the next one, or leave a node behind.
    assert!(is_pending(pin!(writer.run(lock.read_lock().acquire()))).await);
    let reader = ok(writer.run(ok(lock.read_lock().acquire()))).await;
    assert_eq!(reader.fencing_token(), writer.fencing_token());
    assert_times_out(lock.read_lock().try_acquire()).await;

    ok(writer.release()).await;
    let other_reader = ok(lock.read_lock().try_acquire()).await;
    ok(other_reader.release()).await;
    let error = ok(reader.run(fails(lock.write_lock().acquire()))).await;
    assert_kind!(error, Lock(LockError::UpgradeWouldDeadlock));
    assert_times_out(lock.write_lock().try_acquire()).await;

    ok(reader.release()).await;
    ok(lock.write_lock().with_lock(async |_| ())).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_lock_is_exclusive_under_random_workload() {
    /// The amount that each writer adds to the `holders` counter. Each reader adds 1.
    const WRITER: usize = 1_000;
    let (fixture, observer) = setup("read-write-random").await;
    let seed = testkit::seed();
    let holders = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();
    for number in 0..8u64 {
        let lock = lock(&fixture, &fixture.client().await);
        let holders = Arc::clone(&holders);
        tasks.spawn(async move {
            let mut rng = fastrand::Rng::with_seed(seed.wrapping_add(number));
            let mut has_shared = false;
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
                has_shared |= others > 0;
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
                release_or_drop(guard, !rng.bool()).await;
            }
            has_shared
        });
    }
    let has_shared = join_contenders(tasks).await.contains(&true);
    assert!(has_shared, "no two readers ever held the lock concurrently");
    fixture.wait_clean(&observer).await;
}

#[tokio::test]
async fn read_acquire_times_out_while_write_lock_is_held() {
    let (fixture, client) = setup("read-write-timeout").await;
    let lock = lock(&fixture, &client);
    let writer = ok(lock.write_lock().acquire()).await;
    assert_times_out(lock.read_lock().acquire_timeout(Duration::from_millis(50))).await;
    writer.release().await.unwrap();
    let reader = lock.read_lock().acquire_timeout(Duration::ZERO);
    ok(reader).await.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// `downgrade` must reject a multi-lock guard. Such a guard holds several locks at once, so it is
/// not a valid write guard for any one of them.
#[tokio::test]
async fn downgrade_rejects_multi_lock_guard() {
    let (fixture, client) = setup("read-write-several").await;
    let [first, second] = ["first", "second"].map(|name| {
        InterProcessReadWriteLock::new(&client, format!("{}/{name}", fixture.path)).unwrap()
    });
    // Make the first lock's sequence numbers higher than those of the second lock.
    for _ in 0..5 {
        acquire_and_release(&first).await;
    }
    let both = InterProcessMultiLock::builder()
        .lock(first.write_lock())
        .lock(second.write_lock());
    let guard = ok(both.build().unwrap().acquire()).await;
    let other = fixture.client().await;
    let rival = InterProcessReadWriteLock::new(&other, second.write_lock().path()).unwrap();
    let next = spawn_waiter(&rival, true).await;
    let reader = second.downgrade(guard).await;
    let next = ok(next).await.unwrap();
    assert!(next.is_held());
    let error = reader.unwrap_err();
    assert_kind!(error, Lock(LockError::WriteLockNotHeld));
}
