//! Nothing waits for ever for a server that does not answer: requests of a session end with the session, and everything
//! ends with the client. In simulated time.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use testkit::proxy::Proxy;
use testkit::wait::{eventually, with_timeout};
use tests::backend::Connect as _;
use tests::recipe_fixture::{participant_paths, wait_state};
use tests::simulated::SimulatedServer;
use tokio::time::Instant;
use zk_client::{Client, SessionState};
use zk_recipes::{Error, ErrorKind, FencingToken, Guard, InterProcessMutex, Owner, StopWhen};

const TIMEOUT: Duration = Duration::from_secs(9);
/// Timers and the client count whole milliseconds.
const GRAIN: Duration = Duration::from_millis(2);

/// Something that waits, by name.
type Wait = (
    &'static str,
    Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>,
);

struct Scene {
    wire: Proxy,
    client: Client,
    /// Holds what the others wait for.
    _holder: Guard,
}

impl Scene {
    async fn new() -> Self {
        let server = SimulatedServer::start(Duration::from_millis(100));
        let wire = server.proxy();
        let holder = server.proxy().client(TIMEOUT).await;
        Self {
            client: wire.client(TIMEOUT).await,
            wire,
            _holder: super::mutex(&holder).acquire().await.unwrap(),
        }
    }

    /// A hold of its own for each wait.
    async fn hold(&self, name: &str) -> Guard {
        let mutex = InterProcessMutex::new(&self.client, format!("/held/{name}")).unwrap();
        mutex.acquire().await.unwrap()
    }

    /// What belongs to one session.
    async fn of_the_session(&self) -> Vec<Wait> {
        let mut waits: Vec<Wait> = Vec::new();
        let guard = self.hold("release").await;
        waits.push(("release", Box::pin(guard.release())));
        let guard = self.hold("verify").await;
        waits.push(("verify", Box::pin(async move { guard.verify().await })));
        let guard = self.hold("settled").await;
        waits.push((
            "settled",
            Box::pin(async move {
                loop {
                    guard.wait_resolved().await?;
                    tokio::time::sleep(GRAIN).await;
                }
            }),
        ));
        let guard = self.hold("lost").await;
        waits.push((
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
            let guard = self.hold(name).await;
            waits.push((
                name,
                Box::pin(async move { guard.run_until(when, std::future::pending()).await }),
            ));
        }
        let guard = self.hold("revocations").await;
        waits.push((
            "revocations",
            Box::pin(async move {
                assert_eq!(guard.revocations().next().await, None);
                guard.check_held()
            }),
        ));
        let mutex = InterProcessMutex::builder(&self.client, super::PATH);
        let mutex = mutex.fail_on_session_loss().build().unwrap();
        let waiting = tokio::spawn({
            let mutex = mutex.clone();
            async move { mutex.acquire().await.map(drop) }
        });
        eventually("a place in the queue", TIMEOUT, async || {
            (participant_paths(&mutex).await.len() == 2).then_some(())
        })
        .await;
        waits.push((
            "acquire or fail",
            Box::pin(async move { waiting.await.unwrap() }),
        ));
        waits
    }

    /// What goes on with the next session.
    fn of_the_client(&self) -> Vec<Wait> {
        let mutex = || super::mutex(&self.client);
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

/// Waits for all of them at once; each must end within `limit`, and in an error.
async fn all_end(waits: Vec<Wait>, limit: Duration) -> BTreeMap<&'static str, Error> {
    let mut waiting = tokio::task::JoinSet::new();
    for (name, wait) in waits {
        waiting.spawn(async move {
            let ended = tokio::time::timeout(limit + GRAIN, wait).await;
            let ended = ended.unwrap_or_else(|_| panic!("{name} does not end"));
            (name, ended.expect_err(name))
        });
    }
    waiting.join_all().await.into_iter().collect()
}

#[tokio::test(start_paused = true)]
async fn what_belongs_to_a_session_ends_with_it_though_no_server_answers() {
    let scene = Scene::new().await;
    let waits = scene.of_the_session().await;
    scene.wire.blackhole(true);
    for (name, error) in all_end(waits, TIMEOUT * 4 / 3).await {
        let expected = match name {
            "run until suspended" => matches!(error.kind(), ErrorKind::Suspended),
            "run" => matches!(error.kind(), ErrorKind::MayHaveExpired),
            _ => error.is_lost(),
        };
        assert!(expected, "{name}: {error}");
    }
    // The nodes are the worker's now: they are gone with the next connection, though the server kept the session.
    scene.wire.blackhole(false);
    let mutex = InterProcessMutex::new(&scene.client, "/held/release").unwrap();
    let next = with_timeout(mutex.acquire()).await.unwrap();
    next.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn everything_ends_with_its_client_though_no_server_answers() {
    for silent_before in [false, true] {
        let scene = Scene::new().await;
        let mut waits = scene.of_the_session().await;
        waits.extend(scene.of_the_client());
        // So that nothing is answered before.
        scene.wire.latency(TIMEOUT / 10);
        scene.wire.blackhole(silent_before);
        let client = scene.client.clone();
        let wire = scene.wire.clone();
        tokio::spawn(async move {
            // All are on their way.
            tokio::time::sleep(GRAIN).await;
            wire.blackhole(true);
            assert!(client.close().await.is_err(), "nobody confirms it");
        });
        let ended = all_end(waits, TIMEOUT / 3 + GRAIN).await;
        for (name, error) in ended {
            let expected = error.is_lost() || error.is_closed();
            assert!(expected, "{name}: {error}");
        }
    }
}

/// The service of the crate's page, but one that waits for what comes of its last release.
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
                    eprintln!("a round failed: {error}");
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

/// Shut down at any moment of an outage: while it works, in doubt, after the loss.
#[tokio::test(start_paused = true)]
async fn a_service_shuts_down_in_an_outage() {
    for tenths in (0..=20).step_by(2) {
        let scene = Scene::new().await;
        let (wire, client) = (scene.wire.clone(), scene.client.clone());
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let service = tokio::spawn(async move {
            let shutdown = async { drop(stopped.await) };
            serve(&client, shutdown).await
        });
        tokio::time::sleep(TIMEOUT).await;
        wire.blackhole(true);
        let silent_since = Instant::now();
        tokio::time::sleep(TIMEOUT * tenths / 10).await;
        stop.send(()).unwrap();
        let ended = with_timeout(service).await.unwrap();
        let took = silent_since.elapsed();
        let limit = (TIMEOUT * tenths / 10).max(TIMEOUT * 4 / 3);
        assert!(took <= limit + GRAIN, "{took:?} after {tenths} tenths");
        // Somebody else may have held it before it was let go.
        assert!(ended.is_ok() || ended.unwrap_err().is_lost());
        wait_state(&scene.client, |state| {
            !matches!(state, SessionState::Connected { .. })
        })
        .await;
    }
}

/// Guards, waiters and the client are dropped in an outage: what is left of them in this process ends with the session.
#[tokio::test(start_paused = true)]
async fn what_is_dropped_in_an_outage_is_gone_with_its_session() {
    let tasks = || {
        let runtime = tokio::runtime::Handle::current();
        runtime.metrics().num_alive_tasks()
    };
    let server = SimulatedServer::start(Duration::from_millis(100));
    let before = tasks();
    let wire = server.proxy();
    let client = wire.client(TIMEOUT).await;
    let mutex = super::mutex(&client);
    let guard = mutex.acquire().await.unwrap();
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    tokio::time::sleep(GRAIN).await;
    wire.blackhole(true);
    waiting.abort();
    drop((guard, client));
    // The server's end of the connection hears of it when the network is back.
    tokio::time::sleep(TIMEOUT * 4 / 3 + Duration::from_secs(1) + GRAIN).await;
    wire.blackhole(false);
    eventually("no task is left", TIMEOUT, async || {
        (tasks() == before).then_some(())
    })
    .await;
}
