//! [`CyclicMember`] and the protocol for waiting at a [`CyclicBarrier`].
//!
//! This module performs the I/O, while the decision logic is in
//! [`rules`](super::rules). A member sends all its requests in one session, and loses
//! its slot when that session ends.
//!
//! In each generation, a member creates an arrival node and then watches the barrier's node, which
//! stores the current generation. The last member to arrive advances the generation and deletes
//! the arrival nodes in a single multi. If it fails to, another member [takes over](takeover_time).

use std::time::Duration;

use tokio::task::coop;
use tokio::time::sleep_until;
use zk_client::{Client, CreateMode, Error as ClientError, MultiResults, OneshotWatch, Outcome};

use super::barrier::{CyclicBarrier, JoinError, require_valid};
use super::rules::{
    BarrierConfig, GenerationOutcome, Progress, arrival_name, arrivals_if_complete, is_member,
    member_index,
};
use crate::barriers::{check_committed, takeover_time};
use crate::error::{BarrierError, Error, ErrorKind};
use crate::operation::Operation;
use crate::session::attempt_error::AttemptError;
use crate::session::connection::ConnectionMonitor;
use crate::session::wait_timeout::WaitTimeout;
use crate::watch::children::child_path;
use crate::znode::OwnedNode;

/// The result of a successful [`CyclicMember::wait`], returned once all members have reached the
/// barrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct PassedGeneration {
    /// The generation number.
    ///
    /// The number increases by one each time a generation completes or is broken. It may restart
    /// from zero after all members have left.
    pub generation: u64,
    /// Whether this member is the leader for this generation. The leader is the member that marked
    /// the generation as complete.
    ///
    /// Each generation has exactly one leader, so use this flag for work that must be done only
    /// once per generation.
    pub is_leader: bool,
}

/// A member of a [`CyclicBarrier`], returned by [`CyclicBarrier::join`].
///
/// Dropping it releases the member's slot in the background.
#[derive(Debug)]
#[must_use = "dropping the member removes it from the barrier immediately"]
pub struct CyclicMember {
    barrier: CyclicBarrier,
    /// A client bound to the session that owns `node`.
    client: Client,
    connection: ConnectionMonitor,
    node: OwnedNode,
    /// The generation that the next call to `wait` will wait for.
    generation: u64,
    /// The number of times this member has tried to create an arrival node in the current
    /// generation.
    attempts: u64,
}

impl CyclicMember {
    /// Creates a member. `node` must exist and belong to the session that `client` is bound to.
    pub(super) fn new(
        barrier: CyclicBarrier,
        client: Client,
        node: OwnedNode,
        generation: u64,
    ) -> Self {
        Self {
            connection: ConnectionMonitor::new(&client),
            barrier,
            client,
            node,
            generation,
            attempts: 0,
        }
    }

    /// Returns this member's slot index, in the range `0..n` for a barrier with `n` members.
    ///
    /// When a lost member is replaced, the new member gets the same index.
    pub fn index(&self) -> usize {
        member_index(self.node.name()).expect("member node names start with the slot index")
    }

    /// Returns the generation that the next call to [`wait`](Self::wait) will wait for.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Waits until all members have arrived at the barrier.
    ///
    /// The wait continues across connection loss.
    ///
    /// # Errors
    ///
    /// * [`Broken`](crate::error::BarrierError::Broken) if
    ///   [`break_on_loss`](crate::barriers::CyclicBarrierBuilder::break_on_loss) is set and a
    ///   member was lost before all members arrived. This member advances to the next generation.
    /// * [`Lost`](ErrorKind::Lost) if this member's session ended or its node was deleted. The
    ///   other members may have completed the generation, either before the loss or with a
    ///   replacement member. Join again to continue.
    /// * [`NodeKindConflict`](ErrorKind::NodeKindConflict) if the barrier's node was overwritten
    ///   with unrelated data.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, this member's arrival node is deleted in the
    /// background. If the generation completes before the node is deleted, the next call returns
    /// that generation immediately. In a `select!` loop, [pin the future](crate#cancellation)
    /// outside the loop.
    #[doc(alias = "await")]
    pub async fn wait(&mut self) -> Result<PassedGeneration, Error> {
        self.wait_with(&WaitTimeout::default()).await
    }

    /// Waits up to `timeout` for all members to arrive at the barrier.
    ///
    /// # Errors
    ///
    /// * [`TimedOut`](ErrorKind::TimedOut) if some members have not arrived when the timeout
    ///   expires. This member then no longer counts as having arrived.
    /// * An [unreachable](Error::is_unreachable) error if no server responds by then. The
    ///   generation may still complete, in which case the next call returns it immediately.
    ///
    /// See [`wait`](Self::wait) for the other errors.
    ///
    /// # Cancellation
    ///
    /// Cancel safe, like [`wait`](Self::wait).
    pub async fn wait_timeout(&mut self, timeout: Duration) -> Result<PassedGeneration, Error> {
        self.wait_with(&WaitTimeout::new(timeout)).await
    }

    async fn wait_with(&mut self, deadline: &WaitTimeout) -> Result<PassedGeneration, Error> {
        coop::consume_budget().await;
        let (client, path) = (self.client.clone(), self.barrier.path().to_owned());
        let arriving = async {
            self.arrive(deadline).await.map_err(|failure| {
                let error = self.barrier.to_error(failure);
                error.with_loss_detail(&self.client, self.node.session())
            })
        };
        let end = deadline.wait(&client, path.as_str(), arriving).await;
        let end = end.map_err(|error| match error.kind() {
            // The arrival counts until its node has been deleted in the background.
            ErrorKind::Request(_) => error.with_outcome(Outcome::Unknown),
            _ => error,
        })?;
        let generation = self.generation;
        (self.generation, self.attempts) = (end.next, 0);
        match end.outcome {
            GenerationOutcome::Passed { is_leader } => Ok(PassedGeneration {
                generation,
                is_leader,
            }),
            GenerationOutcome::Broken => {
                let broken = ErrorKind::Barrier(BarrierError::Broken { generation });
                Err(Error::new(self.barrier.path().as_str(), broken))
            }
        }
    }

    async fn arrive(&mut self, deadline: &WaitTimeout) -> Result<Option<GenerationEnd>, JoinError> {
        let (arrival, arrival_zxid) = loop {
            let name = arrival_name(self.node.name(), self.generation, self.attempts);
            self.attempts += 1;
            let path = child_path(self.barrier.path(), &name);
            let arrival = OwnedNode::planned(&self.client, path, self.node.session());
            let mut multi = self.client.multi();
            multi.check(self.node.path());
            let _ = multi
                .create(arrival.path(), self.client.default_data())
                .mode(CreateMode::Ephemeral);
            let arrived = multi.commit().await;
            if arrived.as_ref().is_err_and(|e| e.error().is_no_node()) {
                arrival.mark_gone();
                return Err(self.on_node_deleted());
            }
            // Retrying after a lost reply can create a duplicate arrival node, but each member is
            // counted only once.
            let zxid = arrived.as_ref().ok().map(MultiResults::zxid);
            if check_committed(&self.client, arrived).await? {
                break (arrival, zxid);
            }
        };
        let takeover = takeover_time(self.barrier.config.members);
        let mut has_taken_over = false;
        loop {
            let watched = self.client.get_data(self.barrier.path()).watch().send();
            let (barrier_node, changed) = watched.await?;
            let progress = self.parse_progress(&barrier_node.data)?;
            if progress.generation == self.generation {
                let progress_version = barrier_node.stat.version;
                let (is_broken, loss_watch) =
                    self.check_member_loss(&progress, progress_version).await?;
                // Use `>` rather than `>=`, because the child count includes the `members` node.
                let maybe_all_arrived = barrier_node.stat.num_children.cast_unsigned() as usize
                    > self.barrier.config.members;
                let is_last_arrival = Some(barrier_node.stat.pzxid) == arrival_zxid;
                let is_responsible = is_last_arrival || has_taken_over;
                let is_deferring = maybe_all_arrived && !is_responsible;
                let has_ended = is_broken
                    || (maybe_all_arrived
                        && is_responsible
                        && self.try_pass(&progress, progress_version).await?);
                if !has_ended {
                    let member_lost = async {
                        match loss_watch {
                            Some(loss_watch) => drop(loss_watch.await),
                            None => std::future::pending().await,
                        }
                    };
                    tokio::select! {
                        biased;
                        _ = changed => {}
                        () = member_lost => {}
                        () = sleep_until(takeover), if is_deferring => has_taken_over = true,
                        () = deadline.expired(), if is_deferring => has_taken_over = true,
                        () = deadline.expired() => {
                            arrival.delete(&self.connection).await?;
                            return self.read_generation_end().await;
                        }
                    }
                }
            }
            if let Some(end) = self.read_generation_end().await? {
                // The member that completed the generation deleted the arrival nodes it counted. If
                // this member created only one arrival node, that node is already gone.
                if self.attempts == 1 && end.outcome != GenerationOutcome::Broken {
                    arrival.mark_gone();
                }
                return Ok(Some(end));
            }
        }
    }

    /// Parses the barrier node's data. Fails if the stored generation is older than the one that
    /// this member is waiting for.
    ///
    /// Members never decrease the generation, so an older value is invalid. Accepting it would make
    /// this member wait forever.
    fn parse_progress(&self, data: &[u8]) -> Result<Progress, JoinError> {
        let progress = Progress::parse(data);
        require_valid(progress.filter(|progress| progress.generation >= self.generation))
    }

    /// Reads the outcome of the generation that this member is waiting for. Returns `None` if that
    /// generation is still in progress.
    ///
    /// Fails if this member has lost its slot, because the generation may then have completed
    /// without it.
    async fn read_generation_end(&self) -> Result<Option<GenerationEnd>, JoinError> {
        let mut reads = self.client.multi_read();
        let barrier_node = reads.get_data(self.barrier.path());
        let member_node = reads.get_data(self.node.path());
        let results = reads.commit().await?;
        let (barrier_node, member_node) = (results.get(barrier_node), results.get(member_node));
        if [barrier_node.as_ref().err(), member_node.as_ref().err()]
            .into_iter()
            .flatten()
            .any(ClientError::is_no_node)
        {
            return Err(self.on_node_deleted());
        }
        member_node?;
        let progress = self.parse_progress(&barrier_node?.data)?;
        let end = progress.outcome_of(self.generation, self.node.name());
        Ok(end.map(|outcome| GenerationEnd {
            outcome,
            next: match outcome {
                // Advance by only one generation. If a later generation has already been broken,
                // the next wait must still report it.
                GenerationOutcome::Passed { .. } => self.generation + 1,
                GenerationOutcome::Broken => progress.generation,
            },
        }))
    }

    /// Records that this member's node was deleted externally, and returns the error to report.
    fn on_node_deleted(&self) -> JoinError {
        self.node.mark_gone();
        AttemptError::NodeGone.into()
    }

    /// Breaks the generation if `break_on_loss` is set and a member has been lost.
    ///
    /// Returns `true` if a loss was detected. Otherwise, returns `false`, along with a watch on the
    /// member list if a loss would break the generation.
    async fn check_member_loss(
        &self,
        progress: &Progress,
        progress_version: i32,
    ) -> Result<(bool, Option<OneshotWatch>), JoinError> {
        let (barrier, client) = (&self.barrier, &self.client);
        if !barrier.config.break_on_loss {
            return Ok((false, None));
        }
        let watched = client
            .get_children(&barrier.members_path)
            .watch()
            .send()
            .await;
        let (members, changed) = watched?;
        let present = members.names.iter().filter(|name| is_member(name));
        if present.count() >= barrier.config.members {
            return Ok((false, Some(changed)));
        }
        let Some((Some(config), stat, names)) = barrier.read_members(client).await? else {
            return Err(self.on_node_deleted());
        };
        if !config.is_broken(names.len()) {
            // While the barrier is filling up, the watch would wake all members on every join. The
            // join that fills the barrier writes to the barrier's node instead.
            return Ok((false, config.was_full.then_some(changed)));
        }
        let reset_config = BarrierConfig {
            was_full: false,
            ..config
        };
        let mut multi = client.multi();
        // If this member's node is gone, the barrier may have been recreated and must not be
        // modified.
        multi.check(self.node.path());
        let _ = multi
            .set_data(&barrier.members_path, reset_config.to_string())
            .version(stat.version);
        let _ = multi
            .set_data(barrier.path(), progress.after_break().to_string())
            .version(progress_version);
        // A conflict means that another member updated the barrier first.
        check_committed(client, multi.commit().await).await?;
        Ok((true, None))
    }

    /// Attempts to complete the generation.
    ///
    /// Returns `false` if some members have not arrived yet. The last member to arrive will then
    /// complete the generation.
    async fn try_pass(
        &self,
        progress: &Progress,
        progress_version: i32,
    ) -> Result<bool, JoinError> {
        let (barrier, client) = (&self.barrier, &self.client);
        let mut reads = client.multi_read();
        let members = reads.get_children(&barrier.members_path);
        let children = reads.get_children(barrier.path());
        let results = reads.commit().await?;
        let (mut members, children) = (results.get(members)?.clone(), results.get(children)?);
        members.retain(|name| is_member(name));
        let count = barrier.config.members;
        let Some(arrivals) = arrivals_if_complete(count, &members, children, self.generation)
        else {
            return Ok(false);
        };
        let mut multi = client.multi();
        multi.check(self.node.path());
        for member in &members {
            multi.check(child_path(barrier.members_path.as_path(), member));
        }
        for arrival in arrivals {
            multi.delete(child_path(barrier.path(), arrival));
        }
        let next = progress.after_pass(self.node.name());
        let _ = multi
            .set_data(barrier.path(), next.to_string())
            .version(progress_version);
        // A conflict means that another member completed the generation or stopped waiting. The
        // caller rereads the barrier's state to find out what happened.
        check_committed(client, multi.commit().await).await?;
        Ok(true)
    }

    /// Leaves the barrier and frees this member's slot. Succeeds if the slot was already lost.
    ///
    /// This is a [shutdown operation](Operation#shutdown), so its wait is bounded by default.
    ///
    /// # Errors
    ///
    /// [`Request`](ErrorKind::Request) if the server rejects the delete or does not confirm it in
    /// time. In the second case, the slot is released in the background.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the slot is released in the background.
    pub fn leave(self) -> Operation<'static, ()> {
        let (client, path) = (
            self.barrier.user_client.clone(),
            self.barrier.path().to_string(),
        );
        Operation::shutdown(&client, path, async move {
            match self.node.delete(&self.connection).await {
                Err(AttemptError::Request(error)) => {
                    Err(Error::from_write(self.barrier.path(), error))
                }
                // The other errors mean that the node or its session is already gone.
                _ => Ok(()),
            }
        })
    }
}

/// The outcome of a generation, and the number of the next generation to wait for.
struct GenerationEnd {
    outcome: GenerationOutcome,
    next: u64,
}
