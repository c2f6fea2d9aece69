//! Runs the recipes on a real ensemble through random faults, on paused time.
//!
//! No work may overlap, fencing tokens must increase, and no barrier may open early. After the
//! faults, every contender must make progress, every item must be consumed, and no node may leak.

mod barriers;
mod checker;
mod faults;
mod pipeline;
mod workloads;

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use zk_client::{Client, ClientBuilder};
use zk_server_lite::ZkEnsemble;

use checker::{Checker, Violation};
use workloads::{Worker, Workload};

/// One more than the semaphore has leases.
const CLIENTS: usize = 4;
const FAULTS: usize = 12;

/// Returns the seeds to run. `ZK_TEST_RUNS` overrides their number.
fn seeds() -> Range<u64> {
    let runs = std::env::var("ZK_TEST_RUNS").map_or(3, |runs| runs.parse().unwrap());
    let first = testkit::seed();
    first..first + runs
}

/// A violation, and the trace that led to it.
type Failure = (Violation, String);

#[test]
fn recipes_are_safe_under_faults_and_recover() {
    assert_seeds_pass(|seed| run(seed, |builder| builder));
}

fn assert_seeds_pass(run: impl Fn(u64) -> Result<(), Failure>) {
    let failed = seeds().filter(|seed| {
        let result = run(*seed);
        if let Err((violation, trace)) = &result {
            println!("{trace}\n{violation:?}; replay with ZK_TEST_SEED={seed} ZK_TEST_RUNS=1");
        }
        result.is_err()
    });
    assert_eq!(failed.collect::<Vec<_>>(), [0; 0], "these seeds failed");
}

/// Shows that the faults and the checker can find what the quorum heartbeat prevents.
#[test]
fn work_overlaps_without_quorum_heartbeat() {
    let overlaps = |seed| {
        let result = run(seed, ClientBuilder::without_quorum_heartbeat);
        matches!(result, Err((Violation::Overlap(_), _)))
    };
    // About one seed in six finds an overlap, and seed 36 does so quickly.
    assert!((36..136).any(overlaps));
}

fn run(seed: u64, configure: fn(ClientBuilder) -> ClientBuilder) -> Result<(), Failure> {
    run_scenario(seed, async |checker| {
        scenario(seed, configure, checker).await
    })
}

/// Runs `scenario` on paused time, up to the first violation.
fn run_scenario(seed: u64, scenario: impl AsyncFnOnce(&Checker)) -> Result<(), Failure> {
    testkit::log::init_from_env();
    // The SDK takes its jitter and its order of servers from this generator.
    fastrand::seed(seed);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let checker = Checker::new();
        checker.run(scenario(&checker)).await
    })
}

async fn scenario(seed: u64, configure: fn(ClientBuilder) -> ClientBuilder, checker: &Checker) {
    let mut rng = Rng::with_seed(seed);
    let (voters, observers) = ([3, 5][seed as usize % 2], usize::from(rng.u8(..4) == 0));
    let tick = Duration::from_millis(rng.choice([200, 500, 2000]).unwrap());
    let session = tick * rng.choice([2, 3, 5, 10, 20]).unwrap();
    println!(
        "seed {seed}: {voters} voters, {observers} observers, tick {tick:?}, session {session:?}"
    );
    let builder = ZkEnsemble::builder().members(voters).observers(observers);
    // Frequent snapshots make restarts load them, and lagging members receive them.
    let builder = builder.configure(|config| config.snap_count = 300);
    let mut ensemble = builder.tick_time(tick).start().await.unwrap();

    let networks = [(); CLIENTS].map(|()| ensemble.network());
    let (mut clients, mut tasks) = (Vec::new(), JoinSet::new());
    let workloads = Workload::for_seed(seed);
    for (index, network) in networks.iter().enumerate() {
        let builder = configure(Client::builder(ensemble.connect_string()).unwrap());
        let builder = builder
            .connector(network.connector())
            .session_timeout(session);
        let client = builder.clone().connect().await.unwrap();
        // The barriers write all the time. In the locks' session, that would reveal a partition
        // even without the quorum heartbeat, and hide a bug in it.
        let barrier_client = builder.connect().await.unwrap();
        for workload in &workloads {
            let client = match workload {
                Workload::Barrier | Workload::DoubleBarrier => &barrier_client,
                _ => &client,
            };
            tasks.spawn(Worker::new(*workload, index, client, checker).run());
        }
        clients.extend([client, barrier_client]);
    }

    for _ in 0..FAULTS {
        sleep(session.mul_f64(2.0 * rng.f64())).await;
        checker.trace(faults::inject(&mut rng, &mut ensemble, &networks, session).await);
    }
    sleep(session * 2).await;
    faults::clear(&mut ensemble, &networks).await;
    checker.start_recovery();

    // This covers `initLimit`, the longest work, and the longest backoff of a queue's item.
    let limit = tick * 10 + session * 10 + Duration::from_secs(60);
    let recovery = async {
        ensemble.wait_until_serving().await;
        checker.wait_for_progress().await;
        checker.trace("every worker has made progress; stopping them");
        // The sessions stay open, so that they cannot hide a leaked node.
        tasks.shutdown().await;
        for workload in workloads {
            while workload.node_count(&clients[0]).await > 0 {
                checker.trace(format!("{workload:?} still has nodes"));
                sleep(session).await;
            }
        }
    };
    if timeout(limit, recovery).await.is_err() {
        checker.fail(Violation::NoProgress(checker.pending()));
    }
}
