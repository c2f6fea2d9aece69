//! Waits until the children of a path, or one node, are as somebody wants them.
//!
//! Reads with a watch, asks, waits for a change, and reads again; through lost connections and, unless the client view is bound to
//! one session, through the end of the session. At most one watch at a time.

use zk_client::{Client, EventKind, NodeData, OneshotWatch};
use zk_proto::ZPath;

use super::attempt_error::AttemptError;
use super::connection::{ConnectionMonitor, ConnectionState};

/// Waits until `predicate` finds something among the names of the children; there are none where the path is missing.
///
/// # Cancellation
///
/// Safe.
pub(crate) async fn children<T>(
    client: &Client,
    path: ZPath<'_>,
    mut predicate: impl FnMut(&[String]) -> Option<T>,
) -> Result<T, AttemptError> {
    loop {
        let (names, changed) = match client.get_children(path).watch().send().await {
            Ok((children, changed)) => (children.names, changed),
            Err(error) if error.is_no_node() => match watch_creation(client, path).await? {
                Some(created) => (Vec::new(), created),
                None => continue,
            },
            Err(error) => return Err(error.into()),
        };
        if let Some(found) = predicate(&names) {
            return Ok(found);
        }
        wait_for_event(client, changed).await?;
    }
}

/// Waits until `predicate` finds something in the node; it is asked with `None` where the node is missing.
///
/// # Cancellation
///
/// Safe.
pub(crate) async fn node<T>(
    client: &Client,
    path: ZPath<'_>,
    mut predicate: impl FnMut(Option<&NodeData>) -> Option<T>,
) -> Result<T, AttemptError> {
    loop {
        let (node, changed) = match client.get_data(path).watch().send().await {
            Ok((node, changed)) => (Some(node), changed),
            Err(error) if error.is_no_node() => match watch_creation(client, path).await? {
                Some(created) => (None, created),
                None => continue,
            },
            Err(error) => return Err(error.into()),
        };
        if let Some(found) = predicate(node.as_ref()) {
            return Ok(found);
        }
        wait_for_event(client, changed).await?;
    }
}

/// Watches for the creation of a node that was missing; `None` if it is there by now.
async fn watch_creation(
    client: &Client,
    path: ZPath<'_>,
) -> Result<Option<OneshotWatch>, AttemptError> {
    let (stat, created) = client.exists(path).watch().send().await?;
    Ok(stat.is_none().then_some(created))
}

/// Waits for the event. After the end of the session the next one has to be waited for, and everything read again.
async fn wait_for_event(client: &Client, changed: OneshotWatch) -> Result<(), AttemptError> {
    if changed.await.kind == EventKind::Closed
        && ConnectionMonitor::new(client).wait_connected().await == ConnectionState::Closed
    {
        return Err(AttemptError::Closed);
    }
    Ok(())
}
