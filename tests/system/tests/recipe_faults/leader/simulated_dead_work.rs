//! No latch may lead after its work has died, and no observer may name a leader that it cannot see.

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use testkit::log::{Level, LogCapture};
use testkit::proxy::Proxy;
use tests::recipe_support::locks::{proxied, simulated_server};
use tests::recipe_support::{assert_kind, fails, next_ok, ok, start_outage};
use tests::server::TestServer;
use tokio::time::{sleep, timeout};
use zk_client::{Acl, Client, OpCode};
use zk_recipes::guard::LossReason;
use zk_recipes::leader::{LeaderObserver, LeaderState};
use zk_recipes::{Error, LeaderLatch, LeaderSelector};

const PATH: &str = "/election";
const TIMEOUT: Duration = Duration::from_secs(10);
const PANIC_WARNING: &str = "the leader's work panicked; resigning";

async fn connect(server: &TestServer) -> (Client, Proxy) {
    proxied(server, TIMEOUT).await
}

fn latch(client: &Client, id: &str) -> LeaderLatch {
    LeaderLatch::builder(client, PATH).id(id).start().unwrap()
}

fn work() {
    panic!("the work has a bug");
}

#[tokio::test(start_paused = true)]
async fn latch_resigns_when_its_work_panics() {
    for method in ["run", "spawn", "spawn_blocking"] {
        let (logs, _capture) = LogCapture::start(Level::WARN);
        let (client, _proxy) = connect(&simulated_server()).await;
        let first = latch(&client, "first");
        let term = ok(first.leadership()).await;
        let second = latch(&client, "second");
        sleep(TIMEOUT).await;

        match method {
            "run" => {
                let task = tokio::spawn(async move { term.run(async { work() }).await });
                assert!(task.await.unwrap_err().is_panic());
            }
            "spawn" => {
                assert_kind!(fails(term.spawn(async { work() })).await, TaskPanicked(_));
                drop(term);
            }
            _ => {
                let task = term.spawn_blocking(|_| work());
                assert_kind!(task.await.unwrap_err(), TaskPanicked(_));
                drop(term);
            }
        }
        drop(ok(second.leadership()).await);
        // The blocking pool's threads log elsewhere.
        if method != "spawn_blocking" {
            assert_eq!(logs.lines_with(PANIC_WARNING).len(), 1, "{method}");
        }

        // A listener on `state_changes` relies on the latch staying in the election.
        ok(second.close()).await;
        drop(ok(first.leadership()).await);
    }
}

#[tokio::test(start_paused = true)]
async fn guard_of_a_dropped_latch_ends_its_term() {
    for panics in [false, true] {
        // The latch's task notices the drop only when it runs.
        for has_noticed in [false, true] {
            let (logs, _capture) = LogCapture::start(Level::WARN);
            let (client, proxy) = connect(&simulated_server()).await;
            let first = latch(&client, "first");
            let term = ok(first.leadership()).await;
            let second = latch(&client, "second");
            let other_work = term.spawn(pending::<()>());
            sleep(TIMEOUT).await;
            proxy.clear_requests();
            drop(first);
            if has_noticed {
                sleep(TIMEOUT).await;
                assert!(term.is_held() && !second.is_leading());
            }

            if panics {
                let run = AssertUnwindSafe(async move { term.run(async { work() }).await });
                assert!(run.catch_unwind().await.is_err());
            } else {
                ok(term.release()).await;
            }
            assert_kind!(fails(other_work).await, Lost(LossReason::Resigned));
            drop(ok(second.leadership()).await);
            assert_eq!(logs.lines_with(PANIC_WARNING).len(), usize::from(panics));
            assert_eq!(
                proxy.request_count(OpCode::CREATE2),
                0,
                "it must not rejoin"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn latch_gives_up_unclaimed_terms_after_a_panic_until_a_guard_is_taken() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let first = latch(&client, "first");
    let term = ok(first.leadership()).await;
    assert_kind!(fails(term.spawn(async { work() })).await, TaskPanicked(_));
    drop(term);
    for _ in 0..2 {
        // The first latch is alone, so it is elected again.
        sleep(TIMEOUT / 10).await;
        assert!(first.is_leading());
        let second = latch(&client, "second");
        drop(ok(second.leadership_timeout(TIMEOUT)).await);
        ok(second.close()).await;
    }

    let token = ok(first.leadership()).await.fencing_token();
    sleep(TIMEOUT * 2).await;
    assert_eq!(first.state(), LeaderState::Leading(token));
    // A later term needs no guard either.
    assert!(first.resign());
    sleep(TIMEOUT / 10).await;
    let state = first.state();
    sleep(TIMEOUT * 2).await;
    assert!(state.is_leading() && first.state() == state);
}

#[tokio::test(start_paused = true)]
async fn selector_keeps_leading_when_its_job_handles_a_panic_of_a_task() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let selector = LeaderSelector::new(&client, PATH).unwrap();
    let job = selector.run(async |term| {
        assert_kind!(fails(term.spawn(async { work() })).await, TaskPanicked(_));
        sleep(TIMEOUT).await;
        Ok::<_, Error>(term.is_cancelled())
    });
    assert!(!ok(job).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn observer_reports_one_error_when_its_session_is_lost() {
    let server = simulated_server();
    let (client, proxy) = connect(&server).await;
    let (other, _other_proxy) = connect(&server).await;
    let mut leaders = LeaderObserver::new(&client, PATH).unwrap().changes();
    assert!(next_ok(leaders.next()).await.is_none());
    let _latch = latch(&other, "first");
    assert_eq!(next_ok(leaders.next()).await.unwrap().id(), "first");

    // An outage that the session survives is not reported.
    start_outage(&client, &proxy).await;
    assert!(timeout(TIMEOUT / 2, leaders.next()).await.is_err());
    proxy.heal();
    assert!(timeout(TIMEOUT * 3, leaders.next()).await.is_err());

    for _ in 0..2 {
        start_outage(&client, &proxy).await;
        let item = timeout(TIMEOUT * 2, leaders.next()).await.unwrap();
        let error = item.unwrap().unwrap_err();
        assert!(error.is_unreachable() && error.path() == PATH, "{error}");
        assert!(timeout(TIMEOUT * 30, leaders.next()).await.is_err());
        proxy.heal();
        assert_eq!(next_ok(leaders.next()).await.unwrap().id(), "first");
    }
}

#[tokio::test(start_paused = true)]
async fn participant_is_enqueued_only_while_it_has_a_node() {
    let (client, proxy) = connect(&simulated_server()).await;
    ok(client.create(PATH, "").acl([Acl::read_unsafe()]).send()).await;
    ok(client.create("/open", "").send()).await;
    let selector = |path| {
        let selector = LeaderSelector::builder(&client, path).auto_requeue();
        selector
            .build()
            .unwrap()
            .spawn(|_| pending::<Result<(), Error>>())
    };
    let refused = selector(PATH);
    let joined = [selector("/open"), selector("/open")];
    sleep(TIMEOUT).await;
    assert!(!refused.selector().is_enqueued());
    assert!(joined.iter().all(|handle| handle.selector().is_enqueued()));

    start_outage(&client, &proxy).await;
    sleep(TIMEOUT * 2).await;
    assert!(!joined.iter().any(|handle| handle.selector().is_enqueued()));
}
