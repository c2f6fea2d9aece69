//! Checks that holders are woken by events and deadlines, and not by polling.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::time::Duration;

use testkit::proxy::{HEARTBEAT, Proxy};
use tests::server::{Connect as _, TestServer};
use tokio::time::{Instant, sleep, timeout};
use zk_client::__private::ClientExt as _;
use zk_client::{Client, ErrorCode};
use zk_recipes::guard::LockState;
use zk_recipes::leader::LeaderTerm;
use zk_recipes::{InterProcessMutex, LeaderSelector};

const SECOND: Duration = Duration::from_secs(1);
const SESSION: Duration = Duration::from_secs(40);

async fn setup() -> (TestServer, Proxy, Client) {
    let server = TestServer::simulated(SECOND * 2);
    let proxy = server.proxy();
    let client = proxy.builder(SESSION).connect().await.unwrap();
    (server, proxy, client)
}

/// Returns how often `idle` is polled per session timeout.
async fn poll_rate(idle: impl Future) -> u32 {
    let (mut idle, mut polls) = (pin!(idle), 0);
    let counted = poll_fn(|cx| {
        polls += 1;
        idle.as_mut().poll(cx)
    });
    assert!(timeout(SESSION * 10, counted).await.is_err());
    polls / 10
}

#[tokio::test(start_paused = true)]
async fn idle_work_is_polled_a_few_times_per_session_timeout() {
    let (_server, _proxy, client) = setup().await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    let rate = guard.run(poll_rate(pending::<()>())).await.unwrap();
    assert!(rate <= 2, "{rate}");

    let selector = LeaderSelector::builder(&client, "/leader").build().unwrap();
    let job = async |_| Ok::<_, !>(poll_rate(pending::<()>()).await);
    let rate = selector.run(job).await.unwrap().unwrap();
    assert!(rate <= 3, "{rate}");
}

#[tokio::test(start_paused = true)]
async fn suspended_lock_reports_its_recovery_without_polling() {
    let (_server, proxy, client) = setup().await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    let mut states = guard.state_changes();
    assert_eq!(states.next().await, Some(LockState::Held));
    // The deadline passes and is extended again without any change to the connection.
    proxy.reject(HEARTBEAT, ErrorCode::THROTTLED_OP);
    let state = timeout(SESSION * 2, states.next()).await.unwrap();
    assert_eq!(state, Some(LockState::Suspended));
    assert_eq!(poll_rate(states.next()).await, 0);
    proxy.heal();
    let healed_at = Instant::now();
    let state = timeout(SESSION, states.next()).await.unwrap();
    assert_eq!((state, proxy.accepted()), (Some(LockState::Held), 1));
    assert!(healed_at.elapsed() < SESSION / 2);
}

#[tokio::test(start_paused = true)]
async fn job_is_warned_of_its_deadline_after_the_machine_resumes() {
    let (_server, proxy, client) = setup().await;
    let selector = LeaderSelector::builder(&client, "/leader").build().unwrap();
    let job = async |term: LeaderTerm| {
        sleep(SECOND).await;
        proxy.blackhole(true);
        client.simulate_suspend(SESSION / 2);
        term.cancellation_token().cancelled().await;
        proxy.heal();
        Ok::<_, !>(client.safe_for())
    };
    assert!(selector.run(job).await.unwrap().unwrap() > SECOND);
}
