//! Helpers that wait for a node, or its list of children, to satisfy a predicate.
//!
//! Each helper reads the node and sets a watch, evaluates the predicate, and reads again when the
//! watch fires. At most one watch is set at a time.
//!
//! The helpers keep waiting after a connection loss. They also keep waiting after session expiry,
//! unless the client is bound to a single session.

use zk_client::{Client, EventKind, NodeData, OneshotWatch};
use zk_proto::ZPath;

use crate::session::{AttemptError, ConnectionMonitor, ConnectionState};

/// Waits until `predicate` returns `Some` for the child names of `path`.
///
/// A missing node is treated as having no children.
///
/// # Cancellation
///
/// Cancel safe.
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

/// The watch that a stream keeps between waits, so that each change costs one read.
#[derive(Debug, Default)]
pub(crate) struct NodeWatch(Option<OneshotWatch>);

impl NodeWatch {
    /// Waits until `predicate` returns `Some` for the node at `path`.
    ///
    /// The predicate receives `None` if the node does not exist. It may not see the state that
    /// ended the previous wait again.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait<T>(
        &mut self,
        client: &Client,
        path: ZPath<'_>,
        mut predicate: impl FnMut(Option<&NodeData>) -> Option<T>,
    ) -> Result<T, AttemptError> {
        loop {
            if let Some(changed) = self.0.take() {
                wait_for_event(client, changed).await?;
            }
            let node = match client.get_data(path).watch().send().await {
                Ok((node, changed)) => {
                    self.0 = Some(changed);
                    Some(node)
                }
                Err(error) if error.is_no_node() => None,
                Err(error) => return Err(error.into()),
            };
            if let Some(found) = predicate(node.as_ref()) {
                return Ok(found);
            }
            if node.is_none() {
                self.0 = watch_creation(client, path).await?;
            }
        }
    }
}

/// Sets a watch that fires when the node at `path` is created. Returns `None` if the node already
/// exists.
async fn watch_creation(
    client: &Client,
    path: ZPath<'_>,
) -> Result<Option<OneshotWatch>, AttemptError> {
    let (stat, created) = client.exists(path).watch().send().await?;
    Ok(stat.is_none().then_some(created))
}

/// Waits for the watch to fire, and returns the kind of its event.
///
/// If the session ends first, waits for a new session so that the caller can read again.
pub(crate) async fn wait_for_event(
    client: &Client,
    changed: OneshotWatch,
) -> Result<EventKind, AttemptError> {
    let kind = changed.await.kind;
    if kind == EventKind::Closed
        && ConnectionMonitor::new(client).wait_connected().await == ConnectionState::Closed
    {
        return Err(AttemptError::Closed);
    }
    Ok(kind)
}
