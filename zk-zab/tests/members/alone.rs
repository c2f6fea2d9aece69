//! `Alone`: one member of three, for which a test plays all others.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{LearnerInfo, Notification, PeerState, QuorumMessage, ServerId, Vote};
use zk_proto::{SessionId, Xid, Zxid};
use zk_zab::{Member, Output, QuorumConfig, QuorumConnId, RecoveredState, Ticket, Timeouts, Txn};

use crate::{clients, words};

pub(crate) const LIMITS: Timeouts = Timeouts {
    tick_time: Duration::from_secs(2),
    init_limit: 10,
    sync_limit: 5,
};

pub(crate) fn at(epoch: u32, counter: u32) -> Zxid {
    Zxid::new(epoch, counter)
}

pub(crate) fn txn(epoch: u32, counter: u32) -> Txn {
    clients::txn(at(epoch, counter), SessionId(0), Xid(0))
}

pub(crate) fn proposal(epoch: u32, counter: u32) -> QuorumMessage {
    let txn = txn(epoch, counter);
    QuorumMessage::Proposal(txn.zxid, txn.bytes)
}

/// The log has these transactions of epoch 1, and the member has taken part in it.
pub(crate) fn found(counters: impl IntoIterator<Item = u32>) -> RecoveredState {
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

pub(crate) struct Alone {
    pub(crate) member: Member,
    pub(crate) now: Duration,
    /// The connection that the test speaks on, if it does not name another.
    pub(crate) link: QuorumConnId,
    /// What the disk has not answered.
    writes: Vec<Ticket>,
    pub(crate) disk_is_slow: bool,
    pub(crate) images_are_slow: bool,
    /// Of the last election.
    round: i64,
}

impl Alone {
    /// Member 2, which has no leader yet.
    pub(crate) fn looking(found: RecoveredState) -> Self {
        let ensemble = QuorumConfig::majority([1, 2, 3].map(ServerId));
        let member = Member::start(
            Duration::ZERO,
            ServerId(2),
            ensemble,
            Bytes::new(),
            LIMITS,
            found,
        );
        Self {
            member,
            now: Duration::ZERO,
            link: QuorumConnId::LOCAL,
            writes: Vec::new(),
            disk_is_slow: false,
            images_are_slow: false,
            round: 0,
        }
    }

    /// The others want this leader, and so does the member. A follower has a connection then.
    pub(crate) fn elect(&mut self, leader: i64) -> Vec<String> {
        let vote = Vote {
            leader: ServerId(leader),
            zxid: at(9, 0),
            peer_epoch: 9,
        };
        // Later than the member's.
        self.round += 10;
        for from in [1, 3] {
            let said = Notification {
                state: PeerState::Looking,
                vote,
                round: self.round,
                config: None,
            };
            self.member.on_notification(self.now, ServerId(from), &said);
        }
        self.pass(200)
    }

    pub(crate) fn follower(found: RecoveredState) -> Self {
        let mut alone = Self::looking(found);
        alone.elect(3);
        alone
    }

    pub(crate) fn leader(found: RecoveredState) -> Self {
        let mut alone = Self::looking(found);
        alone.elect(2);
        alone
    }

    /// Time passes.
    pub(crate) fn pass(&mut self, millis: u64) -> Vec<String> {
        self.now += Duration::from_millis(millis);
        self.member.tick(self.now);
        self.outcome()
    }

    /// The other side of the connection says something.
    pub(crate) fn hear(&mut self, message: QuorumMessage) -> Vec<String> {
        self.hear_from(self.link, message)
    }

    pub(crate) fn hear_from(&mut self, link: QuorumConnId, message: QuorumMessage) -> Vec<String> {
        self.member.on_message(self.now, link, message);
        self.outcome()
    }

    /// A learner connects, and says who it is.
    pub(crate) fn greet(
        &mut self,
        id: i64,
        accepted: u32,
        more: &'static [u8],
    ) -> (QuorumConnId, Vec<String>) {
        let link = self.member.next_conn_id();
        self.member.on_connect(self.now, link);
        let info = LearnerInfo {
            id: ServerId(id),
            protocol: LearnerInfo::PROTOCOL,
            config_version: Some(0),
            extension: Bytes::from_static(more),
        };
        let said = QuorumMessage::FollowerInfo(at(accepted, 0), info);
        (link, self.hear_from(link, said))
    }

    /// What the member does now, without its reasons. The disk answers at once, if it is not slow.
    pub(crate) fn outcome(&mut self) -> Vec<String> {
        let mut said = Vec::new();
        while let Some(output) = self.member.poll_output() {
            if !matches!(output, Output::RoleEnded(_)) {
                said.extend(words::output(&output));
            }
            match output {
                Output::Connect(link, _) => {
                    self.link = link;
                    self.member.on_connect(self.now, link);
                }
                Output::SendSnapshot(link) if !self.images_are_slow => {
                    self.member.on_snapshot_sent(self.now, link);
                }
                Output::Write(ticket, _) if self.disk_is_slow => self.writes.push(ticket),
                Output::Write(ticket, _) => self.member.on_persisted(self.now, ticket),
                _ => {}
            }
        }
        said
    }

    /// The disk has done all, with one force.
    pub(crate) fn written(&mut self) -> Vec<String> {
        if let Some(last) = std::mem::take(&mut self.writes).pop() {
            self.member.on_persisted(self.now, last);
        }
        self.outcome()
    }
}
