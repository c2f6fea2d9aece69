//! How long `acquire_timeout` takes, and what is logged of a wait that may never end. In simulated time: waiting counts, requests do
//! not.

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
/// What requests may take beyond the limit.
const REPLY_GRACE_PERIOD: Duration = Duration::from_secs(5);
const TOLERANCE: Duration = Duration::from_millis(2);

/// Tries with a limit; says whether it was granted, and how long that took.
async fn timed_acquire(mutex: &InterProcessMutex, timeout: Duration) -> (bool, Duration) {
    let started = Instant::now();
    let guard = mutex.acquire_timeout(timeout).await.unwrap();
    (guard.is_some(), started.elapsed())
}

#[tokio::test(start_paused = true)]
async fn acquire_timeout_counts_waiting_but_not_round_trips() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let (proxy, other) = (server.proxy(), server.proxy().client(SESSION_TIMEOUT).await);
    let client = proxy.client(SESSION_TIMEOUT).await;
    let (mutex, other) = (super::mutex(&client), super::mutex(&other));
    proxy.latency(LATENCY);
    // Free, with parents to be made, and with the node of the last guard on its way out.
    for _ in 0..3 {
        assert!(timed_acquire(&mutex, Duration::ZERO).await.0);
    }
    let holder = other.acquire().await.unwrap();
    for timeout in [Duration::ZERO, Duration::from_secs(3)] {
        let (acquired, elapsed) = timed_acquire(&mutex, timeout).await;
        assert!(!acquired);
        let request_time = elapsed - timeout;
        assert!(
            request_time >= LATENCY * 2 && request_time <= LATENCY * 6 + TOLERANCE,
            "{elapsed:?}"
        );
        // It says so when it is in nobody's way any more.
        assert_eq!(participant_paths(&other).await.len(), 1);
    }
    // Let go in time.
    let release = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        holder.release().await.unwrap();
    };
    let ((acquired, _), ()) = tokio::join!(timed_acquire(&mutex, Duration::from_secs(3)), release);
    assert!(acquired);
}

#[tokio::test(start_paused = true)]
async fn acquire_timeout_is_bounded_when_disconnected_or_unresponsive() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let proxy = server.proxy();
    let client = proxy.client(SESSION_TIMEOUT).await;
    let mutex = super::mutex(&client);
    drop(mutex.acquire().await.unwrap());
    for timeout in [Duration::ZERO, Duration::from_secs(3)] {
        // On a connection that stands: nobody knows yet that nothing will come.
        proxy.blackhole(true);
        let (acquired, elapsed) = timed_acquire(&mutex, timeout).await;
        assert!(
            !acquired && elapsed <= timeout + REPLY_GRACE_PERIOD + TOLERANCE,
            "{elapsed:?}"
        );
        assert!(client.state().is_connected());
        // Without one.
        proxy.disconnect_all();
        wait_state(&client, |state| !state.is_connected()).await;
        let (acquired, elapsed) = timed_acquire(&mutex, timeout).await;
        assert!(!acquired && elapsed <= timeout + TOLERANCE, "{elapsed:?}");
        // Back in time.
        let recover = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            proxy.blackhole(false);
        };
        let ((acquired, _), ()) =
            tokio::join!(timed_acquire(&mutex, Duration::from_secs(30)), recover);
        assert!(acquired);
    }
}

/// Who asks and does not queue has no use for a lock that is free some day.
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
        let source = error.client_error().expect("the client's error");
        matches!(source.kind(), ErrorKind::Unreachable(_))
    };
    assert!(is_unreachable(mutex.try_acquire().await.unwrap_err()));
    assert!(is_unreachable(mutex.participants().await.unwrap_err()));
}

/// Curator's lock is re-entrant by thread. A task cannot be told from another one, so taking the lock again is waiting for oneself.
#[tokio::test(start_paused = true)]
async fn waiting_for_lock_held_by_same_client_warns_once() {
    let (log, _guard) = LogCapture::start(Level::WARN);
    let server = SimulatedServer::start(Duration::from_millis(100));
    let (client, other) = (
        server.proxy().client(SESSION_TIMEOUT).await,
        server.proxy().client(SESSION_TIMEOUT).await,
    );
    let warnings = || log.lines_with("the same client holds");
    let held = super::mutex(&client).acquire().await.unwrap();
    let spawn_acquire = |client| {
        let mutex = super::mutex(client);
        tokio::spawn(async move { mutex.acquire().await })
    };
    // Waits for another client, and that is no mistake.
    let _waiter = spawn_acquire(&other);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(warnings(), [] as [&str; 0]);
    held.release().await.unwrap();

    let path = "/locks/again";
    let mutex = InterProcessMutex::new(&client, path).unwrap();
    let held = mutex.acquire().await.unwrap();
    let reacquire = tokio::spawn(async move { mutex.acquire().await });
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(warnings(), [] as [&str; 0], "a short wait is usual");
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
