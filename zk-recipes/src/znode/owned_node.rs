//! An ephemeral node that is deleted on drop.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use zk_client::__private::ClientExt as _;
use zk_client::__private::protected::random_id;
use zk_client::{Client, Error};
use zk_proto::{CreateMode, SessionId, Stat, ZPath, ZPathBuf};

use super::late_node::delete_late_node_if_lost;
use super::{ANY_VERSION, child_path};
use crate::session::{AttemptError, ConnectionMonitor, ConnectionState};

/// An owned ephemeral node that is deleted on drop.
///
/// The node is created with the client's protected mode, which adds a UUID to the name. If the
/// reply is lost, the client searches for the node and checks its owner. If the request is
/// canceled, the client deletes the node. Once the node has been created, an [`OwnedNode`] owns it.
/// If a lost create commits late, the client deletes that extra node after a delay.
///
/// An `OwnedNode` is dropped together with the future or guard that holds it, for example after an
/// error or a runtime shutdown. The client's background worker then deletes the node. If the
/// connection is lost, the worker retries until the node is deleted or the session ends. All
/// drop-based cleanup in this crate uses this mechanism.
#[derive(Debug)]
#[must_use = "dropping an `OwnedNode` deletes the node"]
pub(crate) struct OwnedNode {
    client: Client,
    path: ZPathBuf,
    stat: Stat,
    gone: AtomicBool,
    /// The client's loss count from before a create of this path that got no reply. It may commit
    /// even after the node has been deleted.
    unanswered_create: Option<u64>,
}

impl OwnedNode {
    /// Creates `<parent>/_c_<uuid>-<name>`, with a sequence number if `mode` is sequential.
    ///
    /// Fails with `NoNode` if `parent` is missing.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node is located and deleted in the background.
    pub(crate) async fn create(
        client: &Client,
        parent: ZPath<'_>,
        name: &str,
        mode: CreateMode,
        data: Bytes,
    ) -> Result<Self, Error> {
        let create = client.create(child_path(parent, name), data).mode(mode);
        let created = create.protected().send().await?;
        Ok(Self {
            client: client.clone(),
            path: created.path,
            stat: created.stat,
            gone: AtomicBool::new(false),
            unanswered_create: None,
        })
    }

    /// Creates a sequential node and its missing parents, and runs `list` in the same round trip.
    ///
    /// The list normally includes the node, but may predate it if the create was retried.
    ///
    /// # Cancellation
    ///
    /// Same as [`create`](Self::create).
    pub(crate) async fn create_and_list<F>(
        client: &Client,
        parent: ZPath<'_>,
        name: &str,
        data: &Bytes,
        list: impl Fn() -> F + Sync,
    ) -> Result<(Self, F::Output), Error>
    where
        F: Future<Output: Send> + Send,
    {
        let create = || async {
            let mode = CreateMode::EphemeralSequential;
            let create = Self::create(client, parent, name, mode, data.clone());
            // Requests are sent in poll order.
            let (node, listing) = tokio::join!(biased; create, list());
            Ok((node?, listing))
        };
        client.write_in_container(Some(parent), create).await
    }

    /// Creates the ephemeral node `<parent>/<uuid>`, for recipes whose node names are a plain UUID.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node is deleted in the background.
    pub(crate) async fn create_unique(client: &Client, parent: ZPath<'_>) -> Result<Self, Error> {
        let path = child_path(parent, &random_id().to_string());
        let mut node = Self {
            client: client.clone(),
            path: ZPathBuf::new(path).expect("a UUID is a valid node name"),
            stat: Stat::default(),
            gone: AtomicBool::new(false),
            unanswered_create: Some(client.loss_count()),
        };
        let create = client.create(node.path(), client.default_data());
        let create = create.mode(CreateMode::Ephemeral).with_container_parents();
        // If this future is canceled after this point, dropping `node` deletes the path. That is
        // safe because the name is unique.
        let created = create.idempotent().send().await;
        node.unanswered_create
            .take_if(|loss_count| *loss_count == client.loss_count());
        node.stat = match created {
            Ok(created) => created.stat,
            // The reply was lost, and another client wrote to the node before the retry found it.
            Err(error) if error.is_node_exists() => {
                let found = client.exists(node.path()).send().await?;
                found.ok_or(error)?
            }
            Err(error) => return Err(error),
        };
        Ok(node)
    }

    /// Refers to a node that the caller deletes by other means.
    pub(crate) fn unmanaged(client: &Client, path: ZPathBuf, stat: Stat) -> Self {
        Self {
            client: client.clone(),
            path,
            stat,
            gone: AtomicBool::new(true),
            unanswered_create: None,
        }
    }

    pub(crate) fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    pub(crate) fn name(&self) -> &str {
        self.path.name().unwrap_or_default()
    }

    /// Returns the `Stat` from when the node was created.
    ///
    /// If the create reply was lost, the `Stat` comes from the read that found the node.
    pub(crate) fn stat(&self) -> &Stat {
        &self.stat
    }

    pub(crate) fn session(&self) -> SessionId {
        self.stat.ephemeral_owner
    }

    /// Marks the node as already deleted, so that dropping `self` does not delete a newer node with
    /// the same name.
    pub(crate) fn mark_gone(&self) {
        self.gone.store(true, Ordering::Release);
    }

    /// Returns `true` if the node is known to have been deleted.
    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    /// Passes the node to the client's background worker, unless it is already gone.
    pub(crate) fn delete_in_background(&self) {
        if !self.gone.swap(true, Ordering::AcqRel) {
            self.client.delete_unique_in_background(self.path.as_path());
        }
    }

    /// Deletes the node. If the connection is lost, retries for as long as the session is alive.
    ///
    /// Returns [`NodeGone`](AttemptError::NodeGone) if the node was already deleted externally.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node is deleted in the background when `self` is dropped.
    pub(crate) async fn delete(&self, connection: &ConnectionMonitor) -> Result<(), AttemptError> {
        self.delete_and_then(connection, || ()).await
    }

    /// Like [`delete`](Self::delete), and calls `on_sent` once the request has been submitted, so
    /// that other requests can follow it in the same round trip.
    ///
    /// # Cancellation
    ///
    /// Same as [`delete`](Self::delete).
    pub(crate) async fn delete_and_then(
        &self,
        connection: &ConnectionMonitor,
        on_sent: impl FnOnce(),
    ) -> Result<(), AttemptError> {
        let delete = self.delete_version(connection, ANY_VERSION);
        let (deleted, ()) = tokio::join!(biased; delete, async { on_sent() });
        deleted
    }

    /// Like [`delete`](Self::delete), but returns `false` without deleting if the node was modified
    /// since its creation.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The node is deleted in the background when `self` is dropped, even if it was
    /// modified.
    pub(crate) async fn delete_if_unmodified(
        &self,
        connection: &ConnectionMonitor,
    ) -> Result<bool, AttemptError> {
        match self.delete_version(connection, 0).await {
            Ok(()) => Ok(true),
            Err(AttemptError::Request(error)) if error.is_bad_version() => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn delete_version(
        &self,
        connection: &ConnectionMonitor,
        version: i32,
    ) -> Result<(), AttemptError> {
        let delete = self.client.delete(self.path()).version(version);
        let mut delete = pin!(delete.unique_name().idempotent().send());
        let deleted = match connection
            .run_in_session(self.session(), delete.as_mut())
            .await
        {
            Ok(deleted) => deleted,
            // The client is closing, but still completes or fails every request that was already
            // submitted, so wait for the result.
            Err(ConnectionState::AuthFailed | ConnectionState::Closed) => delete.await,
            Err(_) => return Err(AttemptError::SessionEnded),
        };
        match deleted {
            Ok(()) => {
                self.mark_gone();
                Ok(())
            }
            Err(error) if error.is_no_node() => {
                self.mark_gone();
                Err(AttemptError::NodeGone)
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns whether `found` describes the same node as `created`, rather than a later node with the
/// same name. Compares the owner and czxid.
pub(crate) fn is_same_node(created: &Stat, found: &Stat) -> bool {
    found.ephemeral_owner == created.ephemeral_owner && found.czxid == created.czxid
}

impl Drop for OwnedNode {
    fn drop(&mut self) {
        self.delete_in_background();
        if let Some(loss_count) = self.unanswered_create {
            delete_late_node_if_lost(&self.client, loss_count, self.path.clone());
        }
    }
}
