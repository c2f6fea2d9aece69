//! Tests for requeuing, shutdown, logging and the cost of leader elections, on paused time.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use testkit::log::{Level, LogCapture};
use testkit::proxy::{HEARTBEAT, Proxy};
use testkit::wait::with_timeout;
use tests::recipe_support::locks::{proxied, simulated_server};
use tests::recipe_support::{assert_kind, fails};
use tests::server::TestServer;
use tokio::sync::mpsc;
use tokio::task::coop;
use tokio::time::{Instant, sleep};
use zk_client::{Client, Outcome};
use zk_proto::OpCode;
use zk_recipes::error::{ElectionError, ErrorKind};
use zk_recipes::guard::LossReason;
use zk_recipes::inspect::Contenders;
use zk_recipes::leader::{
    CancellationToken, LeaderObserver, LeaderSelectorBuilder, LeaderSelectorHandle, LeaderState,
    LeaderTerm,
};
use zk_recipes::{Error, LeaderLatch, LeaderSelector};

const PATH: &str = "/election";
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(2);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

async fn connect(server: &TestServer) -> (Client, Proxy) {
    proxied(server, SESSION_TIMEOUT).await
}

fn selector(client: &Client, id: &str) -> LeaderSelectorBuilder {
    LeaderSelector::builder(client, PATH).id(id)
}

/// Starts a latch and waits until it is in the queue.
async fn latch(client: &Client, id: &str) -> LeaderLatch {
    let latch = LeaderLatch::builder(client, PATH).id(id).start().unwrap();
    settle().await;
    latch
}

/// Waits until every task is idle, which is when paused time advances.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

async fn ids(client: &Client) -> Vec<String> {
    let recipes = Contenders::read(client, PATH).await.unwrap().by_recipe;
    let participants = recipes
        .into_iter()
        .flat_map(|(_, participants)| participants);
    participants.map(|other| other.id().into_owned()).collect()
}

async fn start_outage(proxy: &Proxy) {
    proxy.refuse(true);
    proxy.disconnect_all();
    settle().await;
}

#[track_caller]
fn assert_elapsed(since: Instant, expected: Duration) {
    let elapsed = since.elapsed();
    assert!(elapsed.abs_diff(expected) < SECOND / 10, "{elapsed:?}");
}

fn election_error(error: &Error) -> Option<&ElectionError> {
    match error.kind() {
        ErrorKind::Election(error) => Some(error),
        _ => None,
    }
}

/// A job that is running and ignores its token.
struct StubbornJob {
    term: LeaderTerm,
    /// Canceled when the job is dropped.
    dropped: CancellationToken,
}

async fn spawn_stubborn(builder: LeaderSelectorBuilder) -> (LeaderSelectorHandle, StubbornJob) {
    let (sender, mut jobs) = mpsc::unbounded_channel();
    let handle = builder.build().unwrap().spawn(async move |term| {
        let dropped = CancellationToken::new();
        let _on_drop = dropped.clone().drop_guard();
        sender.send(StubbornJob { term, dropped }).ok();
        pending::<Result<(), Error>>().await
    });
    (handle, with_timeout(jobs.recv()).await.unwrap())
}

/// A job that needs one second to finish after it is signaled.
async fn polite_job(term: LeaderTerm) -> Result<(), Error> {
    term.cancelled().await;
    sleep(SECOND).await;
    assert_eq!(
        term.watcher().state(),
        zk_recipes::guard::LockState::Held,
        "leadership was released early"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn failed_job_is_reported_and_requeued_with_backoff() {
    for panics in [false, true] {
        let (log, _guard) = LogCapture::start(Level::WARN);
        let (client, _proxy) = connect(&simulated_server()).await;
        let mut errors = client.background_errors();
        let builder = selector(&client, "a").auto_requeue();
        let handle = builder.build().unwrap().spawn(async move |_| {
            assert!(!panics, "no disk");
            Err("no disk")
        });
        let error = with_timeout(errors.next()).await.unwrap().error;
        let error: &Error = error.downcast_ref().unwrap();
        let message = match election_error(error) {
            Some(ElectionError::JobPanicked { message, .. }) if panics => message,
            Some(ElectionError::JobFailed { message, .. }) if !panics => message,
            _ => panic!("{error}"),
        };
        assert_eq!(message, "no disk");

        // Leadership is released during the backoff.
        settle().await;
        assert_eq!(handle.state(), LeaderState::Waiting);
        assert!(ids(&client).await.is_empty());

        // At the minimum delay, there would be 240 terms.
        sleep(SECOND * 60).await;
        let failures = log.lines_with("no disk").len();
        assert!((6..25).contains(&failures), "{failures}");

        // A shutdown does not wait for the backoff.
        let started = Instant::now();
        handle.shutdown().await.unwrap();
        assert_elapsed(started, Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn backoff_resets_after_long_term() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let (sender, mut starts) = mpsc::unbounded_channel();
    let terms = Arc::new(AtomicUsize::new(0));
    let builder = selector(&client, "a").requeue_delay(SECOND, SECOND * 8);
    let _handle = builder.auto_requeue().build().unwrap().spawn(move |_| {
        let (sender, terms) = (sender.clone(), Arc::clone(&terms));
        async move {
            sender.send(Instant::now()).unwrap();
            if terms.fetch_add(1, Ordering::Relaxed) == 20 {
                sleep(SECOND * 8).await;
            }
            Err("no disk")
        }
    });
    for _ in 0..20 {
        starts.recv().await.unwrap();
    }
    let long_term = starts.recv().await.unwrap();
    starts.recv().await.unwrap();
    assert_elapsed(long_term, SECOND * 9);
}

#[tokio::test(start_paused = true)]
async fn job_that_returns_immediately_does_not_spin() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let shutdown = CancellationToken::new();
    let builder = selector(&client, "a").shutdown_token(shutdown.clone());
    let selector = builder.auto_requeue().build().unwrap();
    let terms = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&terms);
    let run = tokio::spawn(async move {
        let job = async move |_| Ok::<_, Error>(counter.fetch_add(1, Ordering::Relaxed));
        selector.run(job).await
    });
    sleep(Duration::from_millis(1_900)).await;
    assert_eq!(terms.load(Ordering::Relaxed), 8);
    shutdown.cancel();
    assert!(run.await.unwrap().unwrap_err().is_closed());
}

#[tokio::test(start_paused = true)]
async fn invalid_requeue_delay_is_rejected() {
    let (client, _proxy) = connect(&simulated_server()).await;
    for min in [Duration::ZERO, SECOND * 2] {
        let error = selector(&client, "a").requeue_delay(min, SECOND).build();
        assert_kind!(error.unwrap_err(), InvalidArgument(_));
    }
}

#[tokio::test(start_paused = true)]
async fn spawned_selector_that_does_not_requeue_reports_failed_job() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let mut errors = client.background_errors();
    let selector = selector(&client, "a").build().unwrap();
    let handle = selector.spawn(async |_| -> Result<(), Error> { panic!("no disk") });
    let error = fails(handle.stopped()).await;
    assert_eq!(error.to_string(), "/election: the job panicked: no disk");
    let reported = with_timeout(errors.next()).await.unwrap();
    assert_eq!(reported.error.to_string(), error.to_string());
    assert_eq!(handle.state(), LeaderState::Closed);
    assert!(ids(&client).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn job_finishes_before_leadership_is_released_however_shutdown_starts() {
    let (client, _proxy) = connect(&simulated_server()).await;
    for trigger in ["handle", "parent token", "drop"] {
        let parent = CancellationToken::new();
        let builder = selector(&client, "a").shutdown_token(parent.clone());
        let handle = builder.auto_requeue().build().unwrap().spawn(polite_job);
        let mut states = handle.state_changes();
        assert_eq!(states.next().await, Some(LeaderState::Waiting));
        assert!(states.next().await.unwrap().is_leading() && handle.is_leading());
        drop(handle.clone());
        sleep(SECOND * 5).await;

        let started = Instant::now();
        match trigger {
            "handle" => handle.shutdown().await.unwrap(),
            "parent token" => {
                parent.cancel();
                handle.stopped().await.unwrap();
            }
            _ => drop(handle),
        }
        while with_timeout(states.next()).await.is_some() {}
        assert_elapsed(started, SECOND);
        assert_eq!(parent.is_cancelled(), trigger == "parent token");
        assert!(ids(&client).await.is_empty(), "{trigger}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_that_ignores_its_token_is_dropped_after_grace_period() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let (handle, job) = spawn_stubborn(selector(&client, "a")).await;
    let waiter = selector(&client, "b").build().unwrap().spawn(polite_job);
    settle().await;
    assert_eq!(ids(&client).await, ["a", "b"]);
    let started = Instant::now();
    waiter.shutdown().await.unwrap();
    assert_eq!(ids(&client).await, ["a"]);
    handle.shutdown().await.unwrap();
    assert_elapsed(started, DEFAULT_GRACE_PERIOD);
    assert!(job.term.is_cancelled() && job.dropped.is_cancelled());
    assert!(ids(&client).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn job_that_exhausts_cooperative_budget_is_still_signaled() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let selector = selector(&client, "a").build().unwrap();
    let run = selector.run(async |term| {
        assert!(selector.interrupt_leadership());
        for _ in 0..10_000 {
            coop::consume_budget().await;
        }
        Ok::<_, Error>(term.is_cancelled())
    });
    assert!(run.await.unwrap().unwrap());
}

/// Debug builds copy a future several times on the stack, so a large one can overflow it.
#[tokio::test(start_paused = true)]
async fn run_future_is_small() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let size = size_of_val(&selector(&client, "a").build().unwrap().run(polite_job));
    assert!(size < 8 << 10, "{size}");
}

#[tokio::test(start_paused = true)]
async fn selector_shutdown_is_bounded_during_outage_and_cleanup_continues() {
    let server = simulated_server();
    let (other, _other_proxy) = connect(&server).await;
    let (client, proxy) = connect(&server).await;
    let (handle, job) = spawn_stubborn(selector(&client, "a")).await;
    let shutdown = CancellationToken::new();
    let waiter = selector(&client, "b").shutdown_token(shutdown.clone());
    let waiter = waiter.build().unwrap();
    let spawned_waiter = selector(&client, "c").shutdown_token(shutdown.clone());
    let spawned_waiter = spawned_waiter.build().unwrap().spawn(polite_job);
    let waiter = tokio::spawn(async move { waiter.run(polite_job).await });
    settle().await;
    start_outage(&proxy).await;

    let started = Instant::now();
    shutdown.cancel();
    let (leader, spawned_waiter, ()) =
        tokio::join!(handle.shutdown(), spawned_waiter.stopped(), async {
            assert!(waiter.await.unwrap().unwrap_err().is_closed());
            assert_elapsed(started, SHUTDOWN_TIMEOUT);
            assert!(job.dropped.is_cancelled());
        });
    assert_elapsed(started, DEFAULT_GRACE_PERIOD + SHUTDOWN_TIMEOUT);
    for error in [leader.unwrap_err(), spawned_waiter.unwrap_err()] {
        assert!(error.is_unreachable() && error.outcome() == Outcome::Unknown);
    }
    assert_eq!(ids(&other).await.len(), 3);

    let session = client.session_id();
    proxy.heal();
    sleep(SECOND * 5).await;
    handle.shutdown().await.unwrap();
    assert!(ids(&other).await.is_empty() && client.session_id() == session);
}

#[tokio::test(start_paused = true)]
async fn grace_period_never_outlasts_safety_deadline() {
    let (client, proxy) = connect(&simulated_server()).await;
    let builder = selector(&client, "a").grace_period(SESSION_TIMEOUT * 10);
    let (handle, job) = spawn_stubborn(builder).await;
    proxy.blackhole(true);
    settle().await;
    let (started, safe_for) = (Instant::now(), client.safe_for());
    drop(handle);
    job.dropped.cancelled().await;
    assert_eq!(started.elapsed().as_millis(), safe_for.as_millis());
}

#[tokio::test(start_paused = true)]
async fn job_is_signaled_ahead_of_safety_deadline() {
    let long = SESSION_TIMEOUT * 10;
    for (grace_period, warning) in [(SECOND, SECOND), (long, SESSION_TIMEOUT / 10)] {
        let (client, proxy) = connect(&simulated_server()).await;
        let builder = selector(&client, "a").grace_period(grace_period);
        let (handle, job) = spawn_stubborn(builder).await;
        // Neither a healthy session nor a short outage signals the job.
        for phase in 0..20 {
            sleep(SESSION_TIMEOUT * 2 + SESSION_TIMEOUT / 60 * phase).await;
            proxy.blackhole(true);
            sleep(SESSION_TIMEOUT / 3).await;
            proxy.blackhole(false);
        }
        sleep(SESSION_TIMEOUT).await;
        assert!(!job.term.is_cancelled());

        proxy.blackhole(true);
        job.term.cancelled().await;
        let signaled = Instant::now();
        assert!(!job.dropped.is_cancelled());
        job.dropped.cancelled().await;
        assert_elapsed(signaled, warning);
        assert!(handle.stopped().await.unwrap_err().is_in_doubt());
    }
}

#[tokio::test(start_paused = true)]
async fn job_gets_no_grace_period_once_leadership_is_lost() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let (handle, job) = spawn_stubborn(selector(&client, "a")).await;
    client.delete(job.term.watcher().path()).await.unwrap();
    settle().await;
    assert!(job.term.is_cancelled() && job.dropped.is_cancelled());
    assert!(handle.stopped().await.unwrap_err().is_lost());
}

#[tokio::test(start_paused = true)]
async fn latch_is_closed_through_any_clone_or_by_dropping_all() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let (first, second) = (latch(&client, "a").await, latch(&client, "b").await);
    drop(first.clone());
    let mut states = second.state_changes();
    let clone = second.clone();
    let waiting = tokio::spawn(async move { clone.leadership().await });
    settle().await;
    assert!(first.is_leading());

    let clone = second.clone();
    tokio::try_join!(second.close(), clone.close()).unwrap();
    assert_eq!(ids(&client).await.len(), 1);
    let error = waiting.await.unwrap().unwrap_err();
    assert!(error.is_closed() && election_error(&error) == Some(&ElectionError::Closed));
    assert_eq!(states.next().await, Some(LeaderState::Closed));
    assert_eq!(states.next().await, None);

    let _states = first.state_changes();
    drop(first);
    settle().await;
    assert!(ids(&client).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn resigning_latch_stops_its_work_and_goes_to_back_of_queue() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let first = latch(&client, "a").await;
    let (second, _third) = (latch(&client, "b").await, latch(&client, "c").await);
    let term = first.leadership().await.unwrap();
    let (token, reason) = (term.fencing_token(), LossReason::Resigned);
    let mut states = first.state_changes();
    assert_eq!(states.next().await, Some(LeaderState::Leading(token)));
    assert!(!second.resign() && first.resign() && !first.resign());
    let stopped = term.run(pending::<()>()).await.unwrap_err();
    assert_kind!(stopped, Lost(LossReason::Resigned));
    assert_eq!(
        states.next().await,
        Some(LeaderState::Lost { token, reason })
    );
    settle().await;
    assert!(!second.is_leading(), "the old term still has a guard");
    term.release().await.unwrap();
    settle().await;
    assert!(second.is_leading());
    assert_eq!(first.position().await.unwrap(), Some(2));
}

#[tokio::test(start_paused = true)]
async fn latch_close_is_bounded_during_outage_and_cleanup_continues() {
    let server = simulated_server();
    let (other, _other_proxy) = connect(&server).await;
    let (client, proxy) = connect(&server).await;
    let latches = [latch(&client, "a").await, latch(&client, "b").await];
    start_outage(&proxy).await;
    for latch in &latches {
        let started = Instant::now();
        let error = latch.close().await.unwrap_err();
        assert!(error.is_unreachable() && error.outcome() == Outcome::Unknown);
        assert_elapsed(started, SHUTDOWN_TIMEOUT);
    }
    let session = client.session_id();
    proxy.heal();
    for latch in &latches {
        latch.close().timeout(SECOND * 10).await.unwrap();
    }
    assert!(ids(&other).await.is_empty() && client.session_id() == session);
}

#[tokio::test(start_paused = true)]
async fn timed_waits_distinguish_outage_from_contention() {
    let (client, proxy) = connect(&simulated_server()).await;
    let (_leader, waiter) = (latch(&client, "a").await, latch(&client, "b").await);
    let selector = || LeaderSelector::new(&client, "/selector").unwrap();
    let _leading_selector = selector().spawn(polite_job);
    settle().await;
    let errors = async || {
        [
            waiter.leadership_timeout(SECOND).await.unwrap_err(),
            fails(selector().run_timeout(SECOND, polite_job)).await,
        ]
    };
    assert!(errors().await.iter().all(Error::is_timed_out));
    start_outage(&proxy).await;
    assert!(errors().await.iter().all(Error::is_unreachable));

    let error = waiter.leader().timeout(SECOND).await.unwrap_err();
    assert!(error.is_unreachable());
    let observer = LeaderObserver::new(&client, PATH).unwrap();
    let error = observer.leader().await.unwrap_err();
    assert!(error.is_unreachable() && error.outcome() == Outcome::NotDone);
}

/// Asserts that another task runs while `step`, which never has to wait, is called in a loop.
async fn assert_yields(what: &str, mut step: impl AsyncFnMut()) {
    let other = tokio::spawn(async {});
    for _ in 0..1_000 {
        step().await;
        if other.is_finished() {
            return;
        }
    }
    panic!("{what} starved the runtime");
}

#[tokio::test(start_paused = true)]
async fn loops_over_ready_methods_let_other_tasks_run() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let latch = latch(&client, "a").await;
    assert_yields("leadership", async || {
        let term = latch.leadership().await.unwrap();
        term.run(async {}).await.unwrap();
    })
    .await;
    assert_yields("leadership_timeout", async || {
        drop(latch.leadership_timeout(SECOND).await.unwrap());
    })
    .await;
    assert_yields("a new stream", async || {
        latch.state_changes().next().await.unwrap();
    })
    .await;
    assert_yields("the client's stream", async || {
        client.state_changes().next().await.unwrap();
    })
    .await;

    let shutdown = CancellationToken::new();
    shutdown.cancel();
    let selector = selector(&client, "b").shutdown_token(shutdown);
    let selector = selector.build().unwrap();
    assert_yields("run", async || {
        assert!(selector.run(polite_job).await.unwrap_err().is_closed());
    })
    .await;
    let handle = selector.spawn(polite_job);
    settle().await;
    assert_yields("stopped", async || handle.stopped().await.unwrap()).await;

    let mut leaders = LeaderObserver::new(&client, PATH).unwrap().changes();
    client.close().await.unwrap();
    leaders.next().await.unwrap().unwrap_err();
    assert_yields("an ended stream", async || {
        assert!(leaders.next().await.is_none());
    })
    .await;
}

/// Asserts that the log has one line for the start and one for the end of each term of `id`.
#[track_caller]
fn assert_terms_logged(log: &LogCapture, id: &str, reasons: &[&str]) {
    let lines = log.lines_with(&format!(" path={PATH} id={id:?} token="));
    assert_eq!(lines.len(), reasons.len() * 2, "{}", log.text());
    for (term, reason) in lines.chunks(2).zip(reasons) {
        assert!(term[0].contains("gained leadership"), "{term:?}");
        let is_loss = term[1].contains("WARN");
        assert_eq!(term[1].contains("lost leadership"), is_loss, "{term:?}");
        assert_ne!(
            term[1].contains("leadership term ended"),
            is_loss,
            "{term:?}"
        );
        assert!(term[1].ends_with(&format!("reason={reason}")), "{term:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_term_is_logged_once_with_reason_and_warns_only_of_a_loss() {
    const LEFT: &str = "the participant left the election";
    let (log, _guard) = LogCapture::start(Level::INFO);
    let (client, _proxy) = connect(&simulated_server()).await;

    let first = latch(&client, "a").await;
    let node = first.leader().await.unwrap().unwrap().path;
    client.delete(&node).await.unwrap();
    settle().await;
    assert!(first.resign());
    drop(first.leadership().await.unwrap());
    first.close().await.unwrap();
    first.close().await.unwrap();
    let reasons = ["its node was deleted", "the leader resigned", LEFT];
    assert_terms_logged(&log, "a", &reasons);

    // A guard keeps the term alive after its latch is dropped.
    let term = latch(&client, "b").await.leadership().await.unwrap();
    settle().await;
    assert_eq!(log.lines_with("id=\"b\"").len(), 1);
    term.release().await.unwrap();
    settle().await;
    assert_terms_logged(&log, "b", &[LEFT]);

    let selector = selector(&client, "c").build().unwrap();
    let completed = selector.run(async |_| Ok::<_, Error>(())).await;
    completed.unwrap().unwrap();
    let failed = selector.run(async |_| Err::<(), _>("no disk")).await;
    failed.unwrap().unwrap_err();
    let canceled = tokio::time::timeout(SECOND, selector.run(polite_job));
    canceled.await.unwrap_err();
    let handle = selector.spawn(polite_job);
    settle().await;
    assert!(selector.requeue() && selector.interrupt_leadership());
    sleep(SECOND * 2).await;
    handle.shutdown().await.unwrap();
    let interrupted = "the job was interrupted";
    let reasons = [
        "the job completed",
        "the job failed",
        LEFT,
        interrupted,
        LEFT,
    ];
    assert_terms_logged(&log, "c", &reasons);

    let _last = latch(&client, "d").await;
    client.close().await.unwrap();
    settle().await;
    assert_terms_logged(&log, "d", &["the client was closed"]);
    assert_eq!(
        log.lines_with("WARN"),
        log.lines_with("its node was deleted")
    );
}

/// Counts the requests that `action` and its consequences cause.
async fn cost<T>(proxies: &[Proxy], action: impl Future<Output = T>) -> usize {
    let count = || {
        let requests = proxies.iter().flat_map(Proxy::requests);
        let periodic = [OpCode::PING, HEARTBEAT];
        requests.filter(|op| !periodic.contains(op)).count()
    };
    let before = count();
    action.await;
    settle().await;
    count() - before
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: 1,000 participants"]
async fn request_counts_do_not_grow_with_1000_participants() {
    const PARTICIPANTS: usize = 1_000;
    const OBSERVERS: usize = 10;
    let server = simulated_server();
    // Neighbors in the queue use different sessions, as they would in production.
    let (even, odd) = (connect(&server).await, connect(&server).await);
    let (clients, proxies) = ([even.0, odd.0], [even.1, odd.1]);
    clients[0].create(PATH, "").await.unwrap();
    let mut latches = Vec::new();
    let joined = cost(&proxies, async {
        for index in 0..PARTICIPANTS {
            latches.push(latch(&clients[index % 2], &index.to_string()).await);
        }
    });
    // Curator needs three each. The others watch the latch's own node and the second one ahead.
    assert_eq!(joined.await, PARTICIPANTS * 5 - 2);
    let last = &latches[PARTICIPANTS - 1];
    for latch in &latches {
        let mut states = latch.state_changes();
        tokio::spawn(async move { while states.next().await.is_some() {} });
    }

    assert_eq!(cost(&proxies, last.leader()).await, 2);
    assert_eq!(cost(&proxies, last.position()).await, 1);
    assert_eq!(cost(&proxies, last.participants()).await, 1 + PARTICIPANTS);
    // The waiter removes its watches and its node. The next two list the queue and set a watch.
    assert!(cost(&proxies, latches[500].close()).await <= 7);
    assert!(proxies[0].requests().contains(&OpCode::REMOVE_WATCHES));
    // The next leader need not list the queue again. The waiter behind it does.
    assert_eq!(cost(&proxies, latches[0].close()).await, 2);
    assert!(latches[1].is_leading());

    for _ in 0..OBSERVERS {
        let mut leaders = LeaderObserver::new(&clients[0], PATH).unwrap().changes();
        tokio::spawn(async move { while leaders.next().await.is_some() {} });
    }
    settle().await;
    assert!(cost(&proxies, latches[700].close()).await <= 7);
    assert!(cost(&proxies, latches[1].close()).await <= 2 + OBSERVERS * 2);
}
