//! `Harness`: one member of three, for which a test plays all others.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{LearnerInfo, Notification, PeerState, QuorumMessage, ServerId, Vote};
use zk_proto::{SessionId, Xid, Zxid};
use zk_zab::{Member, Output, QuorumConfig, QuorumConnId, RecoveredState, Ticket, Timeouts, Txn};

use crate::{clients, trace};

pub(crate) const TIMEOUTS: Timeouts = Timeouts {
    tick_time: Duration::from_secs(2),
    init_limit: 10,
    sync_limit: 5,
};

pub(crate) fn zxid(epoch: u32, counter: u32) -> Zxid {
    Zxid::new(epoch, counter)
}

pub(crate) fn txn(epoch: u32, counter: u32) -> Txn {
    clients::txn(zxid(epoch, counter), SessionId(0), Xid(0))
}

pub(crate) fn proposal(epoch: u32, counter: u32) -> QuorumMessage {
    let txn = txn(epoch, counter);
    QuorumMessage::Proposal(txn.zxid, txn.bytes)
}

/// The log has these transactions of epoch 1, and the member has taken part in it.
pub(crate) fn recovered(counters: impl IntoIterator<Item = u32>) -> RecoveredState {
    RecoveredState {
        accepted_epoch: 1,
        current_epoch: 1,
        txns: counters
            .into_iter()
            .map(|counter| txn(1, counter))
            .collect(),
        ..RecoveredState::default()
    }
}

pub(crate) struct Harness {
    pub(crate) member: Member,
    pub(crate) now: Duration,
    /// The connection that the test speaks on, if it does not name another.
    pub(crate) conn_id: QuorumConnId,
    /// What the disk has not answered.
    pending_writes: Vec<Ticket>,
    pub(crate) disk_is_slow: bool,
    pub(crate) snapshots_are_slow: bool,
    /// Of the last election.
    round: i64,
}

impl Harness {
    /// Member 2, which has no leader yet.
    pub(crate) fn looking(state: RecoveredState) -> Self {
        let config = QuorumConfig::majority([1, 2, 3].map(ServerId));
        let member = Member::start(
            Duration::ZERO,
            ServerId(2),
            config,
            Bytes::new(),
            TIMEOUTS,
            state,
        );
        Self {
            member,
            now: Duration::ZERO,
            conn_id: QuorumConnId::LOCAL,
            pending_writes: Vec::new(),
            disk_is_slow: false,
            snapshots_are_slow: false,
            round: 0,
        }
    }

    /// The others want this leader, and so does the member. A follower has a connection then.
    pub(crate) fn elect(&mut self, leader: i64) -> Vec<String> {
        let vote = Vote {
            leader: ServerId(leader),
            zxid: zxid(9, 0),
            peer_epoch: 9,
        };
        // Later than the member's.
        self.round += 10;
        for from in [1, 3] {
            let notification = Notification {
                state: PeerState::Looking,
                vote,
                round: self.round,
                config: None,
            };
            self.member
                .on_notification(self.now, ServerId(from), &notification);
        }
        self.advance_ms(200)
    }

    pub(crate) fn follower(state: RecoveredState) -> Self {
        let mut harness = Self::looking(state);
        harness.elect(3);
        harness
    }

    pub(crate) fn leader(state: RecoveredState) -> Self {
        let mut harness = Self::looking(state);
        harness.elect(2);
        harness
    }

    /// Time passes.
    pub(crate) fn advance_ms(&mut self, millis: u64) -> Vec<String> {
        self.now += Duration::from_millis(millis);
        self.member.tick(self.now);
        self.drain_outputs()
    }

    /// The other side of the connection says something.
    pub(crate) fn recv(&mut self, message: QuorumMessage) -> Vec<String> {
        self.recv_on(self.conn_id, message)
    }

    pub(crate) fn recv_on(&mut self, conn_id: QuorumConnId, message: QuorumMessage) -> Vec<String> {
        self.member.on_message(self.now, conn_id, message);
        self.drain_outputs()
    }

    /// A learner connects, and says who it is.
    pub(crate) fn connect_learner(
        &mut self,
        sid: i64,
        accepted_epoch: u32,
        extension: &'static [u8],
    ) -> (QuorumConnId, Vec<String>) {
        let conn_id = self.member.next_conn_id();
        self.member.on_connect(self.now, conn_id);
        let info = LearnerInfo {
            id: ServerId(sid),
            protocol: LearnerInfo::PROTOCOL,
            config_version: Some(0),
            extension: Bytes::from_static(extension),
        };
        let message = QuorumMessage::FollowerInfo(zxid(accepted_epoch, 0), info);
        (conn_id, self.recv_on(conn_id, message))
    }

    /// What the member does now, without its reasons. The disk answers at once, if it is not slow.
    pub(crate) fn drain_outputs(&mut self) -> Vec<String> {
        let mut outputs = Vec::new();
        while let Some(output) = self.member.poll_output() {
            if !matches!(output, Output::RoleEnded(_)) {
                outputs.extend(trace::output(&output));
            }
            match output {
                Output::Connect(conn_id, _) => {
                    self.conn_id = conn_id;
                    self.member.on_connect(self.now, conn_id);
                }
                Output::SendSnapshot(conn_id) if !self.snapshots_are_slow => {
                    self.member.on_snapshot_sent(self.now, conn_id);
                }
                Output::Write(ticket, _) if self.disk_is_slow => self.pending_writes.push(ticket),
                Output::Write(ticket, _) => self.member.on_persisted(self.now, ticket),
                _ => {}
            }
        }
        outputs
    }

    /// The disk has done all, with one force.
    pub(crate) fn complete_writes(&mut self) -> Vec<String> {
        if let Some(last) = std::mem::take(&mut self.pending_writes).pop() {
            self.member.on_persisted(self.now, last);
        }
        self.drain_outputs()
    }
}
