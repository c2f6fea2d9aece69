//! Tests for paths that are deleted and recreated. Checks, writes and deletes meant for the old
//! node must not affect its replacement.

use std::pin::pin;
use std::time::Duration;

use testkit::proxy::{Direction, Proxy, RequestFate};
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, stable_request_count, synced_stat};
use tests::recipe_support::queues::{drain, next_delivery, queue_at, wait_remaining};
use tests::recipe_support::two_phase_commit::next_vote_request;
use tests::recipe_support::{
    anyone, child_names, create, fails, ok, replace_session, setup, setup_pair, setup_proxied,
    setup_proxied_pair, start_node, start_outage, take_over, wait_deleted, wait_disconnected,
    wait_request,
};
use zk_client::{Client, CreateMode, OpCode, Perms, ZPath};
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::config::Configuration;
use zk_recipes::nodes::PersistentNode;
use zk_recipes::queues::{Delivery, SimpleDistributedQueue};
use zk_recipes::shared::{SharedCount, SharedValue};
use zk_recipes::two_phase_commit::{TransactionCoordinator, TransactionParticipant};
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier};

/// Runs `interference` in the middle of `call`, and returns both results.
///
/// The proxy stalls the first request with an opcode in `ops`, and forwards it once `interference`
/// has completed.
async fn race<T, U>(
    proxy: &Proxy,
    ops: &[OpCode],
    call: impl Future<Output = T>,
    interference: impl Future<Output = U>,
) -> (T, U) {
    let before = proxy.requests().len();
    proxy.stall_at_request(ops);
    let interference = async {
        wait_request(proxy, before, ops).await;
        let output = interference.await;
        proxy.stall(Direction::ToServer, false);
        output
    };
    with_timeout(async { tokio::join!(biased; call, interference) }).await
}

/// Runs `call` and drops the connection before the reply to its delete arrives, which is the `nth`
/// request with `op`. Recreates `path` before the client can reconnect.
async fn recreate_after_delete<T>(
    proxy: &Proxy,
    (op, nth): (OpCode, usize),
    other: &Client,
    path: &str,
    call: impl Future<Output = T>,
) -> T {
    proxy.refuse(true);
    proxy.disconnect_at_request(op, nth, RequestFate::Delivered);
    let recreate = async {
        wait_deleted(other, path).await;
        other.create(path, "new").await.unwrap();
        proxy.heal();
    };
    let (output, ()) = with_timeout(async { tokio::join!(biased; call, recreate) }).await;
    output
}

/// Waits until the client is connected and its background work has finished.
async fn wait_idle(client: &Client, proxy: &Proxy) {
    ok(client.get_acl("/").send()).await;
    stable_request_count(client, proxy).await;
}

async fn czxid(client: &Client, path: &str) -> Option<zk_proto::Zxid> {
    synced_stat(client, path).await.map(|stat| stat.czxid)
}

/// Takes the next item and drops the consumer so that it claims no further items.
async fn take(client: &Client, path: &str) -> Delivery {
    next_delivery(&mut queue_at(client, path).consume()).await
}

async fn put(client: &Client, path: &str, item: &str) {
    ok(queue_at(client, path).put(item)).await;
}

#[tokio::test]
async fn curator_605_fenced_write_fails_for_delivery_from_previous_session() {
    let (fixture, a, b) = setup_pair("reuse-fence").await;
    put(&b, &fixture.path, "1").await;
    let stale = take(&a, &fixture.path).await;
    let watcher = stale.watcher().unwrap();
    watcher.fenced_multi().commit().await.unwrap();

    replace_session(&fixture, &a).await;
    let current = take(&b, &fixture.path).await;
    fails(watcher.fenced_multi().commit()).await;
    let watcher = current.watcher().unwrap();
    watcher.fenced_multi().commit().await.unwrap();
    current.ack().await.unwrap();
    drop(stale);
    wait_remaining(&fixture, &b, 0).await;
}

/// The delete is lost, and the queue is emptied, deleted and refilled before the retry.
#[tokio::test]
async fn retried_take_does_not_delete_a_new_item_with_the_same_name() {
    let (fixture, client, proxy, other) = setup_proxied_pair("reuse-take").await;
    for uses_consumer in [false, true] {
        let path = format!("{}/{uses_consumer}", fixture.path);
        let ours = SimpleDistributedQueue::new(&client, &path).unwrap();
        let theirs = SimpleDistributedQueue::new(&other, &path).unwrap();
        ok(ours.put("old")).await;
        proxy.refuse(true);
        proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Withheld);
        let take = async {
            if !uses_consumer {
                return ok(ours.take()).await;
            }
            let delivery = next_delivery(&mut ours.consume_at_most_once()).await;
            delivery.data().clone()
        };
        let refill = async {
            wait_disconnected(&proxy).await;
            assert_eq!(ok(theirs.take()).await, "old");
            ok(other.delete(&path)).await;
            ok(theirs.put("new")).await;
            proxy.heal();
        };
        let (taken, ()) = tokio::join!(biased; take, refill);
        assert_eq!(taken, "new", "{uses_consumer}");
        assert!(ok(theirs.is_empty()).await);
    }
}

#[tokio::test]
async fn fenced_write_fails_for_guard_from_previous_session() {
    let (fixture, client, other) = setup_pair("reuse-lock").await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    fixture.kill_session(&client).await;
    with_timeout(guard.lost()).await;
    fixture.wait_children(&other, 0).await;
    // Recreate the lock node, as if it had been restored from an export.
    create(&other, guard.path().as_str(), "").await;
    fails(guard.fenced_multi().commit()).await;
}

#[tokio::test]
async fn stale_delivery_cannot_affect_newer_claim_on_same_item() {
    let (fixture, a, proxy, b) = setup_proxied_pair("reuse-claim").await;
    for successor in ["other-session", "same-session", "curator"] {
        for action in ["drop", "fence", "ack", "requeue", "dead-letter"] {
            let path = format!("{}/{successor}-{action}", fixture.path);
            put(&a, &path, "1").await;
            let stale = take(&a, &path).await;
            let item = format!("{path}/{}", stale.node());
            let claim = format!("{path}-locks/{}", stale.node());
            b.delete(&claim).await.unwrap();
            let current = match successor {
                "other-session" => Some(take(&b, &path).await),
                "same-session" => Some(take(&a, &path).await),
                _ => {
                    let create = b.create(&claim, "").mode(CreateMode::Ephemeral);
                    create.await.unwrap();
                    None
                }
            };
            let before = czxid(&b, &claim).await;

            match action {
                "drop" => drop(stale),
                "fence" => {
                    let watcher = stale.watcher().unwrap();
                    watcher.fenced_multi().commit().await.unwrap_err();
                    drop(stale);
                }
                "ack" => assert!(stale.ack().await.unwrap_err().is_lost()),
                "requeue" => assert!(stale.requeue().await.unwrap_err().is_lost()),
                _ => assert!(stale.dead_letter().await.unwrap_err().is_lost()),
            }
            wait_idle(&a, &proxy).await;
            assert_eq!(czxid(&b, &claim).await, before, "{path}");
            assert!(czxid(&b, &item).await.is_some(), "{path}");

            match current {
                Some(current) => current.ack().await.unwrap(),
                None => b.delete(&claim).await.unwrap(),
            }
            let left = child_names(&b, &format!("{path}-locks")).await;
            assert_eq!(left, [""; 0], "{path}");
        }
    }
}

/// The first claim is not watched yet, so its first read finds the second, with the same owner.
#[tokio::test]
async fn deleted_claim_is_lost_although_its_session_has_claimed_the_item_again() {
    let (fixture, client) = setup("reuse-own-claim").await;
    put(&client, &fixture.path, "1").await;
    let stale = take(&client, &fixture.path).await;
    ok(client.delete(format!("{}-locks/{}", fixture.path, stale.node()))).await;
    let current = take(&client, &fixture.path).await;
    let error = fails(stale.run(std::future::pending::<()>())).await;
    assert!(error.is_lost(), "{error}");
    ok(current.ack()).await;
}

/// Releasing a stale claim must not delete another consumer's claim on the same item. The new claim
/// is created while the delete is in flight, so checking the owner before deleting is not enough.
#[tokio::test]
async fn in_flight_release_does_not_delete_newer_claim() {
    let (fixture, a, proxy, b) = setup_proxied_pair("reuse-release").await;
    put(&b, &fixture.path, "1").await;
    let stale = take(&a, &fixture.path).await;
    let claim = format!("{}-locks/{}", fixture.path, stale.node());
    let replace = async {
        b.delete(&claim).await.unwrap();
        take(&b, &fixture.path).await
    };
    let writes = [OpCode::DELETE, OpCode::MULTI];
    let ((), current) = race(&proxy, &writes, async { drop(stale) }, replace).await;
    wait_idle(&a, &proxy).await;
    current.ack().await.unwrap();
    wait_remaining(&fixture, &b, 0).await;
}

#[tokio::test]
async fn claim_is_released_even_if_its_auxiliary_nodes_were_deleted() {
    let (fixture, client) = setup("reuse-other-nodes").await;
    put(&client, &fixture.path, "1").await;
    let delivery = take(&client, &fixture.path).await;
    let locks = format!("{}-locks", fixture.path);
    for name in child_names(&client, &locks).await {
        if name != delivery.node() {
            let delete = client.delete(format!("{locks}/{name}"));
            delete.with_children().quietly().await.unwrap();
        }
    }
    drop(delivery);
    wait_remaining(&fixture, &client, 1).await;
}

#[tokio::test]
async fn stale_ack_does_not_delete_new_item_with_same_name() {
    let (fixture, client) = setup("reuse-item").await;
    put(&client, &fixture.path, "old").await;
    let stale = take(&client, &fixture.path).await;
    client.delete(&fixture.path).with_children().await.unwrap();
    put(&client, &fixture.path, "new").await;
    assert_eq!(fixture.children(&client).await, [stale.node()]);
    assert!(stale.ack().await.unwrap_err().is_lost());
    let mut consumer = queue_at(&client, &fixture.path).consume();
    assert_eq!(drain(&mut consumer, 1).await, ["new"]);
}

#[tokio::test]
async fn retried_delete_does_not_remove_recreated_node() {
    let (fixture, client, proxy, other) = setup_proxied_pair("reuse-delete").await;
    let mut deleted = Vec::new();
    for how in ["idempotent", "guaranteed", "subtree", "background"] {
        let path = format!("{}/{how}", fixture.path);
        client.create(&path, "").with_parents().await.unwrap();
        let delete = client.delete(&path);
        let call = async {
            match how {
                "idempotent" => delete.idempotent().await.unwrap(),
                "guaranteed" => drop(delete.guaranteed().await.unwrap_err()),
                "subtree" => drop(delete.with_children().guaranteed().await.unwrap_err()),
                _ => client.delete_in_background(ZPath::new(&path).unwrap()),
            }
        };
        recreate_after_delete(&proxy, (OpCode::DELETE, 1), &other, &path, call).await;
        wait_idle(&client, &proxy).await;
        deleted.extend(synced_stat(&other, &path).await.is_none().then_some(how));
    }
    assert_eq!(deleted, [""; 0]);
}

#[tokio::test]
async fn background_delete_is_skipped_if_its_session_has_expired() {
    let (fixture, client, proxy) = setup_proxied("reuse-pinned").await;
    let session = client.session_id();
    replace_session(&fixture, &client).await;
    client.create(&fixture.path, "").await.unwrap();
    let pinned = client.with_session(session);
    pinned.delete_in_background(ZPath::new(&fixture.path).unwrap());
    wait_idle(&client, &proxy).await;
    assert!(synced_stat(&client, &fixture.path).await.is_some());
}

#[tokio::test]
async fn retried_removal_does_not_delete_recreated_barrier() {
    let (fixture, client, proxy, other) = setup_proxied_pair("reuse-barrier").await;
    for has_marker_parent in [true, false] {
        let path = format!("{}/{has_marker_parent}", fixture.path);
        create(&other, &path, "").await;
        if has_marker_parent {
            create(&other, format!("{path}-commits"), "").await;
        }
        // Otherwise the first transaction creates that parent, and the delete removes it again.
        let delete = (OpCode::MULTI, if has_marker_parent { 1 } else { 2 });
        let barrier = DistributedBarrier::new(&client, &path).unwrap();
        let removed = recreate_after_delete(&proxy, delete, &other, &path, barrier.remove());
        removed.await.unwrap();
        assert!(synced_stat(&other, &path).await.is_some());
    }
}

#[tokio::test]
async fn slow_member_does_not_delete_ready_node_of_next_round() {
    let (fixture, client, proxy, other) = setup_proxied_pair("reuse-ready").await;
    let ready = format!("{}/ready", fixture.path);
    // Create the barrier path as a regular node, so that the server does not delete it when it is
    // empty.
    other.create(&fixture.path, "user data").await.unwrap();
    // This fake member's name sorts first, so on `leave` our member deletes its own node
    // immediately and then waits for the fake member.
    let first = format!("{}/00000000-0000-0000-0000-000000000000", fixture.path);
    other.create(&first, "").await.unwrap();
    let barrier = DistributedDoubleBarrier::new(&client, &fixture.path, 2).unwrap();
    let guard = ok(barrier.enter()).await;
    fixture.wait_children(&other, 3).await;

    let leave = async {
        let crash = async {
            fixture.wait_children(&other, 2).await;
            other.delete(&first).await.unwrap();
        };
        tokio::join!(biased; guard.leave(), crash).0
    };
    let next_round = async {
        let barrier = DistributedDoubleBarrier::new(&other, &fixture.path, 1).unwrap();
        barrier.enter().await.unwrap()
    };
    let (left, _guard) = race(&proxy, &[OpCode::MULTI], leave, next_round).await;
    left.unwrap();
    assert!(synced_stat(&other, &ready).await.is_some());
    let parent = other.get_data(&fixture.path).await.unwrap();
    assert_eq!(parent.data, "user data");
}

#[tokio::test]
async fn cleanup_of_stale_ready_node_does_not_delete_its_replacement() {
    let (fixture, client, proxy, other) = setup_proxied_pair("reuse-stale-ready").await;
    let ready = format!("{}/ready", fixture.path);
    client.create(&ready, "").with_parents().await.unwrap();
    let slow = DistributedDoubleBarrier::new(&client, &fixture.path, 2).unwrap();
    let fast = DistributedDoubleBarrier::new(&other, &fixture.path, 2).unwrap();
    let open = async { (fast.enter().await.unwrap(), czxid(&other, &ready).await) };
    let (slow, (_fast, opened)) = race(&proxy, &[OpCode::MULTI], slow.enter(), open).await;
    let _slow = slow.unwrap();
    assert_eq!(czxid(&other, &ready).await, opened);
}

#[tokio::test]
async fn persistent_node_does_not_modify_or_delete_node_after_takeover() {
    let (fixture, client, proxy, other) = setup_proxied_pair("reuse-ephemeral").await;
    for op in [OpCode::SET_DATA, OpCode::DELETE] {
        let path = format!("{}/{}", fixture.path, op.0);
        let old = start_node(&client, &path, "old").await;
        let mut old = Some(old);
        let call = async {
            match op {
                OpCode::DELETE => old.take().unwrap().close().await.unwrap(),
                _ => {
                    let write = pin!(old.as_ref().unwrap().set_data("late"));
                    assert!(testkit::cancel::is_pending(write).await);
                }
            }
        };
        let replace = async {
            let new = take_over(&other, &path, "new").await;
            (new, synced_stat(&other, &path).await)
        };
        let ((), (_new, created)) = race(&proxy, &[op], call, replace).await;
        wait_idle(&client, &proxy).await;
        assert_eq!(synced_stat(&other, &path).await, created, "{op}");
    }
}

#[tokio::test]
async fn dropped_persistent_node_does_not_delete_recreated_node() {
    let (fixture, client, proxy, other) = setup_proxied_pair("reuse-persistent").await;
    let node = PersistentNode::builder(&client, &fixture.path).persistent();
    let node = node.start().unwrap();
    ok(node.wait_created()).await;
    start_outage(&client, &proxy).await;
    other.delete(&fixture.path).await.unwrap();
    other.create(&fixture.path, "new").await.unwrap();
    drop(node);
    proxy.heal();
    wait_idle(&client, &proxy).await;
    assert!(synced_stat(&other, &fixture.path).await.is_some());
}

/// Our recipes perform extra writes for fencing that Curator does not. The recipes must still work
/// if an ACL forbids those writes.
#[tokio::test]
async fn recipes_work_when_acl_forbids_fencing_writes() {
    let (fixture, client, other) = setup_pair("reuse-no-write").await;
    let acl = [anyone(Perms::READ | Perms::CREATE | Perms::DELETE)];
    ok(client.create(&fixture.path, "").acl(acl.clone())).await;
    let barrier = DistributedDoubleBarrier::new(&client, &fixture.path, 1).unwrap();
    ok(ok(barrier.enter()).await.leave()).await;

    let path = format!("{}/node", fixture.path);
    ok(other.create(&path, "old").mode(CreateMode::Ephemeral)).await;
    let _node = take_over(&client.with_acl(acl), &path, "new").await;
    assert_eq!(client.get_data(&path).await.unwrap().data, "new");
}

#[tokio::test]
async fn try_set_fails_after_value_is_recreated() {
    let (fixture, client) = setup("reuse-shared").await;
    let value = SharedValue::new(&client, &fixture.path, [0; 4]).unwrap();
    let count = SharedCount::new(&client, &fixture.path, 0).unwrap();
    let (seen_value, seen_count) = (value.get().await.unwrap(), count.get().await.unwrap());
    client.delete(&fixture.path).await.unwrap();
    client.create(&fixture.path, [0, 0, 0, 7]).await.unwrap();
    assert_eq!(value.try_set(&seen_value, [1; 4]).await.unwrap(), None);
    assert_eq!(count.try_set(seen_count, 1).await.unwrap(), None);
}

#[tokio::test]
async fn atomic_update_is_retried_if_value_is_recreated() {
    let (fixture, client, proxy, other) = setup_proxied_pair("reuse-atomic").await;
    // Run the race both with and without a commit marker from an earlier write. When there is no
    // marker, recreate the value once after and once before the update creates the marker.
    let cases: [(bool, &[OpCode]); 3] = [
        (true, &[OpCode::MULTI]),
        (false, &[OpCode::MULTI]),
        (false, &[OpCode::CREATE2, OpCode::MULTI]),
    ];
    for (case, (has_marker, ops)) in cases.into_iter().enumerate() {
        let path = format!("{}/{case}", fixture.path);
        let ours = DistributedAtomicLong::new(&client, &path).unwrap();
        let theirs = DistributedAtomicLong::new(&other, &path).unwrap();
        let creator = if has_marker { &ours } else { &theirs };
        assert!(creator.initialize(1).await.unwrap());
        client.sync(&path).await.unwrap();
        let recreate = async {
            other.delete(&path).with_children().await.unwrap();
            assert!(theirs.initialize(100).await.unwrap());
        };
        let (sum, ()) = race(&proxy, ops, ours.increment(), recreate).await;
        assert_eq!(sum.unwrap(), 101, "case {case}");
    }
}

#[tokio::test]
async fn configuration_update_is_retried_if_tree_is_recreated() {
    type Limits = std::collections::BTreeMap<String, u32>;
    let (fixture, client, proxy, other) = setup_proxied_pair("reuse-configuration").await;
    let key = format!("{}/limit", fixture.path);
    client.create(&key, "1").with_parents().await.unwrap();
    let limits = Configuration::<Limits>::start(&client, &fixture.path).unwrap();
    let update = limits.update(|limits| *limits.entry("limit".into()).or_default() += 1);
    let recreate = async {
        other.delete(&fixture.path).with_children().await.unwrap();
        other.create(&key, "100").with_parents().await.unwrap();
    };
    let (updated, ()) = race(&proxy, &[OpCode::MULTI], update, recreate).await;
    assert_eq!(updated.unwrap()["limit"], 101);
}

#[tokio::test]
async fn late_vote_or_finish_does_not_affect_new_transaction_with_same_id() {
    let (fixture, client, proxy, other) = setup_proxied_pair("reuse-transaction").await;
    let coordinator = TransactionCoordinator::new(&other, &fixture.path).unwrap();
    let begin = async |timeout| {
        let transaction = coordinator.begin("1").participant("stock", "");
        transaction.timeout(timeout).start().await.unwrap()
    };
    let record = format!("{}/transactions/1", fixture.path);

    let first = begin(LONG_SESSION * 10).await;
    let mut stock = TransactionParticipant::start(&client, &fixture.path, "stock").unwrap();
    let mut standby = TransactionParticipant::start(&other, &fixture.path, "stock").unwrap();
    let late = next_vote_request(&mut stock).await;
    let vote = next_vote_request(&mut standby).await;
    let reuse = async {
        vote.no("out of stock").await.unwrap();
        first.finish().await.unwrap();
        begin(Duration::ZERO).await
    };
    let (voted, second) = race(&proxy, &[OpCode::MULTI], late.yes(), reuse).await;
    voted.unwrap();
    // A participant may have aborted the expired transaction by now, but nobody has voted on it.
    other.sync(&record).await.unwrap();
    let data = other.get_data(&record).await.unwrap().data;
    let text = String::from_utf8_lossy(&data);
    assert!(text.contains("asked stock"), "{text}");

    assert!(!second.decision().await.unwrap().is_committed());
    let former = TransactionCoordinator::new(&client, &fixture.path).unwrap();
    let late = former.resume("1").await.unwrap().unwrap();
    let reuse = async {
        second.finish().await.unwrap();
        let coordinator = TransactionCoordinator::new(&other, &fixture.path).unwrap();
        let third = coordinator.begin("1").participant("stock", "");
        let third = third.timeout(Duration::ZERO).start().await.unwrap();
        third.decision().await.unwrap();
    };
    let writes = [OpCode::DELETE, OpCode::MULTI];
    race(&proxy, &writes, late.finish(), reuse).await.0.unwrap();
    assert!(synced_stat(&other, &record).await.is_some());
}
