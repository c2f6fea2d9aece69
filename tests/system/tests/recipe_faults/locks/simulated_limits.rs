//! Semaphores whose limit changes while calls wait, in a deploy or through a `SharedCount`.

use std::time::Duration;

use testkit::proxy::Proxy;
use tests::recipe_support::locks::{simulated_server, spawn_acquire};
use tests::recipe_support::{assert_kind, assert_times_out, child_names, ok, request_count};
use tests::server::TestServer;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use zk_client::Client;
use zk_recipes::guard::LossReason;
use zk_recipes::locks::{InterProcessSemaphoreV2, SemaphoreBuilder};
use zk_recipes::shared::SharedCount;
use zk_recipes::{Error, Guard};

use super::simulated_handoff::{SETTLE, connect};

const PATH: &str = "/semaphore";
const LEASES: &str = "/semaphore/leases";
const LOCKS: &str = "/semaphore/locks";
const SECOND: Duration = Duration::from_secs(1);
const LIMIT: i32 = 10;
const LARGE: u32 = 8;
const HELD: u32 = 3;

#[tokio::test(start_paused = true)]
async fn waiter_with_a_lower_fixed_limit_is_not_shut_out_by_newer_holders() {
    let server = simulated_server();
    let ((client, _), (other, _)) = (connect(&server).await, connect(&server).await);
    let lower = InterProcessSemaphoreV2::new(&client, PATH, 2).unwrap();
    let higher = InterProcessSemaphoreV2::new(&other, PATH, 10).unwrap();
    let (first, _second) = (ok(higher.acquire()).await, ok(higher.acquire()).await);
    let waiter = spawn_acquire(&lower);
    sleep(SETTLE).await;
    let _newer = (ok(higher.acquire()).await, ok(higher.acquire()).await);
    sleep(SETTLE).await;
    assert!(!waiter.is_finished());
    drop(first);
    assert!(ok(waiter).await.unwrap().is_held());
}

/// A semaphore with a shared [`LIMIT`], of which another client has [`HELD`] leases.
struct Pool {
    server: TestServer,
    client: Client,
    proxy: Proxy,
    other: Client,
    limit: SharedCount,
    theirs: InterProcessSemaphoreV2,
    held: Guard,
}

fn builder(client: &Client) -> SemaphoreBuilder {
    let limit = SharedCount::new(client, "/limit", LIMIT).unwrap();
    InterProcessSemaphoreV2::builder(client, PATH, &limit)
}

/// Starts a call for [`LARGE`] leases, and lets it reach its wait.
async fn start_large_call(builder: SemaphoreBuilder) -> JoinHandle<Result<Guard, Error>> {
    let semaphore = builder.build().unwrap();
    let call = tokio::spawn(async move { semaphore.acquire_many(LARGE).await });
    sleep(SETTLE).await;
    call
}

impl Pool {
    async fn start() -> Self {
        let server = simulated_server();
        let ((client, proxy), (other, _)) = (connect(&server).await, connect(&server).await);
        let theirs = builder(&other).build().unwrap();
        Self {
            limit: SharedCount::new(&other, "/limit", LIMIT).unwrap(),
            held: ok(theirs.acquire_many(HELD)).await,
            server,
            client,
            proxy,
            other,
            theirs,
        }
    }

    /// Counts the nodes other than the held leases.
    async fn waiting_nodes(&self) -> usize {
        let leases = child_names(&self.other, LEASES).await.len();
        leases - HELD as usize + child_names(&self.other, LOCKS).await.len()
    }
}

#[tokio::test(start_paused = true)]
async fn call_above_a_lowered_limit_gives_way_until_the_limit_fits_it() {
    let pool = Pool::start().await;
    let large = start_large_call(builder(&pool.client)).await;
    let same_client = spawn_acquire(&builder(&pool.client).build().unwrap());
    ok(pool.limit.set(5)).await;
    let lowered = Instant::now();
    let lease = ok(pool.theirs.acquire()).await;
    assert!((SECOND - SETTLE..SECOND + SETTLE).contains(&lowered.elapsed()));
    drop((lease, ok(same_client).await.unwrap()));

    sleep(SETTLE).await;
    pool.proxy.clear_requests();
    sleep(60 * SECOND).await;
    assert_eq!(request_count(&pool.proxy), 0);
    ok(pool.limit.set(7)).await;
    sleep(SETTLE).await;
    assert_eq!(pool.waiting_nodes().await, 0);

    ok(pool.limit.set(8)).await;
    sleep(2 * SECOND).await;
    assert!(!large.is_finished());
    drop(pool.held);
    assert!(ok(large).await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn large_call_keeps_its_place_through_a_short_dip_and_at_a_limit_of_zero() {
    for (low, duration) in [(5, SECOND - 2 * SETTLE), (0, 60 * SECOND)] {
        let pool = Pool::start().await;
        let large = start_large_call(builder(&pool.client)).await;
        let first = child_names(&pool.other, LOCKS).await;
        // Each dip has a second of its own.
        for _ in 0..3 {
            ok(pool.limit.set(low)).await;
            sleep(duration).await;
            ok(pool.limit.set(LIMIT)).await;
            sleep(SETTLE).await;
        }
        assert_eq!(child_names(&pool.other, LOCKS).await, first);
        drop(pool.held);
        assert!(ok(large).await.unwrap().is_held());
    }
}

/// With a second for each, a stream of them would still stop the pool.
#[tokio::test(start_paused = true)]
async fn calls_that_start_above_the_limit_give_way_at_once_and_time_out_on_time() {
    let pool = Pool::start().await;
    ok(pool.limit.set(5)).await;
    let ours = builder(&pool.client).build().unwrap();
    for requested in [LARGE, u32::MAX] {
        let started = Instant::now();
        let small = async {
            sleep(SETTLE).await;
            assert_eq!(pool.waiting_nodes().await, 0);
            ok(ok(pool.theirs.try_acquire()).await.release()).await;
        };
        let large = assert_times_out(ours.acquire_many_timeout(requested, 3 * SECOND));
        tokio::join!(large, small);
        assert!((3 * SECOND..3 * SECOND + SETTLE).contains(&started.elapsed()));
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_has_given_way_ends_as_a_waiter_would() {
    let pool = Pool::start().await;
    ok(pool.limit.set(5)).await;
    let failing = start_large_call(builder(&pool.client).fail_on_session_loss()).await;
    let patient = start_large_call(builder(&pool.client)).await;
    assert_eq!(pool.waiting_nodes().await, 0);
    pool.server.kill_session(&pool.client).await;
    let error = ok(failing).await.unwrap_err();
    assert_kind!(error, Lost(LossReason::SessionEnded));

    sleep(10 * SECOND).await;
    ok(pool.limit.set(20)).await;
    drop(ok(patient).await.unwrap());

    ok(pool.limit.set(5)).await;
    let closed = start_large_call(builder(&pool.client)).await;
    ok(pool.client.close()).await;
    assert!(ok(closed).await.unwrap_err().is_closed());
}
