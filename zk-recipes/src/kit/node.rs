//! A node of our own. It is created exactly once, also when replies are lost, and deleted when nobody needs it any more.
//!
//! The client's protected create does the first part: a UUID in the name, the search for the node after a lost reply, the check
//! of its owner, and the clean-up when the create is given up. From then on an [`OwnedNode`] owns the node. If the future or the
//! guard that has it is dropped, or fails, or if its runtime ends, the client's background worker deletes the node, and repeats
//! that after lost connections until the node or the session is gone. Every `Drop` of this crate ends here. This file does not know
//! what the node is for.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use uuid::Uuid;
use zk_client::protected::random_id;
use zk_client::{Client, Error};
use zk_proto::frame::DEFAULT_MAX_FRAME_BYTES;
use zk_proto::{CreateMode, SessionId, Stat, ZPath, ZPathBuf};

use super::attempt_error::AttemptError;
use super::children::child_path;
use super::connection::{ConnectionMonitor, ConnectionState};

/// How many bytes of data one request may write, into one node or several: what fits into the largest frame that servers accept by default,
/// with room for paths and access lists.
pub(crate) const MAX_DATA_BYTES: usize = DEFAULT_MAX_FRAME_BYTES - (64 << 10);
/// The version that servers take for any.
pub(crate) const ANY_VERSION: i32 = -1;

/// An ephemeral node of ours. Dropped, it is deleted in the background.
#[derive(Debug)]
#[must_use = "a node that is dropped at once is deleted"]
pub(crate) struct OwnedNode {
    client: Client,
    path: ZPathBuf,
    stat: Stat,
    gone: AtomicBool,
}

impl OwnedNode {
    /// Creates `<parent>/_c_<id>-<name>`, with a number behind it if the mode says so, and missing parents as containers.
    ///
    /// # Cancellation
    ///
    /// Safe: the node is looked for and deleted in the background.
    pub(crate) async fn create(
        client: &Client,
        parent: ZPath<'_>,
        id: Uuid,
        name: &str,
        mode: CreateMode,
        data: Bytes,
    ) -> Result<Self, Error> {
        let create = client.create(child_path(parent, name), data).mode(mode);
        let created = create
            .with_container_parents()
            .protected_with(id)
            .send()
            .await?;
        Ok(Self {
            client: client.clone(),
            path: created.path,
            stat: created.stat,
            gone: AtomicBool::new(false),
        })
    }

    /// Creates the ephemeral node `<parent>/<uuid>`, for recipes whose nodes have no other name.
    ///
    /// # Cancellation
    ///
    /// Safe: the node is deleted in the background.
    pub(crate) async fn create_unique(client: &Client, parent: ZPath<'_>) -> Result<Self, Error> {
        let path = child_path(parent, &random_id().to_string());
        let mut node = Self {
            client: client.clone(),
            path: ZPathBuf::new(path).expect("a UUID is a name"),
            stat: Stat::default(),
            gone: AtomicBool::new(false),
        };
        let create = client.create(node.path(), client.default_data());
        let create = create.mode(CreateMode::Ephemeral).with_container_parents();
        // Dropped from here on, the value deletes what may be there: nobody else has this name.
        node.stat = match create.idempotent().send().await {
            Ok(created) => created.stat,
            // The answer was lost, and somebody has written to the node before it was looked for.
            Err(error) if error.is_node_exists() => {
                let found = client.exists(node.path()).send().await?;
                found.ok_or(error)?
            }
            Err(error) => return Err(error),
        };
        Ok(node)
    }

    /// A node that a transaction is to create in this session, with a name that nobody else has. Where that fails for certain,
    /// [`mark_gone`](Self::mark_gone) spares the attempt to delete it.
    pub(crate) fn planned(client: &Client, path: String, session: SessionId) -> Self {
        Self {
            client: client.clone(),
            path: ZPathBuf::new(path).expect("a child of a path, with a name of ours"),
            stat: Stat {
                ephemeral_owner: session,
                ..Stat::default()
            },
            gone: AtomicBool::new(false),
        }
    }

    pub(crate) fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// The node's name below its parent.
    pub(crate) fn name(&self) -> &str {
        self.path.name().unwrap_or_default()
    }

    /// As it was created; of one whose answer was lost, as it was found.
    pub(crate) fn stat(&self) -> &Stat {
        &self.stat
    }

    /// The session that owns the node.
    pub(crate) fn session(&self) -> SessionId {
        self.stat.ephemeral_owner
    }

    /// Notes that the node is gone: another one of its name is not ours.
    pub(crate) fn mark_gone(&self) {
        self.gone.store(true, Ordering::Release);
    }

    /// Deletes the node, through lost connections, for as long as its session lives. [`NodeGone`](AttemptError::NodeGone): somebody
    /// else did.
    ///
    /// # Cancellation
    ///
    /// Safe: dropped after that, the node is deleted in the background.
    pub(crate) async fn delete(&self, connection: &ConnectionMonitor) -> Result<(), AttemptError> {
        self.delete_version(connection, ANY_VERSION).await
    }

    /// The same, but only if nobody has written to the node since it was created; false if somebody has.
    ///
    /// # Cancellation
    ///
    /// Safe: dropped after that, the node is deleted in the background, whoever has written to it.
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
        let delete = || {
            let delete = self.client.delete(self.path()).version(version);
            delete.unique_name().idempotent().send()
        };
        let mut delete = pin!(connection.retry_on_read_only(delete));
        let deleted = match connection
            .run_in_session(self.session(), delete.as_mut())
            .await
        {
            Ok(deleted) => deleted,
            // What a client was asked for before it was closed it still does, or says that it did not.
            Err(ConnectionState::Closed) => delete.await,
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

/// Whether a node that was read is the one that was created: a name can be taken again by somebody else, an owner and a creation
/// cannot.
pub(crate) fn is_same_node(created: &Stat, found: &Stat) -> bool {
    found.ephemeral_owner == created.ephemeral_owner && found.czxid == created.czxid
}

impl Drop for OwnedNode {
    fn drop(&mut self) {
        if !self.gone.load(Ordering::Acquire) {
            self.client.delete_unique_in_background(self.path.as_path());
        }
    }
}
