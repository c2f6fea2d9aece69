//! A rejected login leaves the session and its nodes behind, so a shutdown must not report success.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::{TICK, fails, ok, simulate};
use tokio::time::sleep;
use zk_client::Client;
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_recipes::nodes::{GroupMember, PersistentNode};
use zk_recipes::partitions::Partitioner;
use zk_recipes::{DistributedDoubleBarrier, Error, InterProcessMutex, LeaderLatch, LeaderSelector};

const PATH: &str = "/recipe";
const SECOND: Duration = Duration::from_secs(1);
const RECIPES: [&str; 10] = [
    "registration",
    "group member",
    "node",
    "leading latch",
    "waiting latch",
    "leading selector",
    "waiting selector",
    "partitioner",
    "guard",
    "double barrier",
];

type Shutdown = LocalBoxFuture<'static, Result<(), Error>>;

/// Starts a recipe that keeps an ephemeral node, and returns the call that deletes it.
async fn start(recipe: &str, client: &Client) -> Result<Shutdown, Error> {
    Ok(match recipe {
        "registration" => {
            let instance = ServiceInstance::builder("web").build();
            let registration = ServiceDiscovery::new(client, PATH)?.register(instance)?;
            registration.unregister().boxed_local()
        }
        "group member" => GroupMember::join(client, PATH, "a", "")?
            .leave()
            .boxed_local(),
        "node" => PersistentNode::start(client, PATH, "")?
            .close()
            .boxed_local(),
        "leading latch" | "waiting latch" => {
            let latch = LeaderLatch::start(client, PATH)?;
            async move { latch.close().await }.boxed_local()
        }
        "leading selector" | "waiting selector" => {
            let selector = LeaderSelector::new(client, PATH)?.spawn(async |term| {
                term.cancelled().await;
                Ok::<_, Error>(())
            });
            async move { selector.shutdown().await }.boxed_local()
        }
        "partitioner" => {
            let member = Partitioner::builder(client, PATH, ["a"]).start(async |partition| {
                partition.cancellation_token().cancelled().await;
                Ok::<_, Error>(())
            })?;
            async move { member.shutdown().await }.boxed_local()
        }
        "guard" => {
            let guard = InterProcessMutex::new(client, PATH)?.acquire().await?;
            guard.release().boxed_local()
        }
        "double barrier" => {
            let barrier = DistributedDoubleBarrier::new(client, PATH, 1)?;
            barrier.enter().await?.leave().boxed_local()
        }
        _ => unreachable!("{recipe}"),
    })
}

#[tokio::test(start_paused = true)]
async fn shutdown_fails_if_the_login_is_rejected_before_its_delete() {
    let mut failures = Vec::new();
    for recipe in RECIPES {
        for is_rejection_in_flight in [false, true] {
            let (server, proxy, client) = simulate(TICK, LONG_SESSION).await;
            let mut _leader = None;
            if let Some(kind) = recipe.strip_prefix("waiting ") {
                let other = server.client(LONG_SESSION).await;
                _leader = Some(ok(start(&format!("leading {kind}"), &other)).await);
                sleep(SECOND).await;
            }
            let shutdown = ok(start(recipe, &client)).await;
            sleep(SECOND).await;
            proxy.latency(TICK);
            let reject = fails(client.add_auth("unknown", "secret"));
            let result = if is_rejection_in_flight {
                tokio::join!(biased; reject, shutdown).1
            } else {
                reject.await;
                shutdown.await
            };
            if !result.as_ref().is_err_and(Error::is_auth_failed) {
                failures.push((recipe, is_rejection_in_flight, result));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:?}");
}

#[tokio::test(start_paused = true)]
async fn node_or_latch_closes_after_its_client() {
    for recipe in ["registration", "node", "leading latch"] {
        let (_server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
        let shutdown = ok(start(recipe, &client)).await;
        sleep(SECOND).await;
        ok(client.close()).await;
        assert!(shutdown.await.is_ok(), "{recipe}");
    }
}

#[tokio::test(start_paused = true)]
async fn latch_that_has_left_is_not_failed_by_a_later_rejection() {
    let (_server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
    let latch = LeaderLatch::start(&client, PATH).unwrap();
    drop(ok(latch.leadership()).await);
    ok(latch.close()).await;
    fails(client.add_auth("unknown", "secret")).await;
    assert!(latch.close().await.is_ok());
}
