//! Tests for timeouts and the self-deadlock warning, in simulated time.
//!
//! Time spent waiting for the lock or for a connection counts toward the timeout. Time spent on
//! request round trips does not.

use std::time::Duration;

use tests::recipe_fixture::{participant_paths, wait_state};
use tests::recipe_support::locks::{TOLERANCE, new_mutex, proxied, simulated_server, world_acl};
use tests::recipe_support::start_outage;
use tests::server::Connect as _;
use tokio::time::Instant;
use zk_client::{ErrorKind, OpCode, Outcome, Perms};
use zk_recipes::guard::{LockState, LossReason};
use zk_recipes::locks::Revoker;
use zk_recipes::{Error, InterProcessMutex};

const SESSION_TIMEOUT: Duration = Duration::from_secs(60);
const LATENCY: Duration = Duration::from_millis(150);
/// The extra time that in-flight requests are given to complete after the timeout has elapsed.
const REPLY_GRACE_PERIOD: Duration = Duration::from_secs(5);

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
    let server = simulated_server();
    let (proxy, other) = (server.proxy(), server.proxy().client(SESSION_TIMEOUT).await);
    let client = proxy.client(SESSION_TIMEOUT).await;
    let (mutex, other) = (new_mutex(&client), new_mutex(&other));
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
    let (client, proxy) = proxied(&simulated_server(), SESSION_TIMEOUT).await;
    let mutex = new_mutex(&client);
    drop(mutex.acquire().await.unwrap());
    for timeout in [Duration::ZERO, Duration::from_secs(3)] {
        // The client still considers itself connected, but no reply will arrive.
        proxy.blackhole(true);
        let (acquired, elapsed) = timed_acquire(&mutex, timeout).await;
        assert!(acquired.unwrap_err().is_unreachable());
        let limit = timeout + REPLY_GRACE_PERIOD + TOLERANCE;
        assert!(elapsed <= limit, "{elapsed:?}");
        assert!(client.state().is_connected());
        // The client is disconnected.
        proxy.disconnect_all();
        wait_state(&client, |state| !state.is_connected()).await;
        let (acquired, elapsed) = timed_acquire(&mutex, timeout).await;
        assert!(acquired.unwrap_err().is_unreachable());
        assert!(elapsed <= timeout + TOLERANCE, "{elapsed:?}");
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
    let (client, proxy) = proxied(&simulated_server(), SESSION_TIMEOUT).await;
    let mutex = new_mutex(&client);
    proxy.blackhole(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    let is_unreachable = |error: Error| {
        let source = error.client_error().unwrap();
        matches!(source.kind(), ErrorKind::Unreachable(_))
    };
    assert!(is_unreachable(mutex.try_acquire().await.unwrap_err()));
    assert!(is_unreachable(mutex.participants().await.unwrap_err()));
}

#[tokio::test(start_paused = true)]
async fn with_lock_returns_the_output_if_the_release_stalls() {
    let server = simulated_server();
    let proxy = server.proxy();
    let mutex = new_mutex(&proxy.client(SESSION_TIMEOUT).await);
    let started = Instant::now();
    let work = mutex.with_lock(async |_| {
        proxy.stall_at_request(&[OpCode::DELETE]);
        "output"
    });
    assert_eq!(work.await.unwrap(), "output");
    assert!(started.elapsed() <= Duration::from_secs(1) + TOLERANCE);
    proxy.heal();
    let other = new_mutex(&server.proxy().client(SESSION_TIMEOUT).await);
    drop(other.acquire_timeout(Duration::from_secs(5)).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn outage_bounds_one_shot_calls_and_cleanup_continues() {
    let (client, proxy) = proxied(&simulated_server(), SESSION_TIMEOUT).await;
    let mutex = new_mutex(&client);
    let other = InterProcessMutex::new(&client, "/locks/other").unwrap();
    let guard = mutex.acquire().await.unwrap();
    let dropped = other.acquire().await.unwrap();
    start_outage(&client, &proxy).await;
    drop(dropped);
    let (started, limit) = (Instant::now(), Duration::from_secs(1));
    let assert_unreachable = |result: Result<(), Error>, outcome: Outcome| {
        let error = result.unwrap_err();
        assert!(error.is_unreachable(), "{error}");
        assert_eq!(error.outcome(), outcome, "{error}");
    };
    let waited = mutex.acquire_timeout(limit).await;
    assert_unreachable(waited.map(drop), Outcome::NotDone);
    assert_unreachable(other.try_acquire().await.map(drop), Outcome::NotDone);
    assert_unreachable(guard.verify().timeout(limit).await, Outcome::NotDone);
    let revoke = Revoker::attempt_revoke(&client, guard.path());
    assert_unreachable(revoke.timeout(limit).await, Outcome::NotDone);
    assert_unreachable(guard.release().timeout(limit).await, Outcome::Unknown);
    assert!(started.elapsed() < Duration::from_secs(25));
    proxy.heal();
    drop(
        mutex
            .acquire_timeout(Duration::from_secs(20))
            .await
            .unwrap(),
    );
}

#[tokio::test(start_paused = true)]
async fn revocation_interrupted_by_close_has_unknown_outcome() {
    let (client, proxy) = proxied(&simulated_server(), SESSION_TIMEOUT).await;
    let guard = new_mutex(&client).acquire().await.unwrap();
    proxy.stall_at_request(&[OpCode::SET_DATA]);
    let close = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        client.close().await
    };
    let (revoked, _) = tokio::join!(Revoker::attempt_revoke(&client, guard.path()), close);
    assert_eq!(revoked.unwrap_err().outcome(), Outcome::Unknown);
}

/// The write consumes the holder's watch, and the read that would set a new one fails.
#[tokio::test(start_paused = true)]
async fn holder_of_unreadable_node_is_suspended_and_notices_its_deletion() {
    let client = simulated_server().proxy().client(SESSION_TIMEOUT).await;
    let guard = new_mutex(&client).acquire().await.unwrap();
    guard.verify().await.unwrap();
    let (written, restricted) = tokio::join!(
        biased;
        client.set_data(guard.path(), "changed").send(),
        client.set_acl(guard.path(), world_acl(Perms::ADMIN)).send(),
    );
    written.and(restricted).unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(guard.state(), LockState::Suspended);
    client.delete(guard.path()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(guard.state(), LockState::Lost(LossReason::NodeDeleted));
}
