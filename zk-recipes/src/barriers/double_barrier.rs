//! A barrier that members enter together and leave together.
//!
//! Each member has an ephemeral node `<path>/<uuid>`. The first member to see enough of these nodes
//! opens the round by creating `<path>/ready`, which admits all members. This module follows
//! Curator's protocol and remains compatible with Curator clients, but differs in these ways:
//!
//! * Children whose names are not UUIDs are ignored.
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

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use uuid::Uuid;
use zk_client::{Client, EventKind, IntoPath, PersistentWatch, WatchedEvent, ZPath, ZPathBuf};

use super::{NO_MEMBERS_MESSAGE, check_committed, should_retry};
use crate::error::{Error, ErrorKind};
use crate::inspect::participant::Participant;
use crate::kit::cache::children::{ChildMap, child_path, read_children};
use crate::kit::cache::wait_until;
use crate::kit::hold::state::LossReason;
use crate::kit::node::OwnedNode;
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::client_views::{with_bounded_retry, with_unlimited_retry};
use crate::kit::session::connection::{ConnectionMonitor, ConnectionState};
use crate::kit::session::wait_timeout::WaitTimeout;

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
/// progress, and the path can be reused once all members have left. Each call to
/// [`enter`](Self::enter) counts as a separate member, even within one process. Children whose
/// names are not UUIDs are ignored. Clones refer to the same barrier.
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
///
/// For work with multiple steps, prefer [`CyclicBarrier`](crate::CyclicBarrier). It needs fewer
/// requests per step and tracks membership between steps.
#[derive(Clone, Debug)]
#[doc(alias = "DoubleBarrier")]
pub struct DistributedDoubleBarrier {
    /// A client that retries indefinitely while disconnected.
    client: Client,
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
        let parsed = ZPathBuf::new(&*path);
        if members == 0 {
            return Err(Error::new(
                &*path,
                ErrorKind::InvalidArgument(NO_MEMBERS_MESSAGE),
            ));
        }
        Ok(Self {
            client: with_unlimited_retry(client),
            path: parsed.map_err(|error| Error::new(&*path, ErrorKind::BadPath(error)))?,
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
    /// to enter it. The others are waiting for the `ready` node.
    ///
    /// # Errors
    ///
    /// Same as [`enter`](Self::enter).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn participants(&self) -> Result<Vec<Participant>, Error> {
        let children = read_children(&with_bounded_retry(&self.client), self.path()).await;
        let mut children = children.map_err(|error| Error::from_client(self.path(), error))?;
        let is_open = find_entered_member(&children).is_some();
        children.retain(|name, _| is_member(name));
        let mut members: Vec<_> = children.into_iter().collect();
        members.sort_by_key(|(_, member)| member.stat.czxid);
        let path = |name: &str| {
            ZPathBuf::new(self.child_path(name))
                .expect("child names returned by the server are valid")
        };
        let members = members.into_iter().enumerate();
        let participants = members.map(|(position, (name, member))| {
            let waits_for = (!is_open).then(|| path(READY_NODE));
            Participant::new(path(&name), position, waits_for, member.data, &member.stat)
        });
        Ok(participants.collect())
    }

    /// Enters the barrier, waiting until all members have arrived.
    ///
    /// If the session expires, this creates a new member node and keeps waiting.
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed) if the client is closed, or [`Request`](ErrorKind::Request) if
    /// a request fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future removes this member from the barrier. If the barrier has
    /// just opened, the other members continue without this member.
    pub async fn enter(&self) -> Result<DoubleBarrierGuard, Error> {
        loop {
            if let Some(guard) = self.enter_with(&WaitTimeout::default()).await? {
                return Ok(guard);
            }
        }
    }

    /// Enters the barrier, waiting at most `timeout` for all members to arrive.
    ///
    /// If the timeout expires while some members have not arrived or the client is disconnected,
    /// this member is removed from the barrier and `None` is returned.
    ///
    /// # Errors
    ///
    /// Same as [`enter`](Self::enter).
    ///
    /// # Cancellation
    ///
    /// Cancel safe, like [`enter`](Self::enter).
    pub async fn enter_timeout(
        &self,
        timeout: Duration,
    ) -> Result<Option<DoubleBarrierGuard>, Error> {
        self.enter_with(&WaitTimeout::new(timeout)).await
    }

    async fn enter_with(
        &self,
        deadline: &WaitTimeout,
    ) -> Result<Option<DoubleBarrierGuard>, Error> {
        let entering = async {
            loop {
                match self.try_enter(deadline).await {
                    // The member node expired or was deleted. Retry with a new one.
                    Err(AttemptError::SessionEnded | AttemptError::NodeGone) => {}
                    Err(error) if should_retry(&self.client, &error).await => {}
                    entered => return entered,
                }
            }
        };
        let entered = deadline.run(ConnectionMonitor::new(&self.client), entering);
        let entered = entered.await.unwrap_or(Ok(None));
        entered.map_err(|error| Error::from_attempt(self.path(), error))
    }

    /// Creates a member node and makes one attempt to enter the barrier. Fails if the node is
    /// deleted or its session ends.
    async fn try_enter(
        &self,
        deadline: &WaitTimeout,
    ) -> Result<Option<DoubleBarrierGuard>, AttemptError> {
        let connection = ConnectionMonitor::new(&self.client);
        let watch = self
            .client
            .watch(self.child_path(READY_NODE))
            .send()
            .await?;
        let node = OwnedNode::create_unique(&self.client, self.path()).await?;
        let mut ready_watch = ReadyWatch {
            watch,
            may_have_missed: false,
        };
        // If `ready` was created before this member's node, the member may enter only if `ready`
        // still exists. Servers before 3.9 send no zxid in watch events, so it may be unknown which
        // node was created first.
        let czxid = node.stat().czxid;
        let mut maybe_ready = false;
        let mut has_entered = ready_watch.poll_created(&connection, |event| {
            maybe_ready |= event.zxid.is_none();
            event.zxid.is_some_and(|zxid| zxid > czxid)
        })?;
        has_entered |= node.stat().version != 0;
        while !has_entered {
            let list = self.client.get_children(self.path()).watch().send().await;
            let (names, changed) = match list {
                Ok((children, changed)) => (children.names, changed),
                Err(error) if error.is_no_node() => return Err(AttemptError::NodeGone),
                Err(error) => return Err(error.into()),
            };
            if ready_watch.poll_created(&connection, |_| true)? {
                break;
            }
            if !names.iter().any(|name| name == node.name()) {
                return Err(AttemptError::NodeGone);
            }
            if names.iter().any(|name| name == READY_NODE) {
                if self.try_enter_open_round(&node).await? {
                    break;
                }
                continue;
            }
            if maybe_ready || (ready_watch.may_have_missed && self.is_counted(&node).await?) {
                break;
            }
            ready_watch.may_have_missed = false;
            if names.iter().filter(|name| is_member(name)).count() >= self.members {
                if self.try_open_round(&node).await? {
                    break;
                }
                // If the reply was lost, the member node's version shows whether the round opened.
                ready_watch.may_have_missed = true;
                continue;
            }
            tokio::select! {
                biased;
                was_created = ready_watch.next(&connection) => has_entered = was_created?,
                _ = changed => {}
                () = deadline.expired() => {
                    if !node.delete_if_unmodified(&connection).await? {
                        break;
                    }
                    // Curator opens a round without writing to the member nodes, so the delete may
                    // have succeeded even though this member was counted.
                    if ready_watch.poll_created(&connection, |_| true)? {
                        return Err(AttemptError::NodeGone);
                    }
                    return Ok(None);
                }
            }
        }
        Ok(Some(DoubleBarrierGuard {
            barrier: self.clone(),
            node,
            connection,
        }))
    }

    fn child_path(&self, name: &str) -> String {
        child_path(self.path(), name)
    }

    /// Returns `true` if this member was admitted when the barrier opened, that is, if its node has
    /// a nonzero version.
    async fn is_counted(&self, node: &OwnedNode) -> Result<bool, AttemptError> {
        match self.client.get_data(node.path()).send().await {
            Ok(node) => Ok(node.stat.version != 0),
            Err(error) if error.is_no_node() => Err(AttemptError::NodeGone),
            Err(error) => Err(error.into()),
        }
    }

    /// Attempts to enter the barrier when the `ready` node already exists. If `ready` is stale,
    /// deletes it instead.
    ///
    /// If this returns `false`, the caller must list the children again.
    async fn try_enter_open_round(&self, node: &OwnedNode) -> Result<bool, AttemptError> {
        let children = read_children(&self.client, self.path()).await?;
        let Some(ready) = children.get(READY_NODE) else {
            return Ok(false);
        };
        if node.stat().czxid < ready.stat.mzxid {
            return Ok(true);
        }
        let own_node = children.get(node.name()).ok_or(AttemptError::NodeGone)?;
        let Some(entered_member) = find_entered_member(&children) else {
            tracing::info!(
                path = %self.path,
                "deleting stale `ready` node left behind by failed double barrier members"
            );
            let mut multi = self.client.multi();
            // Opening a new round changes the version of this member's node, so this check prevents
            // deleting the new round's `ready` node.
            multi.check(node.path()).version(own_node.stat.version);
            let _ = multi
                .delete(self.child_path(READY_NODE))
                .version(ready.stat.version);
            check_committed(&self.client, multi.commit().await).await?;
            return Ok(false);
        };
        let mut multi = self.client.multi();
        multi.check(node.path());
        multi.check(self.child_path(entered_member));
        multi.set_data(self.child_path(READY_NODE), ready.data.clone());
        check_committed(&self.client, multi.commit().await).await
    }

    /// Attempts to open the barrier by creating the `ready` node.
    ///
    /// Returns `false` if too few members remain, another member opened the barrier first, or the
    /// reply was lost.
    async fn try_open_round(&self, node: &OwnedNode) -> Result<bool, AttemptError> {
        let mut children = read_children(&self.client, self.path()).await?;
        let is_open = children.contains_key(READY_NODE);
        children.retain(|name, _| is_member(name));
        if is_open || children.len() < self.members {
            return Ok(false);
        }
        if !children.contains_key(node.name()) {
            return Err(AttemptError::NodeGone);
        }
        let mut parent = match self.client.get_data(self.path()).send().await {
            Ok(parent) => Some(parent),
            Err(error) if error.is_no_node() => return Err(AttemptError::NodeGone),
            Err(error) => return Err(error.into()),
        };
        loop {
            let mut multi = self.client.multi();
            if let Some(parent) = &parent {
                let data = parent.data.clone();
                multi
                    .set_data(self.path(), data)
                    .version(parent.stat.version);
            }
            for (name, member) in &children {
                let write = multi.set_data(self.child_path(name), member.data.clone());
                let _ = write.version(member.stat.version);
            }
            multi.create(self.child_path(READY_NODE), self.client.default_data());
            let committed = multi.commit().await;
            // Curator never writes to the parent node, so an existing ACL or schema may forbid this
            // write. If it is rejected, retry without it.
            let is_denied = committed.as_ref().is_err_and(|failed| {
                let error = failed.error();
                failed.failed_index() == Some(0) && !error.is_bad_version() && !error.is_no_node()
            });
            if !is_denied || parent.take().is_none() {
                return check_committed(&self.client, committed).await;
            }
        }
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
fn find_entered_member(children: &ChildMap) -> Option<&str> {
    let ready_mzxid = children.get(READY_NODE)?.stat.mzxid;
    let mut members = children.iter().filter(|(name, _)| is_member(name));
    let entered_member = members.find(|(_, member)| member.stat.czxid < ready_mzxid);
    entered_member.map(|(name, _)| name.as_str())
}

/// A persistent watch that detects the creation of `ready`, even if the node has since been
/// deleted.
struct ReadyWatch {
    watch: PersistentWatch,
    /// Whether the watch may have missed the creation of the `ready` node.
    may_have_missed: bool,
}

impl ReadyWatch {
    /// Drains the buffered events. Returns `true` if there was a creation event for `ready` that
    /// matches `is_relevant`.
    fn poll_created(
        &mut self,
        connection: &ConnectionMonitor,
        mut is_relevant: impl FnMut(&WatchedEvent) -> bool,
    ) -> Result<bool, AttemptError> {
        let mut was_created = false;
        while let Some(event) = self.try_next() {
            let created = self.is_created(event.as_ref(), connection)?;
            was_created |= created && event.as_ref().is_some_and(&mut is_relevant);
        }
        Ok(was_created)
    }

    /// Returns the next event without waiting. Returns `None` if no event is buffered, or
    /// `Some(None)` if the watch has ended.
    fn try_next(&mut self) -> Option<Option<WatchedEvent>> {
        match pin!(self.watch.next()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(event) => Some(event),
            Poll::Pending => None,
        }
    }

    /// Waits for the next event, and returns `true` if it reports the creation of `ready`.
    async fn next(&mut self, connection: &ConnectionMonitor) -> Result<bool, AttemptError> {
        let event = self.watch.next().await;
        self.is_created(event.as_ref(), connection)
    }

    fn is_created(
        &mut self,
        event: Option<&WatchedEvent>,
        connection: &ConnectionMonitor,
    ) -> Result<bool, AttemptError> {
        match event.map(|event| event.kind) {
            Some(EventKind::Closed) | None => Err(match connection.state() {
                ConnectionState::Closed => AttemptError::Closed,
                _ => AttemptError::SessionEnded,
            }),
            kind => {
                self.may_have_missed |= kind == Some(EventKind::Gap);
                Ok(kind == Some(EventKind::Created))
            }
        }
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
    /// A crashed member stops blocking the others when its session expires.
    ///
    /// # Errors
    ///
    /// * [`Lost`](ErrorKind::Lost) if the session ended or this member's node was deleted before
    ///   the member could leave. In that case, the other members did not wait for this member.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, this member still leaves in the background, but the
    /// other members may not have left yet.
    pub async fn leave(self) -> Result<(), Error> {
        self.leave_with(&WaitTimeout::default()).await.map(drop)
    }

    /// Leaves the barrier, waiting at most `timeout` for the other members to leave.
    ///
    /// Returns `false` if the timeout expires while other members remain or the client is
    /// disconnected. This member leaves either way.
    ///
    /// # Errors
    ///
    /// Same as [`leave`](Self::leave).
    ///
    /// # Cancellation
    ///
    /// Cancel safe, like [`leave`](Self::leave).
    pub async fn leave_timeout(self, timeout: Duration) -> Result<bool, Error> {
        self.leave_with(&WaitTimeout::new(timeout)).await
    }

    async fn leave_with(&self, deadline: &WaitTimeout) -> Result<bool, Error> {
        let leaving = self.leave_with_others(deadline);
        let left = deadline.run(ConnectionMonitor::new(&self.barrier.client), leaving);
        left.await.unwrap_or(Ok(false)).map_err(|error| {
            let path = self.barrier.path.clone();
            match error {
                AttemptError::SessionEnded => Error::lost(path, LossReason::SessionEnded),
                error => Error::from_attempt(path, error),
            }
        })
    }

    /// Leaves the barrier using Curator's protocol, which avoids the herd effect.
    ///
    /// Members are ordered by node name. The first member watches the last member's node, and
    /// leaves after all the others. Every other member deletes its node immediately and watches the
    /// first member's node.
    async fn leave_with_others(&self, deadline: &WaitTimeout) -> Result<bool, AttemptError> {
        let (client, own_name) = (&self.barrier.client, self.node.name());
        let (mut remaining, _) = self.list_members().await?;
        if !remaining.iter().any(|name| name == own_name) {
            return Err(self.loss_error());
        }
        let mut has_left = false;
        loop {
            let others: Vec<_> = remaining.iter().filter(|name| *name != own_name).collect();
            let (Some(first), Some(last)) = (others.first(), others.last()) else {
                break;
            };
            let awaited = if has_left || own_name > first.as_str() {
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
                deleted = wait_until::node(client, node.as_path(), |node| node.is_none().then_some(())) => deleted?,
                () = deadline.expired() => {
                    if !has_left {
                        self.node.delete(&self.connection).await?;
                    }
                    return Ok(false);
                }
            }
            // Do not wait for members that arrived later, because they may belong to the next
            // round.
            let (current, _) = self.list_members().await?;
            remaining.retain(|name| current.contains(name));
            if !has_left && !current.iter().any(|name| name == own_name) {
                return Err(self.loss_error());
            }
        }
        self.finish_leave(has_left).await?;
        Ok(true)
    }

    /// Returns the sorted member names and the data version of the barrier's node.
    async fn list_members(&self) -> Result<(Vec<String>, i32), AttemptError> {
        let client = &self.barrier.client;
        let (mut names, round) = match client.get_children(self.barrier.path()).send().await {
            Ok(children) => (children.names, children.stat.version),
            Err(error) if error.is_no_node() => (Vec::new(), 0),
            Err(error) => return Err(error.into()),
        };
        names.retain(|name| is_member(name));
        names.sort_unstable();
        Ok((names, round))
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
            let (members, round) = self.list_members().await?;
            let is_last = members.iter().all(|name| name == self.node.name());
            let (Some(version), true) = (version, is_last) else {
                break;
            };
            let mut multi = client.multi();
            let _ = multi.delete(&ready).version(version);
            if members.is_empty() {
                multi.check(self.barrier.path()).version(round);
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
