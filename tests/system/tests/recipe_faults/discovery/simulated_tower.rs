//! Tests of `ServiceEndpoints` under tower's load balancer.

use std::collections::BTreeSet;
use std::future::{Ready, ready};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use serde_json::json;
use tests::recipe_support::{create, fails, ok, unreadable};
use tests::server::TestServer;
use tokio::time::{Instant, sleep, timeout};
use tower::balance::p2c::Balance;
use tower::load::Constant;
use tower::{BoxError, Service, ServiceExt as _};
use zk_client::{Acl, Client, ErrorCode};
use zk_recipes::Error;
use zk_recipes::discovery::{ServiceCache, ServiceDiscovery, ServiceInstance};

const SECOND: Duration = Duration::from_secs(1);

/// A service that replies with its port, and fails `poll_ready` until `up_at`.
struct Backend {
    port: u16,
    up_at: Instant,
}

impl Service<()> for Backend {
    type Response = u16;
    type Error = io::Error;
    type Future = Ready<io::Result<u16>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(match Instant::now() < self.up_at {
            true => Err(io::ErrorKind::ConnectionRefused.into()),
            false => Ok(()),
        })
    }

    fn call(&mut self, (): ()) -> Self::Future {
        ready(Ok(self.port))
    }
}

struct Registry {
    _server: TestServer,
    client: Client,
    builds: Arc<AtomicU32>,
}

impl Registry {
    async fn start() -> Self {
        let server = TestServer::simulated(SECOND);
        Self {
            client: server.client(SECOND * 20).await,
            _server: server,
            builds: Arc::default(),
        }
    }

    fn cache(&self) -> ServiceCache {
        let discovery = ServiceDiscovery::new(&self.client, "/").unwrap();
        discovery.cache("web").unwrap()
    }

    /// Returns a `make_service` function whose services fail for `downtime` from now.
    fn connector(
        &self,
        downtime: Duration,
    ) -> impl FnMut(&ServiceInstance) -> Option<Constant<Backend, u8>> + use<> {
        let (builds, up_at) = (Arc::clone(&self.builds), Instant::now() + downtime);
        move |instance| {
            builds.fetch_add(1, Ordering::Relaxed);
            let port = instance.port?;
            Some(Constant::new(Backend { port, up_at }, 0))
        }
    }

    fn builds(&self) -> u32 {
        self.builds.load(Ordering::Relaxed)
    }

    async fn write(&self, id: u16, port: u16, payload: u32) {
        let data = json!({ "port": port, "payload": payload }).to_string();
        let create = self.client.create(format!("/web/{id}"), data);
        create.with_parents().or_set_data().await.unwrap();
    }
}

/// Lets the cache catch up, and returns the ports that calls then reach.
async fn ports(balancer: &mut impl Service<(), Response = u16, Error = BoxError>) -> Vec<u16> {
    sleep(SECOND).await;
    let mut ports = BTreeSet::new();
    for _ in 0..100 {
        ports.insert(ok((&mut *balancer).oneshot(())).await);
    }
    ports.into_iter().collect()
}

#[tokio::test(start_paused = true)]
async fn failed_endpoints_return_with_capped_backoff() {
    for (downtime, max_builds) in [(SECOND / 10, 6), (SECOND * 300, 150)] {
        let registry = Registry::start().await;
        for port in 1..=3 {
            registry.write(port, port, 0).await;
        }
        let mut balancer = Balance::new(registry.cache().discover(registry.connector(downtime)));
        let call = timeout(downtime + SECOND * 11, (&mut balancer).oneshot(()));
        call.await.expect("no endpoint returned").unwrap();
        sleep(SECOND * 10).await;
        assert_eq!(ports(&mut balancer).await, [1, 2, 3]);
        assert!(registry.builds() <= max_builds, "{}", registry.builds());
    }
}

#[tokio::test(start_paused = true)]
async fn retry_follows_the_registry() {
    let registry = Registry::start().await;
    for port in 1..=3 {
        registry.write(port, port, 0).await;
    }
    let mut balancer = Balance::new(registry.cache().discover(registry.connector(SECOND * 60)));
    assert!(timeout(SECOND * 60, balancer.ready()).await.is_err());
    registry.client.delete("/web/1").await.unwrap();
    registry.write(2, 4, 0).await;
    registry.write(3, 3, 1).await;
    sleep(SECOND * 10).await;
    assert_eq!(ports(&mut balancer).await, [3, 4]);
}

#[tokio::test(start_paused = true)]
async fn refusal_fails_calls_until_the_service_is_readable() {
    for is_created_later in [false, true] {
        let registry = Registry::start().await;
        let (client, cache) = (&registry.client, registry.cache());
        if is_created_later {
            ok(cache.wait_live()).await;
        }
        client.create("/web", "").acl([unreadable()]).await.unwrap();
        let cache = if is_created_later {
            cache
        } else {
            registry.cache()
        };
        sleep(SECOND * 11).await;
        let endpoints = cache.discover(registry.connector(Duration::ZERO));
        let mut balancer = Balance::new(endpoints);
        for _ in 0..2 {
            // An error from `ready` would be fatal behind a `Buffer`.
            let error = fails(ok(balancer.ready()).await.call(())).await;
            let error = error.downcast_ref::<Error>().unwrap();
            assert_eq!(
                (error.path(), error.code()),
                ("/web", Some(ErrorCode::NO_AUTH))
            );
        }
        let mut changes = cache.changes();
        let error = fails(async { changes.next().await.unwrap() }).await;
        assert_eq!(error.code(), Some(ErrorCode::NO_AUTH));

        create(client, "/web/1", r#"{"port":1}"#).await;
        client.set_acl("/web", [Acl::open_unsafe()]).await.unwrap();
        sleep(SECOND * 10).await;
        assert_eq!(ports(&mut balancer).await, [1]);
    }
}

#[tokio::test(start_paused = true)]
async fn payload_update_keeps_the_service() {
    let registry = Registry::start().await;
    let mut balancer = Balance::new(
        registry
            .cache()
            .discover(registry.connector(Duration::ZERO)),
    );
    for payload in 0..50 {
        registry.write(1, 1, payload).await;
        assert_eq!(ports(&mut balancer).await, [1]);
    }
    assert_eq!(registry.builds(), 1);
    registry.write(1, 2, 0).await;
    assert_eq!(ports(&mut balancer).await, [2]);
    assert_eq!(registry.builds(), 2);
}

#[tokio::test(start_paused = true)]
async fn custom_key_decides_when_to_replace_a_service() {
    let registry = Registry::start().await;
    let key = |instance: &ServiceInstance| instance.payload.clone();
    let connector = registry.connector(Duration::ZERO);
    let mut balancer = Balance::new(registry.cache().discover_by_key(key, connector));
    for (port, payload, reached) in [(1, 0, 1), (2, 0, 1), (2, 1, 2)] {
        registry.write(1, port, payload).await;
        assert_eq!(ports(&mut balancer).await, [reached]);
    }
}

/// A balancer reads changes only when it is called, so it can have many to catch up on.
#[tokio::test(start_paused = true)]
async fn first_call_after_a_pause_avoids_every_removed_instance() {
    let registry = Registry::start().await;
    for id in 0..300 {
        registry.write(id, 1, 0).await;
    }
    let mut balancer = Balance::new(
        registry
            .cache()
            .discover(registry.connector(Duration::ZERO)),
    );
    while balancer.len() < 300 {
        ok((&mut balancer).oneshot(())).await;
        tokio::task::yield_now().await;
    }
    for id in 0..300 {
        registry.write(id, 2, 0).await;
    }
    assert_eq!(ports(&mut balancer).await, [2]);
}
