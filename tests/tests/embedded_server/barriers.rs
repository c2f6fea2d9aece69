//! Barriers and everything at once: members come, give up, are dropped anywhere and lose their sessions, for an hour of simulated time.
//! Nobody goes on before all have come, nobody waits for ever, and nothing is left behind.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::scaled;
use testkit::wait::eventually;
use tests::backend::Connect as _;
use tests::simulated::SimulatedServer;
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::Client;
use zk_recipes::{CyclicBarrier, DistributedDoubleBarrier, Error, ErrorKind};

use super::mutex_chaos::run_time;

use super::mutex_chaos::{ms, weather};
use testkit::seed;

const PATH: &str = "/barriers/a";
const TIMEOUT: Duration = Duration::from_secs(9);
/// No step takes longer: all outages before it.
const STEP: Duration = Duration::from_secs(900);
const MEMBERS: u32 = 3;

/// What members of a cyclic barrier were told, by generation.
#[derive(Debug, Default)]
struct Log {
    /// The places whose members have begun to wait.
    begun: BTreeMap<u64, BTreeSet<usize>>,
    passed: BTreeSet<u64>,
    broken: BTreeSet<u64>,
    leaders: BTreeSet<u64>,
}

/// Takes part until the hour is over. An error that is no answer of the barrier ends the test.
async fn take_part(
    barrier: CyclicBarrier,
    log: Arc<Mutex<Log>>,
    mut random: fastrand::Rng,
    seed: u64,
) {
    let started = Instant::now();
    while started.elapsed() < run_time() {
        let Some(mut member) = drop_after(barrier.join(), random.usize(1..40)).await else {
            continue;
        };
        let member = member.as_mut().unwrap();
        while started.elapsed() < run_time() && random.u8(..20) > 0 {
            tokio::time::sleep(ms(&mut random, 3_000)).await;
            let generation = member.generation();
            let begun = |log: &mut Log| {
                let places = log.begun.entry(generation).or_default();
                places.insert(member.index());
            };
            begun(&mut log.lock().unwrap());
            let passed = match random.u8(..4) {
                0 => member.wait_timeout(ms(&mut random, 5_000)).await,
                1 => {
                    let polls = random.usize(1..12);
                    drop_after(member.wait(), polls).await.transpose()
                }
                _ => {
                    // The others may have ended their hour.
                    let waited = tokio::time::timeout(STEP, member.wait()).await;
                    assert!(
                        waited.is_ok() || started.elapsed() > run_time(),
                        "it hangs; seed {seed}"
                    );
                    waited.ok().transpose()
                }
            };
            let mut log = log.lock().unwrap();
            match passed {
                Ok(None) => {}
                Ok(Some(passed)) => {
                    assert_eq!(passed.generation, generation, "seed {seed}");
                    let all = log.begun[&generation].len() == MEMBERS as usize;
                    assert!(all, "{generation} is early; seed {seed}");
                    let first = !passed.is_leader || log.leaders.insert(generation);
                    assert!(first, "{generation} has two leaders; seed {seed}");
                    log.passed.insert(generation);
                }
                Err(error) if matches!(error.kind(), ErrorKind::BarrierBroken { .. }) => {
                    log.broken.insert(generation);
                }
                Err(error) => {
                    assert!(error.is_lost(), "{error}; seed {seed}");
                    break;
                }
            }
        }
    }
}

async fn an_hour_of_generations(break_on_loss: bool) {
    let seed = seed();
    let server = SimulatedServer::start(Duration::from_millis(100));
    let log = Arc::new(Mutex::new(Log::default()));
    let (mut weathers, mut members) = (Vec::new(), JoinSet::new());
    // One of them is a spare.
    for number in 0..=u64::from(MEMBERS) {
        let wire = server.proxy();
        wire.latency(Duration::from_millis(1));
        let client = wire.builder(TIMEOUT).allow_read_only(true).connect();
        let client = client.await.unwrap();
        let random = |salt| fastrand::Rng::with_seed(seed ^ (number << 8) ^ salt);
        let mut barrier = CyclicBarrier::builder(&client, PATH, MEMBERS);
        if break_on_loss {
            barrier = barrier.break_on_loss();
        }
        let barrier = barrier.build().unwrap();
        members.spawn(take_part(barrier, Arc::clone(&log), random(2), seed));
        weathers.push((wire.clone(), tokio::spawn(weather(wire, random(1)))));
    }
    // Whoever is alone at the end joins, or waits, in vain.
    let ended = tokio::time::timeout(run_time() + 2 * STEP, async {
        while let Some(done) = members.join_next().await {
            done.unwrap();
        }
    });
    ended
        .await
        .unwrap_or_else(|_| panic!("a member hangs; seed {seed}"));
    for (wire, weather) in weathers {
        weather.abort();
        wire.heal();
        wire.disconnect_all();
    }
    let log = std::mem::take(&mut *log.lock().unwrap());
    println!("{} passed, {} broken", log.passed.len(), log.broken.len());
    assert!(
        log.passed.len() > scaled(5, 50),
        "{}; seed {seed}",
        log.passed.len()
    );
    assert!(log.passed.is_disjoint(&log.broken), "seed {seed}");
    assert_eq!(log.broken.is_empty(), !break_on_loss, "seed {seed}");
    until_empty(&server, &format!("{PATH}/members"), &[]).await;
}

/// Waits until the server has no watches and `path` has no children other than `allowed`.
async fn until_empty(server: &SimulatedServer, path: &str, allowed: &[&str]) {
    let watcher: Client = server.proxy().client(TIMEOUT).await;
    eventually("nothing is left", STEP, async || {
        let names = match watcher.get_children(path).await {
            Ok(children) => children.names,
            Err(error) if error.is_no_node() => Vec::new(),
            Err(error) => panic!("{error}"),
        };
        let is_empty = names.iter().all(|name| allowed.contains(&name.as_str()));
        (is_empty && server.watches() == 0).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_generations_with_replacements() {
    an_hour_of_generations(false).await;
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_generations_that_break() {
    an_hour_of_generations(true).await;
}

/// Members enter and leave a double barrier as soon as they can, and now and then give up. Nobody is held up.
#[tokio::test(start_paused = true)]
async fn an_hour_of_entering_and_leaving() {
    let seed = seed();
    let server = SimulatedServer::start(Duration::from_millis(100));
    let entered = Arc::new(Mutex::new(0));
    let (mut weathers, mut members) = (Vec::new(), JoinSet::new());
    for number in 0..=u64::from(MEMBERS) {
        let wire = server.proxy();
        wire.latency(Duration::from_millis(1));
        let client = wire.builder(TIMEOUT).allow_read_only(true).connect();
        let client = client.await.unwrap();
        let mut random = fastrand::Rng::with_seed(seed ^ (number << 8));
        let barrier = DistributedDoubleBarrier::new(&client, PATH, MEMBERS).unwrap();
        let entered = Arc::clone(&entered);
        weathers.push((wire.clone(), tokio::spawn(weather(wire, random.fork()))));
        members.spawn(async move {
            let started = Instant::now();
            while started.elapsed() < run_time() {
                let step = async {
                    let inside = match random.u8(..4) {
                        0 => barrier.enter_timeout(ms(&mut random, 5_000)).await?,
                        1 => {
                            let polls = random.usize(1..12);
                            drop_after(barrier.enter(), polls).await.transpose()?
                        }
                        _ => Some(barrier.enter().await?),
                    };
                    let Some(inside) = inside else {
                        return Ok(());
                    };
                    *entered.lock().unwrap() += 1;
                    tokio::time::sleep(ms(&mut random, 3_000)).await;
                    match random.u8(..3) {
                        0 => inside.leave_timeout(ms(&mut random, 5_000)).await.map(drop),
                        _ => inside.leave().await,
                    }
                };
                let done: Result<Result<(), Error>, _> = tokio::time::timeout(STEP, step).await;
                match done {
                    Ok(done) => done.unwrap_or_else(|e| assert!(e.is_lost(), "{e}; seed {seed}")),
                    // The others may have ended their hour.
                    Err(_) => assert!(started.elapsed() > run_time(), "a step hangs; seed {seed}"),
                }
            }
        });
    }
    while let Some(done) = members.join_next().await {
        done.unwrap();
    }
    for (wire, weather) in weathers {
        weather.abort();
        wire.heal();
        wire.disconnect_all();
    }
    let entered = *entered.lock().unwrap();
    println!("{entered} entered");
    assert!(entered > scaled(10, 100), "{entered}; seed {seed}");
    // As in Curator, `ready` remains if the last member inside lost its session or was cancelled.
    // The next member must not be admitted by it, and must delete it.
    until_empty(&server, PATH, &["ready"]).await;
    let client = server.proxy().client(TIMEOUT).await;
    let barrier = DistributedDoubleBarrier::new(&client, PATH, MEMBERS).unwrap();
    let alone = barrier.enter_timeout(TIMEOUT).await.unwrap();
    assert!(alone.is_none(), "a single member entered; seed {seed}");
    until_empty(&server, PATH, &[]).await;
}
