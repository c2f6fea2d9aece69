//! Shared tests for all queue-based lock and election recipes, both exclusive and non-exclusive.
//!
//! They check that cancellation, disconnects and session expiry never leak a node or leave a lock
//! held by mistake. Guarantees of the exclusive recipes are tested in `one_at_a_time`.
//! Recipe-specific behavior is tested in each recipe's file.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

use testkit::cancel::drop_after;
use testkit::options::Options;
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe::{
    Held as _, LatchRecipe, LockRecipe, SelectorRecipe, TimedRecipe, contender_sessions, fixture,
    node_count, synced_contender_sessions, wait_clean, wait_contenders,
};
use tests::recipe_fixture::{LONG_SESSION, SHORT_SESSION, wait_state};
use tests::server::TestServer;
use tokio::task::JoinSet;
use zk_client::{OpCode, SessionState};
use zk_recipes::{
    HoldState, InterProcessMultiLock, InterProcessMutex, InterProcessReadWriteLock,
    InterProcessSemaphoreMutex, InterProcessSemaphoreV2, ReadLock,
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
            guard_can_be_released_from_another_task_or_thread
            curator_79_acquire_cancelled_at_any_await_point_leaks_nothing
            cancelled_release_completes_in_background
            curator_79_acquire_cancelled_with_lost_replies_leaks_nothing
            acquire_and_release_survive_disconnect_at_each_request
            fs_r1_fenced_write_by_former_holder_fails
            curator_498_node_of_previous_session_is_not_adopted
            curator_678_release_is_retried_after_disconnect
            client_closes_when_last_handle_is_dropped
        ]);
        check!(@each $recipe, "multi_thread", [
            curator_161_repeated_use_leaks_no_watches
            fs_r20_container_path_is_recreated_after_server_deletes_it
        ]);
    };
    (@guarded $recipe:ty) => {
        check!(@each $recipe, "current_thread", [
            curator_678_try_acquire_succeeds_right_after_guard_is_dropped
            try_acquire_cancelled_at_any_await_point_leaks_nothing
            fs_r2_lock_is_suspended_after_disconnect_until_node_is_verified
            fs_r4_release_reports_lost_lock_if_session_expires
            fs_r4_lock_is_lost_on_expiry_and_can_be_reacquired_in_new_session
            curator_678_guard_dropped_while_disconnected_is_cleaned_up
            kazoo_732_try_acquire_cancelled_while_suspended_leaks_nothing
        ]);
        check!(@each $recipe, "multi_thread", [
            node_is_deleted_when_reentrant_guards_are_released_concurrently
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
        read_lock: ReadLock,
        write_lock: InterProcessReadWriteLock,
        semaphore: InterProcessSemaphoreV2,
        semaphore_mutex: InterProcessSemaphoreMutex,
        multi_lock: InterProcessMultiLock,
        latch: LatchRecipe;
    others:
        selector: SelectorRecipe;
}

async fn guard_can_be_released_from_another_task_or_thread<R: LockRecipe>() {
    let fixture = fixture::<R>("send").await;
    let client = fixture.client().await;
    let guard = with_timeout(R::on(&client, &fixture.path).acquire())
        .await
        .unwrap();
    let task = tokio::spawn(async move { guard.release().await });
    with_timeout(task).await.unwrap().unwrap();
    let guard = with_timeout(R::on(&client, &fixture.path).acquire())
        .await
        .unwrap();
    // Drop the guard on a thread that has no tokio runtime.
    std::thread::spawn(move || drop(guard)).join().unwrap();
    wait_clean::<R>(&fixture, &client).await;
}

/// When guards are released concurrently, the last release must not return before the node is
/// deleted (fs R9).
async fn node_is_deleted_when_reentrant_guards_are_released_concurrently<R: TimedRecipe>() {
    let fixture = fixture::<R>("reenter-race").await;
    let client = fixture.client().await;
    let recipe = R::on(&client, &fixture.path);
    let runtime = tokio::runtime::Handle::current();
    for _ in 0..testkit::scaled(20, 300) {
        let guard = with_timeout(recipe.acquire()).await.unwrap();
        let guards = [guard.reenter(), guard];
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
        with_timeout(tokio::task::spawn_blocking(release))
            .await
            .unwrap();
        assert_eq!(node_count::<R>(&client, &fixture.path).await, 0);
    }
}

/// `try_acquire` must not fail just because the node of a dropped guard has not been deleted yet.
/// This is a variant of CURATOR-678 that does not involve a network fault.
async fn curator_678_try_acquire_succeeds_right_after_guard_is_dropped<R: TimedRecipe>() {
    let fixture = fixture::<R>("drop-try").await;
    let client = fixture.client().await;
    let recipe = R::on(&client, &fixture.path);
    for _ in 0..30 {
        let guard = with_timeout(recipe.try_acquire()).await.unwrap();
        drop(guard.expect("lock has no other contenders"));
    }
    wait_clean::<R>(&fixture, &client).await;
}

async fn curator_161_repeated_use_leaks_no_watches<R: LockRecipe>() {
    const INSTANCES: usize = 50;
    let uses = std::env::var("ZK_TEST_USES").map_or_else(
        |_| testkit::scaled(200, 1_000),
        |uses| uses.parse().unwrap(),
    );
    let fixture = fixture::<R>("watches").await;
    let clients = [fixture.client().await, fixture.client().await];
    // Five instances share each path, so they contend with each other.
    let mut running = JoinSet::new();
    // Hold the lock on the first path until a watch is counted, to prove that `fixture.watches()`
    // detects the recipe's watches.
    let first = R::on(&clients[0], &format!("{}/0", fixture.path));
    let first = with_timeout(first.acquire()).await.unwrap();
    for instance in 0..INSTANCES {
        let path = format!("{}/{}", fixture.path, instance / 5);
        let recipe = R::on(&clients[instance % 2], &path);
        running.spawn(async move {
            for round in 0..uses / INSTANCES {
                let guard = recipe.acquire().await.unwrap();
                if round % 3 == 0 {
                    drop(guard);
                } else {
                    guard.release().await.unwrap();
                }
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
    eventually("no watches", WAIT_TIMEOUT, async || {
        (fixture.watches().await == 0).then_some(())
    })
    .await;
}

/// Canceling `acquire` must never leak a node or watch. Regression test for CURATOR-79 and
/// CURATOR-205 (fs R6).
async fn curator_79_acquire_cancelled_at_any_await_point_leaks_nothing<R: LockRecipe>() {
    let fixture = fixture::<R>("cancel").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    for contended in [false, true] {
        for polls in 1.. {
            let guard = if contended {
                Some(
                    with_timeout(R::on(&other, &fixture.path).acquire())
                        .await
                        .unwrap(),
                )
            } else {
                None
            };
            let recipe = R::on(&client, &fixture.path);
            let acquire = async {
                // Release once the contender has queued, so that cancellation during the handover
                // is covered too.
                let release = async {
                    if let Some(guard) = guard {
                        wait_contenders::<R>(&fixture, &other, 2).await;
                        guard.release().await.unwrap();
                    }
                };
                tokio::join!(recipe.acquire(), release).0
            };
            let done = with_timeout(drop_after(acquire, polls)).await;
            let finished = done.is_some();
            drop(done);
            wait_clean::<R>(&fixture, &other).await;
            if finished {
                assert!(polls > 1, "acquire completed before it could be cancelled");
                break;
            }
        }
    }
}

async fn try_acquire_cancelled_at_any_await_point_leaks_nothing<R: TimedRecipe>() {
    let fixture = fixture::<R>("cancel-try").await;
    let client = fixture.client().await;
    for polls in 1.. {
        let recipe = R::on(&client, &fixture.path);
        let done = with_timeout(drop_after(recipe.try_acquire(), polls)).await;
        let finished = done.is_some();
        drop(done);
        wait_clean::<R>(&fixture, &client).await;
        if finished {
            break;
        }
    }
}

async fn cancelled_release_completes_in_background<R: LockRecipe>() {
    let fixture = fixture::<R>("cancel-release").await;
    let client = fixture.client().await;
    for polls in 1.. {
        let guard = with_timeout(R::on(&client, &fixture.path).acquire())
            .await
            .unwrap();
        let done = with_timeout(drop_after(guard.release(), polls)).await;
        wait_clean::<R>(&fixture, &client).await;
        if done.is_some() {
            break;
        }
    }
}

async fn curator_79_acquire_cancelled_with_lost_replies_leaks_nothing<R: LockRecipe>() {
    let fixture = fixture::<R>("cancel-faults").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    for op in [
        OpCode::CREATE2,
        OpCode::GET_CHILDREN2,
        OpCode::MULTI_READ,
        OpCode::GET_DATA,
    ] {
        for polls in 1.. {
            proxy.drop_next_reply(op, true);
            let recipe = R::on(&client, &fixture.path);
            let done = with_timeout(drop_after(recipe.acquire(), polls)).await;
            let finished = done.is_some();
            drop(done);
            proxy.heal();
            wait_clean::<R>(&fixture, &observer).await;
            if finished {
                break;
            }
        }
    }
}

/// Drops the connection once for each request type, both before and after the request reaches the
/// server.
async fn acquire_and_release_survive_disconnect_at_each_request<R: LockRecipe>() {
    let fixture = fixture::<R>("each-request").await;
    let observer = fixture.client().await;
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
            let recipe = R::on(&client, &path);
            proxy.disconnect_at_request(op, 1, fate);
            let guard = with_timeout(recipe.acquire()).await.unwrap();
            let mut states = guard.watcher().state_changes();
            let held = states.wait_for(|state| *state == HoldState::Held);
            with_timeout(held)
                .await
                .expect("the lock should still be held after the disconnect");
            assert_eq!(contender_sessions(&recipe).await, [guard.session_id()]);
            with_timeout(guard.release()).await.unwrap();
            assert_eq!(synced_contender_sessions::<R>(&observer, &path).await, []);
            proxy.heal();
        }
    }
}

/// A disconnect suspends the lock immediately. The lock counts as held again only after its node
/// has been reread (fs R2).
async fn fs_r2_lock_is_suspended_after_disconnect_until_node_is_verified<R: TimedRecipe>() {
    let fixture = fixture::<R>("suspended").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let guard = with_timeout(R::on(&client, &fixture.path).acquire())
        .await
        .unwrap();
    let token = guard.fencing_token();
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| {
        matches!(state, SessionState::Suspended { .. })
    })
    .await;
    assert_eq!(guard.state(), HoldState::Suspended);
    assert!(!guard.is_held());
    assert!(guard.check_held().unwrap_err().is_in_doubt());
    let count_reads = |proxy: &testkit::proxy::Proxy| {
        let requests = proxy.requests();
        requests
            .iter()
            .filter(|op| **op == OpCode::GET_DATA)
            .count()
    };
    let before = count_reads(&proxy);
    // A suspended lock is not lost, so the work keeps running.
    let work = guard.run(async {
        proxy.refuse(false);
        with_timeout(guard.wait_resolved()).await
    });
    work.await.unwrap().unwrap();
    assert!(guard.is_held() && guard.fencing_token() == token);
    assert!(
        count_reads(&proxy) > before,
        "the lock left the suspended state without rereading its node"
    );
    guard.release().await.unwrap();
}

async fn fs_r4_lock_is_lost_on_expiry_and_can_be_reacquired_in_new_session<R: TimedRecipe>() {
    let fixture = fixture::<R>("expired-holder").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let recipe = R::on(&client, &fixture.path);
    let guard = with_timeout(recipe.acquire()).await.unwrap();
    let session = guard.session_id();
    let (work, ()) = with_timeout(async {
        tokio::join!(
            guard.run(std::future::pending::<()>()),
            fixture.kill_session(&client)
        )
    })
    .await;
    // The guard may see either the session expiry or the node deletion that precedes it.
    assert!(work.as_ref().unwrap_err().is_lost(), "{work:?}");
    let next = with_timeout(recipe.acquire()).await.unwrap();
    assert_ne!(next.session_id(), session);
    assert!(!guard.is_held() && next.is_held());
    assert!(guard.verify().await.unwrap_err().is_lost());
    drop(guard);
    next.verify().await.unwrap();
    next.release().await.unwrap();
    wait_clean::<R>(&fixture, &other).await;
}

/// Regression test for CURATOR-678 (fs R5, R9). Even if the connection drops, `release` must not
/// return until the node is deleted.
async fn curator_678_release_is_retried_after_disconnect<R: LockRecipe>() {
    let fixture = fixture::<R>("release-cut").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let recipe = R::on(&client, &fixture.path);
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        let guard = with_timeout(recipe.acquire()).await.unwrap();
        proxy.disconnect_at_request(OpCode::DELETE, 1, fate);
        with_timeout(guard.release()).await.unwrap();
        assert_eq!(
            node_count::<R>(&observer, &fixture.path).await,
            0,
            "release returned before the node was deleted"
        );
        let reacquired = with_timeout(recipe.acquire()).await.unwrap();
        reacquired.release().await.unwrap();
    }
}

/// Regression test for CURATOR-678. A guard that is dropped while the client is disconnected must
/// not block the next `acquire` on the same recipe instance.
async fn curator_678_guard_dropped_while_disconnected_is_cleaned_up<R: TimedRecipe>() {
    let fixture = fixture::<R>("drop-cut").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let recipe = R::on(&client, &fixture.path);
    for use_try_acquire in [false, true] {
        let guard = with_timeout(recipe.acquire()).await.unwrap();
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_state(&client, |state| !state.is_connected()).await;
        drop(guard);
        let started = Instant::now();
        proxy.refuse(false);
        let reacquired = if use_try_acquire {
            with_timeout(recipe.try_acquire())
                .await
                .unwrap()
                .expect("the dropped guard's node was the only contender")
        } else {
            with_timeout(recipe.acquire()).await.unwrap()
        };
        assert!(
            started.elapsed() < LONG_SESSION / 2,
            "reacquire should not have to wait for session expiry"
        );
        reacquired.release().await.unwrap();
    }
}

/// Regression test for kazoo issues 732 and 760.
async fn kazoo_732_try_acquire_cancelled_while_suspended_leaks_nothing<R: TimedRecipe>() {
    let fixture = fixture::<R>("try-suspended").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    with_timeout(R::on(&observer, &fixture.path).acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    for direction in [Direction::ToServer, Direction::ToClient] {
        let recipe = R::on(&client, &fixture.path);
        proxy.stall(direction, true);
        let attempt = tokio::time::timeout(Duration::from_millis(200), recipe.try_acquire());
        assert!(attempt.await.is_err());
        proxy.disconnect_all();
        proxy.heal();
        wait_state(&client, SessionState::is_connected).await;
        wait_clean::<R>(&fixture, &observer).await;
        let guard = with_timeout(recipe.try_acquire())
            .await
            .unwrap()
            .expect("lock should be free");
        guard.release().await.unwrap();
    }
}

/// A recipe's background tasks must not keep the client alive.
async fn client_closes_when_last_handle_is_dropped<R: LockRecipe>() {
    let fixture = fixture::<R>("last-handle").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let recipe = R::on(&client, &fixture.path);
    let guard = with_timeout(recipe.acquire()).await.unwrap();
    drop((recipe, client));
    assert!(guard.is_held(), "a guard should keep the client alive");
    drop(guard);
    wait_clean::<R>(&fixture, &observer).await;
    eventually("the connection is closed", WAIT_TIMEOUT, async || {
        (proxy.open() == 0).then_some(())
    })
    .await;
}

/// Fencing must reject the write even if the former holder has not noticed the loss yet (fs R1).
async fn fs_r1_fenced_write_by_former_holder_fails<R: LockRecipe>() {
    let fixture = fixture::<R>("former").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let register = format!("{}-register", fixture.path);
    other.create(&register, "").await.unwrap();
    let write = async |held: &R::Held, text: &'static str| {
        let held = held.watcher();
        let mut multi = held.fenced_multi();
        multi.set_data(&register, text);
        multi.commit().await
    };
    let former = with_timeout(R::on(&client, &fixture.path).acquire())
        .await
        .unwrap();
    write(&former, "former").await.unwrap();
    fixture.kill_session(&client).await;
    let next = with_timeout(R::on(&other, &fixture.path).acquire())
        .await
        .unwrap();
    assert!(next.fencing_token() > former.fencing_token());
    write(&next, "next").await.unwrap();
    write(&former, "former").await.unwrap_err();
    assert_eq!(other.get_data(&register).await.unwrap().data, "next");
    next.release().await.unwrap();
}

/// Regression test for CURATOR-498 (fs C3). A recipe must not reuse a node from its previous
/// session.
///
/// The server applies the create request, but the reply is lost and the client expires the session
/// locally. The old session and its node still exist on the server when the client reconnects.
async fn curator_498_node_of_previous_session_is_not_adopted<R: LockRecipe>() {
    let fixture = fixture::<R>("last-session").await;
    let observer = fixture.client().await;
    // Use a longer session timeout. The test needs time to inspect the old node between the client
    // expiring the session and the server expiring it.
    let (client, proxy) = fixture.proxied(SHORT_SESSION * 3).await;
    // Create the parents in advance, so that the contender's create is the first request.
    let before = with_timeout(R::on(&observer, &fixture.path).acquire())
        .await
        .unwrap();
    before.release().await.unwrap();
    let recipe = R::on(&client, &fixture.path);
    // The server receives every reconnect attempt, but the client receives no replies.
    proxy.stall(Direction::ToClient, true);
    let acquiring = tokio::spawn(async move { recipe.acquire().await });
    eventually("the contender node is created", WAIT_TIMEOUT, async || {
        (node_count::<R>(&observer, &fixture.path).await == 1).then_some(())
    })
    .await;
    let old_session = client.session_id();
    wait_state(&client, |state| matches!(state, SessionState::Lost { .. })).await;
    let remaining = node_count::<R>(&observer, &fixture.path).await;
    assert_eq!(
        remaining, 1,
        "the test requires the old node to still exist on the server"
    );
    proxy.heal();
    let guard = with_timeout(acquiring).await.unwrap().unwrap();
    assert_ne!(guard.session_id(), old_session);
    guard.assert_node_exists(&observer).await;
    guard.release().await.unwrap();
    wait_clean::<R>(&fixture, &observer).await;
}

/// Regression test for CURATOR-724 (fs R20). The server may delete the empty container node
/// whenever the lock is not in use, so the recipe must be able to recreate it.
async fn fs_r20_container_path_is_recreated_after_server_deletes_it<R: LockRecipe>() {
    let options = Options::default()
        .set("znode.container.checkIntervalMs", 10)
        .set("znode.container.maxPerMinute", 60_000_000);
    let server = TestServer::start(options).await;
    let client = server.client(LONG_SESSION).await;
    let path = "/locks/deep/below";
    let recipe = R::on(&client, path);
    for round in 0..testkit::scaled(30, 90) {
        let guard = with_timeout(recipe.acquire()).await.unwrap();
        guard.assert_node_exists(&client).await;
        guard.release().await.unwrap();
        if round % 15 == 0 {
            eventually("the container path is deleted", WAIT_TIMEOUT, async || {
                let found = client.exists(path).await.unwrap();
                found.is_none().then_some(())
            })
            .await;
        } else {
            tokio::time::sleep(Duration::from_micros(round * 150)).await;
        }
    }
}

/// `release` must not hang if the session expires, even though the client cannot tell whether its
/// delete was applied (fs R4).
async fn fs_r4_release_reports_lost_lock_if_session_expires<R: TimedRecipe>() {
    let fixture = fixture::<R>("expired-release").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let recipe = R::on(&client, &fixture.path);
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        let guard = with_timeout(recipe.acquire()).await.unwrap();
        proxy.disconnect_at_request(OpCode::DELETE, 1, fate);
        proxy.refuse(true);
        let release = tokio::spawn(guard.release());
        wait_state(&client, |state| !state.is_connected()).await;
        fixture.kill_session(&client).await;
        proxy.refuse(false);
        let released = with_timeout(release).await.unwrap();
        assert!(released.unwrap_err().is_lost());
        wait_clean::<R>(&fixture, &observer).await;
    }
}
