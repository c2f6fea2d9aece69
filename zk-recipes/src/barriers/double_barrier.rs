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

use super::{NO_MEMBERS, may_pass, settled};
use crate::error::{Error, ErrorKind};
use crate::kit::connection::{Connection, ConnectionState};
use crate::kit::hold_state::Loss;
use crate::kit::listing::{Children, child, read};
use crate::kit::node::OwnNode;
use crate::kit::patience::Patience;
use crate::kit::setback::Setback;
use crate::kit::until;
use crate::kit::views::{asking, patient};
use crate::participant::Participant;

const READY: &str = "ready";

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
/// The last member to [`leave`](Inside::leave) deletes the persistent node `<path>/ready`. If that member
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
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed; [`BadMembers`](ErrorKind::BadMembers): there are to be none.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>, members: u32) -> Result<Self, Error> {
        let path = path.into_path();
        let checked = ZPathBuf::new(&*path);
        if members == 0 {
            return Err(Error::new(&*path, ErrorKind::BadMembers(NO_MEMBERS)));
        }
        Ok(Self {
            client: patient(client),
            path: checked.map_err(|error| Error::new(&*path, ErrorKind::BadPath(error)))?,
            members: usize::try_from(members).unwrap_or(usize::MAX),
        })
    }

    /// The path below which the members have their nodes.
    pub fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// All who are there, first come first. [`holds`](Participant::holds) is whether it is inside, or about to be; the others wait for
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
        let children = read(&asking(&self.client), self.path()).await;
        let mut children = children.map_err(|error| Error::failed(self.path(), error))?;
        let is_open = somebody_inside(&children).is_some();
        children.retain(|name, _| is_member(name));
        let mut members: Vec<_> = children.into_iter().collect();
        members.sort_by_key(|(_, member)| member.stat.czxid);
        let path = |name: &str| ZPathBuf::new(self.child(name)).expect("a server named it");
        let members = members.into_iter().enumerate();
        let participants = members.map(|(position, (name, member))| {
            let waits_for = (!is_open).then(|| path(READY));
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
    pub async fn enter(&self) -> Result<Inside, Error> {
        loop {
            if let Some(inside) = self.enter_with(&Patience::default()).await? {
                return Ok(inside);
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
    pub async fn enter_timeout(&self, limit: Duration) -> Result<Option<Inside>, Error> {
        self.enter_with(&Patience::of(limit)).await
    }

    async fn enter_with(&self, patience: &Patience) -> Result<Option<Inside>, Error> {
        let entering = async {
            loop {
                match self.attempt(patience).await {
                    // The node is gone, by itself or by somebody: begin again with another one.
                    Err(Setback::SessionEnded | Setback::NodeGone) => {}
                    Err(setback) if may_pass(&self.client, &setback).await => {}
                    entered => return entered,
                }
            }
        };
        let entered = patience.limit(Connection::new(&self.client), entering);
        let entered = entered.await.unwrap_or(Ok(None));
        entered.map_err(|setback| Error::setback(self.path(), setback))
    }

    /// Enters with one node.
    async fn attempt(&self, patience: &Patience) -> Result<Option<Inside>, Setback> {
        let connection = Connection::new(&self.client);
        let watch = self.client.watch(self.child(READY)).send().await?;
        let node = OwnNode::create_unique(&self.client, self.path()).await?;
        let mut announced = Announcement {
            watch,
            missed: false,
        };
        // An announcement from before this member was there is not for it, unless `ready` is there still. Servers before 3.9 do not say
        // when it was.
        let since = node.stat().czxid;
        let mut perhaps = false;
        let mut is_in = announced.has_come(&connection, |event| {
            perhaps |= event.zxid.is_none();
            event.zxid.is_some_and(|zxid| zxid > since)
        })?;
        is_in |= node.stat().version != 0;
        while !is_in {
            let list = self.client.get_children(self.path()).watch().send().await;
            let (names, changed) = match list {
                Ok((children, changed)) => (children.names, changed),
                Err(error) if error.is_no_node() => return Err(Setback::NodeGone),
                Err(error) => return Err(error.into()),
            };
            if announced.has_come(&connection, |_| true)? {
                break;
            }
            if !names.iter().any(|name| name == node.name()) {
                return Err(Setback::NodeGone);
            }
            if names.iter().any(|name| name == READY) {
                if self.joins(&node).await? {
                    break;
                }
                continue;
            }
            if perhaps || (announced.missed && self.is_counted(&node).await?) {
                break;
            }
            announced.missed = false;
            if names.iter().filter(|name| is_member(name)).count() >= self.members {
                if self.announce(&node).await? {
                    break;
                }
                // Where the answer was lost, the own node tells.
                announced.missed = true;
                continue;
            }
            tokio::select! {
                biased;
                come = announced.next(&connection) => is_in = come?,
                _ = changed => {}
                () = patience.over() => {
                    if !node.delete_unwritten(&connection).await? {
                        break;
                    }
                    // Members of Curator let others in without a look at their nodes.
                    if announced.has_come(&connection, |_| true)? {
                        return Err(Setback::NodeGone);
                    }
                    return Ok(None);
                }
            }
        }
        Ok(Some(Inside {
            barrier: self.clone(),
            node,
            connection,
        }))
    }

    fn child(&self, name: &str) -> String {
        child(self.path(), name)
    }

    /// Whether the others were let in together with this member.
    async fn is_counted(&self, node: &OwnNode) -> Result<bool, Setback> {
        match self.client.get_data(node.path()).send().await {
            Ok(node) => Ok(node.stat.version != 0),
            Err(error) if error.is_no_node() => Err(Setback::NodeGone),
            Err(error) => Err(error.into()),
        }
    }

    /// Enters if the `ready` that is there lets this member in. If it lets nobody in, it is deleted. After false look again.
    async fn joins(&self, node: &OwnNode) -> Result<bool, Setback> {
        let children = read(&self.client, self.path()).await?;
        let Some(ready) = children.get(READY) else {
            return Ok(false);
        };
        if node.stat().czxid < ready.stat.mzxid {
            return Ok(true);
        }
        let own = children.get(node.name()).ok_or(Setback::NodeGone)?;
        let Some(inside) = somebody_inside(&children) else {
            tracing::info!(path = %self.path, "members that have all died left `ready` behind: it is deleted");
            let mut delete = self.client.multi();
            // An announcement that replaces `ready` writes to this member's node.
            delete.check(node.path()).version(own.stat.version);
            let _ = delete.delete(self.child(READY)).version(ready.stat.version);
            settled(&self.client, delete.commit().await).await?;
            return Ok(false);
        };
        let mut join = self.client.multi();
        join.check(node.path());
        join.check(self.child(inside));
        join.set_data(self.child(READY), ready.data.clone());
        settled(&self.client, join.commit().await).await
    }

    /// Lets all in; false if they are too few by now, if somebody else did, or if the answer was lost.
    async fn announce(&self, node: &OwnNode) -> Result<bool, Setback> {
        let mut children = read(&self.client, self.path()).await?;
        let is_open = children.contains_key(READY);
        children.retain(|name, _| is_member(name));
        if is_open || children.len() < self.members {
            return Ok(false);
        }
        if !children.contains_key(node.name()) {
            return Err(Setback::NodeGone);
        }
        let mut parent = match self.client.get_data(self.path()).send().await {
            Ok(parent) => Some(parent),
            Err(error) if error.is_no_node() => return Err(Setback::NodeGone),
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
                let written = multi.set_data(self.child(name), member.data.clone());
                let _ = written.version(member.stat.version);
            }
            multi.create(self.child(READY), self.client.default_data());
            let announced = multi.commit().await;
            // An ACL or a schema may forbid writing to the path, which Curator never does.
            let is_denied = announced.as_ref().is_err_and(|failed| {
                let error = failed.error();
                failed.failed() == Some(0) && !error.is_bad_version() && !error.is_no_node()
            });
            if !is_denied || parent.take().is_none() {
                return settled(&self.client, announced).await;
            }
        }
    }
}

/// Whether a child is a member: those of Curator and of kazoo have a UUID for a name, too.
fn is_member(name: &str) -> bool {
    Uuid::try_parse(name).is_ok()
}

/// A member that is inside: it is older than the last write to `ready`.
fn somebody_inside(children: &Children) -> Option<&str> {
    let written = children.get(READY)?.stat.mzxid;
    let mut members = children.iter().filter(|(name, _)| is_member(name));
    let inside = members.find(|(_, member)| member.stat.czxid < written);
    inside.map(|(name, _)| name.as_str())
}

/// Tells of the creation of `ready`, also if it is gone again.
struct Announcement {
    watch: PersistentWatch,
    /// There may have been one that this watch did not tell of.
    missed: bool,
}

impl Announcement {
    /// Whether it has come already, among the events that count.
    fn has_come(
        &mut self,
        connection: &Connection,
        mut counts: impl FnMut(&WatchedEvent) -> bool,
    ) -> Result<bool, Setback> {
        let mut come = false;
        while let Some(event) = self.at_once() {
            let created = self.is_created(event.as_ref(), connection)?;
            come |= created && event.as_ref().is_some_and(&mut counts);
        }
        Ok(come)
    }

    /// An event that has come already, or the end.
    fn at_once(&mut self) -> Option<Option<WatchedEvent>> {
        match pin!(self.watch.next()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(event) => Some(event),
            Poll::Pending => None,
        }
    }

    /// Waits for the next event.
    async fn next(&mut self, connection: &Connection) -> Result<bool, Setback> {
        let event = self.watch.next().await;
        self.is_created(event.as_ref(), connection)
    }

    fn is_created(
        &mut self,
        event: Option<&WatchedEvent>,
        connection: &Connection,
    ) -> Result<bool, Setback> {
        match event.map(|event| event.kind) {
            Some(EventKind::End) | None => Err(match connection.now() {
                ConnectionState::Closed => Setback::Closed,
                _ => Setback::SessionEnded,
            }),
            kind => {
                self.missed |= kind == Some(EventKind::Gap);
                Ok(kind == Some(EventKind::Created))
            }
        }
    }
}

/// A member that has entered a [`DistributedDoubleBarrier`]. Dropped, it leaves in the background, without waiting for the others.
#[derive(Debug)]
#[must_use = "a member that is dropped leaves at once"]
pub struct Inside {
    barrier: DistributedDoubleBarrier,
    node: OwnNode,
    connection: Connection,
}

impl Inside {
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
        self.leave_with(&Patience::default()).await.map(drop)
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
    pub async fn leave_timeout(self, limit: Duration) -> Result<bool, Error> {
        self.leave_with(&Patience::of(limit)).await
    }

    async fn leave_with(&self, patience: &Patience) -> Result<bool, Error> {
        let leaving = self.leave_with_others(patience);
        let left = patience.limit(Connection::new(&self.barrier.client), leaving);
        left.await.unwrap_or(Ok(false)).map_err(|setback| {
            let path = self.barrier.path.clone();
            match setback {
                Setback::SessionEnded => Error::lost(path, Loss::SessionEnded),
                setback => Error::setback(path, setback),
            }
        })
    }

    /// As Curator's members do, so that few are woken in vain: the first by name stays to the end and waits for the last one, the
    /// others leave at once and wait for the first.
    async fn leave_with_others(&self, patience: &Patience) -> Result<bool, Setback> {
        let (client, own) = (&self.barrier.client, self.node.name());
        let (mut inside, _) = self.members().await?;
        if !inside.iter().any(|name| name == own) {
            return Err(self.loss());
        }
        let mut has_left = false;
        loop {
            let others: Vec<_> = inside.iter().filter(|name| *name != own).collect();
            let (Some(first), Some(last)) = (others.first(), others.last()) else {
                break;
            };
            let awaited = if has_left || own > first.as_str() {
                if !has_left {
                    self.node.delete(&self.connection).await?;
                    has_left = true;
                }
                first
            } else {
                last
            };
            let node = ZPathBuf::new(self.barrier.child(awaited)).expect("a server named it");
            tokio::select! {
                biased;
                gone = until::node(client, node.as_path(), |node| node.is_none().then_some(())) => gone?,
                () = patience.over() => {
                    if !has_left {
                        self.node.delete(&self.connection).await?;
                    }
                    return Ok(false);
                }
            }
            // Who comes from now on is not waited for: he may belong to the next use.
            let (now, _) = self.members().await?;
            inside.retain(|name| now.contains(name));
            if !has_left && !now.iter().any(|name| name == own) {
                return Err(self.loss());
            }
        }
        self.close(has_left).await?;
        Ok(true)
    }

    /// Returns the sorted names of the members, and the data version of the barrier's path.
    async fn members(&self) -> Result<(Vec<String>, i32), Setback> {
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

    fn loss(&self) -> Setback {
        self.node.forget();
        match self.connection.now() {
            ConnectionState::Closed => Setback::Closed,
            now if now.session() == Some(self.node.session()) => Setback::NodeGone,
            _ => Setback::SessionEnded,
        }
    }

    /// Leaves, if not before; whoever is the last one inside deletes `ready`, which lets in all who come while it is there.
    async fn close(&self, has_left: bool) -> Result<(), Setback> {
        let client = &self.barrier.client;
        let ready = self.barrier.child(READY);
        loop {
            // First its version, then who is there: whoever enters in between changes the version.
            let version = match client.get_data(&ready).send().await {
                Ok(ready) => Some(ready.stat.version),
                Err(error) if error.is_no_node() => None,
                Err(error) => return Err(error.into()),
            };
            let (members, round) = self.members().await?;
            let is_last = members.iter().all(|name| name == self.node.name());
            let (Some(version), true) = (version, is_last) else {
                break;
            };
            let mut last = client.multi();
            let _ = last.delete(&ready).version(version);
            if members.is_empty() {
                last.check(self.barrier.path()).version(round);
            } else {
                last.delete(self.node.path());
            }
            if settled(client, last.commit().await).await? {
                self.node.forget();
                return Ok(());
            }
        }
        if has_left {
            return Ok(());
        }
        match self.node.delete(&self.connection).await {
            // It went with `ready`, and the answer was lost.
            Err(Setback::NodeGone) => Ok(()),
            left => left,
        }
    }
}
