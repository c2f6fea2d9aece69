//! Edge cases for `InterProcessMutex`: namespaces, owners shared between tasks, panics, runtime
//! shutdown, floods of revocation requests, deleted parents, unrelated child nodes and ACLs.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use bytes::Bytes;
use testkit::cancel::is_pending;
use testkit::options::Options;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::counter_overflow::set_cversion;
use tests::recipe_fixture::{
    LONG_SESSION, RecipeFixture, SHORT_SESSION, holder, participant_paths,
};
use tests::server::{Kind, TestServer};
use zk_client::{Client, SessionState};
use zk_proto::{Acl, ErrorCode, OpCode};
use zk_recipes::{
    Error, Guard, HoldState, InterProcessMutex, LossReason, Owner, REVOKE_MESSAGE, Revoker,
};

/// Spawns a task that acquires the mutex, and waits until the queue has `queue_len` nodes,
/// including the new one.
async fn spawn_waiter(
    fixture: &RecipeFixture,
    watcher: &Client,
    mutex: &InterProcessMutex,
    queue_len: usize,
) -> tokio::task::JoinHandle<Result<Guard, Error>> {
    let mutex = mutex.clone();
    let acquiring = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(watcher, queue_len).await;
    // The waiter watches its own node and its predecessor, and the holder watches its own node.
    eventually("the waiter has set its watches", WAIT_TIMEOUT, async || {
        (fixture.watches().await > queue_len).then_some(())
    })
    .await;
    acquiring
}

fn code_and_op(error: &Error) -> Option<(ErrorCode, OpCode)> {
    let source = error.client_error()?;
    Some((source.code()?, source.op()))
}

// --- Namespaces and chroots

#[tokio::test]
async fn namespaced_mutex_uses_paths_relative_to_namespace() {
    let fixture = RecipeFixture::new("namespace").await;
    let client = fixture.client().await;
    let view = client.with_namespace(&fixture.path).unwrap();
    for path in ["/", "/a/b"] {
        let mutex = InterProcessMutex::new(&view, path).unwrap();
        assert_eq!(mutex.path().as_str(), path);
        let guard = with_timeout(mutex.acquire()).await.unwrap();
        guard.verify().await.unwrap();
        assert_eq!(participant_paths(&mutex).await, [guard.path().to_owned()]);
        assert_eq!(holder(&mutex).await.unwrap().path.as_path(), guard.path());
        let full = format!("{}{}", fixture.path, guard.path());
        assert!(client.exists(&full).await.unwrap().is_some(), "{full}");
        // A client outside the namespace contends for the same lock through the full path.
        let outside = format!("{}{}", fixture.path, path.trim_end_matches('/'));
        let outside = InterProcessMutex::new(&client, outside).unwrap();
        assert!(outside.try_acquire().await.unwrap_err().is_timed_out());
        drop(guard);
        with_timeout(outside.acquire())
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
        let guard = with_timeout(mutex.acquire()).await.unwrap();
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
    let client = Client::connect(format!("{}{}", fixture.server.addr(), fixture.path))
        .await
        .unwrap();
    let mutex = InterProcessMutex::new(&client, "/a").unwrap();
    let error = with_timeout(mutex.acquire()).await.unwrap_err();
    assert_eq!(
        code_and_op(&error).map(|(code, _)| code),
        Some(ErrorCode::NO_NODE),
        "{error:?}"
    );
    admin.create(&fixture.path, "").await.unwrap();
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    assert!(
        guard.path().as_str().starts_with("/a/_c_"),
        "{}",
        guard.path()
    );
    guard.verify().await.unwrap();
    drop(guard);
    with_timeout(mutex.acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
}

// --- Owners, tasks, runtimes

/// Many tasks share one mutex and two `Owner`s. Every release must succeed, and no task may starve.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curator_376_lock_is_always_released_when_tasks_share_owners() {
    let fixture = RecipeFixture::new("hammer").await;
    let client = fixture.client().await;
    let mutex = fixture.mutex(&client);
    let owners = [Owner::new(), Owner::new()];
    let current_holder = Arc::new(std::sync::Mutex::new(None::<(usize, usize)>));
    let tasks: Vec<_> = (0..8)
        .map(|number| {
            let owner_index = number % owners.len();
            let (mutex, owner, current_holder) = (
                mutex.clone(),
                owners[owner_index].clone(),
                Arc::clone(&current_holder),
            );
            tokio::spawn(async move {
                for round in 0..20 {
                    let guard = mutex.acquire_as(&owner).await.unwrap();
                    {
                        let mut current_holder = current_holder.lock().unwrap();
                        let (owner, count) = current_holder.unwrap_or((owner_index, 0));
                        assert_eq!(owner, owner_index, "two owners hold the lock at once");
                        *current_holder = Some((owner_index, count + 1));
                    }
                    tokio::task::yield_now().await;
                    {
                        let mut current_holder = current_holder.lock().unwrap();
                        let (_, count) = current_holder.unwrap();
                        *current_holder = (count > 1).then_some((owner_index, count - 1));
                    }
                    if round % 2 == 0 {
                        drop(guard);
                    } else {
                        guard.release().await.unwrap();
                    }
                }
            })
        })
        .collect();
    for task in tasks {
        tokio::time::timeout(WAIT_TIMEOUT * 2, task)
            .await
            .unwrap()
            .unwrap();
    }
    assert!(owners.iter().all(|owner| !mutex.is_held_by(owner)));
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn lock_stays_held_after_panic_until_guard_is_dropped() {
    let fixture = RecipeFixture::new("panic").await;
    let client = fixture.client().await;
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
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
        guard
            .run(async { panic!("intentional panic in the work") })
            .await
            .map(|()| guard)
    });
    assert!(with_timeout(task).await.unwrap_err().is_panic());
    fixture.wait_clean(&client).await;
}

/// Simulates `main` returning while a task is doing CPU-bound work under the lock. The runtime
/// drops all other tasks, but this one keeps running, so the lock must stay held.
#[tokio::test]
async fn lock_stays_held_after_runtime_shutdown_until_blocking_work_ends() {
    let fixture = RecipeFixture::real("computing").await;
    let other = fixture.mutex(&fixture.client().await);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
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
    let mut states = with_timeout(started_rx).await.unwrap();
    runtime.shutdown_background();
    // The client has shut down, but its session must stay open.
    let closed = with_timeout(states.wait_for(|state| *state == SessionState::Closed));
    closed.await.unwrap();
    // If the client closed its session now, one of these attempts would succeed.
    for _ in 0..200 {
        assert!(
            with_timeout(other.try_acquire())
                .await
                .unwrap_err()
                .is_timed_out()
        );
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
    let watcher = fixture.client().await;
    let outside = fixture.client().await;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    // The second runtime runs a client, a task that holds a guard, and a waiter. One more guard is
    // returned to the test, so it outlives that runtime.
    let addr = fixture.server.addr();
    let path = fixture.path.clone();
    let inner = runtime.spawn(async move {
        let client = tests::recipe_fixture::connect(addr, SHORT_SESSION).await;
        let mutex = InterProcessMutex::new(&client, &path).unwrap();
        let guard = mutex.acquire().await.unwrap();
        let again = guard.reenter();
        tokio::spawn(async move {
            std::future::pending::<()>().await;
            drop(again);
        });
        tokio::spawn(async move { drop(mutex.acquire().await) });
        (client, guard)
    });
    let (inner_client, moved_guard) = with_timeout(inner).await.unwrap();
    // The guard below uses a client on the test's runtime, but its background task runs on the
    // second runtime.
    let mutex = InterProcessMutex::new(&outside, format!("{}-outside", fixture.path)).unwrap();
    let orphaned_guard = {
        let mutex = mutex.clone();
        with_timeout(runtime.spawn(async move { mutex.acquire().await.unwrap() }))
            .await
            .unwrap()
    };
    fixture.wait_children(&watcher, 2).await;
    let loss = tokio::spawn({
        let again = orphaned_guard.reenter();
        async move { again.lost().await }
    });
    // This waiter runs on the test's runtime but uses the client that is about to shut down.
    let waiting = tokio::spawn({
        let mutex = fixture.mutex(&inner_client);
        async move { mutex.acquire().await }
    });
    fixture.wait_children(&watcher, 3).await;
    let again = moved_guard.reenter();
    let working = tokio::spawn(async move { again.run(std::future::pending::<()>()).await });
    tokio::task::spawn_blocking(move || drop(runtime))
        .await
        .unwrap();

    for guard in [&moved_guard, &orphaned_guard] {
        assert!(
            matches!(guard.state(), HoldState::Lost(_)),
            "{:?}",
            guard.state()
        );
        assert!(guard.verify().await.unwrap_err().is_lost());
        assert!(
            with_timeout(guard.wait_resolved())
                .await
                .unwrap_err()
                .is_lost()
        );
        assert!(guard.run(async {}).await.unwrap_err().is_lost());
    }
    assert_eq!(
        with_timeout(loss).await.unwrap(),
        LossReason::RuntimeShutdown
    );
    let waited = with_timeout(waiting).await.unwrap().unwrap_err();
    assert!(waited.is_closed(), "{waited}");
    assert!(with_timeout(working).await.unwrap().unwrap_err().is_lost());
    assert!(moved_guard.release().await.unwrap_err().is_lost());
    let late = fixture.mutex(&inner_client);
    assert!(with_timeout(late.acquire()).await.unwrap_err().is_closed());
    // This lock's client is still alive, so dropping the guard deletes the node.
    drop(orphaned_guard);
    with_timeout(mutex.acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    // The client on the second runtime never closed its session, so the server expires the session.
    fixture.wait_clean(&watcher).await;
}

// --- Revocation floods

/// Sends revocation requests to the holder and a waiter faster than they can read them. The queue
/// order must not change, watches and pending requests must not pile up, and the last request must
/// be delivered.
#[tokio::test]
async fn revocation_flood_is_coalesced_and_keeps_queue_order() {
    let fixture = RecipeFixture::new("revocation-flood").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    let waiter = spawn_waiter(&fixture, &client, &fixture.mutex(&other), 2).await;
    let queue = participant_paths(&fixture.mutex(&client)).await;
    let mut requests = guard.revocations();
    let flood = async {
        for _ in 0..20 {
            let burst: Vec<_> = (0..40)
                .map(|number| {
                    let (client, path) = (other.clone(), queue[number % 2].clone());
                    tokio::spawn(
                        async move { Revoker::attempt_revoke(&client, &path).await.unwrap() },
                    )
                })
                .collect();
            for task in burst {
                task.await.unwrap();
            }
        }
    };
    with_timeout(flood).await;
    assert_eq!(with_timeout(requests.next()).await, Some(()));
    eventually(
        "each watch is re-registered exactly once",
        WAIT_TIMEOUT,
        async || (fixture.watches().await == 3).then_some(()),
    )
    .await;
    assert!(guard.is_held() && !waiter.is_finished());
    assert_eq!(participant_paths(&fixture.mutex(&client)).await, queue);
    // Earlier requests are coalesced. Drain them, then check that a new one is still delivered.
    while !is_pending(std::pin::pin!(requests.next())).await {}
    Revoker::attempt_revoke(&other, &queue[0]).await.unwrap();
    assert_eq!(with_timeout(requests.next()).await, Some(()));
    guard.release().await.unwrap();
    let guard = with_timeout(waiter).await.unwrap().unwrap();
    assert_eq!(guard.path(), queue[1].as_path());
    assert_eq!(with_timeout(guard.revocations().next()).await, Some(()));
    assert_eq!(
        client.get_data(guard.path()).await.unwrap().data,
        REVOKE_MESSAGE
    );
    guard.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

// --- Parents

/// After a recursive delete of the lock path, the holder loses the lock and the waiter requeues
/// under a recreated path.
#[tokio::test]
async fn deleted_lock_path_is_recreated_by_waiter() {
    let fixture = RecipeFixture::new("swept-away").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    let token = guard.fencing_token();
    let waiter = spawn_waiter(&fixture, &client, &fixture.mutex(&other), 2).await;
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
    let next = with_timeout(waiter).await.unwrap().unwrap();
    assert!(
        next.fencing_token() > token,
        "fencing tokens must keep increasing when sequence numbers restart"
    );
    assert!(next.is_held());
    drop(guard);
    next.verify().await.unwrap();
    // Queries and acquires also work when the lock path does not exist.
    next.release().await.unwrap();
    client.delete(&fixture.path).await.unwrap();
    let mutex = fixture.mutex(&client);
    assert_eq!(holder(&mutex).await, None);
    assert_eq!(participant_paths(&mutex).await, []);
    with_timeout(mutex.try_acquire())
        .await
        .expect("the lock is free")
        .release()
        .await
        .unwrap();
}

/// Regression test for a bug where two clients held the lock at once after the sequence counter
/// overflowed.
///
/// The parent's counter saturates after 2^31 - 1 creates. New nodes then share a sequence number,
/// and pipelined creates get negative numbers, so the nodes can no longer be ordered by name.
#[tokio::test]
async fn queue_order_survives_sequence_counter_overflow() {
    let scratch = tempfile::TempDir::new().unwrap();
    let directory = scratch.path().to_owned();
    let start = move || TestServer::start_in(Kind::from_env(), Options::default(), &directory);
    let mut server = tokio::task::spawn_blocking(start).await.unwrap().unwrap();
    let parent = "/locks/aged";
    let client = tests::recipe_fixture::connect(server.addr(), LONG_SESSION).await;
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

    let client = tests::recipe_fixture::connect(server.addr(), LONG_SESSION).await;
    let other = tests::recipe_fixture::connect(server.addr(), LONG_SESSION).await;
    let mutexes = [&client, &other].map(|client| InterProcessMutex::new(client, parent).unwrap());
    // Queue the waiters one at a time so that the expected order is known.
    let mut waiting = std::collections::VecDeque::new();
    for position in 0..12 {
        let mutex = mutexes[position % 2].clone();
        waiting.push_back(tokio::spawn(async move { mutex.acquire().await.unwrap() }));
        eventually("the waiter is queued", WAIT_TIMEOUT, async || {
            let queue = participant_paths(&mutexes[0]).await;
            (queue.len() == position + 1).then_some(())
        })
        .await;
    }
    let queue = participant_paths(&mutexes[0]).await;
    let is_saturated = |path: &zk_proto::ZPathBuf| path.as_str().ends_with("-lock-2147483647");
    assert!(
        !is_saturated(&queue[0]) && is_saturated(&queue[3]) && is_saturated(&queue[11]),
        "{queue:?}"
    );
    for path in &queue {
        assert!(!waiting.is_empty());
        let guard = with_timeout(waiting.pop_front().unwrap()).await.unwrap();
        assert_eq!(guard.path(), path.as_path(), "{queue:?}");
        let holder = holder(&mutexes[1]).await.unwrap();
        assert_eq!(holder.path, *path);
        assert!(
            waiting.iter().all(|waiter| !waiter.is_finished()),
            "two holders at once"
        );
        guard.release().await.unwrap();
    }
    // Now acquire concurrently so that the creates are pipelined.
    let highest = Arc::new(std::sync::Mutex::new(None));
    let (holders, negative) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let tasks: Vec<_> = (0..200)
        .map(|number| {
            let mutex = mutexes[number % 2].clone();
            let (highest, holders, negative) = (
                Arc::clone(&highest),
                Arc::clone(&holders),
                Arc::clone(&negative),
            );
            tokio::spawn(async move {
                let guard = mutex.acquire().await.unwrap();
                assert_eq!(
                    holders.fetch_add(1, Ordering::SeqCst),
                    0,
                    "two holders at once"
                );
                let token = guard.fencing_token();
                let before = highest.lock().unwrap().replace(token);
                assert!(before < Some(token), "token {token} after {before:?}");
                negative.fetch_add(
                    usize::from(guard.path().as_str().contains("-lock--")),
                    Ordering::SeqCst,
                );
                tokio::task::yield_now().await;
                holders.fetch_sub(1, Ordering::SeqCst);
                guard.release().await.unwrap();
            })
        })
        .collect();
    for task in tasks {
        with_timeout(task).await.unwrap();
    }
    assert!(
        negative.load(Ordering::SeqCst) > 0,
        "no negative sequence numbers, so pipelined creates were not tested"
    );
}

// --- Unrelated child nodes

#[tokio::test]
async fn mutex_ignores_children_with_malformed_names() {
    let fixture = RecipeFixture::new("garbage").await;
    let client = fixture.client().await;
    for name in [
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
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    assert!(
        fixture
            .mutex(&client)
            .try_acquire()
            .await
            .unwrap_err()
            .is_timed_out()
    );
    let queue = participant_paths(&mutex).await;
    assert_eq!(queue.len(), 3, "{queue:?}");
    assert!(queue.contains(&guard.path().to_owned()));
    let second = tokio::spawn({
        let mutex = mutex.clone();
        async move { mutex.acquire().await }
    });
    fixture.wait_children(&client, 19).await;
    guard.release().await.unwrap();
    with_timeout(second)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
    fixture.wait_children(&client, 17).await;
}

/// As in Curator, a manually created node counts as a contender. It belongs to no session, so it
/// blocks the lock until it is deleted manually.
#[tokio::test]
async fn acquire_waits_until_manually_created_node_is_deleted() {
    let fixture = RecipeFixture::new("by-hand").await;
    let client = fixture.client().await;
    let stale = format!("{}/stale-lock-0000000000", fixture.path);
    client
        .create(&stale, Bytes::new())
        .with_parents()
        .await
        .unwrap();
    let mutex = fixture.mutex(&client);
    assert!(mutex.try_acquire().await.unwrap_err().is_timed_out());
    assert_eq!(holder(&mutex).await.unwrap().session.0, 0);
    let acquiring = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(&client, 2).await;
    client.delete(&stale).await.unwrap();
    with_timeout(acquiring)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
}

// --- ACLs

async fn authenticated_client(fixture: &RecipeFixture, user: &str) -> Client {
    let client = fixture.client().await;
    client
        .add_auth("digest", format!("{user}:secret"))
        .await
        .expect("the server accepts digest credentials");
    client
}

/// Clients with the same identity as the holder can wait for the lock. Clients with a different
/// identity get `NoAuth`.
#[tokio::test]
async fn creator_only_acl_does_not_block_waiters_with_different_identity() {
    let fixture = RecipeFixture::new("creator-only").await;
    let watcher = fixture.client().await;
    // Create the parent up front. Otherwise it would get the first contender's ACL, which denies
    // access to other identities.
    watcher.create(&fixture.path, "").await.unwrap();
    let mut locks = Vec::new();
    for user in ["ann", "ann", "bob"] {
        let client = authenticated_client(&fixture, user).await;
        // Not `Acl::creator_all`, which would include the SASL user that all clients may share.
        let (perms, id) = (zk_proto::Perms::ALL, zk_client::digest_id(user, "secret"));
        locks.push(fixture.mutex(&client.with_acl(vec![Acl { perms, id }])));
    }
    let guard = with_timeout(locks[0].acquire()).await.unwrap();
    guard.verify().await.unwrap();
    let same_identity = tokio::spawn({
        let mutex = locks[1].clone();
        async move { mutex.acquire().await }
    });
    fixture.wait_children(&watcher, 2).await;
    // The predecessor cannot be watched, so this waiter watches the parent instead.
    let other_identity = tokio::spawn({
        let mutex = locks[2].clone();
        async move { mutex.acquire().await }
    });
    fixture.wait_children(&watcher, 3).await;
    assert!(locks[2].try_acquire().await.unwrap_err().is_timed_out());
    let participants = with_timeout(locks[2].participants()).await.unwrap();
    assert_eq!(participants[0].path.as_path(), guard.path());
    assert!(participants[0].is_holder() && participants[0].data.is_empty());
    assert!(!participants[1].is_holder());
    guard.release().await.unwrap();
    with_timeout(same_identity)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
    let guard = with_timeout(other_identity).await.unwrap().unwrap();
    guard.verify().await.unwrap();
    guard.release().await.unwrap();
    fixture.wait_clean(&watcher).await;
}

/// If the holder's node becomes unreadable, the lock stays held until the connection drops. After
/// reconnecting, the client cannot verify the node, so the lock remains suspended.
#[tokio::test]
async fn lock_stays_suspended_after_reconnect_if_its_node_is_unreadable() {
    let fixture = RecipeFixture::new("unreadable").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    let mut unreadable = Acl::open_unsafe();
    unreadable.perms = zk_proto::Perms::ADMIN;
    watcher
        .set_acl(guard.path(), vec![unreadable])
        .await
        .unwrap();
    client.sync(&fixture.path).await.unwrap();
    assert!(guard.is_held());
    let error = guard.verify().await.unwrap_err();
    assert_eq!(
        code_and_op(&error),
        Some((ErrorCode::NO_AUTH, OpCode::GET_DATA))
    );
    proxy.disconnect_all();
    tests::recipe_fixture::wait_state(&client, |state| !state.is_connected()).await;
    tests::recipe_fixture::wait_state(&client, SessionState::is_connected).await;
    let error = with_timeout(guard.verify()).await.unwrap_err();
    assert_eq!(
        code_and_op(&error),
        Some((ErrorCode::NO_AUTH, OpCode::GET_DATA))
    );
    assert_eq!(guard.state(), HoldState::Suspended);
    // Once the node is readable again, `verify` restores the held state.
    watcher
        .set_acl(guard.path(), vec![Acl::open_unsafe()])
        .await
        .unwrap();
    client.sync(&fixture.path).await.unwrap();
    with_timeout(guard.verify()).await.unwrap();
    assert!(guard.is_held());
    with_timeout(guard.release()).await.unwrap();
    fixture.wait_clean(&watcher).await;
}

#[tokio::test]
async fn acquire_without_create_permission_fails_with_no_auth() {
    let fixture = RecipeFixture::new("no-create").await;
    let client = fixture.client().await;
    client
        .create(&fixture.path, "")
        .acl(vec![Acl::read_unsafe()])
        .await
        .unwrap();
    let mutex = fixture.mutex(&client);
    for error in [
        with_timeout(mutex.acquire()).await.map(drop).unwrap_err(),
        with_timeout(mutex.try_acquire())
            .await
            .map(drop)
            .unwrap_err(),
        with_timeout(mutex.acquire_timeout(WAIT_TIMEOUT))
            .await
            .map(drop)
            .unwrap_err(),
        with_timeout(mutex.acquire_as(&Owner::new()))
            .await
            .map(drop)
            .unwrap_err(),
    ] {
        assert_eq!(
            code_and_op(&error),
            Some((ErrorCode::NO_AUTH, OpCode::CREATE2)),
            "{error:?}"
        );
    }
}
