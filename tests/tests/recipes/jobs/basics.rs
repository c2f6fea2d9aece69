//! Tests of scheduled jobs that run on every server.

use std::time::Duration;

use testkit::wait::with_timeout;
use tests::recipe_support::jobs::{History, SECOND, assert_consecutive, every, now};
use tests::recipe_support::{
    FATES, assert_kind, assert_message, create, fails, ok, setup, setup_pair, setup_proxied,
    wait_for,
};
use zk_client::retry::{RetryForever, RetryNTimes};
use zk_client::{Client, OpCode};
use zk_recipes::jobs::Guarantee::{AtLeastOnce, AtMostOnce};
use zk_recipes::jobs::{
    Backlog, Guarantee, JobBuilder, JobControl, JobStatus, MissedPeriods, RunOutcome, ScheduledJob,
};

const PERIOD: Duration = Duration::from_millis(100);

fn job(client: &Client, path: &str, guarantee: Guarantee) -> JobBuilder {
    ScheduledJob::builder(client, path, every(PERIOD), guarantee)
}

#[tokio::test]
async fn replicas_run_each_period_once_and_anyone_can_read_the_status() {
    let (fixture, first, second) = setup_pair("job-once").await;
    let (path, history) = (&fixture.path, History::default());
    assert_eq!(ok(JobStatus::read(&first, path)).await, None);
    let replicas = [&first, &second].map(|client| {
        let builder = job(client, path, AtLeastOnce).id("web");
        history.start_sleeper(builder, PERIOD / 10)
    });
    with_timeout(history.wait(4)).await;
    for replica in replicas {
        assert!(ok(replica.status()).await.is_some());
        ok(replica.shutdown()).await;
    }
    let calls = history.calls();
    assert_consecutive(&calls, PERIOD);

    let observer = fixture.client().await;
    let status = ok(JobStatus::read(&observer, path)).await.unwrap();
    let (run, last) = (status.last_run().unwrap(), calls.last().unwrap().scheduled);
    assert_eq!((run.scheduled, &*run.replica), (last, "web"));
    assert_eq!(run.outcome, RunOutcome::Succeeded);
    assert_eq!(status.next_run.unwrap(), last + PERIOD);
    assert_eq!((status.last_success, status.pending), (Some(last), None));
    let stored = observer.get_data(format!("{path}/state")).await.unwrap();
    let stored = String::from_utf8_lossy(&stored.data);
    assert!(stored.contains(&format!("\"{last}\"")), "{stored}");
}

#[tokio::test]
async fn lost_state_writes_neither_repeat_nor_skip_a_period() {
    for guarantee in [AtMostOnce, AtLeastOnce] {
        for fate in FATES {
            // The writes that create the status, start a run and finish it.
            for nth in 1..=3 {
                let name = format!("job-lost-{guarantee:?}-{fate:?}-{nth}");
                let (fixture, client, proxy) = setup_proxied(&name).await;
                let (history, mut errors) = (History::default(), client.background_errors());
                proxy.disconnect_at_request(OpCode::MULTI, nth, fate);
                let builder = job(&client, &fixture.path, guarantee);
                let replica = history.start_sleeper(builder, Duration::ZERO);
                let calls = with_timeout(history.wait(2)).await;
                ok(replica.shutdown()).await;
                assert_eq!(proxy.accepted(), 2, "{name}");
                assert!(calls.iter().all(|call| call.attempt == 1), "{name}");
                assert_consecutive(&calls, PERIOD);
                ok(client.close()).await;
                assert!(errors.next().await.is_none(), "{name}");
            }
        }
    }
}

#[tokio::test]
async fn foreign_state_is_reported_and_left_alone() {
    let (fixture, client) = setup("job-foreign").await;
    let (path, history) = (&fixture.path, History::default());
    let (state, mut errors) = (format!("{path}/state"), client.background_errors());
    create(&client, &state, r#"{"owner": "billing"}"#).await;
    let builder = job(&client, path, AtMostOnce);
    let replica = history.start_sleeper(builder, Duration::ZERO);
    let error = with_timeout(errors.next()).await.unwrap().to_string();
    assert!(error.contains("does not contain a job's data"), "{error}");
    assert_kind!(fails(replica.status()).await, Deserialize(_));
    assert_eq!(client.get_data(&state).await.unwrap().stat.version, 0);
    assert!(history.calls().is_empty());

    client.delete(&state).await.unwrap();
    with_timeout(history.wait(1)).await;
    ok(client.close()).await;
}

#[tokio::test]
async fn contradictory_options_are_rejected() {
    let (fixture, client) = setup("job-options").await;
    let job = |guarantee| job(&client, &fixture.path, guarantee);
    let skip = MissedPeriods::SkipAfter;
    for (builder, reason) in [
        (job(AtLeastOnce).missed_periods(skip(SECOND)), "cannot skip"),
        (job(AtMostOnce).retry(RetryForever::new(SECOND)), "retried"),
        (job(AtMostOnce).missed_periods(skip(PERIOD)), "a second"),
        (job(AtMostOnce).max_clock_skew(Duration::ZERO), "a second"),
        (job(AtMostOnce).run_timeout(Duration::ZERO), "zero"),
        (job(AtMostOnce).id("x".repeat(257)), "256 bytes"),
    ] {
        let error = builder.start(async |_| Ok::<_, String>(())).unwrap_err();
        assert_kind!(error, InvalidArgument(_));
        assert_message(&error, reason);
    }
}

#[tokio::test]
async fn another_process_pauses_triggers_skips_and_resumes() {
    let (fixture, client, operator) = setup_pair("job-control").await;
    let (path, history) = (&fixture.path, History::default());
    let control = JobControl::new(&operator, path).unwrap();
    assert_message(&fails(control.pause()).await, "no scheduled job");
    let replica = history.start_sleeper(job(&client, path, AtLeastOnce), Duration::ZERO);
    with_timeout(history.wait(1)).await;
    ok(control.pause()).await;
    ok(control.trigger()).await;
    let status = async || ok(replica.status()).await.unwrap();
    wait_for("the triggered run, and a backlog", async || {
        let status = status().await;
        let run = status.last_run().unwrap();
        run.is_triggered && run.finished.is_some() && status.next_run.unwrap() < now()
    })
    .await;
    let (paused, calls) = (status().await, history.calls().len());
    ok(control.skip_backlog()).await;
    ok(control.resume(Backlog::RunAll)).await;
    assert_message(&fails(control.resume(Backlog::RunNone)).await, "not paused");
    assert!(
        with_timeout(history.wait(calls + 1)).await[calls].scheduled > paused.next_run.unwrap()
    );
    ok(replica.shutdown()).await;
}

#[tokio::test]
async fn job_that_was_created_paused_starts_paused() {
    let (fixture, client) = setup("job-created-paused").await;
    let (path, history) = (&format!("{}/new", fixture.path), History::default());
    let control = JobControl::new(&client, path).unwrap();
    let status = async || ok(JobStatus::read(&client, path)).await.unwrap();
    ok(control.create_paused()).await;
    let created = status().await;
    assert!(created.paused_since.is_some() && created.next_run.is_none());
    assert_message(&fails(control.trigger()).await, "no replica has started");

    let replica = history.start_sleeper(job(&client, path, AtMostOnce), Duration::ZERO);
    let is_old = |time| time + PERIOD * 2 < now();
    wait_for("a backlog", async || {
        status().await.next_run.is_some_and(is_old)
    })
    .await;
    ok(control.create_paused()).await;
    assert_message(
        &fails(control.resume(Backlog::FailIfSeveral)).await,
        "still paused",
    );
    assert_eq!(status().await.paused_since, created.paused_since);
    assert!(history.calls().is_empty());
    let due = ok(control.resume(Backlog::RunLatest)).await;
    let first = &with_timeout(history.wait(1)).await[0];
    assert_eq!(
        first.covers_from + PERIOD * u32::try_from(due - 1).unwrap(),
        first.scheduled
    );
    ok(replica.shutdown()).await;
}

#[tokio::test]
async fn rolling_deploy_loses_neither_a_period_nor_a_trigger() {
    let (fixture, client) = setup("job-deploy").await;
    let (path, history) = (&fixture.path, History::default());
    let builder = job(&client, path, AtLeastOnce);
    let builder = builder
        .retry(RetryNTimes::new(0, SECOND))
        .grace_period(Duration::ZERO);
    let old = history.start(builder.clone(), |_| std::future::pending());
    with_timeout(history.wait(1)).await;
    ok(JobControl::new(&client, path).unwrap().trigger()).await;
    ok(old.shutdown()).await;
    let new = history.start_sleeper(builder, Duration::ZERO);
    assert_eq!(with_timeout(history.wait(2)).await[1].attempt, 2);
    wait_for("the extra run", async || {
        history.calls().iter().any(|it| it.is_triggered)
    })
    .await;
    ok(new.shutdown()).await;
}
