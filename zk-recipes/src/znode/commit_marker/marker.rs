//! A marker node, and its deletion.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use zk_client::__private::protected::random_id;
use zk_client::__private::{ClientExt as _, ErrorExt as _};
use zk_client::Client;
use zk_proto::{SessionId, ZPath, ZPathBuf, Zxid};

use super::rules::{Cleanup, MarkerState};
use super::{MARKER_PREFIX, ephemeral_budget};

/// A marker node, which is deleted on drop.
#[derive(Debug)]
pub(super) struct Marker {
    /// A view without a namespace, because views with different namespaces share markers.
    pub(super) client: Client,
    server_path: ZPathBuf,
    pub(super) session: SessionId,
    /// The client's count of lost writes before the node was created.
    loss_count: u64,
    pub(super) state: MarkerState,
    /// The czxid of the node's parent, if it has been read since the node was created.
    pub(super) parent_czxid: Option<Zxid>,
    /// Whether a transaction has committed with this marker.
    pub(super) has_committed: bool,
}

impl Marker {
    /// Picks the name of a new marker under `server_parent`.
    pub(super) fn new(client: &Client, server_parent: ZPath<'_>, session: SessionId) -> Self {
        let server_path = server_parent.join(&format!("{MARKER_PREFIX}{}", random_id()));
        Self {
            client: client.bare_view(),
            server_path: server_path.expect("a UUID is a valid node name"),
            session,
            loss_count: client.loss_count(),
            state: MarkerState::default(),
            parent_czxid: None,
            has_committed: false,
        }
    }

    pub(super) fn name(&self) -> &str {
        self.server_path.name().unwrap_or_default()
    }

    pub(super) fn is_under(&self, server_parent: ZPath<'_>) -> bool {
        self.server_path.parent() == Some(server_parent)
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        let client = &self.client;
        // The marker of an earlier session ends with that session.
        if self.session != client.session_id() {
            return;
        }
        match self.state.cleanup() {
            Cleanup::Nothing => {}
            Cleanup::Delete => client.delete_unique_in_background(self.server_path.as_path()),
            Cleanup::DeleteTwice => {
                let entry = BacklogEntry::new(client, self.server_path.clone());
                let loss_count = self.loss_count;
                client.clean_up(move |client| {
                    Box::pin(delete_twice(client, entry.path().clone(), loss_count))
                });
            }
        }
    }
}

async fn delete_twice(
    client: Client,
    path: ZPathBuf,
    loss_count: u64,
) -> Result<(), zk_client::Error> {
    delete_if_exists(client.clone(), path.clone()).await?;
    // Replies arrive in order, so by now the create has either ended or been lost.
    if client.loss_count() != loss_count {
        client.clean_up_after_late_writes(move |client| delete_if_exists(client, path.clone()));
    }
    Ok(())
}

/// Most creates that get no reply never commit, and a read costs the ensemble less than a delete.
fn delete_if_exists(
    client: Client,
    path: ZPathBuf,
) -> BoxFuture<'static, Result<(), zk_client::Error>> {
    Box::pin(async move {
        match client.exists(&path).send().await {
            Ok(None) => {}
            Err(error) if error.is_temporary() => return Err(error),
            // After any other error, the delete reports its own.
            _ => client.delete_unique_in_background(path.as_path()),
        }
        Ok(())
    })
}

/// The size of the paths of a client's dropped markers that cannot be deleted yet.
///
/// Timeouts during an outage can drop markers at any rate, so new ones wait while this is large.
#[derive(Debug, Default)]
pub(super) struct DeleteBacklog(watch::Sender<usize>);

impl DeleteBacklog {
    pub(super) fn has_room(&self, client: &Client) -> bool {
        *self.0.borrow() <= ephemeral_budget(client)
    }

    pub(super) async fn wait_for_room(&self, client: &Client) {
        let budget = ephemeral_budget(client);
        // This cannot fail, because `self` has the sender.
        drop(self.0.subscribe().wait_for(|bytes| *bytes <= budget).await);
    }
}

/// Counts a marker in the [`DeleteBacklog`] until its cleanup has ended.
struct BacklogEntry {
    backlog: Arc<DeleteBacklog>,
    path: ZPathBuf,
    budget: usize,
}

impl BacklogEntry {
    fn new(client: &Client, path: ZPathBuf) -> Self {
        let backlog = client.extension::<DeleteBacklog>();
        backlog.0.send_if_modified(|bytes| {
            *bytes += path.as_str().len();
            false
        });
        Self {
            backlog,
            path,
            budget: ephemeral_budget(client),
        }
    }

    fn path(&self) -> &ZPathBuf {
        &self.path
    }
}

impl Drop for BacklogEntry {
    fn drop(&mut self) {
        self.backlog.0.send_if_modified(|bytes| {
            *bytes -= self.path.as_str().len();
            *bytes <= self.budget
        });
    }
}
