//! Learner synchronization from the in-memory history, the on-disk log or a snapshot.
//!
//! The leader sends the in-memory history and subscribes the learner to new proposals in a single
//! step, so no transaction is skipped or duplicated. If the learner needs older transactions, the
//! leader first reads them from disk and sends them in chunks. This is safe because those
//! transactions are committed and cannot change.

use std::time::Duration;

use zk_proto::Zxid;
use zk_proto::quorum::{LearnerInfo, QuorumMessage};

use super::super::{Core, Output, QuorumConnId};
use super::learner_handler::{LearnerState, LogCursor};
use super::outbox::Outbox;
use super::resync::PendingResync;
use super::{DropReason, Leader, Stage};
use crate::history::{History, SyncMode, Txn};
use crate::origin::Extension;

impl Leader {
    fn log_sync(&self, core: &Core, conn_id: QuorumConnId, packet: &str, zxid: Zxid) {
        let learner_sid = self.learners.get(&conn_id).and_then(|learner| learner.id);
        tracing::info!(
            sid = core.my_id.0,
            learner_sid = learner_sid.map(|id| id.0),
            epoch = self.epoch.0,
            %zxid,
            "syncing learner with {packet}"
        );
    }

    /// Returns the last zxid that is treated as committed when syncing a learner.
    pub(super) fn last_committed(&self, core: &Core) -> Zxid {
        match self.stage {
            Stage::Broadcasting => core.last_applied,
            // H1: a new leader commits its entire log, including unacknowledged transactions.
            _ => core.history.last_zxid(),
        }
    }

    /// Starts syncing every learner that has sent ACKEPOCH and is waiting to be synced.
    pub(super) fn sync_waiting_learners(&mut self, core: &mut Core) {
        for conn_id in self.conn_ids_where(|state| matches!(state, LearnerState::EpochAcked(_))) {
            if let LearnerState::EpochAcked(last) = self.learners[&conn_id].state {
                self.sync_learner(core, conn_id, last);
            }
        }
    }

    /// Starts syncing a learner whose log ends at `peer_last_zxid`.
    pub(super) fn sync_learner(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        peer_last_zxid: Zxid,
    ) {
        let learner = &self.learners[&conn_id];
        let wants_snapshot = learner.wants_snapshot;
        let resync = learner
            .id
            .and_then(|id| self.pending_resyncs.get(&id).copied());
        match resync {
            // H8: continue a pending two-step resync.
            Some(PendingResync::Snapshot) => self.send_snapshot(core, conn_id),
            Some(PendingResync::Truncate(last)) if self.has_quorum_without(core, conn_id) => {
                self.truncate_learner_log(core, conn_id, last)
            }
            // H10: the learner requested a SNAP.
            _ if wants_snapshot => self.send_snapshot(core, conn_id),
            _ => match core
                .history
                .plan_sync(peer_last_zxid, self.last_committed(core))
            {
                // H6: the on-disk log still has the transactions that were evicted from memory.
                (SyncMode::TooOld, _) if peer_last_zxid >= core.log_start => {
                    self.request_log_chunk(core, conn_id, peer_last_zxid, false)
                }
                (mode, after) => {
                    if self.start_sync(core, conn_id, mode) {
                        self.finish_sync(core, conn_id, after);
                    }
                }
            },
        }
    }

    /// Sends DIFF, TRUNC or SNAP, and returns whether transactions should follow immediately.
    ///
    /// Returns `false` after a SNAP, or if the learner was disconnected for a two-step resync.
    fn start_sync(&mut self, core: &mut Core, conn_id: QuorumConnId, mode: SyncMode) -> bool {
        if let SyncMode::Trunc(common_zxid) | SyncMode::Diverged(common_zxid) = mode
            && !self.on_learner_diverged(core, conn_id, common_zxid)
        {
            return false;
        }
        self.announce_configs(core, conn_id, false);
        match mode {
            SyncMode::Diff => {
                let last = self.last_committed(core);
                self.log_sync(core, conn_id, "DIFF", last);
                core.send(conn_id, QuorumMessage::Diff(last));
            }
            SyncMode::Trunc(last) => {
                self.log_sync(core, conn_id, "TRUNC", last);
                core.send(conn_id, QuorumMessage::Trunc(last));
            }
            SyncMode::Diverged(_) | SyncMode::TooOld => {
                self.send_snapshot(core, conn_id);
                return false;
            }
        }
        true
    }

    /// Rebuilds the data tree from the log if the tree is missing transactions that the learner may
    /// have acknowledged (H16).
    ///
    /// A learner discards its log when it installs a snapshot, so the snapshot must include those
    /// transactions. Otherwise, the ensemble could lose them permanently if the learner crashed
    /// before receiving them again.
    fn rebuild_tree_if_stale(&mut self, core: &mut Core, conn_id: QuorumConnId) {
        let learner = &self.learners[&conn_id];
        let may_have_acked = match learner.state {
            _ if learner.wants_snapshot => core.history.last_zxid(),
            LearnerState::EpochAcked(last)
            | LearnerState::ReadingLog(LogCursor { after: last, .. }) => last,
            _ => Zxid(0),
        };
        let is_tree_stale = core.last_applied < may_have_acked.min(core.history.last_zxid());
        if self.stage == Stage::AwaitNewLeaderAck && is_tree_stale {
            // Abort snapshots in progress, since they read from the tree being replaced.
            for other in
                self.conn_ids_where(|state| matches!(state, LearnerState::SendingSnapshot(_)))
            {
                self.disconnect(core, other, DropReason::SnapshotInterrupted);
            }
            core.rebuild();
        }
    }

    /// Sends SNAP and starts streaming a fuzzy snapshot (H7).
    fn send_snapshot(&mut self, core: &mut Core, conn_id: QuorumConnId) {
        self.rebuild_tree_if_stale(core, conn_id);
        // Label the snapshot with the zxid just before the next transaction, so that the learner
        // treats it as newer than any data it already has.
        let last = match core.history.after(core.last_applied).next() {
            Some(next) => Zxid(next.zxid.0 - 1),
            None if self.stage == Stage::Broadcasting => core.last_applied.max(self.epoch.zxid(0)),
            None => core.last_applied,
        };
        // Until the epoch is established, the tree may include the pending reconfig.
        self.announce_configs(core, conn_id, self.stage != Stage::Broadcasting);
        // H18: tell the learner what the snapshot contains, so that it need not keep its own copy.
        let mut ends = core.history.epoch_ends.clone();
        ends.truncate(last);
        if self.learners[&conn_id].has_extensions && !ends.is_empty() {
            let text = Extension::with_origin(core.origin()).encode_with_ends(&ends);
            let info = QuorumMessage::LeaderInfo(self.epoch.zxid(0), LearnerInfo::PROTOCOL, text);
            core.send(conn_id, info);
        }
        self.log_sync(core, conn_id, "SNAP", last);
        core.send(conn_id, QuorumMessage::Snap(last));
        core.outputs.push_back(Output::SendSnapshot(conn_id));
        let learner = self.learner_mut(conn_id);
        learner.is_snap_synced = true;
        learner.state = LearnerState::SendingSnapshot(core.last_applied);
    }

    /// Sends the transactions that were committed during the snapshot transfer, reading them from
    /// disk if necessary.
    pub(in super::super) fn on_snapshot_sent(&mut self, core: &mut Core, conn_id: QuorumConnId) {
        if let Some(learner) = self.learners.get(&conn_id)
            && let LearnerState::SendingSnapshot(after) = learner.state
        {
            self.continue_sync_after(core, conn_id, after);
        }
    }

    /// Continues syncing a learner by sending the transactions that are later than the zxid
    /// `after`.
    fn continue_sync_after(&mut self, core: &mut Core, conn_id: QuorumConnId, after: Zxid) {
        if after < core.history.base_zxid() {
            self.request_log_chunk(core, conn_id, after, true);
        } else {
            self.finish_sync(core, conn_id, after);
        }
    }

    /// Requests the next chunk of the on-disk log (H6). The chunk must contain the transactions
    /// that follow the given zxid.
    fn request_log_chunk(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        after: Zxid,
        sync_started: bool,
    ) {
        let learner = self.learner_mut(conn_id);
        learner.state = LearnerState::ReadingLog(LogCursor {
            after,
            sync_started,
        });
        core.outputs.push_back(Output::ReadLog {
            conn_id,
            after,
            allow_snapshot: !sync_started,
        });
    }

    /// Sends a log chunk to the learner. `chunk` is `None` if the log is missing or incomplete.
    pub(in super::super) fn on_log_read(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        chunk: Option<(Zxid, Vec<Txn>)>,
    ) {
        let learner = self.learners.get(&conn_id);
        let Some(LearnerState::ReadingLog(LogCursor {
            after,
            sync_started,
        })) = learner.map(|learner| learner.state)
        else {
            return;
        };
        let committed = self.last_committed(core);
        let chunk = chunk.and_then(|(base_zxid, txns)| History::try_new(base_zxid, txns));
        let plan = chunk.map(|chunk| (chunk.plan_sync(after, committed), chunk));
        // Once the sync has started, only DIFF is valid. Any other mode means that the chunk does
        // not continue from the last transaction sent, for example because the log was purged.
        let is_usable = |mode| mode == SyncMode::Diff || !sync_started && mode != SyncMode::TooOld;
        if let Some(((mode, from), chunk)) = plan
            && is_usable(mode)
        {
            // Send only the transactions that precede the in-memory history. Any transaction that
            // may be uncommitted is still in memory, and is sent by `finish_sync`.
            let base_zxid = core.history.base_zxid();
            let txns = chunk.after(from).take_while(|txn| txn.zxid <= base_zxid);
            let txns: Vec<_> = txns.cloned().collect();
            let last = txns.last().map_or(from, |txn| txn.zxid);
            if last > after || last >= base_zxid || mode != SyncMode::Diff {
                if !sync_started && !self.start_sync(core, conn_id, mode) {
                    return;
                }
                self.announce_configs(core, conn_id, false);
                for txn in txns {
                    send_committed_txn(core, conn_id, txn);
                }
                self.continue_sync_after(core, conn_id, last);
                return;
            }
        }
        if sync_started {
            // It is too late to switch to SNAP on this connection, so send a SNAP when the learner
            // reconnects.
            self.schedule_resync(conn_id, PendingResync::Snapshot);
            self.disconnect(core, conn_id, DropReason::LogUnavailable { zxid: after });
        } else {
            self.send_snapshot(core, conn_id);
        }
    }

    /// Sends the in-memory transactions that follow the given zxid, and then sends NEWLEADER.
    ///
    /// From this point on, the learner is included in the leader's broadcasts.
    fn finish_sync(&mut self, core: &mut Core, conn_id: QuorumConnId, after: Zxid) {
        self.announce_configs(core, conn_id, false);
        let committed = self.last_committed(core);
        // R9: an Apache learner activates the configuration in NEWLEADER when UPTODATE arrives, so
        // an outstanding reconfig must follow that packet.
        let config = match self.stage {
            Stage::Broadcasting => &core.membership.committed,
            _ => core.membership.latest(),
        };
        let new_leader = QuorumMessage::NewLeader(self.epoch.zxid(0), config.to_string().into());
        let mut new_leader = Some(new_leader);
        let learner = self.learner_mut(conn_id);
        learner.state = LearnerState::AwaitNewLeaderAck;
        learner.outbox = Outbox::new(committed, learner.has_extensions);
        let txns: Vec<_> = core.history.after(after).cloned().collect();
        for txn in txns {
            // H2: send the committed transactions first. Then send the outstanding proposals,
            // unless the learner is an observer.
            if txn.zxid <= committed {
                send_committed_txn(core, conn_id, txn);
            } else if learner.is_follower {
                let first = new_leader.take_if(|_| txn.is_reconfig());
                for message in first.into_iter().chain(learner.outbox.propose(txn)) {
                    core.send(conn_id, message);
                }
            }
        }
        if let Some(message) = new_leader {
            core.send(conn_id, message);
        }
    }

    /// Sends UPTODATE to a synced learner. Does nothing if the leader has not started broadcasting.
    ///
    /// Commits that follow NEWLEADER are held back until UPTODATE has been sent, because some
    /// Apache ZooKeeper releases cannot handle them earlier (H3).
    pub(super) fn send_up_to_date(
        &mut self,
        core: &mut Core,
        now: Duration,
        conn_id: QuorumConnId,
    ) {
        if self.stage == Stage::Broadcasting
            && let Some(learner) = self.learners.get_mut(&conn_id)
            && learner.state == LearnerState::Synced
        {
            learner.start_serving(now, self.ping_round);
            core.send(conn_id, QuorumMessage::UpToDate);
        }
    }
}

/// Sends a committed transaction as a PROPOSAL and COMMIT pair.
fn send_committed_txn(core: &mut Core, conn_id: QuorumConnId, Txn { zxid, bytes }: Txn) {
    core.send(conn_id, QuorumMessage::Proposal(zxid, bytes));
    core.send(conn_id, QuorumMessage::Commit(zxid));
}
