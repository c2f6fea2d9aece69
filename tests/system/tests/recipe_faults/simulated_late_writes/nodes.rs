//! A node whose create commits late is deleted after a delay.

use std::any::Any;

use testkit::log::{Level, LogCapture};
use testkit::proxy::{Direction, RequestFate};
use tests::recipe::LockKind;
use tests::recipe_support::locks::force_internal_mutex;
use tests::recipe_support::queues::{next_delivery, queue_at};
use tests::recipe_support::{TICK, child_names, create, fails, ok, start_node, take_over};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, CreateMode, OpCode};
use zk_recipes::InterProcessMutex;
use zk_recipes::barriers::DistributedDoubleBarrier;
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_recipes::nodes::GroupMember;

use super::{DELAY, Fixture, MARKERS, PATH, SESSION, SETTLE};

const WARNING: &str = "create committed late";
const CLAIMS: &str = "/recipe-locks";
/// A node with a fixed name.
const NODE: &str = "/recipe/node";

#[tokio::test(start_paused = true)]
async fn late_node_of_any_recipe_is_deleted_after_delay() {
    // Each case has the late create, and whether a semaphore goes through its internal mutex.
    let cases = [
        (LockKind::Mutex, 1, false),
        (LockKind::ReadLock, 1, false),
        (LockKind::WriteLock, 1, false),
        (LockKind::Semaphore, 1, false),
        (LockKind::SemaphoreMutex, 1, false),
        // The first create is for the internal mutex, and the second for the lease.
        (LockKind::Semaphore, 1, true),
        (LockKind::Semaphore, 2, true),
        (LockKind::SemaphoreMutex, 2, true),
        (LockKind::MultiLock, 2, false),
        (LockKind::Latch, 1, false),
        (LockKind::Selector, 1, false),
    ];
    for (kind, nth, is_queued) in cases {
        let (log, _guard) = LogCapture::start(Level::WARN);
        let fixture = Fixture::start().await;
        let client = &fixture.client;
        for parent in kind.parents(PATH) {
            ok(client.create(parent, "").or_set_data()).await;
        }
        if is_queued {
            force_internal_mutex(client, PATH, 3).await;
        }
        let before = kind.node_count(client, PATH).await;
        let new_nodes = async || kind.node_count(client, PATH).await - before;
        fixture.hold(OpCode::CREATE2, nth);
        let held = ok(kind.on(client, PATH).hold()).await;
        ok(held.release()).await;
        fixture.commit_late().await;
        assert_eq!(new_nodes().await, 1, "{kind:?}");

        sleep(DELAY).await;
        assert_eq!(new_nodes().await, 0, "{kind:?}");
        let warnings = log.lines_with(WARNING);
        assert_eq!(warnings.len(), 1, "{kind:?}: {warnings:?}");
        assert!(warnings[0].contains(PATH), "{warnings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_node_blocks_rival_for_longer_of_delay_and_session_timeout() {
    for session in [SESSION, 3 * DELAY] {
        let fixture = Fixture::with_session_timeout(session).await;
        let start = Instant::now();
        fixture.hold(OpCode::CREATE2, 1);
        drop(ok(fixture.mutex().acquire()).await);
        fixture.commit_late().await;

        let delay = DELAY.max(session);
        let rival = InterProcessMutex::new(&fixture.other, PATH).unwrap();
        drop(rival.acquire_timeout(delay).await.unwrap());
        assert!(start.elapsed() >= delay, "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn delayed_delete_keeps_node_that_is_in_use() {
    let fixture = Fixture::start().await;
    fixture.hold(OpCode::CREATE2, 1);
    let guard = ok(fixture.mutex().acquire()).await;
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(PATH).await, 2);

    sleep(DELAY).await;
    let names = child_names(&fixture.client, PATH).await;
    assert_eq!(names, [guard.path().name().unwrap()]);
}

#[tokio::test(start_paused = true)]
async fn lost_create_that_is_not_late_causes_no_warning() {
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        let (log, _guard) = LogCapture::start(Level::WARN);
        let fixture = Fixture::start().await;
        let proxy = &fixture.proxy;
        proxy.disconnect_at_request(OpCode::CREATE2, 1, fate);
        let guard = ok(fixture.mutex().acquire()).await;
        sleep(2 * DELAY).await;
        ok(guard.release()).await;
        assert_eq!(log.lines_with(WARNING), [""; 0], "{fate:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_node_of_canceled_acquire_is_deleted_after_delay() {
    let fixture = Fixture::start().await;
    fixture.cancel_acquire().await;
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(PATH).await, 1);

    sleep(DELAY).await;
    assert_eq!(fixture.child_count(PATH).await, 0);
}

#[tokio::test(start_paused = true)]
async fn late_node_is_deleted_if_create_is_canceled_before_connection_is_lost() {
    let fixture = Fixture::start().await;
    fixture.hold(OpCode::CREATE2, 1);
    // The client does not notice that the proxy has closed the connection until later.
    fixture.proxy.delay(Direction::ToServer, 2 * TICK);
    let earlier = fixture.client.exists(PATH).send();
    let mutex = fixture.mutex();
    let acquire = timeout(TICK, mutex.acquire());
    let (_, acquired) = tokio::join!(biased; ok(earlier), acquire);
    assert!(acquired.is_err());
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(PATH).await, 1);

    sleep(DELAY + SETTLE).await;
    assert_eq!(fixture.child_count(PATH).await, 0);
}

#[tokio::test(start_paused = true)]
async fn late_node_of_failed_create_is_deleted_after_delay() {
    let fixture = Fixture::start().await;
    fixture.hold(OpCode::CREATE2, 1);
    let client = fixture.client.without_retries();
    let node = client.create(format!("{PATH}/node"), "");
    fails(node.mode(CreateMode::Ephemeral).protected()).await;
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(PATH).await, 1);

    sleep(DELAY).await;
    assert_eq!(fixture.child_count(PATH).await, 0);
}

#[tokio::test(start_paused = true)]
async fn canceled_acquire_on_healthy_connection_schedules_nothing() {
    let fixture = Fixture::start().await;
    // An earlier fault must not count.
    let proxy = &fixture.proxy;
    proxy.disconnect_at_request(OpCode::SET_DATA, 1, RequestFate::Withheld);
    fails(fixture.client.set_data(PATH, "")).await;
    sleep(SETTLE).await;

    let metrics = Handle::current().metrics();
    let tasks = metrics.num_alive_tasks();
    proxy.latency(TICK);
    assert!(timeout(TICK, fixture.mutex().acquire()).await.is_err());
    sleep(SETTLE).await;
    assert_eq!(metrics.num_alive_tasks(), tasks);

    proxy.clear_requests();
    sleep(2 * DELAY).await;
    assert_eq!(proxy.request_count(OpCode::PING), proxy.requests().len());
}

#[tokio::test(start_paused = true)]
async fn delayed_delete_delays_neither_try_acquire_nor_close() {
    let fixture = Fixture::start().await;
    fixture.cancel_acquire().await;
    sleep(SETTLE).await;
    let calls = async {
        drop(ok(fixture.mutex().try_acquire()).await);
        ok(fixture.client.close()).await;
    };
    timeout(SETTLE, calls).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn delayed_delete_does_not_keep_dropped_client_open() {
    let fixture = Fixture::start().await;
    fixture.cancel_acquire().await;
    fixture.commit_late().await;
    drop(fixture.client);
    sleep(SETTLE).await;
    assert_eq!(child_names(&fixture.other, PATH).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn late_claim_is_deleted_after_delay_and_counts_no_attempt() {
    let (log, _guard) = LogCapture::start(Level::WARN);
    let fixture = Fixture::start().await;
    create(&fixture.client, CLAIMS, "").await;
    let queue = queue_at(&fixture.other, PATH);
    ok(queue.put("job")).await;
    fixture.hold(OpCode::MULTI, 1);
    let mut consumer = queue_at(&fixture.client, PATH).consume();
    ok(next_delivery(&mut consumer).await.release()).await;
    ok(consumer.close()).await;
    fixture.commit_late().await;

    let mut consumer = queue.consume();
    assert!(timeout(DELAY / 2, consumer.next()).await.is_err());
    let job = next_delivery(&mut consumer).await;
    assert_eq!(job.attempt(), 1);
    ok(job.ack()).await;
    assert_eq!(fixture.child_count(CLAIMS).await, 0);
    assert_eq!(log.lines_with(WARNING).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn delayed_delete_keeps_claim_that_is_in_use() {
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        let fixture = Fixture::start().await;
        create(&fixture.client, CLAIMS, "").await;
        ok(queue_at(&fixture.other, PATH).put("job")).await;
        fixture.proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
        let mut consumer = queue_at(&fixture.client, PATH).consume();
        let job = next_delivery(&mut consumer).await;
        sleep(2 * DELAY).await;
        ok(job.ack()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn late_barrier_member_is_deleted_after_delay() {
    for is_canceled in [false, true] {
        let (log, _guard) = LogCapture::start(Level::WARN);
        let fixture = Fixture::start().await;
        let barrier = DistributedDoubleBarrier::new(&fixture.client, PATH, 1).unwrap();
        fixture.hold(OpCode::CREATE2, 1);
        if is_canceled {
            fixture.proxy.refuse(true);
            assert!(timeout(TICK, barrier.enter()).await.is_err());
            fixture.proxy.heal();
        } else {
            ok(ok(barrier.enter()).await.leave()).await;
        }
        fixture.commit_late().await;
        assert_eq!(fixture.child_count(PATH).await, 1, "{is_canceled}");

        sleep(DELAY).await;
        assert_eq!(fixture.child_count(PATH).await, 0, "{is_canceled}");
        assert_eq!(log.lines_with(WARNING).len(), 1, "{is_canceled}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_marker_of_canceled_put_is_deleted_after_delay() {
    let fixture = Fixture::start().await;
    create(&fixture.client, MARKERS, "").await;
    let queue = queue_at(&fixture.client, PATH);
    fixture.hold(OpCode::CREATE2, 1);
    fixture.proxy.refuse(true);
    assert!(timeout(TICK, queue.put("job")).await.is_err());
    fixture.proxy.heal();
    fixture.commit_late().await;
    assert_eq!(fixture.child_count(MARKERS).await, 1);

    sleep(DELAY).await;
    assert_eq!(fixture.child_count(MARKERS).await, 0);
}

#[tokio::test(start_paused = true)]
async fn marker_of_put_that_is_canceled_on_healthy_connection_is_deleted_at_once() {
    let fixture = Fixture::start().await;
    create(&fixture.client, MARKERS, "").await;
    let queue = queue_at(&fixture.client, PATH);
    fixture.proxy.latency(TICK / 8);
    // The put is canceled while it creates its marker, and then while it commits.
    for (polled_for, items) in [(TICK / 8, 0), (3 * TICK / 8, 1)] {
        assert!(timeout(polled_for, queue.put("job")).await.is_err());
        sleep(SETTLE).await;
        assert_eq!(fixture.child_count(PATH).await, items);
        assert_eq!(fixture.child_count(MARKERS).await, 0);
    }
}

/// Starts a recipe of `kind` whose node is [`NODE`], and waits until that exists.
async fn start_fixed_name(client: &Client, kind: &str) -> Box<dyn Any> {
    match kind {
        "group member" => {
            let member = GroupMember::join(client, PATH, "node", "data").unwrap();
            ok(member.wait_created()).await;
            Box::new(member)
        }
        "registration" => {
            let instance: ServiceInstance = ServiceInstance::builder("recipe").id("node").build();
            let discovery = ServiceDiscovery::new(client, "/").unwrap();
            let registration = discovery.register(instance).unwrap();
            ok(registration.wait_created()).await;
            Box::new(registration)
        }
        _ => Box::new(start_node(client, NODE, "data").await),
    }
}

#[tokio::test(start_paused = true)]
async fn late_node_with_fixed_name_is_deleted_after_delay() {
    for kind in ["group member", "registration", "persistent node"] {
        let (log, _guard) = LogCapture::start(Level::WARN);
        let fixture = Fixture::start().await;
        fixture.hold(OpCode::CREATE2, 1);
        drop(start_fixed_name(&fixture.client, kind).await);
        fixture.commit_late().await;
        assert_eq!(fixture.child_count(PATH).await, 1, "{kind}");

        sleep(DELAY).await;
        assert_eq!(fixture.child_count(PATH).await, 0, "{kind}");
        assert_eq!(log.lines_with(WARNING).len(), 1, "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_takeover_is_deleted_after_delay() {
    let fixture = Fixture::start().await;
    let create_rival = || fixture.other.create(NODE, "").mode(CreateMode::Ephemeral);
    ok(create_rival()).await;
    fixture.hold(OpCode::MULTI, 1);
    ok(take_over(&fixture.client, NODE, "data").await.close()).await;
    ok(create_rival()).await;
    fixture.commit_late().await;
    assert_eq!(ok(fixture.client.get_data(NODE)).await.data, "data");

    sleep(DELAY).await;
    assert_eq!(fixture.child_count(PATH).await, 0);
}

#[tokio::test(start_paused = true)]
async fn delayed_delete_keeps_later_node_with_same_name() {
    for owner in [
        "handle",
        "handle in a namespace",
        "same client",
        "other client",
    ] {
        let fixture = Fixture::start().await;
        let Fixture { client, other, .. } = &fixture;
        fixture.hold(OpCode::CREATE2, 1);
        ok(start_node(client, NODE, "data").await.close()).await;
        let mut _handle = None;
        match owner {
            "handle" => _handle = Some(start_node(client, NODE, "data").await),
            "handle in a namespace" => {
                let view = client.with_namespace(PATH).unwrap();
                _handle = Some(start_node(&view, "/node", "data").await);
            }
            "same client" => drop(ok(client.create(NODE, "own").mode(CreateMode::Ephemeral)).await),
            _ => drop(ok(other.create(NODE, "data").mode(CreateMode::Ephemeral)).await),
        }
        let before = ok(client.exists(NODE)).await;
        sleep(2 * DELAY).await;
        assert_eq!(ok(client.exists(NODE)).await, before, "{owner}");
    }
}
