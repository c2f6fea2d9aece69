//! Member state that is shared by the election, leader and learner phases.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use zk_proto::quorum::{QuorumMessage, ServerId, TouchedSession};
use zk_proto::{SessionId, Zxid};

use super::output::{Counters, Output, QuorumConnId};
use super::{EndReason, Timeouts};
use crate::disk::{DiskTracker, Ticket, Write};
use crate::election::Candidate;
use crate::epoch::Epoch;
use crate::epoch_ends::EpochEnds;
use crate::history::{History, Txn};
use crate::membership::Membership;
use crate::origin::{EnsembleId, Origin};
use crate::quorum_config::QuorumConfig;

/// The minimum time between probes. Each notification restarts an Apache member's 200 ms wait for
/// better votes, so more frequent probes would keep it from ending its election.
pub(super) const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Core {
    pub(super) my_id: ServerId,
    pub(super) membership: Membership,
    /// With reconfiguration disabled, the latest version that is known to have this member's
    /// quorums (E16).
    pub(super) equivalent_version: Zxid,
    pub(super) timeouts: Timeouts,
    pub(super) disk: DiskTracker,
    /// When the disk last completed a write or was idle.
    pub(super) last_disk_progress: Duration,
    /// No timeout expires before this time, because this member has just stalled (B10).
    pub(super) grace_until: Duration,
    /// The peer timeout does not expire before this time, because a peer may be busy (B7).
    pub(super) pauses_until: Duration,
    /// The earliest time for the next probes on the election port (P11).
    pub(super) next_probe: Duration,
    /// How many elections this member has won in vain since it last had a leader (P11).
    pub(super) quorum_failures: u32,
    /// How often this member has timed out waiting for LEADERINFO since it last had a leader (P11).
    pub(super) leader_info_timeouts: u32,
    /// How many epochs this member has proposed since it last took part in a term that served (P13).
    pub(super) failed_terms: u32,
    pub(super) history: History,
    /// The zxid at which the on-disk log starts. The log contains every later transaction, and a
    /// snapshot covers everything up to this zxid.
    pub(super) log_start: Zxid,
    /// The zxid of the last transaction delivered to the replica.
    pub(super) last_applied: Zxid,
    /// Whether this member may have lost transactions that it acknowledged. Cleared when a sync
    /// with a leader completes.
    pub(super) may_have_lost_log: bool,
    /// See [`RecoveredState::last_known_zxid`](super::RecoveredState::last_known_zxid).
    pub(super) last_known_zxid: Zxid,
    /// See [`RecoveredState::consent`](super::RecoveredState::consent).
    pub(super) consent: Option<Epoch>,
    pub(super) ensemble_id: Option<EnsembleId>,
    pub(super) ensemble_id_seed: u64,
    /// The highest zxid counter to use within an epoch.
    pub(super) max_zxid_counter: u32,
    /// Whether the next sync must be a SNAP because the local log is unusable.
    pub(super) needs_snapshot: bool,
    /// The epoch in which this member last received a snapshot.
    pub(super) last_snap_epoch: Epoch,
    /// If set, the member skips the next election and accepts this leader (H10, R5).
    pub(super) next_leader: Option<ServerId>,
    pub(super) last_conn_id: u64,
    pub(super) counters: Counters,
    /// The recently active sessions of local clients, with their timeouts in milliseconds.
    pub(super) touched_sessions: BTreeMap<SessionId, i32>,
    pub(super) outputs: VecDeque<Output>,
}

impl Core {
    pub(super) fn next_conn_id(&mut self) -> QuorumConnId {
        self.last_conn_id += 1;
        QuorumConnId(self.last_conn_id)
    }

    pub(super) fn send(&mut self, conn_id: QuorumConnId, message: QuorumMessage) {
        match message {
            QuorumMessage::Diff(_) | QuorumMessage::Trunc(_) => self.counters.diff_syncs += 1,
            QuorumMessage::Snap(_) => self.counters.snap_syncs += 1,
            _ => {}
        }
        self.outputs.push_back(Output::Send(conn_id, message));
    }

    pub(super) fn close(&mut self, conn_id: QuorumConnId) {
        self.outputs.push_back(Output::Close(conn_id));
    }

    pub(super) fn write(&mut self, write: Write) -> Ticket {
        let ticket = self.disk.issue(&write);
        self.outputs.push_back(Output::Write(ticket, write));
        ticket
    }

    /// Returns the durable state by which this member's history is compared with others.
    pub(super) fn candidate(&self) -> Candidate {
        let durable = self.disk.durable();
        Candidate {
            // L1: `currentEpoch` may have outlived the history that it stands for.
            epoch: if self.may_have_lost_log {
                Epoch::of(durable.last_zxid)
            } else {
                durable.current_epoch
            },
            accepted_epoch: durable.accepted_epoch,
            last_zxid: durable.last_zxid,
            may_have_lost_log: self.may_have_lost_log,
            last_known_zxid: self.last_known_zxid,
            consent: self.consent.filter(|_| self.may_have_lost_log),
            origin: self.origin(),
        }
    }

    pub(super) fn origin(&self) -> Origin {
        Origin::new(self.ensemble_id, self.history.last_zxid())
    }

    /// Stores `id`, unless this member already has one.
    pub(super) fn adopt_ensemble_id(&mut self, id: EnsembleId) {
        if self.ensemble_id.is_none() {
            tracing::info!(
                sid = self.my_id.0,
                "this server now belongs to ensemble {id}"
            );
            self.ensemble_id = Some(id);
            self.write(Write::EnsembleId(id));
        }
    }

    /// Clears the on-disk `MayHaveLostLog` marker (W6).
    ///
    /// Writes are executed in order, so the marker is cleared only after the leader's complete
    /// history has been written to disk.
    pub(super) fn mark_log_complete(&mut self) {
        if std::mem::take(&mut self.may_have_lost_log) {
            self.write(Write::MayHaveLostLog(false));
        }
    }

    /// Appends a transaction to the in-memory history and starts writing it to the log.
    ///
    /// The transaction must follow the last one in the history and belong to an accepted epoch.
    pub(super) fn append(&mut self, txn: Txn) {
        let epoch = Epoch::of(txn.zxid);
        // W2: persist `currentEpoch` before logging any transaction from that epoch.
        if epoch > self.disk.planned().current_epoch {
            self.write(Write::CurrentEpoch(epoch));
        }
        self.history.push(txn.clone());
        self.write(Write::Append(txn));
    }

    /// Returns the latest version that this member can work with as it is.
    pub(super) fn known_version(&self) -> Zxid {
        self.membership
            .committed
            .version()
            .max(self.equivalent_version)
    }

    /// Lets a static member work with `config`, if that has the same quorums as its own (E16).
    pub(super) fn accept_if_equivalent(&mut self, config: &QuorumConfig) -> bool {
        let is_equivalent = config.has_same_quorums(&self.membership.committed);
        if is_equivalent {
            self.equivalent_version = config.version();
        }
        is_equivalent
    }

    /// Replaces the pending configuration. One that is not later than the committed configuration
    /// counts as `None`.
    pub(super) fn set_pending_config(&mut self, config: Option<QuorumConfig>) {
        let committed = self.membership.committed.version();
        let config = config
            .filter(|config| config.version() > committed)
            .map(Arc::new);
        if self.membership.pending != config {
            self.membership.pending.clone_from(&config);
            self.write(Write::PendingConfig(config));
            self.publish_membership();
        }
    }

    /// Activates a committed configuration, unless this member already has it or a later one.
    pub(super) fn commit_config(&mut self, config: Arc<QuorumConfig>) {
        if config.version() > self.membership.committed.version() {
            self.store_committed_config(config);
            self.publish_membership();
        }
    }

    /// Activates a later configuration. The caller must publish the membership.
    pub(super) fn store_committed_config(&mut self, config: Arc<QuorumConfig>) {
        let version = config.version();
        tracing::info!(
            sid = self.my_id.0,
            config = config.to_string().replace('\n', " "),
            "activating a new configuration"
        );
        if config.voters().count().is_multiple_of(2) && !config.is_hierarchical() {
            tracing::warn!("an even number of voters tolerates no more failures than one fewer");
        }
        self.membership
            .pending
            .take_if(|pending| pending.version() <= version);
        self.membership.committed = Arc::clone(&config);
        self.write(Write::CommittedConfig(config));
    }

    /// Activates the pending configuration, if any.
    pub(super) fn commit_pending_config(&mut self) {
        if let Some(config) = self.membership.pending.clone() {
            self.commit_config(config);
        }
    }

    pub(super) fn publish_membership(&mut self) {
        self.outputs
            .push_back(Output::Membership(self.membership.clone()));
    }

    /// Returns the reason for ending a role that the committed configuration does not allow.
    pub(super) fn reconfigured(&self) -> EndReason {
        EndReason::Reconfigured {
            version: self.membership.committed.version(),
        }
    }

    /// Requests a rebuild of the replica from the whole log, including uncommitted transactions.
    pub(super) fn rebuild(&mut self) {
        self.outputs.push_back(Output::Rebuild);
        self.last_applied = self.history.last_zxid();
    }

    /// Replaces the log and the replica with the staged snapshot at `zxid`.
    pub(super) fn install_snapshot(&mut self, zxid: Zxid, ends: EpochEnds) {
        self.write(Write::InstallSnapshot(zxid, ends.clone()));
        self.outputs.push_back(Output::InstallSnapshot);
        self.history = History::new(zxid, []);
        self.history.epoch_ends = ends;
        self.last_applied = zxid;
        self.log_start = zxid;
        self.needs_snapshot = false;
    }

    /// Delivers the committed transactions up to and including `up_to` to the replica.
    pub(super) fn deliver(&mut self, up_to: Zxid) {
        let committed = self
            .history
            .after(self.last_applied)
            .take_while(|txn| txn.zxid <= up_to);
        self.outputs.extend(committed.cloned().map(Output::Deliver));
        self.last_applied = self.last_applied.max(up_to);
        self.history.trim(self.last_applied);
    }

    pub(super) fn is_voter(&self, id: Option<ServerId>) -> bool {
        id.is_some_and(|id| self.membership.is_voter(id))
    }

    /// Returns when a timeout that started at `since` expires.
    pub(super) fn deadline(&self, since: Duration, timeout: Duration) -> Duration {
        since.saturating_add(timeout).max(self.grace_until)
    }

    pub(super) fn has_timed_out(&self, now: Duration, since: Duration, timeout: Duration) -> bool {
        now >= self.deadline(since, timeout)
    }

    /// Suspends the timeouts for one PING interval if the tick for `deadline` is late (B10).
    ///
    /// The peers' packets may still be in the socket buffers after this member's own stall. A
    /// member that is late again gets no second grace period, so it still detects dead peers.
    pub(super) fn detect_own_stall(&mut self, now: Duration, deadline: Duration) {
        let interval = self.timeouts.ping_interval();
        if now.saturating_sub(deadline) > interval && deadline > self.grace_until {
            self.grace_until = now.saturating_add(interval);
        }
    }

    /// Returns whether probes may be sent now, and if so, schedules the next ones.
    pub(super) fn take_probe_turn(&mut self, now: Duration) -> bool {
        let is_due = now >= self.next_probe;
        if is_due {
            self.next_probe = now.saturating_add(MIN_PROBE_INTERVAL);
        }
        is_due
    }

    /// Ends the role if the disk has hung (B11).
    pub(super) fn check_disk(&self, now: Duration) -> Result<(), EndReason> {
        let timeout = self.timeouts.disk_stall();
        if !self.disk.is_idle() && self.has_timed_out(now, self.last_disk_progress, timeout) {
            Err(EndReason::DiskStalled { timeout })
        } else {
            Ok(())
        }
    }

    /// Returns the sessions touched since the last call.
    pub(super) fn take_touched_sessions(&mut self) -> Vec<TouchedSession> {
        let touched_sessions = std::mem::take(&mut self.touched_sessions).into_iter();
        touched_sessions
            .map(|(id, timeout)| TouchedSession { id, timeout })
            .collect()
    }
}
