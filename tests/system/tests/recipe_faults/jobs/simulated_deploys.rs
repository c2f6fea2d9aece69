//! Tests of scheduled jobs under bad deploys, rollbacks, crash loops and deleted nodes.

use std::future::pending;
use std::time::Duration;

use tests::recipe_support::jobs::{
    HOUR, MINUTE, PATH, SECOND, Service, assert_consecutive, crash, every, now,
};
use tokio::sync::watch;
use tokio::time::sleep;
use zk_client::retry::RetryNTimes;
use zk_recipes::jobs::Guarantee::{AtLeastOnce, AtMostOnce};
use zk_recipes::jobs::MissedPeriods::SkipAfter;
use zk_recipes::jobs::ScheduledJob;

#[tokio::test(start_paused = true)]
async fn deleting_the_state_repeats_no_period() {
    for guarantee in [AtMostOnce, AtLeastOnce] {
        for node in ["/job/state", PATH] {
            let service = Service::new().await;
            let _first = service.start(SECOND * 2, guarantee);
            sleep(SECOND * 23).await;
            // A live replica re-creates its nodes, so deleting the root can fail halfway.
            let deleted = service.client.delete(node).with_children().await;
            assert!(deleted.is_ok() || node == PATH);
            let _second = service.start(HOUR, guarantee);
            sleep(SECOND * 10).await;
            let calls = service.history.calls();
            assert_consecutive(&calls, SECOND * 2);
            assert_eq!(calls.len(), 16);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn withdrawn_canary_leaves_no_backlog() {
    for (crashes, next_period) in [(false, SECOND * 2), (false, SECOND), (true, SECOND)] {
        let service = Service::new().await;
        let _yearly = service.start(HOUR * 24 * 365, AtLeastOnce);
        let (client, proxy) = service.connect().await;
        let canary = service.job(&client, SECOND, AtLeastOnce);
        let canary = service.history.start_sleeper(canary, Duration::ZERO);
        sleep(SECOND * 11 / 2).await;
        if crashes {
            crash(&client, &proxy).await;
        }
        drop(canary);
        sleep(MINUTE * 20).await;
        let deployed = now();
        let _next = service.start(next_period, AtLeastOnce);
        assert!(service.history.wait(6).await[5].scheduled > deployed);
    }
}

#[tokio::test(start_paused = true)]
async fn deleting_the_state_during_a_hung_run_forgets_the_backlog() {
    for has_waiter in [false, true] {
        let service = Service::new().await;
        let _hung = service
            .history
            .start_sleeper(service.minutely(AtLeastOnce), MINUTE * 16 + SECOND * 30);
        service.history.wait(1).await;
        let _waiter = has_waiter.then(|| service.start(MINUTE, AtLeastOnce));
        service.until("22:30:20").await;
        service.client.delete("/job/state").await.unwrap();
        service.until("22:31:30").await;
        assert_eq!(service.history.times(), ["22:14", "22:31"]);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_prefers_another_replica_however_near_the_failing_one_is() {
    for millis in [4, 100] {
        let (service, mut jobs) = (Service::new().await, Vec::new());
        for is_broken in [true, false, false] {
            let (client, proxy) = service.connect().await;
            proxy.latency(Duration::from_millis(if is_broken { 0 } else { millis }));
            let builder = service.job(&client, SECOND * 5, AtLeastOnce);
            let builder = builder.retry(RetryNTimes::new(1, SECOND));
            jobs.push(service.history.start(builder, async move |_| {
                (!is_broken).then_some(()).ok_or_else(|| "broken".into())
            }));
        }
        sleep(SECOND * 204).await;
        let mut calls = service.history.calls();
        assert!(calls.len() < 50, "{calls:#?}");
        calls.retain(|call| call.succeeded);
        assert_consecutive(&calls, SECOND * 5);
        assert!(calls.len() >= 39);
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_spread_over_the_replicas() {
    let (service, mut jobs) = (Service::new().await, Vec::new());
    let runs = watch::Sender::new([0; 3]);
    for (replica, millis) in [0, 4, 4].into_iter().enumerate() {
        let (client, proxy) = service.connect().await;
        proxy.latency(Duration::from_millis(millis));
        for job in 0..30 {
            let (path, runs) = (format!("/job-{job}"), runs.clone());
            let builder = ScheduledJob::builder(&client, path, every(MINUTE), AtMostOnce);
            jobs.push(builder.start(async move |_| {
                runs.send_modify(|runs| runs[replica] += 1);
                Ok::<_, String>(())
            }));
        }
    }
    service.until("22:17:30").await;
    let runs = *runs.borrow();
    assert_eq!(runs.iter().sum::<u32>(), 120);
    assert!(runs.iter().all(|count| *count >= 20), "{runs:?}");
}

/// A replica that is preferred, but dead, must not cost a period.
#[tokio::test(start_paused = true)]
async fn crashed_idle_replicas_barely_delay_a_run() {
    let (service, mut jobs) = (Service::new().await, Vec::new());
    let builder = service.job(&service.client, SECOND * 2, AtMostOnce);
    let builder = builder.missed_periods(SkipAfter(SECOND));
    let _job = service.history.start(builder, async |_| Err("no".into()));
    for _ in 0..3 {
        let (client, proxy) = service.connect().await;
        let builder = service.job(&client, SECOND * 2, AtMostOnce);
        jobs.push(service.history.start_sleeper(builder, Duration::ZERO));
        sleep(SECOND / 5).await;
        proxy.blackhole(true);
    }
    sleep(SECOND * 21).await;
    assert_eq!(service.history.calls().len(), 10);
}

#[tokio::test(start_paused = true)]
async fn run_that_kills_its_process_counts_toward_the_retry_limit() {
    let (service, mut jobs) = (Service::new().await, Vec::new());
    service.until("22:19:50").await;
    for _ in 0..10 {
        let (client, proxy) = service.connect().await;
        let builder = service.job(&client, MINUTE * 10, AtLeastOnce);
        let builder = builder.retry(RetryNTimes::new(2, SECOND));
        jobs.push(service.history.start(builder, move |_| {
            proxy.blackhole(true);
            pending()
        }));
    }
    service.until("22:23:00").await;
    assert_eq!(service.history.times(), ["22:20"; 3]);
    assert_eq!(service.status().await.pending, None);
}

#[tokio::test(start_paused = true)]
async fn first_period_runs_if_the_replica_starts_during_an_outage() {
    for replaces_a_schedule in [false, true] {
        let service = Service::new().await;
        let _old = replaces_a_schedule.then(|| service.start(HOUR, AtLeastOnce));
        let (client, proxy) = service.connect().await;
        service.until("22:13:50").await;
        proxy.blackhole(true);
        let builder = service.job(&client, MINUTE, AtLeastOnce);
        let _job = service.history.start_sleeper(builder, SECOND);
        sleep(SECOND * 15).await;
        proxy.heal();
        service.until("22:14:50").await;
        assert_eq!(service.history.times(), ["22:14"]);
    }
}

#[tokio::test(start_paused = true)]
async fn replica_that_was_cut_off_beside_a_canary_catches_up() {
    let service = Service::new().await;
    let _canary = service.start(HOUR, AtLeastOnce);
    let (client, proxy) = service.connect().await;
    let builder = service.job(&client, MINUTE, AtLeastOnce);
    let _job = service.history.start_sleeper(builder, SECOND);
    service.until("22:14:30").await;
    proxy.blackhole(true);
    service.until("22:16:10").await;
    proxy.heal();
    service.until("22:16:50").await;
    assert_eq!(service.history.times(), ["22:14", "22:15", "22:16"]);
}

#[tokio::test(start_paused = true)]
async fn rollback_runs_the_periods_that_the_bad_deploy_held_up() {
    let service = Service::new().await;
    let bad = service
        .history
        .start(service.minutely(AtLeastOnce), async |_| Err("no".into()));
    service.until("22:19:30").await;
    bad.shutdown().await.unwrap();
    let failures = service.history.calls().len();
    let _job = service.start(MINUTE * 2, AtLeastOnce);
    service.history.wait(failures + 4).await;
    assert_eq!(
        service.history.times()[failures..][..4],
        ["22:14", "22:16", "22:18", "22:20"]
    );
}

#[tokio::test(start_paused = true)]
async fn new_schedule_inherits_a_backlog_from_downtime_only_if_it_contains_it() {
    for (minutes, expected) in [(1, &["22:14", "22:16"][..]), (4, &[])] {
        let service = Service::new().await;
        let old = service.start(MINUTE * 2, AtLeastOnce);
        sleep(SECOND).await;
        old.shutdown().await.unwrap();
        service.until("22:17:30").await;
        let _new = service.start(MINUTE * minutes, AtLeastOnce);
        sleep(SECOND).await;
        assert_eq!(service.history.times(), expected);
    }
}
