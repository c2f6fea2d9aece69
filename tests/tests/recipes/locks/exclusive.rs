//! Shared tests for recipes that grant exclusive access in FIFO order.
//!
//! They check ordering and mutual exclusion under cancellation, disconnects and session expiry.
//! Guarantees that also apply to recipes with several holders are tested in `queueing`.
//! Recipe-specific behavior is tested in each recipe's file.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

use testkit::cancel::drop_after;
use testkit::proxy::Direction;
use testkit::wait::{WAIT_TIMEOUT, eventually, wait_stable, with_timeout};
use tests::recipe::{
    ExclusiveRecipe, Held as _, LatchRecipe, SelectorRecipe, TimedRecipe, fixture, spawn_contender,
    synced_contender_sessions, wait_clean, wait_contenders,
};
use tests::recipe_fixture::{LONG_SESSION, SHORT_SESSION, wait_state};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use zk_client::{OpCode, SessionState};
use zk_recipes::{
    ErrorKind, InterProcessMultiLock, InterProcessMutex, InterProcessReadWriteLock,
    InterProcessSemaphoreMutex, LossReason,
};

/// Instantiates this file's tests for each recipe. Recipes listed under `others` skip the tests
/// that need a guard.
macro_rules! check {
    (guarded: $($module:ident: $recipe:ty),* ; others: $($other:ident: $unguarded:ty),* $(;)?) => {
        $(mod $module {
            use super::*;
            check!(@all $recipe);
            check!(@guarded $recipe);
        })*
        $(mod $other {
            use super::*;
            check!(@all $unguarded);
        })*
    };
    (@all $recipe:ty) => {
        check!(@each $recipe, "current_thread", [
            contenders_acquire_in_fifo_order
            cancelled_waiter_is_skipped
            curator_604_waiter_requeues_at_back_after_session_expiry
            waiter_keeps_position_across_reconnects
            curator_527_waiter_proceeds_if_predecessor_is_deleted_before_watch_is_set
        ]);
        check!(@each $recipe, "multi_thread", [
            curator_376_shared_instance_is_exclusive_across_tasks
        ]);
    };
    (@guarded $recipe:ty) => {
        check!(@each $recipe, "current_thread", [
            timed_out_acquire_deletes_its_node
            acquire_with_zero_timeout_succeeds_if_lock_is_free
            concurrent_try_acquire_has_at_most_one_winner_and_leaks_no_nodes
            holder_and_waiters_fail_when_their_client_is_closed
            curator_206_lock_is_lost_if_partition_outlasts_session_timeout
            fs_k3_partitioned_holder_stops_work_before_next_holder_starts
            fs_r7_each_release_wakes_one_of_200_waiters
        ]);
        check!(@each $recipe, "multi_thread", [
            random_schedules_preserve_mutual_exclusion
        ]);
    };
    (@each $recipe:ty, $flavor:literal, [$($test:ident)*]) => {
        $(#[tokio::test(flavor = $flavor)]
        async fn $test() {
            super::$test::<$recipe>().await;
        })*
    };
}

check! {
    guarded:
        mutex: InterProcessMutex,
        write_lock: InterProcessReadWriteLock,
        semaphore_mutex: InterProcessSemaphoreMutex,
        multi_lock: InterProcessMultiLock,
        latch: LatchRecipe;
    others:
        selector: SelectorRecipe;
}

/// Contenders must acquire the lock in FIFO order, and each one must get a higher fencing token
/// than the previous holder.
async fn contenders_acquire_in_fifo_order<R: ExclusiveRecipe>() {
    let fixture = fixture::<R>("fifo").await;
    let observer = fixture.client().await;
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.push(fixture.client().await);
    }
    let mut held = with_timeout(R::on(&clients[0], &fixture.path).acquire())
        .await
        .unwrap();
    let mut waiting = Vec::new();
    for client in &clients[1..] {
        waiting.push(spawn_contender::<R>(client, &fixture.path).await);
    }
    // A second contender that shares the holder's session must also wait in the queue.
    waiting.push(spawn_contender::<R>(&clients[0], &fixture.path).await);
    let queue = synced_contender_sessions::<R>(&observer, &fixture.path).await;
    assert_eq!(queue.len(), 5);
    for (position, waiter) in waiting.into_iter().enumerate() {
        assert!(!waiter.is_finished());
        let token = held.fencing_token();
        assert_eq!(queue[position], held.session_id());
        observer.sync(&fixture.path).await.unwrap();
        let participants = R::on(&observer, &fixture.path)
            .participants()
            .await
            .unwrap();
        let holders: Vec<_> = participants
            .iter()
            .filter(|participant| participant.is_holder())
            .collect();
        assert_eq!(holders.len(), 1, "{participants:?}");
        assert_eq!(holders[0].session, held.session_id());
        held.release().await.unwrap();
        held = with_timeout(waiter).await.unwrap().unwrap();
        assert!(held.fencing_token() > token && held.is_held());
    }
    held.release().await.unwrap();
    wait_clean::<R>(&fixture, &observer).await;
}

async fn timed_out_acquire_deletes_its_node<R: ExclusiveRecipe + TimedRecipe>() {
    let fixture = fixture::<R>("timeout").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let guard = with_timeout(R::on(&client, &fixture.path).acquire())
        .await
        .unwrap();
    let recipe = R::on(&other, &fixture.path);
    let waited = recipe.acquire_timeout(Duration::from_millis(100));
    assert!(with_timeout(waited).await.unwrap().is_none());
    wait_contenders::<R>(&fixture, &client, 1).await;
    guard.release().await.unwrap();
    let won = recipe.acquire_timeout(WAIT_TIMEOUT);
    with_timeout(won)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
    wait_clean::<R>(&fixture, &client).await;
}

/// The timeout limits only the time spent waiting for other contenders. It does not apply to the
/// requests that determine whether the lock is free.
async fn acquire_with_zero_timeout_succeeds_if_lock_is_free<R: ExclusiveRecipe + TimedRecipe>() {
    let fixture = fixture::<R>("no-time").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let recipe = R::on(&client, &fixture.path);
    for round in 0..100 {
        let guard = with_timeout(recipe.acquire_timeout(Duration::ZERO))
            .await
            .unwrap();
        let guard = guard.unwrap_or_else(|| panic!("round {round}: failed to acquire a free lock"));
        assert!(
            with_timeout(R::on(&other, &fixture.path).acquire_timeout(Duration::ZERO))
                .await
                .unwrap()
                .is_none()
        );
        if round % 2 == 0 {
            // The node is still being deleted when the next round starts.
            drop(guard);
        } else {
            guard.release().await.unwrap();
        }
    }
    wait_clean::<R>(&fixture, &client).await;
}

async fn concurrent_try_acquire_has_at_most_one_winner_and_leaks_no_nodes<
    R: ExclusiveRecipe + TimedRecipe,
>() {
    let fixture = fixture::<R>("try-race").await;
    let mut recipes = Vec::new();
    for _ in 0..6 {
        recipes.push(R::on(&fixture.client().await, &fixture.path));
    }
    let observer = fixture.client().await;
    for _ in 0..10 {
        let attempts: Vec<_> = recipes
            .iter()
            .map(|recipe| {
                let recipe = recipe.clone();
                tokio::spawn(async move { recipe.try_acquire().await.unwrap() })
            })
            .collect();
        let mut won = Vec::new();
        for attempt in attempts {
            won.extend(with_timeout(attempt).await.unwrap());
        }
        assert!(won.len() <= 1);
        assert_eq!(
            synced_contender_sessions::<R>(&observer, &fixture.path)
                .await
                .len(),
            won.len()
        );
        for guard in won {
            guard.release().await.unwrap();
        }
    }
}

async fn cancelled_waiter_is_skipped<R: ExclusiveRecipe>() {
    let fixture = fixture::<R>("pass-over").await;
    let client = fixture.client().await;
    let guard = with_timeout(R::on(&client, &fixture.path).acquire())
        .await
        .unwrap();
    let second = spawn_contender::<R>(&client, &fixture.path).await;
    let third = spawn_contender::<R>(&client, &fixture.path).await;
    second.abort();
    wait_contenders::<R>(&fixture, &client, 2).await;
    assert!(!third.is_finished() && guard.is_held());
    guard.release().await.unwrap();
    with_timeout(third)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
    wait_clean::<R>(&fixture, &client).await;
}

async fn holder_and_waiters_fail_when_their_client_is_closed<R: ExclusiveRecipe + TimedRecipe>() {
    let fixture = fixture::<R>("closed").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let guard = with_timeout(R::on(&client, &fixture.path).acquire())
        .await
        .unwrap();
    let waiting = spawn_contender::<R>(&other, &fixture.path).await;
    other.close().await.unwrap();
    let error = with_timeout(waiting).await.unwrap().unwrap_err();
    assert!(error.is_closed(), "{error:?}");
    let late = with_timeout(R::on(&other, &fixture.path).acquire())
        .await
        .unwrap_err();
    assert!(late.is_closed(), "{late:?}");
    wait_contenders::<R>(&fixture, &client, 1).await;
    client.close().await.unwrap();
    // The server deletes the node before it confirms the close, so the guard may report either the
    // deletion or the close as the reason for the loss.
    let loss = with_timeout(guard.lost()).await;
    assert!(
        matches!(loss, LossReason::ClientClosed | LossReason::NodeDeleted),
        "{loss}"
    );
    assert!(guard.release().await.unwrap_err().is_lost());
    let after = fixture.client().await;
    wait_clean::<R>(&fixture, &after).await;
}

/// Mutual exclusion must hold when tasks randomly call `acquire`, `try_acquire` and
/// `acquire_timeout`, cancel those calls, and drop or release their guards.
async fn random_schedules_preserve_mutual_exclusion<R: ExclusiveRecipe + TimedRecipe>() {
    let fixture = fixture::<R>("random").await;
    let observer = fixture.client().await;
    let seed = testkit::seed();
    let holders = Arc::new(AtomicUsize::new(0));
    let last_token = Arc::new(std::sync::Mutex::new(None));
    let mut tasks = Vec::new();
    for number in 0..8u64 {
        let recipe = R::on(&fixture.client().await, &fixture.path);
        let (holders, last_token) = (Arc::clone(&holders), Arc::clone(&last_token));
        tasks.push(tokio::spawn(async move {
            let mut rng = fastrand::Rng::with_seed(seed.wrapping_add(number));
            for _ in 0..25 {
                let guard = match rng.u8(..4) {
                    0 => recipe.try_acquire().await.unwrap(),
                    1 => {
                        let timeout = Duration::from_micros(rng.u64(..20_000));
                        recipe.acquire_timeout(timeout).await.unwrap()
                    }
                    2 => {
                        let polls = rng.usize(1..12);
                        drop_after(recipe.acquire(), polls)
                            .await
                            .transpose()
                            .unwrap()
                    }
                    _ => Some(recipe.acquire().await.unwrap()),
                };
                let Some(guard) = guard else { continue };
                assert_eq!(
                    holders.fetch_add(1, Ordering::SeqCst),
                    0,
                    "two concurrent holders; seed {seed}"
                );
                let token = guard.fencing_token();
                let before = last_token.lock().unwrap().replace(token);
                assert!(
                    before < Some(token),
                    "token {token} after {before:?}; seed {seed}"
                );
                for _ in 0..rng.u8(..4) {
                    tokio::task::yield_now().await;
                }
                assert!(guard.is_held());
                holders.fetch_sub(1, Ordering::SeqCst);
                if rng.bool() {
                    drop(guard);
                } else {
                    guard.release().await.unwrap();
                }
            }
        }));
    }
    for task in tasks {
        tokio::time::timeout(WAIT_TIMEOUT * 4, task)
            .await
            .expect("contenders should not deadlock")
            .unwrap();
    }
    wait_clean::<R>(&fixture, &observer).await;
}

/// Regression test for CURATOR-206 (fs K3). A partitioned holder must notice that it has lost the
/// lock before another client acquires it. The holder can only rely on its local clock for this.
async fn curator_206_lock_is_lost_if_partition_outlasts_session_timeout<
    R: ExclusiveRecipe + TimedRecipe,
>() {
    let fixture = fixture::<R>("partition").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
    let guard = with_timeout(R::on(&client, &fixture.path).acquire())
        .await
        .unwrap();
    let token = guard.fencing_token();
    let (lost, next) = with_timeout(async {
        proxy.stall(Direction::ToServer, true);
        proxy.stall(Direction::ToClient, true);
        let recipe = R::on(&other, &fixture.path);
        let next = async {
            let next = recipe.acquire().await.unwrap();
            // The old guard must already report that it is not held.
            (next, guard.is_held())
        };
        tokio::join!(guard.lost(), next)
    })
    .await;
    let (next, still_held) = next;
    assert_eq!(lost, LossReason::SessionEnded);
    assert!(!still_held, "two concurrent holders");
    assert!(next.fencing_token() > token);
    let error = guard.release().await.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::Lost(LossReason::SessionEnded)),
        "{error:?}"
    );
    next.release().await.unwrap();
    proxy.disconnect_all();
    proxy.heal();
    wait_clean::<R>(&fixture, &other).await;
}

/// Stalls the holder's connection in one or both directions. The critical sections of the old and
/// the new holder must not overlap.
async fn fs_k3_partitioned_holder_stops_work_before_next_holder_starts<
    R: ExclusiveRecipe + TimedRecipe,
>() {
    let fixture = fixture::<R>("two-at-work").await;
    let other = fixture.client().await;
    for stalled in [
        &[Direction::ToServer, Direction::ToClient][..],
        &[Direction::ToClient],
    ] {
        let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
        let guard = with_timeout(R::on(&client, &fixture.path).acquire())
            .await
            .unwrap();
        let mut last_step = Instant::now();
        let work = guard.run(async {
            for direction in stalled {
                proxy.stall(*direction, true);
            }
            loop {
                last_step = Instant::now();
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        let recipe = R::on(&other, &fixture.path);
        let next = async { (recipe.acquire().await.unwrap(), Instant::now()) };
        let (stopped, (next, next_start)) = with_timeout(async { tokio::join!(work, next) }).await;
        assert!(
            last_step < next_start,
            "critical sections overlapped by {:?}",
            last_step.duration_since(next_start)
        );
        let stopped = stopped.unwrap_err();
        // The work normally stops with `MayHaveExpired`. On a busy machine, the lock may already be
        // reported as lost by then.
        let may_have_expired = matches!(stopped.kind(), ErrorKind::MayHaveExpired);
        assert!(may_have_expired || stopped.is_lost(), "{stopped}");
        assert_eq!(with_timeout(guard.lost()).await, LossReason::SessionEnded);
        next.release().await.unwrap();
    }
}

/// Regression test for CURATOR-604 and CURATOR-498 (fs C3, R4). After its session expires, a waiter
/// must create a new node before it can acquire the lock.
async fn curator_604_waiter_requeues_at_back_after_session_expiry<R: ExclusiveRecipe>() {
    let fixture = fixture::<R>("expired-waiter").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let holder = fixture.client().await;
    let guard = with_timeout(R::on(&holder, &fixture.path).acquire())
        .await
        .unwrap();
    let first = tokio::spawn({
        let recipe = R::on(&client, &fixture.path);
        async move { recipe.acquire().await }
    });
    wait_contenders::<R>(&fixture, &holder, 2).await;
    let second = tokio::spawn({
        let recipe = R::on(&other, &fixture.path);
        async move { recipe.acquire().await }
    });
    wait_contenders::<R>(&fixture, &holder, 3).await;
    let queue = synced_contender_sessions::<R>(&holder, &fixture.path).await;
    fixture.kill_session(&client).await;
    let new_session = eventually("the waiter is requeued", WAIT_TIMEOUT, async || {
        let sessions = synced_contender_sessions::<R>(&holder, &fixture.path).await;
        (sessions.len() == 3 && sessions[1] == queue[2]).then(|| sessions[2])
    })
    .await;
    assert!(!queue.contains(&new_session));
    guard.release().await.unwrap();
    let second = with_timeout(second).await.unwrap().unwrap();
    assert!(!first.is_finished());
    second.release().await.unwrap();
    let first = with_timeout(first).await.unwrap().unwrap();
    assert_eq!(
        (first.session_id(), client.session_id()),
        (new_session, new_session)
    );
    first.assert_node_exists(&client).await;
    first.release().await.unwrap();
    wait_clean::<R>(&fixture, &holder).await;
}

async fn waiter_keeps_position_across_reconnects<R: ExclusiveRecipe>() {
    let fixture = fixture::<R>("place-kept").await;
    let holder = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let guard = with_timeout(R::on(&holder, &fixture.path).acquire())
        .await
        .unwrap();
    let waiting = spawn_contender::<R>(&client, &fixture.path).await;
    let next_waiter = spawn_contender::<R>(&holder, &fixture.path).await;
    let queue = synced_contender_sessions::<R>(&holder, &fixture.path).await;
    for _ in 0..5 {
        let accepted = proxy.accepted();
        proxy.disconnect_all();
        eventually("a new connection", WAIT_TIMEOUT, async || {
            (proxy.accepted() > accepted).then_some(())
        })
        .await;
        wait_state(&client, SessionState::is_connected).await;
    }
    assert_eq!(
        synced_contender_sessions::<R>(&holder, &fixture.path).await,
        queue
    );
    // Release the lock while the waiter is disconnected.
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    guard.release().await.unwrap();
    proxy.refuse(false);
    let guard = with_timeout(waiting).await.unwrap().unwrap();
    assert!(!next_waiter.is_finished());
    guard.release().await.unwrap();
    with_timeout(next_waiter)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
}

/// Checks that releasing the lock does not wake all waiters at once (the herd effect, fs R7).
pub(super) async fn fs_r7_each_release_wakes_one_of_200_waiters<R: TimedRecipe>() {
    for use_timeout in [false, true] {
        one_release_wakes_one::<R>(use_timeout).await;
    }
}

async fn one_release_wakes_one<R: TimedRecipe>(use_timeout: bool) {
    const WAITERS: usize = 200;
    let fixture = fixture::<R>("herd").await;
    let observer = fixture.client().await;
    let recipe = R::on(&observer, &fixture.path);
    // Take every lease, since a semaphore has more than one.
    let mut held = VecDeque::new();
    while let Some(guard) = with_timeout(recipe.try_acquire()).await.unwrap() {
        held.push_back(guard);
    }
    let (waiter_client, proxy) = fixture.proxied(LONG_SESSION).await;
    let (granted, mut grants) = mpsc::unbounded_channel();
    let mut waiting = JoinSet::new();
    for _ in 0..WAITERS {
        let (recipe, granted) = (R::on(&waiter_client, &fixture.path), granted.clone());
        waiting.spawn(async move {
            let guard = if use_timeout {
                recipe
                    .acquire_timeout(LONG_SESSION * 10)
                    .await
                    .unwrap()
                    .unwrap()
            } else {
                recipe.acquire().await.unwrap()
            };
            granted.send(guard).unwrap();
        });
    }
    wait_contenders::<R>(&fixture, &observer, held.len() + WAITERS).await;
    let requests = || {
        let requests = proxy.requests();
        let is_counted = |op: &&OpCode| ![OpCode::PING, OpCode::SYNC].contains(op);
        requests.iter().filter(is_counted).count()
    };
    // Once the request count is stable, every waiter has set its watch.
    wait_stable("requests", async || {
        waiter_client.sync(&fixture.path).await.unwrap();
        requests()
    })
    .await;
    for _ in 0..10 {
        let before = requests();
        held.pop_front().unwrap().release().await.unwrap();
        held.push_back(with_timeout(grants.recv()).await.unwrap());
        // A few round trips give any other woken waiters time to send their requests.
        for _ in 0..5 {
            waiter_client.sync(&fixture.path).await.unwrap();
        }
        let sent = requests() - before;
        assert!(
            sent < 30,
            "one release caused {sent} requests from {WAITERS} waiters"
        );
        assert!(grants.try_recv().is_err());
    }
    waiting.shutdown().await;
    drop((held, grants));
    wait_clean::<R>(&fixture, &observer).await;
}

/// Regression test for CURATOR-527 and CURATOR-641 (fs R7). A waiter must not hang if its
/// predecessor is deleted while the getChildren reply is in flight.
async fn curator_527_waiter_proceeds_if_predecessor_is_deleted_before_watch_is_set<
    R: ExclusiveRecipe,
>() {
    let fixture = fixture::<R>("gone").await;
    let holder = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let recipe = R::on(&client, &fixture.path);
    let lists = || {
        let requests = proxy.requests();
        let is_list = |op: &&OpCode| [OpCode::GET_CHILDREN2, OpCode::MULTI_READ].contains(op);
        let lists = requests.iter().filter(is_list);
        lists.count()
    };
    let mut relisted = 0;
    for _ in 0..10 {
        let guard = with_timeout(R::on(&holder, &fixture.path).acquire())
            .await
            .unwrap();
        let before = lists();
        proxy.delay(Direction::ToClient, Duration::from_millis(20));
        let waiting = tokio::spawn({
            let recipe = recipe.clone();
            async move { recipe.acquire().await }
        });
        eventually("the waiter lists the children", WAIT_TIMEOUT, async || {
            (lists() > before).then_some(())
        })
        .await;
        guard.release().await.unwrap();
        let guard = with_timeout(waiting).await.unwrap().unwrap();
        relisted += usize::from(lists() > before + 1);
        proxy.heal();
        guard.release().await.unwrap();
    }
    // Not every round hits the race, since the holder's server may be ahead of the waiter's.
    assert!(
        relisted > 0,
        "the race was not tested: the predecessor was never deleted between getChildren and \
         setting the watch"
    );
    wait_clean::<R>(&fixture, &holder).await;
}

/// Regression test for CURATOR-376. Mutual exclusion must hold when several tasks use the same
/// recipe instance concurrently.
async fn curator_376_shared_instance_is_exclusive_across_tasks<R: ExclusiveRecipe>() {
    let fixture = fixture::<R>("hammer").await;
    let client = fixture.client().await;
    let recipe = R::on(&client, &fixture.path);
    let holders = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();
    for task in 0..8 {
        let (recipe, holders) = (recipe.clone(), Arc::clone(&holders));
        tasks.spawn(async move {
            for round in 0..20 {
                let guard = recipe.acquire().await.unwrap();
                assert_eq!(
                    holders.fetch_add(1, Ordering::SeqCst),
                    0,
                    "two concurrent holders"
                );
                tokio::task::yield_now().await;
                holders.fetch_sub(1, Ordering::SeqCst);
                if (task + round) % 2 == 0 {
                    drop(guard);
                } else {
                    guard.release().await.unwrap();
                }
            }
        });
    }
    while let Some(task) = tokio::time::timeout(WAIT_TIMEOUT * 2, tasks.join_next())
        .await
        .expect("contenders should not deadlock")
    {
        task.unwrap();
    }
    wait_clean::<R>(&fixture, &client).await;
}
