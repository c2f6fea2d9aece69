//! `PersistentNode`: a node that is there for as long as a process wants it.

use zk_client::{Client, IntoData, IntoPath, ZPath, ZPathBuf};

use crate::error::{Error, ErrorKind};
use crate::kit::children::child_path;
use crate::kit::managed_node::{ManagedNode, ManagedNodeWatcher, NodeKind, NodeState};
use crate::kit::stream::{Unfold, stream};

/// A node that is there for as long as this process wants it, such as the entry of a service in a list of live ones. It is made again
/// after a lost session, and when somebody deletes it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::PersistentNode;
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
/// Others see it without a break: a lost connection changes nothing, and the node of an earlier session, or of the process before
/// this one, is replaced in one transaction. Of two live clients with one path, the one that started later has the node; the other
/// has it again when that one is gone.
///
/// What others write into the node stays until it has to be made again. Missing parents are made as containers. The path must be
/// this node's own: for several nodes of one kind, put a name that nobody else has at its end.
///
/// # Replaced nodes
///
/// Writes and deletes apply only to the node that this instance last saw. When another instance of
/// this crate replaces an ephemeral node, it gives the new node a different version, so a request
/// of the previous owner that is still in flight fails. Curator's layout has no room for a stronger
/// fence: such a request can still hit a node with the same version that Curator or an operator
/// has created, or that has been replaced or written again. The same holds for a
/// [`GroupMember`](crate::GroupMember), a TTL node and a service registration.
///
/// Dropping this deletes the node in the background. It is a handle of its client, which ends with the last of them.
#[derive(Debug)]
#[must_use = "a node that nobody keeps is deleted at once"]
#[doc(alias = "PersistentEphemeralNode")]
pub struct PersistentNode {
    node: ManagedNode,
}

/// A [`PersistentNode`] being described. From [`PersistentNode::builder`].
#[derive(Clone, Debug)]
#[must_use = "nothing is kept before start()"]
pub struct PersistentNodeBuilder {
    client: Client,
    path: String,
    data: Option<bytes::Bytes>,
    kind: NodeKind,
}

impl PersistentNode {
    /// Keeps an ephemeral node with these data from now on. Returns at once; [`wait_created`](Self::wait_created) waits for the node.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with a timer.
    pub fn start<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        data: impl IntoData,
    ) -> Result<Self, Error> {
        Self::builder(client, path).data(data).start()
    }

    /// With options.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> PersistentNodeBuilder {
        PersistentNodeBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            data: None,
            kind: NodeKind::Ephemeral,
        }
    }

    /// The node's path.
    #[doc(alias = "getActualPath")]
    pub fn path(&self) -> ZPath<'_> {
        self.node.path().as_path()
    }

    /// Whether the node is there.
    pub fn state(&self) -> NodeState {
        self.node.watcher().state()
    }

    /// Follows the state: a stream of one's own, which yields the present one first. A node that was made again is another state, so
    /// that no loss goes by unseen.
    #[doc(alias("PersistentNodeListener", "nodeCreated"))]
    pub fn state_changes(&self) -> NodeStateChanges {
        NodeStateChanges::new(self.node.watcher())
    }

    /// Waits until the node is there.
    ///
    /// # Errors
    ///
    /// The node is tried again all the same, except in the last case.
    ///
    /// * [`Request`](ErrorKind::Request): a server refuses it.
    /// * [`NodeKindConflict`](ErrorKind::NodeKindConflict): a node of another kind has its path.
    /// * [`Closed`](ErrorKind::Closed).
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "waitForInitialCreate")]
    pub async fn wait_created(&self) -> Result<(), Error> {
        self.node.wait_created().await
    }

    /// Writes other data into the node, in place, and waits until they are there. A node that is made again has them, too; after an
    /// error it has those that it had before.
    ///
    /// # Errors
    ///
    /// As [`wait_created`](Self::wait_created).
    ///
    /// # Cancellation
    ///
    /// The data are still written. A failure becomes a
    /// [background error](Client::background_errors).
    pub async fn set_data(&self, data: impl IntoData) -> Result<(), Error> {
        self.node.set_data(data.into_data()).await
    }

    /// Deletes the node, and waits until it is gone, or its session is.
    ///
    /// # Errors
    ///
    /// [`Request`](ErrorKind::Request): a server refuses that. An ephemeral node goes with its session.
    ///
    /// # Cancellation
    ///
    /// Safe: the node is deleted in the background. A failure becomes a
    /// [background error](Client::background_errors).
    pub async fn close(self) -> Result<(), Error> {
        self.node.close().await
    }
}

impl PersistentNodeBuilder {
    /// The data. Without them the node has those of [`Client::default_data`], which are the address of this host.
    pub fn data(mut self, data: impl IntoData) -> Self {
        self.data = Some(data.into_data());
        self
    }

    /// A node that outlives the session: it is there until it is [closed](PersistentNode::close) or dropped, or for good if this
    /// process ends without that.
    pub fn persistent(mut self) -> Self {
        self.kind = NodeKind::Persistent;
        self
    }

    /// Keeps the node from now on.
    ///
    /// # Errors
    ///
    /// As [`PersistentNode::start`].
    ///
    /// # Panics
    ///
    /// As [`PersistentNode::start`].
    pub fn start(self) -> Result<PersistentNode, Error> {
        let path = validate_path(&self.path)?;
        let data = self.data.unwrap_or_else(|| self.client.default_data());
        Ok(PersistentNode {
            node: ManagedNode::start(&self.client, path, self.kind, data),
        })
    }
}

/// A path that a node can have.
pub(crate) fn validate_path(path: &str) -> Result<ZPathBuf, Error> {
    ZPathBuf::new(path).map_err(|error| Error::new(path, ErrorKind::BadPath(error)))
}

/// The path of a node that users name, below another one.
pub(crate) fn validate_child_path(parent: ZPath<'_>, name: &str) -> Result<ZPathBuf, Error> {
    if name.contains('/') {
        let kind = ErrorKind::BadName(name.to_owned());
        return Err(Error::new(parent.as_str(), kind));
    }
    validate_path(&child_path(parent, name))
}

/// The states of a node that is kept: the present one, then each that follows, up to [`Closed`](NodeState::Closed). States that are
/// over before the next one is asked for are left out.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct NodeStateChanges {
    items: Unfold<(ManagedNodeWatcher, Option<NodeState>), NodeState>,
}

stream! {
    /// The next state; `None` after the last.
    NodeStateChanges, NodeState
}

impl NodeStateChanges {
    pub(crate) fn new(watcher: &ManagedNodeWatcher) -> Self {
        let source = (watcher.clone(), None);
        Self {
            items: Unfold::new(source, |source| Box::pin(next_state(source))),
        }
    }
}

async fn next_state(
    (watcher, last): (ManagedNodeWatcher, Option<NodeState>),
) -> Option<(NodeState, (ManagedNodeWatcher, Option<NodeState>))> {
    if last == Some(NodeState::Closed) {
        return None;
    }
    let state = watcher.next_state(last.as_ref()).await;
    Some((state.clone(), (watcher, Some(state))))
}
