//! Tests of pausing, triggering and skipping, and of a job's timeout and history.

use std::future::pending;
use std::time::Duration;

use tests::recipe_support::FATES;
use tests::recipe_support::jobs::{HOUR, MINUTE, PATH, SECOND, Service, minutes};
use tokio::time::sleep;
use zk_client::OpCode;
use zk_client::retry::{RetryForever, RetryNTimes, RetryUntilElapsed};
use zk_recipes::jobs::Guarantee::{AtLeastOnce, AtMostOnce};
use zk_recipes::jobs::{Backlog, JobControl, MissedPeriods, RunOutcome, SkipReason};

#[tokio::test(start_paused = true)]
async fn pause_survives_a_restart_and_its_periods_run_unless_they_are_skipped() {
    for (skips, expected) in [
        (false, &["22:14", "22:15", "22:16"][..]),
        (true, &["22:16"]),
    ] {
        let service = Service::new().await;
        let (old, control) = (service.start(MINUTE, AtLeastOnce), service.control());
        sleep(SECOND).await;
        control.pause().await.unwrap();
        service.until("22:14:30").await;
        old.shutdown().await.unwrap();
        let _new = service.start(MINUTE, AtLeastOnce);
        service.until("22:15:30").await;
        assert!(service.history.calls().is_empty());
        assert_eq!(service.status().await.due(), None);
        if skips {
            control.skip_backlog().await.unwrap();
        }
        control.resume(Backlog::RunAll).await.unwrap();
        service.until("22:16:01").await;
        assert_eq!(service.history.times(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn distant_operator_can_pause_a_job_that_never_rests() {
    let service = Service::new().await;
    let (client, _proxy) = service.connect().await;
    let builder = service.job(&client, Duration::from_millis(1), AtLeastOnce);
    let _job = service.history.start_sleeper(builder, Duration::ZERO);
    service.history.wait(1).await;
    let (operator, proxy) = service.connect().await;
    proxy.latency(SECOND / 5);
    let control = JobControl::new(&operator, PATH).unwrap();
    control.pause().timeout(SECOND * 3).await.unwrap();
    let calls = service.history.calls().len();
    sleep(SECOND * 5).await;
    assert_eq!(service.history.calls().len(), calls);
}

#[tokio::test(start_paused = true)]
async fn pause_stops_a_start_that_is_already_on_its_way() {
    let service = Service::new().await;
    let (client, proxy) = service.connect().await;
    let builder = service.job(&client, MINUTE, AtMostOnce);
    let _job = service.history.start_sleeper(builder, SECOND);
    service.until("22:13:59").await;
    let control = service.control();
    proxy
        .before_request(OpCode::MULTI, 1, control.pause())
        .await
        .unwrap();
    sleep(SECOND * 5).await;
    assert!(service.history.calls().is_empty());
}

#[tokio::test(start_paused = true)]
async fn trigger_runs_once_despite_a_lost_reply_and_keeps_the_schedule() {
    for op in [OpCode::SET_DATA, OpCode::MULTI] {
        for fate in FATES {
            let service = Service::new().await;
            let _jobs = [(); 2].map(|()| service.start(MINUTE, AtMostOnce));
            sleep(SECOND).await;
            let (operator, proxy) = service.connect().await;
            proxy.disconnect_at_request(op, 1, fate);
            JobControl::new(&operator, PATH)
                .unwrap()
                .trigger()
                .await
                .unwrap();
            service.until("22:14:30").await;
            assert_eq!(service.history.times(), ["22:13", "22:14"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn trigger_hastens_a_retry_and_skip_gives_up_on_it() {
    let service = Service::new().await;
    let builder = service.minutely(AtLeastOnce).retry(RetryForever::new(HOUR));
    let _job = service.history.start(builder, async |_| Err("no".into()));
    service.until("22:15:30").await;
    assert_eq!(service.status().await.due().map(minutes).unwrap(), "22:14");
    service.control().trigger().await.unwrap();
    sleep(SECOND).await;
    assert!(service.status().await.triggered.is_some());
    service.control().skip_backlog().await.unwrap();
    assert_eq!(
        service.status().await.last_skip.unwrap().reason,
        SkipReason::Requested
    );
    service.until("22:16:01").await;
    assert_eq!(service.history.times(), ["22:14", "22:14", "22:16"]);
}

#[tokio::test(start_paused = true)]
async fn skip_during_a_hung_run_covers_only_the_periods_until_then() {
    let service = Service::new().await;
    let hung = service
        .history
        .start_sleeper(service.minutely(AtLeastOnce), HOUR);
    service.until("22:30:30").await;
    assert_eq!(service.status().await.due().map(minutes).unwrap(), "22:15");
    service.control().skip_backlog().await.unwrap();
    assert_eq!(minutes(service.status().await.next_run.unwrap()), "22:31");
    hung.shutdown().await.unwrap();
    service.until("22:32:30").await;
    let _job = service.start(MINUTE, AtLeastOnce);
    sleep(SECOND).await;
    assert_eq!(service.history.times(), ["22:14", "22:31", "22:32"]);
}

#[tokio::test(start_paused = true)]
async fn timeout_signals_a_run_and_then_drops_it_with_its_tasks() {
    let service = Service::new().await;
    let mut errors = service.client.background_errors();
    let builder = service.minutely(AtLeastOnce).run_timeout(SECOND * 5);
    let _job = service.history.start(builder, async |run| {
        match run.attempt() {
            1 => run.guard().spawn(pending()).await.unwrap(),
            2 => run.cancellation_token().cancelled().await,
            _ => assert!(!run.cancellation_token().is_cancelled()),
        }
        Ok(())
    });
    service.until("22:14:50").await;
    let error = errors.next().await.unwrap().to_string();
    assert!(error.contains("run_timeout of 5s"), "{error}");
    let runs = service.status().await.history.into_iter();
    let runs = runs.map(|it| {
        (
            it.outcome,
            it.started.duration_until(it.finished.unwrap()).as_secs(),
        )
    });
    assert_eq!(
        Vec::from_iter(runs),
        [
            (RunOutcome::Succeeded, 0),
            (RunOutcome::TimedOut, 5),
            (RunOutcome::TimedOut, 15)
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn history_keeps_the_last_ten_runs() {
    let service = Service::new().await;
    let _job = service.start(MINUTE, AtMostOnce);
    service.until("22:30:30").await;
    let runs = service.status().await.history.into_iter().rev();
    assert_eq!(
        Vec::from_iter(runs.map(|it| minutes(it.scheduled))),
        service.history.times()[7..]
    );
}

#[tokio::test(start_paused = true)]
async fn resume_runs_the_chosen_periods_whatever_the_jobs_policy() {
    use MissedPeriods::{RunAll, RunLatest, SkipAfter};
    for (missed, backlog, due, runs) in [
        (RunAll, Backlog::RunNone, 480, 0),
        (RunAll, Backlog::RunLatest, 480, 1),
        (RunAll, Backlog::RunAll, 20, 20),
        (RunLatest, Backlog::RunAll, 20, 20),
        (SkipAfter(SECOND), Backlog::RunAll, 20, 20),
        (SkipAfter(SECOND), Backlog::RunLatest, 20, 1),
        (SkipAfter(SECOND), Backlog::FailIfSeveral, 1, 1),
    ] {
        let service = Service::new().await;
        let builder = service.job(&service.client, SECOND * 4, AtMostOnce);
        let _job = service
            .history
            .start_sleeper(builder.missed_periods(missed), Duration::ZERO);
        sleep(SECOND * 2).await;
        service.control().pause().await.unwrap();
        sleep(SECOND * 4 * due).await;
        assert_eq!(
            service.control().resume(backlog).await.unwrap(),
            due as usize
        );
        sleep(SECOND).await;
        assert_eq!(
            service.history.calls().len(),
            runs,
            "{missed:?} {backlog:?}"
        );
        sleep(SECOND * 2).await;
        assert_eq!(service.history.calls().len(), runs + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn elapsed_time_of_a_retry_policy_counts_from_each_periods_first_attempt() {
    let service = Service::new().await;
    let policy = RetryUntilElapsed::new(SECOND * 10, SECOND * 4);
    let builder = service
        .job(&service.client, HOUR, AtLeastOnce)
        .retry(policy);
    let _job = service.history.start(builder, async |_| Err("no".into()));
    sleep(SECOND).await;
    service.control().pause().await.unwrap();
    sleep(HOUR * 3).await;
    assert_eq!(service.control().resume(Backlog::RunAll).await.unwrap(), 3);
    sleep(MINUTE).await;
    // The attempts at 0, 4 and 8 seconds are retried.
    let calls = service.history.calls();
    let attempts: Vec<_> = calls.iter().map(|call| call.attempt).collect();
    assert_eq!(attempts, [1, 2, 3, 4].repeat(3));
}

#[tokio::test(start_paused = true)]
async fn backlog_of_a_pause_survives_a_change_of_schedule() {
    for resumes_first in [false, true] {
        let service = Service::new().await;
        let (old, control) = (service.start(MINUTE, AtLeastOnce), service.control());
        sleep(SECOND).await;
        control.pause().await.unwrap();
        service.until("22:19:10").await;
        old.shutdown().await.unwrap();
        if resumes_first {
            assert_eq!(control.resume(Backlog::RunAll).await.unwrap(), 6);
        }
        let _new = service.start(MINUTE * 2, AtLeastOnce);
        sleep(SECOND).await;
        if !resumes_first {
            assert_eq!(control.resume(Backlog::RunAll).await.unwrap(), 3);
        }
        sleep(SECOND).await;
        assert_eq!(service.history.times(), ["22:14", "22:16", "22:18"]);
        let skip = service.status().await.last_skip.unwrap();
        assert_eq!(
            (&*minutes(skip.from), skip.reason),
            ("22:15", SkipReason::ScheduleChanged)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn rollback_during_a_pause_restores_the_backlog() {
    let service = Service::new().await;
    service.control().create_paused().await.unwrap();
    for period in [MINUTE, HOUR, MINUTE] {
        let job = service.start(period, AtLeastOnce);
        sleep(MINUTE * 2).await;
        job.shutdown().await.unwrap();
    }
    assert_eq!(service.control().resume(Backlog::RunAll).await.unwrap(), 6);
    assert_eq!(service.status().await.last_skip, None);
}

#[tokio::test(start_paused = true)]
async fn repeating_a_trigger_does_not_postpone_it() {
    let service = Service::new().await;
    let builder = service.job(&service.client, SECOND, AtMostOnce);
    let _job = service.history.start_sleeper(builder, SECOND * 2);
    sleep(SECOND * 10).await;
    for _ in 0..8 {
        service.control().trigger().await.unwrap();
        sleep(SECOND * 3).await;
    }
    assert!(service.history.calls().iter().any(|it| it.is_triggered));
}

#[tokio::test(start_paused = true)]
async fn shutdowns_and_lost_sessions_do_not_use_up_the_retries() {
    let service = Service::new().await;
    let builder = service.job(&service.client, MINUTE * 15, AtLeastOnce);
    let builder = builder.retry(RetryNTimes::new(2, SECOND));
    for calls in [1, 3, 5] {
        let job = service.history.start_sleeper(builder.clone(), HOUR);
        service.history.wait(calls).await;
        service.server.kill_session(&service.client).await;
        service.history.wait(calls + 1).await;
        job.shutdown().await.unwrap();
    }
    let _job = service.history.start(builder, async |_| Err("no".into()));
    sleep(MINUTE).await;
    assert_eq!(service.history.times(), ["22:15"; 6 + 3]);
    let status = service.status().await;
    assert_eq!(
        (status.failed_periods, status.last_skip.unwrap().reason),
        (1, SkipReason::RetryLimit)
    );
}

#[tokio::test(start_paused = true)]
async fn triggered_run_survives_a_deploy_during_a_pause_but_is_not_retried() {
    let service = Service::new().await;
    let old = service
        .history
        .start_sleeper(service.minutely(AtLeastOnce), HOUR);
    sleep(SECOND).await;
    service.control().pause().await.unwrap();
    service.control().trigger().await.unwrap();
    service.history.wait(1).await;
    old.shutdown().await.unwrap();
    let _new = service
        .history
        .start(service.minutely(AtLeastOnce), async |_| Err("no".into()));
    sleep(MINUTE * 2).await;
    assert_eq!(service.history.times(), ["22:13"; 2]);
    service.control().resume(Backlog::RunNone).await.unwrap();
    assert!(service.history.wait(3).await[2].is_triggered);
}
