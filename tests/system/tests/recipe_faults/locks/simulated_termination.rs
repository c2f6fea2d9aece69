//! Tests that no mutex operation hangs when the server is unresponsive. The tests use simulated
//! time.
//!
//! Operations that are tied to a session fail when it expires, and all operations fail when the
//! client is closed.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use testkit::proxy::Proxy;
use testkit::wait::eventually;
use tests::recipe_fixture::{participant_paths, wait_state};
use tests::recipe_support::locks::{
    LOCK_PATH, TOLERANCE, acquire_and_release, alive_tasks, new_mutex, proxied, simulated_server,
    spawn_acquire,
};
use tests::recipe_support::{ok, wait_for};
use tests::server::Connect as _;
use tokio::time::Instant;
use zk_client::{Client, SessionState};
use zk_recipes::error::ErrorKind;
use zk_recipes::guard::{FencingToken, StopWhen};
use zk_recipes::{Error, Guard, InterProcessMutex};

const SESSION_TIMEOUT: Duration = Duration::from_secs(9);

/// An operation that has not completed yet, paired with its name.
type PendingOp = (
    &'static str,
    Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>,
);

fn op<T>(
    name: &'static str,
    future: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> PendingOp {
    (name, Box::pin(async move { future.await.map(drop) }))
}

struct Scenario {
    proxy: Proxy,
    client: Client,
    /// Holds the lock that the operations under test wait for.
    _holder: Guard,
}

impl Scenario {
    async fn new() -> Self {
        let server = simulated_server();
        let proxy = server.proxy();
        let holder = server.proxy().client(SESSION_TIMEOUT).await;
        Self {
            client: proxy.client(SESSION_TIMEOUT).await,
            proxy,
            _holder: new_mutex(&holder).acquire().await.unwrap(),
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
        let release = self.acquire_lock("release").await.release();
        let mut ops = vec![op("release", release.timeout(Duration::MAX))];
        let guard = self.acquire_lock("verify").await;
        ops.push(op("verify", async move { guard.verify().await }));
        let guard = self.acquire_lock("settled").await;
        ops.push(op::<()>("settled", async move {
            loop {
                guard.verify().await?;
                tokio::time::sleep(TOLERANCE).await;
            }
        }));
        let guard = self.acquire_lock("lost").await;
        ops.push(op("lost", async move {
            guard.lost().await;
            guard.verify().await
        }));
        for (name, when) in [
            ("run until suspended", StopWhen::Suspended),
            ("run", StopWhen::MayHaveExpired),
            ("run until lost", StopWhen::Lost),
        ] {
            let guard = self.acquire_lock(name).await;
            let work = async move { guard.run_until(when, std::future::pending::<()>()).await };
            ops.push(op(name, work));
        }
        let guard = self.acquire_lock("revocations").await;
        ops.push(op("revocations", async move {
            assert_eq!(guard.revocations().next().await, None);
            guard.verify().await
        }));
        let mutex = InterProcessMutex::builder(&self.client, LOCK_PATH);
        let mutex = mutex.fail_on_session_loss().build().unwrap();
        let waiting = spawn_acquire(&mutex);
        let is_queued = async || participant_paths(&mutex).await.len() == 2;
        wait_for("the waiter is queued", is_queued).await;
        ops.push(op("acquire or fail", async move { waiting.await.unwrap() }));
        ops
    }

    /// Returns the operations that survive session expiry and continue in the next session.
    fn client_scoped_ops(&self) -> Vec<PendingOp> {
        let [a, b, c, d, e] = std::array::from_fn(|_| new_mutex(&self.client));
        let forever = Duration::MAX;
        vec![
            op("acquire", async move { a.acquire().await }),
            op("timed", async move { b.acquire_timeout(forever).await }),
            op("with lock", async move { c.with_lock(async |_| ()).await }),
            op("try acquire", async move { d.try_acquire().await }),
            op("participants", async move { e.participants().await }),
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
    acquire_and_release(&mutex).await;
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
            // The server does not reply, so the close fails.
            client.close().await.unwrap_err();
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
                guard.verify().await?;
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
        let result = ok(service).await;
        let elapsed = outage_start.elapsed();
        let max_elapsed = SESSION_TIMEOUT * tenths / 10 + Duration::from_secs(3);
        assert!(
            elapsed <= max_elapsed + TOLERANCE,
            "the service took {elapsed:?} to exit when shut down {tenths}/10 of a session timeout \
             into the outage"
        );
        // The lock may have been lost before it was released.
        assert!(
            result
                .err()
                .is_none_or(|error| error.is_lost() || error.is_unreachable())
        );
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
    let server = simulated_server();
    let before = alive_tasks();
    let (client, proxy) = proxied(&server, SESSION_TIMEOUT).await;
    let mutex = new_mutex(&client);
    let guard = mutex.acquire().await.unwrap();
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    tokio::time::sleep(TOLERANCE).await;
    proxy.blackhole(true);
    waiting.abort();
    drop((guard, client));
    // The server does not notice that the connection is closed until the network recovers.
    tokio::time::sleep(SESSION_TIMEOUT * 4 / 3 + Duration::from_secs(1) + TOLERANCE).await;
    proxy.blackhole(false);
    let have_exited = async || (alive_tasks() == before).then_some(());
    eventually("all background tasks exit", SESSION_TIMEOUT, have_exited).await;
}
