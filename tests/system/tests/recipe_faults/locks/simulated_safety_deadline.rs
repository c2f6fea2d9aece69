//! Tests for the safety deadline. Until that deadline, the client is guaranteed that no other
//! client can acquire its locks.
//!
//! Only a quorum can extend the deadline. Replies from a single server are not enough.

use std::time::Duration;

use testkit::proxy::{HEARTBEAT, Proxy};
use tests::recipe_support::locks::{proxied, simulated_server};
use tests::recipe_support::ok;
use tests::server::Connect as _;
use tokio::time::sleep;
use zk_recipes::locks::InterProcessSemaphoreV2;
use zk_recipes::{DistributedQueue, InterProcessMutex, LeaderLatch};

const TIMEOUT: Duration = Duration::from_secs(10);

fn heartbeats(proxy: &Proxy) -> usize {
    proxy.request_count(HEARTBEAT)
}

#[tokio::test(start_paused = true)]
async fn short_lived_lock_sends_heartbeat_only_if_session_was_idle() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    // Make the parent node persistent. A container would be deleted while empty, and the write that
    // recreates it would extend the safety deadline without a heartbeat.
    client.create("/lock", "").await.unwrap();
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    for _ in 0..100 {
        mutex.acquire().await.unwrap().release().await.unwrap();
        sleep(TIMEOUT / 20).await;
    }
    sleep(TIMEOUT * 3).await;
    assert_eq!((heartbeats(&proxy), client.safe_for()), (0, Duration::ZERO));

    let guard = mutex.acquire().await.unwrap();
    assert!(guard.is_held() && guard.safe_for() > TIMEOUT / 3);
    assert_eq!(heartbeats(&proxy), 1);
}

#[tokio::test(start_paused = true)]
async fn leases_share_one_heartbeat_until_all_are_released() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let semaphore = InterProcessSemaphoreV2::new(&client, "/leases", 20).unwrap();
    let leases = semaphore.acquire_many(20).await.unwrap();
    leases.run(sleep(TIMEOUT * 10)).await.unwrap();
    let sent = heartbeats(&proxy);
    assert!((60..=130).contains(&sent), "{sent}");

    leases.release().await.unwrap();
    sleep(TIMEOUT * 10).await;
    assert_eq!(heartbeats(&proxy), sent);
}

/// A consumer waits for an item, and a latch waits for leadership. Both wait so long that the
/// session's safety deadline passes. They must still be able to run work afterward.
#[tokio::test(start_paused = true)]
async fn consumer_and_leader_can_run_work_after_long_wait() {
    let server = simulated_server();
    let other = server.proxy().client(TIMEOUT).await;
    let client = server.proxy().client(TIMEOUT).await;

    let mut consumer = DistributedQueue::new(&client, "/jobs").unwrap().consume();
    let put = async {
        sleep(TIMEOUT * 3).await;
        let jobs = DistributedQueue::new(&other, "/jobs").unwrap();
        jobs.put("job").await.unwrap();
    };
    let (delivery, ()) = tokio::join!(consumer.next(), put);
    let delivery = delivery.unwrap().unwrap();
    delivery.run(sleep(TIMEOUT * 3)).await.unwrap();
    delivery.ack().await.unwrap();

    let first = LeaderLatch::builder(&other, "/leader").start().unwrap();
    let _term = first.leadership().await.unwrap();
    let second = LeaderLatch::builder(&client, "/leader").start().unwrap();
    let resign = async {
        sleep(TIMEOUT * 3).await;
        other.close().await.unwrap();
    };
    let (term, ()) = tokio::join!(second.leadership(), resign);
    term.unwrap().run(sleep(TIMEOUT * 3)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn outage_stops_work_only_if_it_outlasts_safety_deadline() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = ok(mutex.acquire()).await;
    let outage = async |duration| {
        proxy.blackhole(true);
        sleep(duration).await;
        proxy.blackhole(false);
        sleep(TIMEOUT * 2).await;
    };
    // Start the outage at a range of offsets within the heartbeat interval.
    for phase in 0..20 {
        guard.run(sleep(TIMEOUT / 60 * phase)).await.unwrap();
        guard.run(outage(TIMEOUT / 3)).await.unwrap();
    }
    assert!(guard.run(outage(TIMEOUT)).await.unwrap_err().is_in_doubt());
}

/// The client must abandon an unresponsive connection early. With the normal read timeout, it would
/// notice the failure only when the safety deadline is reached.
#[tokio::test(start_paused = true)]
async fn work_survives_silent_connection_failure() {
    let server = simulated_server();
    let proxy = server.proxy();
    proxy.latency(TIMEOUT / 100);
    let client = proxy.client(TIMEOUT).await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    for phase in 0..20 {
        proxy.stall_open_connections();
        let duration = TIMEOUT * 2 + TIMEOUT / 60 * phase;
        guard.run(sleep(duration)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn safe_for_exceeds_one_third_of_session_timeout_after_acquire() {
    let server = simulated_server();
    let proxy = server.proxy();
    proxy.latency(Duration::from_millis(1));
    let client = proxy.client(TIMEOUT).await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    for idle in 0..100 {
        sleep(TIMEOUT / 50 * idle).await;
        let guard = mutex.acquire().await.unwrap();
        assert!(guard.safe_for() > TIMEOUT / 3, "after {idle}/50 timeouts");
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn safe_for_stays_zero_on_handle_bound_to_expired_session() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let session = client.session_id();
    let view = client.with_session(session);
    assert_eq!(view.safe_for(), TIMEOUT);
    proxy.blackhole(true);
    sleep(TIMEOUT * 2).await;
    proxy.blackhole(false);
    client.exists("/").await.unwrap();
    assert!(!client.safe_for().is_zero() && view.safe_for().is_zero());
    assert!(!view.wait_until_safe(session).await);
}
