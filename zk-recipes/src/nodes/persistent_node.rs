//! The [`PersistentNode`] recipe, which recreates a node whenever it disappears.

use zk_client::{Client, IntoData, IntoPath, ZPath};

use super::managed_node::{ManagedNode, NodeKind, NodeState};
use crate::debug::debug_fields;
use crate::error::Error;
use crate::operation::Operation;
use crate::stream::Changes;
use crate::znode::validate_path;

/// A node that is automatically recreated after session expiry or deletion.
///
/// A typical use is a service's entry in a list of live instances.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::nodes::PersistentNode;
///
/// let entry = PersistentNode::start(&client, "/services/web/ada", "10.0.0.7:8080")?;
/// entry.wait_created().await?;
/// server.expire_session(client.session_id());
/// # let others = zk_client::Client::connect(server.connect_string()).await?;
/// # let mut states = entry.state_changes();
/// # while !states.next().await.ok_or("closed")?.is_present() {}
/// assert_eq!(&others.get_data("/services/web/ada").await?.data[..], b"10.0.0.7:8080");
/// entry.close().await?;
/// # assert!(others.exists("/services/web/ada").await?.is_none());
/// # Ok(()) }
/// ```
///
/// A connection loss does not affect the node. If this client's earlier session left a node at the
/// path, that node is replaced in a single transaction, so other clients never see it disappear. If
/// another client has a node there, this one waits until it is gone, unless
/// [`take_over`](PersistentNodeBuilder::take_over) is set.
///
/// Data written by other clients is kept until the node has to be recreated. Missing parents are
/// created as container nodes. Each instance needs a unique path; to register several similar
/// nodes, end each path with a unique name.
///
/// # Replaced nodes
///
/// Writes and deletes are conditional on the node version that this instance last saw. When another
/// `PersistentNode` replaces an ephemeral node, it gives the new node a different version, so any
/// in-flight request from the previous owner fails.
///
/// This protection is not complete, because Curator's node layout allows only a version check. A
/// stale request still succeeds if the new node happens to have the expected version. That can
/// happen if Curator or an operator created the node, or if the node has since been replaced or
/// written again. The same limitation applies to `GroupMember`, TTL
/// nodes and service registrations.
///
/// Dropping this value deletes the node in the background. The value holds a client handle, which
/// keeps the client open.
#[must_use = "the node is deleted when this value is dropped"]
#[doc(alias = "PersistentEphemeralNode")]
pub struct PersistentNode {
    node: ManagedNode,
}

debug_fields!(PersistentNode, |node| { path: node.path() });

/// A builder for a [`PersistentNode`].
///
/// Created by [`PersistentNode::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct PersistentNodeBuilder {
    client: Client,
    path: String,
    data: Option<bytes::Bytes>,
    kind: NodeKind,
    take_over: bool,
}

impl PersistentNode {
    /// Starts maintaining an ephemeral node at `path` with the given data.
    ///
    /// This returns immediately. Use [`wait_created`](Self::wait_created) to wait until the node
    /// exists.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    pub fn start<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        data: impl IntoData,
    ) -> Result<Self, Error> {
        Self::builder(client, path).data(data).start()
    }

    /// Returns a builder for a node at `path`.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> PersistentNodeBuilder {
        PersistentNodeBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            data: None,
            kind: NodeKind::Ephemeral,
            take_over: false,
        }
    }

    /// Returns the node's path.
    #[doc(alias = "getActualPath")]
    pub fn path(&self) -> ZPath<'_> {
        self.node.path().as_path()
    }

    /// Returns the node's current state.
    pub fn state(&self) -> NodeState {
        self.node.watcher().state()
    }

    /// Returns a new stream that yields the current state, followed by each state change.
    ///
    /// Each stream receives changes independently. Recreating the node counts as a state change, so
    /// even a slow consumer can tell that the node was lost.
    ///
    /// The stream ends with [`Closed`](NodeState::Closed), and does not keep the node alive.
    #[doc(alias("PersistentNodeListener", "nodeCreated"))]
    pub fn state_changes(&self) -> Changes<NodeState> {
        self.node.watcher().state_changes()
    }

    /// Waits until the node exists.
    ///
    /// # Errors
    ///
    /// * [`Request`](crate::error::ErrorKind::Request) if the server rejects the create.
    /// * [`NodeKindConflict`](crate::error::ErrorKind::NodeKindConflict) if a node of a different
    ///   kind exists at the path.
    /// * [`Closed`](crate::error::ErrorKind::Closed) if the client is closed.
    ///
    /// After any error other than `Closed`, the create is still retried in the background.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "waitForInitialCreate")]
    pub async fn wait_created(&self) -> Result<(), Error> {
        self.node.wait_created().await
    }

    /// Updates the node's data in place and waits for the write to complete.
    ///
    /// The new data is also used if the node has to be recreated later. If the server rejects it,
    /// the previous data is used instead.
    ///
    /// # Errors
    ///
    /// * The errors of [`wait_created`](Self::wait_created).
    /// * An [unreachable](Error::is_unreachable) error if the [`Operation`] gives up during an
    ///   outage. Its outcome is unknown, because the data is still written after reconnecting.
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, the write continues in the background. A failure is then
    /// reported as a [background error](Client::background_errors).
    pub fn set_data(&self, data: impl IntoData) -> Operation<'_, ()> {
        self.node.set_data(data.into_data())
    }

    /// Deletes the node and waits until it is gone or its session has ended.
    ///
    /// # Errors
    ///
    /// * [`Request`](crate::error::ErrorKind::Request) if the server rejects the delete. The delete
    ///   of an ephemeral node is retried in the background until the session ends.
    /// * An [unreachable](Error::is_unreachable) error after the [shutdown
    ///   timeout](Operation#shutdown). The node is still deleted in the background.
    /// * [`Closed`](crate::error::ErrorKind::Closed) if the node is not ephemeral and the client is
    ///   closed.
    /// * An [`is_auth_failed`](Error::is_auth_failed) error if a server has rejected the client's
    ///   credentials. An ephemeral node can then remain until the session expires.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the node is deleted in the background, and a failure
    /// is reported as a [background error](Client::background_errors).
    pub fn close(self) -> Operation<'static, ()> {
        self.node.close()
    }
}

impl PersistentNodeBuilder {
    /// Sets the node's data.
    ///
    /// Defaults to [`Client::default_data`], which is the address of this host.
    pub fn data(mut self, data: impl IntoData) -> Self {
        self.data = Some(data.into_data());
        self
    }

    /// Makes the node persistent instead of ephemeral, so that it outlives the session.
    ///
    /// The node is deleted when the [`PersistentNode`] is [closed](PersistentNode::close) or
    /// dropped. If the process exits without doing either, the node remains indefinitely.
    ///
    /// An existing node is adopted by writing the data to it. The node is not deleted if another
    /// client was the last to write it, because that client may have adopted it in turn.
    pub fn persistent(mut self) -> Self {
        self.kind = NodeKind::Persistent;
        self
    }

    /// Replaces another session's ephemeral node at the path, instead of waiting for it to go.
    ///
    /// Use this if the path identifies this process, so that a restart does not have to wait for
    /// the old session to expire. The other session may still be alive. If it runs a
    /// `PersistentNode`, that recipe waits until this node is closed.
    pub fn take_over(mut self) -> Self {
        self.take_over = true;
        self
    }

    /// Starts maintaining the node and returns immediately.
    ///
    /// # Errors
    ///
    /// See [`PersistentNode::start`].
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    pub fn start(self) -> Result<PersistentNode, Error> {
        let path = validate_path(&self.path)?;
        let data = self.data.unwrap_or_else(|| self.client.default_data());
        Ok(PersistentNode {
            node: ManagedNode::start(&self.client, path, self.kind, self.take_over, data),
        })
    }
}
