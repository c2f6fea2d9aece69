//! The [`CyclicBarrier`] type and the protocol for joining a barrier.
//!
//! This module performs the I/O, while the decision logic is in
//! [`rules`](super::rules). Waiting at the barrier is implemented in
//! [`member`](super::member).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::coop;
use zk_client::protected::random_id;
use zk_client::{Client, CreateMode, IntoPath, Outcome};
use zk_proto::{Stat, ZPath, ZPathBuf};

use super::member::CyclicMember;
use super::rules::{
    BarrierConfig, JoinDecision, Progress, arrived_member, is_member, member_index,
};
use crate::barriers::{NO_MEMBERS_MESSAGE, check_committed, read_readable, should_retry};
use crate::error::{BarrierError, Error, ErrorKind};
use crate::operation::Operation;
use crate::queue_rules::order::{QueueRules, Role};
use crate::session::attempt_error::AttemptError;
use crate::session::client_views::with_unlimited_retry;
use crate::session::connection::ConnectionMonitor;
use crate::session::wait_timeout::WaitTimeout;
use crate::wait_queue::contender::Contender;
use crate::wait_queue::participant::Participant;
use crate::wait_queue::queue::{QueueOptions, WaitQueue};
use crate::watch::children::child_path;
use crate::watch::wait_until;
use crate::znode::OwnedNode;

const MEMBERS_NODE: &str = "members";
const JOINERS_NODE: &str = "joiners";
const JOINER_NAME: &str = "joiner-";

/// A reusable barrier for a fixed number of members.
///
/// This is the distributed counterpart of `std::sync::Barrier`. Each round of waiting is called a
/// *generation*.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::barriers::CyclicBarrier;
///
/// let barrier = CyclicBarrier::new(&client, "/jobs/7", 2)?;
/// let work = async || {
///     let mut member = barrier.join().await?;
///     for step in 0..3 {
///         // Do the work for this step, then wait for the other member to finish it.
///         let passed = member.wait().await?;
///         assert_eq!(passed.generation, step);
///     }
///     member.leave().await
/// };
/// tokio::try_join!(work(), work())?;
/// # Ok(()) }
/// ```
///
/// # Member loss
///
/// A member takes a slot when it calls [`join`](Self::join), and keeps the slot until it leaves or
/// its session ends, even when it is not waiting. You can choose what happens when a member is
/// lost:
///
/// * By default, the other members wait for a replacement. The next client to join takes the free
///   slot, and the current generation completes only after that client has arrived too. Any
///   additional clients wait in `join` until a slot is free.
/// * With [`break_on_loss`](CyclicBarrierBuilder::break_on_loss), the generation is *broken*.
///   [`wait`](CyclicMember::wait) returns [`Broken`](crate::error::BarrierError::Broken) to every
///   member, whether it is already waiting or arrives later, so that all members know to repeat the
///   step. Calling `wait` again waits for the next generation, which cannot complete until a
///   replacement has joined.
///
/// If a `wait` times out or is canceled, the member no longer counts as having arrived. The others
/// keep waiting, and the member can arrive again. If the generation completed before the timeout or
/// cancellation took effect, the member's next `wait` returns that generation immediately. This
/// differs from Java's `CyclicBarrier`, which breaks when a wait times out. To get Java's behavior,
/// make the member leave after a timeout.
///
/// A member that has been replaced cannot interfere with the others. Its `wait` returns
/// [`Lost`](ErrorKind::Lost), and it can join again.
///
/// All members must use the same size and `break_on_loss` setting, or `join` fails. They must also
/// be allowed to read each other's nodes. Curator has no
/// equivalent recipe, so the node layout is specific to this crate. The server deletes the nodes
/// some time after the last member leaves.
#[derive(Clone, Debug)]
#[doc(alias = "Barrier")]
pub struct CyclicBarrier {
    /// A client that retries indefinitely while disconnected.
    client: Client,
    /// The client that the barrier was created with. Its retry policy bounds one-shot operations.
    pub(super) user_client: Client,
    path: ZPathBuf,
    /// The clients that are waiting for a slot, or whose first attempt to join conflicted.
    ///
    /// Only the first of them tries to join, so that they neither wake up together nor keep
    /// invalidating each other's reads. Safety does not depend on this queue.
    joiners: Arc<WaitQueue>,
    /// The parent of the member nodes.
    pub(super) members_path: ZPathBuf,
    pub(super) config: BarrierConfig,
}

/// A builder for a [`CyclicBarrier`], returned by [`CyclicBarrier::builder`].
#[derive(Clone, Debug)]
#[must_use = "builders do nothing unless you call `build`"]
pub struct CyclicBarrierBuilder {
    client: Client,
    path: String,
    members: u32,
    break_on_loss: bool,
}

impl CyclicBarrierBuilder {
    /// Breaks the current generation when a member is lost, instead of waiting for a replacement.
    #[doc(alias = "BrokenBarrierException")]
    pub fn break_on_loss(mut self) -> Self {
        self.break_on_loss = true;
        self
    }

    /// Builds the barrier, without contacting the server.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath) if the path is malformed, or
    /// [`InvalidArgument`](ErrorKind::InvalidArgument) if the number of members is zero.
    pub fn build(self) -> Result<CyclicBarrier, Error> {
        let invalid = |kind| Error::new(&*self.path, kind);
        let path = ZPathBuf::new(&*self.path);
        let path = path.map_err(|error| invalid(ErrorKind::BadPath(error)))?;
        let members_path = ZPathBuf::new(child_path(path.as_path(), MEMBERS_NODE));
        if self.members == 0 {
            return Err(invalid(ErrorKind::InvalidArgument(NO_MEMBERS_MESSAGE)));
        }
        let joiners = WaitQueue::new(
            &self.client,
            &child_path(path.as_path(), JOINERS_NODE),
            QueueRules::new(Role::exclusive(JOINER_NAME)),
            QueueOptions::default(),
        )?;
        Ok(CyclicBarrier {
            client: with_unlimited_retry(&self.client),
            user_client: self.client.clone(),
            joiners: Arc::new(joiners),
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

/// An error from a barrier operation.
///
/// `Attempt` wraps the failures that all recipes share. `Rejected` holds a barrier-specific error
/// to return to the caller.
pub(super) enum JoinError {
    Attempt(AttemptError),
    Rejected(ErrorKind),
}

impl<E: Into<AttemptError>> From<E> for JoinError {
    fn from(error: E) -> Self {
        Self::Attempt(error.into())
    }
}

impl CyclicBarrier {
    /// Creates a barrier at `path` for the given number of members, without contacting the server.
    ///
    /// # Errors
    ///
    /// Same as [`build`](CyclicBarrierBuilder::build).
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>, members: u32) -> Result<Self, Error> {
        Self::builder(client, path, members).build()
    }

    /// Returns a builder for a barrier at `path` with the given number of members.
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

    /// Returns the parent path of the barrier's nodes.
    pub fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// Joins the barrier, waiting for a free slot if it is full.
    ///
    /// A restarted process may have to wait until its previous session expires.
    ///
    /// # Errors
    ///
    /// * [`ConfigMismatch`](crate::error::BarrierError::ConfigMismatch) if the current members use
    ///   a different size or `break_on_loss` setting.
    /// * [`NodeKindConflict`](ErrorKind::NodeKindConflict) if the node at the barrier's path
    ///   contains unrelated data.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped after taking a slot, the slot is released in the
    /// background.
    pub async fn join(&self) -> Result<CyclicMember, Error> {
        self.join_with(&WaitTimeout::default()).await
    }

    /// Joins the barrier, waiting at most `timeout` for a free slot.
    ///
    /// # Errors
    ///
    /// [`TimedOut`](ErrorKind::TimedOut) if the barrier is still full when the timeout expires, or
    /// an [unreachable](Error::is_unreachable) error if no server responds by then. See
    /// [`join`](Self::join) for the other errors.
    ///
    /// # Cancellation
    ///
    /// Cancel safe, like [`join`](Self::join).
    pub async fn join_timeout(&self, timeout: Duration) -> Result<CyclicMember, Error> {
        self.join_with(&WaitTimeout::new(timeout)).await
    }

    async fn join_with(&self, deadline: &WaitTimeout) -> Result<CyclicMember, Error> {
        coop::consume_budget().await;
        let joining = async {
            loop {
                // Boxed to keep this large future off the caller's stack.
                match Box::pin(self.try_join(deadline)).await {
                    Err(JoinError::Attempt(
                        AttemptError::SessionEnded | AttemptError::NodeGone,
                    )) => {}
                    Err(JoinError::Attempt(error)) if should_retry(&self.client, &error).await => {}
                    joined => return joined.map_err(|error| self.to_error(error)),
                }
            }
        };
        deadline
            .wait(&self.client, self.path.as_str(), joining)
            .await
    }

    pub(super) fn to_error(&self, error: JoinError) -> Error {
        match error {
            JoinError::Attempt(error) => Error::from_attempt(self.path(), error),
            JoinError::Rejected(kind) => Error::new(self.path().as_str(), kind),
        }
    }

    /// Attempts to join the barrier using the current session. Fails if that session ends.
    async fn try_join(&self, deadline: &WaitTimeout) -> Result<Option<CyclicMember>, JoinError> {
        let mut connection = ConnectionMonitor::new(&self.client);
        let Some(session) = connection.wait_connected().await.session() else {
            return Err(AttemptError::Closed.into());
        };
        let client = self.client.with_session(session);
        let mut joiner = None;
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
            // Read the generation after reading the member list. The generation cannot complete
            // after this point unless another member joins first.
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
                    return Err(JoinError::Rejected(ErrorKind::Barrier(
                        BarrierError::ConfigMismatch {
                            members: other.members,
                            break_on_loss: other.break_on_loss,
                        },
                    )));
                }
                JoinDecision::Full if deadline.is_expired() => return Ok(None),
                JoinDecision::Full if joiner.is_none() => {
                    joiner = Some(self.wait_turn(deadline).await?);
                    continue;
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
            // Checking the version is not enough, because the `members` node may have been deleted
            // and recreated with the same version.
            if stat.num_children == 0 {
                // A multi cannot check directly that a node has no children. Delete and recreate
                // the node instead, which fails if it has any.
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
            }
            // Members watch for losses only while the barrier is full, so wake them when it fills.
            if breaks_generation || (config.break_on_loss && config.was_full) {
                let _ = multi
                    .set_data(self.path(), progress.to_string())
                    .version(progress_version);
            } else {
                // Since the read, the server may have deleted the barrier's empty container nodes,
                // and new members may have started again at generation 0.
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
                    if joiner.is_none() {
                        joiner = Some(self.wait_turn(deadline).await?);
                    }
                    continue;
                }
                // The reply was lost, so check whether the member node was created.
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

    /// Queues behind the other clients that are trying to join, until they are done or `deadline`
    /// expires. The caller tries again in both cases, because a slot may be free.
    async fn wait_turn(&self, deadline: &WaitTimeout) -> Result<Contender, AttemptError> {
        let mut joiner = Contender::enqueue(&self.joiners).await?;
        joiner.wait_turn(deadline).await?;
        Ok(joiner)
    }

    /// Reads the barrier's config and member list. Returns `None` if the `members` node does not
    /// exist.
    ///
    /// The node's version does not change when a member leaves, so a version check cannot prove
    /// that the list is up to date.
    pub(super) async fn read_members(
        &self,
        client: &Client,
    ) -> Result<Option<MemberList>, JoinError> {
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

    /// Returns the current members, ordered by slot index.
    ///
    /// [`Participant::is_holder`] is `true` for members that have not arrived yet and are therefore
    /// holding up the others. Members whose nodes are unreadable are omitted.
    ///
    /// # Errors
    ///
    /// * [`NodeKindConflict`](ErrorKind::NodeKindConflict) if the node at the barrier's path
    ///   contains unrelated data.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn participants(&self) -> Operation<'_, Vec<Participant>> {
        Operation::read(&self.user_client, self.path.as_str(), async {
            self.read_participants().await.map_err(|e| self.to_error(e))
        })
    }

    async fn read_participants(&self) -> Result<Vec<Participant>, JoinError> {
        let client = &self.client;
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
        let names = self.read_members(client).await?;
        let names = names.map(|(_, _, names)| names).unwrap_or_default();
        let members = read_readable(client, self.members_path.as_path(), &names).await?;
        let arrived: BTreeSet<_> = arrivals
            .iter()
            .filter_map(|name| arrived_member(name, progress.generation))
            .collect();
        let has_arrived = |member: &str| arrived.contains(member);
        let path = |name: &str| {
            let path = child_path(self.members_path.as_path(), name);
            ZPathBuf::new(path).expect("child names returned by the server are valid")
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

/// The contents of the `members` node: the stored config, the node's `Stat`, and the member names.
pub(super) type MemberList = (Option<BarrierConfig>, Stat, Vec<String>);

pub(super) fn require_valid<T>(data: Option<T>) -> Result<T, JoinError> {
    data.ok_or(JoinError::Rejected(ErrorKind::NodeKindConflict {
        ephemeral: false,
    }))
}
