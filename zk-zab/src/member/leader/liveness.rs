//! The leader's timeouts: when it disconnects a learner, and when it steps down.
//!
//! Every timeout measures the time without progress, so slow disks and networks do not trigger it.

use std::time::Duration;

use zk_proto::quorum::{Notification, PeerState, ServerId};

use super::super::heartbeat::heartbeat;
use super::super::{Core, EndReason, Output, QuorumConnId};
use super::{DropReason, Leader, LearnerHandler, LearnerState, Stage};
use crate::election::Election;
use crate::epoch::Epoch;

impl Leader {
    /// Handles the arrival of part of a packet.
    pub(in super::super) fn on_partial_packet(
        &mut self,
        core: &Core,
        now: Duration,
        conn_id: QuorumConnId,
    ) {
        if let Some(learner) = self.learners.get_mut(&conn_id) {
            learner.activity.last_recv = now;
        }
        self.on_learner_progress(core, now, conn_id);
    }

    /// Restarts the timeouts that wait for a learner to receive or persist data (P10, B8).
    pub(in super::super) fn on_learner_progress(
        &mut self,
        core: &Core,
        now: Duration,
        conn_id: QuorumConnId,
    ) {
        if let Some(learner) = self.learners.get_mut(&conn_id) {
            learner.activity.last_progress = now;
            learner.last_ack = now;
            if core.is_voter(learner.id) {
                self.last_progress = now;
            }
        }
    }

    pub(in super::super) fn on_disk_progress(&mut self, now: Duration) {
        self.last_progress = now;
    }

    /// Counts a follower's reply to a probe as a sign of life (B7).
    pub(in super::super) fn on_notification(
        &mut self,
        core: &Core,
        now: Duration,
        from: ServerId,
        notification: &Notification,
    ) {
        if notification.state == PeerState::Following && notification.vote.leader == core.my_id {
            for learner in self
                .learners
                .values_mut()
                .filter(|learner| learner.id == Some(from))
            {
                learner.activity.last_recv = now;
            }
        }
    }

    /// Steps down if the silent followers could elect another leader, and probes quiet ones (B7).
    pub(super) fn check_silent_followers(
        &self,
        core: &mut Core,
        now: Duration,
        election: &mut Election,
    ) -> Result<(), EndReason> {
        let is_silent = |learner: &LearnerHandler| {
            learner.has_extensions && learner.activity.is_silent(core, now)
        };
        if core
            .membership
            .is_quorum(|id| self.learner_matches(id, is_silent))
        {
            return Err(EndReason::QuorumLost { epoch: self.epoch });
        }
        let quiet: Vec<_> = self
            .learners
            .values()
            .filter(|learner| learner.is_follower && learner.has_extensions)
            .filter(|learner| learner.activity.is_quiet(core, now))
            .filter_map(|learner| learner.id)
            .collect();
        if !quiet.is_empty() && core.take_probe_turn(now) {
            quiet.into_iter().for_each(|id| election.probe(id));
        }
        Ok(())
    }

    /// Steps down if a voter is LOOKING again after `leader.maxTimeToWaitForEpoch` (P12).
    pub(in super::super) fn on_supporter_looking(
        &self,
        core: &Core,
        now: Duration,
    ) -> Result<(), EndReason> {
        let waited = now.saturating_sub(self.elected_at);
        let is_overdue = core.timeouts.max_epoch_wait.is_some_and(|max| waited > max);
        if self.stage == Stage::AwaitFollowerInfo && is_overdue {
            Err(EndReason::MaxEpochWaitExceeded)
        } else {
            Ok(())
        }
    }

    /// Steps down if so many voters have moved on that the rest cannot form a quorum (E17).
    pub(in super::super) fn check_support(
        &self,
        core: &Core,
        election: &Election,
    ) -> Result<(), EndReason> {
        let may_join = |id| !election.has_moved_on(id) || self.learner_matches(id, |_| true);
        if self.stage == Stage::Broadcasting || core.membership.is_quorum(may_join) {
            Ok(())
        } else {
            Err(EndReason::VotersMovedOn)
        }
    }

    /// Requests the votes of the voters that have not connected, which may have moved on before
    /// they could notify this member (E17).
    pub(super) fn probe_absent_voters(
        &self,
        core: &mut Core,
        now: Duration,
        election: &mut Election,
    ) {
        if self.has_quorum(core, |_| true) || !core.take_probe_turn(now) {
            return;
        }
        for id in core.membership.voters() {
            if id != core.my_id && !self.learner_matches(id, |_| true) {
                election.probe(id);
            }
        }
    }

    /// Steps down if the new epoch has stopped making progress.
    pub(super) fn check_epoch_progress(
        &mut self,
        core: &mut Core,
        now: Duration,
    ) -> Result<(), EndReason> {
        let accepted = core.disk.durable().accepted_epoch;
        if self.stage == Stage::AwaitFollowerInfo && accepted >= Epoch::MAX {
            return Err(EndReason::EpochsExhausted { accepted });
        }
        if self.has_quorum(core, |_| true) {
            self.last_quorum = now;
        }
        let timeout = core.timeouts.quorum_wait(core.quorum_failures);
        if core.has_timed_out(now, self.last_quorum, timeout) {
            core.quorum_failures = core.quorum_failures.saturating_add(1);
            return Err(EndReason::NoQuorumConnected { timeout });
        }
        // P10: `initLimit` bounds the time without progress.
        if core.has_timed_out(now, self.last_progress, core.timeouts.init()) {
            Err(EndReason::QuorumTimedOut)
        } else {
            Ok(())
        }
    }

    /// Steps down if the leader's disk has stalled while a quorum of followers is ahead of it
    /// (B11).
    pub(super) fn check_own_disk(&mut self, core: &Core, now: Duration) -> Result<(), EndReason> {
        let is_ahead = |learner: &LearnerHandler| match self.stage {
            Stage::AwaitFollowerInfo | Stage::AwaitAckEpoch => learner.counts_for_epoch,
            Stage::AwaitNewLeaderAck => learner.state >= LearnerState::Synced,
            Stage::Broadcasting => learner.last_acked > core.disk.durable().last_zxid,
        };
        if !core
            .membership
            .is_quorum(|id| self.learner_matches(id, is_ahead))
        {
            self.last_caught_up = now;
        }
        let since = self.last_caught_up.max(core.last_disk_progress);
        let timeout = core.timeouts.sync();
        if core.has_timed_out(now, since, timeout) {
            Err(EndReason::DiskStalled { timeout })
        } else {
            Ok(())
        }
    }

    pub(super) fn disconnect_unresponsive_learners(&mut self, core: &mut Core, now: Duration) {
        let is_broadcasting = self.stage == Stage::Broadcasting;
        let timed_out = self.learners.iter_mut().filter_map(|(conn_id, learner)| {
            Some((
                *conn_id,
                learner.check_timeouts(core, now, is_broadcasting)?,
            ))
        });
        for (conn_id, reason) in timed_out.collect::<Vec<_>>() {
            self.disconnect(core, conn_id, reason);
        }
    }

    pub(super) fn send_heartbeats(&self, core: &mut Core) {
        // Learners wait for as long as the epoch is being established, which P10 bounds.
        let has_progress = self.stage < Stage::Broadcasting;
        for (conn_id, learner) in &self.learners {
            if learner.has_extensions {
                let output = Output::Heartbeat(*conn_id, heartbeat(has_progress));
                core.outputs.push_back(output);
            }
        }
    }
}

impl LearnerHandler {
    fn check_timeouts(
        &mut self,
        core: &Core,
        now: Duration,
        is_broadcasting: bool,
    ) -> Option<DropReason> {
        let expired = |since, timeout| core.has_timed_out(now, since, timeout).then_some(timeout);
        let timeouts = &core.timeouts;
        let is_synced = self.state >= LearnerState::Synced;
        let must_ack = is_broadcasting && is_synced && self.is_follower;
        if !must_ack || self.last_acked >= core.history.last_zxid() {
            self.last_ack = now;
        }
        if self.last_acked >= core.last_applied {
            self.last_caught_up = now;
        }
        // B7: no client depends on the connection yet, and the epoch may be waiting for it.
        if self.has_extensions
            && !is_broadcasting
            && self.activity.is_silent(core, now)
            && let Some(timeout) = timeouts.silence()
        {
            return Some(DropReason::Silent { timeout });
        }
        let limit = if is_synced {
            timeouts.sync()
        } else {
            timeouts.init()
        };
        if is_broadcasting && let Some(timeout) = expired(self.activity.last_progress, limit) {
            return Some(DropReason::NoProgress { timeout });
        }
        // B8: a follower gets more time if the quorum is no faster, because disconnecting it would
        // only force an election.
        expired(self.last_ack.max(self.last_caught_up), timeouts.sync())
            .or_else(|| expired(self.last_ack, timeouts.disk_stall()))
            .map(|timeout| DropReason::Stalled { timeout })
    }
}
