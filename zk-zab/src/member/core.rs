//! `Core`: what all parts of a member need.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{QuorumMessage, ServerId, TouchedSession};
use zk_proto::{SessionId, Zxid};

use super::output::{Counters, Output, QuorumConnId};
use super::{EndReason, Timeouts};
use crate::disk::{DiskTracker, Ticket, Write};
use crate::history::{History, Txn, is_successor};
use crate::quorum_config::QuorumConfig;

/// Between our members. The next leader serves within two seconds.
const MAX_EXTENDED_PEER_TIMEOUT: Duration = Duration::from_millis(1200);

/// How long a leader goes on at least after it has doubted its tree.
const DIGEST_STEP_DOWN_COOLDOWN: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Core {
    pub(super) my_id: ServerId,
    pub(super) quorum: QuorumConfig,
    pub(super) timeouts: Timeouts,
    pub(super) config: Bytes,
    pub(super) disk: DiskTracker,
    pub(super) history: History,
    /// On disk there is a snapshot with this one, and everything behind it.
    pub(super) log_start: Zxid,
    /// The last transaction that the replica has.
    pub(super) last_applied: Zxid,
    /// It may have lost what it has acknowledged, and has no leader's whole history since then.
    pub(super) may_have_lost_log: bool,
    /// Of an epoch.
    pub(super) max_zxid_counter: u32,
    /// Why this member needs an image is known: its log or its replica cannot be used.
    pub(super) needs_snapshot: bool,
    /// When it gave up an epoch that it led, because its own tree was not what it had proposed.
    pub(super) last_digest_step_down: Option<Duration>,
    /// The epoch in which it got the last one.
    pub(super) last_snap_epoch: u32,
    /// The leader to go back to.
    pub(super) resync_leader: Option<ServerId>,
    pub(super) last_conn_id: u64,
    pub(super) counters: Counters,
    /// Sessions that own clients have used, with their timeouts.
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

    /// W6: the disk has the whole history of a leader.
    pub(super) fn mark_log_complete(&mut self) {
        if std::mem::take(&mut self.may_have_lost_log) {
            self.write(Write::MayHaveLostLog(false));
        }
    }

    /// Adds a transaction to the history.
    pub(super) fn append(&mut self, txn: Txn) -> Result<(), EndReason> {
        if !is_successor(self.history.last_zxid(), txn.zxid) {
            return Err("a transaction does not follow the last one");
        }
        let epoch = txn.zxid.epoch();
        let planned = self.disk.planned();
        if epoch > planned.accepted_epoch {
            return Err("a transaction is of an epoch that was not accepted");
        }
        // W2
        if epoch > planned.current_epoch {
            self.write(Write::CurrentEpoch(epoch));
        }
        self.history.push(txn.clone());
        self.write(Write::Append(txn));
        Ok(())
    }

    /// Has the replica built from the whole log, also from what is not committed.
    pub(super) fn rebuild(&mut self) {
        self.outputs.push_back(Output::Rebuild);
        self.last_applied = self.history.last_zxid();
    }

    /// Gives the replica what is committed up to this one.
    pub(super) fn deliver(&mut self, up_to: Zxid) {
        let committed = self.history.after(self.last_applied);
        let committed = committed.take_while(|txn| txn.zxid <= up_to);
        self.outputs.extend(committed.cloned().map(Output::Deliver));
        self.last_applied = self.last_applied.max(up_to);
        self.history.trim(self.last_applied);
    }

    /// The tree of this member, which leads, is not what it has proposed. H15: what it prepares next would rest on that tree. So it gives up, and
    /// has the tree built anew: from its log, which is in order, or by the next leader. If not its tree but the digest were wrong, each such
    /// transaction would cost an election; so it does not give up again within a minute.
    pub(super) fn on_leader_digest_mismatch(&mut self, now: Duration) -> Result<(), EndReason> {
        let cooldown_end = self
            .last_digest_step_down
            .map(|stepped_down_at| stepped_down_at.saturating_add(DIGEST_STEP_DOWN_COOLDOWN));
        if cooldown_end.is_some_and(|until| now < until) {
            return Ok(());
        }
        self.last_digest_step_down = Some(now);
        Err("the tree differs from what this leader has proposed")
    }

    pub(super) fn is_voter(&self, id: Option<ServerId>) -> bool {
        id.is_some_and(|id| self.quorum.is_voter(id))
    }

    /// How long a leader and a learner may hear nothing of each other.
    pub(super) fn peer_timeout(&self, has_extensions: bool) -> Duration {
        let sync_timeout = self.ticks(self.timeouts.sync_limit);
        // B7
        if has_extensions {
            sync_timeout.min(MAX_EXTENDED_PEER_TIMEOUT)
        } else {
            sync_timeout
        }
    }

    pub(super) fn ticks(&self, count: u32) -> Duration {
        self.timeouts.tick_time.saturating_mul(count)
    }

    /// The sessions that were heard from since this was asked last.
    pub(super) fn take_touched_sessions(&mut self) -> Vec<TouchedSession> {
        let touched_sessions = std::mem::take(&mut self.touched_sessions).into_iter();
        touched_sessions
            .map(|(id, timeout)| TouchedSession { id, timeout })
            .collect()
    }
}
