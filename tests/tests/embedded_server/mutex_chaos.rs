//! Every recipe with a queue, and everything at once: all ways to acquire and to release, futures dropped anywhere, and all network
//! faults, for an hour of simulated time for each seed. Nobody works beside those whom the recipe excludes, tokens grow, nothing
//! hangs, and nothing is left behind.

use std::any::Any;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::proxy::Proxy;
use testkit::scaled;
use testkit::wait::eventually;
use tests::backend::Connect as _;
use tests::recipe::{TimedRecipe, node_count};
use tests::simulated::SimulatedServer;
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::Client;
use zk_recipes::{
    Error, ErrorKind, Guard, InterProcessMultiLock, InterProcessMutex, InterProcessReadWriteLock,
    InterProcessSemaphoreMutex, InterProcessSemaphoreV2, Owner, ReadLock, Revoker,
};

pub(super) const PATH: &str = "/locks/a";
pub(super) const TIMEOUT: Duration = Duration::from_secs(9);
/// No step takes longer: the others' turns and outages before it.
pub(super) const STEP: Duration = Duration::from_secs(900);

/// Readers need one of these each, a writer all.
const READERS: u32 = 1_000;

/// Who is at work, and what was seen.
#[derive(Debug)]
pub(super) struct Log {
    /// How much there is to hold, and how much of it is held by those at work.
    room: u32,
    taken: u32,
    /// The token of the newest holder who had it all.
    highest: u64,
    shifts: usize,
    together: usize,
    pub(super) stopped: usize,
}

impl Log {
    pub(super) fn new(room: u32) -> Self {
        Self {
            room,
            taken: 0,
            highest: 0,
            shifts: 0,
            together: 0,
            stopped: 0,
        }
    }
}

/// Somebody at work: gone with its work, however that ends.
pub(super) struct AtWork(u32, Arc<Mutex<Log>>);

impl AtWork {
    pub(super) fn begin(token: u64, share: u32, log: &Arc<Mutex<Log>>, seed: u64) -> Self {
        let mut now = log.lock().unwrap();
        assert!(
            now.taken + share <= now.room,
            "{token} begins with {share} beside {now:?}; seed {seed}"
        );
        assert!(
            token >= now.highest,
            "{token} after {}; seed {seed}",
            now.highest
        );
        now.together += usize::from(now.taken > 0);
        now.taken += share;
        now.shifts += 1;
        if share == now.room {
            now.highest = token;
        }
        Self(share, Arc::clone(log))
    }
}

impl Drop for AtWork {
    fn drop(&mut self) {
        let log = self.1.lock();
        log.unwrap_or_else(PoisonError::into_inner).taken -= self.0;
    }
}

/// Returns the simulated duration of a run: an hour in CI, and a tenth of that otherwise.
pub(super) fn run_time() -> Duration {
    Duration::from_secs(scaled(360, 3_600))
}

pub(super) fn ms(random: &mut fastrand::Rng, most: u64) -> Duration {
    Duration::from_millis(random.u64(..most))
}

pub(super) async fn weather(wire: Proxy, mut random: fastrand::Rng) {
    loop {
        tokio::time::sleep(ms(&mut random, 30_000)).await;
        match random.u8(..6) {
            0 => wire.disconnect_all(),
            3 => {
                // Longer than a session lives.
                wire.latency(ms(&mut random, 12_000));
                tokio::time::sleep(ms(&mut random, 30_000)).await;
                wire.latency(Duration::from_millis(1));
            }
            1 => wire.latency(ms(&mut random, 400)),
            2 => {
                wire.emulate_read_only(true);
                wire.disconnect_all();
                tokio::time::sleep(ms(&mut random, 20_000)).await;
                wire.emulate_read_only(false);
                wire.disconnect_all();
            }
            _ => {
                wire.blackhole(true);
                tokio::time::sleep(ms(&mut random, 25_000)).await;
                wire.blackhole(false);
            }
        }
    }
}

/// Asks somebody to let go, who does not; whoever waits behind him hears of the change.
async fn ask_to_let_go<R: TimedRecipe>(client: Client, mut random: fastrand::Rng) {
    loop {
        tokio::time::sleep(ms(&mut random, 10_000)).await;
        for parent in R::parents(PATH) {
            let Ok(children) = client.get_children(&parent).await else {
                continue;
            };
            if let Some(child) = random.choice(children.names) {
                let asked = Revoker::attempt_revoke(&client, format!("{parent}/{child}"));
                asked.await.unwrap();
            }
        }
    }
}

/// Acquires in one way or another, and says how much of the [room](Log::room) that is.
async fn acquired<R: TimedRecipe>(
    recipe: &R,
    share: u32,
    random: &mut fastrand::Rng,
) -> Result<Option<(Guard, u32)>, Error> {
    let any: &dyn Any = recipe;
    let guard = match random.u8(..6) {
        0 => recipe.try_acquire().await?,
        1 => recipe.acquire_timeout(ms(random, 10_000)).await?,
        2 => recipe.acquire_timeout(Duration::ZERO).await?,
        3 => {
            let polls = random.usize(1..12);
            drop_after(recipe.acquire(), polls).await.transpose()?
        }
        // What only some can do.
        4 => {
            if let Some(mutex) = any.downcast_ref::<InterProcessMutex>() {
                Some(mutex.acquire_as(&Owner::new()).await?)
            } else if let Some(semaphore) = any.downcast_ref::<InterProcessSemaphoreV2>() {
                let leases = random.u32(1..=3);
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

struct Contender<R> {
    recipe: R,
    /// How much of the [room](Log::room) it takes.
    share: u32,
    log: Arc<Mutex<Log>>,
    random: fastrand::Rng,
    seed: u64,
}

impl<R: TimedRecipe> Contender<R> {
    async fn run(mut self) {
        let (started, seed) = (Instant::now(), self.seed);
        while started.elapsed() < run_time() {
            let done = tokio::time::timeout(STEP, self.step()).await;
            match done.unwrap_or_else(|_| panic!("{}: a step hangs; seed {seed}", R::NAME)) {
                Ok(()) => {}
                // An immediate attempt ends with its session, or with the search for a server.
                Err(error)
                    if error
                        .client_error()
                        .is_some_and(|error| error.is_transient()) => {}
                Err(error) => assert!(error.is_lost(), "{}: {error}; seed {seed}", R::NAME),
            }
            tokio::time::sleep(ms(&mut self.random, 2_000)).await;
        }
    }

    async fn step(&mut self) -> Result<(), Error> {
        let acquired = acquired(&self.recipe, self.share, &mut self.random).await?;
        let Some((mut guard, mut share)) = acquired else {
            return Ok(());
        };
        loop {
            let token = guard.fencing_token().get();
            let time = ms(&mut self.random, 25_000);
            let work = guard.run(async {
                let _at_work = AtWork::begin(token, share, &self.log, self.seed);
                tokio::time::sleep(time).await;
            });
            match work.await {
                Ok(()) => {
                    let any: &dyn Any = &self.recipe;
                    match any.downcast_ref::<InterProcessReadWriteLock>() {
                        // Goes on as a reader.
                        Some(lock) if share == READERS && self.random.bool() => {
                            guard = lock.downgrade(guard).await?;
                            share = 1;
                        }
                        _ => break,
                    }
                }
                Err(error) if matches!(error.kind(), ErrorKind::MayHaveExpired) => {
                    self.log.lock().unwrap().stopped += 1;
                    // Go on under this guard, if it is still good, or leave it.
                    if self.random.bool() {
                        return Ok(());
                    }
                    guard.wait_resolved().await?;
                }
                Err(error) => return Err(error),
            }
        }
        if self.random.bool() {
            guard.release().await?;
        }
        Ok(())
    }
}

/// The hour, for contenders of one kind; with `Peer`, every second one is of that.
async fn an_hour_of<R: TimedRecipe, Other: TimedRecipe>(
    room: u32,
    share: u32,
    share_of_other: u32,
) {
    let seed = testkit::seed();
    let server = SimulatedServer::start(Duration::from_millis(100));
    let log = Arc::new(Mutex::new(Log::new(room)));
    let (mut weathers, mut contenders) = (Vec::new(), JoinSet::new());
    let mut wires = Vec::new();
    let tasks = || {
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks()
    };
    let before = tasks();
    for number in 0..4 {
        let wire = server.proxy();
        // What arrives takes time, as everywhere.
        wire.latency(Duration::from_millis(1));
        let client = wire.builder(TIMEOUT).allow_read_only(true).connect();
        let client = client.await.unwrap();
        let random = |salt| fastrand::Rng::with_seed(seed ^ (number << 8) ^ salt);
        // Half of them share a session with another one.
        for salt in 2..=2 + number % 2 {
            let (log, random) = (Arc::clone(&log), random(salt));
            if salt == 2 {
                let recipe = R::on(&client, PATH);
                let contender = Contender {
                    recipe,
                    share,
                    log,
                    random,
                    seed,
                };
                contenders.spawn(contender.run());
            } else {
                let (recipe, share) = (Other::on(&client, PATH), share_of_other);
                let contender = Contender {
                    recipe,
                    share,
                    log,
                    random,
                    seed,
                };
                contenders.spawn(contender.run());
            }
        }
        weathers.push(tokio::spawn(weather(wire.clone(), random(1))));
        wires.push(wire);
    }
    let asks = server.proxy().client(TIMEOUT).await;
    let asks = tokio::spawn(ask_to_let_go::<R>(asks, fastrand::Rng::with_seed(seed)));
    while let Some(done) = contenders.join_next().await {
        done.unwrap();
    }
    assert!(!asks.is_finished());
    asks.abort();
    for (wire, weather) in wires.iter().zip(weathers) {
        weather.abort();
        wire.heal();
        wire.disconnect_all();
    }
    {
        let log = log.lock().unwrap();
        println!("{log:?}");
        assert!(
            log.shifts > scaled(10, 100) && log.stopped >= scaled(0, 1),
            "{log:?}; seed {seed}"
        );
        assert_eq!(log.together > 0, room > 1, "{log:?}; seed {seed}");
    }
    let watcher = server.proxy().client(TIMEOUT).await;
    eventually("nothing is left", STEP, async || {
        let nodes = node_count::<R>(&watcher, PATH).await;
        (nodes == 0 && server.watches() == 0).then_some(())
    })
    .await;
    drop(watcher);
    eventually("no task is left", STEP, async || {
        (tasks() == before).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_mutexes() {
    an_hour_of::<InterProcessMutex, InterProcessMutex>(1, 1, 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_readers_and_writers() {
    an_hour_of::<ReadLock, InterProcessReadWriteLock>(READERS, 1, READERS).await;
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_semaphores() {
    an_hour_of::<InterProcessSemaphoreV2, InterProcessSemaphoreV2>(3, 1, 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_semaphore_mutexes() {
    an_hour_of::<InterProcessSemaphoreMutex, InterProcessSemaphoreMutex>(1, 1, 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_multi_locks() {
    an_hour_of::<InterProcessMultiLock, InterProcessMultiLock>(1, 1, 1).await;
}
