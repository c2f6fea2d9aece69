//! `InterProcessReadWriteLock`: readers together, writers alone, and the way from one side to the other. What its write side has in
//! common with other locks is in `one_at_a_time`.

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
    Owner, Participant,
};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("read-write-{test}")).await
}

fn lock(fixture: &RecipeFixture, client: &Client) -> InterProcessReadWriteLock {
    InterProcessReadWriteLock::new(client, &fixture.path).unwrap()
}

/// Waits on a task for one side, with a place in the queue when this returns.
async fn queued(
    lock: &InterProcessReadWriteLock,
    writes: bool,
) -> JoinHandle<Result<Guard, Error>> {
    let mut waiting = if writes {
        lock.write_lock().enter().await.unwrap()
    } else {
        lock.read_lock().enter().await.unwrap()
    };
    tokio::spawn(async move { waiting.wait().await })
}

#[tokio::test]
async fn nodes_are_those_of_curator() {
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

/// Readers hold together; a writer that waits keeps later readers waiting, too.
#[tokio::test]
async fn readers_share_and_nobody_overtakes_a_writer() {
    let fixture = fixture("fair").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let lock = lock(&fixture, &client);
    let first = with_timeout(lock.read_lock().acquire()).await.unwrap();
    let second = with_timeout(lock.read_lock().try_acquire())
        .await
        .unwrap()
        .unwrap();
    let writer = queued(&self::lock(&fixture, &other), true).await;
    let readers = [queued(&lock, false).await, queued(&lock, false).await];
    assert!(lock.read_lock().try_acquire().await.unwrap().is_none());
    let participants = lock.read_lock().participants().await.unwrap();
    let waits_for = |at: usize| participants[at].waits_for.clone();
    let path = |at: usize| Some(participants[at].path.clone());
    assert_eq!(participants.len(), 5);
    assert_eq!((waits_for(0), waits_for(1)), (None, None));
    assert_eq!(
        waits_for(2),
        path(1),
        "the writer waits for the last reader"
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

/// R7: one writer lets go, and each reader behind it looks once; readers that come and go wake no reader.
#[tokio::test]
async fn fs_r7_readers_are_woken_by_their_writer_alone() {
    let fixture = fixture("herd").await;
    let watcher = fixture.client().await;
    let (crowd, proxy) = fixture.proxied(LONG_SESSION).await;
    let writer = with_timeout(lock(&fixture, &watcher).write_lock().acquire())
        .await
        .unwrap();
    let lock = lock(&fixture, &crowd);
    let mut readers = Vec::new();
    for _ in 0..50 {
        readers.push(queued(&lock, false).await);
    }
    // Each watches its own node, and all of them the writer's.
    eventually("all wait", WAIT_TIMEOUT, async || {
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
    let made = proxy.requests().split_off(before);
    let lists = made.iter().filter(|op| **op == OpCode::GET_CHILDREN2);
    assert_eq!(lists.count(), 50);
    fixture.wait_clean(&watcher).await;
}

/// R11: a writer that gives up lets those in whom it kept waiting.
#[tokio::test]
async fn fs_r11_readers_behind_a_cancelled_writer_go_on() {
    let fixture = fixture("cancelled-writer").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let lock = lock(&fixture, &client);
    let first = with_timeout(lock.read_lock().acquire()).await.unwrap();
    let writer = queued(&self::lock(&fixture, &other), true).await;
    let readers = [queued(&lock, false).await, queued(&lock, false).await];
    assert!(readers.iter().all(|reader| !reader.is_finished()));
    writer.abort();
    for reader in readers {
        let reader = with_timeout(reader).await.unwrap().unwrap();
        assert!(reader.is_held() && first.is_held());
    }
    drop(first);
    fixture.wait_clean(&client).await;
}

/// CURATOR-211: a reader whose node is not in the list is not let in.
#[tokio::test]
async fn curator_211_a_reader_whose_node_is_deleted_queues_again() {
    let fixture = fixture("vanish").await;
    let client = fixture.client().await;
    let lock = lock(&fixture, &client);
    let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
    let reader = queued(&lock, false).await;
    let second = async || {
        let participants = lock.read_lock().participants().await.unwrap();
        participants.get(1).map(|reader| reader.path.clone())
    };
    let first = second().await.unwrap();
    client.delete(&first).await.unwrap();
    let again = eventually("another node", WAIT_TIMEOUT, second).await;
    assert!(again != first && !reader.is_finished() && writer.is_held());
    writer.release().await.unwrap();
    let reader = with_timeout(reader).await.unwrap().unwrap();
    assert_eq!(reader.path(), again.as_path());
    reader.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// R4: a reader that waits queues again when its session ends, and is let in with a node of the next one.
#[tokio::test]
async fn fs_r4_a_waiting_reader_whose_session_ends_queues_again() {
    let fixture = fixture("expired-reader").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let writer = with_timeout(lock(&fixture, &client).write_lock().acquire()).await;
    let reader = queued(&lock(&fixture, &other), false).await;
    let last = other.session_id();
    fixture.kill_session(&other).await;
    let waits = eventually("queued again", WAIT_TIMEOUT, async || {
        let participants = lock(&fixture, &client).read_lock().participants().await;
        let reader = participants.unwrap().into_iter().nth(1)?;
        (reader.session != last).then_some(reader)
    })
    .await;
    assert!(!reader.is_finished());
    writer.unwrap().release().await.unwrap();
    let reader = with_timeout(reader).await.unwrap().unwrap();
    assert_eq!(reader.path(), waits.path.as_path());
    reader.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// CURATOR-276, CURATOR-621: with a writer in the queue, a writer goes on as a reader, and the next one has to wait.
#[tokio::test]
async fn curator_276_a_writer_that_goes_on_as_a_reader_lets_no_writer_in() {
    let fixture = fixture("downgrade").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let lock = lock(&fixture, &client);
    let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
    let (token, number) = (writer.fencing_token(), number(&writer));
    let next = queued(&self::lock(&fixture, &other), true).await;
    let reader = with_timeout(lock.downgrade(writer)).await.unwrap();
    assert_eq!(
        reader.fencing_token(),
        token,
        "or a resource would refuse the next writer"
    );
    assert_eq!(self::number(&reader), number);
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

fn number(guard: &Guard) -> String {
    let name = guard.path().name().unwrap().to_owned();
    name[name.len() - 10..].to_owned()
}

#[tokio::test]
async fn a_guard_of_something_else_is_not_downgraded() {
    let fixture = fixture("wrong-guard").await;
    let client = fixture.client().await;
    let lock = lock(&fixture, &client);
    let reader = with_timeout(lock.read_lock().acquire()).await.unwrap();
    let mutex = InterProcessMutex::new(&client, format!("{}/mutex", fixture.path)).unwrap();
    let stranger = with_timeout(mutex.acquire()).await.unwrap();
    for guard in [reader, stranger] {
        let error = lock.downgrade(guard).await.unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::WriteLockNotHeld),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_downgrade_dropped_at_any_await_point_leaves_nothing() {
    let fixture = fixture("cancel").await;
    let client = fixture.client().await;
    let watcher = fixture.client().await;
    let lock = lock(&fixture, &client);
    for polls in 1.. {
        let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
        let done = with_timeout(drop_after(lock.downgrade(writer), polls)).await;
        let finished = done.is_some();
        drop(done);
        fixture.wait_clean(&watcher).await;
        if finished {
            assert!(polls > 2, "nothing was swept");
            break;
        }
    }
}

#[tokio::test]
async fn a_downgrade_goes_on_through_lost_connections() {
    let fixture = fixture("downgrade-cut").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let lock = lock(&fixture, &client);
    for op in [OpCode::CREATE2, OpCode::GET_DATA, OpCode::DELETE] {
        for reach in [RequestFate::Withheld, RequestFate::Delivered] {
            let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
            proxy.disconnect_at_request(op, 1, reach);
            let reader = with_timeout(lock.downgrade(writer)).await.unwrap();
            with_timeout(reader.wait_resolved()).await.unwrap();
            assert_eq!(
                fixture.children(&watcher).await,
                [reader.path().name().unwrap()]
            );
            reader.release().await.unwrap();
            proxy.heal();
        }
    }
}

/// The session ends between the two steps of a downgrade: nothing is held in the next one.
#[tokio::test]
async fn a_downgrade_does_not_go_on_in_the_next_session() {
    let fixture = fixture("downgrade-expired").await;
    let watcher = fixture.client().await;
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
    fixture.wait_clean(&watcher).await;
}

/// An owner may read what it writes; it is told that it cannot write what it reads.
#[tokio::test]
async fn an_owner_reads_what_it_writes_and_does_not_wait_for_itself() {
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
        "also while the owner acquires the other side"
    );
    let reader = with_timeout(reader).await.unwrap();
    let again = with_timeout(lock.read_lock().acquire_as(&owner))
        .await
        .unwrap();
    assert_eq!(reader.path(), again.path());
    assert_eq!(reader.fencing_token(), writer.fencing_token());
    assert!(lock.write_lock().is_held_by(&owner) && lock.read_lock().is_held_by(&owner));
    writer.release().await.unwrap();
    assert!(!lock.write_lock().is_held_by(&owner) && lock.read_lock().is_held_by(&owner));
    let error = with_timeout(lock.write_lock().acquire_as(&owner))
        .await
        .unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::UpgradeWouldDeadlock),
        "{error}"
    );
    drop((reader, again));
    let writer = with_timeout(lock.write_lock().acquire_as(&owner))
        .await
        .unwrap();
    writer.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// Many readers or one writer, whatever the schedule.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_schedules_never_let_a_writer_in_beside_others() {
    /// Added for a writer; readers count one each.
    const WRITER: usize = 1_000;
    let fixture = fixture("random").await;
    let watcher = fixture.client().await;
    let seed = testkit::seed();
    let inside = Arc::new(AtomicUsize::new(0));
    let mut tasks = Vec::new();
    for number in 0..8u64 {
        let lock = lock(&fixture, &fixture.client().await);
        let inside = Arc::clone(&inside);
        tasks.push(tokio::spawn(async move {
            let mut random = fastrand::Rng::with_seed(seed.wrapping_add(number));
            let mut together = BTreeSet::new();
            for _ in 0..25 {
                let writes = random.u8(..3) == 0;
                let polls = random.usize(1..12);
                let guard = match (writes, random.u8(..4)) {
                    (true, 0) => drop_after(lock.write_lock().acquire(), polls).await,
                    (false, 0) => drop_after(lock.read_lock().acquire(), polls).await,
                    (true, _) => Some(lock.write_lock().acquire().await),
                    (false, _) => Some(lock.read_lock().acquire().await),
                };
                let Some(mut guard) = guard.transpose().unwrap() else {
                    continue;
                };
                let own = if writes { WRITER } else { 1 };
                let others = inside.fetch_add(own, Ordering::SeqCst);
                assert!(
                    others == 0 || !writes && others < WRITER,
                    "{others} beside {own}; seed {seed}"
                );
                together.insert(others);
                for _ in 0..random.u8(..6) {
                    tokio::task::yield_now().await;
                }
                if writes && random.bool() {
                    // From here on readers may come in, and no writer.
                    inside.fetch_sub(WRITER - 1, Ordering::SeqCst);
                    guard = lock.downgrade(guard).await.unwrap();
                    tokio::task::yield_now().await;
                    inside.fetch_sub(1, Ordering::SeqCst);
                } else {
                    inside.fetch_sub(own, Ordering::SeqCst);
                }
                if random.bool() {
                    drop(guard);
                } else {
                    guard.release().await.unwrap();
                }
            }
            together
        }));
    }
    let mut together = BTreeSet::new();
    for task in tasks {
        let seen = tokio::time::timeout(WAIT_TIMEOUT * 4, task).await;
        together.extend(seen.expect("no deadlock").unwrap());
    }
    assert!(together.len() > 1, "no two readers ever held together");
    fixture.wait_clean(&watcher).await;
}

#[tokio::test]
async fn a_reader_waits_for_a_limited_time() {
    let fixture = fixture("timeout").await;
    let client = fixture.client().await;
    let lock = lock(&fixture, &client);
    let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
    let waited = lock.read_lock().acquire_timeout(Duration::from_millis(50));
    assert!(with_timeout(waited).await.unwrap().is_none());
    writer.release().await.unwrap();
    let reader = lock.read_lock().acquire_timeout(Duration::ZERO);
    with_timeout(reader)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
    fixture.wait_clean(&client).await;
}

/// A guard of several locks holds another node in each of them.
#[tokio::test]
async fn several_locks_are_not_downgraded_as_one() {
    let fixture = fixture("several").await;
    let client = fixture.client().await;
    let [first, second] = ["first", "second"].map(|name| {
        InterProcessReadWriteLock::new(&client, format!("{}/{name}", fixture.path)).unwrap()
    });
    // The numbers of the first are ahead of those of the second.
    for _ in 0..5 {
        let guard = with_timeout(first.write_lock().acquire()).await.unwrap();
        guard.release().await.unwrap();
    }
    let both = InterProcessMultiLock::builder()
        .lock(first.write_lock())
        .lock(second.write_lock());
    let guard = with_timeout(both.build().unwrap().acquire()).await.unwrap();
    let next = queued(&second, true).await;
    let reader = second.downgrade(guard).await;
    let next = with_timeout(next).await.unwrap().unwrap();
    assert!(next.is_held());
    let error = reader.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::WriteLockNotHeld),
        "{error}"
    );
}

#[tokio::test]
async fn a_guard_of_another_client_is_refused_and_not_called_lost() {
    let fixture = fixture("anothers").await;
    let client = fixture.client().await;
    let theirs = lock(&fixture, &fixture.client().await);
    let guard = with_timeout(theirs.write_lock().acquire()).await.unwrap();
    let error = lock(&fixture, &client).downgrade(guard).await.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::WriteLockNotHeld),
        "{error}"
    );
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn a_reader_that_was_the_writer_keeps_its_token_and_has_a_newer_node() {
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
