//! What a leader does: it begins an epoch, gives all learners the same history, and then one transaction after the other.
//!
//! The rules are in `docs/reference/quorum-protocol.md`, by their names. Here are the stages of an epoch, from its number to the last transaction;
//! each thing that a leader does for its learners meanwhile has a file.

mod debts;
mod epoch;
mod learner;
mod outbox;
mod requests;
mod synchronise;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use zk_proto::quorum::{QuorumMessage, ServerId};
use zk_proto::{OpCode, Zxid};

use super::{Ask, Core, Followers, Link, Output, Over, Role};
use crate::disk::Write;
use crate::history::Txn;
use debts::Debt;
use learner::{At, Learner};
use outbox::Sync;
use requests::Waiting;

/// How often to ask whether learners are there, if `tickTime` does not want it more often.
const PING: Duration = Duration::from_millis(300);

#[derive(Debug)]
pub(super) struct Leader {
    stage: Stage,
    epoch: u32,
    /// The epoch and the last transaction that this leader was elected with.
    elected_with: (u32, Zxid),
    learners: BTreeMap<Link, Learner>,
    debts: BTreeMap<ServerId, Debt>,
    /// When to give up, before the epoch has begun.
    deadline: Duration,
    next_ping: Duration,
    /// Requests and syncs that have no place in the history yet.
    waiting: VecDeque<Waiting>,
    /// Those of own clients that have one.
    syncs: VecDeque<Sync>,
    /// The last round of pings, the last one that a quorum has answered, and the one that the last sync waits for.
    round: u64,
    confirmed: u64,
    wanted: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Learns which epochs were accepted.
    Gathering,
    /// Writes the one that it proposes.
    Accepting,
    /// Waits for a quorum to accept it.
    Proposing,
    /// Writes that it begins.
    Beginning,
    /// Waits for a quorum to have the history.
    Synchronising,
    Broadcasting,
}

impl Leader {
    pub(super) fn new(core: &Core, now: Duration) -> Self {
        let written = core.disk.written();
        Self {
            stage: Stage::Gathering,
            epoch: 0,
            elected_with: (written.current_epoch, written.last),
            learners: BTreeMap::new(),
            debts: BTreeMap::new(),
            deadline: now.saturating_add(core.ticks(core.limits.init)),
            next_ping: now,
            waiting: VecDeque::new(),
            syncs: VecDeque::new(),
            round: 0,
            confirmed: 0,
            wanted: 0,
        }
    }

    pub(super) fn role(&self) -> Role {
        match self.stage {
            Stage::Broadcasting => Role::Leading(self.epoch),
            _ => Role::Looking,
        }
    }

    pub(super) fn wakes(&self) -> Duration {
        match self.stage {
            Stage::Broadcasting => self.next_ping,
            _ => self.deadline,
        }
    }

    pub(super) fn close(self, core: &mut Core) {
        for link in self.learners.into_keys() {
            core.close(link);
        }
    }

    pub(super) fn linked(&mut self, now: Duration, link: Link) {
        self.learners.insert(link, Learner::new(now));
    }

    pub(super) fn is_linked(&self, link: Link) -> bool {
        self.learners.contains_key(&link)
    }

    pub(super) fn learner_is_ours(&self, link: Link) -> bool {
        self.learners
            .get(&link)
            .is_some_and(|learner| learner.is_ours)
    }

    pub(super) fn unlinked(&mut self, core: &mut Core, link: Link) -> Result<(), Over> {
        if self.learners.remove(&link).is_some() {
            self.forget(core, link);
        }
        self.can_begin(core)
    }

    fn refuse(&mut self, core: &mut Core, link: Link) {
        if self.learners.remove(&link).is_some() {
            core.close(link);
            self.forget(core, link);
        }
    }

    pub(super) fn followers(&self, core: &Core) -> Followers {
        let live = self
            .learners
            .values()
            .filter(|learner| learner.at == At::Live);
        let (voters, observers): (Vec<_>, Vec<_>) =
            live.partition(|learner| core.is_voter(learner.id));
        let lag = |learner: &&Learner| core.history.after(learner.acked).len() as u64;
        Followers {
            learners: self.learners.len(),
            voters: voters.len(),
            observers: observers.len(),
            lag: voters.iter().map(lag).max().unwrap_or_default(),
            votes: core.ensemble.voters().count(),
        }
    }

    /// Whether this member and the learners for which that holds are enough. P5: those without a vote are in no quorum.
    fn has_quorum(&self, core: &Core, holds: impl Fn(&Learner) -> bool) -> bool {
        core.ensemble
            .is_quorum(|id| id == core.me || self.speaks(id, &holds))
    }

    /// Whether that holds for a connection of this learner.
    fn speaks(&self, id: ServerId, holds: impl Fn(&Learner) -> bool) -> bool {
        let mut learners = self.learners.values();
        learners.any(|learner| learner.id == Some(id) && holds(learner))
    }

    pub(super) fn receive(
        &mut self,
        core: &mut Core,
        now: Duration,
        link: Link,
        message: QuorumMessage,
    ) -> Result<(), Over> {
        let Some(learner) = self.learners.get_mut(&link) else {
            return Ok(());
        };
        learner.heard = now;
        match (message, learner.at) {
            (
                QuorumMessage::FollowerInfo(accepted, info)
                | QuorumMessage::ObserverInfo(accepted, info),
                At::New,
            ) => return self.greeted(core, link, accepted.epoch(), &info),
            (QuorumMessage::AckEpoch(last, epoch), At::Known) if self.stage >= Stage::Proposing => {
                return self.accepted(core, link, last, epoch);
            }
            // H14
            (QuorumMessage::Ack(zxid), At::Synchronising) if zxid == Zxid::new(self.epoch, 0) => {
                learner.at = At::Ready;
                learner.acked = learner.acked.max(learner.outbox.told());
                // H8
                if learner.has_image
                    && let Some(id) = learner.id
                    && self.debts.get(&id) == Some(&Debt::Image)
                {
                    self.debts.remove(&id);
                }
                self.bring_up(core, now, link);
            }
            (QuorumMessage::Ack(zxid), at) if at >= At::Synchronising => {
                // B3: logs have no gaps, so that the last one speaks for all. Nobody has what was not proposed.
                learner.acked = learner.acked.max(zxid.min(core.history.last()));
                learner.progress = now;
            }
            (QuorumMessage::Request(request), At::Live) => {
                let ask = match request.op {
                    OpCode::SYNC => Ask::Sync(0),
                    _ => Ask::Request(request),
                };
                self.ask(core, link, ask);
            }
            (QuorumMessage::Revalidate(session), At::Live) => {
                self.ask(core, link, Ask::Revalidate(session));
            }
            (QuorumMessage::Pong(_, touched), At::Live) => {
                learner.answered(self.round);
                if !touched.is_empty() {
                    core.outputs.push_back(Output::Touched(touched));
                }
            }
            (QuorumMessage::Pong(..) | QuorumMessage::Other(_), _) => {}
            _ => self.refuse(core, link),
        }
        Ok(())
    }

    fn links_at(&self, wanted: impl Fn(At) -> bool) -> Vec<Link> {
        let links = self.learners.iter();
        let links = links.filter(|(_, learner)| wanted(learner.at));
        links.map(|(link, _)| *link).collect()
    }

    /// Does what the disk and the learners have made possible.
    pub(super) fn go_on(&mut self, core: &mut Core, now: Duration) {
        loop {
            let written = core.disk.written();
            match self.stage {
                Stage::Gathering if self.has_quorum(core, |learner| learner.at >= At::Known) => {
                    // P1
                    let accepted = self.learners.values().map(|learner| learner.accepted);
                    let accepted = accepted.chain([written.accepted_epoch]).max();
                    self.epoch = accepted.unwrap_or_default().saturating_add(1);
                    core.write(Write::AcceptedEpoch(self.epoch));
                    self.stage = Stage::Accepting;
                }
                Stage::Accepting if written.accepted_epoch == self.epoch => {
                    self.stage = Stage::Proposing;
                    for link in self.links_at(|at| at == At::Known) {
                        self.propose_epoch(core, link);
                    }
                }
                // P2
                Stage::Proposing if self.has_quorum(core, |learner| learner.counts) => {
                    core.write(Write::CurrentEpoch(self.epoch));
                    core.end_blank();
                    self.stage = Stage::Beginning;
                }
                Stage::Beginning if written.current_epoch == self.epoch => {
                    self.stage = Stage::Synchronising;
                    self.synchronise_all(core);
                }
                Stage::Synchronising
                    if self.has_quorum(core, |learner| learner.at >= At::Ready) =>
                {
                    // H1
                    core.deliver(core.history.last());
                    self.stage = Stage::Broadcasting;
                    self.next_ping = now;
                    core.outputs.push_back(Output::Role(self.role()));
                    for link in self.links_at(|at| at == At::Ready) {
                        self.bring_up(core, now, link);
                    }
                }
                Stage::Broadcasting => {
                    self.commit(core);
                    self.synchronise_all(core);
                    self.answer(core);
                    return;
                }
                _ => return,
            }
        }
    }

    /// B3: the last transaction that a quorum has, or one that is committed already.
    fn agreed(&self, core: &Core) -> Zxid {
        let own = core.disk.written().last;
        let acked = self.learners.values().map(|learner| learner.acked);
        let newer = acked.chain([own]).filter(|last| *last > core.applied);
        let has_quorum = |last: &Zxid| {
            core.ensemble.is_quorum(|id| {
                let is_written = id == core.me && own >= *last;
                is_written || self.speaks(id, |learner| learner.acked >= *last)
            })
        };
        newer.filter(has_quorum).max().unwrap_or(core.applied)
    }

    fn commit(&mut self, core: &mut Core) {
        let agreed = self.agreed(core);
        let committed = core.history.after(core.applied);
        let mut last = core.applied;
        for Txn { zxid, bytes } in committed.take_while(|txn| txn.zxid <= agreed) {
            last = *zxid;
            for learner in self.learners.values_mut() {
                // B4
                let told = if core.is_voter(learner.id) {
                    QuorumMessage::Commit(*zxid)
                } else {
                    QuorumMessage::Inform(*zxid, bytes.clone())
                };
                if learner.at >= At::Synchronising {
                    learner.outbox.committed(*zxid, told);
                }
            }
        }
        core.deliver(last);
    }

    /// The number of the next transaction; `None` if the epoch has no more.
    pub(super) fn next_zxid(&self, core: &Core) -> Option<Zxid> {
        if self.stage != Stage::Broadcasting {
            return None;
        }
        let last = core.history.last().max(Zxid::new(self.epoch, 0));
        // B1
        let next = last.counter() + 1;
        (next <= core.last_counter).then(|| Zxid::new(self.epoch, next))
    }

    pub(super) fn propose(&mut self, core: &mut Core, txn: Txn) {
        // B2
        for (link, learner) in &self.learners {
            if learner.at >= At::Synchronising && core.is_voter(learner.id) {
                let Txn { zxid, bytes } = txn.clone();
                core.send(*link, QuorumMessage::Proposal(zxid, bytes));
            }
        }
        let bytes = txn.bytes.clone();
        core.append(txn)
            .expect("the next number follows the last one");
        self.prepared(core, &bytes);
    }

    pub(super) fn tick(&mut self, core: &mut Core, now: Duration) -> Result<(), Over> {
        if self.stage < Stage::Broadcasting {
            return match now < self.deadline {
                true => Ok(()),
                // P10
                false => Err("no quorum has agreed in time"),
            };
        }
        if now < self.next_ping {
            return Ok(());
        }
        // B8
        let last = core.history.last();
        for learner in self.learners.values_mut() {
            let acknowledges = learner.at >= At::Ready && core.is_voter(learner.id);
            if !acknowledges || learner.acked >= last {
                learner.progress = now;
            }
        }
        let is_lost = |learner: &Learner| {
            // To take the history takes longer.
            let silence = match learner.at {
                at if at < At::Ready => core.ticks(core.limits.init),
                _ => core.silence(learner.is_ours),
            };
            let slowness = core.ticks(core.limits.sync);
            now > learner.heard.saturating_add(silence)
                || now > learner.progress.saturating_add(slowness)
        };
        let lost = self.learners.iter().filter(|(_, learner)| is_lost(learner));
        for link in lost.map(|(link, _)| *link).collect::<Vec<_>>() {
            self.refuse(core, link);
        }
        self.call_in_debts(core);
        // B7
        if !self.has_quorum(core, |learner| learner.at >= At::Ready) {
            return Err("no quorum follows any more");
        }
        // B1
        if self.next_zxid(core).is_none() && core.applied == core.history.last() {
            return Err("the epoch has no more numbers");
        }
        // B6
        self.ping(core);
        // Q5
        let touched = core.take_touched();
        if !touched.is_empty() {
            core.outputs.push_back(Output::Touched(touched));
        }
        self.next_ping = now.saturating_add(PING.min(core.limits.tick / 2));
        Ok(())
    }
}
