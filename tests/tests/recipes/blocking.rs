//! Tests of the blocking mutex and latch.
//!
//! The client's thread has its own clock, so these run in real time and wait for conditions.

use std::assert_matches;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use testkit::options::Options;
use testkit::proxy::Proxy;
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use tests::recipe_fixture::{LONG_SESSION, SHORT_SESSION};
use tests::server::{Connect as _, TestServer};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{coop, spawn_blocking};
use zk_client::__private::ClientExt as _;
use zk_client::Outcome;
use zk_client::blocking::RecvError;
use zk_recipes::blocking::{Client, InterProcessMutex, LeaderLatch};
use zk_recipes::error::{ErrorKind, LockError};
use zk_recipes::guard::LockState;
use zk_server_lite::{AfterDrop, Operation, ZkEnsemble, block_on};

fn start() -> (TestServer, Client) {
    let server = TestServer::real_blocking(Options::default()).pinned();
    let client = connect(&server, LONG_SESSION);
    (server, client)
}

fn connect(server: &TestServer, session_timeout: Duration) -> Client {
    Client::connect_with(server.builder(session_timeout)).unwrap()
}

fn new_mutex(client: &Client) -> InterProcessMutex {
    InterProcessMutex::new(client, "/lock").unwrap()
}

fn new_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn wait_for_contenders(mutex: &InterProcessMutex, count: usize) {
    wait_until("the queue to change", || {
        mutex.participants().unwrap().len() == count
    });
}

#[test]
fn lock_is_released_with_the_last_guard_of_its_thread() {
    let (server, client) = start();
    let mutex = new_mutex(&client);
    let other = new_mutex(&connect(&server, LONG_SESSION));
    let outer = mutex.acquire().unwrap();
    let inner = mutex.clone().try_acquire().unwrap();
    let token = outer.fencing_token();
    assert_eq!(inner.fencing_token(), token);

    thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            assert!(!mutex.is_owned_by_current_thread());
            assert!(mutex.try_acquire().unwrap_err().is_timed_out());
            other.acquire().unwrap().fencing_token()
        });
        wait_for_contenders(&mutex, 2);
        outer.release().unwrap();
        // Reentry does not queue behind the waiter, even after the first guard is gone.
        drop(mutex.acquire_timeout(Duration::ZERO).unwrap());
        assert!(mutex.is_owned_by_current_thread());
        assert_eq!(mutex.participants().unwrap().len(), 2);
        inner.verify().unwrap();

        inner.release().unwrap();
        assert!(!mutex.is_owned_by_current_thread());
        assert!(waiter.join().unwrap() > token);
    });
    wait_for_contenders(&mutex, 0);
}

#[test]
fn threads_and_clients_exclude_each_other() {
    let (server, client) = start();
    let mutexes = [
        new_mutex(&client),
        new_mutex(&connect(&server, LONG_SESSION)),
    ];
    let owner = AtomicU64::new(0);
    let contend = |mutex: &InterProcessMutex| {
        for _ in 0..10 {
            let (outer, inner) = (mutex.acquire().unwrap(), mutex.acquire().unwrap());
            assert_eq!(owner.swap(outer.fencing_token().get(), Ordering::SeqCst), 0);
            drop(outer);
            inner.verify().unwrap();
            assert_eq!(owner.swap(0, Ordering::SeqCst), inner.fencing_token().get());
        }
    };
    thread::scope(|scope| {
        for mutex in mutexes.iter().chain(&mutexes) {
            scope.spawn(|| contend(mutex));
        }
    });
}

#[test]
fn second_mutex_on_the_same_thread_fails_instead_of_hanging() {
    let (_server, client) = start();
    let _guard = new_mutex(&client).acquire().unwrap();
    let error = new_mutex(&client).acquire().unwrap_err();
    assert_matches!(
        error.kind(),
        ErrorKind::Lock(LockError::WouldDeadlock),
        "{error}"
    );
    assert!(error.to_string().contains("use the same mutex"), "{error}");
}

#[test]
fn lock_and_leadership_outlast_the_session_timeout_between_calls() {
    let (server, observer) = start();
    let client = connect(&server, SHORT_SESSION);
    let guard = new_mutex(&client).acquire().unwrap();
    let latch = LeaderLatch::start(&client, "/leader", "web-1").unwrap();
    let term = latch.leadership().unwrap();

    // For comparison, `block_on` with the async mutex, which nothing drives between calls.
    let runtime = new_runtime();
    let async_guard = runtime.block_on(async {
        let client = server.client(SHORT_SESSION).await;
        let mutex = zk_recipes::InterProcessMutex::new(&client, "/async").unwrap();
        mutex.acquire().await.unwrap()
    });
    wait_until("the async session to expire", || {
        observer
            .exists(async_guard.path())
            .send()
            .unwrap()
            .is_none()
    });

    wait_until("a new safety deadline", || !guard.safe_for().is_zero());
    term.verify().unwrap();
    guard.release().unwrap();
}

#[test]
fn lost_lock_is_neither_reentered_nor_written_under() {
    let (server, client) = start();
    let mutex = new_mutex(&client);
    let guard = mutex.acquire().unwrap();
    let mut states = guard.state_changes();
    new_runtime().block_on(server.kill_session(client.as_async()));
    while !matches!(states.recv().unwrap(), LockState::Lost(_)) {}

    let error = mutex.acquire().unwrap_err();
    assert!(
        error.is_lost() && error.to_string().contains("guards"),
        "{error}"
    );
    assert!(guard.ensure_safe_for(Duration::ZERO).unwrap_err().is_lost());
    let mut multi = guard.fenced_multi();
    multi.create("/stale", "");
    multi.commit().unwrap_err();
    assert_eq!(client.exists("/stale").send().unwrap(), None);

    // The stale guard does not keep other threads out, and their hold does not revive it.
    thread::scope(|scope| drop(scope.spawn(|| mutex.acquire().unwrap().release().unwrap())));
    assert!(mutex.acquire().unwrap_err().is_lost());
    assert!(guard.release().unwrap_err().is_lost());
    mutex.acquire().unwrap().release().unwrap();
}

#[test]
fn close_keeps_the_lock_until_its_guard_is_dropped() {
    let (server, client) = start();
    let (mutex, other) = (
        new_mutex(&client),
        new_mutex(&connect(&server, LONG_SESSION)),
    );
    let guard = mutex.acquire().unwrap();
    let error = guard.ensure_safe_for(guard.safe_for()).unwrap_err();
    assert!(
        error.is_in_doubt() && error.to_string().contains("this step"),
        "{error}"
    );
    let busy = InterProcessMutex::new(&connect(&server, LONG_SESSION), "/busy").unwrap();
    let _rival = busy.acquire().unwrap();
    let busy = InterProcessMutex::new(&client, "/busy").unwrap();
    thread::scope(|scope| {
        // The first waits in memory, and the second on the server.
        let waiters = [&mutex, &busy].map(|mutex| scope.spawn(|| mutex.acquire().map(drop)));
        wait_for_contenders(&busy, 2);
        let mut watch = client.watch("/other").send().unwrap();
        client.close().unwrap();
        assert!(guard.ensure_safe_for(Duration::ZERO).unwrap_err().is_lost());
        for waiter in waiters {
            assert!(waiter.join().unwrap().unwrap_err().is_closed());
        }
        assert_eq!(watch.recv().unwrap().kind, zk_client::EventKind::Closed);
    });
    assert!(other.try_acquire().unwrap_err().is_timed_out());
    // The thread that would send the deferred close request stops at the same time.
    drop((guard, mutex, busy, client));
    other
        .acquire_timeout(LONG_SESSION / 2)
        .unwrap()
        .release()
        .unwrap();
}

#[test]
fn next_leader_waits_for_the_guards_of_the_last() {
    let (server, client) = start();
    let first = LeaderLatch::start(&client, "/leader", "first").unwrap();
    let term = first.leadership().unwrap();
    let second = LeaderLatch::start(&connect(&server, LONG_SESSION), "/leader", "second").unwrap();
    wait_until("the second latch to join", || {
        first.participants().unwrap().len() == 2
    });
    assert_eq!(second.leader().unwrap().unwrap().id(), "first");

    assert!(first.resign());
    assert!(term.ensure_safe_for(Duration::ZERO).unwrap_err().is_lost());
    let error = second
        .leadership_timeout(Duration::from_millis(20))
        .unwrap_err();
    assert!(error.is_timed_out(), "{error}");
    let error = first.leadership().unwrap_err();
    assert_matches!(
        error.kind(),
        ErrorKind::Lock(LockError::WouldDeadlock),
        "{error}"
    );
    let token = term.fencing_token();
    drop(term);
    assert!(second.leadership().unwrap().fencing_token() > token);

    // No thread waits on the first latch, which has rejoined by itself.
    second.close().unwrap();
    wait_until("the first latch to lead again", || first.is_leading());
    assert!(second.leadership().unwrap_err().is_closed());
}

#[test]
fn latch_resigns_when_a_thread_panics_with_its_guard() {
    let (server, client) = start();
    let first = LeaderLatch::start(&client, "/leader", "first").unwrap();
    let term = first.leadership().unwrap();
    let second = LeaderLatch::start(&connect(&server, LONG_SESSION), "/leader", "second").unwrap();
    wait_until("the second latch to join", || {
        first.participants().unwrap().len() == 2
    });
    let work = AssertUnwindSafe(move || {
        let _term = term;
        resume_unwind(Box::new("the work has a bug"))
    });
    assert!(catch_unwind::<_, ()>(work).is_err());
    wait_until("the second latch to lead", || second.is_leading());
}

#[test]
fn step_that_can_never_be_safe_has_its_own_error() {
    let (_server, client) = start();
    let guard = new_mutex(&client).acquire().unwrap();
    let timeout = client.as_async().session_timeout();
    let error = guard.ensure_safe_for(timeout).unwrap_err();
    let is_too_long = matches!(error.kind(), ErrorKind::Lock(LockError::StepTooLong { .. }));
    assert!(is_too_long && !error.is_transient(), "{error}");
    assert!(
        error
            .to_string()
            .contains(&format!("timeout is {timeout:?}"))
    );

    let almost = timeout - Duration::from_nanos(1);
    assert!(guard.ensure_safe_for(almost).unwrap_err().is_in_doubt());
    guard.release().unwrap();
}

#[test]
fn notice_comes_before_the_deadline_and_leaves_the_lock_held() {
    let (server, host) = start();
    let (client, proxy) = connect_proxied(&server, &host);
    let guard = new_mutex(&client).acquire().unwrap();
    let margin = client.as_async().session_timeout() / 4;
    let error = guard
        .expiring(margin + Duration::from_nanos(1))
        .unwrap_err();
    assert_matches!(
        error.kind(),
        ErrorKind::Lock(LockError::MarginTooLong { .. })
    );

    let mut notice = guard.expiring(margin).unwrap();
    assert_eq!(
        notice.recv_timeout(Duration::ZERO),
        Err(RecvError::TimedOut)
    );
    proxy.blackhole(true);
    let almost_due = guard.safe_for() - margin - Duration::from_millis(100);
    client.as_async().simulate_suspend(almost_due);
    assert_eq!(notice.recv_timeout(WAIT_TIMEOUT), Ok(()));
    assert!(guard.safe_for() <= margin && !guard.state().is_final());
    assert_eq!(notice.recv(), Err(RecvError::Ended));
    proxy.heal();
}

#[test]
fn release_wakes_a_thread_that_waits_for_the_notice() {
    let (_server, client) = start();
    let guard = new_mutex(&client).acquire().unwrap();
    let mut notice = guard.expiring(Duration::ZERO).unwrap();
    assert_eq!(
        notice.recv_timeout(Duration::ZERO),
        Err(RecvError::TimedOut)
    );
    let waiter = thread::spawn(move || notice.recv());
    guard.release().unwrap();
    wait_until("the notice", || waiter.is_finished());
    assert_eq!(waiter.join().unwrap(), Ok(()));
}

#[test]
fn release_resigns_a_term_and_reports_the_loss_of_a_nested_guard() {
    let (server, client) = start();
    let latch = LeaderLatch::start(&client, "/leader", "only").unwrap();
    let term = latch.leadership().unwrap();
    let token = term.fencing_token();
    term.release().unwrap();
    assert!(latch.leadership().unwrap().fencing_token() > token);

    let mutex = new_mutex(&client);
    let (outer, inner) = (mutex.acquire().unwrap(), mutex.acquire().unwrap());
    connect(&server, LONG_SESSION)
        .delete(outer.path())
        .send()
        .unwrap();
    wait_until("the lock to be lost", || outer.state().is_final());
    assert!(inner.release().unwrap_err().is_lost());
    assert!(outer.release().unwrap_err().is_lost());
}

#[test]
fn async_code_gets_an_error_and_can_drop_the_recipes() {
    let (server, client) = start();
    let (mutex, other) = (
        new_mutex(&client),
        new_mutex(&connect(&server, LONG_SESSION)),
    );
    let latch = LeaderLatch::start(&client, "/leader", "").unwrap();
    let guard = mutex.acquire().unwrap();
    new_runtime().block_on(async {
        let errors = [
            mutex.acquire().unwrap_err(),
            latch.leadership().unwrap_err(),
            LeaderLatch::start(&client, "/leader", "").unwrap_err(),
            guard.release().unwrap_err(),
        ];
        for error in &errors {
            assert!(
                error.to_string().contains("called from async code"),
                "{error}"
            );
        }
        assert_eq!(errors[3].outcome(), Outcome::Unknown);
        let work = spawn_blocking(move || other.acquire()?.release());
        work.await.unwrap().unwrap();
        drop((client, mutex, latch));
    });
}

/// Connects through a proxy that runs on the thread of `host`.
fn connect_proxied(server: &TestServer, host: &Client) -> (Client, Proxy) {
    let proxy = host.block_on(async { server.proxy() }).unwrap();
    let client = Client::connect_with(proxy.builder(LONG_SESSION));
    (client.unwrap(), proxy)
}

#[test]
fn drop_waits_until_the_node_is_deleted() {
    let (server, observer) = start();
    observer.create("/lock", "").send().unwrap();
    let (client, proxy) = connect_proxied(&server, &observer);
    let nodes = || observer.get_children("/lock").send().unwrap().names.len();
    let mut left_behind = Vec::new();
    let mut check = |case, release: Box<dyn FnOnce()>| {
        let (before, started) = (nodes(), Instant::now());
        // Lets the observer overtake a delete that nothing waits for.
        proxy.latency(Duration::from_millis(20));
        release();
        // On an overloaded machine, the drop may give up.
        if nodes() == before && started.elapsed() < Duration::from_secs(1) {
            left_behind.push(case);
        }
        proxy.latency(Duration::ZERO);
        wait_until(case, || nodes() < before);
    };
    let new_latch = || LeaderLatch::start(&client, "/lock", "").unwrap();

    let guard = new_mutex(&client).acquire().unwrap();
    check("guard", Box::new(|| drop(guard)));

    let guard = new_mutex(&client).acquire().unwrap();
    let panics = AssertUnwindSafe(|| {
        let _guard = guard;
        resume_unwind(Box::new(()))
    });
    check("panic", Box::new(|| drop(catch_unwind(panics))));

    let leader = new_latch();
    drop(leader.leadership().unwrap());
    drop(leader.clone());
    assert!(leader.is_leading());
    let waiter = new_latch();
    wait_until("the second latch to join", || nodes() == 2);
    check("waiting latch", Box::new(|| drop(waiter)));
    check("leading latch", Box::new(|| drop(leader)));

    let term = new_latch().leadership().unwrap();
    term.verify().unwrap();
    check("term of a dropped latch", Box::new(|| drop(term)));

    let latch = new_latch();
    let term = latch.leadership().unwrap();
    latch.close().unwrap();
    check("term of a closed latch", Box::new(|| drop(term)));

    let guard = new_mutex(&client).acquire().unwrap();
    client.close().unwrap();
    check("drop after close", Box::new(|| drop(guard)));

    let client = Client::connect_with(proxy.builder(LONG_SESSION)).unwrap();
    let guard = new_mutex(&client).acquire().unwrap();
    client.close().unwrap();
    check("release after close", Box::new(|| drop(guard.release())));
    assert!(left_behind.is_empty(), "{left_behind:?}");
}

#[test]
fn drop_during_an_outage_leaves_the_release_to_the_background() {
    let (server, observer) = start();
    let (client, proxy) = connect_proxied(&server, &observer);
    let guard = new_mutex(&client).acquire().unwrap();
    let latch = LeaderLatch::start(&client, "/leader", "").unwrap();
    let leader = latch.leadership().unwrap().path().to_owned();
    proxy.blackhole(true);
    thread::scope(|scope| {
        scope.spawn(|| drop(latch));
        drop(guard);
    });
    assert!(client.state().is_connected());
    proxy.heal();
    wait_for_contenders(&new_mutex(&observer), 0);
    wait_until("the latch to leave", || {
        observer.exists(&leader).send().unwrap().is_none()
    });
}

#[test]
fn drop_in_async_code_or_on_the_clients_thread_releases() {
    let (_server, client) = start();
    let mutex = new_mutex(&client);
    let guard = mutex.acquire().unwrap();
    new_runtime().block_on(async { drop(guard) });
    let guard = mutex.acquire().unwrap();
    client.block_on(async { drop(guard) }).unwrap();
    wait_for_contenders(&mutex, 0);

    let latch = LeaderLatch::start(&client, "/leader", "").unwrap();
    let leader = latch.leadership().unwrap().path().to_owned();
    let task = async { tokio::spawn(coop::unconstrained(async { drop(latch) })).await };
    client.block_on(task).unwrap().unwrap();
    wait_until("the latch to leave", || {
        client.exists(&leader).send().unwrap().is_none()
    });
}

/// Connects to one member of `ensemble` through a network that the test can cut.
fn connect_to_member(
    ensemble: &ZkEnsemble,
    member: usize,
    session_timeout: Duration,
) -> (Client, zk_server_lite::Network) {
    let member = ensemble.member(member).unwrap();
    let (network, builder) = (
        member.network(),
        zk_client::Client::builder(member.connect_string()),
    );
    let builder = builder.unwrap().connector(network.connector());
    let client = Client::connect_with(builder.session_timeout(session_timeout));
    (client.unwrap(), network)
}

#[test]
fn partitioned_holder_is_unsafe_before_its_successor_starts() {
    let ensemble = ZkEnsemble::builder()
        .fast_failover()
        .start_blocking()
        .unwrap();
    let (client, network) = connect_to_member(&ensemble, 0, SHORT_SESSION);
    let mutex = new_mutex(&client);
    let guard = mutex.acquire().unwrap();
    network.disconnect();

    let (other, _network) = connect_to_member(&ensemble, 1, LONG_SESSION);
    let successor = new_mutex(&other).acquire().unwrap();
    for error in [
        guard.ensure_safe_for(Duration::ZERO),
        mutex.acquire().map(drop),
    ] {
        let error = error.unwrap_err();
        assert!(error.is_lost() || error.is_in_doubt(), "{error}");
    }
    assert!(successor.fencing_token() > guard.fencing_token());
}

#[test]
fn lock_survives_a_lost_reply_and_the_loss_of_the_leader() {
    let mut ensemble = ZkEnsemble::builder()
        .fast_failover()
        .start_blocking()
        .unwrap();
    let leader = block_on(ensemble.wait_for_leader());
    let (client, _network) = connect_to_member(&ensemble, (leader + 1) % 3, LONG_SESSION);
    client.create("/lock", "").send().unwrap();
    let follower = ensemble.member((leader + 1) % 3).unwrap();
    let fault = follower.drop_next_reply(Operation::Create.succeeded(), AfterDrop::Close);
    let mutex = new_mutex(&client);
    let guard = mutex.acquire().unwrap();
    assert!(fault.triggered());

    block_on(ensemble.kill(leader));
    block_on(ensemble.wait_for_leader());
    assert_eq!(mutex.participants().unwrap().len(), 1);
    wait_until("the lock to be confirmed", || guard.verify().is_ok());
    let mut multi = guard.fenced_multi();
    multi.create("/report", "");
    multi.commit().unwrap();
    guard.release().unwrap();
}
