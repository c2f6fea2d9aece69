//! Chaos tests for scheduled jobs, using the network faults of [`crate::locks::simulated_chaos`].
//!
//! Replicas with skewed clocks crash and are restarted, and some runs fail.

use std::time::Duration;

use futures_util::future::join_all;
use tests::recipe_support::jobs::{
    Call, History, MINUTE, PATH, SECOND, Service, crash, every, now, skewed_time,
};
use tokio::time::{Instant, sleep};
use zk_client::Client;
use zk_recipes::jobs::{Guarantee, ScheduledJob};
use zk_server_lite::ZkEnsemble;

use crate::locks::simulated_chaos::{network_faults, random_millis, run_time};

const PERIOD: Duration = Duration::from_secs(5);

async fn restart_replica_repeatedly(
    service: &Service,
    guarantee: Guarantee,
    seed: u64,
) -> Vec<Client> {
    let mut clients = Vec::new();
    let (mut rng, started) = (fastrand::Rng::with_seed(seed), Instant::now());
    while started.elapsed() < run_time() {
        let skew = rng.i64(-30..=30);
        let (client, proxy) = service.connect_with_clock(move || skewed_time(skew)).await;
        let faults = tokio::spawn(network_faults(proxy.clone(), rng.fork()));
        let builder = service.job(&client, PERIOD, guarantee).grace_period(SECOND);
        let job = service.history.start(builder, async move |run| {
            let mut rng = fastrand::Rng::with_seed(seed ^ run.fencing_token().get());
            sleep(random_millis(&mut rng, 5_000)).await;
            match rng.u8(..8) {
                0 => Err("failed".to_owned()),
                _ => Ok(()),
            }
        });
        sleep(random_millis(&mut rng, 90_000)).await;
        faults.abort();
        if rng.bool() {
            crash(&client, &proxy).await;
        }
        // This fails during an outage. It must still clean up if the session survives.
        drop(job.shutdown().await);
        proxy.heal();
        proxy.disconnect_all();
        clients.push(client);
    }
    clients
}

/// Returns the calls of a run with faults, followed by enough time to catch up.
async fn chaos(guarantee: Guarantee) -> Vec<Call> {
    let (seed, service) = (testkit::seed(), Service::new().await);
    let replica =
        |index: u64| restart_replica_repeatedly(&service, guarantee, seed ^ (index << 32));
    let _clients = join_all((0..3).map(replica)).await;
    let builder = service.job(&service.client, PERIOD, guarantee);
    let _job = service.history.start_sleeper(builder, Duration::ZERO);
    sleep(MINUTE * 6).await;
    let calls = service.history.calls();
    assert!(calls.last().unwrap().scheduled + PERIOD * 2 > now());
    assert!(calls.iter().all(|call| call.started >= call.scheduled));
    let failed = calls.iter().filter(|call| !call.succeeded).count();
    println!("{} calls, {failed} failed or interrupted", calls.len());
    calls
}

#[tokio::test(start_paused = true)]
async fn at_most_once_never_repeats_a_period_under_chaos() {
    let calls = chaos(Guarantee::AtMostOnce).await;
    assert!(calls.is_sorted_by(|a, b| a.scheduled < b.scheduled));
}

#[tokio::test(start_paused = true)]
async fn at_least_once_never_skips_a_period_under_chaos() {
    assert_none_skipped(&chaos(Guarantee::AtLeastOnce).await, PERIOD);
}

#[tokio::test(start_paused = true)]
async fn each_trigger_causes_one_extra_run_under_chaos() {
    let (seed, service) = (testkit::seed(), Service::new().await);
    let guarantee = Guarantee::AtLeastOnce;
    let replica =
        |index: u64| restart_replica_repeatedly(&service, guarantee, seed ^ (index << 32));
    let mut triggers = 0;
    let operator = async {
        service.history.wait(1).await;
        let (mut rng, started) = (fastrand::Rng::with_seed(seed), Instant::now());
        while started.elapsed() < run_time() {
            sleep(random_millis(&mut rng, 10_000)).await;
            if service.status().await.triggered.is_none() {
                service.control().trigger().await.unwrap();
                triggers += 1;
            }
        }
    };
    let _clients = tokio::join!(join_all((0..3).map(replica)), operator);
    let _job = service.start(PERIOD, guarantee);
    sleep(MINUTE * 6).await;
    let mut calls = service.history.calls();
    calls.retain(|call| call.is_triggered && call.succeeded);
    calls.dedup_by_key(|call| call.scheduled);
    assert_eq!(calls.len(), triggers);
}

fn assert_none_skipped(calls: &[Call], period: Duration) {
    for pair in calls.windows(2) {
        let (a, b) = (&pair[0], &pair[1]);
        let is_retry = a.scheduled == b.scheduled && a.attempt < b.attempt;
        let is_next = a.succeeded && a.scheduled + period == b.scheduled;
        assert!(is_retry || is_next, "{pair:#?}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_continues_when_the_ensembles_leader_fails() {
    let mut ensemble = ZkEnsemble::start(3).await.unwrap();
    let (history, period, mut jobs) = (History::default(), SECOND / 10, Vec::new());
    for _ in 0..2 {
        let client = Client::builder(ensemble.connect_string())
            .unwrap()
            .connector(ensemble.connector())
            .wall_clock(ensemble.wall_clock());
        let client = client.connect().await.unwrap();
        let builder = ScheduledJob::builder(&client, PATH, every(period), Guarantee::AtLeastOnce);
        jobs.push(history.start_sleeper(builder, period / 2));
    }
    history.wait(2).await;
    let leader = ensemble.wait_for_leader().await;
    ensemble.kill(leader).await;
    let calls = history.wait(history.calls().len() + 3).await;
    assert_none_skipped(&calls, period);
}
