//! Tests that no mutex operation hangs when the server is unresponsive. The tests use simulated
//! time.
//!
//! Operations that are tied to a session fail when it expires, and all operations fail when the
//! client is closed.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use testkit::proxy::Proxy;
use testkit::wait::{eventually, with_timeout};
use tests::recipe_fixture::{participant_paths, wait_state};
use tests::server::{Connect as _, TestServer};
use tokio::time::Instant;
use zk_client::{Client, SessionState};
use zk_recipes::{Error, ErrorKind, FencingToken, Guard, InterProcessMutex, Owner, StopWhen};

const SESSION_TIMEOUT: Duration = Duration::from_secs(9);
/// Timing tolerance: timers and the client have millisecond resolution.
const TOLERANCE: Duration = Duration::from_millis(2);

/// An operation that has not completed yet, paired with its name.
type PendingOp = (
    &'static str,
    Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>,
);

struct Scenario {
    proxy: Proxy,
    client: Client,
    /// Holds the lock that the operations under test wait for.
    _holder: Guard,
}

impl Scenario {
    async fn new() -> Self {
        let server = TestServer::simulated(Duration::from_millis(100));
        let proxy = server.proxy();
        let holder = server.proxy().client(SESSION_TIMEOUT).await;
        Self {
            client: proxy.client(SESSION_TIMEOUT).await,
            proxy,
            _holder: super::server_faults::mutex(&holder)
                .acquire()
                .await
                .unwrap(),
        }
    }

    /// Acquires a dedicated lock at `/held/<name>`, so that operations do not contend with each
    /// other.
    async fn acquire_lock(&self, name: &str) -> Guard {
        let mutex = InterProcessMutex::new(&self.client, format!("/held/{name}")).unwrap();
        mutex.acquire().await.unwrap()
    }

    /// Returns the operations that are tied to the current session.
    async fn session_scoped_ops(&self) -> Vec<PendingOp> {
        let mut ops: Vec<PendingOp> = Vec::new();
        let guard = self.acquire_lock("release").await;
        ops.push(("release", Box::pin(guard.release())));
        let guard = self.acquire_lock("verify").await;
        ops.push(("verify", Box::pin(async move { guard.verify().await })));
        let guard = self.acquire_lock("settled").await;
        ops.push((
            "settled",
            Box::pin(async move {
                loop {
                    guard.wait_resolved().await?;
                    tokio::time::sleep(TOLERANCE).await;
                }
            }),
        ));
        let guard = self.acquire_lock("lost").await;
        ops.push((
            "lost",
            Box::pin(async move {
                guard.lost().await;
                guard.check_held()
            }),
        ));
        for (name, when) in [
            ("run until suspended", StopWhen::Suspended),
            ("run", StopWhen::MayHaveExpired),
            ("run until lost", StopWhen::Lost),
        ] {
            let guard = self.acquire_lock(name).await;
            ops.push((
                name,
                Box::pin(async move { guard.run_until(when, std::future::pending()).await }),
            ));
        }
        let guard = self.acquire_lock("revocations").await;
        ops.push((
            "revocations",
            Box::pin(async move {
                assert_eq!(guard.revocations().next().await, None);
                guard.check_held()
            }),
        ));
        let mutex = InterProcessMutex::builder(&self.client, super::server_faults::PATH);
        let mutex = mutex.fail_on_session_loss().build().unwrap();
        let waiting = tokio::spawn({
            let mutex = mutex.clone();
            async move { mutex.acquire().await.map(drop) }
        });
        eventually("the waiter is queued", SESSION_TIMEOUT, async || {
            (participant_paths(&mutex).await.len() == 2).then_some(())
        })
        .await;
        ops.push((
            "acquire or fail",
            Box::pin(async move { waiting.await.unwrap() }),
        ));
        ops
    }

    /// Returns the operations that survive session expiry and continue in the next session.
    fn client_scoped_ops(&self) -> Vec<PendingOp> {
        let mutex = || super::server_faults::mutex(&self.client);
        let (one, two, three, four, five, six) =
            (mutex(), mutex(), mutex(), mutex(), mutex(), mutex());
        vec![
            (
                "acquire",
                Box::pin(async move { one.acquire().await.map(drop) }),
            ),
            (
                "acquire for long",
                Box::pin(async move { two.acquire_timeout(Duration::MAX).await.map(drop) }),
            ),
            (
                "acquire as",
                Box::pin(async move { three.acquire_as(&Owner::new()).await.map(drop) }),
            ),
            (
                "try acquire",
                Box::pin(async move { four.try_acquire().await.map(drop) }),
            ),
            (
                "participants",
                Box::pin(async move { five.participants().await.map(drop) }),
            ),
            (
                "enter",
                Box::pin(async move { six.enter().await?.wait().await.map(drop) }),
            ),
        ]
    }
}

/// Runs all operations concurrently and returns their errors. Each must fail within `timeout`.
async fn expect_all_fail(ops: Vec<PendingOp>, timeout: Duration) -> BTreeMap<&'static str, Error> {
    let mut waiting = tokio::task::JoinSet::new();
    for (name, op) in ops {
        waiting.spawn(async move {
            let result = tokio::time::timeout(timeout + TOLERANCE, op).await;
            let result = result.unwrap_or_else(|_| panic!("{name} did not finish in time"));
            (name, result.expect_err(name))
        });
    }
    waiting.join_all().await.into_iter().collect()
}

#[tokio::test(start_paused = true)]
async fn pending_ops_fail_on_session_expiry_if_server_is_unresponsive() {
    let scenario = Scenario::new().await;
    let ops = scenario.session_scoped_ops().await;
    scenario.proxy.blackhole(true);
    for (name, error) in expect_all_fail(ops, SESSION_TIMEOUT * 4 / 3).await {
        let expected = match name {
            "run until suspended" => matches!(error.kind(), ErrorKind::Suspended),
            "run" => matches!(error.kind(), ErrorKind::MayHaveExpired),
            _ => error.is_lost(),
        };
        assert!(expected, "{name}: {error}");
    }
    // The server has kept the session alive, so the lock nodes still exist. The background worker
    // must delete them once the client reconnects.
    scenario.proxy.blackhole(false);
    let mutex = InterProcessMutex::new(&scenario.client, "/held/release").unwrap();
    let next = with_timeout(mutex.acquire()).await.unwrap();
    next.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn pending_ops_fail_on_client_close_if_server_is_unresponsive() {
    for blackhole_first in [false, true] {
        let scenario = Scenario::new().await;
        let mut ops = scenario.session_scoped_ops().await;
        ops.extend(scenario.client_scoped_ops());
        // Delay replies so that no operation completes before the close.
        scenario.proxy.latency(SESSION_TIMEOUT / 10);
        scenario.proxy.blackhole(blackhole_first);
        let client = scenario.client.clone();
        let proxy = scenario.proxy.clone();
        tokio::spawn(async move {
            // Wait until all requests are in flight.
            tokio::time::sleep(TOLERANCE).await;
            proxy.blackhole(true);
            assert!(
                client.close().await.is_err(),
                "close must fail when the server does not reply"
            );
        });
        let errors = expect_all_fail(ops, SESSION_TIMEOUT / 3 + TOLERANCE).await;
        for (name, error) in errors {
            let expected = error.is_lost() || error.is_closed();
            assert!(expected, "{name}: {error}");
        }
    }
}

/// The example service from the crate documentation, modified to await its final release.
async fn serve(client: &Client, shutdown: impl Future<Output = ()>) -> Result<(), Error> {
    async fn one_round(_token: FencingToken) -> Result<(), std::io::Error> {
        tokio::time::sleep(Duration::from_millis(10)).await;
        Ok(())
    }
    let mutex = InterProcessMutex::new(client, "/app/locks/worker")?;
    let mut shutdown = std::pin::pin!(shutdown);
    loop {
        let guard = tokio::select! {
            _ = &mut shutdown => return Ok(()),
            guard = mutex.acquire() => guard?,
        };
        let work = async {
            loop {
                guard.wait_resolved().await?;
                if let Err(error) = one_round(guard.fencing_token()).await {
                    eprintln!("round failed: {error}");
                    return Ok::<_, Error>(());
                }
            }
        };
        tokio::select! {
            _ = &mut shutdown => return guard.release().await,
            done = guard.run(work) => match done.and_then(|done| done) {
                Ok(()) => guard.release().await?,
                Err(stopped) if stopped.is_lost() || stopped.is_in_doubt() => eprintln!("{stopped}"),
                Err(other) => return Err(other),
            },
        }
    }
}

/// The service must shut down within a bounded time at any point in an outage, whether its lock is
/// held, suspended or lost.
#[tokio::test(start_paused = true)]
async fn service_shuts_down_in_bounded_time_during_outage() {
    for tenths in (0..=20).step_by(2) {
        let scenario = Scenario::new().await;
        let (proxy, client) = (scenario.proxy.clone(), scenario.client.clone());
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let service = tokio::spawn(async move {
            let shutdown = async { drop(stopped.await) };
            serve(&client, shutdown).await
        });
        tokio::time::sleep(SESSION_TIMEOUT).await;
        proxy.blackhole(true);
        let outage_start = Instant::now();
        tokio::time::sleep(SESSION_TIMEOUT * tenths / 10).await;
        stop.send(()).unwrap();
        let result = with_timeout(service).await.unwrap();
        let elapsed = outage_start.elapsed();
        let max_elapsed = (SESSION_TIMEOUT * tenths / 10).max(SESSION_TIMEOUT * 4 / 3);
        assert!(
            elapsed <= max_elapsed + TOLERANCE,
            "the service took {elapsed:?} to exit when shut down {tenths}/10 of a session timeout \
             into the outage"
        );
        // The lock may have been lost before it was released.
        assert!(result.is_ok() || result.unwrap_err().is_lost());
        wait_state(&scenario.client, |state| {
            !matches!(state, SessionState::Connected { .. })
        })
        .await;
    }
}

/// If a guard, a waiter and the client are dropped during an outage, their background tasks must
/// exit once the session has expired.
#[tokio::test(start_paused = true)]
async fn client_dropped_during_outage_leaks_no_tasks() {
    let tasks = || {
        let runtime = tokio::runtime::Handle::current();
        runtime.metrics().num_alive_tasks()
    };
    let server = TestServer::simulated(Duration::from_millis(100));
    let before = tasks();
    let proxy = server.proxy();
    let client = proxy.client(SESSION_TIMEOUT).await;
    let mutex = super::server_faults::mutex(&client);
    let guard = mutex.acquire().await.unwrap();
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    tokio::time::sleep(TOLERANCE).await;
    proxy.blackhole(true);
    waiting.abort();
    drop((guard, client));
    // The server does not notice that the connection is closed until the network recovers.
    tokio::time::sleep(SESSION_TIMEOUT * 4 / 3 + Duration::from_secs(1) + TOLERANCE).await;
    proxy.blackhole(false);
    eventually(
        "all background tasks have exited",
        SESSION_TIMEOUT,
        async || (tasks() == before).then_some(()),
    )
    .await;
}
