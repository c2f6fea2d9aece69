//! How a learner comes to have the leader's history: from memory, from the log on disk, or with an image of the tree.
//!
//! What is in memory is chosen, sent, and followed by whatever is proposed from then on, all at once, so that nothing is missing and nothing comes
//! twice. A stretch that is only on disk is sent before, in pieces. It is committed, and does not change.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::QuorumMessage;

use super::super::{Core, Output, QuorumConnId};
use super::learner_handler::{LearnerState, LogCursor};
use super::outbox::Outbox;
use super::resync::PendingResync;
use super::{Leader, Stage};
use crate::history::{History, SyncMode, Txn};

impl Leader {
    /// The end of the history that a learner gets as committed.
    fn last_committed(&self, core: &Core) -> Zxid {
        match self.stage {
            Stage::Broadcasting => core.last_applied,
            // H1
            _ => core.history.last_zxid(),
        }
    }

    /// Does that for all who wait for it.
    pub(super) fn sync_waiting_learners(&mut self, core: &mut Core) {
        for conn_id in self.conn_ids_where(|state| matches!(state, LearnerState::EpochAcked(_))) {
            if let LearnerState::EpochAcked(last) = self.learners[&conn_id].state {
                self.sync_learner(core, conn_id, last);
            }
        }
    }

    /// Begins to give its history to a learner whose log ends with this one.
    pub(super) fn sync_learner(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        peer_last_zxid: Zxid,
    ) {
        let learner = self.learners.get_mut(&conn_id).expect("it has said so");
        if self.stage == Stage::Broadcasting && !core.is_voter(learner.id) {
            // H2: nobody tells it what is proposed, and that may be what it has asked for on its last connection.
            let proposed = learner.sync_after_commit;
            let proposed = proposed.unwrap_or_else(|| core.history.last_zxid());
            learner.sync_after_commit = Some(proposed);
            if core.last_applied < proposed {
                return;
            }
        }
        let (id, wants_snapshot) = (learner.id, learner.wants_snapshot);
        let resync = id.and_then(|id| self.pending_resyncs.get(&id).copied());
        match resync {
            // H8
            Some(PendingResync::Snapshot) => self.send_snapshot(core, conn_id),
            Some(PendingResync::Truncate(last)) if self.has_quorum_without(core, conn_id) => {
                self.truncate_learner_log(core, conn_id, last)
            }
            // H10
            _ if wants_snapshot => self.send_snapshot(core, conn_id),
            _ => match core
                .history
                .plan_sync(peer_last_zxid, self.last_committed(core))
            {
                // H6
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

    /// Says how the learner begins; false if that was all, or if it begins with an image.
    fn start_sync(&mut self, core: &mut Core, conn_id: QuorumConnId, mode: SyncMode) -> bool {
        if let SyncMode::Trunc(common_zxid) | SyncMode::Diverged(common_zxid) = mode
            && !self.on_learner_diverged(core, conn_id, common_zxid)
        {
            return false;
        }
        match mode {
            SyncMode::Diff => core.send(conn_id, QuorumMessage::Diff(self.last_committed(core))),
            SyncMode::Trunc(last) => core.send(conn_id, QuorumMessage::Trunc(last)),
            SyncMode::Diverged(_) | SyncMode::TooOld => {
                self.send_snapshot(core, conn_id);
                return false;
            }
        }
        true
    }

    /// H16: the learner may have acknowledged what the tree of this leader lacks, and forgets it with the image. If it crashed before the rest came,
    /// the ensemble could forget it too. So the tree has to have the whole log before.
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
            // An image that is being sent is one of the tree that goes.
            for other in
                self.conn_ids_where(|state| matches!(state, LearnerState::SendingSnapshot(_)))
            {
                self.disconnect(core, other);
            }
            core.rebuild();
        }
    }

    /// H7
    fn send_snapshot(&mut self, core: &mut Core, conn_id: QuorumConnId) {
        self.rebuild_tree_if_stale(core, conn_id);
        // The image has all up to here. Its number is beyond whatever else the learner may have, and before the next transaction.
        let last = match core.history.after(core.last_applied).next() {
            Some(next) => Zxid(next.zxid.0 - 1),
            None if self.stage == Stage::Broadcasting => {
                core.last_applied.max(Zxid::new(self.epoch, 0))
            }
            None => core.last_applied,
        };
        core.send(conn_id, QuorumMessage::Snap(last));
        core.outputs.push_back(Output::SendSnapshot(conn_id));
        let learner = self.learners.get_mut(&conn_id).expect("it gets an image");
        learner.is_snap_synced = true;
        learner.state = LearnerState::SendingSnapshot(core.last_applied);
    }

    /// P10
    pub(in super::super) fn on_snapshot_progress(
        &mut self,
        core: &Core,
        now: Duration,
        conn_id: QuorumConnId,
    ) {
        if let Some(learner) = self.learners.get_mut(&conn_id)
            && matches!(learner.state, LearnerState::SendingSnapshot(_))
        {
            learner.last_recv = now;
            self.deadline = now.saturating_add(core.ticks(core.timeouts.init_limit));
        }
    }

    /// Whatever was agreed on meanwhile comes behind the image. There may be more of it than is kept in memory.
    pub(in super::super) fn on_snapshot_sent(&mut self, core: &mut Core, conn_id: QuorumConnId) {
        if let Some(learner) = self.learners.get(&conn_id)
            && let LearnerState::SendingSnapshot(after) = learner.state
        {
            self.continue_sync_after(core, conn_id, after);
        }
    }

    /// The learner has all up to this transaction, and was told how to begin.
    fn continue_sync_after(&mut self, core: &mut Core, conn_id: QuorumConnId, after: Zxid) {
        if after < core.history.base_zxid() {
            self.request_log_chunk(core, conn_id, after, true);
        } else {
            self.finish_sync(core, conn_id, after);
        }
    }

    /// H6: has the log read from behind this transaction on.
    fn request_log_chunk(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        after: Zxid,
        sync_started: bool,
    ) {
        let learner = self.learners.get_mut(&conn_id).expect("it gets a history");
        learner.state = LearnerState::ReadingLog(LogCursor {
            after,
            sync_started,
        });
        core.outputs
            .push_back(Output::ReadLog(conn_id, after, !sync_started));
    }

    /// A piece of the log; `None` if that is not there, or not whole.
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
        // Who has got a part already has nothing to forget. A piece that says so lacks some of what it has, as if the log was purged meanwhile.
        let is_usable = |mode| mode == SyncMode::Diff || !sync_started && mode != SyncMode::TooOld;
        if let Some(((mode, from), chunk)) = plan
            && is_usable(mode)
        {
            // What is not committed for certain is in memory, and memory goes on where this piece began, or ended.
            let base_zxid = core.history.base_zxid();
            let txns = chunk.after(from).take_while(|txn| txn.zxid <= base_zxid);
            let txns: Vec<_> = txns.cloned().collect();
            let last = txns.last().map_or(from, |txn| txn.zxid);
            if last > after || last >= base_zxid || mode != SyncMode::Diff {
                if !sync_started && !self.start_sync(core, conn_id, mode) {
                    return;
                }
                for txn in txns {
                    send_committed_txn(core, conn_id, txn);
                }
                self.continue_sync_after(core, conn_id, last);
                return;
            }
        }
        if sync_started {
            // It comes back, and gets an image.
            self.schedule_resync(conn_id, PendingResync::Snapshot);
            self.disconnect(core, conn_id);
        } else {
            self.send_snapshot(core, conn_id);
        }
    }

    /// Gives the learner what is in memory behind this one. From then on it gets every proposal.
    fn finish_sync(&mut self, core: &mut Core, conn_id: QuorumConnId, after: Zxid) {
        let committed = self.last_committed(core);
        let learner = self.learners.get_mut(&conn_id).expect("it gets a history");
        learner.state = LearnerState::AwaitNewLeaderAck;
        learner.outbox = Outbox::new(committed, learner.has_extensions);
        let is_voter = core.is_voter(learner.id);
        let txns: Vec<_> = core.history.after(after).cloned().collect();
        for txn in txns {
            // H2
            if txn.zxid <= committed {
                send_committed_txn(core, conn_id, txn);
            } else if is_voter {
                core.send(conn_id, QuorumMessage::Proposal(txn.zxid, txn.bytes));
            }
        }
        let epoch = Zxid::new(self.epoch, 0);
        let config: Bytes = core.config.clone();
        core.send(conn_id, QuorumMessage::NewLeader(epoch, config));
    }

    /// H3
    pub(super) fn send_up_to_date(
        &mut self,
        core: &mut Core,
        now: Duration,
        conn_id: QuorumConnId,
    ) {
        if self.stage < Stage::Broadcasting {
            return;
        }
        let learner = self.learners.get_mut(&conn_id).expect("it has the history");
        if learner.state == LearnerState::Synced {
            learner.start_serving(now, self.ping_round);
            core.send(conn_id, QuorumMessage::UpToDate);
        }
    }
}

/// A committed transaction, as part of a history.
fn send_committed_txn(core: &mut Core, conn_id: QuorumConnId, Txn { zxid, bytes }: Txn) {
    core.send(conn_id, QuorumMessage::Proposal(zxid, bytes));
    core.send(conn_id, QuorumMessage::Commit(zxid));
}
