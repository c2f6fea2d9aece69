//! Work that the safety deadline cancels must not share its fencing token with later work.

use std::future::pending;
use std::sync::mpsc;
use std::time::Duration;

use testkit::proxy::Proxy;
use testkit::wait::with_timeout;
use tests::recipe_support::locks::{proxied, simulated_server};
use tests::recipe_support::{assert_kind, assert_message, assert_times_out, fails, next_ok, ok};
use tokio::time::{advance, sleep};
use zk_client::{Client, Outcome};
use zk_recipes::guard::{LockState, LossReason, StopWhen};
use zk_recipes::jobs::{Guarantee, JobControl, RunOutcome, Schedule, ScheduledJob};
use zk_recipes::locks::InterProcessMultiLock;
use zk_recipes::{DistributedQueue, Guard, InterProcessMutex, LeaderLatch};

const TIMEOUT: Duration = Duration::from_secs(10);
const STEP: Duration = Duration::from_millis(10);
const CANCELED: LockState = LockState::Lost(LossReason::WorkCanceled);

fn mutex(client: &Client, path: &str) -> InterProcessMutex {
    InterProcessMutex::new(client, path).unwrap()
}

/// Cuts off a client that holds something until its safety deadline has passed, and checks that
/// its session survives.
async fn outlast_deadline(client: &Client, proxy: &Proxy) {
    let session = client.session_id();
    // The deadline of a new session is as late as its expiry.
    sleep(TIMEOUT * 2).await;
    proxy.blackhole(true);
    while !client.safe_for().is_zero() {
        sleep(STEP).await;
    }
    sleep(STEP).await;
    proxy.blackhole(false);
    assert!(client.wait_until_safe(session).await);
}

async fn cancel_work(guard: &Guard, client: &Client, proxy: &Proxy) {
    let (result, ()) = tokio::join!(guard.run(pending::<()>()), outlast_deadline(client, proxy));
    let error = result.unwrap_err();
    assert_kind!(error, MayHaveExpired);
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert_message(&error, "acquire it again to continue");
}

#[tokio::test(start_paused = true)]
async fn canceled_work_loses_the_lock_and_frees_it_although_the_guard_remains() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let mutex = mutex(&client, "/lock");
    let guard = ok(mutex.acquire()).await;
    cancel_work(&guard, &client, &proxy).await;

    assert_eq!(guard.state(), CANCELED);
    assert_kind!(fails(guard.verify()).await, Lost(LossReason::WorkCanceled));
    let error = fails(guard.run(async { panic!("ran with the old token") })).await;
    assert_kind!(error, Lost(LossReason::WorkCanceled));
    assert!(error.is_transient() && error.outcome() == Outcome::NotDone);

    let next = ok(mutex.acquire()).await;
    assert!(next.fencing_token() > guard.fencing_token());
    drop(guard);
    ok(next.verify()).await;
}

#[tokio::test(start_paused = true)]
async fn latch_rejoins_with_a_higher_token_after_canceled_work() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let latch = LeaderLatch::start(&client, "/leader").unwrap();
    let term = ok(latch.leadership()).await;
    cancel_work(&term, &client, &proxy).await;
    assert!(ok(latch.leadership()).await.fencing_token() > term.fencing_token());
}

#[tokio::test(start_paused = true)]
async fn guard_recovers_if_no_work_was_canceled() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let guard = ok(mutex(&client, "/lock").acquire()).await;
    ok(guard.run(async {})).await;
    let lenient = guard.run_until(StopWhen::Lost, outlast_deadline(&client, &proxy));
    let never_started = async {
        while !guard.safe_for().is_zero() {
            sleep(STEP / 2).await;
        }
        fails(guard.run(async {})).await
    };
    let (lenient, error) = tokio::join!(lenient, never_started);
    lenient.unwrap();
    assert_kind!(error, MayHaveExpired);
    assert_eq!(error.outcome(), Outcome::NotDone);
    ok(guard.verify()).await;
}

#[tokio::test(start_paused = true)]
async fn all_work_under_the_guard_stops_with_the_error_of_its_policy() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let guard = ok(mutex(&client, "/lock").acquire()).await;
    let task = guard.spawn(pending::<()>());
    let lenient = guard.run_until(StopWhen::Lost, pending::<()>());
    let (lenient, ()) = tokio::join!(lenient, cancel_work(&guard, &client, &proxy));
    assert_kind!(lenient.unwrap_err(), Lost(LossReason::WorkCanceled));
    assert_kind!(fails(task).await, MayHaveExpired);
}

#[tokio::test(start_paused = true)]
async fn work_that_an_enclosing_delivery_cancels_loses_its_own_guard() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let queue = DistributedQueue::new(&client, "/jobs").unwrap();
    ok(queue.put("job")).await;
    let mut consumer = queue.consume();
    let delivery = next_ok(consumer.next()).await;
    let guard = ok(mutex(&client, "/lock").acquire()).await;

    let work = delivery.run(guard.run(pending::<()>()));
    let (result, ()) = tokio::join!(work, outlast_deadline(&client, &proxy));
    assert_kind!(result.unwrap_err(), MayHaveExpired);
    assert_eq!(guard.state(), CANCELED);
    // A delivery has no token, so it recovers.
    ok(delivery.ack()).await;
}

#[tokio::test(start_paused = true)]
async fn node_remains_until_blocking_work_has_returned() {
    let server = simulated_server();
    let (client, proxy) = proxied(&server, TIMEOUT).await;
    let other = mutex(&proxied(&server, TIMEOUT).await.0, "/lock");
    let guard = ok(mutex(&client, "/lock").acquire()).await;
    let (started_tx, started) = mpsc::channel();
    let (finish, finished) = mpsc::channel();
    let blocking = guard.spawn_blocking(move |_| {
        started_tx.send(()).unwrap();
        finished.recv().unwrap();
    });
    started.recv().unwrap();

    let is_kept = async {
        cancel_work(&guard, &client, &proxy).await;
        assert_times_out(other.acquire_timeout(TIMEOUT)).await;
    };
    // Paused time does not advance by itself while blocking work runs.
    let clock = async {
        loop {
            advance(STEP / 10).await;
        }
    };
    tokio::select! {
        () = is_kept => {}
        () = clock => {}
    }
    finish.send(()).unwrap();
    assert_kind!(blocking.await.unwrap_err(), MayHaveExpired);
    assert!(ok(other.acquire()).await.fencing_token() > guard.fencing_token());
}

#[tokio::test(start_paused = true)]
async fn blocking_work_that_returns_after_the_deadline_loses_its_guard() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let guard = ok(mutex(&client, "/lock").acquire()).await;
    let session = client.session_id();
    // The deadline of a new session is as late as its expiry.
    sleep(TIMEOUT * 2).await;
    let (started_tx, started) = mpsc::channel();
    let (finish, finished) = mpsc::channel();
    let blocking = guard.spawn_blocking(move |_| {
        started_tx.send(()).unwrap();
        finished.recv().unwrap();
    });
    started.recv().unwrap();
    proxy.blackhole(true);
    while !client.safe_for().is_zero() {
        advance(STEP).await;
    }
    finish.send(()).unwrap();
    let error = blocking.await.unwrap_err();
    assert_kind!(error, MayHaveExpired);
    assert!(error.is_transient(), "{error}");
    proxy.blackhole(false);
    assert!(client.wait_until_safe(session).await);
    assert_eq!(guard.state(), CANCELED);
    let next = ok(mutex(&client, "/lock").acquire()).await;
    assert!(next.fencing_token() > guard.fencing_token());
}

#[tokio::test(start_paused = true)]
async fn multi_lock_keeps_its_node_in_a_healthy_session() {
    let server = simulated_server();
    let (client, proxy) = proxied(&server, TIMEOUT).await;
    let (healthy, _healthy_proxy) = proxied(&server, TIMEOUT).await;
    let both = InterProcessMultiLock::builder()
        .lock(&mutex(&client, "/a"))
        .lock(&mutex(&healthy, "/b"));
    let guard = ok(both.build().unwrap().acquire()).await;
    cancel_work(&guard, &client, &proxy).await;

    assert_eq!(guard.state(), CANCELED);
    drop(ok(mutex(&client, "/a").acquire()).await);
    let other = mutex(&client, "/b");
    assert_times_out(other.acquire_timeout(TIMEOUT)).await;
    drop(guard);
    drop(ok(other.acquire()).await);
}

#[tokio::test(start_paused = true)]
async fn scheduled_job_records_a_canceled_run_as_interrupted() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let (started_tx, mut started) = tokio::sync::mpsc::unbounded_channel();
    let yearly = Schedule::cron("@yearly", "UTC").unwrap();
    let builder = ScheduledJob::builder(&client, "/job", yearly, Guarantee::AtMostOnce);
    let run = move |_| {
        started_tx.send(()).unwrap();
        pending::<Result<(), zk_recipes::Error>>()
    };
    let job = builder.start(run).unwrap();
    sleep(TIMEOUT).await;
    let control = JobControl::new(&client, "/job").unwrap();
    ok(control.trigger()).await;
    with_timeout(started.recv()).await;

    outlast_deadline(&client, &proxy).await;
    sleep(TIMEOUT).await;
    let status = ok(job.status()).await.unwrap();
    assert_eq!(status.last_run().unwrap().outcome, RunOutcome::Interrupted);
}
