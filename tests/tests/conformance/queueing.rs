//! What every recipe with a queue promises, whether one client holds at a time or several: nothing is left behind and nothing is held
//! in error, whatever is dropped, cut or lost. One set of tests for all of them; what recipes promise that let one client hold at a
//! time is in `one_at_a_time`, and what is special about a recipe in its own file.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

use testkit::cancel::drop_after;
use testkit::options::Options;
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::backend::Backend;
use tests::recipe::{
    Held as _, LatchRecipe, LockRecipe, SelectorRecipe, TimedRecipe, contender_sessions, fixture,
    node_count, synced_contender_sessions, wait_clean, wait_contenders,
};
use tests::recipe_fixture::{LONG_SESSION, SHORT_SESSION, wait_state};
use tokio::task::JoinSet;
use zk_client::{OpCode, SessionState};
use zk_recipes::{
    HoldState, InterProcessMultiLock, InterProcessMutex, InterProcessReadWriteLock,
    InterProcessSemaphoreMutex, InterProcessSemaphoreV2, ReadLock,
};

/// Runs the tests of this file for these recipes: all of them, or those that need no guard.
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
            fs_r20_reaped_container_path_is_recreated
        ]);
    };
    (@guarded $recipe:ty) => {
        check!(@each $recipe, "current_thread", [
            curator_678_try_acquire_waits_for_dropped_guard_cleanup
            try_acquire_cancelled_at_any_await_point_leaks_nothing
            fs_r2_disconnect_suspends_hold_until_node_is_verified
            fs_r4_session_expiry_during_release_reports_loss
            fs_r4_session_expiry_loses_hold_and_reacquire_uses_new_session
            curator_678_guard_dropped_while_disconnected_is_cleaned_up
            kazoo_732_try_acquire_cancelled_while_suspended_leaks_nothing
        ]);
        check!(@each $recipe, "multi_thread", [
            concurrent_reentrant_releases_delete_node_before_returning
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
    // Dropped on a thread that knows no runtime.
    std::thread::spawn(move || drop(guard)).join().unwrap();
    wait_clean::<R>(&fixture, &client).await;
}

/// R9: of guards that are released at the same moment one is the last, and says so only when the node is gone.
async fn concurrent_reentrant_releases_delete_node_before_returning<R: TimedRecipe>() {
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
                        // Spinning would burn a time slice whenever the other thread has no core.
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

/// CURATOR-678 without a fault: the node of a dropped guard must not defeat an attempt that comes after.
async fn curator_678_try_acquire_waits_for_dropped_guard_cleanup<R: TimedRecipe>() {
    let fixture = fixture::<R>("drop-try").await;
    let client = fixture.client().await;
    let recipe = R::on(&client, &fixture.path);
    for _ in 0..30 {
        let guard = with_timeout(recipe.try_acquire()).await.unwrap();
        drop(guard.expect("nobody else is there"));
    }
    wait_clean::<R>(&fixture, &client).await;
}

/// CURATOR-161: watches must not pile up, however often a recipe is used.
async fn curator_161_repeated_use_leaks_no_watches<R: LockRecipe>() {
    const INSTANCES: usize = 50;
    let uses = std::env::var("ZK_TEST_USES").map_or_else(
        |_| testkit::scaled(200, 1_000),
        |uses| uses.parse().unwrap(),
    );
    let fixture = fixture::<R>("watches").await;
    let clients = [fixture.client().await, fixture.client().await];
    // Five at each path: they also wait for each other.
    let mut running = JoinSet::new();
    // Holds the first path until a watch has been seen, to prove that `watches` finds them.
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
    // One for each node that is waited for or held, and what is on its way.
    assert!(max_watches <= INSTANCES * 4, "{max_watches} watches");
    eventually("no watches", WAIT_TIMEOUT, async || {
        (fixture.watches().await == 0).then_some(())
    })
    .await;
}

/// CURATOR-79, CURATOR-205, R6: an acquire that is dropped at any of its await points leaves nothing.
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
                // The holder lets go half-way through the sweep's reach, so that the hand-over is swept, too.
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
                assert!(polls > 1, "nothing was swept");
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

/// CURATOR-79 over a faulty network: dropped at any await point while replies get lost.
async fn curator_79_acquire_cancelled_with_lost_replies_leaks_nothing<R: LockRecipe>() {
    let fixture = fixture::<R>("cancel-faults").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    for op in [OpCode::CREATE2, OpCode::GET_CHILDREN2, OpCode::GET_DATA] {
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

/// Every request of an acquire and of a release loses its connection once, before and after it reached the server.
async fn acquire_and_release_survive_disconnect_at_each_request<R: LockRecipe>() {
    let fixture = fixture::<R>("each-request").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    for op in [
        OpCode::CREATE_CONTAINER,
        OpCode::CREATE2,
        OpCode::GET_CHILDREN2,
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
            with_timeout(held).await.expect("it is not lost");
            assert_eq!(contender_sessions(&recipe).await, [guard.session_id()]);
            with_timeout(guard.release()).await.unwrap();
            assert_eq!(synced_contender_sessions::<R>(&observer, &path).await, []);
            proxy.heal();
        }
    }
}

/// R2: in doubt at once when the connection goes, held again only after a look.
async fn fs_r2_disconnect_suspends_hold_until_node_is_verified<R: TimedRecipe>() {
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
    // Doubt is no loss: the work goes on.
    let work = guard.run(async {
        proxy.refuse(false);
        with_timeout(guard.wait_resolved()).await
    });
    work.await.unwrap().unwrap();
    assert!(guard.is_held() && guard.fencing_token() == token);
    assert!(count_reads(&proxy) > before, "trusted again without a look");
    guard.release().await.unwrap();
}

/// R4, T4: the server ends the session of the holder.
async fn fs_r4_session_expiry_loses_hold_and_reacquire_uses_new_session<R: TimedRecipe>() {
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
    // The end of the session, or what the server does first about it: the end of the node.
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

/// CURATOR-678, R5, R9: a release that loses its connection says nothing before the node is gone.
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
            "success before the node was gone"
        );
        let reacquired = with_timeout(recipe.acquire()).await.unwrap();
        reacquired.release().await.unwrap();
    }
}

/// CURATOR-678: a guard dropped while disconnected; the next acquire of the same instance is not stuck behind it.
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
                .expect("only our own node was there")
        } else {
            with_timeout(recipe.acquire()).await.unwrap()
        };
        assert!(
            started.elapsed() < LONG_SESSION / 2,
            "not by the end of the session"
        );
        reacquired.release().await.unwrap();
    }
}

/// kazoo 732, 760: an immediate attempt that is given up while suspended leaves no contender.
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
            .expect("free");
        guard.release().await.unwrap();
    }
}

/// Nothing of a recipe keeps its client alive.
async fn client_closes_when_last_handle_is_dropped<R: LockRecipe>() {
    let fixture = fixture::<R>("last-handle").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let recipe = R::on(&client, &fixture.path);
    let guard = with_timeout(recipe.acquire()).await.unwrap();
    drop((recipe, client));
    assert!(guard.is_held(), "a guard is a handle");
    drop(guard);
    wait_clean::<R>(&fixture, &observer).await;
    eventually("the connection is closed", WAIT_TIMEOUT, async || {
        (proxy.open() == 0).then_some(())
    })
    .await;
}

/// R1: who has lost what he held writes nothing any more, though he does not know it yet.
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

/// CURATOR-498, C3: the create is done and not answered, and the client has another session by its own clock, while the server still
/// keeps the last one and its node. That node is not taken for the own one.
async fn curator_498_node_of_previous_session_is_not_adopted<R: LockRecipe>() {
    let fixture = fixture::<R>("last-session").await;
    let observer = fixture.client().await;
    // Long enough that the old node can be looked at between the end by the client's clock and that by the server's.
    let (client, proxy) = fixture.proxied(SHORT_SESSION * 3).await;
    // The parents are there, so that the create is the first request.
    let before = with_timeout(R::on(&observer, &fixture.path).acquire())
        .await
        .unwrap();
    before.release().await.unwrap();
    let recipe = R::on(&client, &fixture.path);
    // The server hears every attempt to come back, and the client nothing.
    proxy.stall(Direction::ToClient, true);
    let acquiring = tokio::spawn(async move { recipe.acquire().await });
    eventually("the node", WAIT_TIMEOUT, async || {
        (node_count::<R>(&observer, &fixture.path).await == 1).then_some(())
    })
    .await;
    let old_session = client.session_id();
    wait_state(&client, |state| matches!(state, SessionState::Lost { .. })).await;
    let remaining = node_count::<R>(&observer, &fixture.path).await;
    assert_eq!(
        remaining, 1,
        "the server keeps the node; else nothing is tested"
    );
    proxy.heal();
    let guard = with_timeout(acquiring).await.unwrap().unwrap();
    assert_ne!(guard.session_id(), old_session);
    guard.assert_node_exists(&observer).await;
    guard.release().await.unwrap();
    wait_clean::<R>(&fixture, &observer).await;
}

/// R20, CURATOR-724: the server collects the recipe's path between two uses of it, at any moment.
async fn fs_r20_reaped_container_path_is_recreated<R: LockRecipe>() {
    let options = Options::default()
        .set("znode.container.checkIntervalMs", 10)
        .set("znode.container.maxPerMinute", 60_000_000);
    let server = Backend::start(options).await;
    let client = server.client(LONG_SESSION).await;
    let path = "/locks/deep/below";
    let recipe = R::on(&client, path);
    for round in 0..testkit::scaled(30, 90) {
        let guard = with_timeout(recipe.acquire()).await.unwrap();
        guard.assert_node_exists(&client).await;
        guard.release().await.unwrap();
        if round % 15 == 0 {
            eventually("the path is collected", WAIT_TIMEOUT, async || {
                let found = client.exists(path).await.unwrap();
                found.is_none().then_some(())
            })
            .await;
        } else {
            tokio::time::sleep(Duration::from_micros(round * 150)).await;
        }
    }
}

/// R4: the session ends while its lock is let go: nobody can tell which was first, and nobody waits for ever.
async fn fs_r4_session_expiry_during_release_reports_loss<R: TimedRecipe>() {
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
