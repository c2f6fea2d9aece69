//! Disk write ordering and durability tracking.
//!
//! The caller must execute writes in order (W1). Any write other than an [`Append`](Write::Append)
//! is a barrier. A barrier starts only after all earlier writes are durable, and it must be durable
//! before the next write starts. As a result, a crash never leaves a write on disk unless all
//! earlier writes are there too.

use std::collections::VecDeque;
use std::sync::Arc;

use zk_proto::Zxid;

use crate::epoch::Epoch;
use crate::epoch_ends::EpochEnds;
use crate::history::Txn;
use crate::origin::EnsembleId;
use crate::quorum_config::QuorumConfig;

/// The sequence number of a disk write. Later writes have higher numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Ticket(pub u64);

/// A disk write that the caller must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// Write this epoch to the `acceptedEpoch` file. By doing so, the member promises not to take
    /// part in any earlier epoch.
    AcceptedEpoch(Epoch),
    /// Write this epoch to the `currentEpoch` file. This indicates that the log contains all of the
    /// leader's history from before the epoch.
    CurrentEpoch(Epoch),
    /// Append a transaction to the log.
    Append(Txn),
    /// Discard all transactions after this zxid. If the zxid is zero, discard all data.
    ///
    /// The caller must first remove any snapshots that are newer than the zxid, and then truncate
    /// the log, starting with the newest transactions (W3).
    Truncate(Zxid),
    /// Replace the log and all snapshots with the most recently received snapshot (W4).
    ///
    /// The first value is the snapshot's last zxid. If the epoch of that zxid is later than
    /// `currentEpoch`, the caller must also write that epoch to `currentEpoch`.
    ///
    /// The second value summarizes the snapshot's history, and may be empty. The caller may have the
    /// only copy of anything that the old history does not share with it (H18).
    InstallSnapshot(Zxid, EpochEnds),
    /// Set or clear the on-disk marker which indicates that the log may be incomplete (W6).
    ///
    /// If the marker is set at startup, the caller must set
    /// [`may_have_lost_log`](crate::RecoveredState::may_have_lost_log), regardless of the log's
    /// contents.
    MayHaveLostLog(bool),
    /// Store the id of the member's ensemble (O1). A member that has an id never writes another.
    EnsembleId(EnsembleId),
    /// Atomically store or remove the [pending](crate::Membership::pending) configuration.
    PendingConfig(Option<Arc<QuorumConfig>>),
    /// Atomically store the [committed](crate::Membership::committed) configuration. This
    /// supersedes a stored pending configuration, unless that has a later version.
    CommittedConfig(Arc<QuorumConfig>),
}

/// The epochs and last zxid stored on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct DiskState {
    pub(crate) accepted_epoch: Epoch,
    pub(crate) current_epoch: Epoch,
    pub(crate) last_zxid: Zxid,
}

impl DiskState {
    fn apply(mut self, write: &Write) -> Self {
        match write {
            Write::AcceptedEpoch(epoch) => self.accepted_epoch = *epoch,
            Write::CurrentEpoch(epoch) => self.current_epoch = *epoch,
            Write::Append(txn) => self.last_zxid = txn.zxid,
            Write::Truncate(last_zxid) => self.last_zxid = *last_zxid,
            Write::InstallSnapshot(last_zxid, _) => {
                self.last_zxid = *last_zxid;
                self.current_epoch = self.current_epoch.max(Epoch::of(*last_zxid));
            }
            Write::MayHaveLostLog(_)
            | Write::EnsembleId(_)
            | Write::PendingConfig(_)
            | Write::CommittedConfig(_) => {}
        }
        self
    }
}

#[derive(Debug, Default)]
pub(crate) struct DiskTracker {
    /// The state that the disk will have once all issued writes are durable.
    planned: DiskState,
    /// The state that would be on disk if the server crashed now.
    durable: DiskState,
    last_issued: Ticket,
    /// The zxid of the most recently issued [`Write::Truncate`].
    last_truncation: Zxid,
    /// The writes that are not yet durable, each paired with the disk state after that write.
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

    pub(crate) fn last_issued(&self) -> Ticket {
        self.last_issued
    }

    pub(crate) fn last_truncation(&self) -> Zxid {
        self.last_truncation
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(crate) fn is_durable(&self, ticket: Ticket) -> bool {
        let next = self.in_flight.front();
        next.is_none_or(|(next, _)| *next > ticket)
    }

    pub(crate) fn issue(&mut self, write: &Write) -> Ticket {
        let before = self.planned;
        self.planned = before.apply(write);
        let DiskState {
            accepted_epoch,
            current_epoch,
            last_zxid,
        } = self.planned;
        assert!(
            Epoch::of(last_zxid) <= current_epoch && current_epoch <= accepted_epoch,
            "write would leave an unrecoverable state on disk: {:?}",
            self.planned
        );
        assert!(
            before.accepted_epoch <= accepted_epoch && before.current_epoch <= current_epoch,
            "{write:?} would decrease an epoch in {before:?}"
        );
        if let Write::Truncate(zxid) = write {
            self.last_truncation = *zxid;
        }
        self.last_issued.0 += 1;
        self.in_flight.push_back((self.last_issued, self.planned));
        self.last_issued
    }

    /// Marks all writes up to and including `ticket` as durable.
    pub(crate) fn on_persisted(&mut self, ticket: Ticket) {
        assert!(ticket <= self.last_issued, "{ticket:?} was not issued");
        while let Some(&(next, state)) = self.in_flight.front()
            && next <= ticket
        {
            self.durable = state;
            self.in_flight.pop_front();
        }
    }
}
