//! `DistributedDoubleBarrier`: members begin together and end together.
//!
//! Each member has an ephemeral node `<path>/<uuid>`. Whoever sees enough of them creates `<path>/ready`, which lets all in. The rules
//! are Curator's, with differences that its members do not notice:
//!
//! * Children that are no members, because they have other names, neither count nor are waited for.
//! * `ready` is created in one transaction that writes to the nodes of all who are counted. So nobody enters with too few; a member that
//!   missed the announcement learns it from the version of its own node; and one that gives up deletes its node only if it has the first
//!   version, and so knows whether the others count on it.
//! * A member enters as soon as `ready` was created, whatever it sees when it looks: the others may have left by then.
//! * A member that comes while others are inside writes to `ready`. So whoever is older than the last write to `ready` is inside. A
//!   `ready` without such a member was left behind by members that have all died. It lets nobody in, and is deleted.
//! * `ready` is deleted together with the node of the last one inside, and only if nobody has come since he looked.
//! * Every round reuses the name `ready`, so each delete of it is fenced: by the member's own node,
//!   or, after the member has left, by the version of `<path>`, which every announcement
//!   increments.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use uuid::Uuid;
use zk_client::{Client, EventKind, IntoPath, PersistentWatch, WatchedEvent, ZPath, ZPathBuf};

use super::{NO_MEMBERS_MESSAGE, check_committed, should_retry};
use crate::error::{Error, ErrorKind};
use crate::kit::attempt_error::AttemptError;
use crate::kit::children::{ChildMap, child_path, read_children};
use crate::kit::client_views::{with_bounded_retry, with_unlimited_retry};
use crate::kit::connection::{ConnectionMonitor, ConnectionState};
use crate::kit::hold_state::LossReason;
use crate::kit::node::OwnedNode;
use crate::kit::wait_timeout::WaitTimeout;
use crate::kit::wait_until;
use crate::participant::Participant;

const READY_NODE: &str = "ready";

/// Lets members begin when all of them are there, and end when all of them have done their work. It uses the same nodes as Curator's
/// `DistributedDoubleBarrier`.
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
///     let inside = barrier.enter().await?; // waits for the other one
///     println!("both are here");
///     inside.leave().await // waits until the other one leaves, too
/// };
/// tokio::try_join!(work(), work())?;
/// # Ok(()) }
/// ```
///
/// All must agree on the number of members. Members beyond that number enter, too, while others are inside. When all have left, the
/// path can be used again. Each [`enter`](Self::enter) is a member of its own, also within one process. Children that are not named by a
/// UUID, as members are, do not count. A clone is the same instance.
///
/// The last member to [`leave`](DoubleBarrierGuard::leave) deletes the persistent node `<path>/ready`. If that member
/// crashes, times out or is dropped instead, the node remains, as in Curator. The next member deletes
/// it and is not admitted by it.
///
/// A slow member never deletes the `ready` of a later round that a member of this crate has opened.
/// For that, opening a round rewrites the data of `<path>` unchanged. If Curator opens the round,
/// or `<path>` is not writable, a delete that is already in flight can still remove its `ready`.
///
/// For work in steps take a [`CyclicBarrier`](crate::CyclicBarrier): it needs fewer requests for each, and knows its members.
#[derive(Clone, Debug)]
#[doc(alias = "DoubleBarrier")]
pub struct DistributedDoubleBarrier {
    /// Waits for a connection for as long as it takes.
    client: Client,
    path: ZPathBuf,
    members: usize,
}

impl DistributedDoubleBarrier {
    /// The barrier at this path, for so many members. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed; [`InvalidArgument`](ErrorKind::InvalidArgument): there are to be none.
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

    /// The path below which the members have their nodes.
    pub fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// All who are there, first come first. [`is_holder`](Participant::is_holder) is whether it is inside, or about to be; the others wait for
    /// `ready`.
    ///
    /// # Errors
    ///
    /// As [`enter`](Self::enter).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn participants(&self) -> Result<Vec<Participant>, Error> {
        let children = read_children(&with_bounded_retry(&self.client), self.path()).await;
        let mut children = children.map_err(|error| Error::from_client(self.path(), error))?;
        let is_open = find_entered_member(&children).is_some();
        children.retain(|name, _| is_member(name));
        let mut members: Vec<_> = children.into_iter().collect();
        members.sort_by_key(|(_, member)| member.stat.czxid);
        let path = |name: &str| ZPathBuf::new(self.child_path(name)).expect("a server named it");
        let members = members.into_iter().enumerate();
        let participants = members.map(|(position, (name, member))| {
            let waits_for = (!is_open).then(|| path(READY_NODE));
            Participant::new(path(&name), position, waits_for, member.data, &member.stat)
        });
        Ok(participants.collect())
    }

    /// Waits until all members are there. After a lost session this waits on with a new node.
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe: this member does not count any more. If the others were let in just before, they do not wait for it.
    pub async fn enter(&self) -> Result<DoubleBarrierGuard, Error> {
        loop {
            if let Some(guard) = self.enter_with(&WaitTimeout::default()).await? {
                return Ok(guard);
            }
        }
    }

    /// The same for a limited time; `None` if not all are there by then, or if there is no connection. Then this member does not count
    /// any more.
    ///
    /// # Errors
    ///
    /// As [`enter`](Self::enter).
    ///
    /// # Cancellation
    ///
    /// As [`enter`](Self::enter).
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
                    // The node is gone, by itself or by somebody: begin again with another one.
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

    /// Enters with one node.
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
        // An announcement from before this member was there is not for it, unless `ready` is there still. Servers before 3.9 do not say
        // when it was.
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
                // Where the answer was lost, the own node tells.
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
                    // Members of Curator let others in without a look at their nodes.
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

    /// Whether the others were let in together with this member.
    async fn is_counted(&self, node: &OwnedNode) -> Result<bool, AttemptError> {
        match self.client.get_data(node.path()).send().await {
            Ok(node) => Ok(node.stat.version != 0),
            Err(error) if error.is_no_node() => Err(AttemptError::NodeGone),
            Err(error) => Err(error.into()),
        }
    }

    /// Enters if the `ready` that is there lets this member in. If it lets nobody in, it is deleted. After false look again.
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
            tracing::info!(path = %self.path, "members that have all died left `ready` behind: it is deleted");
            let mut multi = self.client.multi();
            // An announcement that replaces `ready` writes to this member's node.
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

    /// Lets all in; false if they are too few by now, if somebody else did, or if the answer was lost.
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
            // An ACL or a schema may forbid writing to the path, which Curator never does.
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

/// Whether a child is a member: those of Curator and of kazoo have a UUID for a name, too.
fn is_member(name: &str) -> bool {
    Uuid::try_parse(name).is_ok()
}

/// A member that is inside: it is older than the last write to `ready`.
fn find_entered_member(children: &ChildMap) -> Option<&str> {
    let ready_mzxid = children.get(READY_NODE)?.stat.mzxid;
    let mut members = children.iter().filter(|(name, _)| is_member(name));
    let entered_member = members.find(|(_, member)| member.stat.czxid < ready_mzxid);
    entered_member.map(|(name, _)| name.as_str())
}

/// Tells of the creation of `ready`, also if it is gone again.
struct ReadyWatch {
    watch: PersistentWatch,
    /// There may have been one that this watch did not tell of.
    may_have_missed: bool,
}

impl ReadyWatch {
    /// Whether it has come already, among the events that count.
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

    /// An event that has come already, or the end.
    fn try_next(&mut self) -> Option<Option<WatchedEvent>> {
        match pin!(self.watch.next()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(event) => Some(event),
            Poll::Pending => None,
        }
    }

    /// Waits for the next event.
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

/// A member that has entered a [`DistributedDoubleBarrier`]. Dropped, it leaves in the background, without waiting for the others.
#[derive(Debug)]
#[must_use = "a member that is dropped leaves at once"]
pub struct DoubleBarrierGuard {
    barrier: DistributedDoubleBarrier,
    node: OwnedNode,
    connection: ConnectionMonitor,
}

impl DoubleBarrierGuard {
    /// Leaves, and waits until all others who are inside now have left, too. Members that have died do not keep anybody.
    ///
    /// # Errors
    ///
    /// * [`Lost`](ErrorKind::Lost): the session ended, or somebody deleted this member's node, before it left. The others did not
    ///   wait for it.
    /// * [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe: it has left, or leaves in the background. Whether the others have is not known then.
    pub async fn leave(self) -> Result<(), Error> {
        self.leave_with(&WaitTimeout::default()).await.map(drop)
    }

    /// The same for a limited time; false if others are still inside then, or if there is no connection. This member has left all the
    /// same.
    ///
    /// # Errors
    ///
    /// As [`leave`](Self::leave).
    ///
    /// # Cancellation
    ///
    /// As [`leave`](Self::leave).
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

    /// As Curator's members do, so that few are woken in vain: the first by name stays to the end and waits for the last one, the
    /// others leave at once and wait for the first.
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
            let node = ZPathBuf::new(self.barrier.child_path(awaited)).expect("a server named it");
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
            // Who comes from now on is not waited for: he may belong to the next use.
            let (current, _) = self.list_members().await?;
            remaining.retain(|name| current.contains(name));
            if !has_left && !current.iter().any(|name| name == own_name) {
                return Err(self.loss_error());
            }
        }
        self.finish_leave(has_left).await?;
        Ok(true)
    }

    /// Returns the sorted names of the members, and the data version of the barrier's path.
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

    /// Leaves, if not before; whoever is the last one inside deletes `ready`, which lets in all who come while it is there.
    async fn finish_leave(&self, has_left: bool) -> Result<(), AttemptError> {
        let client = &self.barrier.client;
        let ready = self.barrier.child_path(READY_NODE);
        loop {
            // First its version, then who is there: whoever enters in between changes the version.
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
            // It went with `ready`, and the answer was lost.
            Err(AttemptError::NodeGone) => Ok(()),
            left => left,
        }
    }
}
