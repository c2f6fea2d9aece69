//! The rate and the fairness of a semaphore whose calls may skip its internal mutex.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use testkit::proxy::Direction;
use tests::recipe_support::locks::{create_contender, simulated_server, spawn_acquire};
use tests::recipe_support::{assert_times_out, child_names, ok};
use tests::server::TestServer;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, OpCode};
use zk_recipes::inspect::Contenders;
use zk_recipes::locks::InterProcessSemaphoreV2;
use zk_recipes::shared::SharedCount;
use zk_recipes::{Error, Guard};

use super::simulated_handoff::{ROUND_TRIP, SETTLE, connect};

const PATH: &str = "/semaphore";
const LEASES: &str = "/semaphore/leases";
const SECOND: Duration = Duration::from_secs(1);

fn semaphore(client: &Client, leases: u32) -> InterProcessSemaphoreV2 {
    InterProcessSemaphoreV2::new(client, PATH, leases).unwrap()
}

async fn connect_all(server: &TestServer, count: usize, round_trip: Duration) -> Vec<Client> {
    let mut clients = Vec::new();
    for _ in 0..count {
        let (client, proxy) = connect(server).await;
        proxy.latency(round_trip / 2);
        clients.push(client);
    }
    clients
}

/// Returns the guards of the calls that succeeded. The others must have timed out.
fn granted(results: Vec<Result<Guard, Error>>) -> Vec<Guard> {
    let results = results.into_iter();
    let guards = results.filter_map(|result| match result {
        Err(error) if error.is_timed_out() => None,
        result => Some(result.unwrap()),
    });
    guards.collect()
}

/// Counts the leases that are in use, and fails if there are too many.
#[derive(Clone)]
struct Resource {
    slots: Arc<Semaphore>,
    uses: Arc<AtomicU32>,
}

impl Resource {
    fn new(leases: u32) -> Self {
        Self {
            slots: Arc::new(Semaphore::new(leases as usize)),
            uses: Arc::default(),
        }
    }

    async fn use_for(&self, leases: u32, hold: Duration) {
        let slots = self.slots.try_acquire_many(leases);
        assert!(slots.is_ok(), "too many leases; seed {}", testkit::seed());
        self.uses.fetch_add(1, Ordering::Relaxed);
        sleep(hold).await;
    }
}

/// Tasks that each take one lease after another.
#[derive(Clone, Copy, Debug)]
struct Load {
    leases: u32,
    clients: usize,
    tasks_per_client: usize,
    round_trip: Duration,
    hold: Duration,
    /// Whether each call makes an instance of its own.
    has_new_instances: bool,
}

const FLEET: Load = Load {
    leases: 50,
    clients: 10,
    tasks_per_client: 4,
    round_trip: ROUND_TRIP,
    hold: Duration::from_millis(20),
    has_new_instances: false,
};

impl Load {
    async fn start(self, server: &TestServer, resource: &Resource) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for client in connect_all(server, self.clients, self.round_trip).await {
            let shared = (!self.has_new_instances).then(|| semaphore(&client, self.leases));
            for _ in 0..self.tasks_per_client {
                let (client, shared, resource) = (client.clone(), shared.clone(), resource.clone());
                tasks.spawn(async move {
                    loop {
                        let new = || semaphore(&client, self.leases);
                        let _lease = shared.clone().unwrap_or_else(new).acquire().await.unwrap();
                        resource.use_for(1, self.hold).await;
                    }
                });
            }
        }
        tasks
    }

    async fn assert_leases_per_second(self, at_least: u32) {
        let (server, resource) = (simulated_server(), Resource::new(self.leases));
        let mut tasks = self.start(&server, &resource).await;
        sleep(SECOND / 2).await;
        resource.uses.store(0, Ordering::Relaxed);
        sleep(SECOND).await;
        assert!(tasks.try_join_next().is_none());
        let rate = resource.uses.load(Ordering::Relaxed);
        println!("{rate} for {self:?}");
        assert!(rate >= at_least, "{rate} for {self:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn fleet_takes_free_leases_concurrently() {
    FLEET.assert_leases_per_second(1_600).await;
    let round_trip = Duration::from_millis(10);
    let distant = Load {
        round_trip,
        ..FLEET
    };
    distant.assert_leases_per_second(950).await;
}

#[tokio::test(start_paused = true)]
async fn fleet_with_more_calls_than_leases_keeps_most_of_them_busy() {
    let crowded = Load {
        tasks_per_client: 20,
        ..FLEET
    };
    crowded.assert_leases_per_second(1_600).await;
    let hold = Duration::from_millis(100);
    Load { hold, ..crowded }.assert_leases_per_second(440).await;
}

#[tokio::test(start_paused = true)]
async fn one_client_gets_a_lease_in_each_round_trip_also_with_new_instances() {
    for has_new_instances in [false, true] {
        let load = Load {
            clients: 1,
            tasks_per_client: 40,
            has_new_instances,
            ..FLEET
        };
        load.assert_leases_per_second(495).await;
    }
}

#[tokio::test(start_paused = true)]
async fn overloaded_timed_calls_return_on_time() {
    let (server, resource) = (simulated_server(), Resource::new(FLEET.leases));
    let clients = connect_all(&server, FLEET.clients, ROUND_TRIP).await;
    let mut calls = JoinSet::new();
    // This is twice the capacity.
    for client in clients.iter().cycle().take(3_000) {
        let (semaphore, resource) = (semaphore(client, FLEET.leases), resource.clone());
        calls.spawn(async move {
            let started = Instant::now();
            let result = semaphore.acquire_timeout(SECOND).await;
            let waited = started.elapsed();
            for _lease in granted(vec![result]) {
                resource.use_for(1, Duration::from_millis(100)).await;
            }
            waited
        });
        sleep(Duration::from_millis(1)).await;
    }
    let longest = calls.join_all().await.into_iter().max().unwrap();
    println!("{longest:?}");
    assert!((SECOND..SECOND + SETTLE).contains(&longest), "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn stalled_holder_of_internal_mutex_does_not_keep_calls_from_free_leases() {
    let server = simulated_server();
    let clients = connect_all(&server, 10, ROUND_TRIP).await;
    create_contender(&clients[0], &format!("{PATH}/locks/lock-")).await;
    let semaphores: Vec<_> = clients.iter().map(|client| semaphore(client, 12)).collect();
    let started = Instant::now();
    let tries = semaphores.iter().map(|it| it.try_acquire().into_future());
    let mut leases = granted(join_all(tries).await);
    assert_eq!(leases.len(), 10);
    leases.push(ok(semaphores[0].acquire()).await);
    assert!(started.elapsed() < SETTLE);

    // The last lease is left to the waiter, until a call runs out of time.
    let started = Instant::now();
    leases.push(ok(semaphores[0].acquire_timeout(SECOND)).await);
    assert!((SECOND..SECOND + SETTLE).contains(&started.elapsed()));
    assert_times_out(semaphores[1].try_acquire()).await;
}

#[tokio::test(start_paused = true)]
async fn simultaneous_tries_take_exactly_the_free_leases() {
    for (wanted, successes) in [(1, 10), (2, 10), (5, 4)] {
        for count in [1, 10] {
            let clients = connect_all(&simulated_server(), count, ROUND_TRIP).await;
            let tries = clients.iter().cycle().take(10).map(async |client| {
                let semaphore = semaphore(client, 20);
                semaphore.acquire_many_timeout(wanted, Duration::ZERO).await
            });
            let guards = granted(join_all(tries).await);
            assert_eq!(guards.len(), successes, "{count} clients want {wanted}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn last_attempt_for_several_leases_waits_a_second_for_internal_mutex() {
    let (client, _proxy) = connect(&simulated_server()).await;
    create_contender(&client, &format!("{PATH}/locks/lock-")).await;
    let semaphore = semaphore(&client, 20);
    let started = Instant::now();
    let tries = (0..10).map(|_| semaphore.acquire_many_timeout(2, Duration::ZERO));
    assert!(granted(join_all(tries).await).is_empty());
    assert!((SECOND..SECOND + SETTLE).contains(&started.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn last_attempts_of_a_client_create_no_more_nodes_than_the_limit() {
    let (client, proxy) = connect(&simulated_server()).await;
    ok(client.create(LEASES, "").with_parents()).await;
    // The second burst shows that the attempts of the first no longer count.
    for _ in 0..2 {
        proxy.clear_requests();
        let tries = (0..200).map(async |_| semaphore(&client, 5).try_acquire().await);
        assert_eq!(granted(join_all(tries).await).len(), 5);
        // One more is for the first call in line.
        assert!(proxy.request_count(OpCode::CREATE2) <= 6);
    }
}

/// Each attempt lists all the leases, so a large limit is not enough of a bound.
#[tokio::test(start_paused = true)]
async fn burst_of_last_attempts_is_spread_over_round_trips_for_at_most_a_second() {
    const CALLS: u32 = 200;
    for (round_trip, successes) in [(ROUND_TRIP, 200), (SECOND * 3 / 5, 1 + 2 * 64)] {
        let (client, proxy) = connect(&simulated_server()).await;
        let semaphore = semaphore(&client, CALLS);
        ok(ok(semaphore.acquire()).await.release()).await;
        proxy.latency(round_trip / 2);
        let tries = (0..CALLS).map(|_| semaphore.acquire_timeout(Duration::ZERO));
        assert_eq!(granted(join_all(tries).await).len(), successes);
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_loses_a_race_keeps_its_place_in_line() {
    let server = simulated_server();
    let ((client, _), (other, _)) = (connect(&server).await, connect(&server).await);
    let ours = semaphore(&client, 2);
    // This leaves a listing with a spare lease behind.
    ok(ok(ours.acquire()).await.release()).await;
    let theirs = semaphore(&other, 2);
    let (one, _two) = (ok(theirs.acquire()).await, ok(theirs.acquire()).await);
    let (first, second) = (spawn_acquire(&ours), spawn_acquire(&ours));
    sleep(SETTLE).await;
    assert_eq!(child_names(&other, LEASES).await.len(), 3);
    drop(one);
    sleep(SETTLE).await;
    assert!(first.is_finished() && !second.is_finished());
}

#[tokio::test(start_paused = true)]
async fn waiters_do_not_starve_beside_holders_that_retake_their_leases() {
    for (leases, clients) in [(1, 1), (3, 3), (3, 10), (20, 10)] {
        let (server, resource) = (simulated_server(), Resource::new(leases));
        let load = Load {
            leases,
            clients,
            ..FLEET
        };
        let mut tasks = load.start(&server, &resource).await;
        // The waiter is slower than its rivals.
        let waiter = connect_all(&server, 1, 5 * ROUND_TRIP).await.remove(0);
        for wanted in [1, leases, 1, leases] {
            sleep(SETTLE).await;
            let semaphore = semaphore(&waiter, leases);
            let guard = timeout(SECOND, semaphore.acquire_many(wanted)).await;
            assert!(matches!(guard, Ok(Ok(_))), "{wanted} for {load:?}");
            resource.use_for(wanted, ROUND_TRIP).await;
        }
        assert!(tasks.try_join_next().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_do_not_starve_beside_a_stream_of_tries() {
    const LIMIT: u32 = 3;
    let mut rng = fastrand::Rng::with_seed(testkit::seed());
    let (server, resource) = (simulated_server(), Resource::new(LIMIT));
    let mut tasks = JoinSet::<()>::new();
    for client in connect_all(&server, 20, ROUND_TRIP).await {
        let (semaphore, resource, mut rng) =
            (semaphore(&client, LIMIT), resource.clone(), rng.fork());
        tasks.spawn(async move {
            loop {
                for _lease in granted(vec![semaphore.try_acquire().await]) {
                    resource.use_for(1, ROUND_TRIP).await;
                }
                sleep(ROUND_TRIP.mul_f64(rng.f64())).await;
            }
        });
    }
    let waiter = connect_all(&server, 1, 5 * ROUND_TRIP).await.remove(0);
    let semaphore = semaphore(&waiter, LIMIT);
    for wanted in [1, LIMIT].repeat(5) {
        sleep(10 * ROUND_TRIP).await;
        let guard = timeout(SECOND, semaphore.acquire_many(wanted)).await;
        assert!(matches!(guard, Ok(Ok(_))), "seed {}", testkit::seed());
        resource.use_for(wanted, ROUND_TRIP).await;
    }
    assert!(tasks.try_join_next().is_none());
}

/// The waiter's node is the oldest, but newer ones hold the leases of an earlier, higher limit.
#[tokio::test(start_paused = true)]
async fn waiter_counts_newer_holders_against_a_lowered_limit() {
    let server = simulated_server();
    let ((client, proxy), (other, _)) = (connect(&server).await, connect(&server).await);
    let limit = SharedCount::new(&other, "/limit", 0).unwrap();
    let ours = SharedCount::new(&client, "/limit", 0).unwrap();
    let waiter = spawn_acquire(&InterProcessSemaphoreV2::new(&client, PATH, &ours).unwrap());
    sleep(SETTLE).await;
    proxy.stall(Direction::ToClient, true);
    ok(limit.set(5)).await;
    let theirs = InterProcessSemaphoreV2::new(&other, PATH, &limit).unwrap();
    let (one, _two) = (ok(theirs.acquire()).await, ok(theirs.acquire()).await);
    ok(limit.set(2)).await;
    proxy.stall(Direction::ToClient, false);
    sleep(SETTLE).await;
    assert!(!waiter.is_finished());
    drop(one);
    assert!(ok(waiter).await.unwrap().is_held());
}

/// A node beyond the limit may belong to a call that has lost a race, and is about to delete it.
#[tokio::test(start_paused = true)]
async fn waiter_is_listed_once_beside_a_surplus_node() {
    let server = simulated_server();
    let ((client, _), (other, _)) = (connect(&server).await, connect(&server).await);
    let semaphore = semaphore(&client, 1);
    let _lease = ok(semaphore.acquire()).await;
    let surplus = create_contender(&client, &format!("{LEASES}/lease-")).await;
    let waiter = create_contender(&other, &format!("{PATH}/locks/lock-")).await;
    let participants = ok(semaphore.participants()).await;
    assert_eq!(participants.last().unwrap().path, waiter);

    // The waiter's lease node need not be the newest.
    ok(client.delete(surplus)).await;
    let pending = create_contender(&other, &format!("{LEASES}/lease-")).await;
    create_contender(&client, &format!("{LEASES}/lease-")).await;
    let (_, participants) = ok(Contenders::read(&client, PATH))
        .await
        .by_recipe
        .remove(0);
    let waiters = participants.into_iter().filter(|one| !one.is_holder());
    assert_eq!(Vec::from_iter(waiters.map(|one| one.path)), [pending]);
}
