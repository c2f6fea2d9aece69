//! Checks that locks remain safe during network partitions and leader elections, on Apache
//! ZooKeeper. The `ensemble` tests run the same scenarios on our server, on paused time.

use std::time::{Duration, Instant};

use testkit::apache::Distribution;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tokio::task::JoinSet;
use zk_client::Client;
use zk_recipes::guard::GuardTask;
use zk_recipes::{Guard, InterProcessMutex};

use crate::mixed::{Kind, MixedEnsemble};

async fn connect(hosts: String, timeout: Duration) -> Client {
    let builder = Client::builder(hosts).expect("the connect string should be valid");
    let client = builder.session_timeout(timeout).connect().await;
    client.expect("the client should connect")
}

/// Acquires a lock and spawns a task that runs a never-ending future under the lock's guard.
///
/// The task returns an error once the lock is no longer guaranteed to be held.
async fn hold(client: &Client, path: &str) -> (Guard, GuardTask<()>) {
    let mutex = InterProcessMutex::new(client, path).expect("the path should be valid");
    let guard = with_timeout(mutex.acquire())
        .await
        .expect("acquire should succeed");
    let work = guard.spawn(std::future::pending());
    (guard, work)
}

/// Checks that a lock holder stops working before it loses the lock when its server is partitioned.
///
/// A follower, the observer and the leader are partitioned in turn, without closing their
/// connections.
///
/// Each lock holder uses a different session timeout, starting with the minimum of two ticks.
///
/// # Panics
/// If another client acquires a lock while its holder is still working.
pub async fn isolated_holders_stop_in_time(apache: &Distribution, tick_ms: u32) {
    let (init, sync) = (8_000 / tick_ms, 4_000 / tick_ms);
    let settings = format!("tickTime={tick_ms}\ninitLimit={init}\nsyncLimit={sync}\n");
    let mut ensemble = MixedEnsemble::prepare(&settings, Some(apache), 3, 1);
    ensemble.route_through_proxies().await;
    for member in 0..4 {
        ensemble.start_member(member, Kind::Apache).await;
    }
    let tick = Duration::from_millis(tick_ms.into());
    for role in ["follower", "observer", "leader"] {
        let leader = ensemble.wait_all_serving().await;
        let isolated = match role {
            "follower" => (leader + 1) % 3,
            "observer" => 3,
            _ => leader,
        };
        let (mut holders, mut contenders) = (Vec::new(), JoinSet::new());
        for ticks in [2, 3, 5] {
            let path = format!("/{role}-{ticks}");
            let holder = connect(ensemble.addr(isolated), tick * ticks).await;
            let (guard, work) = hold(&holder, &path).await;
            holders.push(holder);
            let next = connect(ensemble.addr((leader + 2) % 3), tick * 20).await;
            contenders.spawn(async move {
                let mutex = InterProcessMutex::new(&next, &path).expect("the path should be valid");
                let _guard = mutex.acquire().await.expect("acquire should succeed");
                // `Guard::run` checks `safe_for` before each poll. Once `safe_for` is zero, the old
                // holder's work cannot continue, even if its task has not woken up yet.
                assert!(guard.safe_for().is_zero(), "{path} has two holders");
                assert!(work.await.is_err_and(|it| it.is_in_doubt() || it.is_lost()));
            });
        }
        outlive_first_deadline(&holders[1]).await;
        println!("isolating the {role} at tickTime={tick_ms}");
        let isolated_at = Instant::now();
        ensemble.isolate(Some(isolated));
        with_timeout(contenders.join_all()).await;
        println!(
            "other clients acquired all locks after {:?}",
            isolated_at.elapsed()
        );
        ensemble.isolate(None);
    }
}

/// Checks that a lock holder keeps working during a rolling restart, but stops when a majority of
/// the members is killed.
///
/// # Panics
/// If the lock holder's work stops during the restart, or keeps running after the quorum is lost.
pub async fn work_survives_rolling_restart_but_not_quorum_loss(apache: &Distribution) {
    let mut ensemble = MixedEnsemble::start(Some(apache), &[Kind::Apache; 3], 0).await;
    let client = connect(ensemble.connect_string(), Duration::from_secs(20)).await;
    let (_, work) = hold(&client, "/lock").await;
    outlive_first_deadline(&client).await;
    for member in 0..3 {
        ensemble.kill(member).await;
        ensemble.wait_all_serving().await;
        ensemble.start_member(member, Kind::Apache).await;
        ensemble.wait_all_serving().await;
    }
    assert!(
        !work.is_finished(),
        "the lock holder's work stopped during the rolling restart"
    );

    ensemble.kill(0).await;
    ensemble.kill(1).await;
    let stopped = with_timeout(work).await;
    assert!(stopped.is_err_and(|error| error.is_in_doubt()));
}

/// Waits until the client's initial `safe_for` deadline has passed or has been extended by a
/// heartbeat.
///
/// The initial deadline is computed when the session is created. A test must wait past it to
/// exercise heartbeats.
async fn outlive_first_deadline(client: &Client) {
    let first = Instant::now() + client.safe_for();
    // Use a margin to tell a real extension from clock noise. The margin is much larger than the
    // gap between two clock reads, but smaller than any heartbeat extension.
    let margin = client.session_timeout() / 8;
    eventually(
        "the initial `safe_for` deadline has passed or been extended",
        WAIT_TIMEOUT,
        async || {
            let (now, left) = (Instant::now(), client.safe_for());
            (left.is_zero() || now + left > first + margin).then_some(())
        },
    )
    .await;
}
