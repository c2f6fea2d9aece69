//! Ordering of client requests and syncs on the leader.
//!
//! The leader turns each request into one transaction, and processes requests and syncs in arrival
//! order. A sync completes once two conditions are met:
//!
//! * All earlier transactions are committed.
//! * A quorum has replied to a round of PINGs that was sent after the sync arrived. This proves
//!   that the member was still the leader at that time.
//!
//! Multiple syncs can share one round of PINGs.

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::quorum::QuorumMessage;
use zk_proto::txn::TxnHeader;
use zk_proto::{SessionId, Xid, Zxid};

use super::super::{ClientOp, Core, Output, QuorumConnId};
use super::outbox::PendingSync;
use super::{Leader, LearnerState};

/// A client request that is waiting to be proposed, or a sync that is queued behind such a request.
#[derive(Debug)]
pub(super) enum PendingRequest {
    /// A request that the caller has yet to propose as a transaction.
    Request(QuorumConnId, SessionId, Xid),
    Sync(QuorumConnId, u64),
}

impl Leader {
    pub(in super::super) fn submit(&mut self, core: &mut Core, from: QuorumConnId, op: ClientOp) {
        match op {
            ClientOp::Request(request) => {
                // Q1: each request yields exactly one transaction, in arrival order.
                let pending = PendingRequest::Request(from, request.session, request.cxid);
                self.pending_requests.push_back(pending);
                core.outputs.push_back(Output::Prepare { from, request });
            }
            ClientOp::Sync(token) => {
                self.pending_requests
                    .push_back(PendingRequest::Sync(from, token));
                self.sequence_syncs(core);
            }
            // Q4: the leader decides whether a session that moved is still valid.
            ClientOp::Revalidate(session) => {
                core.outputs.push_back(Output::Revalidate { from, session });
            }
        }
    }

    /// Sends a revalidation result to the member that requested it (Q4).
    pub(in super::super) fn reply_to_revalidation(
        &self,
        core: &mut Core,
        from: QuorumConnId,
        session: SessionId,
        is_valid: bool,
        attached_at: Option<Zxid>,
    ) {
        if from == QuorumConnId::LOCAL {
            core.outputs.push_back(Output::Revalidated {
                session,
                is_valid,
                attached_at,
            });
        } else if self.learners.contains_key(&from) {
            let attached_at = attached_at.filter(|_| self.learner_has_extensions(from));
            core.send(
                from,
                QuorumMessage::Revalidated(session, is_valid, attached_at),
            );
        }
    }

    /// Removes the oldest pending request from the queue if its session id and cxid match those of
    /// `txn`.
    ///
    /// Learners match transactions to their requests in the same way.
    pub(super) fn on_proposed(&mut self, core: &mut Core, txn: &Bytes) {
        if let Some(PendingRequest::Request(_, session, cxid)) = self.pending_requests.front()
            && let Ok(header) = TxnHeader::decode(&mut Reader::new(txn, "TxnHeader"))
            && (*session, *cxid) == (header.client_id, header.cxid)
        {
            self.pending_requests.pop_front();
            self.sequence_syncs(core);
        }
    }

    /// Drops the pending requests from a closed connection. They will not be proposed (Q6).
    pub(super) fn drop_pending_requests(&mut self, core: &mut Core, conn_id: QuorumConnId) {
        self.pending_requests.retain(|pending| {
            let (PendingRequest::Request(from, ..) | PendingRequest::Sync(from, _)) = pending;
            *from != conn_id
        });
        self.sequence_syncs(core);
    }

    /// Removes the syncs at the front of `pending_requests` and schedules them to complete after
    /// the latest proposal commits.
    fn sequence_syncs(&mut self, core: &mut Core) {
        if !matches!(
            self.pending_requests.front(),
            Some(PendingRequest::Sync(..))
        ) {
            return;
        }
        // Q3: a sync needs a new round of PINGs, because replies to PINGs already in flight may
        // have been sent before the sync arrived.
        if self.confirmed_round == self.ping_round {
            self.ping(core);
            self.required_round = self.ping_round;
        } else {
            self.required_round = self.ping_round + 1;
        }
        while let Some(&PendingRequest::Sync(from, token)) = self.pending_requests.front() {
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

    /// Returns the number of syncs that wait for a proposal, a commit or a round of PINGs.
    pub(super) fn pending_syncs(&self) -> usize {
        let queued = self
            .pending_requests
            .iter()
            .filter(|request| matches!(request, PendingRequest::Sync(..)));
        let forwarded = self
            .learners
            .values()
            .map(|learner| learner.outbox.pending_syncs());
        queued.count() + self.local_syncs.len() + forwarded.sum::<usize>()
    }

    /// Starts a new round of PINGs. Learners reply only once they are serving clients.
    pub(super) fn ping(&mut self, core: &mut Core) {
        self.ping_round += 1;
        let last_zxid = core.history.last_zxid();
        for conn_id in self.conn_ids_where(|state| state >= LearnerState::AwaitNewLeaderAck) {
            core.send(conn_id, QuorumMessage::Ping(last_zxid));
        }
    }

    /// Processes PING replies, then sends all commits and sync replies that are ready.
    pub(super) fn flush_commits_and_syncs(&mut self, core: &mut Core) {
        // Q3: a round is confirmed once a quorum has replied to it.
        while self.confirmed_round < self.ping_round
            && self.has_quorum(core, |learner| {
                learner.last_pong_round > self.confirmed_round
            })
        {
            self.confirmed_round += 1;
        }
        if self.confirmed_round == self.ping_round && self.required_round > self.ping_round {
            self.ping(core);
            // If the leader is the only voter, the new round is confirmed immediately.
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
