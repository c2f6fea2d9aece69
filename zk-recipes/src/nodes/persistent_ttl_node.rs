//! `PersistentTtlNode`: a node that outlives the session of its process, but not the process.

use std::time::Duration;

use zk_client::{Client, IntoData, IntoPath, ZPath};

use super::persistent_node::{NodeStateChanges, validate_path};
use crate::error::Error;
use crate::kit::managed_node::{ManagedNode, NodeKind, NodeState};

/// A node that stays when the session is lost, and that a server deletes some time after its process has ended. Unlike an ephemeral
/// one it can have children.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::builder().ttl_nodes(true).start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use std::time::Duration;
/// use zk_recipes::PersistentTtlNode;
///
/// let cart = PersistentTtlNode::start(&client, "/carts/7", "", Duration::from_secs(600))?;
/// cart.wait_created().await?;
/// client.create("/carts/7/book", "1").await?;
/// # Ok(()) }
/// ```
///
/// Twice in each time to live it writes into a child `touch`, which keeps the node; Curator does the same. One time to live after the
/// last write the server deletes that child, and then the node. It looks for such nodes once a minute, unless it is told otherwise.
/// Other children keep the node for as long as they are there.
///
/// Servers take such nodes only if `extendedTypesEnabled` is set. Otherwise [`wait_created`](Self::wait_created) says that they refuse it.
#[derive(Debug)]
#[must_use = "a node that nobody keeps is deleted some time later"]
pub struct PersistentTtlNode {
    node: ManagedNode,
}

impl PersistentTtlNode {
    /// Keeps a node with this time to live from now on. Returns at once; [`wait_created`](Self::wait_created) waits for the node.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath): the path is malformed. A time to live that servers do not know (they know 1 ms to
    /// 2^40 - 1 ms) is an error of [`wait_created`](Self::wait_created).
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with a timer.
    pub fn start<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        data: impl IntoData,
        ttl: Duration,
    ) -> Result<Self, Error> {
        let path = validate_path(&path.into_path())?;
        Ok(Self {
            node: ManagedNode::start(client, path, NodeKind::Ttl(ttl), data.into_data()),
        })
    }

    /// The node's path.
    pub fn path(&self) -> ZPath<'_> {
        self.node.path().as_path()
    }

    /// Whether the node is there.
    pub fn state(&self) -> NodeState {
        self.node.watcher().state()
    }

    /// Follows the state, as [`PersistentNode::state_changes`](crate::PersistentNode::state_changes).
    pub fn state_changes(&self) -> NodeStateChanges {
        NodeStateChanges::new(self.node.watcher())
    }

    /// Waits until the node is there.
    ///
    /// # Errors
    ///
    /// As [`PersistentNode::wait_created`](crate::PersistentNode::wait_created).
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "waitForInitialCreate")]
    pub async fn wait_created(&self) -> Result<(), Error> {
        self.node.wait_created().await
    }

    /// Writes other data into the node, in place, and waits until they are there.
    ///
    /// # Errors
    ///
    /// As [`wait_created`](Self::wait_created).
    ///
    /// # Cancellation
    ///
    /// The data are still written. A failure becomes a
    /// [background error](zk_client::Client::background_errors).
    pub async fn set_data(&self, data: impl IntoData) -> Result<(), Error> {
        self.node.set_data(data.into_data()).await
    }
}
