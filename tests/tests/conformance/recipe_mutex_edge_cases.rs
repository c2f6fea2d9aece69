//! `InterProcessMutex` together with other things: namespaces, owners and runtimes that end, panics, many requests at
//! once, parents that are deleted, and nodes that are no contenders or that the client may not read.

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
use tests::target::{Kind, Target};
use zk_client::{Client, SessionState};
use zk_proto::{Acl, ErrorCode, OpCode};
use zk_recipes::{
    Error, Guard, HoldState, InterProcessMutex, LossReason, Owner, REVOKE_MESSAGE, Revoker,
};

/// Starts an acquire on a task and waits until the lock has `queue` nodes, its own among them.
async fn spawn_waiter(
    fixture: &RecipeFixture,
    watcher: &Client,
    mutex: &InterProcessMutex,
    queue_len: usize,
) -> tokio::task::JoinHandle<Result<Guard, Error>> {
    let mutex = mutex.clone();
    let acquiring = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(watcher, queue_len).await;
    // Its own node and the one in front are watched, and the holder's own.
    eventually("the wait has begun", WAIT_TIMEOUT, async || {
        (fixture.watches().await > queue_len).then_some(())
    })
    .await;
    acquiring
}

fn code_and_op(error: &Error) -> Option<(ErrorCode, OpCode)> {
    let source = error.client_error()?;
    Some((source.code()?, source.op()))
}

// --- Views and roots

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
        // Who contends there without the namespace contends for the same.
        let outside = format!("{}{}", fixture.path, path.trim_end_matches('/'));
        let outside = InterProcessMutex::new(&client, outside).unwrap();
        assert!(outside.try_acquire().await.unwrap().is_none());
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

/// The chroot of the connect string is the administrator's: it is not made, and its absence is told.
#[tokio::test]
async fn missing_chroot_fails_with_no_node() {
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

/// CURATOR-376: one instance and few owners, hammered from many tasks: what was acquired can be released, and nobody is shut
/// out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curator_376_owners_shared_by_many_tasks_always_release() {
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
                        assert_eq!(owner, owner_index, "two owners hold");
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
async fn panicking_work_keeps_lock_until_guard_is_dropped() {
    let fixture = RecipeFixture::new("panic").await;
    let client = fixture.client().await;
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    {
        let mut work = std::pin::pin!(guard.run(async { panic!("the work") }));
        let caught = std::future::poll_fn(|cx| {
            let poll = || -> Poll<Result<(), Error>> { work.as_mut().poll(cx) };
            Poll::Ready(std::panic::catch_unwind(AssertUnwindSafe(poll)))
        });
        assert!(caught.await.is_err());
    }
    assert!(guard.is_held());
    guard.verify().await.unwrap();
    // In a task that owns the guard, the lock is let go with it.
    let task = tokio::spawn(async move {
        guard
            .run(async { panic!("the work") })
            .await
            .map(|()| guard)
    });
    assert!(with_timeout(task).await.unwrap_err().is_panic());
    fixture.wait_clean(&client).await;
}

/// A `main` that returns while a task computes: the runtime drops all tasks but that one, which does not know.
#[tokio::test]
async fn runtime_shutdown_keeps_lock_while_blocking_work_runs() {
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
    // The client is gone; its session must not be.
    let closed = with_timeout(states.wait_for(|state| *state == SessionState::Closed));
    closed.await.unwrap();
    // A goodbye would be said right after that, and heard within some of these.
    for _ in 0..200 {
        assert!(with_timeout(other.try_acquire()).await.unwrap().is_none());
    }
    finish_tx.send(()).unwrap();
    // Long before the session's time is over.
    let guard = tokio::time::timeout(LONG_SESSION / 2, other.acquire()).await;
    guard.unwrap().unwrap().release().await.unwrap();
}

/// A runtime that is shut down under guards and waiters: nobody panics, the guards are lost, nothing stays.
#[tokio::test]
async fn runtime_shutdown_marks_guards_lost_and_fails_waiters() {
    let fixture = RecipeFixture::real("shutdown").await;
    let watcher = fixture.client().await;
    let outside = fixture.client().await;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    // All of it on the other runtime: the client, a guard kept in a task, a waiter; and a guard that is taken out.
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
    // And a hold of a client of ours whose keeper runs there.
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
    // Waits on this runtime, of the client whose runtime goes.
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
    // Our client lives: its node goes with the guard.
    drop(orphaned_guard);
    with_timeout(mutex.acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    // Nobody closed the other one's session: the server ends it.
    fixture.wait_clean(&watcher).await;
}

// --- Storms

/// Requests to let go that come faster than they are read, at the holder and at a waiter: no place is lost, no watch and no
/// queue grows, and the last one is heard of.
#[tokio::test]
async fn revocation_flood_is_coalesced_and_keeps_queue_order() {
    let fixture = RecipeFixture::new("storm").await;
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
        "each node has its watches, and one each",
        WAIT_TIMEOUT,
        async || (fixture.watches().await == 3).then_some(()),
    )
    .await;
    assert!(guard.is_held() && !waiter.is_finished());
    assert_eq!(participant_paths(&fixture.mutex(&client)).await, queue);
    // What was asked for before is one request, however often; the next one is another.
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

/// Somebody deletes the lock's path with everything below: the holder has lost, the waiters queue again, and the path is
/// made again.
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
    // All at once: whoever deletes one by one meets those who queue again. The waiter's node goes first, so that its end is told
    // first: told of the holder's end first, the waiter would get a guard that is lost a moment later.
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
        "numbers start anew, tokens do not"
    );
    assert!(next.is_held());
    drop(guard);
    next.verify().await.unwrap();
    // Nobody there, not even the path.
    next.release().await.unwrap();
    client.delete(&fixture.path).await.unwrap();
    let mutex = fixture.mutex(&client);
    assert_eq!(holder(&mutex).await, None);
    assert_eq!(participant_paths(&mutex).await, []);
    with_timeout(mutex.try_acquire())
        .await
        .unwrap()
        .expect("free")
        .release()
        .await
        .unwrap();
}

/// After 2^31 - 1 creates the parent's counter stands still: nodes share a number, and those whose creates were on their way
/// together get negative ones. The lock goes on as before. (Before, the name decided, and two could hold.)
#[tokio::test]
async fn queue_order_survives_sequence_counter_overflow() {
    let scratch = tempfile::TempDir::new().unwrap();
    let directory = scratch.path().to_owned();
    let start = move || Target::start_in(Kind::from_env(), Options::default(), &directory);
    let mut server = tokio::task::spawn_blocking(start).await.unwrap().unwrap();
    let parent = "/locks/aged";
    let client = tests::recipe_fixture::connect(server.addr(), LONG_SESSION).await;
    client.create(parent, "").with_parents().await.unwrap();
    drop(client);
    let directory = scratch.path().to_owned();
    let server = tokio::task::spawn_blocking(move || {
        server.kill().unwrap();
        set_cversion(&directory, parent, i32::MAX - 3).unwrap();
        server.restart().unwrap();
        server
    });
    let server = server.await.unwrap();

    let client = tests::recipe_fixture::connect(server.addr(), LONG_SESSION).await;
    let other = tests::recipe_fixture::connect(server.addr(), LONG_SESSION).await;
    let mutexes = [&client, &other].map(|client| InterProcessMutex::new(client, parent).unwrap());
    // One after the other: who comes first is known.
    let mut waiting = std::collections::VecDeque::new();
    for position in 0..12 {
        let mutex = mutexes[position % 2].clone();
        waiting.push_back(tokio::spawn(async move { mutex.acquire().await.unwrap() }));
        eventually("a place in the queue", WAIT_TIMEOUT, async || {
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
            "two hold"
        );
        guard.release().await.unwrap();
    }
    // All at once, so that creates are on their way together.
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
                assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0, "two hold");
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
        "no creates on their way together"
    );
}

// --- Children that do not belong there

#[tokio::test]
async fn malformed_child_names_neither_block_nor_break_exclusion() {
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
        // Numbers that nodes get once the counter has come to its end: behind us.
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
            .unwrap()
            .is_none()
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

/// A node in front that somebody made by hand is waited for, as Curator does; it is no session's, so it must be deleted by
/// hand. It is a node like another in the meantime.
#[tokio::test]
async fn manually_created_predecessor_blocks_until_deleted() {
    let fixture = RecipeFixture::new("by-hand").await;
    let client = fixture.client().await;
    let stale = format!("{}/stale-lock-0000000000", fixture.path);
    client
        .create(&stale, Bytes::new())
        .with_parents()
        .await
        .unwrap();
    let mutex = fixture.mutex(&client);
    assert!(mutex.try_acquire().await.unwrap().is_none());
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

// --- Access lists

async fn authenticated_client(fixture: &RecipeFixture, user: &str) -> Client {
    let client = fixture.client().await;
    client
        .add_auth("digest", format!("{user}:secret"))
        .await
        .expect("credentials are taken");
    client
}

/// Nodes that only their creator may read: those of one identity contend, others are told that they may not.
#[tokio::test]
async fn creator_only_acl_limits_contention_to_one_identity() {
    let fixture = RecipeFixture::new("creator-only").await;
    let watcher = fixture.client().await;
    // Made by the first of them, it would be closed to the others.
    watcher.create(&fixture.path, "").await.unwrap();
    let mut locks = Vec::new();
    for user in ["ann", "ann", "bob"] {
        let client = authenticated_client(&fixture, user).await;
        locks.push(fixture.mutex(&client.with_acl(vec![Acl::creator_all()])));
    }
    let guard = with_timeout(locks[0].acquire()).await.unwrap();
    guard.verify().await.unwrap();
    let same_identity = tokio::spawn({
        let mutex = locks[1].clone();
        async move { mutex.acquire().await }
    });
    fixture.wait_children(&watcher, 2).await;
    // The node in front cannot be watched: an error, and no node of ours for others to wait behind.
    let error = with_timeout(locks[2].acquire()).await.unwrap_err();
    assert_eq!(
        code_and_op(&error),
        Some((ErrorCode::NO_AUTH, OpCode::GET_DATA)),
        "{error:?}"
    );
    assert!(locks[2].try_acquire().await.unwrap().is_none());
    let error = with_timeout(locks[2].participants()).await.unwrap_err();
    assert_eq!(
        code_and_op(&error),
        Some((ErrorCode::NO_AUTH, OpCode::GET_DATA))
    );
    guard.release().await.unwrap();
    with_timeout(same_identity)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
    // Alone it is as good as any.
    let guard = with_timeout(locks[2].acquire()).await.unwrap();
    guard.verify().await.unwrap();
    guard.release().await.unwrap();
    fixture.wait_clean(&watcher).await;
}

/// The own node's access list is changed under the holder: it stays held while the connection stands; after a reconnection
/// nobody can tell, and that is said; letting go works all the same.
#[tokio::test]
async fn unreadable_lock_node_stays_suspended_after_reconnect() {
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
    // Readable again: a look brings the trust back.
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

/// A node cannot be made at all.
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
