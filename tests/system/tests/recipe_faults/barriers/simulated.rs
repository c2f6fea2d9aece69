//! Barrier tests in simulated time.
//!
//! Each chaos test runs for up to an hour of simulated time. Members join, time out, lose their
//! sessions, and are canceled at arbitrary points. No member may pass the barrier before all have
//! arrived, no member may hang, and no nodes or watches may leak.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::proxy::{Direction, Proxy, RequestFate};
use testkit::wait::eventually;
use testkit::{scaled, seed};
use tests::recipe_support::{TICK, assert_times_out, assert_unreachable, child_names, fails};
use tests::server::{Connect as _, TestServer};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, CreateMode, OpCode, Outcome};
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier, Error};

use crate::locks::simulated_chaos::{network_faults, random_millis, run_time};

const PATH: &str = "/barriers/a";
const TIMEOUT: Duration = Duration::from_secs(9);
/// The timeout for a single barrier operation. It is long enough to allow for outages.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);
const MEMBERS: u32 = 3;

/// Returns `None` if a timed wait expired, because of either the other members or an outage.
fn unless_expired<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_timed_out() || error.is_unreachable() => Ok(None),
        result => result.map(Some),
    }
}

/// Waits until the server has no watches and `path` has no children other than `allowed`.
async fn wait_until_empty(server: &TestServer, path: &str, allowed: &[&str]) {
    let client: Client = server.proxy().client(TIMEOUT).await;
    eventually("no nodes or watches", STEP_TIMEOUT, async || {
        let names = child_names(&client, path).await;
        let is_empty = names.iter().all(|name| allowed.contains(&name.as_str()));
        (is_empty && server.watches() == 0).then_some(())
    })
    .await;
}

/// Members repeatedly enter and leave, sometimes timing out or being canceled.
#[tokio::test(start_paused = true)]
async fn double_barrier_makes_progress_under_chaos() {
    let seed = seed();
    let server = TestServer::simulated(TICK);
    let entered = Arc::new(Mutex::new(0));
    let (mut fault_tasks, mut members) = (Vec::new(), JoinSet::new());
    for index in 0..=u64::from(MEMBERS) {
        let proxy = server.proxy();
        proxy.latency(Duration::from_millis(1));
        let client = proxy.builder(TIMEOUT).allow_read_only().connect();
        let client = client.await.unwrap();
        let mut rng = fastrand::Rng::with_seed(seed ^ (index << 8));
        let barrier = DistributedDoubleBarrier::new(&client, PATH, MEMBERS).unwrap();
        let entered = Arc::clone(&entered);
        let faults = tokio::spawn(network_faults(proxy.clone(), rng.fork()));
        fault_tasks.push((proxy, faults));
        members.spawn(async move {
            let started = Instant::now();
            while started.elapsed() < run_time() {
                let step = async {
                    let guard = match rng.u8(..4) {
                        0 => {
                            let timeout = random_millis(&mut rng, 5_000);
                            unless_expired(barrier.enter_timeout(timeout).await)?
                        }
                        1 => {
                            let polls = rng.usize(1..12);
                            drop_after(barrier.enter(), polls).await.transpose()?
                        }
                        _ => Some(barrier.enter().await?),
                    };
                    let Some(guard) = guard else {
                        return Ok(());
                    };
                    *entered.lock().unwrap() += 1;
                    sleep(random_millis(&mut rng, 3_000)).await;
                    match rng.u8(..3) {
                        0 => {
                            let timeout = random_millis(&mut rng, 5_000);
                            unless_expired(guard.leave_timeout(timeout).await).map(drop)
                        }
                        _ => guard.leave().await,
                    }
                };
                let result: Result<Result<(), Error>, _> = timeout(STEP_TIMEOUT, step).await;
                match result {
                    Ok(result) => {
                        result.unwrap_or_else(|e| assert!(e.is_lost(), "{e}; seed {seed}"))
                    }
                    // A timeout is expected only once the other members have finished the run.
                    Err(_) => assert!(started.elapsed() > run_time(), "a step hung; seed {seed}"),
                }
            }
        });
    }
    members.join_all().await;
    for (proxy, fault_task) in fault_tasks {
        fault_task.abort();
        proxy.heal();
        proxy.disconnect_all();
    }
    let entered = *entered.lock().unwrap();
    println!("{entered} entered");
    assert!(entered > scaled(10, 100), "{entered}; seed {seed}");
    // As in Curator, the `ready` node is left behind if the last member in the barrier lost its
    // session or was canceled. The next member must delete this stale node, and must not treat it
    // as a signal to enter.
    wait_until_empty(&server, PATH, &["ready"]).await;
    let client = server.proxy().client(TIMEOUT).await;
    let barrier = DistributedDoubleBarrier::new(&client, PATH, MEMBERS).unwrap();
    assert_times_out(barrier.enter_timeout(TIMEOUT)).await;
    wait_until_empty(&server, PATH, &[]).await;
}

/// A duration in which all pending requests complete, but no member takes over.
const SETTLE: Duration = Duration::from_millis(50);

async fn connect(server: &TestServer) -> (Client, Proxy) {
    let proxy = server.proxy();
    proxy.latency(Duration::from_millis(1));
    (proxy.client(STEP_TIMEOUT).await, proxy)
}

/// The last member creates its node right after the first, and stops responding.
#[tokio::test(start_paused = true)]
async fn double_barrier_opens_if_last_arrival_does_not_open_it() {
    let server = TestServer::simulated(TICK);
    let ((client, proxy), (other, _)) = (connect(&server).await, connect(&server).await);
    other.create(PATH, "").with_parents().await.unwrap();
    proxy.delay(Direction::ToClient, SETTLE * 2);
    let barrier = DistributedDoubleBarrier::new(&client, PATH, 2).unwrap();
    let crash = async {
        sleep(SETTLE * 3).await;
        assert_eq!(other.get_children(PATH).await.unwrap().names.len(), 1);
        let last = other.create(format!("{PATH}/870f69b4-1c1e-4d0e-8a4b-0d9f7a3f8e11"), "");
        last.mode(CreateMode::Ephemeral).await.unwrap();
    };
    let (entered, ()) = tokio::join!(timeout(TIMEOUT, barrier.enter()), crash);
    drop(entered.expect("the first member should take over").unwrap());
}

#[tokio::test(start_paused = true)]
async fn waiting_double_barrier_member_ignores_write_and_replaces_deleted_node() {
    let server = TestServer::simulated(TICK);
    let (client, _proxy) = connect(&server).await;
    let barrier = DistributedDoubleBarrier::new(&client, PATH, 2).unwrap();
    let waiting = tests::recipe_support::barriers::spawn_enter(&barrier);
    sleep(SETTLE).await;
    let node = barrier.participants().await.unwrap().remove(0).path;
    client.set_data(&node, "edited").await.unwrap();
    sleep(TIMEOUT).await;
    assert!(!waiting.is_finished());
    client.delete(&node).await.unwrap();
    sleep(SETTLE).await;
    let _second = barrier.enter_timeout(Duration::ZERO).await.unwrap();
    drop(waiting.await.unwrap());
}

/// The round opens while the member is disconnected, and ends before its create is retried.
#[tokio::test(start_paused = true)]
async fn double_barrier_member_is_not_admitted_by_round_that_ended_before_it_arrived() {
    let server = TestServer::simulated(TICK);
    let ((client, proxy), (other, _)) = (connect(&server).await, connect(&server).await);
    other.create(PATH, "").with_parents().await.unwrap();
    proxy.disconnect_at_request(OpCode::CREATE2, 1, RequestFate::Withheld);
    proxy.refuse(true);
    let barrier = DistributedDoubleBarrier::new(&client, PATH, 2).unwrap();
    let entering = tokio::spawn(async move { barrier.enter().await });
    sleep(SETTLE).await;
    other.create(format!("{PATH}/ready"), "").await.unwrap();
    proxy.stall_at_request(&[OpCode::CREATE2]);
    proxy.refuse(false);
    sleep(TIMEOUT).await;
    other.delete(format!("{PATH}/ready")).await.unwrap();
    proxy.heal();
    sleep(TIMEOUT).await;
    assert_eq!(other.get_children(PATH).await.unwrap().names.len(), 1);
    assert!(!entering.is_finished());
}

#[tokio::test(start_paused = true)]
async fn timed_waits_report_outage_as_unreachable() {
    let server = TestServer::simulated(TICK);
    let (client, proxy) = connect(&server).await;
    let single = DistributedBarrier::new(&client, "/single").unwrap();
    let double = DistributedDoubleBarrier::new(&client, "/double", 1).unwrap();
    let guard = double.enter().await.unwrap();
    proxy.refuse(true);
    proxy.disconnect_all();
    sleep(SETTLE).await;
    let started = Instant::now();
    assert_unreachable(&fails(single.wait_timeout(SETTLE)).await, Outcome::NotDone);
    assert_unreachable(&fails(double.enter_timeout(SETTLE)).await, Outcome::NotDone);
    assert_unreachable(&fails(guard.leave_timeout(SETTLE)).await, Outcome::Unknown);
    assert!(started.elapsed() < Duration::from_secs(4));
    proxy.heal();
    wait_until_empty(&server, "/double", &["ready"]).await;
}
