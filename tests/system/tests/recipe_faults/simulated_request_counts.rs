//! The cost of locks, barriers and other recipes, in requests and round trips.
//!
//! Each participant has its own session. The limits per participant do not depend on the number of
//! participants, so a herd effect exceeds them.

use std::collections::BTreeMap;
use std::time::Duration;

use tests::recipe_support::simulate;
use tests::server::{Connect as _, TestServer};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use zk_client::{Client, OpCode};
use zk_recipes::guard::LossReason;
use zk_recipes::locks::{InterProcessReadWriteLock, InterProcessSemaphoreV2};
use zk_recipes::nodes::{PersistentNode, PersistentTtlNode};
use zk_recipes::queues::SimpleDistributedQueue;
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier, Error, Guard, InterProcessMutex};

const PATH: &str = "/recipe";
const LATENCY: Duration = Duration::from_millis(1);
/// Long enough that no quorum heartbeats are sent.
const SESSION_TIMEOUT: Duration = Duration::from_secs(36_000);
const LONG_WAIT: Duration = Duration::from_secs(3_600);

/// The requests of one run, by type.
#[derive(Debug)]
struct Cost {
    participants: u32,
    requests: BTreeMap<String, u32>,
}

impl Cost {
    #[track_caller]
    fn assert_at_most(&self, per_participant: u32) {
        println!("{self:?}");
        let total: u32 = self.requests.values().sum();
        // The constant covers work that only one participant does.
        let limit = per_participant * self.participants + 16;
        assert!(total <= limit, "{self:?}");
    }

    fn count(&self, op: OpCode) -> u32 {
        self.requests.get(&op.to_string()).copied().unwrap_or(0)
    }
}

/// Runs `participant` on 10 and on 60 or more clients, which start together or one after another.
///
/// `participant` receives its client, its index and the number of participants. Its output is kept
/// until all participants have finished.
async fn measure<T, F>(participant: impl Fn(Client, u32, u32) -> F) -> Vec<Cost>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Error>> + Send + 'static,
{
    let mut costs = Vec::new();
    for participants in [10, testkit::scaled(60, 300)] {
        for interval in [Duration::ZERO, LATENCY * 20] {
            let proxy = TestServer::simulated(Duration::from_secs(1)).proxy();
            proxy.latency(LATENCY);
            let mut clients = Vec::new();
            for _ in 0..participants {
                clients.push(proxy.client(SESSION_TIMEOUT).await);
            }
            let before = proxy.requests().len();
            let mut tasks = JoinSet::new();
            for (index, client) in (0..).zip(&clients) {
                let run = participant(client.clone(), index, participants);
                tasks.spawn(async move {
                    sleep(interval * index).await;
                    run.await.unwrap()
                });
            }
            let _outputs = tasks.join_all().await;
            sleep(LATENCY * 20).await;
            let mut requests = BTreeMap::new();
            for op in proxy.requests().split_off(before) {
                *requests.entry(op.to_string()).or_default() += u32::from(op != OpCode::PING);
            }
            costs.push(Cost {
                participants,
                requests,
            });
        }
    }
    costs
}

/// Creates the recipe's parent nodes from one client only, and lets the others wait for that.
async fn create_parents(client: &Client, index: u32, children: &[&str]) -> Result<(), Error> {
    let start = Instant::now() + LATENCY * 15;
    for child in children.iter().filter(|_| index == 0) {
        client.create(format!("{PATH}{child}"), "").await?;
    }
    tokio::time::sleep_until(start).await;
    Ok(())
}

/// Holds the lock for long enough that a queue forms.
async fn hold(guard: Guard) -> Result<(), Error> {
    sleep(LATENCY * 100).await;
    guard.release().await
}

#[tokio::test(start_paused = true)]
async fn persistent_nodes_are_created_with_two_requests() {
    let costs = measure(async |client, index, _| {
        create_parents(&client, index, &[""]).await?;
        let node = PersistentNode::start(&client, format!("{PATH}/node-{index}"), "")?;
        let ttl_node =
            PersistentTtlNode::start(&client, format!("{PATH}/ttl-{index}"), "", LONG_WAIT)?;
        node.wait_created().await?;
        ttl_node.wait_created().await?;
        Ok((node, ttl_node))
    });
    for cost in costs.await {
        cost.assert_at_most(4);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: hundreds of participants"]
async fn simple_queue_takers_do_not_retry_in_lockstep() {
    let costs = measure(async |client, index, takers| {
        // A taker recognizes a lost race by the error's path, which must not include the namespace.
        let client = client.with_namespace("/app")?;
        let queue = SimpleDistributedQueue::new(&client, PATH)?;
        if index == 0 {
            let items = (0..takers).map(|item| item.to_string());
            queue.put_all(items).await?;
        } else {
            sleep(LATENCY * 60).await;
        }
        queue.take().await?;
        Ok(queue)
    });
    for cost in costs.await {
        // In lockstep, the average taker would attempt to delete half of the items.
        println!("{cost:?}");
        let attempts = cost.count(OpCode::MULTI);
        assert!(attempts <= 6 * cost.participants, "{cost:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn barrier_waiter_sends_two_requests() {
    let costs = measure(async |client, index, participants| {
        let barrier = DistributedBarrier::new(&client, PATH)?;
        create_parents(&client, index, &[""]).await?;
        if index > 0 {
            return barrier.wait().await;
        }
        sleep(LATENCY * 30 * participants).await;
        barrier.remove().await
    });
    for cost in costs.await {
        cost.assert_at_most(2);
    }
}

#[tokio::test(start_paused = true)]
async fn double_barrier_is_opened_by_one_member() {
    let costs = measure(async |client, index, members| {
        create_parents(&client, index, &[""]).await?;
        let barrier = DistributedDoubleBarrier::new(&client, PATH, members)?;
        barrier.enter().await
    });
    for cost in costs.await {
        cost.assert_at_most(4);
        assert_eq!(cost.count(OpCode::MULTI), 1, "{cost:?}");
        assert_eq!(cost.count(OpCode::GET_CHILDREN2), 1, "{cost:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn double_barrier_round_has_linear_cost() {
    for is_ready_stale in [false, true] {
        let costs = measure(move |client, index, members| async move {
            let nodes = ["", "/ready"];
            create_parents(&client, index, &nodes[..=usize::from(is_ready_stale)]).await?;
            let barrier = DistributedDoubleBarrier::new(&client, PATH, members)?;
            barrier.enter().await?.leave().await
        });
        for cost in costs.await {
            cost.assert_at_most(if is_ready_stale { 11 } else { 9 });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn mutex_has_linear_cost() {
    let costs = measure(async |client, index, _| {
        create_parents(&client, index, &[""]).await?;
        let mutex = InterProcessMutex::new(&client, PATH)?;
        hold(mutex.acquire_timeout(LONG_WAIT).await?).await
    });
    for cost in costs.await {
        cost.assert_at_most(7);
    }
}

#[tokio::test(start_paused = true)]
async fn read_write_lock_has_linear_cost() {
    let costs = measure(async |client, index, _| {
        create_parents(&client, index, &[""]).await?;
        let lock = InterProcessReadWriteLock::new(&client, PATH)?;
        match index % 5 {
            0 => hold(lock.write_lock().acquire().await?).await,
            _ => hold(lock.read_lock().acquire().await?).await,
        }
    });
    for cost in costs.await {
        cost.assert_at_most(6);
    }
}

#[tokio::test(start_paused = true)]
async fn timed_acquire_of_free_lease_has_linear_cost() {
    let costs = measure(async |client, index, leases| {
        create_parents(&client, index, &["", "/locks", "/leases"]).await?;
        let semaphore = InterProcessSemaphoreV2::new(&client, PATH, leases)?;
        semaphore.acquire_timeout(LONG_WAIT).await
    });
    for cost in costs.await {
        cost.assert_at_most(5);
    }
}

#[tokio::test(start_paused = true)]
async fn full_semaphore_has_linear_cost() {
    let costs = measure(async |client, index, _| {
        create_parents(&client, index, &["", "/locks", "/leases"]).await?;
        let semaphore = InterProcessSemaphoreV2::new(&client, PATH, 3)?;
        hold(semaphore.acquire_timeout(LONG_WAIT).await?).await
    });
    for cost in costs.await {
        // Clients that start together all race for the first leases, and most of them lose.
        cost.assert_at_most(16);
    }
}

/// Returns the number of sequential round trips that it takes to acquire and release a lock that
/// has been used before.
async fn round_trips(client: &Client, acquire: impl AsyncFn() -> Result<Guard, Error>) -> u128 {
    acquire().await.unwrap().release().await.unwrap();
    sleep(LATENCY * 20).await;
    let started = Instant::now();
    client.exists(PATH).await.unwrap();
    let round_trip = started.elapsed();
    let started = Instant::now();
    acquire().await.unwrap().release().await.unwrap();
    started.elapsed().as_nanos().div_ceil(round_trip.as_nanos())
}

/// Curator needs three round trips for a mutex, and six for a semaphore.
#[tokio::test(start_paused = true)]
async fn uncontended_lock_takes_two_round_trips_and_last_lease_three() {
    let proxy = TestServer::simulated(Duration::from_secs(1)).proxy();
    proxy.latency(LATENCY);
    let client = proxy.client(SESSION_TIMEOUT).await;
    let mutex = InterProcessMutex::new(&client, PATH).unwrap();
    let trips = round_trips(&client, async || mutex.acquire().await).await;
    assert_eq!(trips, 2);
    for (leases, expected) in [(2, 2), (1, 3)] {
        let semaphore = InterProcessSemaphoreV2::new(&client, PATH, leases).unwrap();
        let trips = round_trips(&client, async || semaphore.acquire().await).await;
        assert_eq!(trips, expected);
    }
}

/// The second acquire returns before it has set a watch on its node.
#[tokio::test(start_paused = true)]
async fn lock_is_lost_if_its_node_is_deleted_before_it_is_watched() {
    let (server, proxy, client) = simulate(Duration::from_secs(1), SESSION_TIMEOUT).await;
    let other = server.proxy().client(SESSION_TIMEOUT).await;
    let mutex = InterProcessMutex::new(&client, PATH).unwrap();
    mutex.acquire().await.unwrap().release().await.unwrap();
    proxy.stall_at_request(&[OpCode::GET_DATA]);
    let guard = mutex.acquire().await.unwrap();
    other.delete(guard.path()).await.unwrap();
    proxy.heal();
    assert_eq!(guard.lost().await, LossReason::NodeDeleted);
}
