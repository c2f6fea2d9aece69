//! Helpers that publish a node's data or a group's members to a tokio `watch` channel.
//!
//! Both functions keep working after connection loss, session expiry or node deletion. They run
//! until their future is dropped or the client is closed.
//!
//! A one-shot watch is enough to track a single node. The node is read again after each event, so
//! intermediate values may be skipped, but the latest value is never missed.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use zk_recipes::nodes::Group;
use zk_recipes::zk_client::retry::RetryForever;
use zk_recipes::zk_client::{Client, Error};

/// Returns a client handle that retries failed requests indefinitely, until the client is closed.
fn retry_forever(client: &Client) -> Client {
    client.with_retry(RetryForever::new(Duration::from_millis(100)))
}

/// Sends a node's current data to the `data` channel, then sends an update whenever the data
/// changes.
///
/// The value is `None` while the node does not exist.
///
/// # Errors
/// Fails if the server rejects the read (for example with `NoAuth`) or the client is closed.
///
/// # Cancellation
/// Cancel safe.
pub async fn node(
    client: &Client,
    path: &str,
    data: &watch::Sender<Option<Bytes>>,
) -> Result<(), Error> {
    let client = retry_forever(client);
    loop {
        // Unlike `get_data`, `exists` sets a watch even if the node does not exist.
        let (_, changed) = client.exists(path).watch().await?;
        let current = match client.get_data(path).await {
            Ok(node) => Some(node.data),
            Err(error) if error.is_no_node() => None,
            Err(error) => return Err(error),
        };
        data.send_if_modified(|previous| {
            let is_new = *previous != current;
            *previous = current;
            is_new
        });
        // The watch also fires if the session expires. The next iteration then sets a watch in the
        // new session.
        changed.await;
    }
}

/// Sends the ids of a group's current members to the `ids` channel, then sends an update whenever
/// the group changes.
///
/// # Errors
/// Fails under the same conditions as [`node`].
///
/// # Cancellation
/// Cancel safe.
pub async fn workers(
    client: &Client,
    path: &str,
    ids: &watch::Sender<BTreeSet<String>>,
) -> Result<(), zk_recipes::Error> {
    let mut changes = Group::new(client, path)?.changes();
    while let Some(change) = changes.next().await {
        let members = change?.members;
        ids.send_replace(members.iter().map(|member| member.id.clone()).collect());
    }
    Ok(())
}
