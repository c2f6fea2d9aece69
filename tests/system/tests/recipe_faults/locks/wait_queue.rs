//! Shared tests for all queue-based lock and election recipes, both exclusive and non-exclusive.
//!
//! They check that cancellation, disconnects and session expiry never leak a node or leave a lock
//! held by mistake. Guarantees of the exclusive recipes are tested in `exclusive`.
//! Recipe-specific behavior is tested in each recipe's file.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe::{Held, LockKind, assert_node_exists, contender_sessions};
use tests::recipe_fixture::{LONG_SESSION, SHORT_SESSION, wait_state};
use tests::recipe_support::locks::{
    acquire_and_release, assert_pending_for, cancel_at_each_poll, completes_within,
    release_or_drop, setup_for, spawn_stalled_at_create,
};
use tests::recipe_support::{ok, start_outage, wait_for, wait_watches};
use tests::server::TestServer;
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::{OpCode, SessionState};
use zk_recipes::guard::LockState;

use super::cancel::Scenario;
use super::shared::shared_tests;

shared_tests! {
    recipes: [
        mutex: Mutex
        read_lock: ReadLock
        write_lock: WriteLock
        semaphore: Semaphore
        semaphore_mutex: SemaphoreMutex
        multi_lock: MultiLock
        latch: Latch
    ]
    all: {
        new_current_thread [
            guard_can_be_released_from_another_task_or_thread
            curator_79_acquire_cancelled_at_any_await_point_leaks_nothing
            cancelled_release_completes_in_background
            curator_79_acquire_cancelled_with_lost_replies_leaks_nothing
            acquire_and_release_survive_disconnect_at_each_request
            fs_r1_fenced_write_by_former_holder_fails
            curator_498_node_of_previous_session_is_not_adopted
            curator_678_release_is_retried_after_disconnect
            client_closes_when_last_handle_is_dropped
        ]
        new_multi_thread [
            curator_161_repeated_use_leaks_no_watches
            fs_r20_container_path_is_recreated_after_server_deletes_it
        ]
    }
    guarded: {
        new_current_thread [
            curator_678_try_acquire_succeeds_right_after_guard_is_dropped
            try_acquire_cancelled_at_any_await_point_leaks_nothing
            fs_r2_lock_is_suspended_after_disconnect_until_node_is_verified
            fs_r4_release_reports_lost_lock_if_session_expires
            fs_r4_lock_is_lost_on_expiry_and_can_be_reacquired_in_new_session
            curator_678_guard_dropped_while_disconnected_is_cleaned_up
            kazoo_732_try_acquire_cancelled_while_suspended_leaks_nothing
        ]
        new_multi_thread [
            node_is_deleted_when_reentrant_guards_are_released_concurrently
        ]
    }
}

async fn guard_can_be_released_from_another_task_or_thread(kind: LockKind) {
    let (fixture, client) = setup_for(kind, "send").await;
    let guard = ok(kind.on(&client, &fixture.path).hold()).await;
    let task = tokio::spawn(async move { guard.release().await });
    ok(task).await.unwrap();
    let guard = ok(kind.on(&client, &fixture.path).hold()).await;
    // Drop the guard on a thread that has no tokio runtime.
    std::thread::spawn(move || drop(guard)).join().unwrap();
    kind.wait_clean(&fixture, &client).await;
}

/// When guards are released concurrently, the last release must not return before the node is
/// deleted (fs R9).
async fn node_is_deleted_when_reentrant_guards_are_released_concurrently(kind: LockKind) {
    let (fixture, client) = setup_for(kind, "reenter-race").await;
    let recipe = kind.on(&client, &fixture.path);
    let runtime = tokio::runtime::Handle::current();
    for _ in 0..testkit::scaled(20, 300) {
        let guard = ok(recipe.acquire()).await;
        let guards = [guard.clone(), guard];
        let (runtime, waiting) = (runtime.clone(), AtomicUsize::new(guards.len()));
        let release = move || {
            std::thread::scope(|scope| {
                for guard in guards {
                    let (runtime, waiting) = (&runtime, &waiting);
                    scope.spawn(move || {
                        let released = std::pin::pin!(guard.release());
                        waiting.fetch_sub(1, Ordering::AcqRel);
                        // Yield instead of spinning, which would waste a time slice whenever the
                        // other thread is not running.
                        while waiting.load(Ordering::Acquire) > 0 {
                            std::thread::yield_now();
                        }
                        runtime.block_on(released).unwrap();
                    });
                }
            });
        };
        ok(tokio::task::spawn_blocking(release)).await;
        assert_eq!(kind.node_count(&client, &fixture.path).await, 0);
    }
}

/// `try_acquire` must not fail just because the node of a dropped guard has not been deleted yet.
/// This is a variant of CURATOR-678 that does not involve a network fault.
async fn curator_678_try_acquire_succeeds_right_after_guard_is_dropped(kind: LockKind) {
    let (fixture, client) = setup_for(kind, "drop-try").await;
    let recipe = kind.on(&client, &fixture.path);
    for _ in 0..30 {
        let guard = ok(recipe.try_acquire()).await;
        drop(guard.expect("lock has no other contenders"));
    }
    kind.wait_clean(&fixture, &client).await;
}

async fn curator_161_repeated_use_leaks_no_watches(kind: LockKind) {
    const INSTANCES: usize = 50;
    let uses = std::env::var("ZK_TEST_USES").map_or_else(
        |_| testkit::scaled(200, 1_000),
        |uses| uses.parse().unwrap(),
    );
    let fixture = kind.fixture("watches").await;
    let clients = [fixture.client().await, fixture.client().await];
    // Five instances share each path, so they contend with each other.
    let mut running = JoinSet::new();
    // Hold the lock on the first path until a watch is counted, to prove that `fixture.watches()`
    // detects the recipe's watches.
    let first = kind.on(&clients[0], &format!("{}/0", fixture.path));
    let first = ok(first.hold()).await;
    for instance in 0..INSTANCES {
        let path = format!("{}/{}", fixture.path, instance / 5);
        let recipe = kind.on(&clients[instance % 2], &path);
        running.spawn(async move {
            for round in 0..uses / INSTANCES {
                let guard = recipe.hold().await.unwrap();
                release_or_drop(guard, round % 3 != 0).await;
            }
        });
    }
    let mut max_watches = eventually("a watch", WAIT_TIMEOUT, async || {
        Some(fixture.watches().await).filter(|watches| *watches > 0)
    })
    .await;
    first.release().await.unwrap();
    while !running.is_empty() {
        while let Some(done) = running.try_join_next() {
            done.unwrap();
        }
        max_watches = max_watches.max(fixture.watches().await);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // The bound allows one watch on each lock node and one on its predecessor, plus watches that
    // are being added or removed.
    assert!(max_watches <= INSTANCES * 4, "{max_watches} watches");
    wait_watches(&fixture, 0).await;
}

/// Canceling `acquire` must never leak a node, watch or task. Regression test for CURATOR-79 and
/// CURATOR-205 (fs R6).
async fn curator_79_acquire_cancelled_at_any_await_point_leaks_nothing(kind: LockKind) {
    let scenario = Scenario::for_kind(kind, "cancel").await;
    let (fixture, other) = (&scenario.fixture, &scenario.watcher);
    let recipe = kind.on(&scenario.client, &fixture.path);
    // Only the first pass has to create the parent nodes.
    for contended in [false, false, true] {
        for polls in 1.. {
            let guard = match contended {
                true => Some(ok(kind.on(other, &fixture.path).hold()).await),
                false => None,
            };
            // Release once the contender has queued, so that cancellation during the handover is
            // covered too.
            let release = async {
                if let Some(guard) = guard {
                    kind.wait_contenders(fixture, other, 2).await;
                    guard.release().await.unwrap();
                }
            };
            let acquire = async { tokio::join!(recipe.hold(), release).0.unwrap() };
            let finished = completes_within(polls, acquire).await;
            scenario.wait_no_leaks().await;
            if finished {
                let min_polls = if contended { 4 } else { 2 };
                assert!(polls >= min_polls, "acquire completed too early to cancel");
                break;
            }
        }
    }
}

async fn try_acquire_cancelled_at_any_await_point_leaks_nothing(kind: LockKind) {
    let scenario = Scenario::for_kind(kind, "cancel-try").await;
    let recipe = kind.on(&scenario.client, &scenario.fixture.path);
    // The first pass creates the parent nodes. In the last, `try_acquire` must first wait until the
    // node of a dropped guard is deleted.
    for attempts in [1, 1, 2] {
        let attempt = async || {
            for _ in 0..attempts {
                let guard = recipe.try_acquire().await.unwrap();
                // A new latch does not wait until the node of a canceled one is deleted.
                assert!(guard.is_some() || kind == LockKind::Latch);
            }
        };
        scenario.assert_cancel_safe(attempt).await;
    }
}

async fn cancelled_release_completes_in_background(kind: LockKind) {
    let scenario = Scenario::for_kind(kind, "cancel-release").await;
    let recipe = kind.on(&scenario.client, &scenario.fixture.path);
    for polls in 1.. {
        let guard = ok(recipe.hold()).await;
        let finished = completes_within(polls, guard.release()).await;
        scenario.wait_no_leaks().await;
        if finished {
            break;
        }
    }
}

async fn curator_79_acquire_cancelled_with_lost_replies_leaks_nothing(kind: LockKind) {
    let (fixture, observer) = setup_for(kind, "cancel-faults").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    for op in [
        OpCode::CREATE2,
        OpCode::GET_CHILDREN2,
        OpCode::MULTI_READ,
        OpCode::GET_DATA,
    ] {
        let acquire = async || {
            proxy.drop_next_reply(op, true);
            kind.on(&client, &fixture.path).hold().await
        };
        let check = async || {
            proxy.heal();
            kind.wait_clean(&fixture, &observer).await;
        };
        cancel_at_each_poll(acquire, check).await;
    }
}

/// Drops the connection once for each request type, both before and after the request reaches the
/// server.
async fn acquire_and_release_survive_disconnect_at_each_request(kind: LockKind) {
    let (fixture, observer) = setup_for(kind, "each-request").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    for op in [
        OpCode::CREATE_CONTAINER,
        OpCode::CREATE2,
        OpCode::GET_CHILDREN2,
        OpCode::MULTI_READ,
        OpCode::GET_DATA,
        OpCode::DELETE,
    ] {
        for fate in [RequestFate::Withheld, RequestFate::Delivered] {
            let path = format!("{}/{op}-{fate:?}", fixture.path).replace(' ', "");
            let recipe = kind.on(&client, &path);
            proxy.disconnect_at_request(op, 1, fate);
            let guard = ok(recipe.hold()).await;
            let mut states = guard.state_changes();
            let held = with_timeout(states.wait_for(|state| *state == LockState::Held)).await;
            held.expect("the lock should still be held after the disconnect");
            assert_eq!(contender_sessions(&*recipe).await, [guard.session_id()]);
            ok(guard.release()).await;
            assert_eq!(kind.synced_sessions(&observer, &path).await, []);
            proxy.heal();
        }
    }
}

/// A disconnect suspends the lock immediately. The lock counts as held again only after its node
/// has been reread (fs R2).
async fn fs_r2_lock_is_suspended_after_disconnect_until_node_is_verified(kind: LockKind) {
    let fixture = kind.fixture("suspended").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let guard = ok(kind.on(&client, &fixture.path).acquire()).await;
    let token = guard.fencing_token();
    proxy.refuse(true);
    proxy.disconnect_all();
    let is_suspended = |state: &SessionState| matches!(state, SessionState::Suspended { .. });
    wait_state(&client, is_suspended).await;
    assert_eq!(guard.state(), LockState::Suspended);
    assert!(!guard.is_held());
    assert_eq!(guard.state(), LockState::Suspended);
    let reads = || proxy.request_count(OpCode::GET_DATA);
    let before = reads();
    // A suspended lock is not lost, so the work keeps running.
    let work = guard.run(async {
        proxy.refuse(false);
        with_timeout(guard.verify()).await
    });
    work.await.unwrap().unwrap();
    assert!(guard.is_held() && guard.fencing_token() == token);
    assert!(reads() > before, "the node was not reread");
    guard.release().await.unwrap();
}

async fn fs_r4_lock_is_lost_on_expiry_and_can_be_reacquired_in_new_session(kind: LockKind) {
    let fixture = kind.fixture("expired-holder").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let recipe = kind.on(&client, &fixture.path);
    let guard = ok(recipe.acquire()).await;
    let session = guard.session_id();
    let work = with_timeout(guard.run(std::future::pending::<()>()));
    let (work, ()) = tokio::join!(work, fixture.kill_session(&client));
    // The guard may see either the session expiry or the node deletion that precedes it.
    assert!(work.as_ref().unwrap_err().is_lost(), "{work:?}");
    let next = ok(recipe.acquire()).await;
    assert_ne!(next.session_id(), session);
    assert!(!guard.is_held() && next.is_held());
    assert!(guard.verify().await.unwrap_err().is_lost());
    drop(guard);
    next.verify().await.unwrap();
    next.release().await.unwrap();
    kind.wait_clean(&fixture, &other).await;
}

/// Regression test for CURATOR-678 (fs R5, R9). Even if the connection drops, `release` must not
/// return until the node is deleted.
async fn curator_678_release_is_retried_after_disconnect(kind: LockKind) {
    let (fixture, observer) = setup_for(kind, "release-cut").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let recipe = kind.on(&client, &fixture.path);
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        let guard = ok(recipe.hold()).await;
        proxy.disconnect_at_request(OpCode::DELETE, 1, fate);
        ok(guard.release()).await;
        let left = kind.node_count(&observer, &fixture.path).await;
        assert_eq!(left, 0, "release returned before the node was deleted");
        acquire_and_release(&*recipe).await;
    }
}

/// Regression test for CURATOR-678. A guard that is dropped while the client is disconnected must
/// not block the next `acquire` on the same recipe instance.
async fn curator_678_guard_dropped_while_disconnected_is_cleaned_up(kind: LockKind) {
    let fixture = kind.fixture("drop-cut").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let recipe = kind.on(&client, &fixture.path);
    for use_try_acquire in [false, true] {
        let guard = ok(recipe.acquire()).await;
        start_outage(&client, &proxy).await;
        drop(guard);
        let started = Instant::now();
        proxy.refuse(false);
        let reacquired = if use_try_acquire {
            let guard = ok(recipe.try_acquire()).await;
            guard.expect("the dropped guard's node was the only contender")
        } else {
            ok(recipe.acquire()).await
        };
        assert!(
            started.elapsed() < LONG_SESSION / 2,
            "reacquire should not have to wait for session expiry"
        );
        reacquired.release().await.unwrap();
    }
}

/// Regression test for kazoo issues 732 and 760.
async fn kazoo_732_try_acquire_cancelled_while_suspended_leaks_nothing(kind: LockKind) {
    let (fixture, observer) = setup_for(kind, "try-suspended").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    acquire_and_release(&*kind.on(&observer, &fixture.path)).await;
    for direction in [Direction::ToServer, Direction::ToClient] {
        let recipe = kind.on(&client, &fixture.path);
        proxy.stall(direction, true);
        assert_pending_for(200, recipe.try_acquire()).await;
        proxy.disconnect_all();
        proxy.heal();
        wait_state(&client, SessionState::is_connected).await;
        kind.wait_clean(&fixture, &observer).await;
        let guard = ok(recipe.try_acquire()).await;
        guard.expect("lock should be free").release().await.unwrap();
    }
}

/// A recipe's background tasks must not keep the client alive.
async fn client_closes_when_last_handle_is_dropped(kind: LockKind) {
    let (fixture, observer) = setup_for(kind, "last-handle").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let recipe = kind.on(&client, &fixture.path);
    let guard = ok(recipe.hold()).await;
    drop((recipe, client));
    assert!(guard.is_held(), "a guard should keep the client alive");
    drop(guard);
    kind.wait_clean(&fixture, &observer).await;
    wait_for("the connection is closed", async || proxy.open() == 0).await;
}

/// Fencing must reject the write even if the former holder has not noticed the loss yet (fs R1).
async fn fs_r1_fenced_write_by_former_holder_fails(kind: LockKind) {
    let fixture = kind.fixture("former").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let register = format!("{}-register", fixture.path);
    other.create(&register, "").await.unwrap();
    let write = async |held: &Held, text: &'static str| {
        let mut multi = held.fenced_multi();
        multi.set_data(&register, text);
        multi.commit().await
    };
    let former = ok(kind.on(&client, &fixture.path).hold()).await;
    write(&former, "former").await.unwrap();
    fixture.kill_session(&client).await;
    let next = ok(kind.on(&other, &fixture.path).hold()).await;
    assert!(next.fencing_token() > former.fencing_token());
    write(&next, "next").await.unwrap();
    write(&former, "former").await.unwrap_err();
    next.release().await.unwrap();
    // The node can also be deleted while its session is alive.
    let deposed = ok(kind.on(&other, &fixture.path).hold()).await;
    other.delete(deposed.path()).await.unwrap();
    let error = write(&deposed, "deposed").await.unwrap_err();
    assert!(error.is_fenced(), "{error}");
    let last_check = usize::from(kind == LockKind::MultiLock);
    assert_eq!(error.failed_index(), Some(last_check));
    assert_eq!(other.get_data(&register).await.unwrap().data, "next");
}

/// Regression test for CURATOR-498 (fs C3). A recipe must not reuse a node from its previous
/// session.
///
/// The server applies the create request, but the reply is lost and the client expires the session
/// locally. The old session and its node still exist on the server when the client reconnects.
async fn curator_498_node_of_previous_session_is_not_adopted(kind: LockKind) {
    let (fixture, observer) = setup_for(kind, "last-session").await;
    // Use a longer session timeout. The test needs time to inspect the old node between the client
    // expiring the session and the server expiring it.
    let (client, proxy) = fixture.proxied(SHORT_SESSION * 3).await;
    // Create the parents in advance, so that the contender's first create succeeds.
    acquire_and_release(&*kind.on(&observer, &fixture.path)).await;
    // The server receives every reconnect attempt, but the client receives no replies.
    let acquiring = spawn_stalled_at_create(kind.on(&client, &fixture.path), &proxy, 1).await;
    let nodes = || kind.node_count(&observer, &fixture.path);
    wait_for("the node is created", async || nodes().await == 1).await;
    let old_session = client.session_id();
    wait_state(&client, |state| matches!(state, SessionState::Lost { .. })).await;
    assert_eq!(nodes().await, 1, "the old node must still exist");
    proxy.heal();
    let guard = ok(acquiring).await.unwrap();
    assert_ne!(guard.session_id(), old_session);
    assert_node_exists(&observer, &guard).await;
    guard.release().await.unwrap();
    kind.wait_clean(&fixture, &observer).await;
}

/// Regression test for CURATOR-724 (fs R20). The server may delete the empty container node
/// whenever the lock is not in use, so the recipe must be able to recreate it.
async fn fs_r20_container_path_is_recreated_after_server_deletes_it(kind: LockKind) {
    let options = Options::default()
        .set("znode.container.checkIntervalMs", 10)
        .set("znode.container.maxPerMinute", 60_000_000);
    let server = TestServer::start(options).await;
    let client = server.client(LONG_SESSION).await;
    let path = "/locks/deep/below";
    let recipe = kind.on(&client, path);
    for round in 0..testkit::scaled(30, 90) {
        let guard = ok(recipe.hold()).await;
        assert_node_exists(&client, &guard).await;
        guard.release().await.unwrap();
        if round % 15 == 0 {
            let is_deleted = async || client.exists(path).await.unwrap().is_none();
            wait_for("the container path is deleted", is_deleted).await;
        } else {
            tokio::time::sleep(Duration::from_micros(round * 150)).await;
        }
    }
}

/// `release` must not hang if the session expires, even though the client cannot tell whether its
/// delete was applied (fs R4).
async fn fs_r4_release_reports_lost_lock_if_session_expires(kind: LockKind) {
    let (fixture, observer) = setup_for(kind, "expired-release").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let recipe = kind.on(&client, &fixture.path);
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        let guard = ok(recipe.acquire()).await;
        proxy.disconnect_at_request(OpCode::DELETE, 1, fate);
        proxy.refuse(true);
        let release = tokio::spawn(guard.release());
        wait_state(&client, |state| !state.is_connected()).await;
        fixture.kill_session(&client).await;
        proxy.refuse(false);
        let released = ok(release).await;
        assert!(released.unwrap_err().is_lost());
        kind.wait_clean(&fixture, &observer).await;
    }
}
