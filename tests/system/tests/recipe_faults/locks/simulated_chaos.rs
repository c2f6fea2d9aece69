//! Chaos tests for the lock recipes.
//!
//! Each seed runs for up to an hour of simulated time. Contenders use all of the acquire and
//! release methods, futures are canceled at arbitrary points, and network faults are injected.
//! Mutual exclusion must hold, fencing tokens must increase, no operation may hang, and no nodes,
//! watches or tasks may leak.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::proxy::Proxy;
use testkit::scaled;
use testkit::sync::Mutex;
use testkit::wait::eventually;
use tests::recipe::LockKind::{self, MultiLock, ReadLock, Semaphore, SemaphoreMutex, WriteLock};
use tests::recipe::LockRecipe;
use tests::recipe_support::locks::{alive_tasks, simulated_server};
use tests::server::Connect as _;
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::Client;
use zk_recipes::error::ErrorKind;
use zk_recipes::locks::{InterProcessReadWriteLock, InterProcessSemaphoreV2, Revoker};
use zk_recipes::{Error, Guard};

pub(crate) const PATH: &str = "/locks/a";
pub(crate) const TIMEOUT: Duration = Duration::from_secs(9);
/// The timeout for a single lock operation. It is long enough to allow for contention and outages.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(900);

/// The number of permits used to model a read-write lock as a semaphore. A reader takes one permit
/// and a writer takes all of them.
const RW_PERMITS: u32 = 1_000;

/// Models the lock as a pool of permits to detect conflicting holders, and collects statistics
/// about the run.
#[derive(Debug)]
pub(crate) struct History {
    /// The total number of permits.
    capacity: u32,
    in_use: u32,
    /// The fencing token of the latest exclusive holder.
    highest_token: u64,
    sections: usize,
    overlaps: usize,
    pub(crate) interrupted: usize,
}

impl History {
    pub(crate) fn new(capacity: u32) -> Self {
        Self {
            capacity,
            in_use: 0,
            highest_token: 0,
            sections: 0,
            overlaps: 0,
            interrupted: 0,
        }
    }
}

/// A guard that marks permits as in use in the [`History`]. The permits are returned when the guard
/// is dropped.
pub(crate) struct CriticalSection(u32, Arc<Mutex<History>>);

impl CriticalSection {
    pub(crate) fn enter(token: u64, share: u32, history: &Arc<Mutex<History>>, seed: u64) -> Self {
        let mut state = history.lock();
        assert!(
            state.in_use + share <= state.capacity,
            "the holder of token {token} took {share} permits, exceeding the capacity: {state:?}; \
             seed {seed}"
        );
        assert!(
            token >= state.highest_token,
            "work started with token {token} after newer token {} had been used; seed {seed}",
            state.highest_token
        );
        state.overlaps += usize::from(state.in_use > 0);
        state.in_use += share;
        state.sections += 1;
        if share == state.capacity {
            state.highest_token = token;
        }
        Self(share, Arc::clone(history))
    }
}

impl Drop for CriticalSection {
    fn drop(&mut self) {
        self.1.lock().in_use -= self.0;
    }
}

/// Returns the simulated duration of a run: an hour at full length, and a tenth of that otherwise.
pub(crate) fn run_time() -> Duration {
    Duration::from_secs(scaled(360, 3_600))
}

pub(crate) fn random_millis(rng: &mut fastrand::Rng, max_millis: u64) -> Duration {
    Duration::from_millis(rng.u64(..max_millis))
}

pub(crate) async fn network_faults(proxy: Proxy, mut rng: fastrand::Rng) {
    loop {
        tokio::time::sleep(random_millis(&mut rng, 30_000)).await;
        match rng.u8(..6) {
            0 => proxy.disconnect_all(),
            3 => {
                // The latency may exceed the session timeout.
                proxy.latency(random_millis(&mut rng, 12_000));
                tokio::time::sleep(random_millis(&mut rng, 30_000)).await;
                proxy.latency(Duration::from_millis(1));
            }
            1 => proxy.latency(random_millis(&mut rng, 400)),
            2 => {
                proxy.emulate_read_only(true);
                proxy.disconnect_all();
                tokio::time::sleep(random_millis(&mut rng, 20_000)).await;
                proxy.emulate_read_only(false);
                proxy.disconnect_all();
            }
            _ => {
                proxy.blackhole(true);
                tokio::time::sleep(random_millis(&mut rng, 25_000)).await;
                proxy.blackhole(false);
            }
        }
    }
}

/// Sends revocation requests to random contenders.
///
/// The contenders ignore these requests, but each request writes to a lock node and so triggers the
/// next waiter's watch.
async fn revoke_randomly(kind: LockKind, client: Client, mut rng: fastrand::Rng) {
    loop {
        tokio::time::sleep(random_millis(&mut rng, 10_000)).await;
        for parent in kind.parents(PATH) {
            let Ok(children) = client.get_children(&parent).await else {
                continue;
            };
            if let Some(child) = rng.choice(children.names) {
                let revoke = Revoker::attempt_revoke(&client, format!("{parent}/{child}"));
                revoke.await.unwrap();
            }
        }
    }
}

/// Acquires the lock using a randomly chosen method. Returns the guard and the number of permits
/// acquired.
async fn acquire_randomly(
    recipe: &dyn LockRecipe,
    share: u32,
    rng: &mut fastrand::Rng,
) -> Result<Option<(Guard, u32)>, Error> {
    let any: &dyn Any = recipe;
    let guard = match rng.u8(..6) {
        0 => recipe.try_acquire().await?,
        1 => recipe.acquire_timeout(random_millis(rng, 10_000)).await?,
        2 => recipe.acquire_timeout(Duration::ZERO).await?,
        3 => {
            let polls = rng.usize(1..12);
            drop_after(recipe.acquire(), polls).await.transpose()?
        }
        // Recipe-specific methods.
        4 => {
            if let Some(semaphore) = any.downcast_ref::<InterProcessSemaphoreV2>() {
                let leases = rng.u32(1..=3);
                let guard = semaphore.acquire_many(leases).await?;
                return Ok(Some((guard, leases)));
            } else {
                Some(recipe.acquire().await?)
            }
        }
        _ => Some(recipe.acquire().await?),
    };
    Ok(guard.map(|guard| (guard, share)))
}

struct Contender {
    recipe: Arc<dyn LockRecipe>,
    /// The number of permits that this contender takes while it holds the lock. The total number of
    /// permits is [`History::capacity`].
    share: u32,
    max_work_ms: u64,
    history: Arc<Mutex<History>>,
    rng: fastrand::Rng,
    seed: u64,
}

impl Contender {
    async fn run(mut self) {
        let (started, seed) = (Instant::now(), self.seed);
        while started.elapsed() < run_time() {
            let result = tokio::time::timeout(STEP_TIMEOUT, self.step()).await;
            match result.unwrap_or_else(|_| panic!("a step hung; seed {seed}")) {
                Ok(()) => {}
                // A non-blocking attempt fails if its session expires or no server is reachable.
                Err(error) if error.client_error().is_some() && error.is_transient() => {}
                Err(error) => assert!(error.is_lost(), "{error}; seed {seed}"),
            }
            tokio::time::sleep(random_millis(&mut self.rng, 2_000)).await;
        }
    }

    async fn step(&mut self) -> Result<(), Error> {
        let acquired = acquire_randomly(&*self.recipe, self.share, &mut self.rng).await?;
        let Some((mut guard, mut share)) = acquired else {
            return Ok(());
        };
        loop {
            let token = guard.fencing_token().get();
            let duration = random_millis(&mut self.rng, self.max_work_ms);
            let work = guard.run(async {
                let _section = CriticalSection::enter(token, share, &self.history, self.seed);
                tokio::time::sleep(duration).await;
            });
            match work.await {
                Ok(()) => {
                    let any: &dyn Any = &*self.recipe;
                    match any.downcast_ref::<InterProcessReadWriteLock>() {
                        // Continue as a reader.
                        Some(lock) if share == RW_PERMITS && self.rng.bool() => {
                            guard = lock.downgrade(guard).await?;
                            share = 1;
                        }
                        _ => break,
                    }
                }
                Err(error) if matches!(error.kind(), ErrorKind::MayHaveExpired) => {
                    self.history.lock().interrupted += 1;
                    // Either drop the guard, or resume the work if the lock turns out to still be
                    // held.
                    if self.rng.bool() {
                        return Ok(());
                    }
                    guard.verify().await?;
                }
                Err(error) => return Err(error),
            }
        }
        if self.rng.bool() {
            guard.release().await?;
        }
        Ok(())
    }
}

/// Runs the chaos workload with four contenders of `kind` and two of `other`. Each comes with the
/// number of permits that it takes.
async fn run_chaos(capacity: u32, each: (LockKind, u32), other: (LockKind, u32)) {
    run_chaos_with(1, capacity, each, other).await;
}

/// Like [`run_chaos`], with `others` contenders of `other` on each of two clients.
async fn run_chaos_with(
    others: u64,
    capacity: u32,
    (kind, share): (LockKind, u32),
    other: (LockKind, u32),
) {
    let seed = testkit::seed();
    let server = simulated_server();
    let history = Arc::new(Mutex::new(History::new(capacity)));
    let (mut fault_tasks, mut contenders) = (Vec::new(), JoinSet::new());
    let mut proxies = Vec::new();
    let before = alive_tasks();
    for index in 0..4 {
        let proxy = server.proxy();
        // Add a baseline latency, as on a real network.
        proxy.latency(Duration::from_millis(1));
        let client = proxy.builder(TIMEOUT).allow_read_only().connect();
        let client = client.await.unwrap();
        let rng = |salt| fastrand::Rng::with_seed(seed ^ (index << 8) ^ salt);
        // Every second client has several contenders that share its session.
        for salt in 2..=2 + index % 2 * others {
            let (kind, share) = if salt == 2 { (kind, share) } else { other };
            let contender = Contender {
                recipe: kind.on(&client, PATH),
                share,
                // A pass through a longer queue must not take longer.
                max_work_ms: 25_000 / others,
                history: Arc::clone(&history),
                rng: rng(salt),
                seed,
            };
            contenders.spawn(contender.run());
        }
        fault_tasks.push(tokio::spawn(network_faults(proxy.clone(), rng(1))));
        proxies.push(proxy);
    }
    let revoker = server.proxy().client(TIMEOUT).await;
    let rng = fastrand::Rng::with_seed(seed);
    let revoker_task = tokio::spawn(revoke_randomly(kind, revoker, rng));
    contenders.join_all().await;
    assert!(!revoker_task.is_finished());
    revoker_task.abort();
    for (proxy, fault_task) in proxies.iter().zip(fault_tasks) {
        fault_task.abort();
        proxy.heal();
        proxy.disconnect_all();
    }
    {
        let history = history.lock();
        println!("{history:?}");
        assert!(
            history.sections > scaled(10, 100) && history.interrupted >= scaled(0, 1),
            "{history:?}; seed {seed}"
        );
        assert_eq!(
            history.overlaps > 0,
            capacity > 1,
            "{history:?}; seed {seed}"
        );
    }
    let observer = server.proxy().client(TIMEOUT).await;
    eventually("nothing is left", STEP_TIMEOUT, async || {
        let nodes = kind.node_count(&observer, PATH).await;
        (nodes == 0 && server.watches() == 0).then_some(())
    })
    .await;
    drop(observer);
    eventually("all background tasks exit", STEP_TIMEOUT, async || {
        (alive_tasks() == before).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn mutex_preserves_mutual_exclusion_under_chaos() {
    run_chaos(1, (LockKind::Mutex, 1), (LockKind::Mutex, 1)).await;
}

#[tokio::test(start_paused = true)]
async fn read_write_lock_keeps_writers_exclusive_under_chaos() {
    run_chaos(RW_PERMITS, (ReadLock, 1), (WriteLock, RW_PERMITS)).await;
}

#[tokio::test(start_paused = true)]
async fn semaphore_respects_lease_limit_under_chaos() {
    run_chaos(3, (Semaphore, 1), (Semaphore, 1)).await;
}

#[tokio::test(start_paused = true)]
async fn semaphore_mutex_preserves_mutual_exclusion_under_chaos() {
    run_chaos(1, (SemaphoreMutex, 1), (SemaphoreMutex, 1)).await;
}

#[tokio::test(start_paused = true)]
async fn multi_lock_preserves_mutual_exclusion_under_chaos() {
    run_chaos(1, (MultiLock, 1), (MultiLock, 1)).await;
}

/// Two clients have more tasks than may queue on the server.
#[tokio::test(start_paused = true)]
async fn tasks_that_wait_in_memory_neither_overlap_nor_hang_under_chaos() {
    const TASKS: u64 = 30;
    run_chaos_with(TASKS, 1, (LockKind::Mutex, 1), (LockKind::Mutex, 1)).await;
}

#[tokio::test(start_paused = true)]
async fn semaphore_waiters_in_memory_respect_lease_limit_under_chaos() {
    const TASKS: u64 = 30;
    run_chaos_with(TASKS, 3, (Semaphore, 1), (Semaphore, 1)).await;
}
