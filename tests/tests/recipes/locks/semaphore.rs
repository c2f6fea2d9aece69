//! Tests for `InterProcessSemaphoreV2`, including cancellation, connection loss and changes to the
//! lease limit.
//!
//! A semaphore with a single lease also behaves like a lock. That behavior is tested in
//! `exclusive`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::with_timeout;
use tests::recipe::{LockKind, unless_timed_out};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use tests::recipe_support::locks::{
    cancel_at_each_poll, join_contenders, release_or_drop, release_when_granted, spawn_acquire,
};
use tests::recipe_support::{
    assert_kind, assert_times_out, ok, setup, wait_disconnected, wait_for,
};
use tokio::task::JoinSet;
use zk_client::{Client, OpCode};
use zk_recipes::Guard;
use zk_recipes::error::LockError;
use zk_recipes::guard::LossReason;
use zk_recipes::inspect::{Contenders, Participant};
use zk_recipes::locks::{InterProcessSemaphoreMutex, InterProcessSemaphoreV2};
use zk_recipes::shared::SharedCount;

fn semaphore(fixture: &RecipeFixture, client: &Client, leases: u32) -> InterProcessSemaphoreV2 {
    InterProcessSemaphoreV2::new(client, &fixture.path, leases).unwrap()
}

/// Counts the nodes under the semaphore's `locks` or `leases` node.
async fn count_nodes(fixture: &RecipeFixture, client: &Client, parent: &str) -> usize {
    let path = format!("{}/{parent}", fixture.path);
    LockKind::Mutex.node_count(client, &path).await
}

async fn wait_queue_len(semaphore: &InterProcessSemaphoreV2, len: usize) {
    let is_queued = async || semaphore.participants().await.unwrap().len() == len;
    wait_for("the waiter is queued", is_queued).await;
}

async fn wait_clean(fixture: &RecipeFixture, client: &Client) {
    LockKind::Semaphore.wait_clean(fixture, client).await;
}

#[tokio::test]
async fn node_layout_matches_curator() {
    let (fixture, client) = setup("semaphore-wire").await;
    let lease = ok(semaphore(&fixture, &client, 2).acquire()).await;
    let path = lease.path();
    let leases = format!("{}/leases", fixture.path);
    assert_eq!(path.parent().unwrap().as_str(), leases);
    let name = zk_client::__private::protected::normalize(path.name().unwrap());
    assert_eq!(name, "lease-0000000000");
    let node = client.get_data(path).await.unwrap();
    assert_eq!(node.data, client.default_data());
    assert_eq!(count_nodes(&fixture, &client, "locks").await, 0);
    lease.release().await.unwrap();
    wait_clean(&fixture, &client).await;
}

/// No call has queued, so the semaphore has no `locks` node to be recognized by.
#[tokio::test]
async fn free_semaphore_has_no_foreign_children() {
    let (fixture, client) = setup("semaphore-free").await;
    let lease = ok(semaphore(&fixture, &client, 2).acquire()).await;
    lease.release().await.unwrap();
    let contenders = ok(Contenders::read(&client, &fixture.path)).await;
    assert!(contenders.by_recipe.is_empty());
    assert_eq!(contenders.foreign_children, [""; 0]);
}

#[tokio::test]
async fn acquire_waits_when_lease_limit_is_reached() {
    let (fixture, client) = setup("semaphore-count").await;
    let other = fixture.client().await;
    let semaphore = semaphore(&fixture, &client, 3);
    let two = ok(semaphore.acquire_many(2)).await;
    let one = ok(self::semaphore(&fixture, &other, 3).acquire()).await;
    assert_times_out(semaphore.try_acquire()).await;
    assert_times_out(semaphore.acquire_many_timeout(2, Duration::from_millis(50))).await;
    let holds = async || {
        let participants = semaphore.participants().await.unwrap();
        Vec::from_iter(participants.iter().map(Participant::is_holder))
    };
    assert_eq!(holds().await, [true; 3]);

    // The waiter has a node for each of its leases, so it reserves the first one that is released.
    let both = tokio::spawn({
        let semaphore = semaphore.clone();
        async move { semaphore.acquire_many(2).await }
    });
    wait_for("a queued waiter", async || {
        holds().await == [true, true, true, false, false]
    })
    .await;
    one.release().await.unwrap();
    assert_times_out(semaphore.try_acquire()).await;
    assert!(!both.is_finished());
    two.release().await.unwrap();
    let both = ok(both).await.unwrap();
    assert!(both.is_held());
    both.verify().await.unwrap();
    both.fenced_multi().commit().await.unwrap();
    both.release().await.unwrap();
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn acquire_many_rejects_out_of_range_lease_count() {
    let (fixture, client) = setup("semaphore-never").await;
    let semaphore = semaphore(&fixture, &client, 2);
    for requested in [0, 3] {
        let error = semaphore.acquire_many(requested).await.unwrap_err();
        assert_kind!(
            error,
            Lock(LockError::InvalidLeaseCount { requested: actual, max_leases: 2, .. })
                if *actual == requested
        );
    }
}

#[tokio::test]
async fn multi_lease_guard_is_lost_when_one_lease_is_deleted() {
    let (fixture, client) = setup("semaphore-one-lost").await;
    let other = fixture.client().await;
    let leases = ok(semaphore(&fixture, &client, 3).acquire_many(3)).await;
    other.sync(&fixture.path).await.unwrap();
    let participants = semaphore(&fixture, &other, 3).participants().await.unwrap();
    let work = leases.run(std::future::pending::<()>());
    let steal = async { other.delete(&participants[0].path).await.unwrap() };
    let (stopped, ()) = with_timeout(async { tokio::join!(work, steal) }).await;
    assert!(stopped.unwrap_err().is_lost());
    assert!(leases.release().await.unwrap_err().is_lost());
    wait_clean(&fixture, &other).await;
}

/// CURATOR-75: raising the limit wakes a waiter, and lowering it does not revoke held leases.
#[tokio::test]
async fn curator_75_limit_can_change_while_leases_are_held() {
    let (fixture, client) = setup("semaphore-shared").await;
    let other = fixture.client().await;
    let limit = SharedCount::new(&client, format!("{}/limit", fixture.path), 1).unwrap();
    let semaphore = InterProcessSemaphoreV2::new(&client, &fixture.path, &limit).unwrap();
    let first = ok(semaphore.acquire()).await;
    let waiting = spawn_acquire(&semaphore);
    wait_queue_len(&semaphore, 2).await;
    assert!(!waiting.is_finished());
    let other_limit = SharedCount::new(&other, limit.path(), 7).unwrap();
    other_limit.set(2).await.unwrap();
    let second = ok(waiting).await.unwrap();

    other_limit.set(1).await.unwrap();
    assert!(first.is_held() && second.is_held());
    first.release().await.unwrap();
    assert_times_out(semaphore.try_acquire()).await;
    second.release().await.unwrap();
    let again = ok(semaphore.try_acquire()).await;
    again.release().await.unwrap();
    wait_clean(&fixture, &client).await;
}

/// The semaphore must keep tracking the limit after the caller drops its `SharedCount`.
#[tokio::test]
async fn acquire_waits_until_lease_limit_is_positive() {
    let (fixture, client) = setup("semaphore-none").await;
    let other = fixture.client().await;
    let path = format!("{}/limit", fixture.path);
    let limit = SharedCount::new(&other, &path, 0).unwrap();
    let count = SharedCount::new(&client, &path, 7).unwrap();
    let semaphore = InterProcessSemaphoreV2::new(&client, &fixture.path, &count).unwrap();
    drop(count);
    for max_leases in [0, -1] {
        limit.set(max_leases).await.unwrap();
        assert_times_out(semaphore.try_acquire()).await;
    }
    let waiting = spawn_acquire(&semaphore);
    wait_queue_len(&semaphore, 1).await;
    assert!(!waiting.is_finished());
    limit.set(1).await.unwrap();
    release_when_granted(waiting).await;
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn each_client_enforces_its_own_lease_limit() {
    let (fixture, client) = setup("semaphore-disagree").await;
    let other = fixture.client().await;
    let one = semaphore(&fixture, &client, 1);
    let three = semaphore(&fixture, &other, 3);
    let first = ok(one.acquire()).await;
    let more = ok(three.acquire_many(2)).await;
    assert!(first.is_held() && more.is_held());
    first.release().await.unwrap();
    assert_times_out(one.try_acquire()).await;
    more.release().await.unwrap();
    wait_clean(&fixture, &client).await;
}

/// Cancels `acquire_many` at every await point and checks that no lease is leaked. This is a
/// regression test for CURATOR-315, CURATOR-335 and CURATOR-462.
#[tokio::test]
async fn curator_462_cancelled_acquire_leaks_no_lease() {
    let (fixture, client) = setup("semaphore-cancel").await;
    let observer = fixture.client().await;
    let acquire = async || semaphore(&fixture, &client, 3).acquire_many(2).await;
    let polls = cancel_at_each_poll(acquire, async || wait_clean(&fixture, &observer).await).await;
    assert!(polls > 4, "too few await points were exercised");
}

/// A session that holds two leases expires while three tasks are waiting. The first two tasks each
/// get a lease, and the third must keep waiting.
#[tokio::test]
async fn fs_r12_leases_pass_to_waiters_after_session_expiry() {
    let (fixture, client) = setup("semaphore-ended").await;
    let other = fixture.client().await;
    let lost = ok(semaphore(&fixture, &client, 2).acquire_many(2)).await;
    let mut waiting = Vec::new();
    for position in 1..=3 {
        let waiter = fixture.client().await;
        waiting.push(spawn_acquire(&semaphore(&fixture, &waiter, 2)));
        let is_queued = async || count_nodes(&fixture, &other, "locks").await == position;
        wait_for("the waiter's lock node", is_queued).await;
    }
    fixture.kill_session(&client).await;
    let mut waiting = waiting.into_iter();
    let mut held = Vec::new();
    for waiting in waiting.by_ref().take(2) {
        held.push(ok(waiting).await.unwrap());
    }
    assert_ne!(with_timeout(lost.lost()).await, LossReason::ClientClosed);
    assert!(held.iter().all(Guard::is_held));
    let last = waiting.next().unwrap();
    let semaphore = semaphore(&fixture, &other, 2);
    assert!(semaphore.try_acquire().await.unwrap_err().is_timed_out() && !last.is_finished());
    drop(held);
    release_when_granted(last).await;
    wait_clean(&fixture, &other).await;
}

/// The session expires just before the first lease node is created. A call for several leases holds
/// the internal mutex by then, and must reacquire it in its new session.
#[tokio::test]
async fn acquire_restarts_if_session_expires_before_lease_is_created() {
    let (fixture, observer) = setup("semaphore-expired").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let semaphore = semaphore(&fixture, &client, 2);
    for (leases, lock_nodes) in [(1, 0), (2, 1)] {
        ok(ok(semaphore.acquire_many(2)).await.release()).await;
        // The client reconnects only after its session has expired.
        proxy.disconnect_at_request(OpCode::CREATE2, lock_nodes + 1, RequestFate::Withheld);
        proxy.refuse(true);
        let expire = async {
            wait_disconnected(&proxy).await;
            assert_eq!(count_nodes(&fixture, &observer, "locks").await, lock_nodes);
            fixture.kill_session(&client).await;
            proxy.refuse(false);
        };
        let (lease, ()) = tokio::join!(ok(semaphore.acquire_many(leases)), expire);
        assert_eq!(lease.session_id(), client.session_id());
        lease.verify().await.unwrap();
        lease.release().await.unwrap();
        wait_clean(&fixture, &observer).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_limit_is_never_exceeded_under_random_workload() {
    const LEASES: usize = 3;
    let (fixture, observer) = setup("semaphore-random").await;
    let seed = testkit::seed();
    let (taken, peak) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let mut tasks = JoinSet::new();
    for number in 0..6u64 {
        let semaphore = semaphore(&fixture, &fixture.client().await, 3);
        let (taken, peak) = (Arc::clone(&taken), Arc::clone(&peak));
        tasks.spawn(async move {
            let mut rng = fastrand::Rng::with_seed(seed.wrapping_add(number));
            for _ in 0..20 {
                let wanted = rng.usize(1..=LEASES);
                let count = u32::try_from(wanted).unwrap();
                let leases = match rng.u8(..4) {
                    0 => {
                        let polls = rng.usize(1..16);
                        drop_after(semaphore.acquire_many(count), polls).await
                    }
                    1 => {
                        let limit = Duration::from_micros(rng.u64(..20_000));
                        let acquired = semaphore.acquire_many_timeout(count, limit).await;
                        unless_timed_out(acquired).transpose()
                    }
                    _ => Some(semaphore.acquire_many(count).await),
                };
                let Some(leases) = leases.transpose().unwrap() else {
                    continue;
                };
                let held = taken.fetch_add(wanted, Ordering::SeqCst) + wanted;
                assert!(held <= LEASES, "{held} leases held; seed {seed}");
                peak.fetch_max(held, Ordering::SeqCst);
                for _ in 0..rng.u8(..4) {
                    tokio::task::yield_now().await;
                }
                taken.fetch_sub(wanted, Ordering::SeqCst);
                release_or_drop(leases, !rng.bool()).await;
            }
        });
    }
    join_contenders(tasks).await;
    assert_eq!(peak.load(Ordering::SeqCst), LEASES);
    wait_clean(&fixture, &observer).await;
}

#[tokio::test]
async fn single_lease_semaphore_is_unavailable_while_semaphore_mutex_is_held() {
    let (fixture, client) = setup("semaphore-mutex").await;
    let mutex = InterProcessSemaphoreMutex::new(&client, &fixture.path).unwrap();
    let guard = ok(mutex.acquire()).await;
    assert_times_out(semaphore(&fixture, &client, 1).try_acquire()).await;
    // Any task that owns the guard can release it.
    tokio::spawn(guard.release()).await.unwrap().unwrap();
    wait_clean(&fixture, &client).await;
}

/// The lease limit is lowered, and then a lease is released. The waiter receives both notifications
/// at once, and must apply the new limit rather than take the released lease.
#[tokio::test]
async fn waiter_does_not_take_released_lease_after_limit_is_lowered() {
    let (fixture, other) = setup("semaphore-smaller").await;
    let limit = SharedCount::new(&other, format!("{}-limit", fixture.path), 3).unwrap();
    let theirs = InterProcessSemaphoreV2::new(&other, &fixture.path, &limit).unwrap();
    for round in 0..10 {
        let (client, proxy) = fixture.proxied(LONG_SESSION).await;
        limit.set(3).await.unwrap();
        let one = ok(theirs.acquire()).await;
        let two = ok(theirs.acquire_many(2)).await;
        let ours = SharedCount::new(&client, limit.path(), 3).unwrap();
        let ours = InterProcessSemaphoreV2::new(&client, &fixture.path, &ours).unwrap();
        let waiting = tokio::spawn(async move { ours.acquire().await });
        wait_for("the waiter's watches", async || {
            count_nodes(&fixture, &other, "leases").await == 4 && fixture.watches().await == 5
        })
        .await;
        proxy.stall(Direction::ToClient, true);
        limit.set(1).await.unwrap();
        one.release().await.unwrap();
        let requests_before = proxy.requests().len();
        proxy.stall(Direction::ToClient, false);
        let has_reread = async || proxy.requests().len() >= requests_before + 2;
        wait_for("the waiter rereads the limit and the leases", has_reread).await;
        client.sync("/").await.unwrap();
        let leases = theirs.participants().await.unwrap();
        assert!(!waiting.is_finished(), "round {round}: {leases:?}");
        two.release().await.unwrap();
        release_when_granted(waiting).await;
    }
}
