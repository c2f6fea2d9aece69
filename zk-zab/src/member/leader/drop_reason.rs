//! The reasons for which the leader disconnects a learner.

use std::time::Duration;

use zk_proto::Zxid;
use zk_proto::quorum::PacketKind;

use crate::epoch::Epoch;
use crate::origin::{FOREIGN_HISTORY_REMEDY, Origin};

/// The reason why the leader closed its connection to a learner. It is logged together with the
/// learner's id and state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum DropReason {
    #[error("unexpected {packet} from the learner")]
    UnexpectedPacket { packet: PacketKind },
    #[error("replaced by a new connection from the same learner")]
    Replaced,
    #[error(
        "the learner has a later configuration (version {version:#x}) than this server; check that \
         all members have the same reconfigEnabled"
    )]
    LaterConfig { version: i64 },
    #[error("the learner has this server's id; check the myid files")]
    DuplicateId,
    #[error(
        "too many learners have no server.N line on the leader; add one and restart the leader"
    )]
    TooManyUnknown,
    #[error(
        "the learner's data belongs to {theirs}, but this server's data belongs to {ours}; \
         {FOREIGN_HISTORY_REMEDY}"
    )]
    ForeignHistory { theirs: Origin, ours: Origin },
    #[error("the learner's acceptedEpoch {accepted} is out of range")]
    EpochOutOfRange { accepted: Epoch },
    #[error(
        "the learner is not a voter and has accepted the later epoch {accepted}; stop it, move the \
         version-2 directories out of its dataDir and dataLogDir, and restart it"
    )]
    LaterEpoch { accepted: Epoch },
    #[error(
        "ACKEPOCH reports a more recent history than the leader's: currentEpoch {current}, last \
         zxid {last_zxid}"
    )]
    MoreRecentHistory { current: Epoch, last_zxid: Zxid },
    #[error("timed out after {timeout:?} waiting for a packet from the learner")]
    Silent { timeout: Duration },
    #[error("the learner has made no progress for {timeout:?}")]
    NoProgress { timeout: Duration },
    #[error("timed out after {timeout:?} waiting for an ACK from the learner")]
    Stalled { timeout: Duration },
    #[error("SNAP interrupted to reload the data tree")]
    SnapshotInterrupted,
    #[error("the log after {zxid} is unavailable for DIFF; the next sync will be a SNAP")]
    LogUnavailable { zxid: Zxid },
    #[error("sent TRUNC {common_zxid} to a diverged learner; a SNAP follows when it reconnects")]
    Truncated { common_zxid: Zxid },
    #[error("the learner's history had diverged from the leader's; it resyncs when it reconnects")]
    ResyncDue,
}
