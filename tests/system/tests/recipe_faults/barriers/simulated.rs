//! Barrier tests in simulated time.
//!
//! Each chaos test runs for up to an hour of simulated time. Members join, time out, lose their
//! sessions, and are canceled at arbitrary points. No member may pass the barrier before all have
//! arrived, no member may hang, and no nodes or watches may leak.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::proxy::{Direction, Proxy, RequestFate};
use testkit::wait::{eventually, with_timeout};
use testkit::{scaled, seed};
use tests::recipe_support::barriers::{double_barrier, leave};
use tests::recipe_support::{
    TICK, anyone, assert_kind, assert_message, assert_times_out, assert_unreachable, child_names,
    create, fails, ok, simulate, start_outage,
};
use tests::server::{Connect as _, TestServer};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, CreateMode, OpCode, Outcome, Perms};
use zk_recipes::guard::LossReason;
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
    // session. The next member must delete this stale node, and must not treat it as a signal to
    // enter.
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
async fn waiting_double_barrier_member_ignores_write_and_fails_if_node_is_deleted() {
    let server = TestServer::simulated(TICK);
    let (client, _proxy) = connect(&server).await;
    let barrier = DistributedDoubleBarrier::new(&client, PATH, 2).unwrap();
    let mut waiting = pin!(barrier.enter());
    assert!(timeout(SETTLE, &mut waiting).await.is_err());
    let node = barrier.participants().await.unwrap().remove(0).path;
    client.set_data(&node, "edited").await.unwrap();
    assert!(timeout(TIMEOUT, &mut waiting).await.is_err());
    client.delete(&node).await.unwrap();
    assert_kind!(fails(waiting).await, Lost(LossReason::NodeDeleted));
}

/// B is cut off, either while it waits or before it has the reply to its create. A counts B's node,
/// and runs the step without it.
#[tokio::test(start_paused = true)]
async fn double_barrier_member_that_was_counted_does_not_enter_next_round() {
    for is_create_reply_lost in [false, true] {
        let (server, proxy, b) = simulate(TICK, TIMEOUT).await;
        let (a, _) = connect(&server).await;
        create(&a, PATH, "").await;
        let barrier_a = double_barrier(PATH, &a, 2);
        let barrier_b = double_barrier(PATH, &b, 2);
        if is_create_reply_lost {
            proxy.disconnect_at_request(OpCode::CREATE2, 1, RequestFate::Delivered);
        }
        proxy.refuse(true);
        let b_step_1 = tokio::spawn(async move { barrier_b.enter().await });
        sleep(SETTLE).await;
        proxy.disconnect_all();

        let a_step_1 = ok(barrier_a.enter()).await;
        ok(a_step_1.leave()).await;
        proxy.heal();
        assert_times_out(barrier_a.enter_timeout(TIMEOUT)).await;

        let error = ok(b_step_1).await.unwrap_err();
        assert_kind!(error, Lost(LossReason::SessionEnded));
        assert_eq!(error.outcome(), Outcome::Unknown);
        assert_message(&error, "restart all members on a new path");
    }
}

#[tokio::test(start_paused = true)]
async fn double_barrier_member_without_node_outlasts_its_session() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let barrier = double_barrier(PATH, &client, 1);
    proxy.blackhole(true);
    let mut entering = pin!(barrier.enter());
    assert!(timeout(2 * TIMEOUT, &mut entering).await.is_err());
    proxy.heal();
    drop(ok(entering).await);
}

/// A caller that retries every error whose outcome is `NotDone` must stay in step.
#[tokio::test(start_paused = true)]
async fn timed_enter_has_unknown_outcome_only_if_member_may_have_been_counted() {
    let server = TestServer::simulated(TICK);
    let (client, proxy) = connect(&server).await;
    let barrier = double_barrier(PATH, &client, 2);
    let timed_out = fails(barrier.enter_timeout(SETTLE)).await;
    assert_kind!(timed_out, TimedOut(_));
    assert_eq!(timed_out.outcome(), Outcome::NotDone);

    let read_only = client.create("/read-only", "").acl([anyone(Perms::READ)]);
    read_only.await.unwrap();
    let refused = fails(double_barrier("/read-only", &client, 2).enter()).await;
    assert!(refused.is_no_auth(), "{refused}");
    assert_eq!(refused.outcome(), Outcome::NotDone);

    let mut entering = pin!(barrier.enter_timeout(TIMEOUT));
    assert!(timeout(SETTLE, &mut entering).await.is_err());
    start_outage(&client, &proxy).await;
    assert_unreachable(&fails(entering).await, Outcome::Unknown);
}

#[tokio::test(start_paused = true)]
async fn timed_enter_fails_if_member_may_not_withdraw() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    create(&client, PATH, "").await;
    let no_delete = Perms(Perms::ALL.0 & !Perms::DELETE.0);
    ok(client.set_acl(PATH, [anyone(no_delete)])).await;
    let error = fails(double_barrier(PATH, &client, 2).enter_timeout(TICK)).await;
    assert!(error.is_no_auth(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn timed_leave_reports_that_member_has_left() {
    let server = TestServer::simulated(TICK);
    let (client, proxy) = connect(&server).await;
    create(&client, PATH, "").await;
    // This member sorts first and never leaves, so the others delete their nodes and wait for it.
    let first = client.create(format!("{PATH}/00000000-0000-0000-0000-000000000000"), "");
    first.mode(CreateMode::Ephemeral).await.unwrap();
    let barrier = double_barrier(PATH, &client, 2);
    let timed_out = fails(ok(barrier.enter()).await.leave_timeout(SETTLE)).await;
    assert_kind!(timed_out, TimedOut(_));
    assert_eq!(timed_out.outcome(), Outcome::Done);
    assert_message(&timed_out, "do not enter this path again");
    assert!(!timed_out.to_string().contains("try again"), "{timed_out}");

    let mut leaving = pin!(ok(barrier.enter()).await.leave_timeout(TIMEOUT));
    assert!(timeout(SETTLE, &mut leaving).await.is_err());
    start_outage(&client, &proxy).await;
    let unreachable = fails(leaving).await;
    assert_unreachable(&unreachable, Outcome::Done);
    assert_message(&unreachable, "do not enter this path again");
}

/// B loses its session during step 1, and follows the advice in the error from `leave`.
#[tokio::test(start_paused = true)]
async fn member_that_was_lost_in_a_step_continues_on_next_path() {
    let server = TestServer::simulated(TICK);
    let (a, _) = connect(&server).await;
    let (b, _) = connect(&server).await;
    let enter = async |client, step: u32| {
        ok(double_barrier(&format!("{PATH}/{step}"), client, 2).enter()).await
    };
    let (a_step_1, b_step_1) = tokio::join!(enter(&a, 1), enter(&b, 1));
    server.kill_session(&b).await;
    let error = fails(b_step_1.leave()).await;
    assert_kind!(error, Lost(_));
    assert_message(&error, "continue with the next step if it has its own path");

    // A is still in step 1, so B must not start step 2.
    let mut b_step_2 = pin!(enter(&b, 2));
    assert!(timeout(TIMEOUT, &mut b_step_2).await.is_err());
    ok(a_step_1.leave()).await;
    let (a_step_2, b_step_2) = tokio::join!(enter(&a, 2), b_step_2);
    leave([a_step_2, b_step_2]).await;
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
    wait_until_empty(&server, "/double", &[]).await;
}

/// The other client sets the barrier while the first calls are in flight, or unpolled.
#[tokio::test(start_paused = true)]
async fn wait_sees_every_set_that_returned_before_it_was_called() {
    const STEP: Duration = Duration::from_millis(1);
    for steps in 0..30 {
        let (server, proxy, client) = simulate(TICK, TIMEOUT).await;
        let owner = DistributedBarrier::new(&server.client(TIMEOUT).await, PATH).unwrap();
        let waiter = DistributedBarrier::new(&client, PATH).unwrap();
        proxy.latency(5 * STEP);
        for _ in 0..steps {
            drop(timeout(STEP, waiter.wait()).await);
        }
        ok(owner.set()).await;
        assert!(timeout(TIMEOUT, waiter.wait()).await.is_err(), "{steps}");
    }
}

#[tokio::test(start_paused = true)]
async fn double_barrier_leaves_nothing_behind_however_its_members_go() {
    for ending in [
        "drop",
        "timeout",
        "canceled leave",
        "outage",
        "canceled enter",
    ] {
        let server = TestServer::simulated(TICK);
        let (client, proxy) = connect(&server).await;
        let barrier = double_barrier(PATH, &client, 2);
        let (first, second) = if ending == "canceled enter" {
            let mut entering = Box::pin(barrier.enter());
            assert!(timeout(SETTLE, &mut entering).await.is_err());
            drop(ok(barrier.enter()).await);
            sleep(SETTLE).await;
            (None, None)
        } else {
            let guards = ok(async { tokio::try_join!(barrier.enter(), barrier.enter()) }).await;
            (Some(guards.0), Some(guards.1))
        };
        match (ending, first) {
            ("timeout", Some(first)) => assert_times_out(first.leave_timeout(SETTLE)).await,
            ("canceled leave", Some(first)) => {
                assert!(timeout(SETTLE, first.leave()).await.is_err())
            }
            ("outage", _) => start_outage(&client, &proxy).await,
            _ => {}
        }
        drop(second);
        proxy.heal();
        sleep(STEP_TIMEOUT).await;
        assert_eq!(child_names(&client, "/").await, ["zookeeper"], "{ending}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_cleanup_of_dropped_member_does_not_delete_ready_node_of_next_round() {
    let server = TestServer::simulated(TICK);
    let (slow, proxy) = connect(&server).await;
    let (other, _) = connect(&server).await;
    let guard = ok(double_barrier(PATH, &slow, 1).enter()).await;
    let next_round = double_barrier(PATH, &other, 1);
    let overtake = proxy.before_request(OpCode::MULTI, 1, ok(next_round.enter()));
    let (_inside, ()) = tokio::join!(biased; with_timeout(overtake), async { drop(guard) });
    sleep(TIMEOUT).await;
    assert!(ok(other.exists(format!("{PATH}/ready"))).await.is_some());
}
