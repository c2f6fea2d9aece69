//! Requests of clients, as they come to a leader: each becomes one transaction, in their order, and syncs have their places among them.
//!
//! A sync is answered when all before it is committed, and the leader knows that it still led when the sync came: a quorum has answered pings that
//! were sent after that. One round of pings serves all syncs that wait for the next one.

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::quorum::QuorumMessage;
use zk_proto::txn::TxnHeader;
use zk_proto::{SessionId, Xid};

use super::super::{ClientOp, Core, Output, QuorumConnId};
use super::outbox::PendingSync;
use super::{Leader, LearnerState};

/// What has come, and has no place in the history yet.
#[derive(Debug)]
pub(super) enum PendingRequest {
    /// The preparation makes a transaction of it.
    Request(QuorumConnId, SessionId, Xid),
    Sync(QuorumConnId, u64),
}

impl Leader {
    pub(in super::super) fn submit(&mut self, core: &mut Core, from: QuorumConnId, op: ClientOp) {
        match op {
            ClientOp::Request(request) => {
                // Q1
                let pending = PendingRequest::Request(from, request.session, request.cxid);
                self.pending_requests.push_back(pending);
                core.outputs.push_back(Output::Prepare { from, request });
            }
            ClientOp::Sync(token) => {
                self.pending_requests
                    .push_back(PendingRequest::Sync(from, token));
                self.sequence_syncs(core);
            }
            // Q4
            ClientOp::Revalidate(session) => {
                core.outputs.push_back(Output::Revalidate(from, session));
            }
        }
    }

    /// Q4
    pub(in super::super) fn reply_to_revalidation(
        &self,
        core: &mut Core,
        from: QuorumConnId,
        session: SessionId,
        is_valid: bool,
    ) {
        if from == QuorumConnId::LOCAL {
            core.outputs
                .push_back(Output::Revalidated(session, is_valid));
        } else if self.learners.contains_key(&from) {
            core.send(from, QuorumMessage::Revalidated(session, is_valid));
        }
    }

    /// A transaction is proposed. It is the answer to a request if it names that one, as it does for the learner that waits for it.
    pub(super) fn on_proposed(&mut self, core: &mut Core, txn: &Bytes) {
        let header = TxnHeader::decode(&mut Reader::new(txn, "TxnHeader"));
        if let Some(PendingRequest::Request(_, session, cxid)) = self.pending_requests.front()
            && header.is_ok_and(|header| (header.client_id, header.cxid) == (*session, *cxid))
        {
            self.pending_requests.pop_front();
            self.sequence_syncs(core);
        }
    }

    /// Q6: nobody waits any more for what came on this connection, and no transaction has to come of it.
    pub(super) fn drop_pending_requests(&mut self, core: &mut Core, conn_id: QuorumConnId) {
        self.pending_requests.retain(|pending| {
            let (PendingRequest::Request(from, ..) | PendingRequest::Sync(from, _)) = pending;
            *from != conn_id
        });
        self.sequence_syncs(core);
    }

    /// Syncs before which no request waits come behind the last proposal.
    fn sequence_syncs(&mut self, core: &mut Core) {
        if !matches!(
            self.pending_requests.front(),
            Some(PendingRequest::Sync(..))
        ) {
            return;
        }
        // Q3: pings that are on their way may have been answered before this came.
        if self.confirmed_round == self.ping_round {
            self.ping(core);
            self.required_round = self.ping_round;
        } else {
            self.required_round = self.ping_round + 1;
        }
        while let Some(PendingRequest::Sync(from, token)) = self.pending_requests.front() {
            let (from, token) = (*from, *token);
            self.pending_requests.pop_front();
            let sync = PendingSync {
                token,
                after: core.history.last_zxid(),
                ping_round: self.required_round,
            };
            if from == QuorumConnId::LOCAL {
                self.local_syncs.push_back(sync);
            } else if let Some(learner) = self.learners.get_mut(&from) {
                learner.outbox.push_sync(sync);
            }
        }
    }

    /// Asks all learners whether they are there. Those that serve answer each time, the others never.
    pub(super) fn ping(&mut self, core: &mut Core) {
        self.ping_round += 1;
        let last_zxid = core.history.last_zxid();
        for conn_id in self.conn_ids_where(|state| state >= LearnerState::AwaitNewLeaderAck) {
            core.send(conn_id, QuorumMessage::Ping(last_zxid));
        }
    }

    /// Says what a quorum's answers to pings have made possible, and all that did not wait for them.
    pub(super) fn flush_commits_and_syncs(&mut self, core: &mut Core) {
        // Q3
        while self.confirmed_round < self.ping_round
            && self.has_quorum(core, |learner| {
                learner.last_pong_round > self.confirmed_round
            })
        {
            self.confirmed_round += 1;
        }
        if self.confirmed_round == self.ping_round && self.required_round > self.ping_round {
            self.ping(core);
            // Who is alone needs nobody's answer.
            return self.flush_commits_and_syncs(core);
        }
        for (conn_id, learner) in &mut self.learners {
            while learner.state == LearnerState::Serving
                && let Some(message) = learner.outbox.poll_message(self.confirmed_round)
            {
                core.send(*conn_id, message);
            }
        }
        while let Some(sync) = self.local_syncs.front()
            && sync.after <= core.last_applied
            && sync.ping_round <= self.confirmed_round
        {
            core.outputs.push_back(Output::Synced(sync.token));
            self.local_syncs.pop_front();
        }
    }
}
