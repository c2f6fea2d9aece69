//! Tests for reentrancy through guards and `reentrant` scopes, and for `with_lock`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use testkit::cancel::{drop_after, is_pending};
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use tests::recipe::spawn_queued;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat};
use tokio::runtime::Handle;
use tokio::sync::Barrier;
use tokio::sync::oneshot::{self, Sender};
use tokio::task::yield_now;
use tokio::time::sleep;
use zk_client::__private::BoxFuture;
use zk_client::{Client, OpCode, Outcome};
use zk_recipes::error::LockError;
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreMutex, reentrant,
};
use zk_recipes::{Error, Guard, InterProcessMutex};

use super::helpers::{new_mutex, simulated_server};
use crate::support::{assert_kind, assert_times_out, fails, ok};

async fn setup(name: &str) -> (RecipeFixture, Client, InterProcessMutex) {
    let fixture = RecipeFixture::new(&format!("reentrant-{name}")).await;
    let client = fixture.client().await;
    let mutex = fixture.mutex(&client);
    (fixture, client, mutex)
}

async fn is_blocked(mutex: &InterProcessMutex) -> bool {
    match mutex.try_acquire().await {
        Ok(guard) => guard.release().await.map(|()| false).unwrap(),
        Err(error) => {
            assert!(error.is_timed_out(), "{error}");
            true
        }
    }
}

/// A critical section that panics if it is entered concurrently.
#[derive(Default)]
struct Section {
    is_entered: AtomicBool,
    visits: AtomicUsize,
}

impl Section {
    async fn visit(&self) {
        assert!(
            !self.is_entered.swap(true, Ordering::SeqCst),
            "critical sections overlap"
        );
        for _ in 0..3 {
            yield_now().await;
        }
        self.is_entered.store(false, Ordering::SeqCst);
        self.visits.fetch_add(1, Ordering::SeqCst);
    }

    fn visits(&self) -> usize {
        self.visits.load(Ordering::SeqCst)
    }
}

#[tokio::test]
async fn every_acquire_method_reenters_through_another_instance_without_requests() {
    let fixture = RecipeFixture::new("reentrant-forms").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let (mutex, other) = (fixture.mutex(&client), fixture.mutex(&client));
    let work = mutex.with_lock(async |outer| {
        let check = async |guard: Result<Guard, Error>| {
            let guard = guard.unwrap();
            assert_eq!(guard.fencing_token(), outer.fencing_token());
            guard.release().await.unwrap();
        };
        check(other.acquire().await).await;
        check(other.acquire_timeout(Duration::ZERO).await).await;
        check(other.try_acquire().await).await;
        check(other.with_lock(async |inner| inner).await).await;
        check(
            other
                .with_lock_timeout(Duration::ZERO, async |inner| inner)
                .await,
        )
        .await;
        let watcher = outer.watcher();
        outer.release().await.unwrap();
        assert!(
            watcher.state() == zk_recipes::guard::LockState::Held,
            "the lock is held until the work ends"
        );
    });
    ok(work).await;
    assert!(proxy.request_count(OpCode::GET_CHILDREN2) <= 2);
    assert_eq!(proxy.request_count(OpCode::DELETE), 1);
    assert!(!is_blocked(&other).await);
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn scope_excludes_siblings_spawned_tasks_other_clients_and_other_lock_names() {
    let (fixture, client, mutex) = setup("outside").await;
    let foreign = fixture.mutex(&fixture.client().await);
    let renamed = InterProcessMutex::builder(&client, &fixture.path).lock_name("other-");
    let renamed = renamed.extra_lock_name("lock-").build().unwrap();
    let guard = ok(mutex.acquire()).await;
    let inside = guard.run(async {
        let spawned = mutex.clone();
        let spawned = tokio::spawn(async move { is_blocked(&spawned).await });
        assert!(spawned.await.unwrap());
        assert!(is_blocked(&foreign).await && is_blocked(&renamed).await);
        assert!(!is_blocked(&mutex).await);
    });
    let (inside, sibling) = with_timeout(async { tokio::join!(inside, is_blocked(&mutex)) }).await;
    inside.unwrap();
    assert!(sibling && is_blocked(&mutex).await);
}

#[tokio::test]
async fn scope_excludes_local_tasks_that_its_work_polls() {
    let (_fixture, _client, mutex) = setup("local-set").await;
    let (tasks, other) = (tokio::task::LocalSet::new(), mutex.clone());
    let work = reentrant(async {
        let guard = mutex.acquire().await?;
        let task = tasks.spawn_local(async move { is_blocked(&other).await });
        guard.run(tasks.run_until(task)).await
    });
    assert!(ok(work).await.unwrap());
}

#[tokio::test]
async fn future_that_leaves_the_scope_does_not_reenter() {
    let (fixture, client, mutex) = setup("escape").await;
    let unrelated = InterProcessMutex::new(&client, format!("{}-2", fixture.path)).unwrap();
    let guard = mutex.acquire().await.unwrap();
    let unrelated = unrelated.acquire().await.unwrap();
    let mut escaping = Box::pin(unrelated.run(async {
        assert!(!is_blocked(&mutex).await);
        let () = std::future::poll_fn({
            let mut is_first = true;
            move |_| match std::mem::take(&mut is_first) {
                true => std::task::Poll::Pending,
                false => std::task::Poll::Ready(()),
            }
        })
        .await;
        is_blocked(&mutex).await
    }));
    assert!(guard.run(is_pending(escaping.as_mut())).await.unwrap());
    assert!(ok(escaping).await);
}

#[tokio::test]
async fn guard_reentered_through_a_namespace_uses_that_namespace() {
    let (fixture, client, _) = setup("namespace").await;
    let view = client.with_namespace(&fixture.path).unwrap();
    let absolute = InterProcessMutex::new(&client, format!("{}/lock", fixture.path)).unwrap();
    let relative = InterProcessMutex::new(&view, "/lock").unwrap();
    let elsewhere = InterProcessMutex::new(&view, absolute.path()).unwrap();
    let work = absolute.with_lock(async |outer| {
        let inner = relative.acquire().await.unwrap();
        let full_path = format!("{}{}", fixture.path, inner.path());
        assert_eq!(full_path, outer.path().as_str());
        assert_eq!(inner.client().root(), view.root());
        let mut multi = inner.fenced_multi();
        multi.create("/data", "");
        multi.commit().await.unwrap();
        let unrelated = elsewhere.acquire().await.unwrap();
        assert_ne!(unrelated.fencing_token(), outer.fencing_token());
    });
    ok(work).await;
    assert!(synced_stat(&view, "/data").await.is_some());
}

/// Visits the section, then recurses twice concurrently: directly, and through `acquire` and `run`.
fn fork<'a>(mutex: &'a InterProcessMutex, section: &'a Section, depth: u32) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let work = mutex.with_lock(async |_| {
            section.visit().await;
            if let Some(depth) = depth.checked_sub(1) {
                let indirect = async {
                    mutex
                        .acquire()
                        .await?
                        .run(fork(mutex, section, depth))
                        .await
                };
                let ((), indirect) = tokio::join!(fork(mutex, section, depth), indirect);
                indirect.unwrap();
            }
            section.visit().await;
        });
        work.await.unwrap();
    })
}

#[tokio::test]
async fn concurrent_nested_with_lock_calls_exclude_each_other_at_every_depth() {
    let (fixture, client, mutex) = setup("join").await;
    let task = tokio::spawn(async move {
        let section = Section::default();
        tokio::join!(fork(&mutex, &section, 3), fork(&mutex, &section, 3));
        section.visits()
    });
    assert_eq!(ok(task).await, 2 * 15 * 2);
    fixture.wait_clean(&client).await;
}

async fn countdown(client: &Client, path: &str, depth: u32) -> Result<u32, Error> {
    let mutex = InterProcessMutex::new(client, path)?;
    let work = mutex.with_lock(async |guard| {
        guard
            .run(client.set_data(path, depth.to_string()))
            .await??;
        match depth {
            0 => Ok(0),
            _ => Ok(Box::pin(countdown(client, path, depth - 1)).await? + 1),
        }
    });
    work.await?
}

#[tokio::test]
async fn recursive_with_lock_with_borrowed_state_can_be_spawned() {
    let (fixture, client, _) = setup("spawn").await;
    let path = fixture.path.clone();
    let task = tokio::spawn(async move { countdown(&client, &path, 10).await });
    assert_eq!(ok(task).await.unwrap(), 10);
}

#[tokio::test]
async fn spawned_task_reenters_through_the_guard_that_it_is_given() {
    let (_fixture, _client, mutex) = setup("delegate").await;
    let section = Arc::new(Section::default());
    let work = mutex.with_lock(async |guard| {
        let (shared, shared_section) = (mutex.clone(), Arc::clone(&section));
        let task = tokio::spawn(async move {
            let visit = shared.with_lock(|_| shared_section.visit());
            guard.run(visit).await
        });
        mutex.with_lock(|_| section.visit()).await.unwrap();
        task.await.unwrap().unwrap().unwrap();
    });
    ok(work).await;
    assert_eq!(section.visits(), 2);
}

#[tokio::test]
async fn guard_that_outlives_with_lock_keeps_excluding_its_siblings() {
    let (fixture, client, mutex) = setup("outlive").await;
    let work = mutex.with_lock(async |_| {
        let kept = mutex.with_lock(|_| mutex.acquire()).await.unwrap().unwrap();
        assert!(is_blocked(&mutex).await);
        assert_times_out(mutex.acquire_timeout(Duration::from_millis(1))).await;
        assert!(!kept.run(is_blocked(&mutex)).await.unwrap());
        kept
    });
    let kept = ok(work).await;
    assert!(kept.is_held() && is_blocked(&mutex).await);
    kept.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn concurrent_nested_acquisitions_exclude_each_other() {
    let (_fixture, _client, mutex) = setup("nested").await;
    let section = Arc::new(Section::default());
    let visit = async |n| {
        let guard = match n % 3 {
            0 => mutex.acquire().await?,
            1 => mutex.acquire_timeout(WAIT_TIMEOUT).await?,
            _ => return mutex.with_lock(|_| section.visit()).await,
        };
        yield_now().await;
        let (section, runtime) = (Arc::clone(&section), Handle::current());
        let visit = async move { section.visit().await };
        let task = match n / 3 % 3 {
            0 => return guard.run(visit).await,
            1 => guard.spawn(visit),
            _ => guard.spawn_blocking(move |_| runtime.block_on(visit)),
        };
        task.await
    };
    let visit_all = || try_join_all((0..20).map(&visit));
    ok(mutex.with_lock(|_| ok(visit_all()))).await;
    let in_scopes = || try_join_all((0..20).map(|n| reentrant(visit(n))));
    ok(in_scopes()).await;
    ok(mutex.with_lock(|_| ok(in_scopes()))).await;
    let under_bare_guard = async {
        let _outer = mutex.acquire().await?;
        in_scopes().await
    };
    ok(reentrant(under_bare_guard)).await;
    assert_eq!(section.visits(), 4 * 20);
}

#[tokio::test]
async fn work_under_one_guard_of_a_reentrant_scope_is_concurrent_and_reenters() {
    let (_fixture, _client, mutex) = setup("one-guard").await;
    let work = async || {
        let (guard, barrier) = (mutex.acquire().await.unwrap(), Arc::new(Barrier::new(3)));
        let tasks = [0, 1].map(|_| {
            let (mutex, barrier) = (mutex.clone(), Arc::clone(&barrier));
            guard.spawn(async move {
                barrier.wait().await;
                mutex.with_lock(async |_| ()).await.unwrap();
            })
        });
        let wait_for_tasks = guard.run(async {
            barrier.wait().await;
            for task in tasks {
                task.await.unwrap();
            }
        });
        wait_for_tasks.await.unwrap();
    };
    with_timeout(reentrant(async {
        work().await;
        let _outer = mutex.acquire().await.unwrap();
        work().await;
    }))
    .await;
}

#[tokio::test]
async fn guard_of_a_reentrant_scope_does_not_follow_its_own_work_into_other_work() {
    let (_fixture, _client, mutex) = setup("follow").await;
    let section = Section::default();
    let work = async {
        let guard = mutex.acquire().await?;
        let nested = mutex.with_lock(async |_| {
            guard.run(yield_now()).await.unwrap();
            section.visit().await;
        });
        let (nested, beside) = tokio::join!(biased; nested, guard.run(section.visit()));
        assert_kind!(beside.unwrap_err(), Lock(LockError::ConcurrentWork));
        nested
    };
    ok(reentrant(work)).await;
    assert_eq!(section.visits(), 1);
}

#[tokio::test]
async fn reader_in_a_reentrant_scope_does_not_overlap_the_work_of_a_released_writer() {
    let (fixture, client, _) = setup("released-writer").await;
    let lock = InterProcessReadWriteLock::new(&client, &fixture.path).unwrap();
    let work = async {
        let writer = lock.write_lock().acquire().await?;
        let reader = lock.read_lock().acquire().await?;
        let task = writer.spawn(std::future::pending::<()>());
        writer.release().await?;
        let error = fails(reader.run(async {})).await;
        assert_kind!(error, Lock(LockError::ConcurrentWork));
        task.abort();
        assert_kind!(fails(task).await, TaskAborted);
        reader.run(async {}).await
    };
    ok(reentrant(work)).await;
}

/// Acquires the lock and spawns itself, `depth` times. Sends the last guard.
fn respawn(mutex: InterProcessMutex, depth: u32, last: Sender<Guard>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let guard = mutex.acquire().await.unwrap();
        match depth {
            0 => last.send(guard).unwrap(),
            _ => drop(guard.spawn(respawn(mutex, depth - 1, last))),
        }
    })
}

#[tokio::test]
async fn long_chain_of_nested_tasks_is_released_without_overflowing_the_stack() {
    let (fixture, client, mutex) = setup("chain").await;
    let (send, last) = oneshot::channel();
    respawn(mutex, testkit::scaled(100, 20_000), send).await;
    drop(ok(last).await);
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn canceled_nested_with_lock_gives_up_its_turn() {
    let (_fixture, _client, mutex) = setup("cancel").await;
    let work = mutex.with_lock(async |_| {
        let stuck = mutex.with_lock(|_| std::future::pending::<()>());
        assert!(drop_after(stuck, 1).await.is_none());
        mutex.with_lock(async |_| ()).await.unwrap();
    });
    ok(work).await;
}

#[tokio::test]
async fn loss_has_unknown_outcome_only_if_the_work_started() {
    let (_fixture, client, mutex) = setup("outcome").await;
    let mut kept = None;
    let work = mutex.with_lock(async |guard| {
        client.delete(kept.insert(guard).path()).await.unwrap();
        std::future::pending::<()>().await;
    });
    let error = fails(work).await;
    assert_eq!((error.is_lost(), error.outcome()), (true, Outcome::Unknown));
    let error = kept.unwrap().run(mutex.acquire()).await.unwrap_err();
    assert_eq!((error.is_lost(), error.outcome()), (true, Outcome::NotDone));
}

#[tokio::test]
async fn readers_reenter_concurrently_past_a_waiting_writer_and_cannot_upgrade() {
    let (fixture, client, _) = setup("readers").await;
    let lock = || InterProcessReadWriteLock::new(&client, &fixture.path).unwrap();
    let (outer, inner) = (lock(), lock());
    let reader = outer.read_lock().acquire().await.unwrap();
    let _writer = spawn_queued(&outer).await;
    let work = reader.run(async {
        let barrier = Barrier::new(2);
        let read = || inner.read_lock().with_lock(|_| barrier.wait());
        tokio::try_join!(read(), read()).unwrap();
        let write = inner.write_lock();
        for result in [
            write.acquire().await.map(drop),
            write.try_acquire().await.map(drop),
            write.with_lock(async |_| ()).await,
        ] {
            let error = result.unwrap_err();
            assert_kind!(error, Lock(LockError::UpgradeWouldDeadlock));
        }
    });
    ok(work).await;
}

#[tokio::test]
async fn writer_reenters_both_locks_and_can_keep_the_read_lock() {
    let (fixture, client, _) = setup("writer").await;
    let lock = InterProcessReadWriteLock::new(&client, &fixture.path).unwrap();
    let (read, write, section) = (lock.read_lock(), lock.write_lock(), Section::default());
    let work = write.with_lock(async |_| {
        let reading = read.with_lock(async |_| {
            section.visit().await;
            write.with_lock(|_| section.visit()).await.unwrap();
        });
        let writing = write.with_lock(|_| section.visit());
        tokio::try_join!(reading, writing).unwrap();
        read.acquire().await.unwrap()
    });
    let reader = ok(work).await;
    assert_eq!(section.visits(), 3);
    read.try_acquire().await.unwrap().release().await.unwrap();
    assert_times_out(write.try_acquire()).await;
    reader.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

fn pair(
    fixture: &RecipeFixture,
    client: &Client,
) -> ([InterProcessMutex; 2], InterProcessMultiLock) {
    let mutex = |name| InterProcessMutex::new(client, format!("{}/{name}", fixture.path)).unwrap();
    let [a, b] = ["a", "b"].map(mutex);
    let both = InterProcessMultiLock::builder().lock(&a).lock(&b).build();
    ([a, b], both.unwrap())
}

#[tokio::test]
async fn multi_lock_and_its_members_reenter_each_other_and_are_released_separately() {
    let (fixture, client, _) = setup("multi").await;
    let ([a, b], both) = pair(&fixture, &client);
    let only_b = ok(both.with_lock(|_| b.try_acquire())).await.unwrap();
    assert!(!is_blocked(&a).await && is_blocked(&b).await);
    let all = ok(only_b.run(both.try_acquire())).await.unwrap();
    assert_eq!(all.fencing_tokens()[1], only_b.fencing_token());
    all.release().await.unwrap();
    assert!(!is_blocked(&a).await && is_blocked(&b).await);
    only_b.release().await.unwrap();
    assert!(!is_blocked(&b).await);
}

#[tokio::test]
async fn nested_multi_lock_takes_its_turns_in_lock_order() {
    let (fixture, client, _) = setup("multi-order").await;
    let ([a, b], both) = pair(&fixture, &client);
    let section = Section::default();
    let work = a.with_lock(async |_| {
        let one_by_one = a.with_lock(async |_| {
            section.visit().await;
            b.with_lock(|_| section.visit()).await.unwrap();
        });
        tokio::try_join!(biased; one_by_one, both.with_lock(|_| section.visit())).unwrap();
    });
    ok(work).await;
    assert_eq!(section.visits(), 3);
}

#[tokio::test]
async fn semaphore_is_not_reentered() {
    let (fixture, client, _) = setup("semaphore").await;
    let semaphore = InterProcessSemaphoreMutex::new(&client, &fixture.path).unwrap();
    let work = reentrant(semaphore.with_lock(|_| semaphore.try_acquire()));
    assert!(ok(work).await.unwrap_err().is_timed_out());
}

/// Acquires the lock once per level, as recursive Java code does.
async fn recurse(mutex: &InterProcessMutex, depth: u32) -> Result<(), Error> {
    let guard = mutex.acquire().await?;
    if depth > 0 {
        Box::pin(recurse(mutex, depth - 1)).await?;
    }
    guard.release().await
}

#[tokio::test]
async fn reentrant_scope_counts_acquisitions_like_a_java_thread() {
    let (fixture, client, mutex) = setup("counted").await;
    let other = fixture.mutex(&client);
    let work = async || {
        let first = mutex.acquire().await.unwrap();
        let timed = other.acquire_timeout(Duration::ZERO).await.unwrap();
        let tried = other.try_acquire().await.unwrap();
        assert_eq!([timed.path(), tried.path()], [first.path(); 2]);
        recurse(&other, 5).await.unwrap();
        let nested = other.with_lock(|_| recurse(&mutex, 2));
        timed.run(nested).await.unwrap().unwrap().unwrap();
        drop((timed, tried));
        assert!(first.is_held());
        first.release().await.unwrap();
    };
    with_timeout(reentrant(work())).await;
    ok(mutex.with_lock(|_| reentrant(work()))).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test(start_paused = true)]
async fn overlapping_guards_in_one_scope_do_not_starve_another_client() {
    let server = simulated_server();
    let [mutex, remote] = [0, 1].map(|_| async { new_mutex(&server.client(LONG_SESSION).await) });
    let (mutex, remote) = (mutex.await, remote.await);
    let local = reentrant(async {
        loop {
            let guard = mutex.acquire().await.unwrap();
            tokio::spawn(async { (sleep(Duration::from_millis(11)).await, drop(guard)) });
            sleep(Duration::from_millis(7)).await;
        }
    });
    let remote = async {
        sleep(Duration::from_millis(50)).await;
        remote.acquire_timeout(Duration::from_millis(50)).await
    };
    tokio::select! {
        () = local => unreachable!(),
        guard = remote => drop(guard.unwrap()),
    }
}

#[tokio::test]
async fn loops_that_never_wait_yield_to_other_tasks() {
    let (_fixture, _client, mutex) = setup("coop").await;
    let guard = mutex.acquire().await.unwrap();
    let work = guard.run(async {
        for method in 0..2 {
            let other = tokio::spawn(async {});
            for _ in 0..1000 {
                match method {
                    0 => drop(mutex.acquire().await.unwrap()),
                    _ => guard.run(async {}).await.unwrap(),
                }
            }
            assert!(other.is_finished(), "method {method}");
        }
    });
    work.await.unwrap();
}
