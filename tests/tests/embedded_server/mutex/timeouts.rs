//! Tests for `acquire_timeout` timing and the self-deadlock warning, in simulated time.
//!
//! Time spent waiting for the lock or for a connection counts toward the timeout. Time spent on
//! request round trips does not.

use std::time::Duration;

use testkit::log::{Level, LogCapture};
use tests::backend::Connect as _;
use tests::recipe_fixture::{participant_paths, wait_state};
use tests::simulated::SimulatedServer;
use tokio::time::Instant;
use zk_client::ErrorKind;
use zk_recipes::{Error, InterProcessMutex};

const SESSION_TIMEOUT: Duration = Duration::from_secs(60);
const LATENCY: Duration = Duration::from_millis(150);
/// The extra time that in-flight requests are given to complete after the timeout has elapsed.
const REPLY_GRACE_PERIOD: Duration = Duration::from_secs(5);
const TOLERANCE: Duration = Duration::from_millis(2);

/// Calls `acquire_timeout` and returns its result and how long the call took.
async fn timed_acquire(
    mutex: &InterProcessMutex,
    timeout: Duration,
) -> (Result<(), Error>, Duration) {
    let started = Instant::now();
    let result = mutex.acquire_timeout(timeout).await.map(drop);
    (result, started.elapsed())
}

#[tokio::test(start_paused = true)]
async fn acquire_timeout_excludes_time_spent_on_round_trips() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let (proxy, other) = (server.proxy(), server.proxy().client(SESSION_TIMEOUT).await);
    let client = proxy.client(SESSION_TIMEOUT).await;
    let (mutex, other) = (super::mutex(&client), super::mutex(&other));
    proxy.latency(LATENCY);
    // A call with a zero timeout still acquires a free lock, even if parent nodes must be created
    // or the previous guard's node is still being deleted.
    for _ in 0..3 {
        timed_acquire(&mutex, Duration::ZERO).await.0.unwrap();
    }
    let holder = other.acquire().await.unwrap();
    for timeout in [Duration::ZERO, Duration::from_secs(3)] {
        let (acquired, elapsed) = timed_acquire(&mutex, timeout).await;
        assert!(acquired.unwrap_err().is_timed_out());
        let request_time = elapsed - timeout;
        assert!(
            request_time >= LATENCY * 2 && request_time <= LATENCY * 6 + TOLERANCE,
            "{elapsed:?}"
        );
        // The call returns only after its contender node has been deleted.
        assert_eq!(participant_paths(&other).await.len(), 1);
    }
    // The holder releases before the timeout.
    let release = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        holder.release().await.unwrap();
    };
    let ((acquired, _), ()) = tokio::join!(timed_acquire(&mutex, Duration::from_secs(3)), release);
    acquired.unwrap();
}

#[tokio::test(start_paused = true)]
async fn acquire_timeout_does_not_hang_during_outage() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let proxy = server.proxy();
    let client = proxy.client(SESSION_TIMEOUT).await;
    let mutex = super::mutex(&client);
    drop(mutex.acquire().await.unwrap());
    for timeout in [Duration::ZERO, Duration::from_secs(3)] {
        // The client still considers itself connected, but no reply will arrive.
        proxy.blackhole(true);
        let (acquired, elapsed) = timed_acquire(&mutex, timeout).await;
        assert!(
            acquired.unwrap_err().is_unreachable()
                && elapsed <= timeout + REPLY_GRACE_PERIOD + TOLERANCE,
            "{elapsed:?}"
        );
        assert!(client.state().is_connected());
        // The client is disconnected.
        proxy.disconnect_all();
        wait_state(&client, |state| !state.is_connected()).await;
        let (acquired, elapsed) = timed_acquire(&mutex, timeout).await;
        assert!(
            acquired.unwrap_err().is_unreachable() && elapsed <= timeout + TOLERANCE,
            "{elapsed:?}"
        );
        // The connection recovers before the timeout.
        let recover = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            proxy.blackhole(false);
        };
        let ((acquired, _), ()) =
            tokio::join!(timed_acquire(&mutex, Duration::from_secs(30)), recover);
        acquired.unwrap();
    }
}

/// `try_acquire` and `participants` do not wait for the lock, so they must not wait indefinitely
/// for a connection either.
#[tokio::test(start_paused = true)]
async fn try_acquire_and_participants_fail_when_no_server_is_reachable() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let proxy = server.proxy();
    let client = proxy.client(SESSION_TIMEOUT).await;
    let mutex = super::mutex(&client);
    proxy.blackhole(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    let is_unreachable = |error: Error| {
        let source = error
            .client_error()
            .expect("the error wraps a client error");
        matches!(source.kind(), ErrorKind::Unreachable(_))
    };
    assert!(is_unreachable(mutex.try_acquire().await.unwrap_err()));
    assert!(is_unreachable(mutex.participants().await.unwrap_err()));
}

/// Unlike Curator's lock, which is reentrant per thread, this mutex cannot tell tasks apart. A task
/// that acquires it twice deadlocks, so the mutex logs a warning.
#[tokio::test(start_paused = true)]
async fn warning_is_logged_once_if_client_waits_for_its_own_lock() {
    let (log, _guard) = LogCapture::start(Level::WARN);
    let server = SimulatedServer::start(Duration::from_millis(100));
    let (client, other) = (
        server.proxy().client(SESSION_TIMEOUT).await,
        server.proxy().client(SESSION_TIMEOUT).await,
    );
    let warnings = || log.lines_with("waiting for a lock held by the same client");
    let held = super::mutex(&client).acquire().await.unwrap();
    let spawn_acquire = |client| {
        let mutex = super::mutex(client);
        tokio::spawn(async move { mutex.acquire().await })
    };
    // Waiting for another client's lock is normal and must not warn.
    let _waiter = spawn_acquire(&other);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(warnings(), [] as [&str; 0]);
    held.release().await.unwrap();

    let path = "/locks/again";
    let mutex = InterProcessMutex::new(&client, path).unwrap();
    let held = mutex.acquire().await.unwrap();
    let reacquire = tokio::spawn(async move { mutex.acquire().await });
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(
        warnings(),
        [] as [&str; 0],
        "a short wait must not log a warning"
    );
    tokio::time::sleep(Duration::from_secs(600)).await;
    let lines = warnings();
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert!(
        lines[0].contains(path) && lines[0].contains("Guard::reenter"),
        "{lines:?}"
    );
    held.release().await.unwrap();
    reacquire.await.unwrap().unwrap().release().await.unwrap();
}
