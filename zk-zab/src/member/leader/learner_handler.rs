//! `LearnerHandler`: what a leader knows of one of its learners.

use std::time::Duration;

use zk_proto::Zxid;
use zk_proto::quorum::ServerId;

use super::outbox::Outbox;

#[derive(Debug)]
pub(super) struct LearnerHandler {
    /// Who it is, once it has said so.
    pub(super) id: Option<ServerId>,
    pub(super) state: LearnerState,
    /// It knows what our members have agreed on beyond the protocol of Apache ZooKeeper.
    pub(super) has_extensions: bool,
    /// It cannot go on with what it has.
    pub(super) wants_snapshot: bool,
    /// It got one.
    pub(super) is_snap_synced: bool,
    /// It gets the history when this is committed.
    pub(super) sync_after_commit: Option<Zxid>,
    /// The epoch that it has accepted before.
    pub(super) accepted_epoch: u32,
    /// It has accepted the epoch, and counts.
    pub(super) counts_for_epoch: bool,
    /// The last transaction that it has acknowledged.
    pub(super) last_acked: Zxid,
    pub(super) outbox: Outbox,
    /// The last round of pings that it has answered, and the one that it answers next.
    pub(super) last_pong_round: u64,
    next_pong_round: u64,
    pub(super) last_recv: Duration,
    /// When it had acknowledged all, or something more.
    pub(super) last_progress: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LearnerState {
    New,
    /// Has said who it is, or has been told the epoch.
    Identified,
    /// Has accepted the epoch, and has this as its last transaction.
    EpochAcked(Zxid),
    /// Waits for a piece of the log on disk.
    ReadingLog(LogCursor),
    /// Is sent an image, which has all up to here, and maybe some of what comes next.
    SendingSnapshot(Zxid),
    /// Was sent the history.
    AwaitNewLeaderAck,
    /// Has the history on disk.
    Synced,
    /// Serves clients.
    Serving,
}

/// How far a learner has come that gets the log from disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogCursor {
    /// It has all up to here, or says that its log ends there.
    pub(super) after: Zxid,
    /// It was told how to begin.
    pub(super) sync_started: bool,
}

impl LearnerHandler {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            id: None,
            state: LearnerState::New,
            has_extensions: false,
            wants_snapshot: false,
            is_snap_synced: false,
            sync_after_commit: None,
            accepted_epoch: 0,
            counts_for_epoch: false,
            last_acked: Zxid(0),
            outbox: Outbox::default(),
            last_pong_round: 0,
            next_pong_round: 0,
            last_recv: now,
            last_progress: now,
        }
    }

    /// It serves from now on, and answers each ping behind this round.
    pub(super) fn start_serving(&mut self, now: Duration, current_round: u64) {
        self.state = LearnerState::Serving;
        // It may have waited in silence for the others.
        self.last_recv = now;
        self.last_progress = now;
        self.next_pong_round = current_round + 1;
    }

    /// It has answered a ping; this round was the last.
    pub(super) fn on_pong(&mut self, current_round: u64) {
        if self.next_pong_round <= current_round {
            self.last_pong_round = self.next_pong_round;
            self.next_pong_round += 1;
        }
    }
}
