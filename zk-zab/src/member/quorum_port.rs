//! A member's handling of events on the quorum port, which it passes to its leader or learner role.

use std::time::Duration;

use zk_proto::quorum::QuorumMessage;

use super::end_reason::EndReason;
use super::output::QuorumConnId;
use super::{Member, Phase};

impl Member {
    /// Allocates an id for an inbound quorum port connection.
    pub fn next_conn_id(&mut self) -> QuorumConnId {
        self.core.next_conn_id()
    }

    /// Handles a newly established quorum port connection.
    ///
    /// The connection is either outbound, requested by [`Output::Connect`](super::Output::Connect),
    /// or inbound from a learner. The id of an inbound connection must be greater than all earlier
    /// connection ids.
    pub fn on_connect(&mut self, now: Duration, conn_id: QuorumConnId) {
        match &mut self.phase {
            Phase::Learning(learner) if learner.is_connecting(conn_id) => {
                learner.on_connect(&mut self.core);
            }
            Phase::Leading(leader) => leader.on_connect(now, conn_id),
            // P10: keep the connection open briefly, in case this member is about to win the
            // election.
            Phase::Draining | Phase::Looking if self.pending_learners.on_connect(now, conn_id) => {}
            // R5: or is about to be designated.
            Phase::Learning(_)
                if self.core.membership.pending.is_some()
                    && self.pending_learners.on_connect(now, conn_id) => {}
            _ => self.core.close(conn_id),
        }
        self.advance(now);
    }

    /// Handles a closed quorum port connection or a failed connection attempt.
    pub fn on_disconnect(&mut self, now: Duration, conn_id: QuorumConnId) {
        self.pending_learners.on_disconnect(conn_id);
        let result = match &mut self.phase {
            Phase::Leading(leader) => leader.on_disconnect(&mut self.core, conn_id),
            Phase::Learning(learner) => learner.on_disconnect(now, conn_id),
            _ => Ok(()),
        };
        self.advance_or_end_role(now, result);
    }

    /// Handles a packet received on the quorum port.
    pub fn on_message(&mut self, now: Duration, conn_id: QuorumConnId, message: QuorumMessage) {
        let result = match &mut self.phase {
            Phase::Leading(leader) => leader.on_message(&mut self.core, now, conn_id, message),
            Phase::Learning(learner) if learner.is_connected(conn_id) => {
                learner.on_message(&mut self.core, now, message)
            }
            _ => {
                if !self.pending_learners.on_message(conn_id, message) {
                    self.core.close(conn_id);
                }
                Ok(())
            }
        };
        self.advance_or_end_role(now, result);
    }

    /// Reports that part of a packet has arrived on `conn_id`, which shows that the peer is alive.
    ///
    /// Also call this for each snapshot chunk that is sent or received, and periodically while the
    /// caller does not read from `conn_id` to apply backpressure.
    pub fn on_partial_packet(&mut self, now: Duration, conn_id: QuorumConnId) {
        match &mut self.phase {
            Phase::Leading(leader) => leader.on_partial_packet(&self.core, now, conn_id),
            Phase::Learning(learner) if learner.is_connected(conn_id) => {
                learner.on_data(&self.core, now);
            }
            _ => {}
        }
    }

    /// Handles a PROPOSAL or INFORM whose transaction the caller cannot decode. The connection is
    /// closed, and the transaction is never logged.
    pub fn on_malformed_txn(
        &mut self,
        now: Duration,
        conn_id: QuorumConnId,
        message: QuorumMessage,
    ) {
        match &self.phase {
            Phase::Learning(learner) if learner.is_connected(conn_id) => {
                let packet = message.to_packet();
                let reason = EndReason::MalformedTxn {
                    packet: packet.kind,
                    zxid: packet.zxid,
                };
                self.advance_or_end_role(now, Err(reason));
            }
            // Only a learner accepts transactions, so the packet is rejected like a valid one.
            _ => self.on_message(now, conn_id, message),
        }
    }

    /// Reports that the snapshot requested by [`Output::SendSnapshot`](super::Output::SendSnapshot)
    /// has been sent in full.
    pub fn on_snapshot_sent(&mut self, now: Duration, conn_id: QuorumConnId) {
        if let Phase::Leading(leader) = &mut self.phase {
            leader.on_learner_progress(&self.core, now, conn_id);
            leader.on_snapshot_sent(&mut self.core, conn_id);
        }
        self.advance(now);
    }

    /// Returns whether this member has received SNAP on `conn_id` and is waiting for the snapshot
    /// data.
    ///
    /// Once this returns `false`, the caller must discard any partially received snapshot,
    /// regardless of which side closed the connection.
    #[must_use]
    pub fn expects_snapshot(&self, conn_id: QuorumConnId) -> bool {
        matches!(&self.phase, Phase::Learning(learner) if learner.expects_snapshot(conn_id))
    }

    /// Reports that the snapshot announced by a [`Snap`](QuorumMessage::Snap) packet has been
    /// received in full.
    ///
    /// Returns `false` if the snapshot is late or unexpected, in which case no
    /// [`InstallSnapshot`](super::Output::InstallSnapshot) follows.
    pub fn on_snapshot_received(&mut self, now: Duration, conn_id: QuorumConnId) -> bool {
        let result = match &mut self.phase {
            Phase::Learning(learner) if learner.is_connected(conn_id) => {
                learner.on_data(&self.core, now);
                learner.on_snapshot_received(&mut self.core)
            }
            _ => return false,
        };
        let is_installed = result.is_ok();
        self.advance_or_end_role(now, result);
        is_installed
    }
}
