//! What has to be on disk before something is said: writes, in their order, and what is known to be written.
//!
//! W1: Whoever executes the writes does so one after the other. Those that are no [`Append`](Write::Append) begin when everything before them is
//! durable, and are durable themselves before the next one begins. So whatever a crash leaves is the beginning of this sequence.

use std::collections::VecDeque;

use zk_proto::Zxid;

use crate::history::Txn;

/// Names a write. Later ones are greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Ticket(u64);

/// Something to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// The file `acceptedEpoch`: this member takes part in no earlier epoch.
    AcceptedEpoch(u32),
    /// The file `currentEpoch`: the log has the history with which this epoch begins.
    CurrentEpoch(u32),
    /// A transaction, at the end of the log.
    Append(Txn),
    /// W3: The log and the snapshots lose what comes behind this transaction: first the snapshots, then the log from its end. With zero everything.
    Truncate(Zxid),
    /// W4: The image that was read last replaces the log and the snapshots. It ends with this transaction, whose epoch is the current one if that
    /// is an earlier one.
    InstallSnapshot(Zxid),
    /// W6: Whether this member is [blank](crate::RecoveredState::may_have_lost_log) if it is started again, whatever its log has then.
    MayHaveLostLog(bool),
}

/// What is on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DiskState {
    pub(crate) accepted_epoch: u32,
    pub(crate) current_epoch: u32,
    pub(crate) last_zxid: Zxid,
}

impl DiskState {
    fn apply(mut self, write: &Write) -> Self {
        match write {
            Write::AcceptedEpoch(epoch) => self.accepted_epoch = *epoch,
            Write::CurrentEpoch(epoch) => self.current_epoch = *epoch,
            Write::Append(txn) => self.last_zxid = txn.zxid,
            Write::Truncate(last_zxid) => self.last_zxid = *last_zxid,
            Write::InstallSnapshot(last_zxid) => {
                self.last_zxid = *last_zxid;
                self.current_epoch = self.current_epoch.max(last_zxid.epoch());
            }
            Write::MayHaveLostLog(_) => {}
        }
        self
    }
}

#[derive(Debug, Default)]
pub(crate) struct DiskTracker {
    /// Once everything is written.
    planned: DiskState,
    /// Now.
    durable: DiskState,
    last_issued: Ticket,
    /// What will be written after each.
    in_flight: VecDeque<(Ticket, DiskState)>,
}

impl DiskTracker {
    pub(crate) fn new(durable: DiskState) -> Self {
        Self {
            planned: durable,
            durable,
            ..Self::default()
        }
    }

    pub(crate) fn planned(&self) -> DiskState {
        self.planned
    }

    pub(crate) fn durable(&self) -> DiskState {
        self.durable
    }

    /// The last write that was asked for.
    pub(crate) fn last_issued(&self) -> Ticket {
        self.last_issued
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(crate) fn is_durable(&self, ticket: Ticket) -> bool {
        let next = self.in_flight.front();
        next.is_none_or(|(next, _)| *next > ticket)
    }

    pub(crate) fn issue(&mut self, write: &Write) -> Ticket {
        self.planned = self.planned.apply(write);
        let DiskState {
            accepted_epoch,
            current_epoch,
            last_zxid,
        } = self.planned;
        assert!(
            last_zxid.epoch() <= current_epoch && current_epoch <= accepted_epoch,
            "nobody could start with {:?}",
            self.planned
        );
        self.last_issued.0 += 1;
        self.in_flight.push_back((self.last_issued, self.planned));
        self.last_issued
    }

    /// This one and all before it are durable.
    pub(crate) fn on_persisted(&mut self, ticket: Ticket) {
        assert!(ticket <= self.last_issued, "{ticket:?} was not issued");
        while self
            .in_flight
            .front()
            .is_some_and(|(next, _)| *next <= ticket)
        {
            self.durable = self.in_flight.pop_front().expect("there is one").1;
        }
    }
}
