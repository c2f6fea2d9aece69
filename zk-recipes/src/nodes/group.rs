//! `Group` and `GroupMember`: who is there. Each member is an ephemeral node `<path>/<id>`, as in Curator.

use bytes::Bytes;
use zk_client::{Client, IntoData, IntoPath, NodeData, SessionId, ZPath, ZPathBuf};

use super::persistent_node::{NodeStateChanges, validate_child_path, validate_path};
use crate::error::Error;
use crate::kit::children::{ChildrenCache, ChildrenDiff, read_children};
use crate::kit::client_views::{with_bounded_retry, with_unlimited_retry};
use crate::kit::managed_node::{ManagedNode, NodeKind, NodeState};
use crate::kit::stream::{Unfold, stream};

/// The members of a group, seen by somebody who need not be one: the live workers of a service, for example.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{Group, GroupMember};
///
/// let mut changes = Group::new(&client, "/workers")?.changes();
/// let first = changes.next().await.transpose()?.ok_or("closed")?;
/// assert!(first.members.is_empty());
///
/// let ada = GroupMember::join(&client, "/workers", "ada", "10.0.0.7:8080")?;
/// let second = changes.next().await.transpose()?.ok_or("closed")?;
/// assert_eq!(second.joined[0].id, "ada");
/// # drop(ada);
/// # Ok(()) }
/// ```
///
/// A clone is the same instance. Nothing is kept here: each question asks the server.
#[derive(Clone, Debug)]
pub struct Group {
    client: Client,
    path: ZPathBuf,
}

/// A member of a [`Group`], as a server has it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// Its name, which no other member has.
    pub id: String,
    /// What it tells the others.
    pub data: Bytes,
    /// The session with which it ends.
    pub session: SessionId,
}

impl Member {
    fn new(id: &str, node: &NodeData) -> Self {
        Self {
            id: id.to_owned(),
            // Without the buffer that it was received in.
            data: Bytes::copy_from_slice(&node.data),
            session: node.stat.ephemeral_owner,
        }
    }
}

impl Group {
    /// The group at this path. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Ok(Self {
            client: client.clone(),
            path: validate_path(&path.into_path())?,
        })
    }

    /// The path below which the members have their nodes.
    pub fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// Who is there now, by id. A member whose process was killed is there until its session timeout is over.
    ///
    /// # Errors
    ///
    /// [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "getCurrentMembers")]
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        let children = read_children(&with_bounded_retry(&self.client), self.path()).await;
        let children = children.map_err(|error| Error::from_client(&self.path, error))?;
        Ok(children
            .iter()
            .map(|(id, node)| Member::new(id, node))
            .collect())
    }

    /// Follows the group: a stream of one's own that yields all who are there first, and then who joins and leaves, through lost
    /// connections and sessions. Changes that follow each other quickly are told as one; a member that is restarted does not leave.
    pub fn changes(&self) -> GroupChanges {
        let cache = ChildrenCache::new(with_unlimited_retry(&self.client), self.path.clone());
        GroupChanges {
            items: Unfold::new(Some(cache), |source| Box::pin(next_change(source))),
        }
    }
}

/// What is different in a group since the last time, and who is there now. The first one tells of all as joined.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupChange {
    /// Who was not there before.
    pub joined: Vec<Member>,
    /// Who is not there any more, as it was last.
    pub left: Vec<Member>,
    /// Who has other data, or another session, as it is now.
    pub changed: Vec<Member>,
    /// All who are there, by id.
    pub members: Vec<Member>,
}

impl GroupChange {
    fn new(diff: ChildrenDiff, cache: &ChildrenCache) -> Self {
        let members: Vec<_> = cache
            .cached()
            .map(|(id, node)| Member::new(id, node))
            .collect();
        let select = |names: &[String]| {
            let selected = members.iter().filter(|member| names.contains(&member.id));
            selected.cloned().collect()
        };
        Self {
            joined: select(&diff.added),
            changed: select(&diff.changed),
            left: diff
                .removed
                .iter()
                .map(|(id, node)| Member::new(id, node))
                .collect(),
            members,
        }
    }
}

/// The changes of a [`Group`], one after the other. From [`Group::changes`]. An error is the last item.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct GroupChanges {
    items: Unfold<Option<ChildrenCache>, Result<GroupChange, Error>>,
}

stream! {
    /// The next change, or why there are no more; `None` after that.
    GroupChanges, Result<GroupChange, Error>
}

async fn next_change(
    cache: Option<ChildrenCache>,
) -> Option<(Result<GroupChange, Error>, Option<ChildrenCache>)> {
    let mut cache = cache?;
    Some(match cache.next().await {
        Ok(diff) => (Ok(GroupChange::new(diff, &cache)), Some(cache)),
        Err(error) => (Err(Error::from_attempt(cache.path(), error)), None),
    })
}

/// Membership in a [`Group`]: others see this process for as long as it lives. It uses the same nodes as Curator's `GroupMember`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::GroupMember;
///
/// let ada = GroupMember::join(&client, "/workers", "ada", client.default_data())?;
/// ada.wait_created().await?;
/// for member in ada.group().members().await? {
///     println!("{} is there", member.id);
/// }
/// ada.leave().await?;
/// # Ok(()) }
/// ```
///
/// Its node is kept as a [`PersistentNode`](crate::PersistentNode) is: others see no gap when the connection is lost or the process is
/// restarted, and of two live clients with one id the later one is the member.
///
/// Dropping this leaves the group in the background. It is a handle of its client, which ends with the last of them.
#[derive(Debug)]
#[must_use = "a member that is dropped leaves at once"]
pub struct GroupMember {
    group: Group,
    node: ManagedNode,
}

impl GroupMember {
    /// Joins the group, with data for the others, and stays in it from now on. Returns at once; [`wait_created`](Self::wait_created) waits until
    /// others can see it.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath): the path or the id is malformed. [`BadName`](crate::ErrorKind::BadName): the id has a slash.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with a timer.
    #[doc(alias = "start")]
    pub fn join<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        id: &str,
        data: impl IntoData,
    ) -> Result<Self, Error> {
        let group = Group::new(client, path)?;
        let node_path = validate_child_path(group.path(), id)?;
        let node = ManagedNode::start(client, node_path, NodeKind::Ephemeral, data.into_data());
        Ok(Self { group, node })
    }

    /// The group, with its other members.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// The name of this member.
    pub fn id(&self) -> &str {
        self.node.path().name().unwrap_or_default()
    }

    /// Whether others can see it.
    pub fn state(&self) -> NodeState {
        self.node.watcher().state()
    }

    /// Follows the state, as [`PersistentNode::state_changes`](crate::PersistentNode::state_changes).
    pub fn state_changes(&self) -> NodeStateChanges {
        NodeStateChanges::new(self.node.watcher())
    }

    /// Waits until others can see it.
    ///
    /// # Errors
    ///
    /// As [`PersistentNode::wait_created`](crate::PersistentNode::wait_created).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn wait_created(&self) -> Result<(), Error> {
        self.node.wait_created().await
    }

    /// Tells the others something else, and waits until they can see it.
    ///
    /// # Errors
    ///
    /// As [`wait_created`](Self::wait_created).
    ///
    /// # Cancellation
    ///
    /// The data are still written. A failure becomes a
    /// [background error](zk_client::Client::background_errors).
    #[doc(alias = "setThisData")]
    pub async fn set_data(&self, data: impl IntoData) -> Result<(), Error> {
        self.node.set_data(data.into_data()).await
    }

    /// Leaves the group, and waits until that is done.
    ///
    /// # Errors
    ///
    /// [`Request`](crate::ErrorKind::Request): a server refuses to delete the node, which then goes with its session.
    ///
    /// # Cancellation
    ///
    /// Safe: it leaves in the background.
    #[doc(alias = "close")]
    pub async fn leave(self) -> Result<(), Error> {
        self.node.close().await
    }
}
