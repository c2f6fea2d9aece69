//! A member of a [`CyclicBarrier`]: how it arrives, and how a generation ends.
//!
//! Asks the server, and does what [`cyclic_rules`](super::cyclic_rules) says. All requests of a member are of one session: with that its
//! place is lost.
//!
//! For each generation a member creates its arrival, reads how far the others are, with a watch, and reads that again when it is woken.
//! Whoever sees that there are enough arrivals ends the generation in one transaction, which deletes them.

use std::time::Duration;

use zk_client::{Client, CreateMode, Error as ClientError, OneshotWatch};

use super::check_committed;
use super::cyclic_barrier::{BarrierError, CyclicBarrier, require_valid};
use super::cyclic_rules::{
    BarrierConfig, GenerationOutcome, Progress, arrival_name, arrivals_if_complete, is_member,
    member_index,
};
use crate::error::{Error, ErrorKind};
use crate::kit::attempt_error::AttemptError;
use crate::kit::children::child_path;
use crate::kit::connection::ConnectionMonitor;
use crate::kit::node::OwnedNode;
use crate::kit::wait_timeout::WaitTimeout;

/// A generation that all members have passed. From [`CyclicMember::wait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PassedGeneration {
    /// Its number. It grows by one with each generation, broken ones included, for as long as there are members.
    pub generation: u64,
    /// Whether this member ended it. Exactly one member did: let that one do what is to be done once for each generation.
    pub is_leader: bool,
}

/// A place in a [`CyclicBarrier`]. From [`CyclicBarrier::join`]. Dropped, it is given back in the background.
#[derive(Debug)]
#[must_use = "a member that is dropped leaves at once"]
pub struct CyclicMember {
    barrier: CyclicBarrier,
    /// Works in the session of the node only.
    client: Client,
    connection: ConnectionMonitor,
    node: OwnedNode,
    /// The generation that this member passes next.
    generation: u64,
    /// How many arrivals of this member there were in it.
    attempts: u64,
}

impl CyclicMember {
    /// With a node that is there, of the client's one session.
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

    /// The number of this member's place, from 0 up to the number of members. A replacement has that of the member that was lost.
    pub fn index(&self) -> usize {
        member_index(self.node.name()).expect("it was put into the name")
    }

    /// The generation that this member waits for next.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Waits until all members have arrived, through lost connections.
    ///
    /// # Errors
    ///
    /// * [`BarrierBroken`](ErrorKind::BarrierBroken), with [`break_on_loss`](crate::CyclicBarrierBuilder::break_on_loss): a member was lost before all had arrived.
    ///   This member goes on with the next generation.
    /// * [`Lost`](ErrorKind::Lost): this member's session ended, or somebody deleted its node. The others may have passed the generation, with
    ///   a replacement or without. Join again.
    /// * [`NodeKindConflict`](ErrorKind::NodeKindConflict): somebody else has written to the node at the path.
    /// * [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe: this member counts as absent again as soon as the background has deleted a node. If the others went on before that, the next
    /// call returns the generation that it missed, at once.
    #[doc(alias = "await")]
    pub async fn wait(&mut self) -> Result<PassedGeneration, Error> {
        loop {
            if let Some(passed) = self.wait_with(&WaitTimeout::default()).await? {
                return Ok(passed);
            }
        }
    }

    /// The same for a limited time; `None` if not all have arrived by then: this member counts as absent again. Also `None` if there is no
    /// connection, and then the next call may return the same generation at once.
    ///
    /// # Errors
    ///
    /// As [`wait`](Self::wait).
    ///
    /// # Cancellation
    ///
    /// As [`wait`](Self::wait).
    pub async fn wait_timeout(
        &mut self,
        timeout: Duration,
    ) -> Result<Option<PassedGeneration>, Error> {
        self.wait_with(&WaitTimeout::new(timeout)).await
    }

    async fn wait_with(
        &mut self,
        deadline: &WaitTimeout,
    ) -> Result<Option<PassedGeneration>, Error> {
        let connection = ConnectionMonitor::new(&self.client);
        let result = deadline.run(connection, self.arrive(deadline)).await;
        let Some(end) = result.unwrap_or(Ok(None)).map_err(|failure| {
            let error = self.barrier.to_error(failure);
            error.with_loss_detail(&self.client, self.node.session())
        })?
        else {
            return Ok(None);
        };
        let generation = self.generation;
        (self.generation, self.attempts) = (end.next, 0);
        match end.outcome {
            GenerationOutcome::Passed { is_leader } => Ok(Some(PassedGeneration {
                generation,
                is_leader,
            })),
            GenerationOutcome::Broken => {
                let broken = ErrorKind::BarrierBroken { generation };
                Err(Error::new(self.barrier.path().as_str(), broken))
            }
        }
    }

    async fn arrive(
        &mut self,
        deadline: &WaitTimeout,
    ) -> Result<Option<GenerationEnd>, BarrierError> {
        let arrival = loop {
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
            // Where the answer was lost there may be two: they count as one.
            if check_committed(&self.client, arrived).await? {
                break arrival;
            }
        };
        loop {
            let watched = self.client.get_data(self.barrier.path()).watch().send();
            let (barrier_node, changed) = watched.await?;
            let progress = self.parse_progress(&barrier_node.data)?;
            if progress.generation == self.generation {
                let progress_version = barrier_node.stat.version;
                let (is_broken, loss_watch) =
                    self.check_member_loss(&progress, progress_version).await?;
                // One child more: the list of members.
                let maybe_all_arrived = barrier_node.stat.num_children.cast_unsigned() as usize
                    > self.barrier.config.members;
                let has_ended = is_broken
                    || (maybe_all_arrived && self.try_pass(&progress, progress_version).await?);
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
                        () = deadline.expired() => {
                            arrival.delete(&self.connection).await?;
                            return self.read_generation_end().await;
                        }
                    }
                }
            }
            if let Some(end) = self.read_generation_end().await? {
                // Whoever ended the generation has deleted what he counted. If there was one arrival only, it was this one.
                if self.attempts == 1 && end.outcome != GenerationOutcome::Broken {
                    arrival.mark_gone();
                }
                return Ok(Some(end));
            }
        }
    }

    /// Reads the data of the path. What is behind this member was not written by members: to wait for its generation would be in vain.
    fn parse_progress(&self, data: &[u8]) -> Result<Progress, BarrierError> {
        let progress = Progress::parse(data);
        require_valid(progress.filter(|progress| progress.generation >= self.generation))
    }

    /// What became of this member's generation, if it is over. An error if the place is lost: then this member was not counted.
    async fn read_generation_end(&self) -> Result<Option<GenerationEnd>, BarrierError> {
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
                // Later ones that are broken are told one by one.
                GenerationOutcome::Passed { .. } => self.generation + 1,
                GenerationOutcome::Broken => progress.generation,
            },
        }))
    }

    /// Somebody deleted this member's node.
    fn on_node_deleted(&self) -> BarrierError {
        self.node.mark_gone();
        AttemptError::NodeGone.into()
    }

    /// Where a loss breaks the generation: whether it did, or a watch that tells of one.
    async fn check_member_loss(
        &self,
        progress: &Progress,
        progress_version: i32,
    ) -> Result<(bool, Option<OneshotWatch>), BarrierError> {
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
            return Ok((false, Some(changed)));
        }
        let reset_config = BarrierConfig {
            was_full: false,
            ..config
        };
        let mut multi = client.multi();
        // Without its node, this member could be writing to a barrier that was created since.
        multi.check(self.node.path());
        let _ = multi
            .set_data(&barrier.members_path, reset_config.to_string())
            .version(stat.version);
        let _ = multi
            .set_data(barrier.path(), progress.after_break().to_string())
            .version(progress_version);
        // If not, somebody else was faster.
        check_committed(client, multi.commit().await).await?;
        Ok((true, None))
    }

    /// Ends the generation if all have arrived. False if they have not; then the last one does this.
    async fn try_pass(
        &self,
        progress: &Progress,
        progress_version: i32,
    ) -> Result<bool, BarrierError> {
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
        // If not, somebody else has ended it, or somebody has given up: that is to be seen.
        check_committed(client, multi.commit().await).await?;
        Ok(true)
    }

    /// Gives the place back.
    ///
    /// # Errors
    ///
    /// [`Lost`](ErrorKind::Lost): the session ended before; [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe: it is given back in the background.
    pub async fn leave(self) -> Result<(), Error> {
        let deleted = self.node.delete(&self.connection).await;
        deleted.map_err(|error| self.barrier.to_error(error.into()))
    }
}

/// How a generation ended, and which one is next.
struct GenerationEnd {
    outcome: GenerationOutcome,
    next: u64,
}
