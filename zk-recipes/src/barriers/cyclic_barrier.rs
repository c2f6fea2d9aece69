//! `CyclicBarrier`: members that wait for each other again and again. Here is how they join.
//!
//! Asks the server, and does what [`cyclic_rules`](super::cyclic_rules) says. What a member does then is in
//! [`cyclic_member`](super::cyclic_member).

use std::time::Duration;

use zk_client::protected::random_id;
use zk_client::{Client, CreateMode, IntoPath, Outcome};
use zk_proto::{Stat, ZPath, ZPathBuf};

use super::cyclic_member::CyclicMember;
use super::cyclic_rules::{Joining, Progress, Terms, arrived, is_member, place};
use super::{NO_MEMBERS, may_pass, settled};
use crate::error::{Error, ErrorKind};
use crate::kit::connection::Connection;
use crate::kit::listing::{child, read};
use crate::kit::node::OwnNode;
use crate::kit::patience::Patience;
use crate::kit::setback::Setback;
use crate::kit::until;
use crate::kit::views::{asking, patient};
use crate::participant::Participant;

const MEMBERS: &str = "members";

/// Lets a fixed number of members wait for each other, generation after generation, as `std::sync::Barrier` does for threads.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::CyclicBarrier;
///
/// let barrier = CyclicBarrier::new(&client, "/jobs/7", 2)?;
/// let work = async || {
///     let mut member = barrier.join().await?;
///     for step in 0..3 {
///         // Do this step here.
///         let passed = member.wait().await?; // until both have done it
///         assert_eq!(passed.generation, step);
///     }
///     member.leave().await
/// };
/// tokio::try_join!(work(), work())?;
/// # Ok(()) }
/// ```
///
/// # Members that are lost
///
/// A member has its place from [`join`](Self::join) until it leaves, or until its session ends, also while it works. What the others get
/// when it is lost is for you to choose:
///
/// * They wait for a replacement. This is the default: whoever joins next takes the place, and has to arrive in the same generation. Members
///   beyond the number wait in `join` for that, as spares.
/// * With [`break_on_loss`](CyclicBarrierBuilder::break_on_loss) the generation is *broken*: everybody's [`wait`](CyclicMember::wait) returns
///   an error of the kind [`Broken`](ErrorKind::Broken), whether it waits already or arrives later. So all know that the step has to be done
///   again. The next `wait` is for the next generation, which needs a replacement, too.
///
/// A `wait` that is given up (a time-out, a future that is dropped) takes nothing away from the others but this arrival: they go on waiting,
/// and the member can arrive again. If it was counted before it gave up, its next `wait` says so at once. Java's `CyclicBarrier` breaks then;
/// to have that, let the member leave.
///
/// A member that was replaced does not get between the others: its `wait` returns an error of the kind [`Lost`](ErrorKind::Lost), and it can
/// join again.
///
/// All have to agree on the number of members, and on whether a loss breaks a generation; whoever does not cannot join. Curator has no such
/// recipe, and the nodes are our own. They are gone some time after the last member.
#[derive(Clone, Debug)]
#[doc(alias = "Barrier")]
pub struct CyclicBarrier {
    /// Waits for a connection for as long as it takes.
    client: Client,
    path: ZPathBuf,
    /// Below which each member has a node.
    pub(super) members: ZPathBuf,
    pub(super) terms: Terms,
}

/// Describes a [`CyclicBarrier`]. From [`CyclicBarrier::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it builds"]
pub struct CyclicBarrierBuilder {
    client: Client,
    path: String,
    members: u32,
    break_on_loss: bool,
}

impl CyclicBarrierBuilder {
    /// A generation in which a member is lost is broken, instead of waiting for a replacement.
    #[doc(alias = "BrokenBarrierException")]
    pub fn break_on_loss(mut self) -> Self {
        self.break_on_loss = true;
        self
    }

    /// The barrier. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed; [`BadMembers`](ErrorKind::BadMembers): there are to be none.
    pub fn build(self) -> Result<CyclicBarrier, Error> {
        let refused = |kind| Error::new(&*self.path, kind);
        let path = ZPathBuf::new(&*self.path);
        let path = path.map_err(|error| refused(ErrorKind::BadPath(error)))?;
        let members = ZPathBuf::new(child(path.as_path(), MEMBERS));
        if self.members == 0 {
            return Err(refused(ErrorKind::BadMembers(NO_MEMBERS)));
        }
        Ok(CyclicBarrier {
            client: patient(&self.client),
            members: members.map_err(|error| refused(ErrorKind::BadPath(error)))?,
            path,
            terms: Terms {
                members: usize::try_from(self.members).unwrap_or(usize::MAX),
                break_on_loss: self.break_on_loss,
                complete: false,
            },
        })
    }
}

/// Why something does not go on: what can happen to every recipe, or an answer for the user.
pub(super) enum Failure {
    Setback(Setback),
    Refused(ErrorKind),
}

impl<E: Into<Setback>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Setback(error.into())
    }
}

impl CyclicBarrier {
    /// The barrier at this path, for so many members. Nothing is sent.
    ///
    /// # Errors
    ///
    /// As [`build`](CyclicBarrierBuilder::build).
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>, members: u32) -> Result<Self, Error> {
        Self::builder(client, path, members).build()
    }

    /// Starts to describe a barrier at this path, for so many members.
    pub fn builder<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        members: u32,
    ) -> CyclicBarrierBuilder {
        CyclicBarrierBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            members,
            break_on_loss: false,
        }
    }

    /// The path below which the nodes are.
    pub fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// Takes one of the places, and waits for one if all are taken. After a restart that is until the session of the former process ends.
    ///
    /// # Errors
    ///
    /// * [`OtherTerms`](ErrorKind::OtherTerms): the members who are there want another number of members, or something else when one is
    ///   lost.
    /// * [`InTheWay`](ErrorKind::InTheWay): the node at the path holds something else.
    /// * [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe: a place that was taken already is given back in the background.
    pub async fn join(&self) -> Result<CyclicMember, Error> {
        loop {
            if let Some(member) = self.join_with(&Patience::default()).await? {
                return Ok(member);
            }
        }
    }

    /// The same for a limited time; `None` if no place is free by then, or if there is no connection.
    ///
    /// # Errors
    ///
    /// As [`join`](Self::join).
    ///
    /// # Cancellation
    ///
    /// As [`join`](Self::join).
    pub async fn join_timeout(&self, limit: Duration) -> Result<Option<CyclicMember>, Error> {
        self.join_with(&Patience::of(limit)).await
    }

    async fn join_with(&self, patience: &Patience) -> Result<Option<CyclicMember>, Error> {
        let joining = async {
            loop {
                match self.attempt(patience).await {
                    Err(Failure::Setback(Setback::SessionEnded | Setback::NodeGone)) => {}
                    Err(Failure::Setback(setback)) if may_pass(&self.client, &setback).await => {}
                    joined => return joined,
                }
            }
        };
        let joined = patience.limit(Connection::new(&self.client), joining);
        joined.await.unwrap_or(Ok(None)).map_err(|e| self.error(e))
    }

    pub(super) fn error(&self, failure: Failure) -> Error {
        match failure {
            Failure::Setback(setback) => Error::setback(self.path(), setback),
            Failure::Refused(kind) => Error::new(self.path().as_str(), kind),
        }
    }

    /// Joins in one session.
    async fn attempt(&self, patience: &Patience) -> Result<Option<CyclicMember>, Failure> {
        let mut connection = Connection::new(&self.client);
        let Some(session) = connection.usable().await.session() else {
            return Err(Setback::Closed.into());
        };
        let client = self.client.with_session(session);
        loop {
            let Some((found, stat, names)) = self.list(&client).await? else {
                let create = client.create(&self.members, "").mode(CreateMode::Container);
                match create.with_container_parents().idempotent().send().await {
                    Err(error) if !error.is_node_exists() => return Err(error.into()),
                    _ => continue,
                }
            };
            // Read after the list: if nobody has joined since, there was nobody to pass another generation.
            let progress = match client.get_data(self.path()).send().await {
                Ok(node) => node,
                Err(error) if error.is_no_node() => continue,
                Err(error) => return Err(error.into()),
            };
            let at = progress.stat.version;
            let mut progress = parsed(Progress::parse(&progress.data))?;
            let (place, terms, breaks) = match self.terms.join(found, &names) {
                Joining::Take {
                    place,
                    terms,
                    breaks,
                } => (place, terms, breaks),
                Joining::Refused(theirs) => {
                    return Err(Failure::Refused(ErrorKind::OtherTerms {
                        members: theirs.members,
                        break_on_loss: theirs.break_on_loss,
                    }));
                }
                Joining::Full => {
                    let count = self.terms.members;
                    let free = until::children(&client, self.members.as_path(), |names| {
                        let members = names.iter().filter(|name| is_member(name));
                        (members.count() < count).then_some(())
                    });
                    tokio::select! {
                        biased;
                        free = free => free?,
                        () = patience.over() => return Ok(None),
                    }
                    continue;
                }
            };
            let name = format!("{place}-{}", random_id());
            let node = self.members.as_path();
            let node = OwnNode::planned(&client, child(node, &name), session);
            let mut join = client.multi();
            // The version alone would also match a list that was deleted and created again.
            if stat.num_children == 0 {
                // Only a delete can check that a node has no children.
                join.delete(&self.members).version(stat.version);
                let list = join.create(&self.members, terms.to_string());
                list.mode(CreateMode::Container);
            } else {
                if let Some(member) = names.first() {
                    join.check(child(self.members.as_path(), member));
                }
                join.set_data(&self.members, terms.to_string())
                    .version(stat.version);
            }
            if breaks {
                progress = progress.skip();
                let _ = join.set_data(self.path(), progress.to_string()).version(at);
            } else {
                // The server may have deleted both nodes since, and others begun with generation 0.
                let _ = join.check(self.path()).version(at);
            }
            let _ = join
                .create(node.path(), client.default_data())
                .mode(CreateMode::Ephemeral);
            let joined = join.commit().await;
            let refused = joined.as_ref().err().map(|e| e.error().outcome());
            if !settled(&client, joined).await? {
                if refused == Some(Outcome::NotDone) {
                    node.forget();
                    continue;
                }
                // The answer was lost.
                Connection::new(&client).sync(&client, node.path()).await?;
                if client.exists(node.path()).send().await?.is_none() {
                    continue;
                }
            }
            let member = CyclicMember::new(self.clone(), client, node, progress.generation);
            return Ok(Some(member));
        }
    }

    /// The terms, the metadata of their node, and the names of the members, who may have become
    /// fewer since; `None` if there is no list.
    pub(super) async fn list(&self, client: &Client) -> Result<Option<Listed>, Failure> {
        let mut reads = client.multi_read();
        let terms = reads.get_data(&self.members);
        let names = reads.get_children(&self.members);
        let results = reads.commit().await?;
        match (results.get(terms), results.get(names)) {
            (Ok(terms), Ok(names)) => {
                let found = parsed(Terms::parse(&terms.data))?;
                let members = names.iter().filter(|name| is_member(name));
                Ok(Some((found, terms.stat, members.cloned().collect())))
            }
            (Err(error), _) | (_, Err(error)) if error.is_no_node() => Ok(None),
            (Err(error), _) | (_, Err(error)) => Err(error.into()),
        }
    }

    /// All members, by their places. The others wait for those who [hold](Participant::holds): these have not arrived yet.
    ///
    /// # Errors
    ///
    /// [`InTheWay`](ErrorKind::InTheWay); [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn participants(&self) -> Result<Vec<Participant>, Error> {
        self.read_participants().await.map_err(|e| self.error(e))
    }

    async fn read_participants(&self) -> Result<Vec<Participant>, Failure> {
        let client = asking(&self.client);
        let mut reads = client.multi_read();
        let (progress, arrivals) = (reads.get_data(self.path()), reads.get_children(self.path()));
        let results = reads.commit().await?;
        let (progress, arrivals) = match (results.get(progress), results.get(arrivals)) {
            (Ok(progress), Ok(arrivals)) => (parsed(Progress::parse(&progress.data))?, arrivals),
            (Err(error), _) | (_, Err(error)) if error.is_no_node() => return Ok(Vec::new()),
            (Err(error), _) | (_, Err(error)) => return Err(error.into()),
        };
        let mut members = read(&client, self.members.as_path()).await?;
        members.retain(|name, _| is_member(name));
        let has_arrived = |member: &str| {
            let mut arrivals = arrivals.iter();
            arrivals.any(|name| arrived(name, progress.generation) == Some(member))
        };
        let path = |name: &str| {
            let path = child(self.members.as_path(), name);
            ZPathBuf::new(path).expect("a server named it")
        };
        let last = members.keys().rfind(|name| !has_arrived(name));
        let awaited = last.map_or_else(|| self.members.clone(), |last| path(last));
        let mut participants: Vec<_> = members
            .iter()
            .filter_map(|(name, member)| {
                let waits_for = has_arrived(name).then(|| awaited.clone());
                let (place, data) = (place(name)?, member.data.clone());
                Some(Participant::new(
                    path(name),
                    place,
                    waits_for,
                    data,
                    &member.stat,
                ))
            })
            .collect();
        participants.sort_by_key(|participant| participant.position);
        Ok(participants)
    }
}

/// The terms, the metadata of their node, and the names of the members.
pub(super) type Listed = (Option<Terms>, Stat, Vec<String>);

pub(super) fn parsed<T>(data: Option<T>) -> Result<T, Failure> {
    data.ok_or(Failure::Refused(ErrorKind::InTheWay { ephemeral: false }))
}
