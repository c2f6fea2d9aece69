//! Tests that `examples::follow` recovers from session expiry and node deletion.

use std::collections::BTreeSet;
use std::time::Duration;

use examples::follow;
use tokio::sync::watch;
use zk_recipes::nodes::{GroupMember, NodeState};
use zk_recipes::zk_client::{Client, CreateMode};
use zk_server_lite::ZkServer;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the channel's value satisfies `predicate`.
async fn wait_until<T>(
    followed: &mut watch::Receiver<T>,
    predicate: impl Fn(&T) -> bool,
) -> Result<(), BoxError> {
    tokio::time::timeout(TIMEOUT, followed.wait_for(|now| predicate(now))).await??;
    Ok(())
}

#[tokio::test]
async fn node_is_tracked_across_session_expiry_and_deletion() -> Result<(), BoxError> {
    let server = ZkServer::start().await?;
    let (client, operator) = (
        Client::connect(server.connect_string()).await?,
        Client::connect(server.connect_string()).await?,
    );
    let (sender, mut config) = watch::channel(None);
    let service = client.clone();
    let following = tokio::spawn(async move { follow::node(&service, "/config", &sender).await });

    operator.create("/config", "1").await?;
    wait_until(&mut config, |now| now.as_deref() == Some(b"1")).await?;
    server.expire_session(client.session_id());
    operator.set_data("/config", "2").await?;
    wait_until(&mut config, |now| now.as_deref() == Some(b"2")).await?;
    operator.delete("/config").await?;
    wait_until(&mut config, Option::is_none).await?;
    operator.create("/config", "3").await?;
    wait_until(&mut config, |now| now.as_deref() == Some(b"3")).await?;

    client.close().await?;
    assert!(
        following.await?.is_err(),
        "closing the client must stop the task"
    );
    Ok(())
}

#[tokio::test]
async fn worker_is_listed_until_its_client_closes() -> Result<(), BoxError> {
    const PATH: &str = "/workers/ada";
    let server = ZkServer::start().await?;
    let observer = Client::connect(server.connect_string()).await?;
    let (sender, mut workers) = watch::channel(BTreeSet::new());
    let observing = observer.clone();
    tokio::spawn(async move { follow::workers(&observing, "/workers", &sender).await });

    // Simulate a stale node left by a previous process whose session has not expired yet.
    let previous = Client::connect(server.connect_string()).await?;
    let create = previous.create(PATH, "old").mode(CreateMode::Ephemeral);
    create.with_parents().await?;

    let client = Client::connect(server.connect_string()).await?;
    let worker = GroupMember::take_over(&client, "/workers", "ada", "new")?;
    let is_there = |now: &BTreeSet<String>| now.contains("ada");
    // In each case, the current session must end up owning the node.
    for case in ["a former process", "an expired session", "a deleted node"] {
        match case {
            "an expired session" => drop(server.expire_session(client.session_id())),
            "a deleted node" => observer.delete(PATH).await?,
            _ => {}
        }
        let owned = async {
            loop {
                let stat = observer.exists(PATH).await?;
                if stat.is_some_and(|stat| stat.ephemeral_owner == client.session_id()) {
                    return Ok::<_, BoxError>(());
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, owned)
            .await
            .map_err(|_| case)??;
        wait_until(&mut workers, is_there).await?;
    }
    previous.close().await?;
    assert!(observer.exists(PATH).await?.is_some());

    client.close().await?;
    wait_until(&mut workers, |now| !is_there(now)).await?;
    assert_eq!(worker.state(), NodeState::Closed);
    Ok(())
}
