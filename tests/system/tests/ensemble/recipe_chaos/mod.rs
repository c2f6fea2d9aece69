//! Runs the recipes on a real ensemble through random faults, on paused time.
//!
//! No work may overlap, fencing tokens must increase, and no barrier may open early. After the
//! faults, every contender must make progress, every item must be consumed, and no node may leak.

mod barriers;
mod checker;
mod discovery;
mod faults;
mod pipeline;
mod replay;
mod workloads;

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use zk_client::{Client, ClientBuilder};
use zk_server_lite::{ZkEnsemble, ZkEnsembleBuilder, run_seeded};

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

/// Returns a builder with the timing of `zk-server` for half of the seeds, and otherwise with that
/// of Apache ZooKeeper. Any four consecutive seeds pair each with an odd and an even seed.
fn ensemble_builder(seed: u64) -> ZkEnsembleBuilder {
    if seed % 4 < 2 {
        ZkEnsemble::builder().fast_failover()
    } else {
        ZkEnsemble::builder()
    }
}

#[test]
fn recipes_are_safe_under_faults_and_recover() {
    testkit::log::init_from_env();
    run_seeded(seeds(), async |seed| {
        assert_passes(async |checker| scenario(seed, |builder| builder, checker).await).await;
    });
}

/// Runs `scenario`, and panics at the first violation.
async fn assert_passes(scenario: impl AsyncFnOnce(&Checker)) {
    let checker = Checker::new();
    if let Err((violation, trace)) = checker.run(scenario(&checker)).await {
        panic!("{trace}\n{violation:?}");
    }
}

/// Shows that the faults and the checker can find what the quorum heartbeat prevents.
#[test]
fn work_overlaps_without_quorum_heartbeat() {
    testkit::log::init_from_env();
    let overlaps = |seed| {
        let mut result = Ok(());
        run_seeded([seed], async |seed| {
            let checker = Checker::new();
            let scenario = scenario(seed, ClientBuilder::without_quorum_heartbeat, &checker);
            result = checker.run(scenario).await;
        });
        matches!(result, Err((Violation::Overlap(_), _)))
    };
    // About one seed in six finds an overlap, and seed 36 does so quickly.
    assert!((36..136).any(overlaps));
}

async fn scenario(seed: u64, configure: fn(ClientBuilder) -> ClientBuilder, checker: &Checker) {
    let mut rng = Rng::with_seed(seed);
    let (voters, observers) = ([3, 5][seed as usize % 2], usize::from(rng.u8(..4) == 0));
    let tick = Duration::from_millis(rng.choice([200, 500, 2000]).unwrap());
    let session = tick * rng.choice([2, 3, 5, 10, 20]).unwrap();
    println!(
        "seed {seed}: {voters} voters, {observers} observers, tick {tick:?}, session {session:?}"
    );
    let builder = ensemble_builder(seed).members(voters).observers(observers);
    // Frequent snapshots make restarts load them, and lagging members receive them.
    let builder = builder.configure(|config| config.snap_count = 300);
    let mut ensemble = builder.tick_time(tick).start().await.unwrap();

    let networks = [(); CLIENTS].map(|()| ensemble.network());
    let (mut clients, mut tasks) = (Vec::new(), JoinSet::new());
    let workloads = Workload::for_seed(seed);
    for (index, network) in networks.iter().enumerate() {
        let builder = configure(Client::builder(ensemble.connect_string()).unwrap());
        let builder = replay::with_traced_traffic(builder, network).session_timeout(session);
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
