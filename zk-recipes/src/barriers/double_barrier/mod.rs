//! A barrier that members enter together and leave together.
//!
//! Each member has an ephemeral node `<path>/<uuid>`. A member that sees enough of these nodes
//! opens the round by creating `<path>/ready`, which admits all members. This module follows
//! Curator's protocol and remains compatible with Curator clients, but differs in these ways:
//!
//! * Children whose names are not UUIDs are ignored.
//! * An arriving member reads only the number of children. It lists them only if the round can be
//!   opened or joined, and it is the last member to have arrived. See
//!   [`takeover_time`](super::takeover_time) for what happens if that member crashes.
//! * The multi that creates `ready` also writes to the node of every counted member, so a round
//!   never opens with too few members. A member that missed the watch event can tell from its
//!   node's version that it was admitted. A member that times out deletes its node only if the
//!   version is still 0, so if the delete fails, the member knows that it was admitted.
//! * A member enters as soon as it learns that `ready` was created, regardless of the current
//!   children, because the others may already have left.
//! * A member that joins an open round writes to `ready`. As a result, every member that has
//!   entered has a node that is older than the last write to `ready`. If no such node exists, all
//!   members of the previous round have crashed and `ready` is stale. A stale `ready` node admits
//!   no members and is deleted.
//! * The last member to leave deletes `ready` and its own node in one multi. The multi fails if
//!   another member has entered since the children were listed.
//! * Every round reuses the name `ready`, so a delayed delete could remove the node of a later
//!   round. To prevent this, the multi that deletes `ready` also checks the member's own node. If
//!   the member has already left, the multi checks the version of `<path>` instead. That version is
//!   incremented whenever a round opens.
//! * A round that has kazoo members needs extra care when it opens. See the [`enter`] module.

mod enter;
mod leave;

use std::time::Duration;

use uuid::Uuid;
use zk_client::{Client, IntoPath, ZPath, ZPathBuf};
use zk_proto::Stat;

use super::{NO_MEMBERS_MESSAGE, read_readable};
use crate::contender::participant::Participant;
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind};
use crate::operation::Operation;
use crate::session::{ConnectionMonitor, WaitTimeout, with_unlimited_retry};
use crate::znode::owned_node::OwnedNode;
use crate::znode::{ChildMap, child_path, validate_path};

const READY_NODE: &str = "ready";

/// A barrier that makes a group of members start and finish a computation together.
///
/// It uses the same nodes as Curator's `DistributedDoubleBarrier`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::DistributedDoubleBarrier;
///
/// let barrier = DistributedDoubleBarrier::new(&client, "/jobs/7", 2)?;
/// let work = async || {
///     let guard = barrier.enter().await?; // waits for the other member to enter
///     println!("both members have entered");
///     guard.leave().await // waits for the other member to leave
/// };
/// tokio::try_join!(work(), work())?;
/// # Ok(()) }
/// ```
///
/// All members must use the same member count. Additional members are admitted while a round is in
/// progress. Each call to [`enter`](Self::enter) counts as a separate member, even within one
/// process. Children whose names are not UUIDs are ignored. Clones refer to the same barrier.
///
/// To work in steps, use one path for each step. Rounds have no numbers, so members that share one
/// path stay in step only until one of them gets an error or cancels a call.
///
/// The last member to [`leave`](DoubleBarrierGuard::leave) deletes the persistent node
/// `<path>/ready`. One that times out or is dropped does so in the background. If it crashes or its
/// client is closed first, the node remains, as it does in Curator. The next member to arrive
/// detects that the node is stale and deletes it instead of entering.
///
/// As long as rounds are opened by clients that use this crate, a slow member cannot delete the
/// `ready` node of a later round. To guarantee this, the member that opens a round increments the
/// version of `<path>` by rewriting its data. If a Curator client opens the round, or `<path>` is
/// not writable, a delete that is already in flight can still remove the new `ready` node.
#[derive(Clone)]
#[doc(alias = "DoubleBarrier")]
pub struct DistributedDoubleBarrier {
    /// A client that retries indefinitely while disconnected.
    client: Client,
    /// The client that the barrier was created with. Its retry policy bounds one-shot operations.
    user_client: Client,
    path: ZPathBuf,
    members: usize,
}

debug_fields!(DistributedDoubleBarrier, |barrier| {
    path: barrier.path(),
    members: barrier.members
});

impl DistributedDoubleBarrier {
    /// Creates a barrier at `path` for the given number of members, without contacting the server.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath) if the path is malformed, or
    /// [`InvalidArgument`](ErrorKind::InvalidArgument) if `members` is zero.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>, members: u32) -> Result<Self, Error> {
        let path = path.into_path();
        if members == 0 {
            return Err(Error::new(
                &*path,
                ErrorKind::InvalidArgument(NO_MEMBERS_MESSAGE),
            ));
        }
        Ok(Self {
            client: with_unlimited_retry(client),
            user_client: client.clone(),
            path: validate_path(&path)?,
            members: usize::try_from(members).unwrap_or(usize::MAX),
        })
    }

    /// Returns the parent path of the member nodes.
    pub fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// Returns the current members, in arrival order.
    ///
    /// [`Participant::is_holder`] is `true` for members that have entered the barrier or are about
    /// to enter it. The others are waiting for the `ready` node. Members whose nodes are unreadable
    /// are omitted. The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed) if the client is closed, or [`Request`](ErrorKind::Request) if
    /// a request fails or no server is reachable.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn participants(&self) -> Operation<'_, Vec<Participant>> {
        Operation::query(&self.user_client, self.path.as_str(), async {
            let participants = self.read_participants().await;
            participants.map_err(|error| Error::from_client(self.path(), error))
        })
    }

    async fn read_participants(&self) -> Result<Vec<Participant>, zk_client::Error> {
        let ready = self.client.exists(self.child_path(READY_NODE)).await?;
        let names = self.list().await?.members;
        let members = read_readable(&self.client, self.path(), &names).await?;
        let is_open = ready.is_some_and(|ready| find_entered_member(&members, &ready).is_some());
        let mut members: Vec<_> = members.into_iter().collect();
        members.sort_by_key(|(_, member)| member.stat.czxid);
        let path = |name: &str| {
            ZPathBuf::new(self.child_path(name))
                .expect("child names returned by the server are valid")
        };
        let participants = members
            .into_iter()
            .enumerate()
            .map(|(position, (name, member))| {
                let waits_for = if is_open {
                    None
                } else {
                    Some(path(READY_NODE))
                };
                Participant::new(
                    &self.client,
                    path(&name),
                    position,
                    waits_for,
                    member.data,
                    &member.stat,
                )
            });
        Ok(participants.collect())
    }

    /// Enters the barrier, waiting until all members have arrived.
    ///
    /// The wait continues across connection loss.
    ///
    /// # Errors
    ///
    /// * [`Lost`](ErrorKind::Lost) if this member's node is deleted, or if the session ends after
    ///   the request to create that node was sent. The others may have counted this member and
    ///   finished the round without it, so the [`outcome`](Error::outcome) is unknown. Restart all
    ///   members on a new path.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails.
    ///
    /// Call `enter` again only if the outcome is `NotDone`.
    ///
    /// # Cancellation
    ///
    /// Dropping the future removes this member from the barrier. If the barrier has just opened,
    /// the other members continue without this member. In a `select!` loop,
    /// [pin the future](crate#cancellation) outside the loop.
    pub async fn enter(&self) -> Result<DoubleBarrierGuard, Error> {
        self.enter_with(&WaitTimeout::default()).await
    }

    /// Enters the barrier, waiting at most `timeout` for all members to arrive.
    ///
    /// If the timeout expires, this member is removed from the barrier.
    ///
    /// # Errors
    ///
    /// * [`TimedOut`](ErrorKind::TimedOut) if some members have not arrived when the timeout
    ///   expires. This member was not counted, and can enter again. The exception is a group with
    ///   Curator or kazoo members, which can count a node just before it is withdrawn.
    /// * [`Lost`](ErrorKind::Lost) if a round opened just before this member withdrew. That can
    ///   happen only in such a group, or in one with extra members.
    /// * An [unreachable](Error::is_unreachable) error if no server responds by then. If its
    ///   outcome is unknown, this member may have been counted, as with `Lost`.
    /// * The errors of [`enter`](Self::enter).
    ///
    /// # Cancellation
    ///
    /// See [`enter`](Self::enter).
    pub async fn enter_timeout(&self, timeout: Duration) -> Result<DoubleBarrierGuard, Error> {
        self.enter_with(&WaitTimeout::new(timeout)).await
    }

    fn child_path(&self, name: &str) -> String {
        child_path(self.path(), name)
    }

    async fn list(&self) -> Result<Listing, zk_client::Error> {
        let (mut members, parent) = match self.client.get_children(self.path()).send().await {
            Ok(children) => (children.names, children.stat),
            Err(error) if error.is_no_node() => (Vec::new(), Stat::default()),
            Err(error) => return Err(error),
        };
        let has_ready = members.iter().any(|name| name == READY_NODE);
        members.retain(|name| is_member(name));
        members.sort_unstable();
        Ok(Listing {
            members,
            has_ready,
            parent,
        })
    }
}

/// The children of the barrier's node.
struct Listing {
    /// The member names, in sorted order.
    members: Vec<String>,
    has_ready: bool,
    /// The `Stat` of the barrier's node, whose data version increases when a round opens.
    parent: Stat,
}

impl Listing {
    /// Returns how many children have been deleted since `before` was listed.
    fn deletes_since(&self, before: &Self) -> usize {
        // A create increments both `cversion` and `num_children`, which leaves their difference
        // unchanged. A delete increments the first and decrements the second, which adds two.
        let difference = |parent: &Stat| parent.cversion.wrapping_sub(parent.num_children);
        let change = difference(&self.parent).wrapping_sub(difference(&before.parent));
        change.cast_unsigned() as usize / 2
    }

    fn contains(&self, member: &str) -> bool {
        let found = self
            .members
            .binary_search_by(|name| name.as_str().cmp(member));
        found.is_ok()
    }
}

/// Returns `true` if `name` is a member node name. Curator and kazoo also name their members with
/// UUIDs.
fn is_member(name: &str) -> bool {
    Uuid::try_parse(name).is_ok()
}

/// Returns the name of any member that has entered the barrier.
///
/// A member has entered if its node is older than the last write to `ready`.
fn find_entered_member<'m>(members: &'m ChildMap, ready: &Stat) -> Option<&'m str> {
    let entered_member = members
        .iter()
        .find(|(_, member)| member.stat.czxid < ready.mzxid);
    entered_member.map(|(name, _)| name.as_str())
}

/// A guard for a member that has entered a [`DistributedDoubleBarrier`].
///
/// Dropping the guard removes the member from the barrier in the background, without waiting for
/// the other members.
#[must_use = "dropping the guard removes the member from the barrier immediately"]
pub struct DoubleBarrierGuard {
    barrier: DistributedDoubleBarrier,
    node: OwnedNode,
    connection: ConnectionMonitor,
    /// Whether this member may be the last of a round, and has not seen to the deletion of `ready`.
    needs_cleanup: bool,
}

debug_fields!(DoubleBarrierGuard, |guard| { path: guard.node.path() });

impl DoubleBarrierGuard {
    /// Leaves the barrier, waiting until all other current members have left too.
    ///
    /// A crashed member stops blocking the others when its session expires. An extra member that
    /// joined the open round is waited for only if this client's server has already seen it.
    ///
    /// # Errors
    ///
    /// * [`Lost`](ErrorKind::Lost) if the session ended or this member's node was deleted before
    ///   the member could leave. In that case, the other members did not wait for this member. Do
    ///   not enter the same path again, because that can join the round that is still open.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, this member still leaves in the background, but the
    /// other members may not have left yet.
    pub async fn leave(mut self) -> Result<(), Error> {
        self.leave_with(&WaitTimeout::default()).await
    }

    /// Leaves the barrier, waiting at most `timeout` for the other members to leave.
    ///
    /// This member leaves even if the call fails, as the error's [`outcome`](Error::outcome) shows.
    ///
    /// # Errors
    ///
    /// [`TimedOut`](ErrorKind::TimedOut) if other members remain when the timeout expires, or an
    /// [unreachable](Error::is_unreachable) error if no server responds by then. See
    /// [`leave`](Self::leave) for the other errors.
    ///
    /// # Cancellation
    ///
    /// Cancel safe, like [`leave`](Self::leave).
    pub async fn leave_timeout(mut self, timeout: Duration) -> Result<(), Error> {
        self.leave_with(&WaitTimeout::new(timeout)).await
    }
}
