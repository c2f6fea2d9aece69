//! How does a service follow what is in ZooKeeper? [`node`] follows one node, such as a
//! configuration, and [`workers`] who is in a group. A worker is in it from
//! [`GroupMember::join`](zk_recipes::GroupMember::join) on. All go on through lost connections,
//! lost sessions and deleted nodes, until they are dropped or their client is closed.
//!
//! For one node a one-shot watch is enough: whoever reads again after each event misses no last
//! state, though it may miss one that was there for a moment. The reads and the watches must
//! survive an outage of any length, so the client repeats for ever.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use zk_client::retry::RetryForever;
use zk_client::{Client, Error};
use zk_recipes::Group;

/// A view of the client that gives up only when the client is closed.
fn patient(client: &Client) -> Client {
    client.with_retry(RetryForever::new(Duration::from_millis(100)))
}

/// Sends the data of a node now and after each change; `None` while there is no such node.
///
/// # Errors
/// The server refuses the read, for example without permission, or the client is closed.
///
/// # Cancellation
/// Safe.
pub async fn node(
    client: &Client,
    path: &str,
    data: &watch::Sender<Option<Bytes>>,
) -> Result<(), Error> {
    let client = patient(client);
    loop {
        // `exists` leaves a watch also where there is no node yet; `get_data` would not.
        let (_, changed) = client.exists(path).watch().await?;
        let now = match client.get_data(path).await {
            Ok(node) => Some(node.data),
            Err(error) if error.is_no_node() => None,
            Err(error) => return Err(error),
        };
        data.send_if_modified(|before| {
            let is_new = *before != now;
            *before = now;
            is_new
        });
        // Ready also when the session ends, with which the watch is gone: then it is set again in
        // the next one.
        changed.await;
    }
}

/// Sends the ids of all live workers now and after each change.
///
/// # Errors
/// As [`node`].
///
/// # Cancellation
/// Safe.
pub async fn workers(
    client: &Client,
    path: &str,
    ids: &watch::Sender<BTreeSet<String>>,
) -> Result<(), zk_recipes::Error> {
    let mut changes = Group::new(client, path)?.changes();
    while let Some(change) = changes.next().await {
        let members = change?.members.into_iter();
        ids.send_replace(members.map(|member| member.id).collect());
    }
    Ok(())
}
