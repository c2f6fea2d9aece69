//! Tests of scheduled jobs in simulated time: deploys, failures, downtime and clocks.

use std::assert_matches;
use std::future::pending;

use futures_util::FutureExt as _;
use testkit::log::{Level, LogCapture};
use tests::recipe_support::jobs::{
    HOUR, History, MINUTE, PATH, SECOND, Service, crash, minutes, skewed_time,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use zk_client::retry::{RetryForever, RetryNTimes};
use zk_client::{ErrorCode, OpCode};
use zk_recipes::jobs::Guarantee::{AtLeastOnce, AtMostOnce};
use zk_recipes::jobs::MissedPeriods::{RunAll, RunLatest, SkipAfter};
use zk_recipes::jobs::{Run, RunOutcome, Schedule, ScheduledJob, Timestamp};
use zk_server_lite::{ZkServer, run_seeded_at};

const YEAR_SECONDS: i64 = 365 * 24 * 3600;
const CRASHED: &str = "job crashed";

async fn fail_at_22_14(run: Run) -> Result<(), String> {
    match (&*minutes(run.scheduled_time()), run.attempt()) {
        ("22:14", 1) => Err("disk full ".repeat(200_000)),
        ("22:14", 2) => panic!("index out of range"),
        _ => Ok(()),
    }
}

#[tokio::test(start_paused = true)]
async fn hourly_job_runs_once_during_a_rolling_deploy() {
    for guarantee in [AtMostOnce, AtLeastOnce] {
        let service = Service::new().await;
        let start = async || {
            let (client, _) = service.connect().await;
            let builder = service.job(&client, HOUR, guarantee);
            service.history.start_sleeper(builder, SECOND * 8)
        };
        service.until("22:59:00").await;
        let mut replicas = vec![start().await, start().await, start().await];
        // Six restarts in 100 s, one of them during the run.
        service.until("22:59:05").await;
        for _ in 0..5 {
            replicas.remove(0).shutdown().await.unwrap();
            replicas.push(start().await);
            sleep(SECOND * 20).await;
        }
        replicas.remove(0).shutdown().await.unwrap();
        replicas.push(start().await);
        service.until("23:10:00").await;
        assert_eq!(service.history.times(), ["23:00"]);
        assert_eq!(minutes(service.status().await.next_run.unwrap()), "00:00");
    }
}

#[tokio::test(start_paused = true)]
async fn at_least_once_retries_errors_and_panics_before_later_periods() {
    let service = Service::new().await;
    let mut errors = service.client.background_errors();
    let builder = service.minutely(AtLeastOnce);
    let builder = builder.retry(RetryForever::new(SECOND * 50));
    let _job = service.history.start(builder, fail_at_22_14);
    service.until("22:15:30").await;
    let status = service.status().await;
    assert_eq!(status.pending.map(minutes).unwrap(), "22:14");
    assert_eq!(status.retry_at.map(minutes).unwrap(), "22:15");
    let outcome = status.history[0].outcome.clone();
    assert_matches!(outcome, RunOutcome::Failed(text) if text.contains("out of range"));
    for message in ["disk full", "index out of range"] {
        assert!(errors.next().await.unwrap().to_string().contains(message));
    }
    service.until("22:16:30").await;
    let expected = ["22:14", "22:14", "22:14", "22:15", "22:16"];
    assert_eq!(service.history.times(), expected);
}

#[tokio::test(start_paused = true)]
async fn failed_period_is_left_behind_if_the_options_say_so() {
    let once = RetryNTimes::new(1, SECOND);
    for (guarantee, missed, retry, expected) in [
        (AtMostOnce, RunAll, None, &["22:14", "22:15"][..]),
        (
            AtLeastOnce,
            RunAll,
            Some(once),
            &["22:14", "22:14", "22:15"],
        ),
        (
            AtLeastOnce,
            RunLatest,
            Some(RetryNTimes::new(9, HOUR)),
            &["22:14", "22:15"],
        ),
    ] {
        let service = Service::new().await;
        let builder = service.minutely(guarantee).missed_periods(missed);
        let builder = retry.into_iter().fold(builder, |it, retry| it.retry(retry));
        let _job = service.history.start(builder, fail_at_22_14);
        service.until("22:15:01").await;
        assert_eq!(service.history.times(), expected);
        let covers_from = minutes(service.history.calls().last().unwrap().covers_from);
        assert_eq!(covers_from == "22:14", missed == RunLatest);
    }
}

#[tokio::test(start_paused = true)]
async fn policy_decides_which_periods_run_after_downtime() {
    for (missed, expected) in [
        (RunAll, &["22:14", "22:15", "22:16", "22:17"][..]),
        (RunLatest, &["22:17"]),
        (SkipAfter(SECOND * 100), &["22:16", "22:17"]),
        (SkipAfter(SECOND), &[]),
    ] {
        let service = Service::new().await;
        let builder = service.minutely(AtMostOnce).missed_periods(missed);
        let job = service.history.start_sleeper(builder.clone(), SECOND);
        sleep(SECOND).await;
        job.shutdown().await.unwrap();
        service.until("22:17:30").await;
        let _job = service.history.start_sleeper(builder, SECOND);
        service.until("22:17:59").await;
        assert_eq!(service.history.times(), expected, "{missed:?}");
        assert_eq!(minutes(service.status().await.next_run.unwrap()), "22:18");
    }
}

#[tokio::test(start_paused = true)]
async fn next_run_waits_for_an_overrun_and_for_spawned_work() {
    let service = Service::new().await;
    let mut errors = service.client.background_errors();
    let start = || {
        let builder = service.minutely(AtMostOnce);
        service.history.start(builder, async |run| {
            sleep(SECOND * 70).await;
            drop(run.guard().spawn(sleep(SECOND * 60)));
            Ok(())
        })
    };
    let _jobs = [start(), start()];
    service.until("22:15:30").await;
    let status = service.status().await;
    assert!(status.last_run_holds_lock && status.history[0].finished.is_some());
    let calls = service.history.wait(2).await;
    assert_eq!(service.history.times(), ["22:14", "22:15"]);
    assert!(calls[1].started >= calls[0].started + SECOND * 130);
    assert!(errors.next().now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn crashed_run_is_repeated_only_under_at_least_once() {
    for (guarantee, expected) in [
        (AtMostOnce, &["22:14", "22:15"][..]),
        (AtLeastOnce, &["22:14", "22:14", "22:15"]),
    ] {
        let service = Service::new().await;
        let (client, proxy) = service.connect().await;
        let builder = service.job(&client, MINUTE, guarantee);
        let _crashed = service.history.start_sleeper(builder, HOUR);
        service.history.wait(1).await;
        let outcome = async || service.status().await.history[0].outcome.clone();
        assert_eq!(outcome().await, RunOutcome::Running);
        crash(&client, &proxy).await;
        service.until("22:14:20").await;
        assert_eq!(outcome().await, RunOutcome::Crashed);
        let (log, _guard) = LogCapture::start(Level::WARN);
        let start = || {
            let builder = service.minutely(guarantee);
            service.history.start_sleeper(builder, SECOND)
        };
        let _jobs = [start(), start()];
        service.until("22:15:30").await;
        assert_eq!(service.history.times(), expected);
        let [warning] = &log.lines_with(CRASHED)[..] else {
            panic!("expected one warning: {}", log.text());
        };
        assert!(warning.contains("path=/job scheduled=2023-11-14T22:14:00Z attempt=1 replica="));
    }
}

#[tokio::test(start_paused = true)]
async fn interrupted_run_is_reported_without_advice_about_the_lock() {
    let service = Service::new().await;
    let (client, proxy) = service.connect().await;
    let (log, _guard) = LogCapture::start(Level::INFO);
    let builder = service.job(&client, MINUTE, AtMostOnce);
    let _job = service.history.start_sleeper(builder, HOUR);
    service.history.wait(1).await;
    proxy.blackhole(true);
    sleep(SECOND * 20).await;
    proxy.blackhole(false);
    sleep(SECOND * 20).await;
    let outcome = service.status().await.history[0].outcome.clone();
    let text = log.text();
    assert_eq!(log.lines_with("job was interrupted").len(), 1, "{text}");
    assert!(!text.contains("acquire it again"), "{text}");
    assert_eq!(text.contains(CRASHED), outcome == RunOutcome::Crashed);
}

#[tokio::test(start_paused = true)]
async fn at_most_once_replica_does_not_retry_an_older_replicas_period() {
    let service = Service::new().await;
    let builder = service.minutely(AtLeastOnce);
    let old = service.history.start(builder, fail_at_22_14);
    service.history.wait(1).await;
    old.shutdown().await.unwrap();
    let builder = service.minutely(AtMostOnce);
    let _new = service.history.start(builder, fail_at_22_14);
    service.until("22:15:30").await;
    assert_eq!(service.history.times(), ["22:14", "22:15"]);
}

#[tokio::test(start_paused = true)]
async fn shutdown_signals_the_run_and_drops_it_after_the_grace_period() {
    for (cleanup, is_outage, seconds, outcome) in [
        // Although it returns `Ok`, the run may have stopped early.
        (SECOND * 2, false, 2, RunOutcome::Interrupted),
        (HOUR, false, 3, RunOutcome::Interrupted),
        (HOUR, true, 8, RunOutcome::Crashed),
    ] {
        let service = Service::new().await;
        let (client, proxy) = service.connect().await;
        let builder = service.job(&client, MINUTE, AtLeastOnce);
        let builder = builder.grace_period(SECOND * 3);
        let job = service.history.start(builder, async move |run| {
            run.cancellation_token().cancelled().await;
            sleep(cleanup).await;
            Ok(())
        });
        service.history.wait(1).await;
        proxy.blackhole(is_outage);
        let started = Instant::now();
        assert_eq!(job.shutdown().await.is_err(), is_outage);
        // A second call has the same result at once.
        assert_eq!(job.shutdown().await.is_err(), is_outage);
        assert_eq!(started.elapsed().as_secs(), seconds);
        sleep(SECOND * 10).await;
        let status = service.status().await;
        assert!(status.pending.is_some());
        assert_eq!(status.history[0].outcome, outcome);
    }
}

#[tokio::test(start_paused = true)]
async fn run_that_cannot_have_seen_its_cancellation_is_done() {
    for is_shutdown in [true, false] {
        let service = Service::new().await;
        let limit = if is_shutdown { HOUR } else { SECOND };
        let builder = service.minutely(AtLeastOnce).run_timeout(limit);
        let job = service.history.start_sleeper(builder, SECOND * 2);
        service.history.wait(1).await;
        if is_shutdown {
            job.shutdown().await.unwrap();
        }
        sleep(SECOND * 10).await;
        let status = service.status().await;
        assert_eq!(status.history[0].outcome, RunOutcome::Succeeded);
        assert_eq!(status.pending, None);
    }
}

#[tokio::test(start_paused = true)]
async fn run_that_cancels_its_own_token_is_done() {
    let service = Service::new().await;
    let builder = service.minutely(AtLeastOnce);
    let _job = service.history.start(builder, async |run| {
        let _stop_helpers = run.cancellation_token().drop_guard_ref();
        sleep(SECOND).await;
        Ok(())
    });
    service.until("22:15:30").await;
    assert_eq!(service.history.times(), ["22:14", "22:15"]);
    let status = service.status().await;
    assert_eq!(status.history[0].outcome, RunOutcome::Succeeded);
}

#[tokio::test(start_paused = true)]
async fn job_does_not_run_while_its_start_cannot_be_recorded() {
    let service = Service::new().await;
    let (client, proxy) = service.connect().await;
    let mut errors = client.background_errors();
    let builder = service.job(&client, MINUTE, AtMostOnce);
    let _job = service.history.start_sleeper(builder, SECOND);
    sleep(SECOND).await;
    proxy.reject(OpCode::MULTI, ErrorCode::NO_AUTH);
    let error = errors.next().await.unwrap().to_string();
    assert!(error.contains("failed to schedule a job"), "{error}");
    assert!(error.contains(": /job: "), "{error}");
    assert!(service.history.calls().is_empty());
    proxy.heal();
    service.history.wait(1).await;
    assert_eq!(service.history.times(), ["22:14"]);
}

#[tokio::test(start_paused = true)]
async fn deleting_the_status_skips_no_period_under_at_least_once() {
    let service = Service::new().await;
    let _job = service
        .history
        .start_sleeper(service.minutely(AtLeastOnce), SECOND);
    service.until("22:14:30").await;
    service
        .client
        .delete(format!("{PATH}/state"))
        .await
        .unwrap();
    service.until("22:16:30").await;
    assert_eq!(service.history.times(), ["22:14", "22:15", "22:16"]);
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_stops_the_replica() {
    let service = Service::new().await;
    let builder = service.minutely(AtMostOnce);
    let job = service.history.start(builder, |_| pending());
    sleep(SECOND).await;
    service.client.close().await.unwrap();
    sleep(SECOND).await;
    assert!(job.shutdown().await.unwrap_err().is_closed());
}

#[tokio::test(start_paused = true)]
async fn new_schedule_applies_from_the_deploy_on() {
    let service = Service::new().await;
    let start = |period| {
        let builder = service.job(&service.client, period, AtLeastOnce);
        service.history.start_sleeper(builder, SECOND)
    };
    let old = start(MINUTE * 5);
    service.until("22:18:30").await;
    let new = start(MINUTE * 2);
    sleep(SECOND).await;
    assert_eq!(service.status().await.schedule.unwrap(), "every 2m");
    service.until("22:26:30").await;
    old.shutdown().await.unwrap();
    service.until("22:28:30").await;
    let expected = [
        "22:15", "22:20", "22:22", "22:24", "22:25", "22:26", "22:28",
    ];
    assert_eq!(service.history.times(), expected);

    // The old schedule's missed period runs, but the new one does not apply to the past.
    new.shutdown().await.unwrap();
    service.until("22:31:30").await;
    let _newest = start(MINUTE);
    service.until("22:32:59").await;
    assert_eq!(service.history.times()[7..], ["22:30", "22:32"]);
}

#[tokio::test(start_paused = true)]
async fn runs_start_on_time_despite_skewed_and_stepped_clocks() {
    for skew in [-30, 30] {
        let service = Service::new().await;
        let (skew_tx, skew_rx) = watch::channel(skew);
        let clock = move || skewed_time(*skew_rx.borrow());
        let (client, _proxy) = service.connect_with_clock(clock).await;
        let builder = service.job(&client, MINUTE, AtMostOnce);
        let _job = service.history.start_sleeper(builder, SECOND);
        service.until("22:15:10").await;
        skew_tx.send_replace(skew - 200);
        service.until("22:17:10").await;
        let expected = ["22:14", "22:15", "22:16", "22:17"];
        assert_eq!(service.history.times(), expected);
        for call in service.history.calls() {
            assert!((call.scheduled..call.scheduled + SECOND).contains(&call.started));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replica_with_a_wrong_clock_reports_it_and_does_not_affect_the_job() {
    for skew in [YEAR_SECONDS, -YEAR_SECONDS] {
        let service = Service::new().await;
        let (client, _proxy) = service.connect_with_clock(move || skewed_time(skew)).await;
        let mut errors = client.background_errors();
        let builder = service.minutely(AtLeastOnce);
        let wrong = service.job(&client, MINUTE, AtLeastOnce);
        let _wrong = service.history.start_sleeper(wrong, SECOND);
        let error = errors.next().await.unwrap().to_string();
        assert!(error.contains("its clock is 315"), "{error}");
        let _right = service.history.start_sleeper(builder, SECOND);
        service.until("22:15:30").await;
        assert_eq!(service.history.times(), ["22:14", "22:15"]);
    }
}

#[tokio::test(start_paused = true)]
async fn status_from_the_future_is_reported_until_the_backlog_is_skipped() {
    let service = Service::new().await;
    let builder = service.minutely(AtMostOnce);
    let first = History::default().start_sleeper(builder.clone(), SECOND);
    sleep(SECOND).await;
    first.shutdown().await.unwrap();
    // Date the status as a server whose clock is a year ahead would.
    let state = format!("{PATH}/state");
    let status = service.client.get_data(&state).await.unwrap().data;
    let status = String::from_utf8_lossy(&status).replace("2023-", "2024-");
    service.client.set_data(&state, status).await.unwrap();

    let mut errors = service.client.background_errors();
    let _job = service.history.start_sleeper(builder, SECOND);
    let error = errors.next().await.unwrap().to_string();
    assert!(error.contains("in the future"), "{error}");
    service.control().skip_backlog().await.unwrap();
    service.history.wait(1).await;
}

/// This uses `ZkServer` and a start date, as an application's test would.
#[test]
fn nightly_job_runs_once_when_daylight_saving_time_starts_and_ends() {
    for (start, expected) in [
        ("2027-03-28T00:20:00Z", "01:00"),
        ("2027-10-31T00:20:00Z", "00:30"),
    ] {
        let start: Timestamp = start.parse().unwrap();
        run_seeded_at(start.try_into().unwrap(), [testkit::seed()], async |_| {
            let server = ZkServer::start().await.unwrap();
            let client = zk_client::Client::builder(server.connect_string()).unwrap();
            let client = client.connector(server.connector()).connect().await;
            let (client, history) = (client.unwrap(), History::default());
            let schedule = Schedule::cron("30 2 * * *", "Europe/Berlin").unwrap();
            let builder = ScheduledJob::builder(&client, PATH, schedule, AtLeastOnce);
            let _jobs = [(); 2].map(|()| history.start_sleeper(builder.clone(), SECOND));
            sleep(MINUTE * 80).await;
            assert_eq!(history.times(), [expected]);
        });
    }
}
