//! What `examples::follow` follows is right after everything that can happen to a client and to the
//! nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use examples::follow;
use tokio::sync::watch;
use zk_client::{Client, CreateMode};
use zk_recipes::{GroupMember, NodeState};
use zk_server_lite::ZkServer;

type Failure = Box<dyn std::error::Error + Send + Sync>;

const PATIENCE: Duration = Duration::from_secs(60);

/// Waits until what is followed is as it should be.
async fn until<T>(
    followed: &mut watch::Receiver<T>,
    wanted: impl Fn(&T) -> bool,
) -> Result<(), Failure> {
    tokio::time::timeout(PATIENCE, followed.wait_for(|now| wanted(now))).await??;
    Ok(())
}

#[tokio::test]
async fn a_configuration_is_followed_through_a_lost_session_and_a_deleted_node()
-> Result<(), Failure> {
    let server = ZkServer::start().await?;
    let (client, operator) = (
        Client::connect(server.connect_string()).await?,
        Client::connect(server.connect_string()).await?,
    );
    let (sender, mut config) = watch::channel(None);
    let service = client.clone();
    let following = tokio::spawn(async move { follow::node(&service, "/config", &sender).await });

    operator.create("/config", "1").await?;
    until(&mut config, |now| now.as_deref() == Some(b"1")).await?;
    server.expire_session(client.session_id());
    operator.set_data("/config", "2").await?;
    until(&mut config, |now| now.as_deref() == Some(b"2")).await?;
    operator.delete("/config").await?;
    until(&mut config, Option::is_none).await?;
    operator.create("/config", "3").await?;
    until(&mut config, |now| now.as_deref() == Some(b"3")).await?;

    client.close().await?;
    assert!(following.await?.is_err(), "it ends with its client");
    Ok(())
}

#[tokio::test]
async fn a_worker_is_in_the_list_for_as_long_as_it_lives() -> Result<(), Failure> {
    const PATH: &str = "/workers/ada";
    let server = ZkServer::start().await?;
    let observer = Client::connect(server.connect_string()).await?;
    let (sender, mut workers) = watch::channel(BTreeSet::new());
    let observing = observer.clone();
    tokio::spawn(async move { follow::workers(&observing, "/workers", &sender).await });

    // What the process before this one has left, which nobody has told the server to remove.
    let before = Client::connect(server.connect_string()).await?;
    let create = before.create(PATH, "old").mode(CreateMode::Ephemeral);
    create.with_parents().await?;

    let client = Client::connect(server.connect_string()).await?;
    let worker = GroupMember::join(&client, "/workers", "ada", "new")?;
    let is_there = |now: &BTreeSet<String>| now.contains("ada");
    // Each way to lose the node ends with the node of the session that lives.
    for how in ["a former process", "an expired session", "a deleted node"] {
        match how {
            "an expired session" => drop(server.expire_session(client.session_id())),
            "a deleted node" => observer.delete(PATH).await?,
            _ => {}
        }
        let owned = async {
            loop {
                let stat = observer.exists(PATH).await?;
                if stat.is_some_and(|stat| stat.ephemeral_owner == client.session_id()) {
                    return Ok::<_, Failure>(());
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(PATIENCE, owned)
            .await
            .map_err(|_| how)??;
        until(&mut workers, is_there).await?;
    }
    before.close().await?;
    assert!(observer.exists(PATH).await?.is_some());

    client.close().await?;
    until(&mut workers, |now| !is_there(now)).await?;
    assert_eq!(worker.state(), NodeState::Closed);
    Ok(())
}
