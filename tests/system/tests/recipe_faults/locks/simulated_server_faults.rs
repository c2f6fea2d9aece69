//! Tests for `InterProcessMutex` that use the embedded server's fault injection, including seeded
//! random faults and process pauses.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use testkit::cancel::drop_after;
use testkit::seed;
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use tests::recipe_fixture::{
    LONG_SESSION, SHORT_SESSION, connect, stable_request_count, wait_state,
};
use tests::recipe_support::locks::{
    LOCK_PATH, acquire_and_release, count_op, new_mutex, proxied, simulated_server,
};
use tests::recipe_support::{assert_kind, child_names, create, fails, ok, wait_for};
use tokio::task::JoinHandle;
use zk_client::{Client, SessionState};
use zk_proto::{ErrorCode, OpCode, SessionId};
use zk_recipes::error::ErrorKind;
use zk_recipes::guard::{LockState, LossReason};
use zk_server_lite::{AfterDrop, Operation, ZkServer};

async fn server() -> ZkServer {
    ZkServer::builder()
        .tick_time(Duration::from_millis(100))
        .session_timeouts(Duration::from_millis(200), Duration::from_secs(60))
        .start()
        .await
        .unwrap()
}

async fn client(server: &ZkServer, timeout: Duration) -> Client {
    connect(server.addr().unwrap(), timeout).await
}

/// Connects a client over the in-memory transport, which is required when tokio's clock is paused.
async fn paused_client(server: &ZkServer, timeout: Duration) -> Client {
    let builder = Client::builder(server.connect_string()).unwrap();
    let builder = builder.session_timeout(timeout);
    let connected = builder.connector(server.connector()).connect().await;
    connected.unwrap()
}

async fn child_count(client: &Client) -> usize {
    match client.get_children(LOCK_PATH).await {
        Ok(children) => children.names.len(),
        Err(error) if error.is_no_node() => 0,
        Err(error) => panic!("{error}"),
    }
}

/// The server creates the lock node, but the reply is lost. The connection then either closes or
/// stops responding. The client must not create a second node (fs C2, R3).
#[tokio::test(start_paused = true)]
async fn fs_c2_lost_reply_does_not_create_duplicate_node() {
    let server = server().await;
    let observer = paused_client(&server, LONG_SESSION).await;
    let client = paused_client(&server, SHORT_SESSION).await;
    acquire_and_release(&new_mutex(&client)).await;
    for after in [AfterDrop::Close, AfterDrop::Blackhole] {
        server.drop_next_reply(Operation::Create, after);
        let guard = ok(new_mutex(&client).acquire()).await;
        assert_eq!(child_count(&observer).await, 1);
        assert!(guard.is_held());
        guard.release().await.unwrap();
        server.drop_next_reply(Operation::Delete, after);
        let guard = ok(new_mutex(&client).acquire()).await;
        ok(guard.release()).await;
        assert_eq!(child_count(&observer).await, 0);
    }
}

/// The lock holder's process is paused for longer than the session timeout. When the process
/// resumes, the guard must report the lock as lost before any other task runs, and must not start
/// work (fs K3, R1).
#[tokio::test(start_paused = true)]
async fn fs_k3_guard_reports_loss_immediately_after_process_pause() {
    let server = server().await;
    let holder = paused_client(&server, SHORT_SESSION).await;
    let guard = ok(new_mutex(&holder).acquire()).await;
    assert!(guard.is_held());
    stall(SHORT_SESSION * 2).await;
    // The session task and the guard's task share this thread, so neither has run since the stall.
    assert_eq!(guard.state(), LockState::Lost(LossReason::SessionEnded));
    let started = AtomicBool::new(false);
    let work = guard.run(async { started.store(true, Ordering::SeqCst) });
    assert!(work.await.unwrap_err().is_lost());
    assert!(!started.load(Ordering::SeqCst), "the work started");
    assert!(guard.release().await.unwrap_err().is_lost());
}

/// A `GuardWatcher` must report the lock as lost even if the guard is dropped before its background
/// task has noticed the loss.
#[tokio::test(start_paused = true)]
async fn watcher_still_reports_lost_lock_after_guard_is_dropped() {
    let server = server().await;
    let holder = paused_client(&server, SHORT_SESSION).await;
    let guard = ok(new_mutex(&holder).acquire()).await;
    let watcher = guard.watcher();
    stall(SHORT_SESSION * 2).await;
    // The guard's background task shares this thread, so it has not run since the stall.
    assert_eq!(watcher.state(), LockState::Lost(LossReason::SessionEnded));
    drop(guard);
    assert_eq!(watcher.state(), LockState::Lost(LossReason::SessionEnded));
}

#[tokio::test(start_paused = true)]
async fn verify_rejects_another_node_with_the_same_name() {
    let (client, proxy) = proxied(&simulated_server(), LONG_SESSION).await;
    let guard = ok(new_mutex(&client).acquire()).await;
    // The holder fails to set its watch again, so only `verify` can notice the replacement.
    proxy.reject(OpCode::GET_DATA, ErrorCode::NO_AUTH);
    ok(client.set_data(guard.path(), "")).await;
    wait_for("the lock is suspended", async || !guard.is_held()).await;
    ok(client.delete(guard.path())).await;
    ok(client.create(guard.path(), "")).await;
    proxy.heal();
    assert_kind!(fails(guard.verify()).await, Lost(LossReason::NodeDeleted));
}

#[tokio::test(start_paused = true)]
async fn contender_rejoins_if_its_node_is_deleted_before_its_first_listing() {
    let server = simulated_server();
    let (client, proxy) = proxied(&server, LONG_SESSION).await;
    let operator = server.client(LONG_SESSION).await;
    create(&operator, LOCK_PATH, "").await;
    // Without latency, an endless loop of requests would stop the clock instead of timing out.
    proxy.latency(Duration::from_millis(5));
    let delete = proxy.before_request(OpCode::GET_CHILDREN2, 1, async {
        wait_for("the node exists", async || {
            child_count(&operator).await == 1
        })
        .await;
        let name = child_names(&operator, LOCK_PATH).await.remove(0);
        ok(operator.delete(format!("{LOCK_PATH}/{name}"))).await;
    });
    let mutex = new_mutex(&client);
    let ((), guard) = tokio::join!(biased; delete, ok(mutex.acquire()));
    ok(guard.verify()).await;
    assert_eq!(proxy.request_count(OpCode::CREATE2), 2);
}

/// Blocking work cannot be canceled. If another client may have acquired the lock while the work
/// was running, `run` must discard the result and return an error.
#[tokio::test(start_paused = true)]
async fn run_fails_if_work_blocks_past_session_timeout() {
    let server = server().await;
    for (pause, is_lost) in [(SHORT_SESSION * 7 / 6, false), (SHORT_SESSION * 2, true)] {
        let holder = paused_client(&server, SHORT_SESSION).await;
        let guard = ok(new_mutex(&holder).acquire()).await;
        let work = guard.run(stall(pause));
        let error = work.await.unwrap_err();
        assert_eq!(error.is_lost(), is_lost, "{error}");
        let may_have_expired = matches!(error.kind(), ErrorKind::MayHaveExpired);
        assert!(is_lost || may_have_expired, "{error}");
        drop(guard);
    }
}

/// Advances the paused clock without letting any other task run, as if the process were stopped.
async fn stall(pause: Duration) {
    // `advance` moves the clock on its first poll, and only then yields.
    drop_after(tokio::time::advance(pause), 1).await;
}

/// A paused server does not expire sessions, so the client must use its own clock to detect that
/// the lock is lost.
#[tokio::test(start_paused = true)]
async fn lock_is_suspended_then_lost_when_server_is_paused() {
    let server = server().await;
    let holder = paused_client(&server, SHORT_SESSION).await;
    let guard = ok(new_mutex(&holder).acquire()).await;
    let mut states = guard.state_changes();
    server.pause();
    let suspended = states.wait_for(|state| *state == LockState::Suspended);
    with_timeout(suspended).await.unwrap();
    assert!(!guard.is_held());
    assert_eq!(with_timeout(guard.lost()).await, LossReason::SessionEnded);
    server.resume();
    wait_state(&holder, SessionState::is_connected).await;
    let next = ok(new_mutex(&holder).acquire()).await;
    assert_ne!(next.session_id(), guard.session_id());
    next.release().await.unwrap();
}

/// Acquiring the lock takes one write and two reads, and one of the reads is pipelined with the
/// write. Releasing the lock takes one write.
#[tokio::test(start_paused = true)]
async fn uncontended_acquire_and_release_send_four_requests() {
    let (client, proxy) = proxied(&simulated_server(), LONG_SESSION).await;
    let mutex = new_mutex(&client);
    acquire_and_release(&mutex).await;
    let before = proxy.requests().len();
    for _ in 0..20 {
        acquire_and_release(&mutex).await;
    }
    stable_request_count(&client, &proxy).await;
    let mut requests = proxy.requests().split_off(before);
    requests.retain(|op| ![OpCode::PING, OpCode::GET_ACL].contains(op));
    let expected = [
        OpCode::CREATE2,
        OpCode::GET_CHILDREN2,
        OpCode::GET_DATA,
        OpCode::DELETE,
    ];
    // The guard reads its node in the background, so that read may come after the delete.
    assert_eq!(expected.map(|op| count_op(&requests, op)), [20; 4]);
    assert_eq!(requests.len(), 80);
}

/// A record of which sessions hold the lock, used to check mutual exclusion.
#[derive(Default)]
struct History {
    /// The sessions of the current holders, by fencing token.
    holders: BTreeMap<u64, SessionId>,
    highest_token: u64,
    grants: usize,
}

/// Clients contend for the lock while sessions expire, connections drop and replies are lost. No
/// client may acquire the lock until the previous holder has released it or the server has expired
/// that holder's session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_live_sessions_never_hold_lock_at_once_under_random_faults() {
    let seed = seed();
    let server = Arc::new(server().await);
    let history = Arc::new(Mutex::new(History::default()));
    let mut tasks = Vec::new();
    for index in 0..6u64 {
        // If a client is dropped while disconnected, its lock node remains until the session
        // expires. The session timeout must therefore be shorter than the wait for cleanup at the
        // end of the test.
        let client = client(&server, Duration::from_secs(5)).await;
        let (server, history) = (Arc::clone(&server), Arc::clone(&history));
        tasks.push(tokio::spawn(async move {
            let mut rng = fastrand::Rng::with_seed(seed.wrapping_add(index));
            let mutex = new_mutex(&client);
            for _ in 0..15 {
                let guard = match rng.u8(..4) {
                    0 => {
                        let done = drop_after(mutex.acquire(), rng.usize(1..10)).await;
                        done.transpose().unwrap()
                    }
                    // The attempt may fail if the session expires; count that as not acquired.
                    1 => mutex.try_acquire().await.ok(),
                    _ => Some(mutex.acquire().await.unwrap()),
                };
                let Some(guard) = guard else { continue };
                let token = guard.fencing_token().get();
                record_grant(&server, &history, token, guard.session_id());
                // Hold the lock long enough to lose it occasionally.
                tokio::time::sleep(Duration::from_millis(rng.u64(..25))).await;
                let lost = matches!(guard.state(), LockState::Lost(_));
                history.lock().unwrap().holders.remove(&token);
                if rng.bool() || lost {
                    drop(guard);
                } else {
                    // The lock may be lost between the state check and the release.
                    let released = guard.release().await;
                    assert!(released.is_ok() || released.unwrap_err().is_lost());
                }
            }
        }));
    }
    let mut rng = fastrand::Rng::with_seed(seed ^ 0xfa17);
    let started = Instant::now();
    while !tasks.iter().all(JoinHandle::is_finished) {
        assert!(
            started.elapsed() < WAIT_TIMEOUT * 2,
            "no progress; seed {seed}"
        );
        // Inject faults for the first few seconds to check safety. Then stop injecting them so that
        // every client can finish.
        if started.elapsed() < Duration::from_secs(3) {
            let sessions = server.sessions();
            let victim = rng.choice(sessions);
            match (rng.u8(..6), victim) {
                (0 | 1, Some(victim)) => drop(server.expire_session(victim)),
                (2, Some(victim)) => drop(server.drop_connection(victim)),
                (3, _) => drop(server.drop_next_reply(Operation::Create, AfterDrop::Close)),
                (4, _) => drop(server.drop_next_reply(Operation::Delete, AfterDrop::Close)),
                _ => drop(server.drop_next_reply(Operation::GetData, AfterDrop::Close)),
            }
        } else {
            // Also clear the faults that have not triggered yet. Each would disconnect a client and
            // increase its reconnect backoff.
            server.clear_faults();
        }
        tokio::time::sleep(Duration::from_millis(rng.u64(1..30))).await;
    }
    for task in tasks {
        ok(task).await;
    }
    assert!(history.lock().unwrap().grants > 10, "seed {seed}");
    let observer = client(&server, LONG_SESSION).await;
    let is_clean = async || child_count(&observer).await == 0;
    wait_for("all lock nodes are removed", is_clean).await;
}

fn record_grant(server: &ZkServer, history: &Mutex<History>, token: u64, session: SessionId) {
    let (mut history, seed) = (history.lock().unwrap(), seed());
    // The server's session list is authoritative: a session that is not in it holds no lock.
    let live = server.sessions();
    if !live.contains(&session) {
        // The session expired after the grant, so a later grant may already have been recorded.
        return;
    }
    for (other, owner) in &history.holders {
        assert!(
            !live.contains(owner),
            "lock granted with token {token:#x} while live session {owner} holds it with token \
             {other:#x}; seed {seed}"
        );
    }
    assert!(
        token > history.highest_token,
        "fencing token did not increase; seed {seed}"
    );
    history.highest_token = token;
    history.grants += 1;
    history.holders.insert(token, session);
}

#[tokio::test(start_paused = true)]
async fn error_suggests_spawn_blocking_if_work_blocks_the_runtime() {
    let server = server().await;
    let client = paused_client(&server, SHORT_SESSION).await;
    let guard = new_mutex(&client).acquire().await.unwrap();
    let work = stall(client.safe_for());
    let error = guard.run(work).await.unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("could not run") && text.contains("spawn_blocking"),
        "{text}"
    );
}
