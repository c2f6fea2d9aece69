//! Tests for reentrancy through guards, and for `with_lock`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};
use testkit::cancel::{drop_after, is_pending};
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use tests::recipe::spawn_queued;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat};
use tests::recipe_support::locks::{new_mutex, simulated_server};
use tests::recipe_support::{assert_kind, assert_times_out, fails, ok};
use tokio::runtime::Handle;
use tokio::sync::Barrier;
use tokio::sync::oneshot::{self, Sender};
use tokio::task::yield_now;
use zk_client::{Client, OpCode, Outcome};
use zk_recipes::error::LockError;
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreMutex,
};
use zk_recipes::{Error, Guard, InterProcessMutex};

pub(super) async fn setup(name: &str) -> (RecipeFixture, Client, InterProcessMutex) {
    let fixture = RecipeFixture::new(&format!("reentrant-{name}")).await;
    let client = fixture.client().await;
    let mutex = fixture.mutex(&client);
    (fixture, client, mutex)
}

pub(super) async fn is_blocked(mutex: &InterProcessMutex) -> bool {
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
    let work = async {
        let guard = mutex.acquire().await?;
        let task = tasks.spawn_local(async move { is_blocked(&other).await });
        guard.run(tasks.run_until(task)).await
    };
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
    let with_handle = async |_| {
        let mut lock = mutex.handle();
        let mut outer = lock.acquire().await?;
        let inner = outer.acquire().await?;
        section.visit().await;
        inner.release().await?;
        section.visit().await;
        outer.release().await
    };
    let with_handles = || try_join_all((0..10).map(&with_handle));
    ok(with_handles()).await;
    ok(mutex.with_lock(|_| ok(async { tokio::try_join!(with_handles(), visit_all()) }))).await;
    assert_eq!(section.visits(), 4 * 20);
}

#[tokio::test]
async fn tasks_of_one_guard_are_concurrent_and_reenter_if_they_opt_in() {
    let (_fixture, _client, mutex) = setup("one-guard").await;
    let work = async |outer: Guard| {
        let (guard, barrier) = (mutex.acquire().await.unwrap(), Arc::new(Barrier::new(2)));
        // The nested guard's task can opt in with either guard.
        let tasks = [guard.clone(), outer].map(|opt_in| {
            let (mutex, barrier) = (mutex.clone(), Arc::clone(&barrier));
            guard.spawn(async move {
                barrier.wait().await;
                opt_in.run(ok(mutex.with_lock(async |_| ()))).await.unwrap();
            })
        });
        try_join_all(tasks).await.unwrap();
    };
    ok(mutex.with_lock(work)).await;
}

#[tokio::test]
async fn task_of_an_outer_guard_excludes_the_siblings_of_the_call_that_spawned_it() {
    let (_fixture, _client, mutex) = setup("outer-task").await;
    let work = mutex.with_lock(async |outer| {
        let spawn = async |_| [outer.spawn(std::future::pending::<()>())];
        let [task] = mutex.with_lock(spawn).await.unwrap();
        assert!(is_blocked(&mutex).await);
        task.abort();
        mutex.with_lock(async |_| ()).await.unwrap();
    });
    ok(work).await;
}

#[tokio::test]
async fn blocking_task_does_not_reenter_unless_it_opts_in() {
    let (_fixture, _client, mutex) = setup("blocking-task").await;
    let (guard, runtime) = (ok(mutex.acquire()).await, Handle::current());
    let task = guard.spawn_blocking(move |guard| {
        let helper = || mutex.with_lock(async |_| ());
        let error = runtime.block_on(helper()).unwrap_err();
        assert_kind!(error, Lock(LockError::WouldDeadlock));
        runtime.block_on(guard.run(helper())).unwrap().unwrap();
    });
    ok(task).await;
}

/// Acquires the lock and spawns itself, `depth` times. Sends the last guard.
fn respawn(mutex: InterProcessMutex, depth: u32, last: Sender<Guard>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let guard = mutex.acquire().await.unwrap();
        match depth {
            0 => last.send(guard).unwrap(),
            _ => {
                let (opt_in, next) = (guard.clone(), respawn(mutex, depth - 1, last));
                drop(guard.spawn(async move { opt_in.run(next).await }));
            }
        }
    })
}

/// The chain takes seconds of CPU time, so a timeout on the real clock would measure the machine.
#[tokio::test(start_paused = true)]
async fn long_chain_of_nested_tasks_is_released_without_overflowing_the_stack() {
    let server = simulated_server();
    let client = server.client(LONG_SESSION).await;
    let (send, last) = oneshot::channel();
    respawn(new_mutex(&client), testkit::scaled(100, 20_000), send).await;
    drop(ok(last).await);
    drop(ok(new_mutex(&client).acquire()).await);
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
    let work = semaphore.with_lock(|_| semaphore.try_acquire());
    assert!(ok(work).await.unwrap_err().is_timed_out());
}

#[tokio::test]
async fn nested_readers_of_a_writer_exclude_their_siblings() {
    let (fixture, client, _) = setup("nested-readers").await;
    let lock = InterProcessReadWriteLock::new(&client, &fixture.path).unwrap();
    let section = Section::default();
    let read = || ok(lock.read_lock().with_lock(|_| section.visit()));
    let write = || ok(lock.write_lock().with_lock(|_| section.visit()));
    let siblings = async || {
        tokio::join!(read(), write(), read());
    };
    let work = async |_| {
        siblings().await;
        // The caller now holds both locks.
        ok(lock.read_lock().with_lock(|_| siblings())).await;
    };
    ok(lock.write_lock().with_lock(work)).await;
    assert_eq!(section.visits(), 2 * 3);
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn release_reports_a_loss_although_other_guards_remain() {
    let (fixture, client, _) = setup("lost-release").await;
    let ([a, b], both) = pair(&fixture, &client);
    let guard = ok(a.acquire()).await;
    let nested = ok(guard.run(ok(both.acquire()))).await;
    client.delete(guard.path()).await.unwrap();
    with_timeout(guard.lost()).await;
    for other in [guard.clone(), nested, guard] {
        assert!(fails(other.release()).await.is_lost());
    }
    assert!(!is_blocked(&b).await);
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
