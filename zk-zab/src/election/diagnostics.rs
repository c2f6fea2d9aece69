//! The log messages that explain why a member does not vote or lead, or ignores a peer.

use std::collections::BTreeSet;
use std::time::Duration;

use zk_proto::Zxid;
use zk_proto::quorum::{MemberConfig, ServerId, Vote};

use super::Election;
use crate::origin::{FOREIGN_HISTORY_REMEDY, Origin};

/// The minimum interval between log messages about a condition that persists.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

impl Election {
    /// Logs why a member that may have lost its log has started to vote (L2, L5).
    pub(super) fn log_vote_without_log(&self, vote: Vote) {
        let sid = self.my_id.0;
        if self.candidate.consent.is_some() {
            tracing::info!(sid, zxid = %vote.zxid, "voting with the data that this server has");
        } else if vote.zxid != Zxid(0) || !self.candidate.is_new() {
            tracing::warn!(
                sid,
                leader_sid = vote.leader.0,
                zxid = %vote.zxid,
                "too few voters have their data to form a quorum; voting for the newest surviving \
                 history. If disks were lost, so are the writes that reached only those disks"
            );
        } else {
            tracing::info!(sid, "all voters are empty; voting to start a new ensemble");
        }
    }

    /// Logs periodically what a voter that may have lost its log is waiting for.
    pub(super) fn log_abstention(&mut self, now: Duration) {
        let is_waiting = self.may_have_lost_log()
            && self.candidate.consent.is_none()
            && self.membership.committed.is_voter(self.my_id)
            && self.looking.initial_vote.is_none();
        if !is_waiting || now < self.looking.abstention_log_at {
            return;
        }
        self.looking.abstention_log_at = now.saturating_add(LOG_INTERVAL);
        let absent = self
            .reports
            .absent_voters(&self.membership.committed, self.my_id);
        if !self.candidate.may_have_lost_log {
            tracing::warn!(
                sid = self.my_id.0,
                "not voting, because this server's data has no ensemble id and may be foreign; it \
                 is replaced once the others have a leader (absent voters: {absent:?}). If it is \
                 this ensemble's, copy version-2/ensembleId from another member and restart"
            );
            return;
        }
        if !absent.is_empty() && self.reports.are_all_empty(&self.candidate) {
            tracing::warn!(
                sid = self.my_id.0,
                "not voting, because this server is empty and the voters {absent:?} may have data; \
                 start them. To start an empty ensemble without them, create the file `initialize` \
                 in the dataDir of a quorum of members, and restart those"
            );
            return;
        }
        let quorum = &self.membership.committed;
        let own = self.candidate.vote(self.my_id);
        let newest = self.reports.newest_history(quorum, own).unwrap_or(own);
        let remedy = match self.reports.lost_zxid(&self.candidate, newest) {
            _ if !absent.is_empty() => {
                format!("start the voters {absent:?}. If they cannot return")
            }
            Some(zxid) => format!(
                "zxid {zxid} was logged, but no voter still has it. Check that dataDir and \
                 dataLogDir are mounted on all voters. If you changed the files on purpose, or \
                 have no better copy"
            ),
            None if self.membership.strict_bootstrap => {
                "zkServerLite.strictBootstrap is enabled. If the data is gone".into()
            }
            None => "the other voters must elect a leader. If they cannot".into(),
        };
        tracing::warn!(
            sid = self.my_id.0,
            "not voting, because this server is new or has lost data; {remedy}, accept the loss of \
             writes. Server {} has the newest history here (zxid {}), so repair it first if it has \
             lost data. Then repair just enough others to complete a quorum with it, and restart \
             them. To repair this server, run `{}`",
            newest.leader,
            newest.zxid,
            self.repair_command
        );
    }

    /// Logs periodically that only the pending configuration keeps this member from leading (R7).
    pub(super) fn log_wait_for_pending_config(
        &mut self,
        now: Duration,
        supporters: &BTreeSet<ServerId>,
    ) {
        let Some(pending) = &self.membership.pending else {
            return;
        };
        let is_supporter = |id| supporters.contains(&id);
        let is_waiting = self.vote.leader == self.my_id
            && self.membership.committed.is_quorum(is_supporter)
            && !pending.is_quorum(is_supporter);
        if !is_waiting || now < self.looking.pending_config_log_at {
            return;
        }
        self.looking.pending_config_log_at = now.saturating_add(LOG_INTERVAL);
        let voters: Vec<_> = pending.voters().map(|id| id.0).collect();
        let absent = pending.voters().filter(|id| !is_supporter(*id));
        let absent: Vec<_> = absent.map(|id| id.0).collect();
        tracing::warn!(
            sid = self.my_id.0,
            "waiting for the pending configuration {:x}: a reconfiguration was interrupted, so this \
             server also needs a quorum of the new voters {voters:?} to lead; start the servers \
             {absent:?}, or check that they can reach its election port",
            pending.version().0
        );
    }

    pub(super) fn log_conflict(&mut self, now: Duration, peer: ServerId, theirs: Origin) {
        if now >= self.next_conflict_log {
            self.next_conflict_log = now.saturating_add(LOG_INTERVAL);
            tracing::error!(
                sid = self.my_id.0,
                peer_sid = peer.0,
                "ignoring server {peer}, because its data belongs to {theirs} and this server's \
                 data belongs to {}; {FOREIGN_HISTORY_REMEDY}",
                self.candidate.origin
            );
        }
    }

    pub(super) fn log_reconfig_peer(&self, peer: ServerId) {
        tracing::warn!(
            sid = self.my_id.0,
            peer_sid = peer.0,
            "a peer has other voters from a reconfiguration, but this server has \
             reconfigEnabled=false; set reconfigEnabled=true or copy its server.N lines"
        );
    }

    pub(super) fn log_unreadable_config(&self, leader: ServerId) {
        tracing::error!(
            sid = self.my_id.0,
            leader_sid = leader.0,
            "cannot parse the configuration of leader {leader}, so this server neither votes nor \
             serves; compare the lines in /zookeeper/config with {}, and reconfigure the ensemble \
             or upgrade this server",
            MemberConfig::FORMAT
        );
    }

    pub(super) fn log_differing_voters(&self, peer: ServerId, theirs: &[ServerId]) {
        let theirs: Vec<_> = theirs.iter().map(|id| id.0).collect();
        let ours: Vec<_> = self.membership.committed.voters().map(|id| id.0).collect();
        tracing::warn!(
            sid = self.my_id.0,
            "server {peer} lists the voters {theirs:?}, but this server lists {ours:?}; unless a \
             membership change is in progress, give all members the same server.N lines. Add or \
             remove only one voter at a time"
        );
    }
}
