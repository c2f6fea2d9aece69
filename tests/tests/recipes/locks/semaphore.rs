//! Tests for `InterProcessSemaphoreV2` and `SharedCount`, including cancellation, connection loss
//! and changes to the lease limit.
//!
//! A semaphore with a single lease also behaves like a lock. That behavior is tested in
//! `one_at_a_time`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe::unless_timed_out;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use zk_client::{Client, OpCode, Outcome};
use zk_recipes::{
    ErrorKind, Guard, InterProcessSemaphoreMutex, InterProcessSemaphoreV2, LockError, LossReason,
    Participant, SharedCount, ValueError,
};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("semaphore-{test}")).await
}

fn semaphore(fixture: &RecipeFixture, client: &Client, leases: u32) -> InterProcessSemaphoreV2 {
    InterProcessSemaphoreV2::new(client, &fixture.path, leases).unwrap()
}

async fn child_names(client: &Client, path: &str) -> Vec<String> {
    match client.get_children(path).await {
        Ok(children) => children.names,
        Err(error) if error.is_no_node() => Vec::new(),
        Err(error) => panic!("{error}"),
    }
}

async fn wait_clean(fixture: &RecipeFixture, client: &Client) {
    eventually("no nodes and no watches", WAIT_TIMEOUT, async || {
        let mut nodes = 0;
        for child in ["locks", "leases"] {
            nodes += child_names(client, &format!("{}/{child}", fixture.path))
                .await
                .len();
        }
        (nodes == 0 && fixture.watches().await == 0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn node_layout_matches_curator() {
    let fixture = fixture("wire").await;
    let client = fixture.client().await;
    let lease = with_timeout(semaphore(&fixture, &client, 2).acquire())
        .await
        .unwrap();
    let path = lease.path();
    assert_eq!(
        path.parent().unwrap().as_str(),
        format!("{}/leases", fixture.path)
    );
    let name = zk_client::protected::normalize(path.name().unwrap());
    assert_eq!(name, "lease-0000000000");
    let node = client.get_data(path).await.unwrap();
    assert_eq!(node.data, client.default_data());
    assert_eq!(
        child_names(&client, &format!("{}/locks", fixture.path)).await,
        [""; 0]
    );
    lease.release().await.unwrap();
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn acquire_waits_when_lease_limit_is_reached() {
    let fixture = fixture("count").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let semaphore = semaphore(&fixture, &client, 3);
    let two = with_timeout(semaphore.acquire_many(2)).await.unwrap();
    let one = with_timeout(self::semaphore(&fixture, &other, 3).acquire())
        .await
        .unwrap();
    assert!(semaphore.try_acquire().await.unwrap_err().is_timed_out());
    let waited = semaphore.acquire_many_timeout(2, Duration::from_millis(50));
    assert!(with_timeout(waited).await.unwrap_err().is_timed_out());
    let holds = async || {
        let participants = semaphore.participants().await.unwrap();
        participants
            .iter()
            .map(Participant::is_holder)
            .collect::<Vec<_>>()
    };
    assert_eq!(holds().await, [true; 3]);

    // The waiter needs two leases. It keeps the first lease that is released and waits for another.
    let both = tokio::spawn({
        let semaphore = semaphore.clone();
        async move { semaphore.acquire_many(2).await }
    });
    eventually("a queued waiter", WAIT_TIMEOUT, async || {
        (holds().await == [true, true, true, false]).then_some(())
    })
    .await;
    one.release().await.unwrap();
    assert!(semaphore.try_acquire().await.unwrap_err().is_timed_out());
    assert!(!both.is_finished());
    two.release().await.unwrap();
    let both = with_timeout(both).await.unwrap().unwrap();
    assert!(both.is_held());
    both.verify().await.unwrap();
    both.fenced_multi().commit().await.unwrap();
    both.release().await.unwrap();
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn acquire_many_rejects_out_of_range_lease_count() {
    let fixture = fixture("never").await;
    let client = fixture.client().await;
    let semaphore = semaphore(&fixture, &client, 2);
    for requested in [0, 3] {
        let error = semaphore.acquire_many(requested).await.unwrap_err();
        let expected = ErrorKind::Lock(LockError::InvalidLeaseCount {
            requested,
            max_leases: 2,
        });
        assert_eq!(format!("{:?}", error.kind()), format!("{expected:?}"));
    }
}

#[tokio::test]
async fn multi_lease_guard_is_lost_when_one_lease_is_deleted() {
    let fixture = fixture("one-lost").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let leases = with_timeout(semaphore(&fixture, &client, 3).acquire_many(3))
        .await
        .unwrap();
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
    let fixture = fixture("shared").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let limit = SharedCount::new(&client, format!("{}/limit", fixture.path), 1).unwrap();
    let semaphore = InterProcessSemaphoreV2::new(&client, &fixture.path, &limit).unwrap();
    let first = with_timeout(semaphore.acquire()).await.unwrap();
    let waiting = tokio::spawn({
        let semaphore = semaphore.clone();
        async move { semaphore.acquire().await }
    });
    eventually("a queued waiter", WAIT_TIMEOUT, async || {
        (semaphore.participants().await.unwrap().len() == 2).then_some(())
    })
    .await;
    assert!(!waiting.is_finished());
    let other_limit = SharedCount::new(&other, limit.path(), 7).unwrap();
    other_limit.set(2).await.unwrap();
    let second = with_timeout(waiting).await.unwrap().unwrap();

    other_limit.set(1).await.unwrap();
    assert!(first.is_held() && second.is_held());
    first.release().await.unwrap();
    assert!(semaphore.try_acquire().await.unwrap_err().is_timed_out());
    second.release().await.unwrap();
    let again = with_timeout(semaphore.try_acquire()).await;
    again
        .expect("a lease should be available")
        .release()
        .await
        .unwrap();
    wait_clean(&fixture, &client).await;
}

/// The semaphore must keep tracking the limit after the caller drops its `SharedCount`.
#[tokio::test]
async fn acquire_waits_until_lease_limit_is_positive() {
    let fixture = fixture("none").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let path = format!("{}/limit", fixture.path);
    let limit = SharedCount::new(&other, &path, 0).unwrap();
    let count = SharedCount::new(&client, &path, 7).unwrap();
    let semaphore = InterProcessSemaphoreV2::new(&client, &fixture.path, &count).unwrap();
    drop(count);
    for max_leases in [0, -1] {
        limit.set(max_leases).await.unwrap();
        assert!(semaphore.try_acquire().await.unwrap_err().is_timed_out());
    }
    let waiting = tokio::spawn({
        let semaphore = semaphore.clone();
        async move { semaphore.acquire().await }
    });
    eventually("a queued waiter", WAIT_TIMEOUT, async || {
        (semaphore.participants().await.unwrap().len() == 1).then_some(())
    })
    .await;
    assert!(!waiting.is_finished());
    limit.set(1).await.unwrap();
    with_timeout(waiting)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn each_client_enforces_its_own_lease_limit() {
    let fixture = fixture("disagree").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let (one, three) = (
        semaphore(&fixture, &client, 1),
        semaphore(&fixture, &other, 3),
    );
    let first = with_timeout(one.acquire()).await.unwrap();
    let more = with_timeout(three.acquire_many(2)).await.unwrap();
    assert!(first.is_held() && more.is_held());
    first.release().await.unwrap();
    assert!(one.try_acquire().await.unwrap_err().is_timed_out());
    more.release().await.unwrap();
    wait_clean(&fixture, &client).await;
}

/// Cancels `acquire_many` at every await point and checks that no lease is leaked. This is a
/// regression test for CURATOR-315, CURATOR-335 and CURATOR-462.
#[tokio::test]
async fn curator_462_cancelled_acquire_leaks_no_lease() {
    let fixture = fixture("cancel").await;
    let client = fixture.client().await;
    let observer = fixture.client().await;
    for polls in 1.. {
        let semaphore = semaphore(&fixture, &client, 3);
        let done = with_timeout(drop_after(semaphore.acquire_many(2), polls)).await;
        let finished = done.is_some();
        drop(done);
        wait_clean(&fixture, &observer).await;
        if finished {
            assert!(polls > 4, "too few await points were exercised");
            break;
        }
    }
}

/// A session that holds two leases expires while three tasks are waiting. The first two tasks each
/// get a lease, and the third must keep waiting.
#[tokio::test]
async fn fs_r12_leases_pass_to_waiters_after_session_expiry() {
    let fixture = fixture("ended").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let lost = with_timeout(semaphore(&fixture, &client, 2).acquire_many(2))
        .await
        .unwrap();
    let semaphore = semaphore(&fixture, &other, 2);
    let mut waiting = Vec::new();
    for position in 1..=3 {
        let semaphore = semaphore.clone();
        waiting.push(tokio::spawn(async move { semaphore.acquire().await }));
        eventually("the waiter's lock node", WAIT_TIMEOUT, async || {
            let locks = child_names(&other, &format!("{}/locks", fixture.path)).await;
            (locks.len() == position).then_some(())
        })
        .await;
    }
    fixture.kill_session(&client).await;
    let mut waiting = waiting.into_iter();
    let mut held = Vec::new();
    for waiting in waiting.by_ref().take(2) {
        held.push(with_timeout(waiting).await.unwrap().unwrap());
    }
    assert!(
        with_timeout(lost.lost()).await != LossReason::ClientClosed
            && held.iter().all(Guard::is_held)
    );
    let last = waiting.next().unwrap();
    assert!(semaphore.try_acquire().await.unwrap_err().is_timed_out() && !last.is_finished());
    drop(held);
    with_timeout(last)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
    wait_clean(&fixture, &other).await;
}

#[tokio::test]
async fn fs_r7_release_wakes_one_of_200_waiters() {
    crate::locks::exclusive::fs_r7_each_release_wakes_one_of_200_waiters::<InterProcessSemaphoreV2>()
        .await;
}

/// The session expires after the semaphore's internal lock is acquired, but before the lease node
/// is created. The client must reacquire the internal lock in its new session before creating the
/// lease.
#[tokio::test]
async fn acquire_restarts_if_session_expires_before_lease_is_created() {
    let fixture = fixture("expired").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let semaphore = semaphore(&fixture, &client, 1);
    with_timeout(semaphore.acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    // The second create is for the lease node. The client reconnects only after its session has
    // expired.
    proxy.disconnect_at_request(OpCode::CREATE2, 2, RequestFate::Withheld);
    proxy.refuse(true);
    let acquiring = tokio::spawn({
        let semaphore = semaphore.clone();
        async move { semaphore.acquire().await }
    });
    eventually("the internal lock node", WAIT_TIMEOUT, async || {
        let locks = child_names(&observer, &format!("{}/locks", fixture.path)).await;
        (!locks.is_empty()).then_some(())
    })
    .await;
    fixture.kill_session(&client).await;
    proxy.refuse(false);
    let lease = with_timeout(acquiring).await.unwrap().unwrap();
    assert_eq!(lease.session_id(), client.session_id());
    lease.verify().await.unwrap();
    lease.release().await.unwrap();
    wait_clean(&fixture, &observer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_limit_is_never_exceeded_under_random_workload() {
    const LEASES: usize = 3;
    let fixture = fixture("random").await;
    let observer = fixture.client().await;
    let seed = testkit::seed();
    let (taken, peak) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let mut tasks = Vec::new();
    for number in 0..6u64 {
        let semaphore = semaphore(&fixture, &fixture.client().await, 3);
        let (taken, peak) = (Arc::clone(&taken), Arc::clone(&peak));
        tasks.push(tokio::spawn(async move {
            let mut rng = fastrand::Rng::with_seed(seed.wrapping_add(number));
            for _ in 0..20 {
                let wanted = rng.usize(1..=LEASES);
                let count = u32::try_from(wanted).unwrap();
                let leases = match rng.u8(..4) {
                    0 => drop_after(semaphore.acquire_many(count), rng.usize(1..16))
                        .await
                        .transpose()
                        .unwrap(),
                    1 => {
                        let limit = Duration::from_micros(rng.u64(..20_000));
                        unless_timed_out(semaphore.acquire_many_timeout(count, limit).await)
                            .unwrap()
                    }
                    _ => Some(semaphore.acquire_many(count).await.unwrap()),
                };
                let Some(leases) = leases else { continue };
                let held = taken.fetch_add(wanted, Ordering::SeqCst) + wanted;
                assert!(
                    held <= LEASES,
                    "{held} leases held, exceeding the limit; seed {seed}"
                );
                peak.fetch_max(held, Ordering::SeqCst);
                for _ in 0..rng.u8(..4) {
                    tokio::task::yield_now().await;
                }
                taken.fetch_sub(wanted, Ordering::SeqCst);
                if rng.bool() {
                    drop(leases);
                } else {
                    leases.release().await.unwrap();
                }
            }
        }));
    }
    for task in tasks {
        let done = tokio::time::timeout(WAIT_TIMEOUT * 4, task).await;
        done.expect("tasks should not deadlock").unwrap();
    }
    assert_eq!(peak.load(Ordering::SeqCst), LEASES);
    wait_clean(&fixture, &observer).await;
}

/// Checks the encoding against examples from Curator: 42 is stored as `0000002a` and -5 as
/// `fffffffb`.
#[tokio::test]
async fn shared_count_encoding_matches_curator() {
    let fixture = fixture("bytes").await;
    let client = fixture.client().await;
    let count = SharedCount::new(&client, format!("{}/count", fixture.path), 42).unwrap();
    assert_eq!(count.get().await.unwrap().value, 42);
    let bytes = async || client.get_data(count.path()).await.unwrap().data;
    assert_eq!(bytes().await, [0, 0, 0, 0x2a][..]);
    count.set(-5).await.unwrap();
    assert_eq!(bytes().await, [0xff, 0xff, 0xff, 0xfb][..]);
    client.set_data(count.path(), "no").await.unwrap();
    let error = count.get().await.unwrap_err();
    assert!(
        matches!(
            error.kind(),
            ErrorKind::Value(ValueError::InvalidCounter {
                bytes: 2,
                needed: 4
            })
        ),
        "{error}"
    );
}

/// Unlike `set`, `try_set` is not idempotent, so it must report an unknown outcome instead of
/// retrying.
#[tokio::test]
async fn fs_r18_try_set_reports_unknown_outcome_when_reply_is_lost() {
    let fixture = fixture("lost-reply").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let count = SharedCount::new(&client, format!("{}/count", fixture.path), 0).unwrap();
    for round in 0..5 {
        let seen = count.get().await.unwrap();
        assert_eq!(seen.value, round);
        proxy.drop_next_reply(OpCode::SET_DATA, true);
        let error = with_timeout(count.try_set(seen, round + 1))
            .await
            .unwrap_err();
        assert_eq!(error.client_error().unwrap().outcome(), Outcome::Unknown);
        // The write was applied, so a second attempt with the old version fails.
        assert!(count.try_set(seen, 99).await.unwrap().is_none());
    }
    assert_eq!(count.get().await.unwrap().value, 5);
}

/// CURATOR-311, CURATOR-329: a subscriber must see the stored count rather than its own seed value.
/// It must also see changes made while it was disconnected.
#[tokio::test]
async fn curator_311_count_subscription_survives_reconnect_and_expiry() {
    let fixture = fixture("follow").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let path = format!("{}/count", fixture.path);
    let theirs = SharedCount::new(&other, &path, 1).unwrap();
    theirs.set(3).await.unwrap();
    let ours = SharedCount::new(&client, &path, 99).unwrap();
    let mut changes = ours.changes();
    assert_eq!(with_timeout(changes.next()).await.unwrap().unwrap(), 3);
    proxy.refuse(true);
    proxy.disconnect_all();
    theirs.set(4).await.unwrap();
    proxy.refuse(false);
    assert_eq!(with_timeout(changes.next()).await.unwrap().unwrap(), 4);
    fixture.kill_session(&client).await;
    theirs.set(5).await.unwrap();
    assert_eq!(with_timeout(changes.next()).await.unwrap().unwrap(), 5);
    // If the node is deleted, the subscriber recreates it with its seed value.
    other.delete(&path).await.unwrap();
    assert_eq!(with_timeout(changes.next()).await.unwrap().unwrap(), 99);
    client.close().await.unwrap();
    assert!(
        with_timeout(changes.next())
            .await
            .unwrap()
            .unwrap_err()
            .is_closed()
    );
    assert!(changes.next().await.is_none());
}

#[tokio::test]
async fn count_subscription_uses_one_watch_and_removes_it_on_drop() {
    let fixture = fixture("followed").await;
    let client = fixture.client().await;
    let count = SharedCount::new(&client, format!("{}/count", fixture.path), 0).unwrap();
    let mut changes = count.changes();
    assert_eq!(with_timeout(changes.next()).await.unwrap().unwrap(), 0);
    for value in 1..200 {
        let (next, set) =
            with_timeout(async { tokio::join!(changes.next(), count.set(value)) }).await;
        set.unwrap();
        assert_eq!(next.unwrap().unwrap(), value);
        assert!(fixture.watches().await <= 1);
    }
    drop(changes);
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn single_lease_semaphore_is_unavailable_while_semaphore_mutex_is_held() {
    let fixture = fixture("mutex").await;
    let client = fixture.client().await;
    let mutex = InterProcessSemaphoreMutex::new(&client, &fixture.path).unwrap();
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    assert!(
        semaphore(&fixture, &client, 1)
            .try_acquire()
            .await
            .unwrap_err()
            .is_timed_out()
    );
    // Any task that owns the guard can release it.
    tokio::spawn(guard.release()).await.unwrap().unwrap();
    wait_clean(&fixture, &client).await;
}

/// The lease limit is lowered, and then a lease is released. The waiter receives both notifications
/// at once, and must apply the new limit rather than take the released lease.
#[tokio::test]
async fn waiter_does_not_take_released_lease_after_limit_is_lowered() {
    let fixture = fixture("smaller").await;
    let other = fixture.client().await;
    let limit = SharedCount::new(&other, format!("{}-limit", fixture.path), 3).unwrap();
    let theirs = InterProcessSemaphoreV2::new(&other, &fixture.path, &limit).unwrap();
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    for round in 0..10 {
        limit.set(3).await.unwrap();
        let one = with_timeout(theirs.acquire()).await.unwrap();
        let two = with_timeout(theirs.acquire_many(2)).await.unwrap();
        let ours = SharedCount::new(&client, limit.path(), 3).unwrap();
        let ours = InterProcessSemaphoreV2::new(&client, &fixture.path, &ours).unwrap();
        let waiting = tokio::spawn(async move { ours.acquire().await });
        eventually("the waiter's watches", WAIT_TIMEOUT, async || {
            let leases = child_names(&other, &format!("{}/leases", fixture.path)).await;
            (leases.len() == 4 && fixture.watches().await == 5).then_some(())
        })
        .await;
        proxy.stall(Direction::ToClient, true);
        limit.set(1).await.unwrap();
        one.release().await.unwrap();
        let requests_before = proxy.requests().len();
        proxy.stall(Direction::ToClient, false);
        eventually(
            "the waiter rereads the limit and the leases",
            WAIT_TIMEOUT,
            async || (proxy.requests().len() >= requests_before + 2).then_some(()),
        )
        .await;
        client.sync("/").await.unwrap();
        let leases = theirs.participants().await.unwrap();
        assert!(!waiting.is_finished(), "round {round}: {leases:?}");
        two.release().await.unwrap();
        with_timeout(waiting)
            .await
            .unwrap()
            .unwrap()
            .release()
            .await
            .unwrap();
    }
}
