//! Tests that a lock holder stops in time when members fail, and only then.
//!
//! `system::partitions` runs the same scenarios on Apache ZooKeeper.

use std::future::pending;
use std::time::Duration;

use testkit::wait::with_timeout;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, ClientBuilder};
use zk_recipes::{Guard, InterProcessMutex};

use crate::support::{builder_for, connect, connect_to, ensemble_builder, start_ensemble};

#[derive(Debug, Clone, Copy)]
enum Role {
    Leader,
    Follower,
    Observer,
}

async fn acquire(client: &Client) -> Guard {
    let mutex = InterProcessMutex::new(client, "/lock").unwrap();
    mutex.acquire().await.unwrap()
}

/// Partitions a holder together with its member, and returns whether its work stops before a waiter
/// on the majority side gets the lock.
async fn stops_in_time(
    role: Role,
    tick_ms: u64,
    session_ticks: u32,
    configure: fn(ClientBuilder) -> ClientBuilder,
) -> bool {
    let tick = Duration::from_millis(tick_ms);
    let builder = ensemble_builder().observers(matches!(role, Role::Observer).into());
    let ensemble = builder.tick_time(tick).start().await.unwrap();
    let leader = ensemble.wait_for_leader().await;
    let isolated = match role {
        Role::Leader => leader,
        Role::Follower => (leader + 1) % 3,
        Role::Observer => 3,
    };
    let session = tick * session_ticks;
    let holder = configure(builder_for(&ensemble, &[isolated])).session_timeout(session);
    let guard = acquire(&holder.connect().await.unwrap()).await;
    let waiter = connect_to(&ensemble, (leader + 2) % 3).await;
    // From now on, the deadline depends on heartbeats.
    guard.run(sleep(session)).await.unwrap();

    let others: Vec<_> = (0..3).filter(|it| *it != isolated).collect();
    ensemble.partition(&[&others]);
    let started = Instant::now();
    let stopped = async {
        let error = guard.run(pending::<()>()).await.unwrap_err();
        assert!(error.is_in_doubt() || error.is_lost(), "{error}");
        started.elapsed()
    };
    let granted = async {
        let next = timeout(session + tick * 20, acquire(&waiter)).await;
        assert!(next.unwrap().fencing_token() > guard.fencing_token());
        started.elapsed()
    };
    let (stopped, granted) = tokio::join!(stopped, granted);
    println!("{role:?}, session {session:?}: stopped at {stopped:?}, granted at {granted:?}");
    stopped < granted
}

#[tokio::test(start_paused = true)]
async fn holder_on_partitioned_leader_stops_in_time_with_default_settings() {
    assert!(stops_in_time(Role::Leader, 500, 20, |it| it).await);
}

#[tokio::test(start_paused = true)]
async fn holder_on_partitioned_leader_stops_in_time_with_production_settings() {
    assert!(stops_in_time(Role::Leader, 2000, 20, |it| it).await);
}

#[tokio::test(start_paused = true)]
async fn holder_with_short_session_stops_in_time_on_any_member() {
    for role in [Role::Leader, Role::Follower, Role::Observer] {
        for tick_ms in [200, 1000] {
            for session_ticks in [2, 3, 5] {
                assert!(stops_in_time(role, tick_ms, session_ticks, |it| it).await);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn holder_without_quorum_heartbeat_stops_too_late() {
    let configure = ClientBuilder::without_quorum_heartbeat;
    assert!(!stops_in_time(Role::Observer, 200, 2, configure).await);
}

#[tokio::test(start_paused = true)]
async fn work_survives_rolling_restart_but_not_quorum_loss() {
    let mut ensemble = start_ensemble(3).await;
    let client = connect(&ensemble).await;
    let guard = acquire(&client).await;
    let rolling_restart = async {
        for member in 0..3 {
            sleep(client.session_timeout()).await;
            ensemble.kill(member).await;
            with_timeout(ensemble.wait_until_serving()).await;
            ensemble.restart(member).await.unwrap();
        }
        sleep(client.session_timeout()).await;
    };
    guard.run(rolling_restart).await.unwrap();

    ensemble.kill(0).await;
    ensemble.kill(1).await;
    let stopped = with_timeout(guard.run(pending::<()>())).await;
    assert!(stopped.unwrap_err().is_in_doubt());
}
