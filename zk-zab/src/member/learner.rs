//! What a follower or an observer does: it takes the leader's history, and then one transaction after the other.
//!
//! The rules are in `docs/reference/quorum-protocol.md`, by their names.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{ForwardedRequest, LearnerInfo, QuorumMessage, ServerId};
use zk_proto::{OpCode, SessionId, Xid, Zxid};

use super::{Ask, Core, Link, MAX_EPOCH, OURS, Output, Over, Role, is_ours};
use crate::disk::{Ticket, Write};
use crate::election::{RECONFIGURABLE, has_version};
use crate::history::Txn;

/// How often to dial a leader that does not listen yet, and after which pauses.
const ATTEMPTS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Learner {
    leader: ServerId,
    link: Link,
    stage: Stage,
    /// That the leader has proposed.
    epoch: u32,
    /// All up to here is committed.
    committed: Zxid,
    /// What to say once something is written.
    answers: VecDeque<(Ticket, QuorumMessage)>,
    /// By which names own clients wait for their syncs.
    syncs: VecDeque<u64>,
    attempts: u32,
    /// The leader knows what our members have agreed on beyond the protocol of Apache ZooKeeper.
    pub(super) leader_is_ours: bool,
    /// It was told that this member has nothing, so that it sends an image.
    has_nothing: bool,
    /// What an image has that was read on this connection.
    image: Zxid,
    /// When the leader is left, if nothing is heard.
    deadline: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Dials at this time.
    Pausing(Duration),
    Dialling,
    /// Has said who it is.
    Greeted,
    /// Has accepted the epoch.
    Accepted,
    /// Waits for an image that ends with this transaction.
    Loading(Zxid),
    /// Takes the history.
    Catching,
    /// Has the history, and waits for a quorum to have it.
    Ready,
    Following,
}

impl Learner {
    pub(super) fn new(core: &mut Core, now: Duration, leader: ServerId) -> Self {
        let link = core.next_link();
        core.outputs.push_back(Output::Dial(link, leader));
        Self {
            leader,
            link,
            stage: Stage::Dialling,
            epoch: 0,
            committed: Zxid(0),
            answers: VecDeque::new(),
            syncs: VecDeque::new(),
            attempts: 1,
            leader_is_ours: false,
            has_nothing: false,
            image: Zxid(0),
            deadline: now.saturating_add(core.ticks(core.limits.init)),
        }
    }

    pub(super) fn role(&self) -> Role {
        match self.stage {
            Stage::Following => Role::Following(self.epoch, self.leader),
            _ => Role::Looking,
        }
    }

    pub(super) fn is_dialling(&self, link: Link) -> bool {
        self.is_linked(link) && self.stage == Stage::Dialling
    }

    pub(super) fn is_linked(&self, link: Link) -> bool {
        self.link == link && !matches!(self.stage, Stage::Pausing(_))
    }

    pub(super) fn wakes(&self) -> Duration {
        match self.stage {
            Stage::Pausing(until) => until.min(self.deadline),
            _ => self.deadline,
        }
    }

    pub(super) fn close(self, core: &mut Core) {
        if !matches!(self.stage, Stage::Pausing(_)) {
            core.close(self.link);
        }
    }

    pub(super) fn linked(&mut self, core: &mut Core) {
        self.stage = Stage::Greeted;
        let accepted = Zxid::new(core.disk.written().accepted_epoch, 0);
        let info = LearnerInfo {
            id: core.me,
            protocol: LearnerInfo::PROTOCOL,
            config_version: Some(0),
            // P9
            more: OURS,
        };
        let greeting = if core.ensemble.is_voter(core.me) {
            QuorumMessage::FollowerInfo(accepted, info)
        } else {
            QuorumMessage::ObserverInfo(accepted, info)
        };
        core.send(self.link, greeting);
    }

    pub(super) fn unlinked(&mut self, now: Duration, link: Link) -> Result<(), Over> {
        if !self.is_linked(link) {
            return Ok(());
        }
        // P10: a leader that does not know yet that it leads says nothing.
        if self.stage > Stage::Greeted || self.attempts == ATTEMPTS {
            return Err("the connection to the leader is lost");
        }
        self.stage = Stage::Pausing(now.saturating_add(PAUSE));
        Ok(())
    }

    pub(super) fn tick(&mut self, core: &mut Core, now: Duration) -> Result<(), Over> {
        if now >= self.deadline {
            // B7
            return Err("the leader says nothing");
        }
        if matches!(self.stage, Stage::Pausing(until) if now >= until) {
            self.attempts += 1;
            self.stage = Stage::Dialling;
            self.link = core.next_link();
            core.outputs.push_back(Output::Dial(self.link, self.leader));
        }
        Ok(())
    }

    /// Says what was waiting for the disk.
    pub(super) fn go_on(&mut self, core: &mut Core) {
        while let Some((ticket, _)) = self.answers.front()
            && core.disk.is_done(*ticket)
        {
            let (_, answer) = self.answers.pop_front().expect("there is one");
            let next = self.answers.front();
            let next = next.filter(|(ticket, _)| core.disk.is_done(*ticket));
            // B9
            if !(self.leader_is_ours
                && acknowledges(&answer)
                && next.is_some_and(|(_, next)| acknowledges(next)))
            {
                core.send(self.link, answer);
            }
        }
    }

    /// Says this when all is written that was asked for so far.
    fn answer(&mut self, core: &Core, answer: QuorumMessage) {
        self.answers.push_back((core.disk.issued(), answer));
    }

    /// Q1
    pub(super) fn ask(&mut self, core: &mut Core, ask: Ask) {
        let message = match ask {
            Ask::Request(request) => QuorumMessage::Request(request),
            Ask::Sync(token) => {
                self.syncs.push_back(token);
                // The leader looks at nothing but what kind of request it is.
                QuorumMessage::Request(ForwardedRequest {
                    session: SessionId(0),
                    cxid: Xid(0),
                    op: OpCode::SYNC,
                    body: Bytes::from_static(b"\0\0\0\x01/"),
                    authinfo: Some(Arc::default()),
                })
            }
            Ask::Revalidate(session) => QuorumMessage::Revalidate(session),
        };
        core.send(self.link, message);
    }

    pub(super) fn receive(
        &mut self,
        core: &mut Core,
        now: Duration,
        message: QuorumMessage,
    ) -> Result<(), Over> {
        match self.stage {
            Stage::Following => {
                self.deadline = now.saturating_add(core.silence(self.leader_is_ours))
            }
            Stage::Ready => {
                let silence = core.ticks(core.limits.sync);
                self.deadline = self.deadline.max(now.saturating_add(silence));
            }
            _ => {}
        }
        match (message, self.stage) {
            (QuorumMessage::LeaderInfo(epoch, _, more), Stage::Greeted) => {
                self.leader_is_ours = is_ours(&more);
                self.accept(core, epoch.epoch())
            }
            (
                how @ (QuorumMessage::Diff(_) | QuorumMessage::Trunc(_) | QuorumMessage::Snap(_)),
                Stage::Accepted,
            ) => self.begin(core, how),
            // E16: until there was a leader, nobody's list had a version.
            (QuorumMessage::NewLeader(_, members), Stage::Catching) if has_version(&members) => {
                Err(RECONFIGURABLE)
            }
            (QuorumMessage::NewLeader(epoch, _), Stage::Catching) => self.new_leader(core, epoch),
            // H9: a leader of Apache ZooKeeper may begin with what its image has.
            (
                QuorumMessage::Proposal(zxid, _)
                | QuorumMessage::Commit(zxid)
                | QuorumMessage::Inform(zxid, _),
                Stage::Catching,
            ) if zxid <= self.image => Ok(()),
            (QuorumMessage::Proposal(zxid, bytes), stage) if stage >= Stage::Catching => {
                self.append(core, Txn { zxid, bytes })?;
                if stage >= Stage::Ready {
                    // B5
                    self.answer(core, QuorumMessage::Ack(zxid));
                }
                Ok(())
            }
            (QuorumMessage::Commit(zxid), stage) if stage >= Stage::Catching => {
                self.commit(core, zxid)
            }
            (QuorumMessage::Inform(zxid, bytes), stage) if stage >= Stage::Catching => {
                self.append(core, Txn { zxid, bytes })?;
                self.commit(core, zxid)
            }
            (QuorumMessage::UpToDate, Stage::Ready) => {
                self.answer(core, QuorumMessage::Ack(Zxid::new(self.epoch, 0)));
                self.stage = Stage::Following;
                self.deadline = now.saturating_add(core.silence(self.leader_is_ours));
                // H13
                core.deliver(self.committed);
                core.outputs.push_back(Output::Role(self.role()));
                Ok(())
            }
            (QuorumMessage::Ping(zxid), stage) => {
                // B6
                if stage == Stage::Following {
                    // Q5
                    let touched = core.take_touched();
                    core.send(self.link, QuorumMessage::Pong(zxid, touched));
                }
                Ok(())
            }
            (QuorumMessage::Sync, Stage::Following) => {
                // Q2
                let token = self.syncs.pop_front();
                let token = token.ok_or("the leader answers a sync that nobody has asked for")?;
                core.outputs.push_back(Output::Synced(token));
                Ok(())
            }
            (QuorumMessage::Revalidated(session, lives), Stage::Following) => {
                core.outputs.push_back(Output::Revalidated(session, lives));
                Ok(())
            }
            (QuorumMessage::Other(_), _) => Ok(()),
            _ => Err("the leader says something that has no place here"),
        }
    }

    /// P7
    fn accept(&mut self, core: &mut Core, epoch: u32) -> Result<(), Over> {
        let written = core.disk.written();
        if epoch < written.accepted_epoch || epoch > MAX_EPOCH {
            return Err("the leader proposes an epoch that is over, or that cannot be");
        }
        let (mut last, mut current) = (written.last, None);
        if epoch > written.accepted_epoch {
            core.write(Write::AcceptedEpoch(epoch));
            current = Some(written.current_epoch.cast_signed());
        } else if core.is_unfit && core.imaged != epoch {
            // H10: that does not count, so it may be less than the truth.
            last = Zxid(0);
            self.has_nothing = true;
        }
        self.epoch = epoch;
        self.stage = Stage::Accepted;
        // P8
        self.answer(core, QuorumMessage::AckEpoch(last, current));
        Ok(())
    }

    /// H9
    fn begin(&mut self, core: &mut Core, how: QuorumMessage) -> Result<(), Over> {
        if core.is_blank {
            // W6
            core.write(Write::Blank(true));
        }
        match how {
            QuorumMessage::Snap(last) => self.stage = Stage::Loading(last),
            // All comes from the beginning on.
            _ if self.has_nothing => return self.truncate(core, Zxid(0)),
            _ if core.is_unfit && core.imaged != self.epoch => {
                return Err(self.needs_image(core, "this history does not help"));
            }
            QuorumMessage::Trunc(last) => return self.truncate(core, last),
            _ => self.go_on_behind(core.history.last()),
        }
        Ok(())
    }

    /// The history goes on behind this one, and up to it all is committed once a quorum has it.
    fn go_on_behind(&mut self, last: Zxid) {
        self.stage = Stage::Catching;
        self.committed = last;
    }

    fn truncate(&mut self, core: &mut Core, last: Zxid) -> Result<(), Over> {
        let is_there = last >= core.whole && last <= core.history.last();
        if !is_there && last != Zxid(0) {
            // H10
            return Err(self.needs_image(core, "the disk cannot go back to this transaction"));
        }
        core.history.cut(last);
        core.whole = core.whole.min(last);
        core.is_unfit &= last != Zxid(0);
        core.write(Write::Truncate(last));
        if core.applied > last {
            core.outputs.push_back(Output::Rebuild);
            core.applied = last;
        }
        self.go_on_behind(last);
        Ok(())
    }

    /// P10
    pub(super) fn image_goes_on(&mut self, core: &Core, now: Duration) {
        if matches!(self.stage, Stage::Loading(_)) {
            self.deadline = now.saturating_add(core.ticks(core.limits.init));
        }
    }

    pub(super) fn expects_image(&self, link: Link) -> bool {
        self.is_linked(link) && matches!(self.stage, Stage::Loading(_))
    }

    pub(super) fn image_read(&mut self, core: &mut Core) -> Result<(), Over> {
        let Stage::Loading(last) = self.stage else {
            return Err("an image came that has no place here");
        };
        if last.epoch() > core.disk.planned().accepted_epoch {
            return Err("an image is of an epoch that was not accepted");
        }
        core.write(Write::Install(last));
        core.outputs.push_back(Output::UseImage);
        core.history.begin(last);
        core.applied = last;
        core.whole = last;
        core.is_unfit = false;
        core.imaged = self.epoch;
        self.image = last;
        self.go_on_behind(last);
        Ok(())
    }

    fn append(&self, core: &mut Core, txn: Txn) -> Result<(), Over> {
        let appended = core.append(txn);
        appended.map_err(|why| self.needs_image(core, why))
    }

    /// H10: gives up, and goes back to this leader for an image. One for each epoch is enough: if it did not help, the next one would not.
    fn needs_image(&self, core: &mut Core, why: Over) -> Over {
        if core.imaged != self.epoch {
            core.is_unfit = true;
            core.back = Some(self.leader);
        }
        why
    }

    pub(super) fn differs(&self, core: &mut Core) -> Result<(), Over> {
        // H11
        if self.stage != Stage::Following || core.imaged == self.epoch {
            return Ok(());
        }
        Err(self.needs_image(core, "the tree differs from the leader's"))
    }

    /// H12
    fn new_leader(&mut self, core: &mut Core, epoch: Zxid) -> Result<(), Over> {
        if epoch != Zxid::new(self.epoch, 0) {
            return Err("the leader begins another epoch than it has proposed");
        }
        if core.disk.planned().current_epoch < self.epoch {
            core.write(Write::CurrentEpoch(self.epoch));
        }
        core.end_blank();
        self.answer(core, QuorumMessage::Ack(epoch));
        self.stage = Stage::Ready;
        // Proposals that came before, and are not committed.
        let open: Vec<_> = core
            .history
            .after(self.committed)
            .map(|txn| txn.zxid)
            .collect();
        for zxid in open {
            self.answer(core, QuorumMessage::Ack(zxid));
        }
        Ok(())
    }

    /// B5
    fn commit(&mut self, core: &mut Core, zxid: Zxid) -> Result<(), Over> {
        let mut open = core.history.after(self.committed);
        let is_open = match self.leader_is_ours {
            // B9
            true => zxid > self.committed && core.history.has(zxid),
            false => open.next().is_some_and(|next| next.zxid == zxid),
        };
        if !is_open {
            let why = "the leader commits something else than the oldest proposal";
            return Err(self.needs_image(core, why));
        }
        self.committed = zxid;
        if self.stage == Stage::Following {
            core.deliver(zxid);
        }
        Ok(())
    }
}

/// Whether this is about a transaction, and not about the beginning of an epoch.
fn acknowledges(message: &QuorumMessage) -> bool {
    matches!(message, QuorumMessage::Ack(zxid) if zxid.counter() > 0)
}
