//! A barrier that members enter together and leave together.
//!
//! Each member has an ephemeral node `<path>/<uuid>`. A member that sees enough of these nodes
//! opens the round by creating `<path>/ready`, which admits all members. This module follows
//! Curator's protocol and remains compatible with Curator clients, but differs in these ways:
//!
//! * Children whose names are not UUIDs are ignored.
//! * An arriving member reads only the number of children. It lists them only if the round can be
//!   opened or joined, and it is the last member to have arrived. See [`takeover_time`] for what
//!   happens if that member crashes.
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
//! * kazoo deletes `ready` as soon as it starts to leave, so a multi that is in flight can open the
//!   round a second time. A kazoo member that sorts first would then wait forever: it takes `ready`
//!   for a member, and a write to the last member's node consumes its watch. If there is such a
//!   member, the multi only checks the last member's node, and a second `ready` is deleted again.
//!   The last member then has no record of its admission, as in a round that kazoo or Curator opens.

use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::coop;
use tokio::time::sleep_until;
use uuid::Uuid;
use zk_client::__private::BoxFuture;
use zk_client::{
    Client, EventKind, IntoPath, NodeData, OneshotWatch, Outcome, WatchedEvent, ZPath, ZPathBuf,
};
use zk_proto::Stat;

use super::{
    NO_MEMBERS_MESSAGE, check_committed, is_unreadable, read_readable, takeover_time, wait_deleted,
};
use crate::contender::participant::Participant;
use crate::error::{Error, ErrorKind};
use crate::operation::Operation;
use crate::session::{
    AttemptError, ConnectionMonitor, ConnectionState, WaitTimeout, with_unlimited_retry,
};
use crate::znode::owned_node::OwnedNode;
use crate::znode::{ChildMap, MAX_BATCH_NODES, child_path, validate_path, wait_until};

/// How many member nodes may reject the write that opens a round before it skips all of them.
const MAX_DENIED_MEMBERS: usize = 8;

const READY_NODE: &str = "ready";

/// The advice for a member that may have been counted. If it entered again, it could wait for a
/// round that has ended, or take part in the next one.
const ENTER_HINT: &str = "the other members may have counted this one and continued without it; \
    restart all members on a new path";
/// The advice for a member that is out of a round that may still be open.
const LEAVE_HINT: &str = "other members may still be in this round; do not enter this path \
    again: continue with the next step if it has its own path, or else restart all members on a \
    new path";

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
/// `<path>/ready`. If that member crashes, times out or is dropped instead, the node remains, as it
/// does in Curator. The next member to arrive detects that the node is stale and deletes it instead
/// of entering.
///
/// As long as rounds are opened by clients that use this crate, a slow member cannot delete the
/// `ready` node of a later round. To guarantee this, the member that opens a round increments the
/// version of `<path>` by rewriting its data. If a Curator client opens the round, or `<path>` is
/// not writable, a delete that is already in flight can still remove the new `ready` node.
#[derive(Clone, Debug)]
#[doc(alias = "DoubleBarrier")]
pub struct DistributedDoubleBarrier {
    /// A client that retries indefinitely while disconnected.
    client: Client,
    /// The client that the barrier was created with. Its retry policy bounds one-shot operations.
    user_client: Client,
    path: ZPathBuf,
    members: usize,
}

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
        Operation::read(&self.user_client, self.path.as_str(), async {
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
                let waits_for = (!is_open).then(|| path(READY_NODE));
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

    fn enter_with<'a>(
        &'a self,
        deadline: &'a WaitTimeout,
    ) -> BoxFuture<'a, Result<DoubleBarrierGuard, Error>> {
        Box::pin(async move {
            coop::consume_budget().await;
            let mut may_be_counted = false;
            let entering = async {
                // Boxed to keep this large future off the caller's stack.
                let entered = Box::pin(self.try_enter(deadline, &mut may_be_counted)).await;
                entered.map_err(|error| Error::from_attempt(self.path(), error))
            };
            let entered = deadline
                .wait(&self.client, self.path.as_str(), entering)
                .await;
            entered.map_err(|error| {
                if may_be_counted {
                    error.with_outcome(Outcome::Unknown).with_hint(ENTER_HINT)
                } else if error.is_timed_out() {
                    error.with_hint("the other members to arrive")
                } else {
                    error.with_outcome(Outcome::NotDone)
                }
            })
        })
    }

    /// Creates a member node and waits to be admitted. Returns `None` if `deadline` expires first.
    ///
    /// A lost node is never replaced. It may have been counted, and a second node would then count
    /// toward the next round. If the call fails or is dropped, `may_be_counted` shows whether the
    /// other members may have counted the node.
    async fn try_enter(
        &self,
        deadline: &WaitTimeout,
        may_be_counted: &mut bool,
    ) -> Result<Option<DoubleBarrierGuard>, AttemptError> {
        let mut connection = ConnectionMonitor::new(&self.client);
        // Watch first, so that `ready` cannot be created and deleted unnoticed once this member is
        // visible to the others.
        let (in_session, ready) = self.watch_ready_in_session(&mut connection).await?;

        *may_be_counted = true;
        let created = OwnedNode::create_unique(&in_session.client, self.path()).await;
        let node = created.map_err(AttemptError::from).inspect_err(|error| {
            *may_be_counted = !is_refused_create(error);
        })?;
        if !in_session
            .wait_admitted(&node, ready, &connection, deadline)
            .await?
        {
            *may_be_counted = false;
            return Ok(None);
        }
        Ok(Some(DoubleBarrierGuard {
            barrier: self.clone(),
            node,
            connection,
        }))
    }

    /// Watches `ready`, and returns a handle that is pinned to the session of that watch.
    async fn watch_ready_in_session(
        &self,
        connection: &mut ConnectionMonitor,
    ) -> Result<(Self, ReadyWatch), AttemptError> {
        loop {
            let session = connection.wait_connected().await.session();
            let in_session = Self {
                client: self
                    .client
                    .with_session(session.ok_or(AttemptError::Closed)?),
                ..self.clone()
            };
            match in_session.watch_ready().await {
                Ok(ready) => return Ok((in_session, ready)),
                // This member has no node yet, so it can arrive in the next session.
                Err(AttemptError::SessionEnded) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until the member that owns `node` may enter. If `deadline` expires first, deletes the
    /// node and returns `false`.
    async fn wait_admitted(
        &self,
        node: &OwnedNode,
        mut ready: ReadyWatch,
        connection: &ConnectionMonitor,
        deadline: &WaitTimeout,
    ) -> Result<bool, AttemptError> {
        let czxid = node.stat().czxid;
        if node.stat().version != 0 {
            return Ok(true);
        }
        // Events are missed while the watch is being set again.
        let mut may_have_missed = false;
        if let Some(event) = ready.try_next(connection)? {
            // If `ready` was created before this member's node, the event admits only earlier
            // members. Servers before 3.9 send no zxid, so the order may be unknown.
            let was_created = event.kind == EventKind::Created;
            if was_created && event.zxid.is_some_and(|zxid| zxid > czxid) {
                return Ok(true);
            }
            ready = self.watch_ready().await?;
            may_have_missed = true;
            // No server sends a zxid for a change that it reports after a reconnect. An earlier
            // round may then have ended before the create was retried.
            if was_created
                && event.zxid.is_none()
                && ready.stat.is_none()
                && connection.has_stayed_connected(node.session())
            {
                return Ok(true);
            }
        }
        let takeover = takeover_time(self.members);
        // Whether this member opens or joins the round itself, instead of relying on a later one.
        let mut is_responsible = false;
        let mut first_listing = None;
        while ready.stat.is_none_or(|ready| ready.mzxid <= czxid) {
            let parent = self.client.exists(self.path()).await?;
            let parent = parent.ok_or(AttemptError::NodeGone)?;
            is_responsible |= parent.pzxid == czxid;
            let can_proceed = ready.stat.is_some()
                || parent.num_children.cast_unsigned() as usize >= self.members;
            let is_deferring = can_proceed && !is_responsible;
            if can_proceed && is_responsible && !ready.has_fired() {
                let progress = match ready.stat {
                    Some(_) => self.try_enter_open_round(node).await?,
                    None => {
                        self.try_open_round(node, &mut ready, &mut first_listing)
                            .await?
                    }
                };
                match progress {
                    Attempt::Entered => break,
                    Attempt::Retry => continue,
                    Attempt::TooFewMembers => first_listing = None,
                }
            }
            // Most waits end before the takeover time, and do not need to watch the member's node.
            let counted = async {
                sleep_until(takeover).await;
                self.wait_counted(node, connection, may_have_missed).await
            };
            tokio::select! {
                biased;
                event = ready.next(connection) => {
                    if event?.kind == EventKind::Created {
                        break;
                    }
                    ready = self.watch_ready().await?;
                    may_have_missed = true;
                }
                () = sleep_until(takeover), if is_deferring => is_responsible = true,
                counted = counted => return counted.map(|()| true),
                () = deadline.expired() => {
                    if is_deferring {
                        is_responsible = true;
                        continue;
                    }
                    if !node.delete_if_unmodified(connection).await? {
                        break;
                    }
                    // Curator opens a round without writing to the member nodes, so the delete may
                    // have succeeded even though this member was counted.
                    let event = ready.try_next(connection)?;
                    if event.is_some_and(|event| event.kind == EventKind::Created) {
                        return Err(AttemptError::NodeGone);
                    }
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn child_path(&self, name: &str) -> String {
        child_path(self.path(), name)
    }

    async fn watch_ready(&self) -> Result<ReadyWatch, AttemptError> {
        let exists = self.client.exists(self.child_path(READY_NODE));
        let (stat, watch) = exists.watch().send().await?;
        Ok(ReadyWatch {
            stat,
            watch,
            event: None,
        })
    }

    /// Waits until the version of `node` shows that a round opened while the watch on `ready` was
    /// interrupted. Fails if the node is deleted, because the others would wait for it forever.
    async fn wait_counted(
        &self,
        node: &OwnedNode,
        connection: &ConnectionMonitor,
        may_have_missed: bool,
    ) -> Result<(), AttemptError> {
        loop {
            let (read, changed) = match self.client.get_data(node.path()).watch().send().await {
                Ok(read) => read,
                Err(error) if error.is_no_node() => return Err(AttemptError::NodeGone),
                Err(error) => return Err(error.into()),
            };
            if read.stat.version != 0
                && (may_have_missed || !connection.has_stayed_connected(node.session()))
            {
                return Ok(());
            }
            changed.await;
        }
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

    /// Attempts to enter the barrier when the `ready` node already exists. If `ready` is stale,
    /// deletes it instead.
    async fn try_enter_open_round(&self, node: &OwnedNode) -> Result<Attempt, AttemptError> {
        let ready = match self.client.get_data(self.child_path(READY_NODE)).await {
            Ok(ready) => ready,
            Err(error) if error.is_no_node() => return Ok(Attempt::Retry),
            Err(error) => return Err(error.into()),
        };
        if node.stat().czxid < ready.stat.mzxid {
            return Ok(Attempt::Entered);
        }
        let listing = self.list().await?;
        if !listing.contains(node.name()) {
            return Err(AttemptError::NodeGone);
        }
        let mut own_version = node.stat().version;
        let mut unread: Vec<&String> = Vec::new();
        for names in listing.members.chunks(MAX_BATCH_NODES) {
            let members = read_readable(&self.client, self.path(), names).await?;
            if let Some(entered_member) = find_entered_member(&members, &ready.stat) {
                return self.join_round(node, Some(entered_member), ready).await;
            }
            own_version = members
                .get(node.name())
                .map_or(own_version, |own| own.stat.version);
            unread.extend(names.iter().filter(|name| !members.contains_key(*name)));
        }
        unread.retain(|name| name.as_str() != node.name());
        for name in unread {
            let may_have_entered = match self.client.exists(self.child_path(name)).await {
                Ok(stat) => stat.is_some_and(|stat| stat.czxid < ready.stat.mzxid),
                // Nothing shows that `ready` is stale, so trust it, as Curator does.
                Err(error) if is_unreadable(&error) => true,
                Err(error) => return Err(error.into()),
            };
            if may_have_entered {
                // A multi cannot check a node without permission to read it.
                return self.join_round(node, None, ready).await;
            }
        }
        // A new round may have opened since `ready` was read.
        let current = self.client.exists(self.child_path(READY_NODE)).await?;
        if current.is_none_or(|current| current.mzxid != ready.stat.mzxid) {
            return Ok(Attempt::Retry);
        }
        tracing::info!(
            path = %self.path,
            "deleting stale `ready` node left behind by failed double barrier members"
        );
        let mut multi = self.client.multi();
        // Opening a new round changes the version of this member's node, so this check prevents
        // deleting the new round's `ready` node.
        multi.check(node.path()).version(own_version);
        let _ = multi
            .delete(self.child_path(READY_NODE))
            .version(ready.stat.version);
        check_committed(&self.client, multi.commit().await).await?;
        Ok(Attempt::Retry)
    }

    /// Joins the open round by writing to `ready`, provided that `entered_member` still exists.
    async fn join_round(
        &self,
        node: &OwnedNode,
        entered_member: Option<&str>,
        ready: NodeData,
    ) -> Result<Attempt, AttemptError> {
        let mut multi = self.client.multi();
        multi.check(node.path());
        if let Some(entered_member) = entered_member {
            multi.check(self.child_path(entered_member));
        }
        multi.set_data(self.child_path(READY_NODE), ready.data);
        let committed = check_committed(&self.client, multi.commit().await).await?;
        Ok(Attempt::entered_if(committed))
    }

    /// Attempts to open the barrier by creating the `ready` node.
    ///
    /// `first_listing` is kept across retries, because a multi whose reply was lost may have
    /// opened the round.
    async fn try_open_round(
        &self,
        node: &OwnedNode,
        ready: &mut ReadyWatch,
        first_listing: &mut Option<Listing>,
    ) -> Result<Attempt, AttemptError> {
        let listing = self.list().await?;
        if !listing.contains(node.name()) {
            return Err(AttemptError::NodeGone);
        }
        if listing.has_ready {
            // Another member has opened the round since this one arrived.
            return Ok(Attempt::Entered);
        }
        if listing.members.len() < self.members {
            return Ok(Attempt::TooFewMembers);
        }
        let (members, parent) = tokio::join!(
            biased;
            read_readable(&self.client, self.path(), &listing.members),
            self.client.get_data(self.path()).send(),
        );
        let parent = match parent {
            Err(error) if error.is_no_node() => return Err(AttemptError::NodeGone),
            parent => parent?,
        };
        let members = members?;
        let mut fences: Vec<_> = listing
            .members
            .iter()
            .map(|name| (self.child_path(name), members.get(name)))
            .collect();
        if ready.has_fired() {
            return Ok(Attempt::Retry);
        }
        let is_kazoo_first = is_kazoo_member(&listing.members[0]);
        if is_kazoo_first && let Some((_, last_member)) = fences.last_mut() {
            *last_member = None;
        }
        fences.push((self.path.to_string(), Some(&parent)));
        let attempt = self.commit_open_round(&fences).await?;
        if is_kazoo_first {
            let before = first_listing.get_or_insert(listing);
            self.delete_ready_if_reopened(before).await?;
        }
        Ok(attempt)
    }

    /// Deletes `ready` if a child other than the members of `before` has been deleted since then.
    ///
    /// Otherwise, `ready` was created only once, and a slow kazoo member may need it to enter.
    async fn delete_ready_if_reopened(&self, before: &Listing) -> Result<(), AttemptError> {
        let now = self.list().await?;
        let departed = before.members.iter().filter(|name| !now.contains(name));
        if !now.has_ready || now.deletes_since(before) <= departed.count() {
            return Ok(());
        }
        let ready = self.child_path(READY_NODE);
        let delete = || self.client.delete(&ready).idempotent().send();
        ConnectionMonitor::new(&self.client)
            .retry_on_read_only(delete)
            .await?;
        Ok(())
    }

    /// Creates `ready` in a multi that also rewrites each node in `fences`, or checks that the node
    /// exists if it comes without data. The last of these nodes is the parent.
    ///
    /// Curator writes to none of these nodes, so an ACL or schema may forbid it. The multi is then
    /// retried without that node. Such a member still counts, as it does in Curator.
    async fn commit_open_round(
        &self,
        fences: &[(String, Option<&NodeData>)],
    ) -> Result<Attempt, AttemptError> {
        let mut allowed: Vec<_> = fences.iter().collect();
        loop {
            let mut multi = self.client.multi();
            multi.create(self.child_path(READY_NODE), self.client.default_data());
            for (path, node) in &allowed {
                match node {
                    Some(node) => {
                        multi.set_data(path, &node.data).version(node.stat.version);
                    }
                    None => {
                        multi.check(path);
                    }
                }
            }
            let committed = multi.commit().await;
            let denied = committed.as_ref().err().and_then(|failed| {
                let is_conflict = failed.error().is_bad_version() || failed.error().is_no_node();
                failed
                    .failed_index()?
                    .checked_sub(1)
                    .filter(|_| !is_conflict)
            });
            let Some(denied) = denied else {
                let committed = check_committed(&self.client, committed).await?;
                return Ok(Attempt::entered_if(committed));
            };
            allowed.remove(denied);
            if fences.len() - allowed.len() > MAX_DENIED_MEMBERS {
                allowed.retain(|(path, _)| path == self.path.as_str());
            }
        }
    }
}

/// The result of an attempt to open or join a round.
enum Attempt {
    Entered,
    /// The nodes have changed or a reply was lost, so they must be read again.
    Retry,
    TooFewMembers,
}

impl Attempt {
    fn entered_if(committed: bool) -> Self {
        if committed {
            Self::Entered
        } else {
            Self::Retry
        }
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
        // A create leaves this difference unchanged, and a delete adds two.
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

/// Returns `true` if the create that failed with `error` never made a node.
fn is_refused_create(error: &AttemptError) -> bool {
    let AttemptError::Request(error) = error else {
        return false;
    };
    error.outcome() == Outcome::NotDone && !error.is_node_exists()
}

/// Returns `true` if `name` is a member node name. Curator and kazoo also name their members with
/// UUIDs.
fn is_member(name: &str) -> bool {
    Uuid::try_parse(name).is_ok()
}

/// Returns `true` if kazoo created the member `name`. Only its UUIDs have no hyphens.
fn is_kazoo_member(name: &str) -> bool {
    !name.contains('-')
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

/// The state of the `ready` node, and a watch for its next change.
struct ReadyWatch {
    /// The node's `Stat`, which is current until the watch fires.
    stat: Option<Stat>,
    watch: OneshotWatch,
    event: Option<WatchedEvent>,
}

impl ReadyWatch {
    fn has_fired(&mut self) -> bool {
        if self.event.is_none() {
            // An exhausted cooperative budget must not hide the event.
            self.event = coop::unconstrained(&mut self.watch).now_or_never();
        }
        self.event.is_some()
    }

    /// Returns the event if the watch has fired. Fails if the watch's session has ended.
    fn try_next(
        &mut self,
        connection: &ConnectionMonitor,
    ) -> Result<Option<WatchedEvent>, AttemptError> {
        self.has_fired();
        let event = self.event.take();
        event.map(|event| connection.check_event(event)).transpose()
    }

    /// Waits for the event. Fails if the watch's session ends.
    async fn next(&mut self, connection: &ConnectionMonitor) -> Result<WatchedEvent, AttemptError> {
        let event = match self.event.take() {
            Some(event) => event,
            None => (&mut self.watch).await,
        };
        connection.check_event(event)
    }
}

/// A guard for a member that has entered a [`DistributedDoubleBarrier`].
///
/// Dropping the guard removes the member from the barrier in the background, without waiting for
/// the other members.
#[derive(Debug)]
#[must_use = "dropping the guard removes the member from the barrier immediately"]
pub struct DoubleBarrierGuard {
    barrier: DistributedDoubleBarrier,
    node: OwnedNode,
    connection: ConnectionMonitor,
}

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
    pub async fn leave(self) -> Result<(), Error> {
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
    pub async fn leave_timeout(self, timeout: Duration) -> Result<(), Error> {
        self.leave_with(&WaitTimeout::new(timeout)).await
    }

    fn leave_with<'a>(&'a self, deadline: &'a WaitTimeout) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let client = &self.barrier.client;
            let path = self.barrier.path.as_str();
            let leaving = async {
                let left = self.leave_with_others(deadline).await;
                let left = left.map_err(|error| Error::from_attempt(path, error))?;
                Ok(left.then_some(()))
            };
            let left = deadline.wait(client, path, leaving).await;
            left.map_err(|error| match error.kind() {
                ErrorKind::TimedOut(_) => error.with_outcome(Outcome::Done).with_hint(LEAVE_HINT),
                ErrorKind::Request(_) if self.node.is_gone() => {
                    error.with_outcome(Outcome::Done).with_hint(LEAVE_HINT)
                }
                // Dropping the guard deletes the node in the background.
                ErrorKind::Request(_) => error.with_outcome(Outcome::Unknown).with_hint(LEAVE_HINT),
                ErrorKind::Lost(_) => error.with_hint(LEAVE_HINT),
                _ => error,
            })
        })
    }

    /// Leaves the barrier using Curator's protocol, which avoids the herd effect.
    ///
    /// Members are ordered by node name. The first member watches the last member's node, and
    /// leaves after all the others. Every other member deletes its node immediately and watches the
    /// first member's node.
    async fn leave_with_others(&self, deadline: &WaitTimeout) -> Result<bool, AttemptError> {
        let own_name = self.node.name();
        let listing = self.barrier.list().await?;
        if !listing.contains(own_name) {
            return Err(self.loss_error());
        }
        // Keep the names in one allocation. When all waiters are released at once, freeing one per
        // member stalls the allocator.
        let names = listing.members.join("/");
        drop(listing);
        let mut others: Vec<_> = names.split('/').filter(|name| *name != own_name).collect();
        let mut has_left = false;
        while let (Some(&first), Some(&last)) = (others.first(), others.last()) {
            let awaited = if has_left || own_name > first {
                if !has_left {
                    self.node.delete(&self.connection).await?;
                    has_left = true;
                }
                first
            } else {
                last
            };
            let node = ZPathBuf::new(self.barrier.child_path(awaited))
                .expect("child names returned by the server are valid");
            tokio::select! {
                biased;
                changed = self.wait_for_member(node.as_path()) => changed?,
                () = deadline.expired() => {
                    if !has_left {
                        self.node.delete(&self.connection).await?;
                    }
                    return Ok(false);
                }
            }
            // Do not wait for members that arrived later, because they may belong to the next
            // round.
            let current = self.barrier.list().await?;
            others.retain(|name| current.contains(name));
            if !has_left && !current.contains(own_name) {
                return Err(self.loss_error());
            }
            if has_left && others.is_empty() && !current.has_ready {
                return Ok(true);
            }
        }
        self.finish_leave(has_left).await?;
        Ok(true)
    }

    /// Waits until the member whose node is at `member` may have left.
    async fn wait_for_member(&self, member: ZPath<'_>) -> Result<(), AttemptError> {
        let client = &self.barrier.client;
        match wait_deleted(client, member, || ()).await {
            // An unreadable node cannot be watched, but its parent can.
            Err(AttemptError::Request(error)) if is_unreadable(&error) => {
                let is_gone = |names: &[String]| {
                    names
                        .iter()
                        .all(|name| Some(name.as_str()) != member.name())
                        .then_some(())
                };
                wait_until::children(client, self.barrier.path(), is_gone).await
            }
            deleted => deleted,
        }
    }

    fn loss_error(&self) -> AttemptError {
        self.node.mark_gone();
        match self.connection.state() {
            ConnectionState::Closed => AttemptError::Closed,
            state if state.session() == Some(self.node.session()) => AttemptError::NodeGone,
            _ => AttemptError::SessionEnded,
        }
    }

    /// Deletes this member's node, unless the member has already left.
    ///
    /// The last member to leave also deletes the `ready` node. Otherwise, new members could enter
    /// without waiting.
    async fn finish_leave(&self, has_left: bool) -> Result<(), AttemptError> {
        let client = &self.barrier.client;
        let ready = self.barrier.child_path(READY_NODE);
        loop {
            // Read the version of `ready` before listing the members. A member that enters in
            // between changes the version, so the delete fails.
            let version = match client.get_data(&ready).send().await {
                Ok(ready) => Some(ready.stat.version),
                Err(error) if error.is_no_node() => None,
                Err(error) => return Err(error.into()),
            };
            let Listing {
                members, parent, ..
            } = self.barrier.list().await?;
            let is_last = members.iter().all(|name| name == self.node.name());
            let Some(version) = version else {
                break;
            };
            if !is_last {
                break;
            }
            let mut multi = client.multi();
            let _ = multi.delete(&ready).version(version);
            if members.is_empty() {
                multi.check(self.barrier.path()).version(parent.version);
            } else {
                multi.delete(self.node.path());
            }
            if check_committed(client, multi.commit().await).await? {
                self.node.mark_gone();
                return Ok(());
            }
        }
        if has_left {
            return Ok(());
        }
        match self.node.delete(&self.connection).await {
            // The node was deleted together with `ready` by a multi whose reply was lost.
            Err(AttemptError::NodeGone) => Ok(()),
            left => left,
        }
    }
}
