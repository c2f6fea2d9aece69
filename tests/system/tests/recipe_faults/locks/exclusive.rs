//! Shared tests for recipes that grant exclusive access in FIFO order.
//!
//! They check ordering and mutual exclusion under cancellation, disconnects and session expiry.
//! Guarantees that also apply to recipes with several holders are tested in `wait_queue`.
//! Recipe-specific behavior is tested in each recipe's file.

use std::assert_matches;
use std::collections::VecDeque;
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::proxy::Direction;
use testkit::wait::{WAIT_TIMEOUT, eventually, wait_stable, with_timeout};
use tests::recipe::{LockKind, assert_node_exists, spawn_hold};
use tests::recipe_fixture::{LONG_SESSION, SHORT_SESSION, wait_state};
use tests::recipe_support::locks::{
    Exclusion, acquire_and_release, count_op, join_contenders, release_or_drop,
    release_when_granted, setup_for, spawn_stalled_at_create,
};
use tests::recipe_support::{assert_kind, fails, ok, start_outage, wait_for};
use tests::server::Connect as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::{OpCode, SessionState};
use zk_recipes::error::ErrorKind;
use zk_recipes::guard::LossReason;
use zk_recipes::inspect::Participant;

use super::shared::shared_tests;

shared_tests! {
    recipes: [
        mutex: Mutex
        write_lock: WriteLock
        semaphore_mutex: SemaphoreMutex
        multi_lock: MultiLock
        latch: Latch
    ]
    all: {
        new_current_thread [
            contenders_acquire_in_fifo_order
            cancelled_waiter_is_skipped
            curator_604_waiter_requeues_at_back_after_session_expiry
            waiter_keeps_position_across_reconnects
            curator_527_waiter_proceeds_if_predecessor_is_deleted_before_watch_is_set
        ]
        new_multi_thread [
            curator_376_shared_instance_is_exclusive_across_tasks
        ]
    }
    guarded: {
        new_current_thread [
            timed_out_acquire_deletes_its_node
            acquire_with_zero_timeout_succeeds_if_lock_is_free
            concurrent_try_acquire_has_at_most_one_winner_and_leaks_no_nodes
            holder_and_waiters_fail_when_their_client_is_closed
            curator_206_lock_is_lost_if_partition_outlasts_session_timeout
            fs_k3_partitioned_holder_stops_work_before_next_holder_starts
            fs_r7_each_release_wakes_few_of_40_waiters
        ]
        new_multi_thread [
            random_schedules_preserve_mutual_exclusion
        ]
    }
}

/// Contenders must acquire the lock in FIFO order, and each one must get a higher fencing token
/// than the previous holder.
async fn contenders_acquire_in_fifo_order(kind: LockKind) {
    let (fixture, observer) = setup_for(kind, "fifo").await;
    let mut clients = Vec::new();
    for _ in 0..5 {
        clients.push(fixture.client().await);
    }
    let mut held = ok(kind.on(&clients[0], &fixture.path).hold()).await;
    let mut waiting = Vec::new();
    for client in &clients[1..] {
        waiting.push(kind.spawn_contender(client, &fixture.path).await);
    }
    let queue = kind.synced_sessions(&observer, &fixture.path).await;
    assert_eq!(queue.len(), 5);
    for (position, waiter) in waiting.into_iter().enumerate() {
        assert!(!waiter.is_finished());
        let token = held.fencing_token();
        assert_eq!(queue[position], held.session_id());
        observer.sync(&fixture.path).await.unwrap();
        let mut holders = ok(kind.on(&observer, &fixture.path).participants()).await;
        holders.retain(Participant::is_holder);
        assert_eq!(holders.len(), 1, "{holders:?}");
        assert_eq!(holders[0].session, held.session_id());
        held.release().await.unwrap();
        held = ok(waiter).await.unwrap();
        assert!(held.fencing_token() > token && held.is_held());
    }
    held.release().await.unwrap();
    kind.wait_clean(&fixture, &observer).await;
}

async fn timed_out_acquire_deletes_its_node(kind: LockKind) {
    let fixture = kind.fixture("timeout").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let guard = ok(kind.on(&client, &fixture.path).acquire()).await;
    let recipe = kind.on(&other, &fixture.path);
    let waited = recipe.acquire_timeout(Duration::from_millis(100));
    assert!(ok(waited).await.is_none());
    kind.wait_contenders(&fixture, &client, 1).await;
    guard.release().await.unwrap();
    let won = ok(recipe.acquire_timeout(WAIT_TIMEOUT)).await;
    won.unwrap().release().await.unwrap();
    kind.wait_clean(&fixture, &client).await;
}

/// The timeout limits only the time spent waiting for other contenders. It does not apply to the
/// requests that determine whether the lock is free.
async fn acquire_with_zero_timeout_succeeds_if_lock_is_free(kind: LockKind) {
    let fixture = kind.fixture("no-time").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let recipe = kind.on(&client, &fixture.path);
    for round in 0..100 {
        let guard = ok(recipe.acquire_timeout(Duration::ZERO)).await;
        let guard = guard.unwrap_or_else(|| panic!("round {round}: failed to acquire a free lock"));
        let rival = kind.on(&other, &fixture.path);
        let blocked = ok(rival.acquire_timeout(Duration::ZERO)).await;
        assert!(blocked.is_none());
        // A dropped guard's node is still being deleted when the next round starts.
        release_or_drop(guard, round % 2 == 1).await;
    }
    kind.wait_clean(&fixture, &client).await;
}

async fn concurrent_try_acquire_has_at_most_one_winner_and_leaks_no_nodes(kind: LockKind) {
    let fixture = kind.fixture("try-race").await;
    let mut recipes = Vec::new();
    for _ in 0..6 {
        recipes.push(kind.on(&fixture.client().await, &fixture.path));
    }
    let observer = fixture.client().await;
    for _ in 0..10 {
        let mut attempts = JoinSet::new();
        for recipe in recipes.clone() {
            attempts.spawn(async move { recipe.try_acquire().await.unwrap() });
        }
        let results = with_timeout(attempts.join_all()).await;
        let won: Vec<_> = results.into_iter().flatten().collect();
        assert!(won.len() <= 1);
        let queue = kind.synced_sessions(&observer, &fixture.path).await;
        assert_eq!(queue.len(), won.len());
        for guard in won {
            guard.release().await.unwrap();
        }
    }
}

async fn cancelled_waiter_is_skipped(kind: LockKind) {
    let (fixture, client) = setup_for(kind, "pass-over").await;
    let guard = ok(kind.on(&client, &fixture.path).hold()).await;
    let others = [fixture.client().await, fixture.client().await];
    let second = kind.spawn_contender(&others[0], &fixture.path).await;
    let third = kind.spawn_contender(&others[1], &fixture.path).await;
    second.abort();
    kind.wait_contenders(&fixture, &client, 2).await;
    assert!(!third.is_finished() && guard.is_held());
    guard.release().await.unwrap();
    release_when_granted(third).await;
    kind.wait_clean(&fixture, &client).await;
}

async fn holder_and_waiters_fail_when_their_client_is_closed(kind: LockKind) {
    let fixture = kind.fixture("closed").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let guard = ok(kind.on(&client, &fixture.path).acquire()).await;
    let waiting = kind.spawn_contender(&other, &fixture.path).await;
    other.close().await.unwrap();
    let error = fails(async { waiting.await.unwrap() }).await;
    assert!(error.is_closed(), "{error:?}");
    let late = fails(kind.on(&other, &fixture.path).acquire()).await;
    assert!(late.is_closed(), "{late:?}");
    kind.wait_contenders(&fixture, &client, 1).await;
    client.close().await.unwrap();
    // The server deletes the node before it confirms the close, so the guard may report either the
    // deletion or the close as the reason for the loss.
    let loss = with_timeout(guard.lost()).await;
    assert_matches!(
        loss,
        LossReason::ClientClosed | LossReason::NodeDeleted,
        "{loss}"
    );
    assert!(guard.release().await.unwrap_err().is_lost());
    let after = fixture.client().await;
    kind.wait_clean(&fixture, &after).await;
}

/// Mutual exclusion must hold when tasks randomly call `acquire`, `try_acquire` and
/// `acquire_timeout`, cancel those calls, and drop or release their guards.
async fn random_schedules_preserve_mutual_exclusion(kind: LockKind) {
    let (fixture, observer) = setup_for(kind, "random").await;
    let (seed, exclusion) = (testkit::seed(), Exclusion::default());
    let mut tasks = JoinSet::new();
    for number in 0..8u64 {
        let recipe = kind.on(&fixture.client().await, &fixture.path);
        let exclusion = exclusion.clone();
        tasks.spawn(async move {
            let mut rng = fastrand::Rng::with_seed(seed.wrapping_add(number));
            for _ in 0..25 {
                let guard = match rng.u8(..4) {
                    0 => recipe.try_acquire().await,
                    1 => {
                        let timeout = Duration::from_micros(rng.u64(..20_000));
                        recipe.acquire_timeout(timeout).await
                    }
                    2 => {
                        let polls = rng.usize(1..12);
                        drop_after(recipe.acquire(), polls).await.transpose()
                    }
                    _ => recipe.acquire().await.map(Some),
                };
                let Some(guard) = guard.unwrap() else {
                    continue;
                };
                exclusion.visit(guard.fencing_token(), rng.u8(..4)).await;
                assert!(guard.is_held());
                release_or_drop(guard, !rng.bool()).await;
            }
        });
    }
    join_contenders(tasks).await;
    kind.wait_clean(&fixture, &observer).await;
}

/// Regression test for CURATOR-206 (fs K3). A partitioned holder must notice that it has lost the
/// lock before another client acquires it. The holder can only rely on its local clock for this.
async fn curator_206_lock_is_lost_if_partition_outlasts_session_timeout(kind: LockKind) {
    let (fixture, other) = setup_for(kind, "partition").await;
    let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
    let guard = ok(kind.on(&client, &fixture.path).acquire()).await;
    let token = guard.fencing_token();
    proxy.stall(Direction::ToServer, true);
    proxy.stall(Direction::ToClient, true);
    let recipe = kind.on(&other, &fixture.path);
    // The old guard must already report that it is not held.
    let next = async { (ok(recipe.acquire()).await, guard.is_held()) };
    let (lost, (next, still_held)) = tokio::join!(with_timeout(guard.lost()), next);
    assert_eq!(lost, LossReason::SessionEnded);
    assert!(!still_held, "two concurrent holders");
    assert!(next.fencing_token() > token);
    let error = guard.release().await.unwrap_err();
    assert_kind!(error, Lost(LossReason::SessionEnded));
    next.release().await.unwrap();
    proxy.disconnect_all();
    proxy.heal();
    kind.wait_clean(&fixture, &other).await;
}

/// Stalls the holder's connection in one or both directions. The critical sections of the old and
/// the new holder must not overlap.
async fn fs_k3_partitioned_holder_stops_work_before_next_holder_starts(kind: LockKind) {
    let (fixture, other) = setup_for(kind, "two-at-work").await;
    let both = [Direction::ToServer, Direction::ToClient];
    for stalled in [&both[..], &[Direction::ToClient]] {
        let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
        let guard = ok(kind.on(&client, &fixture.path).acquire()).await;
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
        let recipe = kind.on(&other, &fixture.path);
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
        let loss = with_timeout(guard.lost()).await;
        let expected = [LossReason::WorkCanceled, LossReason::SessionEnded];
        assert!(expected.contains(&loss), "{loss}");
        next.release().await.unwrap();
    }
}

/// Regression test for CURATOR-604 and CURATOR-498 (fs C3, R4). After its session expires, a waiter
/// must create a new node before it can acquire the lock.
async fn curator_604_waiter_requeues_at_back_after_session_expiry(kind: LockKind) {
    let fixture = kind.fixture("expired-waiter").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let holder = fixture.client().await;
    let guard = ok(kind.on(&holder, &fixture.path).hold()).await;
    let first = spawn_hold(kind.on(&client, &fixture.path));
    kind.wait_contenders(&fixture, &holder, 2).await;
    let second = spawn_hold(kind.on(&other, &fixture.path));
    kind.wait_contenders(&fixture, &holder, 3).await;
    let queue = kind.synced_sessions(&holder, &fixture.path).await;
    fixture.kill_session(&client).await;
    let new_session = eventually("the waiter is requeued", WAIT_TIMEOUT, async || {
        let sessions = kind.synced_sessions(&holder, &fixture.path).await;
        (sessions.len() == 3 && sessions[1] == queue[2]).then(|| sessions[2])
    })
    .await;
    assert!(!queue.contains(&new_session));
    guard.release().await.unwrap();
    let second = ok(second).await.unwrap();
    assert!(!first.is_finished());
    second.release().await.unwrap();
    let first = ok(first).await.unwrap();
    assert_eq!([first.session_id(), client.session_id()], [new_session; 2]);
    assert_node_exists(&client, &first).await;
    first.release().await.unwrap();
    kind.wait_clean(&fixture, &holder).await;
}

async fn waiter_keeps_position_across_reconnects(kind: LockKind) {
    let (fixture, holder) = setup_for(kind, "place-kept").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let guard = ok(kind.on(&holder, &fixture.path).hold()).await;
    let waiting = kind.spawn_contender(&client, &fixture.path).await;
    let next_client = fixture.client().await;
    let next_waiter = kind.spawn_contender(&next_client, &fixture.path).await;
    let queue = kind.synced_sessions(&holder, &fixture.path).await;
    for _ in 0..5 {
        let accepted = proxy.accepted();
        proxy.disconnect_all();
        wait_for("a new connection", async || proxy.accepted() > accepted).await;
        wait_state(&client, SessionState::is_connected).await;
    }
    let after = kind.synced_sessions(&holder, &fixture.path).await;
    assert_eq!(after, queue);
    // Release the lock while the waiter is disconnected.
    start_outage(&client, &proxy).await;
    guard.release().await.unwrap();
    proxy.refuse(false);
    let guard = ok(waiting).await.unwrap();
    assert!(!next_waiter.is_finished());
    guard.release().await.unwrap();
    release_when_granted(next_waiter).await;
}

/// A semaphore is not exclusive, but it must avoid the herd effect too.
#[tokio::test]
async fn fs_r7_semaphore_release_wakes_few_of_40_waiters() {
    fs_r7_each_release_wakes_few_of_40_waiters(LockKind::Semaphore).await;
}

/// Checks that releasing the lock does not wake all waiters at once (the herd effect, fs R7).
async fn fs_r7_each_release_wakes_few_of_40_waiters(kind: LockKind) {
    for use_timeout in [false, true] {
        one_release_wakes_few(kind, use_timeout).await;
    }
}

async fn one_release_wakes_few(kind: LockKind, use_timeout: bool) {
    // Each has a client of its own, and a server accepts 60 from one address.
    const WAITERS: usize = 40;
    let (fixture, observer) = setup_for(kind, "herd").await;
    let recipe = kind.on(&observer, &fixture.path);
    // Take every lease, since a semaphore has more than one.
    let mut held = VecDeque::new();
    while let Some(guard) = ok(recipe.try_acquire()).await {
        held.push_back(guard);
    }
    let (waiter_client, proxy) = fixture.proxied(LONG_SESSION).await;
    let mut clients = vec![waiter_client.clone()];
    for _ in 1..WAITERS {
        clients.push(proxy.client(LONG_SESSION).await);
    }
    let (granted, mut grants) = mpsc::unbounded_channel();
    let mut waiting = JoinSet::new();
    for client in &clients {
        let (recipe, granted) = (kind.on(client, &fixture.path), granted.clone());
        waiting.spawn(async move {
            let guard = if use_timeout {
                let guard = recipe.acquire_timeout(LONG_SESSION * 10).await;
                guard.unwrap().unwrap()
            } else {
                recipe.acquire().await.unwrap()
            };
            granted.send(guard).unwrap();
        });
    }
    kind.wait_contenders(&fixture, &observer, held.len() + WAITERS)
        .await;
    let requests = || {
        let requests = proxy.requests();
        let is_counted = |op: &&OpCode| ![OpCode::PING, OpCode::SYNC].contains(op);
        requests.iter().filter(is_counted).count()
    };
    // Once the request count is stable, every waiter has set its watch.
    wait_stable("requests", async || {
        for client in &clients {
            client.sync(&fixture.path).await.unwrap();
        }
        requests()
    })
    .await;
    // The mutex drains the whole queue, and its requests are counted exactly.
    let is_mutex = kind == LockKind::Mutex;
    let counts = || {
        let ops = [
            OpCode::GET_DATA,
            OpCode::GET_CHILDREN2,
            OpCode::DELETE,
            OpCode::EXISTS,
        ];
        ops.map(|op| proxy.request_count(op))
    };
    let [reads, lists, deletes, exists] = counts();
    if is_mutex {
        // Each waiter watches its own node, and one or two nodes ahead.
        assert!((WAITERS * 2..=WAITERS * 3).contains(&reads), "{reads}");
    }
    for _ in 0..if is_mutex { WAITERS } else { 10 } {
        let (before, token) = (requests(), held.back().unwrap().fencing_token());
        held.pop_front().unwrap().release().await.unwrap();
        held.push_back(with_timeout(grants.recv()).await.unwrap());
        assert!(held.back().unwrap().fencing_token() > token);
        // A few round trips give any other woken waiters time to send their requests.
        for _ in 0..5 {
            waiter_client.sync(&fixture.path).await.unwrap();
        }
        let sent = requests() - before;
        assert!(sent < 30, "one release caused {sent} requests");
        assert!(grants.try_recv().is_err());
    }
    if is_mutex {
        held.pop_front().unwrap().release().await.unwrap();
        // Each waiter except the first lists the queue once, and its guard reuses its watch.
        let expected = [reads, lists + WAITERS - 1, deletes + WAITERS, exists];
        assert_eq!(counts(), expected);
    }
    waiting.shutdown().await;
    drop((held, grants));
    kind.wait_clean(&fixture, &observer).await;
}

/// Regression test for CURATOR-527 and CURATOR-641 (fs R7). A waiter must not hang if its
/// predecessor is deleted while the getChildren reply is in flight.
async fn curator_527_waiter_proceeds_if_predecessor_is_deleted_before_watch_is_set(kind: LockKind) {
    let (fixture, holder) = setup_for(kind, "gone").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let recipe = kind.on(&client, &fixture.path);
    let lists = || {
        let requests = proxy.requests();
        count_op(&requests, OpCode::GET_CHILDREN2) + count_op(&requests, OpCode::MULTI_READ)
    };
    // A semaphore's internal mutex has no parent until a call has queued.
    for parent in kind.parents(&fixture.path) {
        ok(holder.create(parent, "").with_parents().or_set_data()).await;
    }
    // A client's first multi-read is not pipelined, so it must not wait for a stalled reply.
    acquire_and_release(&*recipe).await;
    for _ in 0..3 {
        let guard = ok(kind.on(&holder, &fixture.path).hold()).await;
        // The waiter's server must know the holder.
        client.sync("/").await.unwrap();
        let before = lists();
        let waiting = spawn_stalled_at_create(recipe.clone(), &proxy, 1).await;
        wait_for("the waiter lists the children", async || lists() > before).await;
        kind.wait_contenders(&fixture, &holder, 2).await;
        guard.release().await.unwrap();
        proxy.heal();
        release_when_granted(waiting).await;
    }
    kind.wait_clean(&fixture, &holder).await;
}

/// Regression test for CURATOR-376. Mutual exclusion must hold when several tasks use the same
/// recipe instance concurrently.
async fn curator_376_shared_instance_is_exclusive_across_tasks(kind: LockKind) {
    let (fixture, client) = setup_for(kind, "hammer").await;
    let (recipe, exclusion) = (kind.on(&client, &fixture.path), Exclusion::default());
    let mut tasks = JoinSet::new();
    for task in 0..8 {
        let (recipe, exclusion) = (recipe.clone(), exclusion.clone());
        tasks.spawn(async move {
            for round in 0..20 {
                let guard = recipe.hold().await.unwrap();
                exclusion.visit(guard.fencing_token(), 1).await;
                release_or_drop(guard, (task + round) % 2 == 1).await;
            }
        });
    }
    join_contenders(tasks).await;
    kind.wait_clean(&fixture, &client).await;
}
