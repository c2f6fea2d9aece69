//! The share of its capacity that a lock or a counter delivers when it gets too many calls.
//!
//! A mix of callers belongs in the `callers` target instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tests::recipe::{LockKind, LockRecipe};
use tests::recipe_support::locks::{LOCK_PATH, new_mutex, simulated_server};
use tests::recipe_support::ok;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use zk_client::{Client, Outcome};
use zk_recipes::atomic::DistributedAtomicLong;

use super::simulated_handoff::{ROUND_TRIP, connect};

/// How many times its capacity a lock is asked for.
const EXCESS: u32 = 3;

/// How a call limits its time.
#[derive(Clone, Copy, Debug)]
enum Limit {
    /// With `tokio::time::timeout` around both the wait and the work.
    Outer,
    /// With `acquire_timeout`.
    Wait,
}

#[derive(Clone, Copy, Debug)]
struct Load {
    kind: LockKind,
    clients: usize,
    limit: Limit,
    timeout: Duration,
    hold: Duration,
    /// The time from a release to the next grant, at full capacity.
    handoff: Duration,
    /// Whether each call makes an instance of its own.
    has_new_instances: bool,
}

impl Load {
    fn new(kind: LockKind, clients: usize, limit: Limit) -> Self {
        Self {
            kind,
            clients,
            limit,
            timeout: Duration::from_secs(1),
            hold: Duration::from_millis(20),
            handoff: ROUND_TRIP,
            has_new_instances: false,
        }
    }

    /// Returns the time between grants at full capacity.
    fn period(self) -> Duration {
        self.hold + self.handoff
    }

    /// Returns the percentage of the capacity that succeeds, once a backlog has built up.
    async fn percent_served(self) -> u32 {
        let mut rng = fastrand::Rng::with_seed(testkit::seed());
        let server = simulated_server();
        let mut clients = Vec::new();
        for _ in 0..self.clients {
            let (client, _) = connect(&server).await;
            clients.push((self.kind.on(&client, LOCK_PATH), client));
        }
        let start = Instant::now() + 2 * self.timeout;
        let window = 2 * self.timeout;
        let served = Arc::new(AtomicU32::new(0));
        let mut calls = JoinSet::new();
        let mut arrival = Instant::now();
        while arrival < start + window {
            arrival += (self.period() / EXCESS).mul_f64(2.0 * rng.f64());
            sleep_until(arrival).await;
            let lock = self.instance(&clients[rng.usize(..clients.len())]);
            let served = Arc::clone(&served);
            calls.spawn(async move {
                if self.call(&*lock).await && Instant::now() >= start {
                    served.fetch_add(1, Ordering::Relaxed);
                }
            });
            while let Some(call) = calls.try_join_next() {
                call.unwrap();
            }
        }
        let busy = self.period() * served.load(Ordering::Relaxed);
        u32::try_from(100 * busy.as_micros() / window.as_micros()).unwrap()
    }

    fn instance(self, (lock, client): &(Arc<dyn LockRecipe>, Client)) -> Arc<dyn LockRecipe> {
        if self.has_new_instances {
            self.kind.on(client, LOCK_PATH)
        } else {
            Arc::clone(lock)
        }
    }

    /// Returns whether the call has finished its work.
    async fn call(self, lock: &dyn LockRecipe) -> bool {
        let work = async || {
            if !self.hold.is_zero() {
                sleep(self.hold).await;
            }
        };
        let guard = match self.limit {
            Limit::Outer => {
                let call = timeout(self.timeout, async {
                    let guard = lock.acquire().await.unwrap();
                    guard.run(work()).await.unwrap();
                    guard
                });
                call.await.ok()
            }
            Limit::Wait => {
                let guard = lock.acquire_timeout(self.timeout).await.unwrap();
                if guard.is_some() {
                    work().await;
                }
                guard
            }
        };
        let Some(guard) = guard else {
            return false;
        };
        guard.release().await.unwrap();
        true
    }
}

async fn assert_full_rate(load: Load) {
    let percent = load.percent_served().await;
    assert!(percent >= 95, "{percent}% for {load:?}");
}

#[tokio::test(start_paused = true)]
async fn write_lock_keeps_its_rate_under_an_outer_timeout() {
    // Between clients, its waiter lists the queue again.
    for (clients, handoff) in [(1, ROUND_TRIP), (8, 2 * ROUND_TRIP)] {
        let load = Load::new(LockKind::WriteLock, clients, Limit::Outer);
        assert_full_rate(Load { handoff, ..load }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn mutex_keeps_its_rate_with_a_new_instance_and_no_work_in_each_call() {
    for clients in [1, 8] {
        let load = Load {
            timeout: Duration::from_millis(200),
            hold: Duration::ZERO,
            has_new_instances: true,
            ..Load::new(LockKind::Mutex, clients, Limit::Wait)
        };
        assert_full_rate(load).await;
    }
}

#[tokio::test(start_paused = true)]
async fn clients_get_equal_shares_whatever_their_number_of_tasks() {
    for tasks in [[16, 17], [2, 100]] {
        let server = simulated_server();
        let grants = tasks.map(|_| Arc::new(AtomicU32::new(0)));
        let mut loops = JoinSet::<()>::new();
        for (tasks, grants) in tasks.into_iter().zip(&grants) {
            let (client, _) = connect(&server).await;
            for _ in 0..tasks {
                let mutex = new_mutex(&client);
                let grants = Arc::clone(grants);
                loops.spawn(async move {
                    loop {
                        mutex.with_lock(|_| sleep(ROUND_TRIP)).await.unwrap();
                        grants.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
        }
        sleep(Duration::from_secs(1)).await;
        let [first, second] = grants.map(|grants| grants.load(Ordering::Relaxed));
        assert!(
            first > 100 && first.abs_diff(second) <= 2,
            "{first}:{second}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn counter_keeps_its_rate_and_knows_its_outcomes_at_twice_its_capacity() {
    const CALLS: u32 = 1_000;
    const TIMEOUT: Duration = Duration::from_millis(200);
    /// An add takes a read and a write.
    const CAPACITY: usize = CALLS as usize / 2;
    let mut rng = fastrand::Rng::with_seed(testkit::seed());
    let (client, _proxy) = connect(&simulated_server()).await;
    let counter = DistributedAtomicLong::new(&client, "/count").unwrap();
    ok(counter.add(0)).await;
    let mut calls = JoinSet::new();
    let mut arrival = Instant::now();
    for _ in 0..CALLS {
        arrival += ROUND_TRIP.mul_f64(2.0 * rng.f64());
        sleep_until(arrival).await;
        let counter = counter.clone();
        calls.spawn(async move { counter.add(1).timeout(TIMEOUT).await });
    }
    let results = calls.join_all().await;
    let done = results.iter().filter(|result| result.is_ok()).count();
    let errors = results.iter().filter_map(|result| result.as_ref().err());
    let unknown = errors.filter(|error| error.outcome() == Outcome::Unknown);
    let unknown = unknown.count();
    assert!(
        done >= CAPACITY && unknown < 10,
        "{done} done, {unknown} unknown"
    );
    let stored = usize::try_from(ok(counter.get()).await).unwrap();
    assert!((done..=done + unknown).contains(&stored), "{stored}");
}
