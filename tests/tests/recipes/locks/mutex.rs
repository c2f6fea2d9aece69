//! Tests for `InterProcessMutex` guarantees and cleanup. Fault tests are in `recipe_mutex_faults`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use testkit::cancel::is_pending;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{RecipeFixture, participant_paths};
use zk_client::{Client, CreateMode};
use zk_proto::{ErrorCode, OpCode};
use zk_recipes::{
    Error, ErrorKind, Guard, HoldState, InterProcessMutex, LossReason, Owner, REVOKE_MESSAGE,
    Revoker,
};

/// Spawns a task that acquires the mutex, and waits until the task's lock node is in the queue.
async fn spawn_waiter(
    fixture: &RecipeFixture,
    watcher: &Client,
    mutex: &InterProcessMutex,
) -> tokio::task::JoinHandle<Result<Guard, Error>> {
    let before = fixture.children(watcher).await.len();
    let mutex = mutex.clone();
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    fixture.wait_children(watcher, before + 1).await;
    waiting
}

#[tokio::test]
async fn lock_node_matches_curator_format() {
    let fixture = RecipeFixture::new("wire").await;
    let client = fixture.client().await;
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    let name = guard.path().name().unwrap().to_owned();
    let (prefix, number) = name.split_at(name.len() - 10);
    assert_eq!(number, "0000000000");
    assert!(prefix.starts_with("_c_") && prefix.ends_with("-lock-") && prefix.len() == 45);
    assert_eq!(zk_client::protected::normalize(&name), "lock-0000000000");
    let node = client.get_data(guard.path()).await.unwrap();
    let text = std::str::from_utf8(&node.data).unwrap();
    assert!(text.parse::<std::net::IpAddr>().is_ok(), "{text}");
    assert_eq!(node.stat.ephemeral_owner, client.session_id());
    assert_eq!(guard.session_id(), client.session_id());
    assert_eq!(
        guard.fencing_token().get(),
        node.stat.czxid.0.cast_unsigned()
    );
    guard.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// Parent nodes must be created as containers, or they would accumulate forever. Also covers
/// Netflix Curator issue 307.
#[tokio::test]
async fn netflix_29_parents_are_containers() {
    let fixture = RecipeFixture::new("containers").await;
    let (client, proxy) = fixture.proxied(tests::recipe_fixture::LONG_SESSION).await;
    let mutex = InterProcessMutex::new(&client, format!("{}/a/b", fixture.path)).unwrap();
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    let requests = proxy.requests();
    let count = |op| requests.iter().filter(|seen| **seen == op).count();
    assert!(count(OpCode::CREATE_CONTAINER) >= 3, "{requests:?}");
    // Only the lock node uses a regular create: one attempt that fails with `NoNode`, and one
    // retry.
    assert_eq!(
        (count(OpCode::CREATE2), count(OpCode::CREATE)),
        (2, 0),
        "{requests:?}"
    );
    guard.release().await.unwrap();
}

#[tokio::test]
async fn reentered_lock_is_held_until_last_guard_is_released() {
    let fixture = RecipeFixture::new("reenter").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    let again = guard.reenter();
    let third = again.reenter();
    assert_eq!(guard.path(), third.path());
    assert_eq!(fixture.children(&client).await.len(), 1);
    guard.release().await.unwrap();
    drop(again);
    assert!(
        fixture
            .mutex(&other)
            .try_acquire()
            .await
            .unwrap_err()
            .is_timed_out()
    );
    assert!(third.is_held());
    third.verify().await.unwrap();
    third.release().await.unwrap();
    other.sync(&fixture.path).await.unwrap();
    let guard = fixture.mutex(&other).try_acquire().await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test]
async fn owner_reenters_through_any_instance_and_excludes_other_owners() {
    let fixture = RecipeFixture::new("owner").await;
    let client = fixture.client().await;
    let (mutex, other_instance) = (fixture.mutex(&client), fixture.mutex(&client));
    let (owner, other_owner) = (Owner::new(), Owner::new());
    assert!(!mutex.is_held_by(&owner));
    let guard = with_timeout(mutex.acquire_as(&owner)).await.unwrap();
    let again = with_timeout(other_instance.acquire_as(&owner.clone()))
        .await
        .unwrap();
    assert_eq!(guard.path(), again.path());
    assert!(mutex.is_held_by(&owner) && !mutex.is_held_by(&other_owner));
    assert!(other_instance.is_held_by(&owner));

    let mut by_other_owner = Box::pin(mutex.acquire_as(&other_owner));
    let wait = tokio::time::timeout(Duration::from_millis(50), &mut by_other_owner);
    assert!(wait.await.is_err());
    drop(guard);
    assert!(is_pending(by_other_owner.as_mut()).await && mutex.is_held_by(&owner));
    again.release().await.unwrap();
    assert!(!mutex.is_held_by(&owner));
    let by_other_owner = with_timeout(by_other_owner).await.unwrap();
    by_other_owner.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn concurrent_acquires_by_same_owner_share_one_node() {
    let fixture = RecipeFixture::new("owner-tasks").await;
    let client = fixture.client().await;
    let mutex = fixture.mutex(&client);
    let owner = Owner::new();
    let both = async { tokio::join!(mutex.acquire_as(&owner), mutex.acquire_as(&owner)) };
    let (one, two) = with_timeout(both).await;
    let (one, two) = (one.unwrap(), two.unwrap());
    assert_eq!(one.path(), two.path());
    drop(one);
    two.release().await.unwrap();
    // Once the lock has been released, the next call acquires it from scratch instead of reentering
    // it.
    let next = with_timeout(mutex.acquire_as(&owner)).await.unwrap();
    assert!(next.is_held());
    next.release().await.unwrap();
}

#[tokio::test]
async fn try_acquire_sends_no_writes_if_lock_is_held() {
    let fixture = RecipeFixture::new("try").await;
    let client = fixture.client().await;
    let (other, proxy) = fixture.proxied(tests::recipe_fixture::LONG_SESSION).await;
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    other.sync(&fixture.path).await.unwrap();
    let before = proxy.requests().len();
    assert!(
        fixture
            .mutex(&other)
            .try_acquire()
            .await
            .unwrap_err()
            .is_timed_out()
    );
    let sent = proxy.requests().split_off(before);
    assert!(
        sent.iter()
            .all(|op| [OpCode::GET_CHILDREN2, OpCode::PING].contains(op)),
        "{sent:?}"
    );
    guard.release().await.unwrap();
    other.sync(&fixture.path).await.unwrap();
    let mine = fixture.mutex(&other).try_acquire().await.unwrap();
    assert!(mine.is_held());
    drop(mine);
    fixture.wait_clean(&client).await;
}

/// Regression test for CURATOR-43 and Netflix Curator issue 281.
#[tokio::test]
async fn curator_43_mutex_ignores_unrelated_child_nodes() {
    let fixture = RecipeFixture::new("stray").await;
    let client = fixture.client().await;
    for stray in ["0", "README", "lock-", "zzz", "batch-0000000000"] {
        let path = format!("{}/{stray}", fixture.path);
        client.create(path, "").with_parents().await.unwrap();
    }
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    let mut second = Box::pin(async {
        let mutex = fixture.mutex(&client);
        mutex.acquire().await
    });
    assert!(
        tokio::time::timeout(Duration::from_millis(100), &mut second)
            .await
            .is_err()
    );
    assert_eq!(participant_paths(&fixture.mutex(&client)).await.len(), 2);
    guard.release().await.unwrap();
    with_timeout(second).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn mutex_waits_for_kazoo_node_when_configured_with_extra_lock_name() {
    let fixture = RecipeFixture::new("respect").await;
    let client = fixture.client().await;
    let kazoo = client
        .create(
            format!("{}/0123456789abcdef0123456789abcdef__lock__", fixture.path),
            "",
        )
        .mode(CreateMode::EphemeralSequential)
        .with_parents()
        .await
        .unwrap();
    let mutex = InterProcessMutex::builder(&client, &fixture.path)
        .extra_lock_name("__lock__")
        .build()
        .unwrap();
    let mut waiting = Box::pin(mutex.acquire());
    assert!(
        tokio::time::timeout(Duration::from_millis(100), &mut waiting)
            .await
            .is_err()
    );
    client.delete(&kazoo.path).await.unwrap();
    with_timeout(waiting)
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
}

/// A waiter must not assume that it holds the lock when its own node is missing from the list of
/// children.
#[tokio::test]
async fn curator_211_waiter_requeues_when_its_node_is_deleted() {
    let fixture = RecipeFixture::new("vanish").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    let waiter = spawn_waiter(&fixture, &client, &fixture.mutex(&other)).await;
    let first = participant_paths(&fixture.mutex(&client))
        .await
        .pop()
        .unwrap();
    eventually("the waiter has set its watches", WAIT_TIMEOUT, async || {
        (fixture.watches().await >= 3).then_some(())
    })
    .await;
    // The waiter must keep watching its node after a data change.
    Revoker::attempt_revoke(&client, &first).await.unwrap();
    client.delete(&first).await.unwrap();
    let new_node = eventually("the waiter has a new node", WAIT_TIMEOUT, async || {
        let queue = participant_paths(&fixture.mutex(&client)).await;
        queue.get(1).cloned()
    })
    .await;
    assert_ne!(new_node, first);
    assert!(!waiter.is_finished() && guard.is_held());
    guard.release().await.unwrap();
    let guard = with_timeout(waiter).await.unwrap().unwrap();
    assert_eq!(guard.path(), new_node.as_path());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn lock_is_lost_and_work_is_cancelled_when_holder_node_is_deleted() {
    let fixture = RecipeFixture::new("stolen").await;
    let client = fixture.client().await;
    let mutex = fixture.mutex(&client);
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    let dropped = Arc::new(AtomicBool::new(false));
    let flag = testkit::cancel::DropFlag(Arc::clone(&dropped));
    let work = guard.run(async move {
        let _flag = flag;
        std::future::pending::<()>().await
    });
    let steal = client.delete(guard.path()).into_future();
    let (stopped, stolen) = with_timeout(async { tokio::join!(work, steal) }).await;
    stolen.unwrap();
    assert!(
        matches!(
            stopped,
            Err(ref error) if matches!(error.kind(), ErrorKind::Lost(LossReason::NodeDeleted))
        ),
        "{stopped:?}"
    );
    assert!(dropped.load(Ordering::SeqCst), "the work was not dropped");
    assert_eq!(guard.state(), HoldState::Lost(LossReason::NodeDeleted));
    assert!(!guard.is_held() && guard.check_held().is_err());
    assert!(guard.verify().await.unwrap_err().is_lost());
    let again = guard.reenter();
    assert!(!again.is_held());
    drop(again);
    assert!(guard.release().await.unwrap_err().is_lost());
    let next = with_timeout(mutex.acquire()).await.unwrap();
    assert_eq!(next.run(async { 7 }).await.unwrap(), 7);
    next.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn fenced_write_fails_after_lock_is_lost() {
    let fixture = RecipeFixture::new("fence").await;
    let client = fixture.client().await;
    let register = format!("{}-register", fixture.path);
    client.create(&register, "0").await.unwrap();
    let guard = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap();
    let mut multi = guard.fenced_multi();
    multi.set_data(&register, "1");
    multi.commit().await.unwrap();
    client.delete(guard.path()).await.unwrap();
    let mut multi = guard.fenced_multi();
    multi.set_data(&register, "2");
    let error = multi.commit().await.unwrap_err();
    assert_eq!(
        (error.code(), error.failed_index()),
        (Some(ErrorCode::NO_NODE), Some(0))
    );
    assert_eq!(client.get_data(&register).await.unwrap().data, "1");
}

#[tokio::test]
async fn revocation_requests_reach_holders_and_waiters() {
    let fixture = RecipeFixture::new("revoke").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let revocable = |client| {
        InterProcessMutex::builder(client, &fixture.path)
            .revocable()
            .build()
            .unwrap()
    };
    let guard = with_timeout(revocable(&client).acquire()).await.unwrap();
    assert!(client.get_data(guard.path()).await.unwrap().data.is_empty());
    let mut requests = guard.revocations();
    let waiter = spawn_waiter(&fixture, &client, &revocable(&other)).await;
    let queue = participant_paths(&revocable(&other)).await;
    eventually("the waiter has set its watches", WAIT_TIMEOUT, async || {
        (fixture.watches().await >= 3).then_some(())
    })
    .await;

    // Send two revocation requests to the waiter, then two to the holder.
    for path in [&queue[1], &queue[1], &queue[0]] {
        Revoker::attempt_revoke(&other, path).await.unwrap();
    }
    assert_eq!(with_timeout(requests.next()).await, Some(()));
    assert_eq!(
        client.get_data(guard.path()).await.unwrap().data,
        REVOKE_MESSAGE
    );
    Revoker::attempt_revoke(&other, &queue[0]).await.unwrap();
    assert_eq!(
        with_timeout(requests.next()).await,
        Some(()),
        "the watch should be re-registered after a revocation request"
    );
    guard.release().await.unwrap();
    assert_eq!(with_timeout(requests.next()).await, None);

    let guard = with_timeout(waiter).await.unwrap().unwrap();
    assert_eq!(
        with_timeout(guard.revocations().next()).await,
        Some(()),
        "a request received while waiting should be delivered"
    );
    let gone = guard.path().to_owned();
    guard.release().await.unwrap();
    Revoker::attempt_revoke(&other, &gone).await.unwrap();
    fixture.wait_clean(&client).await;
}

/// Releasing the lock must wake only the next waiter, to avoid the herd effect.
#[tokio::test]
async fn fs_r7_release_wakes_one_of_200_waiters() {
    let fixture = RecipeFixture::new("herd").await;
    let watcher = fixture.client().await;
    let (waiters_client, proxy) = fixture.proxied(tests::recipe_fixture::LONG_SESSION).await;
    let guard = with_timeout(fixture.mutex(&watcher).acquire())
        .await
        .unwrap();
    let mutex = fixture.mutex(&waiters_client);
    let holders = Arc::new(AtomicUsize::new(0));
    let waiting: Vec<_> = (0..200)
        .map(|_| {
            let (mutex, holders) = (mutex.clone(), Arc::clone(&holders));
            tokio::spawn(async move {
                let guard = mutex.acquire().await.unwrap();
                assert_eq!(
                    holders.fetch_add(1, Ordering::SeqCst),
                    0,
                    "two holders at once"
                );
                holders.fetch_sub(1, Ordering::SeqCst);
                guard.release().await.unwrap();
            })
        })
        .collect();
    fixture.wait_children(&watcher, 201).await;
    // Each waiter reads and watches two nodes: its own and its predecessor's.
    let reads = || {
        proxy
            .requests()
            .iter()
            .filter(|op| **op == OpCode::GET_DATA)
            .count()
    };
    eventually(
        "all waiters have sent their reads",
        WAIT_TIMEOUT,
        async || (reads() == 400).then_some(()),
    )
    .await;
    // The waiters share one session, so they add only one server-side watch per node.
    eventually("all watches are set", WAIT_TIMEOUT, async || {
        (fixture.watches().await == 202).then_some(())
    })
    .await;
    let before = proxy.requests().len();
    guard.release().await.unwrap();
    for waiter in waiting {
        with_timeout(waiter).await.unwrap();
    }
    let sent = proxy.requests().split_off(before);
    let count = |op| sent.iter().filter(|seen| **seen == op).count();
    // Each woken waiter except the first lists the queue once. A herd effect would cause about
    // 20,000 listings. On a slow machine, a waiter that has waited a long time lists the queue once
    // more, to decide whether to log the "possible deadlock" warning.
    let lists = count(OpCode::GET_CHILDREN2);
    assert!((199..400).contains(&lists), "{lists} listings");
    assert_eq!(count(OpCode::DELETE), 200);
    assert_eq!(
        count(OpCode::GET_DATA),
        0,
        "the guard should reuse the watch that was registered while waiting"
    );
    assert_eq!(
        count(OpCode::EXISTS),
        0,
        "exists must not be called on a node that may have been deleted"
    );
    fixture.wait_clean(&watcher).await;
}

/// A waiter with one node ahead of it acquires the lock as soon as that node is deleted. A waiter
/// with two nodes ahead of it must list the queue again after a deletion.
#[tokio::test]
async fn next_waiter_acquires_lock_without_listing_children_again() {
    let fixture = RecipeFixture::new("first-in-line").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(tests::recipe_fixture::LONG_SESSION).await;
    let mutex = fixture.mutex(&other);
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    let middle = with_timeout(mutex.enter()).await.unwrap();
    let waiter = {
        let mutex = fixture.mutex(&client);
        tokio::spawn(async move { mutex.acquire().await })
    };
    let requests = |opcode| {
        let sent = proxy.requests();
        sent.iter().filter(|op| **op == opcode).count()
    };
    let wait_reads = async |reads| {
        eventually(
            "the waiter watches its predecessor",
            WAIT_TIMEOUT,
            async || (requests(OpCode::GET_DATA) == reads).then_some(()),
        )
        .await;
        // Once the sync returns, the read has completed and the predecessor can be deleted.
        client.sync(&fixture.path).await.unwrap();
    };
    wait_reads(2).await;
    let lists = requests(OpCode::GET_CHILDREN2);
    with_timeout(middle.leave()).await.unwrap();
    wait_reads(3).await;
    assert_eq!(requests(OpCode::GET_CHILDREN2), lists + 1);
    assert!(!waiter.is_finished(), "two holders at once");
    guard.release().await.unwrap();
    with_timeout(waiter)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
    assert_eq!(requests(OpCode::GET_CHILDREN2), lists + 1);
    fixture.wait_clean(&other).await;
}

#[tokio::test]
async fn curator_41_cleanup_failure_does_not_mask_original_error() {
    let fixture = RecipeFixture::new("refused").await;
    let client = fixture.client().await;
    client
        .create(&fixture.path, "")
        .mode(CreateMode::Ephemeral)
        .await
        .unwrap();
    let error = with_timeout(fixture.mutex(&client).acquire())
        .await
        .unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NO_CHILDREN_FOR_EPHEMERALS));
    client.delete(&fixture.path).await.unwrap();

    // Make the lock node unreadable, so that the acquire fails. The parent's ACL then makes the
    // cleanup fail too, because it forbids deletes.
    use zk_proto::{Acl, Perms};
    let mut no_delete = Acl::open_unsafe();
    no_delete.perms = Perms::READ | Perms::CREATE | Perms::ADMIN;
    client
        .create(&fixture.path, "")
        .acl(vec![no_delete])
        .await
        .unwrap();
    let mut unreadable = Acl::open_unsafe();
    unreadable.perms = Perms::WRITE;
    let mutex = fixture.mutex(&client.with_acl(vec![unreadable]));
    let error = with_timeout(mutex.acquire()).await.unwrap_err();
    let source = error
        .client_error()
        .expect("the error comes from the client");
    assert_eq!(
        (source.code(), source.op()),
        (Some(ErrorCode::NO_AUTH), OpCode::GET_DATA)
    );
    client.close().await.unwrap();
}

#[tokio::test]
async fn invalid_paths_and_lock_names_are_rejected_locally() {
    let fixture = RecipeFixture::new("paths").await;
    let client = fixture.client().await;
    for path in ["", "locks", "/locks/", "/a//b", "/a/../b"] {
        let error = InterProcessMutex::new(&client, path).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::BadPath(_)), "{path}");
    }
    let with_name = |name| {
        InterProcessMutex::builder(&client, &fixture.path)
            .lock_name(name)
            .build()
    };
    // Nodes with these names would not be recognized in the listing, so an acquire would hang.
    for name in ["", "-", "a/b/../", "a/b", "/"] {
        let error = with_name(name).unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::BadName(bad) if bad == name),
            "{name}: {error:?}"
        );
    }
    let error = with_name("\u{1}").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::BadPath(_)));
    // All-digit names are valid.
    for name in ["0", "10"] {
        let guard = with_timeout(with_name(name).unwrap().acquire())
            .await
            .unwrap();
        guard.release().await.unwrap();
    }
}

/// Oversized data must be rejected before it is sent. Otherwise the server would close the
/// connection on every attempt.
#[tokio::test]
async fn oversized_node_data_is_rejected_locally() {
    let fixture = RecipeFixture::new("large").await;
    let client = fixture.client().await;
    let with_data_len = |bytes: usize| {
        InterProcessMutex::builder(&client, &fixture.path)
            .node_data(vec![7; bytes])
            .build()
    };
    let max_len = zk_proto::frame::DEFAULT_MAX_FRAME_BYTES - (64 << 10);
    let error = with_data_len(max_len + 1).unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::TooLarge { bytes, limit } if (*bytes, *limit) == (max_len + 1, max_len))
    );
    let guard = with_timeout(with_data_len(max_len).unwrap().acquire())
        .await
        .unwrap();
    assert_eq!(
        client.get_data(guard.path()).await.unwrap().data.len(),
        max_len
    );
    guard.release().await.unwrap();
}
