//! `CyclicBarrier`: members that wait for each other again and again. Here is how they join.
//!
//! Asks the server, and does what [`cyclic_rules`](super::cyclic_rules) says. What a member does then is in
//! [`cyclic_member`](super::cyclic_member).

use std::time::Duration;

use zk_client::protected::random_id;
use zk_client::{Client, CreateMode, IntoPath, Outcome};
use zk_proto::{Stat, ZPath, ZPathBuf};

use super::cyclic_member::CyclicMember;
use super::cyclic_rules::{
    BarrierConfig, JoinDecision, Progress, arrived_member, is_member, member_index,
};
use super::{NO_MEMBERS_MESSAGE, check_committed, should_retry};
use crate::error::{Error, ErrorKind};
use crate::kit::attempt_error::AttemptError;
use crate::kit::children::{child_path, read_children};
use crate::kit::client_views::{with_bounded_retry, with_unlimited_retry};
use crate::kit::connection::ConnectionMonitor;
use crate::kit::node::OwnedNode;
use crate::kit::wait_timeout::WaitTimeout;
use crate::kit::wait_until;
use crate::participant::Participant;

const MEMBERS_NODE: &str = "members";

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
///   beyond the number wait in `multi` for that, as spares.
/// * With [`break_on_loss`](CyclicBarrierBuilder::break_on_loss) the generation is *broken*: everybody's [`wait`](CyclicMember::wait) returns
///   an error of the kind [`BarrierBroken`](ErrorKind::BarrierBroken), whether it waits already or arrives later. So all know that the step has to be done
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
    pub(super) members_path: ZPathBuf,
    pub(super) config: BarrierConfig,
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
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed; [`InvalidArgument`](ErrorKind::InvalidArgument): there are to be none.
    pub fn build(self) -> Result<CyclicBarrier, Error> {
        let invalid = |kind| Error::new(&*self.path, kind);
        let path = ZPathBuf::new(&*self.path);
        let path = path.map_err(|error| invalid(ErrorKind::BadPath(error)))?;
        let members_path = ZPathBuf::new(child_path(path.as_path(), MEMBERS_NODE));
        if self.members == 0 {
            return Err(invalid(ErrorKind::InvalidArgument(NO_MEMBERS_MESSAGE)));
        }
        Ok(CyclicBarrier {
            client: with_unlimited_retry(&self.client),
            members_path: members_path.map_err(|error| invalid(ErrorKind::BadPath(error)))?,
            path,
            config: BarrierConfig {
                members: usize::try_from(self.members).unwrap_or(usize::MAX),
                break_on_loss: self.break_on_loss,
                was_full: false,
            },
        })
    }
}

/// Why something does not go on: what can happen to every recipe, or an answer for the user.
pub(super) enum BarrierError {
    Attempt(AttemptError),
    Rejected(ErrorKind),
}

impl<E: Into<AttemptError>> From<E> for BarrierError {
    fn from(error: E) -> Self {
        Self::Attempt(error.into())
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
    /// * [`BarrierConfigMismatch`](ErrorKind::BarrierConfigMismatch): the members who are there want another number of members, or something else when one is
    ///   lost.
    /// * [`NodeKindConflict`](ErrorKind::NodeKindConflict): the node at the path holds something else.
    /// * [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe: a place that was taken already is given back in the background.
    pub async fn join(&self) -> Result<CyclicMember, Error> {
        loop {
            if let Some(member) = self.join_with(&WaitTimeout::default()).await? {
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
    pub async fn join_timeout(&self, timeout: Duration) -> Result<Option<CyclicMember>, Error> {
        self.join_with(&WaitTimeout::new(timeout)).await
    }

    async fn join_with(&self, deadline: &WaitTimeout) -> Result<Option<CyclicMember>, Error> {
        let joining = async {
            loop {
                match self.try_join(deadline).await {
                    Err(BarrierError::Attempt(
                        AttemptError::SessionEnded | AttemptError::NodeGone,
                    )) => {}
                    Err(BarrierError::Attempt(error))
                        if should_retry(&self.client, &error).await => {}
                    joined => return joined,
                }
            }
        };
        let joined = deadline.run(ConnectionMonitor::new(&self.client), joining);
        joined
            .await
            .unwrap_or(Ok(None))
            .map_err(|e| self.to_error(e))
    }

    pub(super) fn to_error(&self, error: BarrierError) -> Error {
        match error {
            BarrierError::Attempt(error) => Error::from_attempt(self.path(), error),
            BarrierError::Rejected(kind) => Error::new(self.path().as_str(), kind),
        }
    }

    /// Joins in one session.
    async fn try_join(&self, deadline: &WaitTimeout) -> Result<Option<CyclicMember>, BarrierError> {
        let mut connection = ConnectionMonitor::new(&self.client);
        let Some(session) = connection.wait_connected().await.session() else {
            return Err(AttemptError::Closed.into());
        };
        let client = self.client.with_session(session);
        loop {
            let Some((existing, stat, names)) = self.read_members(&client).await? else {
                let create = client
                    .create(&self.members_path, "")
                    .mode(CreateMode::Container);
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
            let progress_version = progress.stat.version;
            let mut progress = require_valid(Progress::parse(&progress.data))?;
            let (index, config, breaks_generation) = match self.config.decide_join(existing, &names)
            {
                JoinDecision::Join {
                    index,
                    config,
                    breaks_generation,
                } => (index, config, breaks_generation),
                JoinDecision::ConfigMismatch(other) => {
                    return Err(BarrierError::Rejected(ErrorKind::BarrierConfigMismatch {
                        members: other.members,
                        break_on_loss: other.break_on_loss,
                    }));
                }
                JoinDecision::Full => {
                    let count = self.config.members;
                    let vacancy =
                        wait_until::children(&client, self.members_path.as_path(), |names| {
                            let members = names.iter().filter(|name| is_member(name));
                            (members.count() < count).then_some(())
                        });
                    tokio::select! {
                        biased;
                        vacancy = vacancy => vacancy?,
                        () = deadline.expired() => return Ok(None),
                    }
                    continue;
                }
            };
            let name = format!("{index}-{}", random_id());
            let node = self.members_path.as_path();
            let node = OwnedNode::planned(&client, child_path(node, &name), session);
            let mut multi = client.multi();
            // The version alone would also match a list that was deleted and created again.
            if stat.num_children == 0 {
                // Only a delete can check that a node has no children.
                multi.delete(&self.members_path).version(stat.version);
                let create = multi.create(&self.members_path, config.to_string());
                create.mode(CreateMode::Container);
            } else {
                if let Some(member) = names.first() {
                    multi.check(child_path(self.members_path.as_path(), member));
                }
                multi
                    .set_data(&self.members_path, config.to_string())
                    .version(stat.version);
            }
            if breaks_generation {
                progress = progress.after_break();
                let _ = multi
                    .set_data(self.path(), progress.to_string())
                    .version(progress_version);
            } else {
                // The server may have deleted both nodes since, and others begun with generation 0.
                let _ = multi.check(self.path()).version(progress_version);
            }
            let _ = multi
                .create(node.path(), client.default_data())
                .mode(CreateMode::Ephemeral);
            let joined = multi.commit().await;
            let outcome = joined.as_ref().err().map(|e| e.error().outcome());
            if !check_committed(&client, joined).await? {
                if outcome == Some(Outcome::NotDone) {
                    node.mark_gone();
                    continue;
                }
                // The answer was lost.
                ConnectionMonitor::new(&client)
                    .sync(&client, node.path())
                    .await?;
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
    pub(super) async fn read_members(
        &self,
        client: &Client,
    ) -> Result<Option<MemberList>, BarrierError> {
        let mut reads = client.multi_read();
        let config_node = reads.get_data(&self.members_path);
        let names = reads.get_children(&self.members_path);
        let results = reads.commit().await?;
        match (results.get(config_node), results.get(names)) {
            (Ok(config_node), Ok(names)) => {
                let existing = require_valid(BarrierConfig::parse(&config_node.data))?;
                let members = names.iter().filter(|name| is_member(name));
                Ok(Some((
                    existing,
                    config_node.stat,
                    members.cloned().collect(),
                )))
            }
            (Err(error), _) | (_, Err(error)) if error.is_no_node() => Ok(None),
            (Err(error), _) | (_, Err(error)) => Err(error.into()),
        }
    }

    /// All members, by their places. The others wait for those who [hold](Participant::is_holder): these have not arrived yet.
    ///
    /// # Errors
    ///
    /// [`NodeKindConflict`](ErrorKind::NodeKindConflict); [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn participants(&self) -> Result<Vec<Participant>, Error> {
        self.read_participants().await.map_err(|e| self.to_error(e))
    }

    async fn read_participants(&self) -> Result<Vec<Participant>, BarrierError> {
        let client = with_bounded_retry(&self.client);
        let mut reads = client.multi_read();
        let (progress, arrivals) = (reads.get_data(self.path()), reads.get_children(self.path()));
        let results = reads.commit().await?;
        let (progress, arrivals) = match (results.get(progress), results.get(arrivals)) {
            (Ok(progress), Ok(arrivals)) => {
                (require_valid(Progress::parse(&progress.data))?, arrivals)
            }
            (Err(error), _) | (_, Err(error)) if error.is_no_node() => return Ok(Vec::new()),
            (Err(error), _) | (_, Err(error)) => return Err(error.into()),
        };
        let mut members = read_children(&client, self.members_path.as_path()).await?;
        members.retain(|name, _| is_member(name));
        let has_arrived = |member: &str| {
            let mut arrivals = arrivals.iter();
            arrivals.any(|name| arrived_member(name, progress.generation) == Some(member))
        };
        let path = |name: &str| {
            let path = child_path(self.members_path.as_path(), name);
            ZPathBuf::new(path).expect("a server named it")
        };
        let last = members.keys().rfind(|name| !has_arrived(name));
        let awaited = last.map_or_else(|| self.members_path.clone(), |last| path(last));
        let mut participants: Vec<_> = members
            .iter()
            .filter_map(|(name, member)| {
                let waits_for = has_arrived(name).then(|| awaited.clone());
                let (index, data) = (member_index(name)?, member.data.clone());
                Some(Participant::new(
                    path(name),
                    index,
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
pub(super) type MemberList = (Option<BarrierConfig>, Stat, Vec<String>);

pub(super) fn require_valid<T>(data: Option<T>) -> Result<T, BarrierError> {
    data.ok_or(BarrierError::Rejected(ErrorKind::NodeKindConflict {
        ephemeral: false,
    }))
}
