//! Balances gRPC calls over registered instances, and restarts them all without a failed call.
//!
//! The instances serve the standard health check, so that the example needs no `protoc`. Any
//! generated client and server can take its place.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::InterceptorLayer;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tower::balance::p2c::Balance;
use tower::buffer::Buffer;
use tower::load::{CompleteOnResponse, PendingRequests};
use tower::util::BoxCloneService;
use tower::{BoxError, ServiceExt as _};
use zk_recipes::discovery::{ServiceCache, ServiceDiscovery, ServiceInstance, ServiceRegistration};
use zk_recipes::zk_client::Client;
use zk_server_lite::ZkServer;

/// How long an unregistered instance keeps serving, so that callers can learn that it is gone. In
/// production, allow for a caller that is reconnecting to ZooKeeper: use the session timeout.
const DRAIN: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of calls that can queue for the balancer.
const MAX_BUFFERED_CALLS: usize = 1024;

type BalancedChannel = BoxCloneService<Request<Body>, Response<Body>, tonic::Status>;

/// Returns a channel that sends each call to a lightly loaded instance.
fn balanced_channel(instances: &ServiceCache) -> BalancedChannel {
    let endpoints = instances.discover(|instance| {
        let endpoint = Endpoint::from_shared(format!("http://{}", instance.authority()?))
            .inspect_err(|error| eprintln!("skipping {}: {error}", instance.id));
        let channel = endpoint.ok()?.connect_lazy();
        Some(PendingRequests::new(channel, CompleteOnResponse::default()))
    });
    // The buffer lets many tasks share the balancer.
    let balancer = Buffer::new(Balance::new(endpoints), MAX_BUFFERED_CALLS);
    BoxCloneService::new(balancer.map_err(tonic::Status::from_error))
}

/// A gRPC server. In a real deployment, each would run in its own process.
struct Instance {
    registration: ServiceRegistration,
    shutdown: oneshot::Sender<()>,
    server: JoinHandle<Result<(), tonic::transport::Error>>,
    called: Arc<Notify>,
}

impl Instance {
    /// Listens before it registers, so that callers can connect as soon as they discover it.
    async fn start(hosts: &str, id: &str) -> Result<Self, BoxError> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let (shutdown, is_shut_down) = oneshot::channel();
        let called = Arc::new(Notify::new());
        let on_call = Arc::clone(&called);
        let (_, health_service) = tonic_health::server::health_reporter();
        let server = Server::builder()
            .layer(InterceptorLayer::new(move |request| {
                on_call.notify_one();
                Ok(request)
            }))
            .add_service(health_service)
            .serve_with_incoming_shutdown(
                TcpIncoming::from(listener).with_nodelay(Some(true)),
                async { is_shut_down.await.unwrap_or_default() },
            );
        let server = tokio::spawn(server);

        let discovery = ServiceDiscovery::new(&Client::connect(hosts).await?, "/services")?;
        let instance = ServiceInstance::builder("health")
            .id(id)
            .address(address.ip().to_string())
            .port(address.port())
            .build();
        let registration = discovery.register(instance)?;
        registration.wait_created().await?;
        Ok(Self {
            registration,
            shutdown,
            server,
            called,
        })
    }

    /// Unregisters, keeps serving until `drain` completes, and then finishes the calls in flight.
    async fn stop(self, drain: impl Future<Output = Result<(), BoxError>>) -> Result<(), BoxError> {
        self.registration.unregister().await?;
        drain.await?;
        drop(self.shutdown);
        Ok(self.server.await??)
    }
}

/// Makes calls until one fails or `calls` has no receiver, and counts them.
async fn keep_calling(channel: BalancedChannel, calls: watch::Sender<u64>) -> Result<(), BoxError> {
    let mut client = HealthClient::new(channel);
    while !calls.is_closed() {
        // Without a timeout, a call waits for as long as there is no instance.
        timeout(CALL_TIMEOUT, client.check(HealthCheckRequest::default())).await??;
        calls.send_modify(|calls| *calls += 1);
    }
    Ok(())
}

/// Replaces three instances, one at a time, while four callers keep calling them. Returns the
/// number of calls, or the error of the first one that fails.
async fn rolling_restart<F: Future<Output = Result<(), BoxError>>>(
    drain: impl Fn(ServiceCache, Vec<watch::Receiver<u64>>) -> F,
) -> Result<u64, BoxError> {
    let zookeeper = ZkServer::start().await?;
    let hosts = zookeeper.connect_string();
    let mut instances = Vec::new();
    for id in ["a", "b", "c"] {
        instances.push((id, Instance::start(&hosts, id).await?));
    }

    let client = Client::connect(&hosts).await?;
    let cache = ServiceDiscovery::new(&client, "/services")?.cache("health")?;
    let channel = balanced_channel(&cache);
    let mut callers = JoinSet::new();
    let mut counts = Vec::new();
    for _ in 0..4 {
        let (calls, count) = watch::channel(0);
        callers.spawn(keep_calling(channel.clone(), calls));
        counts.push(count);
    }

    let restart = async {
        let mut restarted = Vec::new();
        for (id, old) in instances {
            old.stop(drain(cache.clone(), counts.clone())).await?;
            let new = Instance::start(&hosts, id).await?;
            new.called.notified().await;
            println!("restarted {id}, which serves calls again");
            restarted.push(new);
        }
        Ok::<_, BoxError>(restarted)
    };
    let _instances = tokio::select! {
        biased;
        Some(ended) = callers.join_next() => return Err(ended?.expect_err("callers keep calling")),
        restarted = restart => restarted?,
    };
    let calls = counts.into_iter().map(|count| *count.borrow()).sum();
    while let Some(ended) = callers.join_next().await {
        ended??;
    }
    Ok(calls)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let calls = rolling_restart(async |_, _| {
        sleep(DRAIN).await;
        Ok(())
    });
    println!("correct: none of {} calls failed", calls.await?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Instead of a fixed time, this drains for as short a time as is safe: until the cache has
    /// dropped the instance, and the calls that started before that have ended.
    #[tokio::test(flavor = "multi_thread")]
    async fn no_call_fails_during_a_rolling_restart() {
        let restart = rolling_restart(async |cache, counts| {
            cache.sync().await?;
            for mut count in counts {
                count.mark_unchanged();
                count.changed().await?;
            }
            Ok(())
        });
        let restart = tokio::spawn(timeout(CALL_TIMEOUT * 4, restart));
        restart.await.unwrap().unwrap().unwrap();
    }
}
