//! The [`PersistentTtlNode`] recipe, which keeps a TTL node alive while this process runs.

use std::time::Duration;

use zk_client::{Client, IntoData, IntoPath, ZPath};

use super::managed_node::{ManagedNode, NodeKind, NodeState};
use crate::debug::debug_fields;
use crate::error::Error;
use crate::operation::Operation;
use crate::stream::Changes;
use crate::znode::validate_path;

/// A TTL node that is kept alive for as long as this process runs.
///
/// The server deletes the node some time after the process exits. Unlike an ephemeral node, it
/// survives session expiry and can have children.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::builder().ttl_nodes().start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use std::time::Duration;
/// use zk_recipes::nodes::PersistentTtlNode;
///
/// let cart = PersistentTtlNode::start(&client, "/carts/7", "", Duration::from_secs(600))?;
/// cart.wait_created().await?;
/// client.create("/carts/7/book", "1").await?;
/// # Ok(()) }
/// ```
///
/// As in Curator, the recipe keeps the node alive by writing to a child named `touch` twice per TTL
/// period. If a full TTL period passes without a write, the server deletes that child and then the
/// node itself. By default, the server checks for expired nodes once a minute. The node is not
/// deleted while it has other children.
///
/// TTL nodes require `extendedTypesEnabled` on the server. Without it, the server rejects the node
/// and [`wait_created`](Self::wait_created) returns an error.
#[must_use = "the node expires after this value is dropped"]
pub struct PersistentTtlNode {
    node: ManagedNode,
}

debug_fields!(PersistentTtlNode, |node| { path: node.path() });

impl PersistentTtlNode {
    /// Starts maintaining a node at `path` with the given data and TTL.
    ///
    /// This returns immediately. Use [`wait_created`](Self::wait_created) to wait until the node
    /// exists.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed. The TTL must
    /// be between 1 ms and 2^40 - 1 ms, but it is not checked here. An invalid TTL causes
    /// [`wait_created`](Self::wait_created) to fail.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    pub fn start<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        data: impl IntoData,
        ttl: Duration,
    ) -> Result<Self, Error> {
        let path = validate_path(&path.into_path())?;
        Ok(Self {
            node: ManagedNode::start(client, path, NodeKind::Ttl(ttl), false, data.into_data()),
        })
    }

    /// Returns the node's path.
    pub fn path(&self) -> ZPath<'_> {
        self.node.path().as_path()
    }

    /// Returns the node's current state.
    pub fn state(&self) -> NodeState {
        self.node.watcher().state()
    }

    /// Returns a stream of the node's state changes.
    ///
    /// See [`PersistentNode::state_changes`](crate::nodes::PersistentNode::state_changes).
    pub fn state_changes(&self) -> Changes<NodeState> {
        self.node.watcher().state_changes()
    }

    /// Waits until the node exists.
    ///
    /// # Errors
    ///
    /// See [`PersistentNode::wait_created`](crate::nodes::PersistentNode::wait_created).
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
    /// # Errors
    ///
    /// See [`PersistentNode::set_data`](crate::nodes::PersistentNode::set_data).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, the write continues in the background. A failure is then
    /// reported as a [background error](zk_client::Client::background_errors).
    pub fn set_data(&self, data: impl IntoData) -> Operation<'_, ()> {
        self.node.set_data(data.into_data())
    }
}
