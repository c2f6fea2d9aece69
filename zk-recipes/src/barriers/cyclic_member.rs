//! A member of a [`CyclicBarrier`]: how it arrives, and how a generation ends.
//!
//! Asks the server, and does what [`cyclic_rules`](super::cyclic_rules) says. All requests of a member are of one session: with that its
//! place is lost.
//!
//! For each generation a member creates its arrival, reads how far the others are, with a watch, and reads that again when it is woken.
//! Whoever sees that there are enough arrivals ends the generation in one transaction, which deletes them.

use std::time::Duration;

use zk_client::{Client, CreateMode, Error as ClientError, OneshotWatch};

use super::cyclic_barrier::{CyclicBarrier, Failure, parsed};
use super::cyclic_rules::{Ended, Progress, Terms, all_arrived, arrival, is_member, place};
use super::settled;
use crate::error::{Error, ErrorKind};
use crate::kit::connection::Connection;
use crate::kit::listing::child;
use crate::kit::node::OwnNode;
use crate::kit::patience::Patience;
use crate::kit::setback::Setback;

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
    connection: Connection,
    node: OwnNode,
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
        node: OwnNode,
        generation: u64,
    ) -> Self {
        Self {
            connection: Connection::new(&client),
            barrier,
            client,
            node,
            generation,
            attempts: 0,
        }
    }

    /// The number of this member's place, from 0 up to the number of members. A replacement has that of the member that was lost.
    pub fn place(&self) -> usize {
        place(self.node.name()).expect("it was put into the name")
    }

    /// The generation that this member waits for next.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Waits until all members have arrived, through lost connections.
    ///
    /// # Errors
    ///
    /// * [`Broken`](ErrorKind::Broken), with [`break_on_loss`](crate::CyclicBarrierBuilder::break_on_loss): a member was lost before all had arrived.
    ///   This member goes on with the next generation.
    /// * [`Lost`](ErrorKind::Lost): this member's session ended, or somebody deleted its node. The others may have passed the generation, with
    ///   a replacement or without. Join again.
    /// * [`InTheWay`](ErrorKind::InTheWay): somebody else has written to the node at the path.
    /// * [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe: this member counts as absent again as soon as the background has deleted a node. If the others went on before that, the next
    /// call returns the generation that it missed, at once.
    #[doc(alias = "await")]
    pub async fn wait(&mut self) -> Result<PassedGeneration, Error> {
        loop {
            if let Some(passed) = self.wait_with(&Patience::default()).await? {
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
        limit: Duration,
    ) -> Result<Option<PassedGeneration>, Error> {
        self.wait_with(&Patience::of(limit)).await
    }

    async fn wait_with(&mut self, patience: &Patience) -> Result<Option<PassedGeneration>, Error> {
        let connection = Connection::new(&self.client);
        let ended = patience.limit(connection, self.arrive(patience)).await;
        let Some(end) = ended.unwrap_or(Ok(None)).map_err(|failure| {
            let error = self.barrier.error(failure);
            error.in_session(&self.client, self.node.session())
        })?
        else {
            return Ok(None);
        };
        let generation = self.generation;
        (self.generation, self.attempts) = (end.next, 0);
        match end.how {
            Ended::Passed { is_leader } => Ok(Some(PassedGeneration {
                generation,
                is_leader,
            })),
            Ended::Broken => {
                let broken = ErrorKind::Broken { generation };
                Err(Error::new(self.barrier.path().as_str(), broken))
            }
        }
    }

    async fn arrive(&mut self, patience: &Patience) -> Result<Option<End>, Failure> {
        let arrival = loop {
            let name = arrival(self.node.name(), self.generation, self.attempts);
            self.attempts += 1;
            let path = child(self.barrier.path(), &name);
            let arrival = OwnNode::planned(&self.client, path, self.node.session());
            let mut arrive = self.client.multi();
            arrive.check(self.node.path());
            let _ = arrive
                .create(arrival.path(), self.client.default_data())
                .mode(CreateMode::Ephemeral);
            let arrived = arrive.commit().await;
            if arrived.as_ref().is_err_and(|e| e.error().is_no_node()) {
                arrival.forget();
                return Err(self.gone());
            }
            // Where the answer was lost there may be two: they count as one.
            if settled(&self.client, arrived).await? {
                break arrival;
            }
        };
        loop {
            let watched = self.client.get_data(self.barrier.path()).watch().send();
            let (path, changed) = watched.await?;
            let progress = self.progress(&path.data)?;
            if progress.generation == self.generation {
                let at = path.stat.version;
                let (is_broken, loss) = self.look_for_loss(&progress, at).await?;
                // One child more: the list of members.
                let perhaps_all =
                    path.stat.num_children.cast_unsigned() as usize > self.barrier.terms.members;
                let is_over = is_broken || (perhaps_all && self.pass(&progress, at).await?);
                if !is_over {
                    let lost = async {
                        match loss {
                            Some(loss) => drop(loss.await),
                            None => std::future::pending().await,
                        }
                    };
                    tokio::select! {
                        biased;
                        _ = changed => {}
                        () = lost => {}
                        () = patience.over() => {
                            arrival.delete(&self.connection).await?;
                            return self.end().await;
                        }
                    }
                }
            }
            if let Some(end) = self.end().await? {
                // Whoever ended the generation has deleted what he counted. If there was one arrival only, it was this one.
                if self.attempts == 1 && end.how != Ended::Broken {
                    arrival.forget();
                }
                return Ok(Some(end));
            }
        }
    }

    /// Reads the data of the path. What is behind this member was not written by members: to wait for its generation would be in vain.
    fn progress(&self, data: &[u8]) -> Result<Progress, Failure> {
        let progress = Progress::parse(data);
        parsed(progress.filter(|progress| progress.generation >= self.generation))
    }

    /// What became of this member's generation, if it is over. An error if the place is lost: then this member was not counted.
    async fn end(&self) -> Result<Option<End>, Failure> {
        let mut reads = self.client.multi_read();
        let path = reads.get_data(self.barrier.path());
        let own = reads.get_data(self.node.path());
        let results = reads.commit().await?;
        let (path, own) = (results.get(path), results.get(own));
        if [path.as_ref().err(), own.as_ref().err()]
            .into_iter()
            .flatten()
            .any(ClientError::is_no_node)
        {
            return Err(self.gone());
        }
        own?;
        let progress = self.progress(&path?.data)?;
        let end = progress.end_of(self.generation, self.node.name());
        Ok(end.map(|how| End {
            how,
            next: match how {
                // Later ones that are broken are told one by one.
                Ended::Passed { .. } => self.generation + 1,
                Ended::Broken => progress.generation,
            },
        }))
    }

    /// Somebody deleted this member's node.
    fn gone(&self) -> Failure {
        self.node.forget();
        Setback::NodeGone.into()
    }

    /// Where a loss breaks the generation: whether it did, or a watch that tells of one.
    async fn look_for_loss(
        &self,
        progress: &Progress,
        at: i32,
    ) -> Result<(bool, Option<OneshotWatch>), Failure> {
        let (barrier, client) = (&self.barrier, &self.client);
        if !barrier.terms.break_on_loss {
            return Ok((false, None));
        }
        let watched = client.get_children(&barrier.members).watch().send().await;
        let (members, changed) = watched?;
        let there = members.names.iter().filter(|name| is_member(name));
        if there.count() >= barrier.terms.members {
            return Ok((false, Some(changed)));
        }
        let Some((Some(terms), stat, names)) = barrier.list(client).await? else {
            return Err(self.gone());
        };
        if !terms.are_broken(names.len()) {
            return Ok((false, Some(changed)));
        }
        let noticed = Terms {
            complete: false,
            ..terms
        };
        let mut breaks = client.multi();
        // Without its node, this member could be writing to a barrier that was created since.
        breaks.check(self.node.path());
        let _ = breaks
            .set_data(&barrier.members, noticed.to_string())
            .version(stat.version);
        let _ = breaks
            .set_data(barrier.path(), progress.skip().to_string())
            .version(at);
        // If not, somebody else was faster.
        settled(client, breaks.commit().await).await?;
        Ok((true, None))
    }

    /// Ends the generation if all have arrived. False if they have not; then the last one does this.
    async fn pass(&self, progress: &Progress, at: i32) -> Result<bool, Failure> {
        let (barrier, client) = (&self.barrier, &self.client);
        let mut reads = client.multi_read();
        let members = reads.get_children(&barrier.members);
        let children = reads.get_children(barrier.path());
        let results = reads.commit().await?;
        let (mut members, children) = (results.get(members)?.clone(), results.get(children)?);
        members.retain(|name| is_member(name));
        let count = barrier.terms.members;
        let Some(arrivals) = all_arrived(count, &members, children, self.generation) else {
            return Ok(false);
        };
        let mut pass = client.multi();
        pass.check(self.node.path());
        for member in &members {
            pass.check(child(barrier.members.as_path(), member));
        }
        for arrival in arrivals {
            pass.delete(child(barrier.path(), arrival));
        }
        let next = progress.pass(self.node.name());
        let _ = pass.set_data(barrier.path(), next.to_string()).version(at);
        // If not, somebody else has ended it, or somebody has given up: that is to be seen.
        settled(client, pass.commit().await).await?;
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
        let left = self.node.delete(&self.connection).await;
        left.map_err(|setback| self.barrier.error(setback.into()))
    }
}

/// How a generation ended, and which one is next.
struct End {
    how: Ended,
    next: u64,
}
