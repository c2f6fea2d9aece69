//! Tests that every recipe that runs a job keeps the message of the job's error, and nothing else.

use std::fmt;
use std::time::Duration;

use testkit::wait::with_timeout;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::jobs::Service;
use tests::recipe_support::{TICK, assert_kind, assert_message, fails, ok, simulate};
use tokio::sync::mpsc::{self, error::SendError};
use zk_client::{BackgroundErrors, Outcome};
use zk_recipes::error::{ElectionError, JobError, PartitionError};
use zk_recipes::jobs::Guarantee;
use zk_recipes::leader::LeaderTerm;
use zk_recipes::partitions::Partitioner;
use zk_recipes::{Error, LeaderLatch, LeaderSelector};

#[derive(Debug)]
struct DiskFull {
    free_bytes: u64,
}

const DISK_FULL: DiskFull = DiskFull { free_bytes: 7 };

impl fmt::Display for DiskFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "only {} bytes are free", self.free_bytes)
    }
}

impl std::error::Error for DiskFull {}

async fn fail<A>(_argument: A) -> Result<(), DiskFull> {
    Err(DISK_FULL)
}

async fn panic<A>(_argument: A) -> Result<(), DiskFull> {
    panic!("intentional panic in the job")
}

async fn next_error(errors: &mut BackgroundErrors) -> Error {
    let reported = errors.next().await.unwrap();
    reported.error.downcast_ref::<Error>().unwrap().clone()
}

#[track_caller]
fn assert_disk_full(error: &Error) {
    assert_message(error, "only 7 bytes are free");
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[tokio::test(start_paused = true)]
async fn selector_returns_and_reports_the_error_of_its_job() {
    let (_server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
    let mut errors = client.background_errors();
    let handle = LeaderSelector::new(&client, "/once").unwrap().spawn(fail);
    let error = fails(handle.stopped()).await;
    assert_kind!(error, Election(ElectionError::JobFailed { .. }));
    assert_disk_full(&error);
    assert_disk_full(&fails(handle.shutdown()).await);
    assert_disk_full(&with_timeout(next_error(&mut errors)).await);
}

#[tokio::test(start_paused = true)]
async fn requeuing_selector_reports_the_error_of_its_job() {
    let (_server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
    let selector = |path| LeaderSelector::builder(&client, path).auto_requeue();

    let mut errors = client.background_errors();
    let running = selector("/run").build().unwrap();
    tokio::select! {
        result = running.run(fail) => panic!("the selector returned {result:?}"),
        error = with_timeout(next_error(&mut errors)) => assert_disk_full(&error),
    }

    let mut errors = client.background_errors();
    let _handle = selector("/spawn").build().unwrap().spawn(fail);
    assert_disk_full(&with_timeout(next_error(&mut errors)).await);
}

#[tokio::test(start_paused = true)]
async fn selector_returns_the_panic_of_its_job() {
    let (_server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
    let handle = LeaderSelector::new(&client, "/once").unwrap().spawn(panic);
    let error = fails(handle.stopped()).await;
    assert_kind!(error, Election(ElectionError::JobPanicked { .. }));
    assert_message(&error, "intentional panic in the job");
}

#[tokio::test(start_paused = true)]
async fn scheduled_job_reports_the_error_of_its_run() {
    let service = Service::new().await;
    let mut errors = service.client.background_errors();
    let _job = service.minutely(Guarantee::AtMostOnce).start(fail).unwrap();
    service.until("22:14:30").await;
    let error = with_timeout(next_error(&mut errors)).await;
    assert_kind!(error, Job(JobError::Failed { .. }));
    assert_disk_full(&error);
}

#[tokio::test(start_paused = true)]
async fn partitioner_reports_the_error_of_its_task() {
    let (_server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
    let mut errors = client.background_errors();
    let builder = Partitioner::builder(&client, "/group", ["only"]);
    let _member = builder.start(fail).unwrap();
    let error = with_timeout(next_error(&mut errors)).await;
    assert_kind!(error, Partition(PartitionError::TaskFailed { .. }));
    assert_message(&error, "partition \"only\"");
    assert_disk_full(&error);
}

type FailedSend<A> = std::future::Ready<Result<(), SendError<A>>>;

/// Returns a job that fails with an error that owns its argument, as `sender.send(run).await?`
/// does, and a channel that gets a message for each call.
fn failing_send<A: Send>() -> (
    impl FnOnce(A) -> FailedSend<A> + Clone + Send,
    mpsc::UnboundedReceiver<()>,
) {
    let (sender, calls) = mpsc::unbounded_channel();
    let job = move |argument| {
        sender.send(()).unwrap();
        std::future::ready(Err(SendError(argument)))
    };
    (job, calls)
}

#[tokio::test(start_paused = true)]
async fn stored_error_of_a_selector_does_not_keep_leadership() {
    let (_server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
    let _unread = client.background_errors();
    let selector = LeaderSelector::new(&client, "/leader").unwrap();
    let handle = selector.spawn(async |term: LeaderTerm| Err(SendError(term.guard())));
    let _stored = fails(handle.stopped()).await;

    let standby = LeaderLatch::start(&client, "/leader").unwrap();
    drop(ok(standby.leadership()).await);
}

#[tokio::test(start_paused = true)]
async fn unread_error_of_a_scheduled_job_does_not_keep_its_lock() {
    let service = Service::new().await;
    let _unread = service.client.background_errors();
    let (job, calls) = failing_send();
    let _job = service.minutely(Guarantee::AtMostOnce).start(job).unwrap();
    tokio::time::sleep(Duration::from_secs(5 * 60)).await;
    assert_eq!(calls.len(), 5);
}

#[tokio::test(start_paused = true)]
async fn unread_error_of_a_task_does_not_keep_its_partition() {
    let (_server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
    let _unread = client.background_errors();
    let (task, mut calls) = failing_send();
    let builder = Partitioner::builder(&client, "/group", ["only"]);
    let _member = builder.start(task).unwrap();
    for _ in 0..3 {
        with_timeout(calls.recv()).await.unwrap();
    }
}
