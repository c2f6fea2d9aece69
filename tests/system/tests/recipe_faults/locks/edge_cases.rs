//! Edge cases for `InterProcessMutex`: namespaces, owners shared between tasks, panics, runtime
//! shutdown, floods of revocation requests, deleted parents, unrelated child nodes and ACLs.

use std::assert_matches;
use std::panic::AssertUnwindSafe;
use std::task::Poll;

use testkit::cancel::is_pending;
use testkit::options::Options;
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use tests::counter_overflow::set_cversion;
use tests::recipe_fixture::{
    LONG_SESSION, RecipeFixture, SHORT_SESSION, connect, holder, participant_paths, wait_state,
};
use tests::recipe_support::locks::{
    Exclusion, acquire_and_release, assert_no_auth, assert_pending_for, join_contenders,
    release_or_drop, release_when_granted, spawn_acquire, spawn_visitors, spawn_waiter, world_acl,
};
use tests::recipe_support::{assert_times_out, fails, ok, setup, wait_for, wait_watches};
use tests::server::{Kind, TestServer};
use tokio::task::JoinSet;
use zk_client::{Client, Perms, SessionState};
use zk_proto::{Acl, OpCode};
use zk_recipes::guard::{LockState, LossReason};
use zk_recipes::locks::{REVOKE_MESSAGE, Revoker};
use zk_recipes::{Error, InterProcessMutex};

// --- Namespaces and chroots

#[tokio::test]
async fn namespaced_mutex_uses_paths_relative_to_namespace() {
    let (fixture, client) = setup("namespace").await;
    let view = client.with_namespace(&fixture.path).unwrap();
    for path in ["/", "/a/b"] {
        let mutex = InterProcessMutex::new(&view, path).unwrap();
        assert_eq!(mutex.path().as_str(), path);
        let guard = ok(mutex.acquire()).await;
        guard.verify().await.unwrap();
        assert_eq!(participant_paths(&mutex).await, [guard.path().to_owned()]);
        assert_eq!(holder(&mutex).await.unwrap().path.as_path(), guard.path());
        let full = format!("{}{}", fixture.path, guard.path());
        assert!(client.exists(&full).await.unwrap().is_some(), "{full}");
        // A client outside the namespace contends for the same lock through the full path.
        let outside = format!("{}{}", fixture.path, path.trim_end_matches('/'));
        let outside = InterProcessMutex::new(&client, outside).unwrap();
        assert_times_out(outside.try_acquire()).await;
        drop(guard);
        acquire_and_release(&outside).await;
        let guard = ok(mutex.acquire()).await;
        guard.fenced_multi().commit().await.unwrap();
        guard.release().await.unwrap();
        let gone = participant_paths(&mutex).await;
        assert_eq!(gone, []);
    }
}

/// The mutex must not create a missing chroot when it creates parent nodes. Creating the chroot is
/// the administrator's job.
#[tokio::test]
async fn acquire_fails_with_no_node_if_chroot_is_missing() {
    let fixture = RecipeFixture::real("chroot").await;
    let admin = fixture.client().await;
    let chrooted = format!("{}{}", fixture.server.addr(), fixture.path);
    let client = Client::builder(chrooted).unwrap().start().unwrap();
    let mutex = InterProcessMutex::new(&client, "/a").unwrap();
    let error = fails(mutex.acquire()).await;
    assert!(error.client_error().unwrap().is_no_node(), "{error:?}");
    admin.create(&fixture.path, "").await.unwrap();
    let guard = ok(mutex.acquire()).await;
    let path = guard.path().as_str();
    assert!(path.starts_with("/a/_c_"), "{path}");
    guard.verify().await.unwrap();
    drop(guard);
    acquire_and_release(&mutex).await;
}

// --- Tasks and runtimes

/// Many tasks share one mutex. Every release must succeed, and no task may starve.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curator_376_lock_is_always_released_when_tasks_share_an_instance() {
    let (fixture, client) = setup("hammer").await;
    let (exclusion, mut tasks) = (Exclusion::default(), JoinSet::new());
    let mutex = fixture.mutex(&client);
    for _ in 0..8 {
        let (mut lock, exclusion) = (mutex.handle(), exclusion.clone());
        tasks.spawn(async move {
            for round in 0..10 {
                let mut outer = lock.acquire().await.unwrap();
                let inner = outer.acquire().await.unwrap();
                let guard = inner.guard().clone();
                inner.release().await.unwrap();
                outer.release().await.unwrap();
                exclusion.visit(guard.fencing_token(), 1).await;
                release_or_drop(guard, round % 2 == 1).await;
            }
        });
    }
    join_contenders(tasks).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn lock_stays_held_after_panic_until_guard_is_dropped() {
    let (fixture, client) = setup("panic").await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    {
        let mut work = std::pin::pin!(guard.run(async { panic!("intentional panic in the work") }));
        let caught = std::future::poll_fn(|cx| {
            let poll = || -> Poll<Result<(), Error>> { work.as_mut().poll(cx) };
            Poll::Ready(std::panic::catch_unwind(AssertUnwindSafe(poll)))
        });
        assert!(caught.await.is_err());
    }
    assert!(guard.is_held());
    guard.verify().await.unwrap();
    // If the panicking task owns the guard, unwinding releases the lock.
    let task = tokio::spawn(async move {
        let work = guard.run(async { panic!("intentional panic in the work") });
        work.await.map(|()| guard)
    });
    assert!(fails(task).await.is_panic());
    fixture.wait_clean(&client).await;
}

fn new_runtime(workers: usize) -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let builder = builder.worker_threads(workers).enable_all();
    builder.build().unwrap()
}

/// Simulates `main` returning while a task is doing CPU-bound work under the lock. The runtime
/// drops all other tasks, but this one keeps running, so the lock must stay held.
#[tokio::test]
async fn lock_stays_held_after_runtime_shutdown_until_blocking_work_ends() {
    let fixture = RecipeFixture::real("computing").await;
    let other = fixture.mutex(&fixture.client().await);
    let runtime = new_runtime(2);
    let (addr, path) = (fixture.server.addr(), fixture.path.clone());
    let (started_tx, started_rx) = tokio::sync::oneshot::channel();
    let (finish_tx, finish_rx) = std::sync::mpsc::channel::<()>();
    runtime.spawn(async move {
        let client = Client::connect(addr.to_string()).await.unwrap();
        let mutex = InterProcessMutex::new(&client, &path).unwrap();
        let guard = mutex.acquire().await.unwrap();
        let states = client.state_changes();
        let work = async move {
            started_tx.send(states).unwrap();
            finish_rx.recv().unwrap();
        };
        guard.run(work).await
    });
    let mut states = ok(started_rx).await;
    runtime.shutdown_background();
    // The client has shut down, but its session must stay open.
    let closed = with_timeout(states.wait_for(|state| *state == SessionState::Closed));
    closed.await.unwrap();
    // If the client closed its session now, one of these attempts would succeed.
    for _ in 0..200 {
        assert_times_out(other.try_acquire()).await;
    }
    finish_tx.send(()).unwrap();
    // The lock must be released well before the session timeout.
    let guard = tokio::time::timeout(LONG_SESSION / 2, other.acquire()).await;
    guard.unwrap().unwrap().release().await.unwrap();
}

/// Shutting down the runtime must not cause a panic, or leak a node or watch.
#[tokio::test]
async fn locks_are_lost_and_waiters_fail_when_runtime_shuts_down() {
    let fixture = RecipeFixture::real("shutdown").await;
    let (watcher, outside) = (fixture.client().await, fixture.client().await);
    let runtime = new_runtime(1);
    // The second runtime runs a client, a task that holds a guard, and a waiter. One more guard is
    // returned to the test, so it outlives that runtime.
    let addr = fixture.server.addr();
    let path = fixture.path.clone();
    let inner = runtime.spawn(async move {
        let client = connect(addr, SHORT_SESSION).await;
        let mutex = InterProcessMutex::new(&client, &path).unwrap();
        let guard = mutex.acquire().await.unwrap();
        let again = guard.clone();
        tokio::spawn(async move {
            std::future::pending::<()>().await;
            drop(again);
        });
        tokio::spawn(async move { drop(mutex.acquire().await) });
        (client, guard)
    });
    let (inner_client, moved_guard) = ok(inner).await;
    // The guard below uses a client on the test's runtime, but its background task runs on the
    // second runtime.
    let mutex = InterProcessMutex::new(&outside, format!("{}-outside", fixture.path)).unwrap();
    let orphaned_guard = {
        let mutex = mutex.clone();
        ok(runtime.spawn(async move { mutex.acquire().await.unwrap() })).await
    };
    let loss = tokio::spawn({
        let again = orphaned_guard.clone();
        async move { again.lost().await }
    });
    // This waiter runs on the test's runtime but uses the client that is about to shut down.
    let inner_mutex = fixture.mutex(&inner_client);
    let waiting = spawn_acquire(&inner_mutex);
    assert_times_out(inner_mutex.try_acquire()).await;
    let again = moved_guard.clone();
    let working = tokio::spawn(async move { again.run(std::future::pending::<()>()).await });
    testkit::wait::blocking(move || drop(runtime)).await;

    for guard in [&moved_guard, &orphaned_guard] {
        let state = guard.state();
        assert_matches!(state, LockState::Lost(_));
        assert!(guard.verify().await.unwrap_err().is_lost());
        assert!(guard.run(async {}).await.unwrap_err().is_lost());
    }
    assert_eq!(ok(loss).await, LossReason::RuntimeShutdown);
    let waited = ok(waiting).await.unwrap_err();
    assert!(waited.is_closed(), "{waited}");
    assert!(ok(working).await.unwrap_err().is_lost());
    assert!(moved_guard.release().await.unwrap_err().is_lost());
    let late = fixture.mutex(&inner_client);
    assert!(fails(late.acquire()).await.is_closed());
    // This lock's client is still alive, so dropping the guard deletes the node.
    drop(orphaned_guard);
    acquire_and_release(&mutex).await;
    // The client on the second runtime never closed its session, so the server expires the session.
    fixture.wait_clean(&watcher).await;
}

// --- Revocation floods

/// Sends revocation requests to the holder and a waiter faster than they can read them. The queue
/// order must not change, watches and pending requests must not pile up, and the last request must
/// be delivered.
#[tokio::test]
async fn revocation_flood_is_coalesced_and_keeps_queue_order() {
    let (fixture, client) = setup("revocation-flood").await;
    let other = fixture.client().await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    let waiter = spawn_waiter(&fixture, &client, &fixture.mutex(&other)).await;
    let queue = participant_paths(&fixture.mutex(&client)).await;
    let mut requests = guard.revocations();
    for _ in 0..20 {
        let mut burst = JoinSet::new();
        for number in 0..40 {
            let (client, path) = (other.clone(), queue[number % 2].clone());
            burst.spawn(async move { Revoker::attempt_revoke(&client, &path).await.unwrap() });
        }
        with_timeout(burst.join_all()).await;
    }
    assert_eq!(with_timeout(requests.next()).await, Some(()));
    // Each watch is re-registered exactly once.
    wait_watches(&fixture, 3).await;
    assert!(guard.is_held() && !waiter.is_finished());
    assert_eq!(participant_paths(&fixture.mutex(&client)).await, queue);
    // Earlier requests are coalesced. Drain them, then check that a new one is still delivered.
    while !is_pending(std::pin::pin!(requests.next())).await {}
    Revoker::attempt_revoke(&other, &queue[0]).await.unwrap();
    assert_eq!(with_timeout(requests.next()).await, Some(()));
    guard.release().await.unwrap();
    let guard = ok(waiter).await.unwrap();
    assert_eq!(guard.path(), queue[1].as_path());
    assert_eq!(with_timeout(guard.revocations().next()).await, Some(()));
    let node = client.get_data(guard.path()).await.unwrap();
    assert_eq!(node.data, REVOKE_MESSAGE);
    guard.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

// --- Parents

/// After a recursive delete of the lock path, the holder loses the lock and the waiter requeues
/// under a recreated path.
#[tokio::test]
async fn deleted_lock_path_is_recreated_by_waiter() {
    let (fixture, client) = setup("swept-away").await;
    let other = fixture.client().await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    let token = guard.fencing_token();
    let waiter = spawn_waiter(&fixture, &client, &fixture.mutex(&other)).await;
    // Delete atomically, because separate deletes would race with the requeuing waiter. Delete the
    // waiter's node first. If the waiter saw the holder's node disappear first, it would acquire
    // the lock and lose it immediately.
    let queue = participant_paths(&fixture.mutex(&client)).await;
    let mut multi = client.multi();
    for path in [queue[1].as_str(), queue[0].as_str(), &fixture.path] {
        multi.delete(path);
    }
    multi.commit().await.unwrap();
    assert_eq!(with_timeout(guard.lost()).await, LossReason::NodeDeleted);
    let next = ok(waiter).await.unwrap();
    // Fencing tokens must keep increasing when sequence numbers restart.
    assert!(next.fencing_token() > token && next.is_held());
    drop(guard);
    next.verify().await.unwrap();
    // Queries and acquires also work when the lock path does not exist.
    next.release().await.unwrap();
    client.delete(&fixture.path).await.unwrap();
    let mutex = fixture.mutex(&client);
    assert_eq!(holder(&mutex).await, None);
    assert_eq!(participant_paths(&mutex).await, []);
    ok(mutex.try_acquire()).await.release().await.unwrap();
}

/// Regression test for a bug where two clients held the lock at once after the sequence counter
/// overflowed.
///
/// The parent's counter saturates after 2^31 - 1 creates. New nodes then share a sequence number,
/// and on Apache ZooKeeper pipelined creates get negative ones, so they cannot be ordered by name.
#[tokio::test]
async fn queue_order_survives_sequence_counter_overflow() {
    let scratch = tempfile::TempDir::new().unwrap();
    let directory = scratch.path().to_owned();
    let start = move || TestServer::start_in(Kind::from_env(), Options::default(), &directory);
    let server = tokio::task::spawn_blocking(start).await.unwrap().unwrap();
    let parent = "/locks/aged";
    let client = connect(server.addr(), LONG_SESSION).await;
    client.create(parent, "").with_parents().await.unwrap();
    drop(client);
    let directory = scratch.path().to_owned();
    let server = tokio::task::spawn_blocking(move || {
        server.kill();
        set_cversion(&directory, parent, i32::MAX - 3).unwrap();
        server.restart();
        server
    });
    let server = server.await.unwrap();

    let mut mutexes = Vec::new();
    for _ in 0..40 {
        let client = connect(server.addr(), LONG_SESSION).await;
        mutexes.push(InterProcessMutex::new(&client, parent).unwrap());
    }
    // Queue the waiters one at a time so that the expected order is known.
    let mut waiting = std::collections::VecDeque::new();
    for position in 0..12 {
        let mutex = mutexes[position].clone();
        waiting.push_back(tokio::spawn(async move { mutex.acquire().await.unwrap() }));
        wait_for("the waiter is queued", async || {
            let queue = participant_paths(&mutexes[0]).await;
            queue.len() == position + 1
        })
        .await;
    }
    let queue = participant_paths(&mutexes[0]).await;
    let is_saturated = |path: &zk_proto::ZPathBuf| path.as_str().ends_with("-lock-2147483647");
    let saturated = [0, 3, 11].map(|index| is_saturated(&queue[index]));
    assert_eq!(saturated, [false, true, true], "{queue:?}");
    for path in &queue {
        let guard = ok(waiting.pop_front().unwrap()).await;
        assert_eq!(guard.path(), path.as_path(), "{queue:?}");
        let holder = holder(&mutexes[1]).await.unwrap();
        assert_eq!(holder.path, *path);
        let is_exclusive = waiting.iter().all(|waiter| !waiter.is_finished());
        assert!(is_exclusive, "two holders at once");
        guard.release().await.unwrap();
    }
    // Now acquire concurrently so that the creates are pipelined. Each contender reads the czxid of
    // every other one, so the cost is quadratic.
    let contenders = mutexes.iter().cycle().take(testkit::scaled(60, 200));
    let paths = join_contenders(spawn_visitors(contenders)).await;
    let is_negative = |path: &zk_proto::ZPathBuf| path.as_str().contains("-lock--");
    let has_overflowed = |path| is_saturated(path) || is_negative(path);
    assert!(paths.iter().all(has_overflowed), "{paths:?}");
}

// --- Unrelated child nodes

/// Regression test for CURATOR-43 and Netflix Curator issue 281.
#[tokio::test]
async fn curator_43_mutex_ignores_unrelated_and_malformed_children() {
    let (fixture, client) = setup("garbage").await;
    for name in [
        "0",
        "README",
        "zzz",
        "batch-0000000000",
        "lock",
        "lock-",
        "lock-5",
        "lock-000000000",
        "lock-00000000001",
        "lock-2147483648",
        "lock-4294967296",
        "lock-99999999999",
        "lock--2147483649",
        "lock--0000000001",
        "lock-0000000000-lock-",
        "lock-00000 0001",
        "lock-٠٠٠٠٠٠٠٠٠١",
        "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-lease-0000000000",
        "__READ__",
        // These sequence numbers are valid after a counter overflow. The nodes sort after ours.
        "lock-2147483647",
        "lock--2147483648",
    ] {
        let path = format!("{}/{name}", fixture.path);
        client.create(path, "").with_parents().await.unwrap();
    }
    let mutex = fixture.mutex(&client);
    let guard = ok(mutex.acquire()).await;
    assert_times_out(fixture.mutex(&client).try_acquire()).await;
    let queue = participant_paths(&mutex).await;
    assert_eq!(queue.len(), 3, "{queue:?}");
    assert!(queue.contains(&guard.path().to_owned()));
    let mut second = spawn_acquire(&fixture.mutex(&fixture.client().await));
    fixture.wait_children(&client, 23).await;
    assert_pending_for(100, &mut second).await;
    assert_eq!(participant_paths(&mutex).await.len(), 4);
    guard.release().await.unwrap();
    release_when_granted(second).await;
    fixture.wait_children(&client, 21).await;
}

/// As in Curator, a manually created node counts as a contender. It belongs to no session, so it
/// blocks the lock until it is deleted manually.
#[tokio::test]
async fn acquire_waits_until_manually_created_node_is_deleted() {
    let (fixture, client) = setup("by-hand").await;
    let stale = format!("{}/stale-lock-0000000000", fixture.path);
    client.create(&stale, "").with_parents().await.unwrap();
    let mutex = fixture.mutex(&client);
    assert_times_out(mutex.try_acquire()).await;
    assert_eq!(holder(&mutex).await.unwrap().session.0, 0);
    let acquiring = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(&client, 2).await;
    client.delete(&stale).await.unwrap();
    release_when_granted(acquiring).await;
}

// --- ACLs

/// Clients with the same identity as the holder can wait for the lock. Clients with a different
/// identity get `NoAuth`.
#[tokio::test]
async fn creator_only_acl_does_not_block_waiters_with_different_identity() {
    let (fixture, watcher) = setup("creator-only").await;
    // Create the parent up front. Otherwise it would get the first contender's ACL, which denies
    // access to other identities.
    watcher.create(&fixture.path, "").await.unwrap();
    let mut locks = Vec::new();
    for user in ["ann", "ann", "bob"] {
        let (client, credentials) = (fixture.client().await, format!("{user}:secret"));
        client.add_auth("digest", credentials).await.unwrap();
        // Not `Acl::creator_all`, which would include the SASL user that all clients may share.
        let (perms, id) = (Perms::ALL, zk_client::digest_id(user, "secret"));
        locks.push(fixture.mutex(&client.with_acl(vec![Acl { perms, id }])));
    }
    let guard = ok(locks[0].acquire()).await;
    guard.verify().await.unwrap();
    let same_identity = spawn_acquire(&locks[1]);
    fixture.wait_children(&watcher, 2).await;
    // The predecessor cannot be watched, so this waiter watches the parent instead.
    let other_identity = spawn_acquire(&locks[2]);
    fixture.wait_children(&watcher, 3).await;
    assert_times_out(locks[2].try_acquire()).await;
    let participants = ok(locks[2].participants()).await;
    assert_eq!(participants[0].path.as_path(), guard.path());
    assert!(participants[0].is_holder() && participants[0].data.is_empty());
    assert!(!participants[1].is_holder());
    guard.release().await.unwrap();
    release_when_granted(same_identity).await;
    let guard = ok(other_identity).await.unwrap();
    guard.verify().await.unwrap();
    guard.release().await.unwrap();
    fixture.wait_clean(&watcher).await;
}

/// If the holder's node becomes unreadable, the lock stays held until the connection drops. After
/// reconnecting, the client cannot verify the node, so the lock remains suspended.
#[tokio::test]
async fn lock_stays_suspended_after_reconnect_if_its_node_is_unreadable() {
    let (fixture, watcher) = setup("unreadable").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    let set_perms = async |perms| {
        let acl = world_acl(perms);
        watcher.set_acl(guard.path(), acl).await.unwrap();
        client.sync(&fixture.path).await.unwrap();
    };
    set_perms(Perms::ADMIN).await;
    assert!(guard.is_held());
    assert_no_auth(&fails(guard.verify()).await, OpCode::GET_DATA);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    wait_state(&client, SessionState::is_connected).await;
    assert_no_auth(&fails(guard.verify()).await, OpCode::GET_DATA);
    assert_eq!(guard.state(), LockState::Suspended);
    // Once the node is readable again, `verify` restores the held state.
    set_perms(Perms::ALL).await;
    ok(guard.verify()).await;
    assert!(guard.is_held());
    ok(guard.release()).await;
    fixture.wait_clean(&watcher).await;
}

#[tokio::test]
async fn acquire_without_create_permission_fails_with_no_auth() {
    let (fixture, client) = setup("no-create").await;
    let parent = client.create(&fixture.path, "");
    parent.acl(world_acl(Perms::READ)).await.unwrap();
    let mutex = fixture.mutex(&client);
    for error in [
        fails(mutex.acquire()).await,
        fails(mutex.try_acquire()).await,
        fails(mutex.acquire_timeout(WAIT_TIMEOUT)).await,
        fails(mutex.with_lock(async |guard| guard)).await,
    ] {
        assert_no_auth(&error, OpCode::CREATE2);
    }
}
