//! `Core`: what all parts of a member need.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{QuorumMessage, ServerId, TouchedSession};
use zk_proto::{SessionId, Zxid};

use super::output::{Counters, Link, Output};
use super::{Limits, Over};
use crate::disk::{Disk, Ticket, Write};
use crate::ensemble::Ensemble;
use crate::history::{History, Txn, follows};

/// Between our members. The next leader serves within two seconds.
const SILENCE: Duration = Duration::from_millis(1200);

/// How long a leader goes on at least after it has doubted its tree.
const DOUBT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Core {
    pub(super) me: ServerId,
    pub(super) ensemble: Ensemble,
    pub(super) limits: Limits,
    pub(super) config: Bytes,
    pub(super) disk: Disk,
    pub(super) history: History,
    /// On disk there is a snapshot with this one, and everything behind it.
    pub(super) whole: Zxid,
    /// The last transaction that the replica has.
    pub(super) applied: Zxid,
    /// It may have lost what it has acknowledged, and has no leader's whole history since then.
    pub(super) is_blank: bool,
    /// Of an epoch.
    pub(super) last_counter: u32,
    /// Why this member needs an image is known: its log or its replica cannot be used.
    pub(super) is_unfit: bool,
    /// When it gave up an epoch that it led, because its own tree was not what it had proposed.
    pub(super) doubted: Option<Duration>,
    /// The epoch in which it got the last one.
    pub(super) imaged: u32,
    /// The leader to go back to.
    pub(super) back: Option<ServerId>,
    pub(super) links: u64,
    pub(super) counters: Counters,
    /// Sessions that own clients have used, with their timeouts.
    pub(super) touched: BTreeMap<SessionId, i32>,
    pub(super) outputs: VecDeque<Output>,
}

impl Core {
    pub(super) fn next_link(&mut self) -> Link {
        self.links += 1;
        Link(self.links)
    }

    pub(super) fn send(&mut self, link: Link, message: QuorumMessage) {
        match message {
            QuorumMessage::Diff(_) | QuorumMessage::Trunc(_) => self.counters.diff_syncs += 1,
            QuorumMessage::Snap(_) => self.counters.snap_syncs += 1,
            _ => {}
        }
        self.outputs.push_back(Output::Send(link, message));
    }

    pub(super) fn close(&mut self, link: Link) {
        self.outputs.push_back(Output::Close(link));
    }

    pub(super) fn write(&mut self, write: Write) -> Ticket {
        let ticket = self.disk.issue(&write);
        self.outputs.push_back(Output::Write(ticket, write));
        ticket
    }

    /// W6: the disk has the whole history of a leader.
    pub(super) fn end_blank(&mut self) {
        if std::mem::take(&mut self.is_blank) {
            self.write(Write::Blank(false));
        }
    }

    /// Adds a transaction to the history.
    pub(super) fn append(&mut self, txn: Txn) -> Result<(), Over> {
        if !follows(self.history.last(), txn.zxid) {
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
        self.applied = self.history.last();
    }

    /// Gives the replica what is committed up to this one.
    pub(super) fn deliver(&mut self, last: Zxid) {
        let committed = self.history.after(self.applied);
        let committed = committed.take_while(|txn| txn.zxid <= last);
        self.outputs.extend(committed.cloned().map(Output::Deliver));
        self.applied = self.applied.max(last);
        self.history.trim(self.applied);
    }

    /// The tree of this member, which leads, is not what it has proposed. H15: what it prepares next would rest on that tree. So it gives up, and
    /// has the tree built anew: from its log, which is in order, or by the next leader. If not its tree but the digest were wrong, each such
    /// transaction would cost an election; so it does not give up again within a minute.
    pub(super) fn doubt(&mut self, now: Duration) -> Result<(), Over> {
        let last = self.doubted.map(|last| last.saturating_add(DOUBT));
        if last.is_some_and(|until| now < until) {
            return Ok(());
        }
        self.doubted = Some(now);
        Err("the tree differs from what this leader has proposed")
    }

    pub(super) fn is_voter(&self, id: Option<ServerId>) -> bool {
        id.is_some_and(|id| self.ensemble.is_voter(id))
    }

    /// How long a leader and a learner may hear nothing of each other.
    pub(super) fn silence(&self, is_ours: bool) -> Duration {
        let usual = self.ticks(self.limits.sync);
        // B7
        if is_ours { usual.min(SILENCE) } else { usual }
    }

    pub(super) fn ticks(&self, count: u32) -> Duration {
        self.limits.tick.saturating_mul(count)
    }

    /// The sessions that were heard from since this was asked last.
    pub(super) fn take_touched(&mut self) -> Vec<TouchedSession> {
        let touched = std::mem::take(&mut self.touched).into_iter();
        touched
            .map(|(id, timeout)| TouchedSession { id, timeout })
            .collect()
    }
}
