//! Tests for `InterProcessMutex` guarantees and cleanup. Fault tests are in `faults`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe::spawn_queued;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, participant_paths};
use tests::recipe_support::locks::{
    acquire_and_release, assert_no_auth, assert_pending_for, count_op, create_contender,
    release_when_granted, spawn_acquire, spawn_waiter, world_acl,
};
use tests::recipe_support::{assert_kind, assert_times_out, fails, ok, setup, wait_for};
use zk_client::{CreateMode, Perms};
use zk_proto::{ErrorCode, OpCode};
use zk_recipes::InterProcessMutex;
use zk_recipes::guard::{LockState, LossReason};
use zk_recipes::locks::{REVOKE_MESSAGE, Revoker};

#[tokio::test]
async fn lock_node_matches_curator_format() {
    let (fixture, client) = setup("wire").await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    let name = guard.path().name().unwrap().to_owned();
    let (prefix, number) = name.split_at(name.len() - 10);
    assert_eq!(number, "0000000000");
    assert!(prefix.starts_with("_c_") && prefix.ends_with("-lock-") && prefix.len() == 45);
    assert_eq!(
        zk_client::__private::protected::normalize(&name),
        "lock-0000000000"
    );
    let node = client.get_data(guard.path()).await.unwrap();
    let text = std::str::from_utf8(&node.data).unwrap();
    assert!(text.parse::<std::net::IpAddr>().is_ok(), "{text}");
    assert_eq!(node.stat.ephemeral_owner, client.session_id());
    assert_eq!(guard.session_id(), client.session_id());
    let czxid = node.stat.czxid.0.cast_unsigned();
    assert_eq!(guard.fencing_token().get(), czxid);
    guard.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// Parent nodes must be created as containers, or they would accumulate forever. Also covers
/// Netflix Curator issue 307.
#[tokio::test]
async fn netflix_29_parents_are_containers() {
    let fixture = RecipeFixture::new("containers").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let mutex = InterProcessMutex::new(&client, format!("{}/a/b", fixture.path)).unwrap();
    let guard = ok(mutex.acquire()).await;
    let requests = proxy.requests();
    let count = |op| count_op(&requests, op);
    assert!(count(OpCode::CREATE_CONTAINER) >= 3, "{requests:?}");
    // Only the lock node uses a regular create: alone, behind its parent, and behind all ancestors.
    let creates = [OpCode::CREATE2, OpCode::CREATE].map(count);
    assert_eq!(creates, [3, 0], "{requests:?}");
    guard.release().await.unwrap();
}

#[tokio::test]
async fn reentered_lock_is_held_until_last_guard_is_released() {
    let (fixture, client) = setup("reenter").await;
    let other = fixture.client().await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    let again = guard.clone();
    let third = again.clone();
    assert_eq!(guard.path(), third.path());
    assert_eq!(fixture.children(&client).await.len(), 1);
    guard.release().await.unwrap();
    drop(again);
    assert_times_out(fixture.mutex(&other).try_acquire()).await;
    assert!(third.is_held());
    third.verify().await.unwrap();
    third.release().await.unwrap();
    other.sync(&fixture.path).await.unwrap();
    let guard = fixture.mutex(&other).try_acquire().await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test]
async fn try_acquire_sends_no_writes_if_lock_is_held() {
    let (fixture, client) = setup("try").await;
    let (other, proxy) = fixture.proxied(LONG_SESSION).await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    other.sync(&fixture.path).await.unwrap();
    let before = proxy.requests().len();
    assert_times_out(fixture.mutex(&other).try_acquire()).await;
    let sent = proxy.requests().split_off(before);
    let is_read = |op| [OpCode::GET_CHILDREN2, OpCode::PING].contains(op);
    assert!(sent.iter().all(is_read), "{sent:?}");
    guard.release().await.unwrap();
    other.sync(&fixture.path).await.unwrap();
    let mine = fixture.mutex(&other).try_acquire().await.unwrap();
    assert!(mine.is_held());
    drop(mine);
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn mutex_waits_for_kazoo_node_when_configured_with_extra_lock_name() {
    let (fixture, client) = setup("respect").await;
    let name = "0123456789abcdef0123456789abcdef__lock__";
    let kazoo = create_contender(&client, &format!("{}/{name}", fixture.path)).await;
    let mutex = InterProcessMutex::builder(&client, &fixture.path).extra_lock_name("__lock__");
    let mutex = mutex.build().unwrap();
    let mut waiting = Box::pin(mutex.acquire());
    assert_pending_for(100, &mut waiting).await;
    client.delete(&kazoo).await.unwrap();
    ok(waiting).await.release().await.unwrap();
}

/// A waiter must not assume that it holds the lock when its own node is missing from the list of
/// children.
#[tokio::test]
async fn curator_211_waiter_requeues_when_its_node_is_deleted() {
    let (fixture, client) = setup("vanish").await;
    let other = fixture.client().await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    let waiter = spawn_waiter(&fixture, &client, &fixture.mutex(&other)).await;
    let mutex = fixture.mutex(&client);
    let first = participant_paths(&mutex).await.pop().unwrap();
    // The waiter must keep watching its node after a data change.
    Revoker::attempt_revoke(&client, &first).await.unwrap();
    client.delete(&first).await.unwrap();
    let new_node = eventually("the waiter has a new node", WAIT_TIMEOUT, async || {
        participant_paths(&mutex).await.get(1).cloned()
    })
    .await;
    assert_ne!(new_node, first);
    assert!(!waiter.is_finished() && guard.is_held());
    guard.release().await.unwrap();
    let guard = ok(waiter).await.unwrap();
    assert_eq!(guard.path(), new_node.as_path());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn lock_is_lost_and_work_is_cancelled_when_holder_node_is_deleted() {
    let (fixture, client) = setup("stolen").await;
    let mutex = fixture.mutex(&client);
    let guard = ok(mutex.acquire()).await;
    let dropped = Arc::new(AtomicBool::new(false));
    let flag = testkit::cancel::DropFlag(Arc::clone(&dropped));
    let work = guard.run(async move {
        let _flag = flag;
        std::future::pending::<()>().await
    });
    let steal = client.delete(guard.path()).into_future();
    let (stopped, stolen) = with_timeout(async { tokio::join!(work, steal) }).await;
    stolen.unwrap();
    let stopped = stopped.unwrap_err();
    assert_kind!(stopped, Lost(LossReason::NodeDeleted));
    assert!(dropped.load(Ordering::SeqCst), "the work was not dropped");
    assert_eq!(guard.state(), LockState::Lost(LossReason::NodeDeleted));
    assert!(!guard.is_held());
    assert!(guard.verify().await.unwrap_err().is_lost());
    let again = guard.clone();
    assert!(!again.is_held());
    drop(again);
    assert!(guard.release().await.unwrap_err().is_lost());
    let next = ok(mutex.acquire()).await;
    assert_eq!(next.run(async { 7 }).await.unwrap(), 7);
    next.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn revocation_requests_reach_holders_and_waiters() {
    let (fixture, client) = setup("revoke").await;
    let other = fixture.client().await;
    let revocable = |client| {
        let builder = InterProcessMutex::builder(client, &fixture.path);
        builder.node_data("").build().unwrap()
    };
    let guard = ok(revocable(&client).acquire()).await;
    assert!(client.get_data(guard.path()).await.unwrap().data.is_empty());
    let mut requests = guard.revocations();
    let waiter = spawn_waiter(&fixture, &client, &revocable(&other)).await;
    let queue = participant_paths(&revocable(&other)).await;

    // Send two revocation requests to the waiter, then two to the holder.
    for path in [&queue[1], &queue[1], &queue[0]] {
        Revoker::attempt_revoke(&other, path).await.unwrap();
    }
    assert_eq!(with_timeout(requests.next()).await, Some(()));
    let node = client.get_data(guard.path()).await.unwrap();
    assert_eq!(node.data, REVOKE_MESSAGE);
    Revoker::attempt_revoke(&other, &queue[0]).await.unwrap();
    // The watch is re-registered after a revocation request.
    assert_eq!(with_timeout(requests.next()).await, Some(()));
    guard.release().await.unwrap();
    assert_eq!(with_timeout(requests.next()).await, None);

    let guard = ok(waiter).await.unwrap();
    // A request that was received while waiting is delivered.
    assert_eq!(with_timeout(guard.revocations().next()).await, Some(()));
    let gone = guard.path().to_owned();
    guard.release().await.unwrap();
    Revoker::attempt_revoke(&other, &gone).await.unwrap();
    fixture.wait_clean(&client).await;
}

/// A waiter with one node ahead of it acquires the lock as soon as that node is deleted. A waiter
/// with two nodes ahead of it must list the queue again after a deletion.
#[tokio::test]
async fn next_waiter_acquires_lock_without_listing_children_again() {
    let (fixture, other) = setup("first-in-line").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let mutex = fixture.mutex(&other);
    let guard = ok(mutex.acquire()).await;
    let middle = spawn_queued(&fixture.mutex(&fixture.client().await)).await;
    let waiter = spawn_acquire(&fixture.mutex(&client));
    let requests = |op| proxy.request_count(op);
    let is_watching = async || requests(OpCode::GET_DATA) == 3;
    wait_for("the waiter watches all three nodes", is_watching).await;
    // Once the sync returns, the reads have completed and the predecessor can be deleted.
    client.sync(&fixture.path).await.unwrap();
    let lists = requests(OpCode::GET_CHILDREN2);
    middle.abort();
    let has_listed = async || requests(OpCode::GET_CHILDREN2) == lists + 1;
    wait_for("the waiter lists the queue", has_listed).await;
    client.sync(&fixture.path).await.unwrap();
    assert!(!waiter.is_finished(), "two holders at once");
    guard.release().await.unwrap();
    release_when_granted(waiter).await;
    assert_eq!(requests(OpCode::GET_CHILDREN2), lists + 1);
    assert_eq!(requests(OpCode::GET_DATA), 3, "no node is read twice");
    fixture.wait_clean(&other).await;
}

#[tokio::test]
async fn curator_41_cleanup_failure_does_not_mask_original_error() {
    let (fixture, client) = setup("refused").await;
    let parent = client.create(&fixture.path, "");
    parent.mode(CreateMode::Ephemeral).await.unwrap();
    let error = fails(fixture.mutex(&client).acquire()).await;
    assert_eq!(error.code(), Some(ErrorCode::NO_CHILDREN_FOR_EPHEMERALS));
    client.delete(&fixture.path).await.unwrap();

    // Make the lock node unreadable, so that the acquire fails. The parent's ACL then makes the
    // cleanup fail too, because it forbids deletes.
    let no_delete = world_acl(Perms::READ | Perms::CREATE | Perms::ADMIN);
    let parent = client.create(&fixture.path, "");
    parent.acl(no_delete).await.unwrap();
    let mutex = fixture.mutex(&client.with_acl(world_acl(Perms::WRITE)));
    assert_no_auth(&fails(mutex.acquire()).await, OpCode::GET_DATA);
    client.close().await.unwrap();
}

#[tokio::test]
async fn invalid_paths_and_lock_names_are_rejected_locally() {
    let (fixture, client) = setup("paths").await;
    for path in ["", "locks", "/locks/", "/a//b", "/a/../b"] {
        let error = InterProcessMutex::new(&client, path).unwrap_err();
        assert_kind!(error, BadPath(_));
    }
    let with_name = |name| {
        let builder = InterProcessMutex::builder(&client, &fixture.path);
        builder.lock_name(name).build()
    };
    // Nodes with these names would not be recognized in the listing, so an acquire would hang.
    for name in ["", "-", "a/b/../", "a/b", "/"] {
        let error = with_name(name).unwrap_err();
        assert_kind!(error, BadName(bad) if bad == name);
    }
    let error = with_name("\u{1}").unwrap_err();
    assert_kind!(error, BadPath(_));
    // All-digit names are valid.
    for name in ["0", "10"] {
        acquire_and_release(&with_name(name).unwrap()).await;
    }
}

/// Oversized data must be rejected before it is sent. Otherwise the server would close the
/// connection on every attempt.
#[tokio::test]
async fn oversized_node_data_is_rejected_locally() {
    let (fixture, client) = setup("large").await;
    let with_data_len = |bytes: usize| {
        let builder = InterProcessMutex::builder(&client, &fixture.path);
        builder.node_data(vec![7; bytes]).build()
    };
    let max_len = zk_proto::frame::DEFAULT_MAX_FRAME_BYTES - (64 << 10);
    let error = with_data_len(max_len + 1).unwrap_err();
    let expected = (max_len + 1, max_len);
    assert_kind!(error, TooLarge { bytes, limit, .. } if (*bytes, *limit) == expected);
    let guard = ok(with_data_len(max_len).unwrap().acquire()).await;
    let node = client.get_data(guard.path()).await.unwrap();
    assert_eq!(node.data.len(), max_len);
    guard.release().await.unwrap();
}
