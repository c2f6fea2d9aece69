//! Group membership: [`Group`] and [`GroupMember`].
//!
//! As in Curator, each member is an ephemeral node at `<path>/<id>`.

use bytes::Bytes;
use zk_client::{Client, IntoData, IntoPath, SessionId, Stat, ZPath, ZPathBuf};

use super::managed_node::{ManagedNode, NodeKind, NodeState};
use crate::cache::parsed_children::{ParsedChildren, Subscriber, partition};
use crate::cache::snapshot::Snapshot;
use crate::cache::tree_cache::node::CachedNode;
use crate::debug::debug_fields;
use crate::error::Error;
use crate::operation::Operation;
use crate::session::with_unlimited_retry;
use crate::stream::Changes;
use crate::znode::commit_marker::is_commit_marker;
use crate::znode::{read_readable_children, validate_child_path, validate_path};

/// A read-only view of a group's members, such as the live workers of a service.
///
/// The caller does not have to be a member of the group.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::nodes::{Group, GroupMember};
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
/// Clones refer to the same group. Nothing is cached, so every query goes to the server.
#[derive(Clone, Debug)]
pub struct Group {
    client: Client,
    path: ZPathBuf,
}

/// A member of a [`Group`], as read from the server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Member {
    /// The member's id, which is unique within the group.
    pub id: String,
    /// The data that the member has published.
    #[cfg_attr(feature = "serde", serde(with = "crate::format::payload"))]
    pub data: Bytes,
    /// The session that owns the member's ephemeral node.
    pub session: SessionId,
}

impl Member {
    fn new(id: &str, data: &[u8], stat: &Stat) -> Self {
        Self {
            id: id.to_owned(),
            // Copy the data so that it does not keep the whole receive buffer alive.
            data: Bytes::copy_from_slice(data),
            session: stat.ephemeral_owner,
        }
    }
}

impl Group {
    /// Creates a view of the group at `path` without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Ok(Self {
            client: client.clone(),
            path: validate_path(&path.into_path())?,
        })
    }

    /// Returns the parent path of the member nodes.
    pub fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// Returns the current members, sorted by id.
    ///
    /// A member whose process was killed remains listed until its session expires. A member that
    /// this client cannot read is skipped, and a warning is logged.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// * [`Closed`](crate::error::ErrorKind::Closed) if the client is closed.
    /// * [`Request`](crate::error::ErrorKind::Request) if a request fails, or the [`Operation`]
    ///   gives up.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "getCurrentMembers")]
    pub fn members(&self) -> Operation<'_, Vec<Member>> {
        Operation::query(&self.client, self.path.as_str(), async {
            let client = with_unlimited_retry(&self.client);
            let children = read_readable_children(&client, self.path()).await;
            let children = children.map_err(|error| Error::from_client(&self.path, error))?;
            Ok(children
                .iter()
                .filter(|(id, _)| !is_commit_marker(id))
                .map(|(id, node)| Member::new(id, &node.data, &node.stat))
                .collect())
        })
    }

    /// Returns a new stream of membership changes. Each stream receives changes independently.
    ///
    /// The first item lists all current members. The stream survives connection loss and session
    /// expiry. A member that rejoins within one round trip is reported as changed, not as having
    /// left. A member that this client cannot read is omitted. Unread changes are
    /// [buffered](Changes#buffering).
    ///
    /// Each stream has its own cache of the group, which starts when the stream is first polled.
    /// It does not keep a [`GroupMember`] in the group.
    ///
    /// The first item [may be stale](crate#stale-reads).
    pub fn changes(&self) -> Changes<Result<GroupChange, Error>> {
        Changes::retrying(&self.client, self.path(), (self.clone(), None), next_change)
    }

    fn subscribe(&self) -> Subscriber<Member> {
        let parse = |node: &CachedNode| {
            let is_member = !is_commit_marker(node.name());
            is_member.then(|| Ok(Member::new(node.name(), node.data(), &node.stat())))
        };
        ParsedChildren::start(&self.client, self.path.clone(), parse).subscribe()
    }
}

/// An update to a group's membership.
///
/// Contains the changes since the previous update, as well as the full list of members. The first
/// update from a stream lists every member in `joined`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupChange {
    /// The members that have joined.
    pub joined: Vec<Member>,
    /// The members that have left, with their last known state.
    pub left: Vec<Member>,
    /// The members whose data or session has changed, with their current state.
    pub changed: Vec<Member>,
    /// All current members, sorted by id.
    pub members: Snapshot<Member>,
}

/// The group, and the subscription that the first poll starts.
type Source = (Group, Option<Subscriber<Member>>);

async fn next_change((group, subscriber): Source) -> (Result<GroupChange, Error>, Source) {
    let mut subscriber = subscriber.unwrap_or_else(|| group.subscribe());
    let change = async {
        let (deltas, members) = subscriber.next().await?;
        let [joined, left, changed] = partition(deltas).await;
        Ok(GroupChange {
            joined,
            left,
            changed,
            members,
        })
    };
    (change.await, (group, Some(subscriber)))
}

/// A handle that registers this process as a member of a [`Group`] for as long as the handle
/// exists.
///
/// The node layout is compatible with Curator's `GroupMember`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::nodes::GroupMember;
///
/// let ada = GroupMember::join(&client, "/workers", "ada", client.default_data())?;
/// ada.wait_created().await?;
/// for member in ada.group().members().await? {
///     println!("member: {}", member.id);
/// }
/// ada.leave().await?;
/// # Ok(()) }
/// ```
///
/// The member's node behaves like a [`PersistentNode`](crate::nodes::PersistentNode), so other
/// clients do not see the member disappear when the connection is lost. If another session has a
/// member with the same id, such as a crashed process whose session has not expired yet, this one
/// waits for it to leave. Use [`take_over`](Self::take_over) to replace it instead.
///
/// When this value is dropped, the member leaves the group in the background. The value holds a
/// client handle, which keeps the client open.
#[must_use = "the member leaves the group when it is dropped"]
pub struct GroupMember {
    group: Group,
    node: ManagedNode,
}

debug_fields!(GroupMember, |member| { path: member.node.path() });

impl GroupMember {
    /// Joins the group at `path` as `id`, publishing `data` to other clients.
    ///
    /// This returns immediately and maintains the membership in the background. Use
    /// [`wait_created`](Self::wait_created) to wait until the member is visible.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](crate::error::ErrorKind::BadPath) if the path or the id is malformed.
    /// * [`BadName`](crate::error::ErrorKind::BadName) if the id contains a slash.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    #[doc(alias = "start")]
    pub fn join<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        id: &str,
        data: impl IntoData,
    ) -> Result<Self, Error> {
        Self::start(client, path, id, false, data.into_data())
    }

    /// Like [`join`](Self::join), but replaces another session's member that has the same id.
    ///
    /// Other clients then see a restart as a change of data. The other member may still be running,
    /// in which case it waits until this one has left.
    ///
    /// # Errors
    ///
    /// Same as [`join`](Self::join).
    ///
    /// # Panics
    ///
    /// Same as [`join`](Self::join).
    pub fn take_over<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        id: &str,
        data: impl IntoData,
    ) -> Result<Self, Error> {
        Self::start(client, path, id, true, data.into_data())
    }

    fn start<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        id: &str,
        take_over: bool,
        data: Bytes,
    ) -> Result<Self, Error> {
        let group = Group::new(client, path)?;
        let path = validate_child_path(group.path(), id)?;
        let node = ManagedNode::start(client, path, NodeKind::Ephemeral, take_over, data);
        Ok(Self { group, node })
    }

    /// Returns the group that this member belongs to.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// Returns this member's id.
    pub fn id(&self) -> &str {
        self.node.path().name().unwrap_or_default()
    }

    /// Returns the current state of this member's node.
    pub fn state(&self) -> NodeState {
        self.node.watcher().state()
    }

    /// Returns a stream of state changes for this member's node.
    ///
    /// See [`PersistentNode::state_changes`](crate::nodes::PersistentNode::state_changes).
    pub fn state_changes(&self) -> Changes<NodeState> {
        self.node.watcher().state_changes()
    }

    /// Waits until this member is visible to other clients.
    ///
    /// # Errors
    ///
    /// See [`PersistentNode::wait_created`](crate::nodes::PersistentNode::wait_created).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn wait_created(&self) -> Result<(), Error> {
        self.node.wait_created().await
    }

    /// Replaces this member's data and waits for the write to complete.
    ///
    /// # Errors
    ///
    /// See [`PersistentNode::set_data`](crate::nodes::PersistentNode::set_data).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, the write continues in the background. A failure is then
    /// reported as a [background error](zk_client::Client::background_errors).
    #[doc(alias = "setThisData")]
    pub fn set_data(&self, data: impl IntoData) -> Operation<'_, ()> {
        self.node.set_data(data.into_data())
    }

    /// Leaves the group and waits until the member's node is gone.
    ///
    /// # Errors
    ///
    /// See [`PersistentNode::close`](crate::nodes::PersistentNode::close).
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the member leaves in the background.
    #[doc(alias = "close")]
    pub fn leave(self) -> Operation<'static, ()> {
        self.node.close()
    }
}
