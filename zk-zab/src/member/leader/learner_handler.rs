//! The leader's per-learner state.

use std::time::Duration;

use zk_proto::Zxid;
use zk_proto::quorum::ServerId;

use super::super::heartbeat::Activity;
use super::outbox::Outbox;
use crate::epoch::Epoch;
use crate::origin::EnsembleId;

#[derive(Debug)]
pub(super) struct LearnerHandler {
    /// The learner's server id; `None` until FOLLOWERINFO or OBSERVERINFO arrives.
    pub(super) id: Option<ServerId>,
    pub(super) state: LearnerState,
    /// Whether the learner sent FOLLOWERINFO, and therefore expects PROPOSAL and COMMIT. It need
    /// not be a voter in the leader's configuration (D6).
    pub(super) is_follower: bool,
    /// Whether only the pending configuration made the learner a voter when it connected.
    pub(super) is_pending_voter: bool,
    /// Whether the learner supports the `zk-zab` protocol extensions.
    pub(super) has_extensions: bool,
    /// The ensemble id that the learner has reported or has been sent.
    pub(super) ensemble_id: Option<EnsembleId>,
    /// The version of the latest committed configuration that the learner has or has been sent.
    pub(super) config_version: Zxid,
    /// Whether the learner requested a SNAP because its local state is unusable.
    pub(super) wants_snapshot: bool,
    /// Whether any history that the learner has may come from another ensemble (O7).
    pub(super) has_unproven_history: bool,
    /// Whether the learner was sent a SNAP on this connection.
    pub(super) is_snap_synced: bool,
    /// The `acceptedEpoch` that the learner reported when it connected.
    pub(super) accepted_epoch: Epoch,
    /// Whether the learner's ACKEPOCH counts toward the quorum for the new epoch.
    pub(super) counts_for_epoch: bool,
    /// The highest zxid that the learner has acknowledged.
    pub(super) last_acked: Zxid,
    pub(super) outbox: Outbox,
    /// The latest PING round that the learner has replied to.
    pub(super) last_pong_round: u64,
    next_pong_round: u64,
    pub(super) activity: Activity,
    /// When the learner last sent an ACK, made progress toward one, or had nothing to acknowledge.
    pub(super) last_ack: Duration,
    /// When the learner last had every committed transaction.
    pub(super) last_caught_up: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LearnerState {
    New,
    /// FOLLOWERINFO or OBSERVERINFO has arrived; LEADERINFO may already have been sent.
    Identified,
    /// The learner has sent ACKEPOCH. The value is the last zxid in the learner's log.
    EpochAcked(Zxid),
    /// Waiting for a log chunk to be read from disk.
    ReadingLog(LogCursor),
    /// The leader is sending a fuzzy snapshot. The snapshot includes all transactions up to this
    /// zxid and may include some later changes.
    SendingSnapshot(Zxid),
    /// The history and NEWLEADER have been sent.
    AwaitNewLeaderAck,
    /// The learner has acknowledged NEWLEADER, so its history is durable.
    Synced,
    /// UPTODATE has been sent, and the learner is serving clients.
    Serving,
}

/// Tracks the progress of syncing a learner from the on-disk log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogCursor {
    /// The last zxid sent to the learner. Until the sync starts, this is the zxid that the learner
    /// reported in ACKEPOCH.
    pub(super) after: Zxid,
    /// Whether DIFF, TRUNC or SNAP has been sent.
    pub(super) sync_started: bool,
}

impl LearnerHandler {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            id: None,
            state: LearnerState::New,
            is_follower: false,
            is_pending_voter: false,
            has_extensions: false,
            ensemble_id: None,
            config_version: Zxid(0),
            wants_snapshot: false,
            has_unproven_history: false,
            is_snap_synced: false,
            accepted_epoch: Epoch(0),
            counts_for_epoch: false,
            last_acked: Zxid(0),
            outbox: Outbox::default(),
            last_pong_round: 0,
            next_pong_round: 0,
            activity: Activity::at(now),
            last_ack: now,
            last_caught_up: now,
        }
    }

    /// Marks the learner as serving clients. The learner is expected to reply to every PING round
    /// after `current_round`.
    pub(super) fn start_serving(&mut self, now: Duration, current_round: u64) {
        self.state = LearnerState::Serving;
        // Restart the timeouts, since the learner may have been idle while the leader waited for a
        // quorum to sync.
        self.activity = Activity::at(now);
        self.last_ack = now;
        self.next_pong_round = current_round + 1;
    }

    /// Records a PING reply from the learner. Replies are matched to PING rounds in order.
    ///
    /// The reply is ignored if the learner has already replied to `current_round`.
    pub(super) fn on_pong(&mut self, current_round: u64) {
        if self.next_pong_round <= current_round {
            self.last_pong_round = self.next_pong_round;
            self.next_pong_round += 1;
        }
    }
}
