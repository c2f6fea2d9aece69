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

const TIMEOUT: Duration = Duration::from_secs(60);
const LATENCY: Duration = Duration::from_millis(150);
/// What requests may take beyond the limit.
const ANSWERS: Duration = Duration::from_secs(5);
const GRAIN: Duration = Duration::from_millis(2);

/// Tries with a limit; says whether it was granted, and how long that took.
async fn attempt(mutex: &InterProcessMutex, limit: Duration) -> (bool, Duration) {
    let started = Instant::now();
    let guard = mutex.acquire_timeout(limit).await.unwrap();
    (guard.is_some(), started.elapsed())
}

#[tokio::test(start_paused = true)]
async fn requests_take_no_time_from_the_limit_and_waiting_does() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let (wire, other) = (server.proxy(), server.proxy().client(TIMEOUT).await);
    let client = wire.client(TIMEOUT).await;
    let (mutex, other) = (super::mutex(&client), super::mutex(&other));
    wire.latency(LATENCY);
    // Free, with parents to be made, and with the node of the last guard on its way out.
    for _ in 0..3 {
        assert!(attempt(&mutex, Duration::ZERO).await.0);
    }
    let holder = other.acquire().await.unwrap();
    for limit in [Duration::ZERO, Duration::from_secs(3)] {
        let (granted, took) = attempt(&mutex, limit).await;
        assert!(!granted);
        let requests = took - limit;
        assert!(
            requests >= LATENCY * 2 && requests <= LATENCY * 6 + GRAIN,
            "{took:?}"
        );
        // It says so when it is in nobody's way any more.
        assert_eq!(participant_paths(&other).await.len(), 1);
    }
    // Let go in time.
    let let_go = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        holder.release().await.unwrap();
    };
    let ((granted, _), ()) = tokio::join!(attempt(&mutex, Duration::from_secs(3)), let_go);
    assert!(granted);
}

#[tokio::test(start_paused = true)]
async fn time_without_a_connection_counts_and_silence_has_an_end() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let wire = server.proxy();
    let client = wire.client(TIMEOUT).await;
    let mutex = super::mutex(&client);
    drop(mutex.acquire().await.unwrap());
    for limit in [Duration::ZERO, Duration::from_secs(3)] {
        // On a connection that stands: nobody knows yet that nothing will come.
        wire.blackhole(true);
        let (granted, took) = attempt(&mutex, limit).await;
        assert!(!granted && took <= limit + ANSWERS + GRAIN, "{took:?}");
        assert!(client.state().is_connected());
        // Without one.
        wire.disconnect_all();
        wait_state(&client, |state| !state.is_connected()).await;
        let (granted, took) = attempt(&mutex, limit).await;
        assert!(!granted && took <= limit + GRAIN, "{took:?}");
        // Back in time.
        let back = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            wire.blackhole(false);
        };
        let ((granted, _), ()) = tokio::join!(attempt(&mutex, Duration::from_secs(30)), back);
        assert!(granted);
    }
}

/// Who asks and does not queue has no use for a lock that is free some day.
#[tokio::test(start_paused = true)]
async fn questions_end_with_the_search_for_a_server() {
    let server = SimulatedServer::start(Duration::from_millis(100));
    let wire = server.proxy();
    let client = wire.client(TIMEOUT).await;
    let mutex = super::mutex(&client);
    wire.blackhole(true);
    wire.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    let unreachable = |error: Error| {
        let source = error.client_error().expect("the client's error");
        matches!(source.kind(), ErrorKind::Unreachable(_))
    };
    assert!(unreachable(mutex.try_acquire().await.unwrap_err()));
    assert!(unreachable(mutex.participants().await.unwrap_err()));
}

/// Curator's lock is re-entrant by thread. A task cannot be told from another one, so taking the lock again is waiting for oneself.
#[tokio::test(start_paused = true)]
async fn waiting_for_the_own_client_is_logged_once() {
    let (log, _guard) = LogCapture::start(Level::WARN);
    let server = SimulatedServer::start(Duration::from_millis(100));
    let (client, other) = (
        server.proxy().client(TIMEOUT).await,
        server.proxy().client(TIMEOUT).await,
    );
    let warnings = || log.lines_with("the same client holds");
    let held = super::mutex(&client).acquire().await.unwrap();
    let acquiring = |client| {
        let mutex = super::mutex(client);
        tokio::spawn(async move { mutex.acquire().await })
    };
    // Waits for another client, and that is no mistake.
    let _waits = acquiring(&other);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(warnings(), [] as [&str; 0]);
    held.release().await.unwrap();

    let path = "/locks/again";
    let mutex = InterProcessMutex::new(&client, path).unwrap();
    let held = mutex.acquire().await.unwrap();
    let again = tokio::spawn(async move { mutex.acquire().await });
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(warnings(), [] as [&str; 0], "a short wait is usual");
    tokio::time::sleep(Duration::from_secs(600)).await;
    let warned = warnings();
    assert_eq!(warned.len(), 1, "{warned:?}");
    assert!(
        warned[0].contains(path) && warned[0].contains("Guard::reenter"),
        "{warned:?}"
    );
    held.release().await.unwrap();
    again.await.unwrap().unwrap().release().await.unwrap();
}
