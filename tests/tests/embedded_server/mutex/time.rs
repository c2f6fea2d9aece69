//! Until when a holder may work. In simulated time, where a test can check a moment to the millisecond.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use testkit::cancel::is_pending;
use testkit::proxy::Proxy;
use testkit::wait::{eventually, with_timeout};
use tests::backend::Connect as _;
use tests::recipe_fixture::wait_state;
use tests::simulated::SimulatedServer;
use tokio::time::Instant;
use zk_client::{Client, SessionState};
use zk_recipes::{Error, ErrorKind, Guard, GuardWatcher, InterProcessMutex, StopWhen};

const TIMEOUT: Duration = Duration::from_secs(9);
const TICK: Duration = Duration::from_millis(100);
/// Timers and the client count whole milliseconds.
const GRAIN: Duration = Duration::from_millis(2);

/// A holder and its wire.
async fn holder(server: &SimulatedServer) -> (Proxy, Client, Guard) {
    let wire = server.proxy();
    let client = wire.builder(TIMEOUT).allow_read_only(true).connect();
    let client = client.await.unwrap();
    let guard = super::mutex(&client).acquire().await.unwrap();
    (wire, client, guard)
}

/// Runs endless work; says how long it went on, and why it ended.
async fn work_on(guard: &Guard, when: StopWhen) -> (Duration, Error) {
    let started = Instant::now();
    let work = guard.run_until(when, std::future::pending::<()>());
    let why = work.await.unwrap_err();
    (started.elapsed(), why)
}

#[track_caller]
fn assert_about(time: Duration, expected: Duration) {
    let about = expected..=expected + GRAIN;
    assert!(about.contains(&time), "{time:?}, not {expected:?}");
}

#[tokio::test(start_paused = true)]
async fn work_ends_at_the_moment_that_it_chose() {
    let server = SimulatedServer::start(TICK);
    let (wire, client, guard) = holder(&server).await;
    let age = Duration::from_millis(1_234);
    tokio::time::sleep(age).await;
    client.exists("/").await.unwrap();
    wire.blackhole(true);
    // The read does not extend the deadline.
    let safe = client.safe_for();
    assert_eq!(
        (client.healthy_for(), safe),
        (TIMEOUT * 2 / 3, TIMEOUT - age)
    );
    // The heartbeat is sent with half the timeout left, and times out after a sixth.
    let doubt = safe - TIMEOUT / 3;
    let ((at_doubt, suspended), (at_unsafe, not_safe), (at_loss, lost)) = tokio::join!(
        work_on(&guard, StopWhen::Suspended),
        work_on(&guard, StopWhen::MayHaveExpired),
        work_on(&guard, StopWhen::Lost),
    );
    assert_about(at_doubt, doubt);
    assert!(matches!(suspended.kind(), ErrorKind::Suspended));
    assert_about(at_unsafe, safe);
    assert!(matches!(not_safe.kind(), ErrorKind::MayHaveExpired));
    assert_about(at_loss, TIMEOUT * 4 / 3);
    assert!(lost.is_lost());
}

/// Work that blocks its thread cannot be stopped, so it asks. The next session of the same client says nothing of this lock.
#[tokio::test(start_paused = true)]
async fn blocking_work_can_ask_whether_another_client_may_hold() {
    let server = SimulatedServer::start(TICK);
    let (wire, client, guard) = holder(&server).await;
    let ask = async |watcher: GuardWatcher| {
        let asked = tokio::task::spawn_blocking(move || watcher.safe_for());
        asked.await.unwrap()
    };
    client.exists("/").await.unwrap();
    assert_eq!(ask(guard.watcher()).await, TIMEOUT);
    wire.blackhole(true);
    wait_state(&client, |state| !state.is_connected()).await;
    // Suspended, and still safe: nobody else can hold yet.
    assert!(!guard.is_held());
    let left = guard.safe_for();
    assert_about(left, TIMEOUT / 3);
    tokio::time::sleep(left).await;
    assert_eq!(ask(guard.watcher()).await, Duration::ZERO);
    tokio::time::sleep(TIMEOUT).await;
    wire.blackhole(false);
    wait_state(&client, SessionState::is_connected).await;
    assert!(!client.safe_for().is_zero());
    assert!(guard.safe_for().is_zero() && guard.watcher().safe_for().is_zero());

    // Released, and the session goes on.
    let guard = super::mutex(&client).acquire().await.unwrap();
    let watcher = guard.watcher();
    assert!(!watcher.safe_for().is_zero());
    guard.release().await.unwrap();
    assert!(watcher.safe_for().is_zero() && !client.safe_for().is_zero());
}

/// The moment moves on with each answer, the one to a reconnection included, and the work knows nothing of it all.
#[tokio::test(start_paused = true)]
async fn a_doubt_that_ends_in_time_interrupts_nothing() {
    let server = SimulatedServer::start(TICK);
    let (wire, client, guard) = holder(&server).await;
    let faults = async {
        for _ in 0..20 {
            wire.blackhole(true);
            wait_state(&client, |state| !state.is_connected()).await;
            tokio::time::sleep(TIMEOUT / 5).await;
            wire.blackhole(false);
            wait_state(&client, SessionState::is_connected).await;
        }
    };
    guard.run(faults).await.unwrap();
    guard.wait_resolved().await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_shorter_timeout_after_a_reconnection_ends_work_earlier() {
    let server = SimulatedServer::start(TICK);
    let (wire, client, guard) = holder(&server).await;
    let shorter = TIMEOUT / 3;
    let faults = async {
        wire.override_session_timeout(shorter);
        wire.disconnect_all();
        eventually("the shorter timeout counts", TIMEOUT, async || {
            (client.safe_for() <= shorter).then_some(())
        })
        .await;
        wire.blackhole(true);
        Instant::now() + client.safe_for()
    };
    let ((_, why), safe_until) = tokio::join!(work_on(&guard, StopWhen::MayHaveExpired), faults);
    assert_about(safe_until.elapsed(), Duration::ZERO);
    assert!(matches!(why.kind(), ErrorKind::MayHaveExpired), "{why}");
}

/// Answers that take longer and longer: in doubt, with a connection that stands. Nothing but an answer ends that.
#[tokio::test(start_paused = true)]
async fn a_doubt_over_a_slow_connection_ends_with_an_answer() {
    let server = SimulatedServer::start(TICK);
    let (wire, client, guard) = holder(&server).await;
    let mut latency = Duration::ZERO;
    while latency < TIMEOUT / 5 {
        latency += TIMEOUT / 20;
        wire.latency(latency);
        tokio::time::sleep(TIMEOUT * 2).await;
    }
    assert!(client.state().is_connected() && !guard.is_held());
    let mut changes = client.state_changes();
    changes.next().await.unwrap();
    // Nor is anybody told that it is his turn by an answer so old.
    let free = InterProcessMutex::new(&client, "/locks/free").unwrap();
    let acquiring = tokio::spawn(async move {
        let acquired = free.acquire().await.unwrap();
        acquired.is_held()
    });
    tokio::time::sleep(TIMEOUT * 20).await;
    assert!(!acquiring.is_finished() && !guard.is_held());
    wire.latency(Duration::ZERO);
    let asked = Instant::now();
    with_timeout(guard.wait_resolved()).await.unwrap();
    assert!(guard.is_held());
    // Requests in flight keep their latency, and new evidence takes a ping interval to mature.
    let took = asked.elapsed();
    assert!(took <= latency * 2 + TIMEOUT / 3, "{took:?}");
    assert!(with_timeout(acquiring).await.unwrap());
    let mut changed = std::pin::pin!(changes.next());
    assert!(is_pending(changed.as_mut()).await, "nothing but the answer");
}

/// A server that is cut off from its ensemble answers, and the others end the session all the same.
#[tokio::test(start_paused = true)]
async fn answers_of_a_read_only_server_keep_no_work_going() {
    let server = SimulatedServer::start(TICK);
    let (wire, client, guard) = holder(&server).await;
    client.exists("/").await.unwrap();
    let answered = Instant::now();
    let faults = async {
        wire.emulate_read_only(true);
        wire.disconnect_all();
        loop {
            tokio::time::sleep(TIMEOUT / 10).await;
            // The connection is lost at first.
            let _ = client.exists("/").await;
        }
    };
    tokio::select! {
        () = faults => {}
        (_, why) = work_on(&guard, StopWhen::MayHaveExpired) => {
            assert!(matches!(why.kind(), ErrorKind::MayHaveExpired), "{why}");
        }
    }
    assert_about(answered.elapsed(), TIMEOUT);
    assert!(client.state().is_connected());
    // Still held, as it turns out: the work may be taken up again.
    wire.emulate_read_only(false);
    wire.disconnect_all();
    guard.wait_resolved().await.unwrap();
    assert_eq!(guard.run(async { 7 }).await.unwrap(), 7);
}

/// To be cut off with a server is to be cut off: whoever waits for a connection waits for one that is of use, and is not refused.
#[tokio::test(start_paused = true)]
async fn with_a_read_only_server_whoever_writes_waits_for_another() {
    let server = SimulatedServer::start(TICK);
    let (wire, client, guard) = holder(&server).await;
    let (free, queued) = (
        InterProcessMutex::new(&client, "/locks/free").unwrap(),
        super::mutex(&client),
    );
    wire.emulate_read_only(true);
    wire.disconnect_all();
    let cut_off = |state: &SessionState| matches!(state, SessionState::Connected { read_only, .. } if *read_only);
    wait_state(&client, cut_off).await;
    let back = async {
        tokio::time::sleep(TIMEOUT / 2).await;
        assert!(cut_off(&client.state()));
        wire.emulate_read_only(false);
        wire.disconnect_all();
    };
    let both = async {
        let (released, acquired) = tokio::join!(guard.release(), queued.acquire());
        released.unwrap();
        acquired.unwrap().release().await.unwrap();
    };
    let (limited, tried, (), ()) = tokio::join!(
        free.acquire_timeout(TIMEOUT),
        async { tests::recipe_fixture::holder(&queued).await },
        both,
        back,
    );
    limited.unwrap().unwrap().release().await.unwrap();
    assert!(tried.is_some(), "reads are answered");
}

/// Whoever closes the client ends the work before the server can give the lock away.
#[tokio::test(start_paused = true)]
async fn work_ends_before_the_close_of_its_client_is_known() {
    let server = SimulatedServer::start(TICK);
    let (wire, client, guard) = holder(&server).await;
    wire.latency(Duration::from_millis(300));
    let closing = async {
        let closed = client.close();
        (Instant::now(), closed.await)
    };
    let ((worked, why), (began, closed)) = tokio::join!(work_on(&guard, StopWhen::Lost), closing);
    closed.unwrap();
    assert_about(worked, Duration::ZERO);
    assert!(why.is_lost() && began.elapsed() >= Duration::from_millis(600));
}

/// When somebody was at work.
type Shifts = Arc<Mutex<Vec<(Instant, Instant)>>>;

struct Shift(Instant, Shifts);

impl Drop for Shift {
    fn drop(&mut self) {
        let shift = (self.0, Instant::now());
        self.1.lock().unwrap().push(shift);
    }
}

/// Three take turns for an hour while their networks come and go; returns for how long two were at work.
async fn overlap(when: StopWhen, seed: u64) -> Duration {
    let server = SimulatedServer::start(TICK);
    let shifts = Shifts::default();
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..3 {
        let mut random = fastrand::Rng::with_seed(seed.wrapping_add(number));
        let wire = server.proxy();
        wire.latency(Duration::from_millis(random.u64(1..50)));
        let mutex = super::mutex(&wire.client(TIMEOUT).await);
        tasks.spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(random.u64(..20_000))).await;
                wire.blackhole(true);
                tokio::time::sleep(Duration::from_millis(random.u64(..20_000))).await;
                wire.blackhole(false);
            }
        });
        let shifts = Arc::clone(&shifts);
        tasks.spawn(async move {
            loop {
                let guard = mutex.acquire().await.unwrap();
                let work = async {
                    let _shift = Shift(Instant::now(), Arc::clone(&shifts));
                    tokio::time::sleep(Duration::from_secs(10)).await;
                };
                // Done, or stopped: somebody else's turn.
                let _ = guard.run_until(when, work).await;
            }
        });
    }
    tokio::time::sleep(crate::mutex_chaos::run_time()).await;
    tasks.shutdown().await;
    let mut shifts = std::mem::take(&mut *shifts.lock().unwrap());
    assert!(
        shifts.len() > testkit::scaled(10, 100),
        "{} shifts; seed {seed}",
        shifts.len()
    );
    shifts.sort();
    let mut together = Duration::ZERO;
    let mut busy_until = shifts[0].0;
    for (start, end) in shifts {
        together += busy_until.min(end).saturating_duration_since(start);
        busy_until = busy_until.max(end);
    }
    together
}

#[tokio::test(start_paused = true)]
async fn two_are_never_at_work_unless_they_ask_for_it() {
    let seed = super::seed();
    assert_eq!(
        overlap(StopWhen::MayHaveExpired, seed).await,
        Duration::ZERO,
        "seed {seed}"
    );
    assert_eq!(
        overlap(StopWhen::Suspended, seed).await,
        Duration::ZERO,
        "seed {seed}"
    );
    // What the last moment is for; and the proof that this test can fail. A short run may have no overlap.
    assert!(
        overlap(StopWhen::Lost, seed).await >= testkit::scaled(Duration::ZERO, TIMEOUT / 3),
        "seed {seed}"
    );
}
