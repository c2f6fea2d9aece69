//! What a follower or an observer does: it takes the leader's history, and then one transaction after the other.
//!
//! The rules are in `docs/reference/quorum-protocol.md`, by their names.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{ForwardedRequest, LearnerInfo, QuorumMessage, ServerId};
use zk_proto::{OpCode, SessionId, Xid, Zxid};

use super::{
    ClientOp, Core, EXTENSION_MARKER, EndReason, MAX_EPOCH, Output, QuorumConnId, Role,
    has_extension_marker,
};
use crate::disk::{Ticket, Write};
use crate::election::{RECONFIG_UNSUPPORTED, has_config_version};
use crate::history::Txn;

/// How often to dial a leader that does not listen yet, and after which pauses.
const MAX_CONNECT_ATTEMPTS: u32 = 5;
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Learner {
    leader: ServerId,
    conn_id: QuorumConnId,
    stage: Stage,
    /// That the leader has proposed.
    epoch: u32,
    /// All up to here is committed.
    last_committed: Zxid,
    /// What to say once something is written.
    pending_acks: VecDeque<(Ticket, QuorumMessage)>,
    /// By which names own clients wait for their syncs.
    pending_syncs: VecDeque<u64>,
    connect_attempts: u32,
    /// The leader knows what our members have agreed on beyond the protocol of Apache ZooKeeper.
    pub(super) leader_has_extensions: bool,
    /// It was told that this member has nothing, so that it sends an image.
    reported_empty_log: bool,
    /// What an image has that was read on this connection.
    snapshot_zxid: Zxid,
    /// When the leader is left, if nothing is heard.
    deadline: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Dials at this time.
    Backoff(Duration),
    Connecting,
    /// Has said who it is.
    AwaitLeaderInfo,
    /// Has accepted the epoch.
    AwaitSyncMode,
    /// Waits for an image that ends with this transaction.
    AwaitSnapshot(Zxid),
    /// Takes the history.
    AwaitNewLeader,
    /// Has the history, and waits for a quorum to have it.
    AwaitUpToDate,
    Following,
}

impl Learner {
    pub(super) fn new(core: &mut Core, now: Duration, leader: ServerId) -> Self {
        let conn_id = core.next_conn_id();
        core.outputs.push_back(Output::Connect(conn_id, leader));
        Self {
            leader,
            conn_id,
            stage: Stage::Connecting,
            epoch: 0,
            last_committed: Zxid(0),
            pending_acks: VecDeque::new(),
            pending_syncs: VecDeque::new(),
            connect_attempts: 1,
            leader_has_extensions: false,
            reported_empty_log: false,
            snapshot_zxid: Zxid(0),
            deadline: now.saturating_add(core.ticks(core.timeouts.init_limit)),
        }
    }

    pub(super) fn role(&self) -> Role {
        match self.stage {
            Stage::Following => Role::Following(self.epoch, self.leader),
            _ => Role::Looking,
        }
    }

    pub(super) fn is_connecting(&self, conn_id: QuorumConnId) -> bool {
        self.is_connected(conn_id) && self.stage == Stage::Connecting
    }

    pub(super) fn is_connected(&self, conn_id: QuorumConnId) -> bool {
        self.conn_id == conn_id && !matches!(self.stage, Stage::Backoff(_))
    }

    pub(super) fn next_deadline(&self) -> Duration {
        match self.stage {
            Stage::Backoff(until) => until.min(self.deadline),
            _ => self.deadline,
        }
    }

    pub(super) fn close(self, core: &mut Core) {
        if !matches!(self.stage, Stage::Backoff(_)) {
            core.close(self.conn_id);
        }
    }

    pub(super) fn on_connect(&mut self, core: &mut Core) {
        self.stage = Stage::AwaitLeaderInfo;
        let accepted = Zxid::new(core.disk.durable().accepted_epoch, 0);
        let info = LearnerInfo {
            id: core.my_id,
            protocol: LearnerInfo::PROTOCOL,
            config_version: Some(0),
            // P9
            extension: EXTENSION_MARKER,
        };
        let message = if core.quorum.is_voter(core.my_id) {
            QuorumMessage::FollowerInfo(accepted, info)
        } else {
            QuorumMessage::ObserverInfo(accepted, info)
        };
        core.send(self.conn_id, message);
    }

    pub(super) fn on_disconnect(
        &mut self,
        now: Duration,
        conn_id: QuorumConnId,
    ) -> Result<(), EndReason> {
        if !self.is_connected(conn_id) {
            return Ok(());
        }
        // P10: a leader that does not know yet that it leads says nothing.
        if self.stage > Stage::AwaitLeaderInfo || self.connect_attempts == MAX_CONNECT_ATTEMPTS {
            return Err("the connection to the leader is lost");
        }
        self.stage = Stage::Backoff(now.saturating_add(CONNECT_RETRY_DELAY));
        Ok(())
    }

    pub(super) fn tick(&mut self, core: &mut Core, now: Duration) -> Result<(), EndReason> {
        if now >= self.deadline {
            // B7
            return Err("the leader says nothing");
        }
        if matches!(self.stage, Stage::Backoff(until) if now >= until) {
            self.connect_attempts += 1;
            self.stage = Stage::Connecting;
            self.conn_id = core.next_conn_id();
            core.outputs
                .push_back(Output::Connect(self.conn_id, self.leader));
        }
        Ok(())
    }

    /// Says what was waiting for the disk.
    pub(super) fn flush_acks(&mut self, core: &mut Core) {
        while let Some((ticket, _)) = self.pending_acks.front()
            && core.disk.is_durable(*ticket)
        {
            let (_, ack) = self.pending_acks.pop_front().expect("there is one");
            let next = self.pending_acks.front();
            let next = next.filter(|(ticket, _)| core.disk.is_durable(*ticket));
            // B9
            if !(self.leader_has_extensions
                && is_proposal_ack(&ack)
                && next.is_some_and(|(_, next)| is_proposal_ack(next)))
            {
                core.send(self.conn_id, ack);
            }
        }
    }

    /// Says this when all is written that was asked for so far.
    fn queue_ack(&mut self, core: &Core, ack: QuorumMessage) {
        self.pending_acks.push_back((core.disk.last_issued(), ack));
    }

    /// Q1
    pub(super) fn submit(&mut self, core: &mut Core, op: ClientOp) {
        let message = match op {
            ClientOp::Request(request) => QuorumMessage::Request(request),
            ClientOp::Sync(token) => {
                self.pending_syncs.push_back(token);
                // The leader looks at nothing but what kind of request it is.
                QuorumMessage::Request(ForwardedRequest {
                    session: SessionId(0),
                    cxid: Xid(0),
                    op: OpCode::SYNC,
                    body: Bytes::from_static(b"\0\0\0\x01/"),
                    authinfo: Some(Arc::default()),
                })
            }
            ClientOp::Revalidate(session) => QuorumMessage::Revalidate(session),
        };
        core.send(self.conn_id, message);
    }

    pub(super) fn on_message(
        &mut self,
        core: &mut Core,
        now: Duration,
        message: QuorumMessage,
    ) -> Result<(), EndReason> {
        match self.stage {
            Stage::Following => {
                self.deadline = now.saturating_add(core.peer_timeout(self.leader_has_extensions))
            }
            Stage::AwaitUpToDate => {
                let timeout = core.ticks(core.timeouts.sync_limit);
                self.deadline = self.deadline.max(now.saturating_add(timeout));
            }
            _ => {}
        }
        match (message, self.stage) {
            (QuorumMessage::LeaderInfo(epoch, _, extension), Stage::AwaitLeaderInfo) => {
                self.leader_has_extensions = has_extension_marker(&extension);
                self.on_leader_info(core, epoch.epoch())
            }
            (
                message @ (QuorumMessage::Diff(_)
                | QuorumMessage::Trunc(_)
                | QuorumMessage::Snap(_)),
                Stage::AwaitSyncMode,
            ) => self.start_sync(core, message),
            // E16: until there was a leader, nobody's list had a version.
            (QuorumMessage::NewLeader(_, config), Stage::AwaitNewLeader)
                if has_config_version(&config) =>
            {
                Err(RECONFIG_UNSUPPORTED)
            }
            (QuorumMessage::NewLeader(epoch, _), Stage::AwaitNewLeader) => {
                self.on_new_leader(core, epoch)
            }
            // H9: a leader of Apache ZooKeeper may begin with what its image has.
            (
                QuorumMessage::Proposal(zxid, _)
                | QuorumMessage::Commit(zxid)
                | QuorumMessage::Inform(zxid, _),
                Stage::AwaitNewLeader,
            ) if zxid <= self.snapshot_zxid => Ok(()),
            (QuorumMessage::Proposal(zxid, bytes), stage) if stage >= Stage::AwaitNewLeader => {
                self.append(core, Txn { zxid, bytes })?;
                if stage >= Stage::AwaitUpToDate {
                    // B5
                    self.queue_ack(core, QuorumMessage::Ack(zxid));
                }
                Ok(())
            }
            (QuorumMessage::Commit(zxid), stage) if stage >= Stage::AwaitNewLeader => {
                self.commit(core, zxid)
            }
            (QuorumMessage::Inform(zxid, bytes), stage) if stage >= Stage::AwaitNewLeader => {
                self.append(core, Txn { zxid, bytes })?;
                self.commit(core, zxid)
            }
            (QuorumMessage::UpToDate, Stage::AwaitUpToDate) => {
                self.queue_ack(core, QuorumMessage::Ack(Zxid::new(self.epoch, 0)));
                self.stage = Stage::Following;
                self.deadline = now.saturating_add(core.peer_timeout(self.leader_has_extensions));
                // H13
                core.deliver(self.last_committed);
                core.outputs.push_back(Output::Role(self.role()));
                Ok(())
            }
            (QuorumMessage::Ping(zxid), stage) => {
                // B6
                if stage == Stage::Following {
                    // Q5
                    let touched = core.take_touched_sessions();
                    core.send(self.conn_id, QuorumMessage::Pong(zxid, touched));
                }
                Ok(())
            }
            (QuorumMessage::Sync, Stage::Following) => {
                // Q2
                let token = self.pending_syncs.pop_front();
                let token = token.ok_or("the leader answers a sync that nobody has asked for")?;
                core.outputs.push_back(Output::Synced(token));
                Ok(())
            }
            (QuorumMessage::Revalidated(session, is_valid), Stage::Following) => {
                core.outputs
                    .push_back(Output::Revalidated(session, is_valid));
                Ok(())
            }
            (QuorumMessage::Other(_), _) => Ok(()),
            _ => Err("the leader says something that has no place here"),
        }
    }

    /// P7
    fn on_leader_info(&mut self, core: &mut Core, epoch: u32) -> Result<(), EndReason> {
        let durable = core.disk.durable();
        if epoch < durable.accepted_epoch || epoch > MAX_EPOCH {
            return Err("the leader proposes an epoch that is over, or that cannot be");
        }
        let (mut last_zxid, mut current_epoch) = (durable.last_zxid, None);
        if epoch > durable.accepted_epoch {
            core.write(Write::AcceptedEpoch(epoch));
            current_epoch = Some(durable.current_epoch.cast_signed());
        } else if core.needs_snapshot && core.last_snap_epoch != epoch {
            // H10: that does not count, so it may be less than the truth.
            last_zxid = Zxid(0);
            self.reported_empty_log = true;
        }
        self.epoch = epoch;
        self.stage = Stage::AwaitSyncMode;
        // P8
        self.queue_ack(core, QuorumMessage::AckEpoch(last_zxid, current_epoch));
        Ok(())
    }

    /// H9
    fn start_sync(&mut self, core: &mut Core, message: QuorumMessage) -> Result<(), EndReason> {
        if core.may_have_lost_log {
            // W6
            core.write(Write::MayHaveLostLog(true));
        }
        match message {
            QuorumMessage::Snap(last_zxid) => self.stage = Stage::AwaitSnapshot(last_zxid),
            // All comes from the beginning on.
            _ if self.reported_empty_log => return self.truncate(core, Zxid(0)),
            _ if core.needs_snapshot && core.last_snap_epoch != self.epoch => {
                return Err(self.schedule_snap_sync(core, "this history does not help"));
            }
            QuorumMessage::Trunc(last_zxid) => return self.truncate(core, last_zxid),
            _ => self.continue_sync_after(core.history.last_zxid()),
        }
        Ok(())
    }

    /// The history goes on behind this one, and up to it all is committed once a quorum has it.
    fn continue_sync_after(&mut self, last_zxid: Zxid) {
        self.stage = Stage::AwaitNewLeader;
        self.last_committed = last_zxid;
    }

    fn truncate(&mut self, core: &mut Core, last_zxid: Zxid) -> Result<(), EndReason> {
        let is_in_log = last_zxid >= core.log_start && last_zxid <= core.history.last_zxid();
        if !is_in_log && last_zxid != Zxid(0) {
            // H10
            return Err(
                self.schedule_snap_sync(core, "the disk cannot go back to this transaction")
            );
        }
        core.history.truncate(last_zxid);
        core.log_start = core.log_start.min(last_zxid);
        core.needs_snapshot &= last_zxid != Zxid(0);
        core.write(Write::Truncate(last_zxid));
        if core.last_applied > last_zxid {
            core.outputs.push_back(Output::Rebuild);
            core.last_applied = last_zxid;
        }
        self.continue_sync_after(last_zxid);
        Ok(())
    }

    /// P10
    pub(super) fn on_snapshot_progress(&mut self, core: &Core, now: Duration) {
        if matches!(self.stage, Stage::AwaitSnapshot(_)) {
            self.deadline = now.saturating_add(core.ticks(core.timeouts.init_limit));
        }
    }

    pub(super) fn expects_snapshot(&self, conn_id: QuorumConnId) -> bool {
        self.is_connected(conn_id) && matches!(self.stage, Stage::AwaitSnapshot(_))
    }

    pub(super) fn on_snapshot_received(&mut self, core: &mut Core) -> Result<(), EndReason> {
        let Stage::AwaitSnapshot(last_zxid) = self.stage else {
            return Err("an image came that has no place here");
        };
        if last_zxid.epoch() > core.disk.planned().accepted_epoch {
            return Err("an image is of an epoch that was not accepted");
        }
        core.write(Write::InstallSnapshot(last_zxid));
        core.outputs.push_back(Output::InstallSnapshot);
        core.history.reset(last_zxid);
        core.last_applied = last_zxid;
        core.log_start = last_zxid;
        core.needs_snapshot = false;
        core.last_snap_epoch = self.epoch;
        self.snapshot_zxid = last_zxid;
        self.continue_sync_after(last_zxid);
        Ok(())
    }

    fn append(&self, core: &mut Core, txn: Txn) -> Result<(), EndReason> {
        let appended = core.append(txn);
        appended.map_err(|reason| self.schedule_snap_sync(core, reason))
    }

    /// H10: gives up, and goes back to this leader for an image. One for each epoch is enough: if it did not help, the next one would not.
    fn schedule_snap_sync(&self, core: &mut Core, reason: EndReason) -> EndReason {
        if core.last_snap_epoch != self.epoch {
            core.needs_snapshot = true;
            core.resync_leader = Some(self.leader);
        }
        reason
    }

    pub(super) fn on_digest_mismatch(&self, core: &mut Core) -> Result<(), EndReason> {
        // H11
        if self.stage != Stage::Following || core.last_snap_epoch == self.epoch {
            return Ok(());
        }
        Err(self.schedule_snap_sync(core, "the tree differs from the leader's"))
    }

    /// H12
    fn on_new_leader(&mut self, core: &mut Core, epoch: Zxid) -> Result<(), EndReason> {
        if epoch != Zxid::new(self.epoch, 0) {
            return Err("the leader begins another epoch than it has proposed");
        }
        if core.disk.planned().current_epoch < self.epoch {
            core.write(Write::CurrentEpoch(self.epoch));
        }
        core.mark_log_complete();
        self.queue_ack(core, QuorumMessage::Ack(epoch));
        self.stage = Stage::AwaitUpToDate;
        // Proposals that came before, and are not committed.
        let uncommitted: Vec<_> = core
            .history
            .after(self.last_committed)
            .map(|txn| txn.zxid)
            .collect();
        for zxid in uncommitted {
            self.queue_ack(core, QuorumMessage::Ack(zxid));
        }
        Ok(())
    }

    /// B5
    fn commit(&mut self, core: &mut Core, zxid: Zxid) -> Result<(), EndReason> {
        let mut uncommitted = core.history.after(self.last_committed);
        let is_expected = match self.leader_has_extensions {
            // B9
            true => zxid > self.last_committed && core.history.contains(zxid),
            false => uncommitted.next().is_some_and(|next| next.zxid == zxid),
        };
        if !is_expected {
            let reason = "the leader commits something else than the oldest proposal";
            return Err(self.schedule_snap_sync(core, reason));
        }
        self.last_committed = zxid;
        if self.stage == Stage::Following {
            core.deliver(zxid);
        }
        Ok(())
    }
}

/// Whether this is about a transaction, and not about the beginning of an epoch.
fn is_proposal_ack(message: &QuorumMessage) -> bool {
    matches!(message, QuorumMessage::Ack(zxid) if zxid.counter() > 0)
}
