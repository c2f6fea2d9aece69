//! The follower and observer roles.
//!
//! A learner first syncs with the leader and then applies the transactions that the leader
//! broadcasts. Rule tags such as H9 refer to `docs/reference/quorum-protocol.md`.

mod reconfig;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{
    ForwardedRequest, LearnerInfo, Notification, PacketKind, PeerState, QuorumMessage, ServerId,
};
use zk_proto::{OpCode, SessionId, Xid, Zxid};

use super::heartbeat::{Activity, heartbeat, reported_progress};
use super::sync_stage::SyncStage;
use super::{ClientOp, Core, EndReason, Output, QuorumConnId, Role};
use crate::disk::{Ticket, Write};
use crate::election::Election;
use crate::epoch::Epoch;
use crate::epoch_ends::EpochEnds;
use crate::history::{Txn, is_successor};
use crate::origin::{EnsembleId, Extension};

/// The maximum number of attempts to connect to a leader that is not accepting learners yet.
///
/// The attempts span four seconds, as in Apache ZooKeeper. An Apache leader opens its port only after
/// its own election has ended, and waits out `initLimit` if its learners have given up by then.
const MAX_CONNECT_ATTEMPTS: u32 = 40;
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Learner {
    leader: ServerId,
    conn_id: QuorumConnId,
    stage: SyncStage,
    /// The epoch that the leader proposed in LEADERINFO.
    epoch: Epoch,
    /// The highest zxid known to be committed.
    last_committed: Zxid,
    /// Replies that cannot be sent until the corresponding disk write is durable.
    pending_acks: VecDeque<(Ticket, QuorumMessage)>,
    /// The write of the configuration that the leader announced last.
    config_ticket: Ticket,
    /// The tokens of outstanding sync requests from local clients, oldest first.
    pending_syncs: VecDeque<u64>,
    connect_attempts: u32,
    /// Whether the leader supports the `zk-zab` protocol extensions.
    pub(super) leader_has_extensions: bool,
    /// The ensemble id in LEADERINFO, if any.
    leader_ensemble_id: Option<EnsembleId>,
    /// Whether this learner sent OBSERVERINFO.
    is_observer: bool,
    /// Whether the pending configuration is committed as soon as the leader is established.
    has_initial_config: bool,
    /// Whether this learner sent zxid 0 in its ACKEPOCH to force a SNAP.
    reported_empty_log: bool,
    /// The zxid of the snapshot received on this connection, or 0 if there was none.
    snapshot_zxid: Zxid,
    /// The summary of the snapshot that the leader is sending (H18).
    snapshot_ends: EpochEnds,
    leader_activity: Activity,
    /// While the leader is silent, the members that have lost it too (B7).
    leaderless: Option<BTreeSet<ServerId>>,
    /// When to send the next heartbeat or probe.
    next_heartbeat: Duration,
    /// Whether this learner has made progress since its last heartbeat.
    has_progress: bool,
    /// Whether this role has lasted for at least one PING interval.
    has_waited: bool,
}

impl Learner {
    pub(super) fn new(core: &mut Core, now: Duration, leader: ServerId) -> Self {
        let conn_id = core.next_conn_id();
        core.outputs.push_back(Output::Connect(conn_id, leader));
        Self {
            leader,
            conn_id,
            stage: SyncStage::Connecting,
            epoch: Epoch(0),
            last_committed: Zxid(0),
            pending_acks: VecDeque::new(),
            config_ticket: Ticket::default(),
            pending_syncs: VecDeque::new(),
            connect_attempts: 1,
            leader_has_extensions: false,
            leader_ensemble_id: None,
            is_observer: core.membership.is_observer(core.my_id),
            has_initial_config: false,
            reported_empty_log: false,
            snapshot_zxid: Zxid(0),
            snapshot_ends: EpochEnds::default(),
            leader_activity: Activity::at(now),
            leaderless: None,
            next_heartbeat: now.saturating_add(core.timeouts.ping_interval()),
            has_progress: false,
            has_waited: false,
        }
    }

    pub(super) fn role(&self) -> Role {
        match self.stage {
            SyncStage::Following => Role::Following {
                epoch: self.epoch,
                leader: self.leader,
            },
            _ => Role::Looking,
        }
    }

    pub(super) fn is_connecting(&self, conn_id: QuorumConnId) -> bool {
        self.is_connected(conn_id) && self.stage == SyncStage::Connecting
    }

    pub(super) fn is_connected(&self, conn_id: QuorumConnId) -> bool {
        self.conn_id == conn_id && !matches!(self.stage, SyncStage::Backoff(_))
    }

    pub(super) fn next_deadline(&self, core: &Core) -> Duration {
        let deadline = self.leader_deadline(core).min(self.next_heartbeat);
        match self.stage {
            SyncStage::Backoff(until) => until.min(deadline),
            _ => deadline,
        }
    }

    /// Returns the time at which the learner gives up waiting for the leader.
    fn leader_deadline(&self, core: &Core) -> Duration {
        let limit = match self.stage {
            SyncStage::Following => core.timeouts.sync(),
            _ => core.timeouts.init(),
        };
        let deadline = core.deadline(self.leader_activity.last_progress, limit);
        // P11: an Apache leader sends no heartbeats, but it replies to probes.
        if self.is_before_leader_info() {
            let last_recv = self.leader_activity.last_recv;
            let wait = core.timeouts.quorum_wait(core.leader_info_timeouts);
            return deadline.min(core.deadline(last_recv, wait));
        }
        deadline
    }

    /// Gives up on a silent leader, but while serving clients only if a quorum has lost it (B7).
    fn check_silence(&mut self, core: &Core, now: Duration) -> Result<(), EndReason> {
        if !self.leader_has_extensions || !self.leader_activity.is_silent(core, now) {
            self.leaderless = None;
            return Ok(());
        }
        let leaderless = self.leaderless.get_or_insert_with(|| [core.my_id].into());
        let is_agreed = core.membership.is_quorum(|id| leaderless.contains(&id));
        if is_agreed || self.stage < SyncStage::Following {
            Err(self.timed_out())
        } else {
            Ok(())
        }
    }

    fn timed_out(&self) -> EndReason {
        EndReason::LeaderTimedOut {
            leader: self.leader,
            stage: self.stage,
        }
    }

    /// Probes a leader that has not replied yet (P11) or is quiet, and all voters if it is silent.
    fn probe(&self, core: &mut Core, now: Duration, election: &mut Election) {
        let is_quiet = self.leader_has_extensions && self.leader_activity.is_quiet(core, now);
        if (self.is_before_leader_info() || is_quiet) && core.take_probe_turn(now) {
            let peers = match self.leaderless {
                Some(_) => core.membership.voters(),
                None => [self.leader].into(),
            };
            let others = peers.into_iter().filter(|id| *id != core.my_id);
            others.for_each(|id| election.probe(id));
        }
    }

    fn is_before_leader_info(&self) -> bool {
        self.stage <= SyncStage::AwaitLeaderInfo
    }

    /// Returns the leader if this learner has waited in vain for its LEADERINFO (E18).
    pub(super) fn unreachable_leader(&self) -> Option<ServerId> {
        (self.has_waited && self.is_before_leader_info()).then_some(self.leader)
    }

    /// Handles an election notification, which is the only news of a leader that sends nothing on
    /// the quorum port.
    pub(super) fn on_notification(
        &mut self,
        core: &Core,
        now: Duration,
        from: ServerId,
        notification: &Notification,
        election: &Election,
    ) -> Result<(), EndReason> {
        let is_leader = from == self.leader;
        let state = notification.state;
        // E17: the leader will never accept this connection.
        if is_leader && self.is_before_leader_info() && election.has_moved_on(from) {
            return Err(EndReason::LeaderMovedOn { leader: from });
        }
        if is_leader && state == PeerState::Leading {
            self.leader_activity.last_recv = now;
        }
        let has_lost_leader = match state {
            // Round 0 marks a probe, which a follower sends here only if it has lost the leader.
            PeerState::Looking => !is_leader || notification.round > 0,
            _ => notification.vote.leader != self.leader,
        };
        let Some(leaderless) = &mut self.leaderless else {
            return Ok(());
        };
        if has_lost_leader {
            leaderless.insert(from);
        }
        self.check_silence(core, now)
    }

    /// Handles the arrival of data from the leader, other than a PING or a heartbeat.
    pub(super) fn on_data(&mut self, core: &Core, now: Duration) {
        self.leader_activity = Activity::at(now);
        // B8: with writes in flight, only the disk's progress brings an ACK closer.
        self.has_progress |= core.disk.is_idle();
    }

    pub(super) fn on_disk_progress(&mut self, now: Duration) {
        self.has_progress = true;
        // P10: the leader may have been waiting for this write.
        if self.stage < SyncStage::Following {
            self.leader_activity.last_progress = now;
        }
    }

    pub(super) fn close(self, core: &mut Core) {
        if !matches!(self.stage, SyncStage::Backoff(_)) {
            core.close(self.conn_id);
        }
    }

    pub(super) fn on_connect(&mut self, core: &mut Core) {
        self.stage = SyncStage::AwaitLeaderInfo;
        let accepted = core.disk.durable().accepted_epoch.zxid(0);
        let info = LearnerInfo {
            id: core.my_id,
            protocol: LearnerInfo::PROTOCOL,
            config_version: Some(core.membership.committed.version().0),
            // P9: advertise our protocol extensions.
            extension: Extension::with_origin(core.origin()).encode(),
        };
        let message = if self.is_observer {
            QuorumMessage::ObserverInfo(accepted, info)
        } else {
            QuorumMessage::FollowerInfo(accepted, info)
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
        // P10: if LEADERINFO has not arrived yet, retry the connection. The leader may not know yet
        // that it won the election.
        if self.stage > SyncStage::AwaitLeaderInfo || self.connect_attempts == MAX_CONNECT_ATTEMPTS
        {
            return Err(EndReason::LeaderDisconnected {
                leader: self.leader,
            });
        }
        self.leader_has_extensions = false;
        self.stage = SyncStage::Backoff(now.saturating_add(CONNECT_RETRY_DELAY));
        Ok(())
    }

    pub(super) fn tick(
        &mut self,
        core: &mut Core,
        now: Duration,
        election: &mut Election,
    ) -> Result<(), EndReason> {
        core.check_disk(now)?;
        if now >= self.leader_deadline(core) {
            if self.is_before_leader_info() {
                core.leader_info_timeouts = core.leader_info_timeouts.saturating_add(1);
            }
            // B7: abandon an unresponsive leader.
            return Err(self.timed_out());
        }
        self.check_silence(core, now)?;
        if now >= self.next_heartbeat {
            self.next_heartbeat = now.saturating_add(core.timeouts.ping_interval());
            self.has_waited = true;
            self.probe(core, now, election);
            if self.leader_has_extensions {
                let heartbeat = heartbeat(std::mem::take(&mut self.has_progress));
                core.outputs
                    .push_back(Output::Heartbeat(self.conn_id, heartbeat));
            }
        }
        if matches!(self.stage, SyncStage::Backoff(until) if now >= until) {
            self.connect_attempts += 1;
            self.stage = SyncStage::Connecting;
            self.conn_id = core.next_conn_id();
            core.outputs
                .push_back(Output::Connect(self.conn_id, self.leader));
        }
        Ok(())
    }

    /// Sends each queued acknowledgment whose disk write has become durable.
    pub(super) fn flush_acks(&mut self, core: &mut Core) {
        while let Some((ticket, _)) = self.pending_acks.front()
            && core.disk.is_durable(*ticket)
            && let Some((_, ack)) = self.pending_acks.pop_front()
        {
            let next = self.pending_acks.front();
            let next = next.filter(|(ticket, _)| core.disk.is_durable(*ticket));
            // B9: a `zk-zab` leader treats ACKs as cumulative, so send only the last ACK of a
            // batch.
            if !(self.leader_has_extensions
                && is_proposal_ack(&ack)
                && next.is_some_and(|(_, next)| is_proposal_ack(next)))
            {
                core.send(self.conn_id, ack);
            }
        }
    }

    /// Queues `ack` to be sent once all writes issued so far are durable.
    fn queue_ack(&mut self, core: &Core, ack: QuorumMessage) {
        self.pending_acks.push_back((core.disk.last_issued(), ack));
    }

    /// Forwards a client operation to the leader (Q1).
    pub(super) fn submit(&mut self, core: &mut Core, op: ClientOp) {
        let message = match op {
            ClientOp::Request(request) => QuorumMessage::Request(request),
            ClientOp::Sync(token) => {
                self.pending_syncs.push_back(token);
                // The leader only inspects the opcode, so the other fields are placeholders.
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
        self.leader_activity.on_message(now, &message);
        if reported_progress(&message).is_some() {
            self.leader_has_extensions = true;
        } else if !matches!(message, QuorumMessage::Ping(_)) {
            self.on_data(core, now);
        }
        match (message, self.stage) {
            (QuorumMessage::LeaderInfo(epoch, _, extension), SyncStage::AwaitLeaderInfo) => {
                self.leader_has_extensions = Extension::decode(&extension).is_some();
                self.leader_ensemble_id = self.check_origin(core, &extension)?;
                self.on_leader_info(core, Epoch::of(epoch))
            }
            // A leader repeats LEADERINFO to announce an id that it has just assigned (O1), its
            // configurations (R6, R11), or what its snapshot contains (H18).
            (QuorumMessage::LeaderInfo(.., extension), stage)
                if self.leader_has_extensions && stage >= SyncStage::AwaitSyncMode =>
            {
                self.leader_ensemble_id = self.check_origin(core, &extension)?;
                // Without a common id, the zxids could match by coincidence.
                if core.ensemble_id.and(self.leader_ensemble_id).is_some()
                    && let Some(ends) = Extension::decode_ends(&extension)
                {
                    self.snapshot_ends = ends;
                }
                self.store_ensemble_id(core);
                self.on_announced_configs(core, &extension)
            }
            (
                message @ (QuorumMessage::Diff(_)
                | QuorumMessage::Trunc(_)
                | QuorumMessage::Snap(_)),
                SyncStage::AwaitSyncMode,
            ) => self.start_sync(core, message),
            (QuorumMessage::NewLeader(epoch, config), SyncStage::AwaitNewLeader) => {
                self.on_new_leader(core, epoch, &config)
            }
            // H9: an Apache leader may resend transactions that the snapshot already contains.
            (
                QuorumMessage::Proposal(zxid, _)
                | QuorumMessage::Commit(zxid)
                | QuorumMessage::Inform(zxid, _)
                | QuorumMessage::CommitAndActivate(zxid, _)
                | QuorumMessage::InformAndActivate(zxid, ..),
                SyncStage::AwaitNewLeader,
            ) if zxid <= self.snapshot_zxid => Ok(()),
            (QuorumMessage::Proposal(zxid, bytes), stage) if stage >= SyncStage::AwaitNewLeader => {
                self.append(core, PacketKind::PROPOSAL, Txn { zxid, bytes })?;
                if stage >= SyncStage::AwaitUpToDate {
                    // B5: acknowledge each proposal once it is durable.
                    self.queue_ack(core, QuorumMessage::Ack(zxid));
                }
                Ok(())
            }
            (QuorumMessage::Commit(zxid), stage) if stage >= SyncStage::AwaitNewLeader => {
                self.commit(core, zxid)
            }
            (QuorumMessage::Inform(zxid, bytes), stage) if stage >= SyncStage::AwaitNewLeader => {
                self.append(core, PacketKind::INFORM, Txn { zxid, bytes })?;
                self.commit(core, zxid)
            }
            (QuorumMessage::CommitAndActivate(zxid, leader), stage)
                if stage >= SyncStage::AwaitNewLeader =>
            {
                self.commit_and_activate(core, zxid, leader)
            }
            (QuorumMessage::InformAndActivate(zxid, leader, bytes), stage)
                if stage >= SyncStage::AwaitNewLeader =>
            {
                self.append(core, PacketKind::INFORMANDACTIVATE, Txn { zxid, bytes })?;
                self.commit_and_activate(core, zxid, leader)
            }
            (QuorumMessage::UpToDate, SyncStage::AwaitUpToDate) => {
                self.commit_initial_config(core)?;
                self.check_role(core, self.leader)?;
                self.queue_ack(core, QuorumMessage::Ack(self.epoch.zxid(0)));
                self.stage = SyncStage::Following;
                // H13: a quorum has the leader's history, so apply the committed transactions and
                // start serving.
                core.deliver(self.last_committed);
                core.outputs.push_back(Output::Role(self.role()));
                Ok(())
            }
            (QuorumMessage::Ping(zxid), stage) => {
                // B6: reply to PING only while serving.
                if stage == SyncStage::Following {
                    // Q5: include the active sessions in the reply, because only the leader expires
                    // sessions.
                    let pong = QuorumMessage::Pong(zxid, core.take_touched_sessions());
                    // R11: the reply confirms that the announced configuration is durable.
                    if core.disk.is_durable(self.config_ticket) {
                        core.send(self.conn_id, pong);
                    } else {
                        self.pending_acks.push_back((self.config_ticket, pong));
                    }
                }
                Ok(())
            }
            (QuorumMessage::Sync, SyncStage::Following) => {
                // Q2: SYNC replies arrive in request order.
                let token = self.pending_syncs.pop_front();
                let token = token.ok_or_else(|| self.unexpected(PacketKind::SYNC))?;
                core.outputs.push_back(Output::Synced(token));
                Ok(())
            }
            (QuorumMessage::Revalidated(session, is_valid, attached_at), SyncStage::Following) => {
                core.outputs.push_back(Output::Revalidated {
                    session,
                    is_valid,
                    attached_at,
                });
                Ok(())
            }
            (QuorumMessage::Other(_), _) => Ok(()),
            (message, _) => Err(self.unexpected(message.to_packet().kind)),
        }
    }

    fn unexpected(&self, packet: PacketKind) -> EndReason {
        EndReason::UnexpectedPacket {
            packet,
            leader: self.leader,
            stage: self.stage,
        }
    }

    /// Returns the leader's ensemble id, or an error if its history conflicts with ours (O4).
    fn check_origin(&self, core: &Core, extension: &[u8]) -> Result<Option<EnsembleId>, EndReason> {
        let theirs = Extension::decode(extension).unwrap_or_default().origin;
        let ours = core.origin();
        if ours.conflicts_with(theirs) {
            return Err(EndReason::ForeignLeader {
                leader: self.leader,
                theirs,
                ours,
            });
        }
        Ok(theirs.id())
    }

    /// Stores the leader's id, unless it could end up labeling another history (O7).
    fn store_ensemble_id(&self, core: &mut Core) {
        if let Some(id) = self.leader_ensemble_id
            && (self.stage >= SyncStage::AwaitUpToDate || core.history.last_zxid() == Zxid(0))
        {
            core.adopt_ensemble_id(id);
        }
    }

    /// Handles the epoch that the leader proposes in LEADERINFO (P7).
    ///
    /// The learner accepts an epoch that is later than its `acceptedEpoch`, and rejects an earlier
    /// one. If the epoch equals `acceptedEpoch`, the learner sends ACKEPOCH with the current epoch
    /// set to -1.
    fn on_leader_info(&mut self, core: &mut Core, epoch: Epoch) -> Result<(), EndReason> {
        let durable = core.disk.durable();
        let leader = self.leader;
        let accepted = durable.accepted_epoch;
        if epoch < accepted {
            return Err(EndReason::StaleEpoch {
                leader,
                epoch,
                accepted,
            });
        }
        if epoch > Epoch::MAX {
            return Err(EndReason::EpochOutOfRange { leader, epoch });
        }
        let mut last_zxid = durable.last_zxid;
        let mut current_epoch = None;
        if epoch > accepted {
            core.write(Write::AcceptedEpoch(epoch));
            current_epoch = Some(core.candidate().epoch.0.cast_signed());
        } else if core.needs_snapshot && core.last_snap_epoch != epoch {
            // H10: report zxid 0 to force a SNAP. Reporting too low a zxid is safe here, because an
            // ACKEPOCH for an already accepted epoch does not count toward the quorum.
            last_zxid = Zxid(0);
            self.reported_empty_log = true;
        }
        self.epoch = epoch;
        self.stage = SyncStage::AwaitSyncMode;
        // P8: send ACKEPOCH only once the accepted epoch is durable.
        self.queue_ack(core, QuorumMessage::AckEpoch(last_zxid, current_epoch));
        Ok(())
    }

    /// Handles the DIFF, TRUNC or SNAP packet that starts a sync. The leader must send this packet
    /// before any transactions (H9).
    fn start_sync(&mut self, core: &mut Core, message: QuorumMessage) -> Result<(), EndReason> {
        let packet = message.to_packet().kind;
        tracing::info!(
            sid = core.my_id.0,
            leader_sid = self.leader.0,
            epoch = self.epoch.0,
            zxid = %core.history.last_zxid(),
            "syncing from the leader with {packet}"
        );
        if core.may_have_lost_log {
            // W6: persist the `MayHaveLostLog` marker first. If this member crashes during the
            // sync, it must not win an election with a partial history.
            core.write(Write::MayHaveLostLog(true));
        }
        self.store_ensemble_id(core);
        match message {
            QuorumMessage::Snap(last_zxid) => self.stage = SyncStage::AwaitSnapshot(last_zxid),
            // We reported an empty log, so the leader resends its history from the start.
            _ if self.reported_empty_log => return self.truncate(core, Zxid(0)),
            _ if core.needs_snapshot && core.last_snap_epoch != self.epoch => {
                let reason = EndReason::SnapshotRequired {
                    leader: self.leader,
                    packet,
                };
                return Err(self.schedule_snap_sync(core, reason));
            }
            QuorumMessage::Trunc(last_zxid) => return self.truncate(core, last_zxid),
            _ => self.continue_sync_after(core.history.last_zxid()),
        }
        Ok(())
    }

    /// Starts accepting the transactions that follow `last_zxid` from the leader.
    ///
    /// All transactions up to `last_zxid` are considered committed once a quorum has synced with
    /// the leader.
    fn continue_sync_after(&mut self, last_zxid: Zxid) {
        self.stage = SyncStage::AwaitNewLeader;
        self.last_committed = last_zxid;
    }

    fn truncate(&mut self, core: &mut Core, last_zxid: Zxid) -> Result<(), EndReason> {
        let is_in_range = last_zxid >= core.log_start && last_zxid <= core.history.last_zxid();
        // An epoch's transactions are consecutive, so any later one proves that `last_zxid` was
        // logged. The start of an epoch is not a transaction and needs no proof.
        let base = core.history.base_zxid();
        let is_logged = last_zxid.counter() == 0
            || last_zxid == core.log_start
            || last_zxid <= base && last_zxid.epoch() == base.epoch()
            || core.history.contains(last_zxid);
        if !(is_in_range && is_logged) && last_zxid != Zxid(0) {
            // H10: fall back to a SNAP if the log cannot be truncated to this zxid.
            let reason = EndReason::TruncOutsideLog {
                zxid: last_zxid,
                leader: self.leader,
                log_start: core.log_start,
                last_zxid: core.history.last_zxid(),
            };
            return Err(self.schedule_snap_sync(core, reason));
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

    pub(super) fn expects_snapshot(&self, conn_id: QuorumConnId) -> bool {
        self.is_connected(conn_id) && matches!(self.stage, SyncStage::AwaitSnapshot(_))
    }

    pub(super) fn on_snapshot_received(&mut self, core: &mut Core) -> Result<(), EndReason> {
        let SyncStage::AwaitSnapshot(last_zxid) = self.stage else {
            return Err(self.unexpected(PacketKind::SNAP));
        };
        self.check_epoch_accepted(core, PacketKind::SNAP, last_zxid)?;
        core.install_snapshot(last_zxid, std::mem::take(&mut self.snapshot_ends));
        core.last_snap_epoch = self.epoch;
        self.snapshot_zxid = last_zxid;
        self.continue_sync_after(last_zxid);
        Ok(())
    }

    /// Logs the transaction from a PROPOSAL or INFORM packet.
    fn append(&mut self, core: &mut Core, packet: PacketKind, txn: Txn) -> Result<(), EndReason> {
        let zxid = txn.zxid;
        let last_zxid = core.history.last_zxid();
        if !is_successor(last_zxid, zxid) {
            let reason = EndReason::OutOfOrderTxn {
                packet,
                zxid,
                leader: self.leader,
                last_zxid,
            };
            return Err(self.schedule_snap_sync(core, reason));
        }
        self.check_epoch_accepted(core, packet, zxid)
            .map_err(|reason| self.schedule_snap_sync(core, reason))?;
        if Epoch::of(zxid) == self.epoch {
            self.commit_initial_config(core)?;
        }
        if txn.is_reconfig() {
            self.on_reconfig(core, packet, &txn)?;
        }
        core.append(txn);
        Ok(())
    }

    fn check_epoch_accepted(
        &self,
        core: &Core,
        packet: PacketKind,
        zxid: Zxid,
    ) -> Result<(), EndReason> {
        let accepted = core.disk.planned().accepted_epoch;
        if Epoch::of(zxid) > accepted {
            return Err(EndReason::UnacceptedEpoch {
                packet,
                zxid,
                leader: self.leader,
                accepted,
            });
        }
        Ok(())
    }

    /// Schedules a reconnect to the same leader to request a SNAP (H10). Returns `reason`
    /// unchanged.
    ///
    /// Does not schedule anything if the learner has already received a snapshot in this epoch,
    /// because another snapshot would not help.
    fn schedule_snap_sync(&self, core: &mut Core, reason: EndReason) -> EndReason {
        if core.last_snap_epoch != self.epoch {
            core.needs_snapshot = true;
            core.next_leader = Some(self.leader);
        }
        reason
    }

    /// Handles NEWLEADER.
    ///
    /// The learner persists the leader's history, the new epoch and the ensemble id, in that order.
    /// It sends the ACK once all of them are durable (H12).
    fn on_new_leader(
        &mut self,
        core: &mut Core,
        epoch: Zxid,
        config: &[u8],
    ) -> Result<(), EndReason> {
        if epoch != self.epoch.zxid(0) {
            return Err(EndReason::NewLeaderMismatch {
                zxid: epoch,
                leader: self.leader,
                epoch: self.epoch,
            });
        }
        self.on_leader_config(core, config)?;
        if core.disk.planned().current_epoch < self.epoch {
            core.write(Write::CurrentEpoch(self.epoch));
        }
        self.stage = SyncStage::AwaitUpToDate;
        self.store_ensemble_id(core);
        core.mark_log_complete();
        self.queue_ack(core, QuorumMessage::Ack(epoch));
        // Also acknowledge the uncommitted proposals that arrived before NEWLEADER.
        for txn in core.history.after(self.last_committed) {
            self.queue_ack(core, QuorumMessage::Ack(txn.zxid));
        }
        Ok(())
    }

    /// Commits `zxid`, which must be the oldest uncommitted proposal (B5).
    fn commit(&mut self, core: &mut Core, zxid: Zxid) -> Result<(), EndReason> {
        let mut uncommitted = core.history.after(self.last_committed);
        let is_expected = if self.leader_has_extensions {
            // B9: a COMMIT from a `zk-zab` leader covers all proposals up to its zxid.
            zxid > self.last_committed && core.history.contains(zxid)
        } else {
            uncommitted.next().is_some_and(|next| next.zxid == zxid)
        };
        if !is_expected {
            let reason = EndReason::OutOfOrderCommit {
                zxid,
                leader: self.leader,
                last_committed: self.last_committed,
            };
            return Err(self.schedule_snap_sync(core, reason));
        }
        self.last_committed = zxid;
        if self.stage == SyncStage::Following {
            core.deliver(zxid);
        }
        Ok(())
    }

    pub(super) fn check_invariants(&self, core: &Core) {
        let planned = core.disk.planned();
        assert!(
            self.stage < SyncStage::AwaitSyncMode || planned.accepted_epoch == self.epoch,
            "syncing in an epoch that is not acceptedEpoch"
        );
        assert!(
            self.stage < SyncStage::AwaitUpToDate || planned.current_epoch == self.epoch,
            "acknowledged NEWLEADER without writing currentEpoch"
        );
        if self.stage == SyncStage::Following {
            assert!(
                self.last_committed <= core.last_applied,
                "a committed transaction was not delivered"
            );
        } else {
            assert!(
                self.pending_syncs.is_empty(),
                "forwarded a sync before UPTODATE"
            );
        }
        let next_ack = self.pending_acks.front();
        assert!(
            next_ack.is_none_or(|(ticket, _)| !core.disk.is_durable(*ticket)),
            "an acknowledgment is still queued although its write is durable"
        );
    }
}

/// Returns whether `message` is an ACK for a proposal, as opposed to an ACK for NEWLEADER or
/// UPTODATE.
fn is_proposal_ack(message: &QuorumMessage) -> bool {
    matches!(message, QuorumMessage::Ack(zxid) if zxid.counter() > 0)
}
