//! Tests for reentrancy through scopes and owners, and for `with_lock`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use testkit::cancel::{drop_after, is_pending};
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat};
use tokio::task::yield_now;
use zk_client::{BoxFuture, Client, OpCode, Outcome};
use zk_recipes::{
    Error, InterProcessMultiLock, InterProcessMutex, InterProcessReadWriteLock,
    InterProcessSemaphoreMutex, LockError, Owner,
};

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
        let mut pending = other.enter().await.unwrap();
        assert_eq!((pending.position(), pending.path()), (0, None));
        let guards = [
            other.acquire().await,
            other.acquire_timeout(Duration::ZERO).await,
            other.try_acquire().await,
            other.acquire_as(&Owner::new()).await,
            other.with_lock(async |inner| inner).await,
            pending.wait().await,
            pending.wait_timeout(Duration::ZERO).await,
        ];
        for guard in guards {
            let guard = guard.unwrap();
            assert_eq!(guard.fencing_token(), outer.fencing_token());
            guard.release().await.unwrap();
        }
        let watcher = outer.watcher();
        outer.release().await.unwrap();
        assert!(watcher.is_held(), "the lock is held until the work ends");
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
    let (owner, tasks) = (Owner::new(), tokio::task::LocalSet::new());
    let guard = ok(mutex.acquire_as(&owner)).await;
    let task = tasks.spawn_local(async move { is_blocked(&mutex).await });
    let work = owner.scope(guard.run(tasks.run_until(task)));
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
                let guard = mutex.acquire().await.unwrap();
                let indirect = guard.run(fork(mutex, section, depth));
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
async fn guard_that_outlives_with_lock_keeps_the_lock_but_not_the_turn() {
    let (fixture, client, mutex) = setup("outlive").await;
    let section = Section::default();
    let work = mutex.with_lock(async |_| {
        let kept = mutex.with_lock(async |guard| guard).await.unwrap();
        let visit = || mutex.with_lock(|_| section.visit());
        let (direct, indirect) = tokio::join!(visit(), kept.run(visit()));
        direct.and_then(|_| indirect.unwrap()).unwrap();
        kept
    });
    let kept = ok(work).await;
    assert!(kept.is_held() && is_blocked(&mutex).await);
    kept.release().await.unwrap();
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
    let _writer = outer.write_lock().enter().await.unwrap();
    let work = reader.run(async {
        let barrier = tokio::sync::Barrier::new(2);
        let read = || inner.read_lock().with_lock(|_| barrier.wait());
        tokio::try_join!(read(), read()).unwrap();
        let write = inner.write_lock();
        for result in [
            write.acquire().await.map(drop),
            write.try_acquire().await.map(drop),
            write.enter().await.map(drop),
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
        let writing = write.with_lock(async |_| {
            // Stay in the section while the reader's node is created.
            while fixture.children(&client).await.len() < 2 {}
            section.visit().await;
        });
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
    let owner = Owner::new();
    let lease = owner.scope(semaphore.acquire()).await.unwrap();
    let nested = lease.run(owner.scope(semaphore.try_acquire()));
    assert!(ok(nested).await.unwrap_err().is_timed_out());
}

#[tokio::test]
async fn owner_scope_covers_every_acquire_method_until_the_lock_is_released() {
    let (fixture, client, mutex) = setup("owner").await;
    let (other, owner) = (fixture.mutex(&client), Owner::new());
    let work = owner.scope(async {
        let first = mutex.enter().await.unwrap().wait().await.unwrap();
        let token = first.fencing_token();
        let timed = other.acquire_timeout(Duration::ZERO).await.unwrap();
        let tried = other.try_acquire().await.unwrap();
        assert_eq!([timed.fencing_token(), tried.fencing_token()], [token; 2]);
        assert!(Owner::new().scope(is_blocked(&mutex)).await);
        drop((first, timed));
        tried.release().await.unwrap();
        assert!(other.try_acquire().await.unwrap().fencing_token() > token);
    });
    with_timeout(work).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn owner_times_out_while_its_other_call_is_waiting() {
    let (_fixture, _client, mutex) = setup("owner-timeout").await;
    let (_held, owner) = (mutex.acquire().await.unwrap(), Owner::new());
    let mut waiting = Box::pin(mutex.acquire_as(&owner));
    assert!(is_pending(waiting.as_mut()).await);
    let timed = owner.scope(mutex.acquire_timeout(Duration::from_millis(10)));
    assert_times_out(timed).await;
    assert!(with_timeout(owner.scope(is_blocked(&mutex))).await);
}

#[tokio::test]
async fn owner_with_two_queued_nodes_reenters_through_the_first() {
    let (fixture, client, mutex) = setup("owner-two-nodes").await;
    for enters_first in [true, false] {
        let (held, owner) = (mutex.acquire().await.unwrap(), Owner::new());
        let two_step = async {
            if !enters_first {
                fixture.wait_children(&client, 2).await;
            }
            let mut pending = mutex.enter().await.unwrap();
            fixture.wait_children(&client, 3).await;
            let (guard, released) = tokio::join!(biased; pending.wait(), held.release());
            released.unwrap();
            assert_eq!(pending.path(), None);
            guard.unwrap()
        };
        let direct = async {
            if enters_first {
                fixture.wait_children(&client, 2).await;
            }
            mutex.acquire().await.unwrap()
        };
        let both = Box::pin(async { tokio::join!(two_step, direct) });
        let guards = with_timeout(owner.scope(both)).await;
        assert_eq!(guards.0.fencing_token(), guards.1.fencing_token());
        drop(guards);
        fixture.wait_children(&client, 0).await;
    }
}

#[tokio::test]
async fn owner_does_not_time_out_while_its_other_call_acquires_a_free_lock() {
    let fixture = RecipeFixture::new("reentrant-owner-free").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let (mutex, owner) = (fixture.mutex(&client), Owner::new());
    proxy.latency(Duration::from_millis(10));
    let work = Box::pin(async {
        let tried = async { mutex.try_acquire().await };
        let timed = mutex.acquire_timeout(Duration::ZERO);
        tokio::try_join!(biased; mutex.acquire(), tried, timed)
    });
    let (first, tried, timed) = ok(owner.scope(work)).await;
    let token = first.fencing_token();
    assert_eq!([tried.fencing_token(), timed.fencing_token()], [token; 2]);
}

#[tokio::test]
async fn owner_reports_an_outage_while_its_other_call_is_waiting() {
    let fixture = RecipeFixture::new("reentrant-owner-outage").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let (mutex, owner) = (fixture.mutex(&client), Owner::new());
    proxy.blackhole(true);
    let mut waiting = Box::pin(mutex.acquire_as(&owner));
    assert!(is_pending(waiting.as_mut()).await);
    let tried = mutex.try_acquire().timeout(Duration::from_millis(100));
    let error = fails(owner.scope(tried)).await;
    assert!(error.is_unreachable(), "{error}");
}

#[tokio::test]
async fn with_lock_calls_that_share_an_owner_exclude_each_other() {
    let (_fixture, _client, mutex) = setup("owner-turns").await;
    let (owner, section) = (Owner::new(), Section::default());
    let visit = || owner.scope(mutex.with_lock(|_| section.visit()));
    ok(async { tokio::try_join!(visit(), visit(), visit()) }).await;
    assert_eq!(section.visits(), 3);
}

#[tokio::test]
async fn owner_that_reentered_inside_with_lock_waits_for_it_from_outside() {
    let (_fixture, _client, mutex) = setup("owner-outside").await;
    let (owner, section) = (Owner::new(), Section::default());
    let reentered = tokio::sync::Notify::new();
    let first = mutex.with_lock(async |_| {
        drop(mutex.acquire_as(&owner).await.unwrap());
        reentered.notify_one();
        section.visit().await;
    });
    let second = owner.scope(async {
        reentered.notified().await;
        mutex.with_lock(|_| section.visit()).await
    });
    ok(async { tokio::try_join!(first, second) }).await;
    assert_eq!(section.visits(), 2);
}

#[tokio::test]
async fn loops_that_never_wait_yield_to_other_tasks() {
    let (_fixture, _client, mutex) = setup("coop").await;
    let guard = mutex.acquire().await.unwrap();
    let work = guard.run(async {
        for method in 0..4 {
            let other = tokio::spawn(async {});
            for _ in 0..1000 {
                match method {
                    0 => drop(mutex.acquire().await.unwrap()),
                    1 => drop(mutex.enter().await.unwrap()),
                    2 => guard.run(async {}).await.unwrap(),
                    _ => guard.wait_resolved().await.unwrap(),
                }
            }
            assert!(other.is_finished(), "method {method}");
        }
    });
    work.await.unwrap();
}
