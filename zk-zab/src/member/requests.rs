//! Client requests: their submission on any member, and their processing on the leader.

use std::time::Duration;

use zk_proto::quorum::{ForwardedRequest, ServerId, TouchedSession};
use zk_proto::session::ReconfigRequest;
use zk_proto::{OpCode, SessionId, Zxid};

use crate::history::Txn;
use crate::member::output::{QuorumConnId, Role};
use crate::member::{ClientOp, Member, Phase};
use crate::membership::ReconfigError;
use crate::quorum_config::QuorumConfig;

impl Member {
    /// Forwards a client request to the leader.
    ///
    /// The request must be a write, or a request to create or close a session. The resulting
    /// transaction arrives in a [`Deliver`](super::Output::Deliver) output with the same session id
    /// and cxid. The server must assign the cxid itself, because clients reset their xid counter on
    /// each new connection.
    ///
    /// If there is no leader, this method sends nothing and returns `false`.
    ///
    /// # Panics
    ///
    /// Panics if `request` is a sync. Use [`sync`](Self::sync) instead.
    pub fn forward(&mut self, request: ForwardedRequest) -> bool {
        assert_ne!(
            request.op,
            OpCode::SYNC,
            "sync requests must be submitted with `Member::sync`"
        );
        self.submit(ClientOp::Request(request))
    }

    /// Submits a client's sync request to the leader.
    ///
    /// The member emits [`Synced`](super::Output::Synced) with `token` when the sync completes. At
    /// that point, the replica contains every write that was acknowledged to any client before this
    /// call.
    ///
    /// Returns `false` if there is no leader.
    pub fn sync(&mut self, now: Duration, token: u64) -> bool {
        let is_submitted = self.submit(ClientOp::Sync(token));
        self.advance(now);
        is_submitted
    }

    /// Asks the leader whether a session is still valid, so that a client can resume the session on
    /// this member.
    ///
    /// `timeout` is the session timeout in milliseconds. The result arrives in a
    /// [`Revalidated`](super::Output::Revalidated) output. Returns `false` if there is no leader.
    pub fn revalidate(&mut self, session: SessionId, timeout: i32) -> bool {
        self.submit(ClientOp::Revalidate(TouchedSession {
            id: session,
            timeout,
        }))
    }

    /// Records activity on a local client's session. `timeout` is the session timeout in
    /// milliseconds.
    ///
    /// Shortly afterward, the leader emits a [`Touched`](super::Output::Touched) output that
    /// includes the session.
    pub fn touch(&mut self, session: SessionId, timeout: i32) {
        if self.role() != Role::Looking {
            self.core.touched_sessions.insert(session, timeout);
        }
        self.check_invariants();
    }

    fn submit(&mut self, op: ClientOp) -> bool {
        let is_serving = self.role() != Role::Looking;
        match &mut self.phase {
            Phase::Leading(leader) if is_serving => {
                leader.submit(&mut self.core, QuorumConnId::LOCAL, op)
            }
            Phase::Learning(learner) if is_serving => learner.submit(&mut self.core, op),
            _ => {}
        }
        self.check_invariants();
        is_serving
    }

    /// Replies to an [`Output::Revalidate`](super::Output::Revalidate).
    ///
    /// If the session is valid, the member on connection `from` becomes the session's owner.
    /// `attached_at` is passed on to that member, unless it runs Apache ZooKeeper. See
    /// [`QuorumMessage::Revalidated`](zk_proto::quorum::QuorumMessage::Revalidated).
    pub fn reply_to_revalidation(
        &mut self,
        from: QuorumConnId,
        session: SessionId,
        is_valid: bool,
        attached_at: Option<Zxid>,
    ) {
        if let Phase::Leading(leader) = &self.phase {
            leader.reply_to_revalidation(&mut self.core, from, session, is_valid, attached_at);
        }
    }

    /// Returns whether this member is the leader and the learner on `conn_id` is still connected.
    ///
    /// Check this before handling a deferred [`Prepare`](super::Output::Prepare). A request from a
    /// closed connection must not be proposed, because its client may have sent a newer one.
    #[must_use]
    pub fn is_connected(&self, conn_id: QuorumConnId) -> bool {
        match &self.phase {
            Phase::Leading(leader) => {
                conn_id == QuorumConnId::LOCAL || leader.is_connected(conn_id)
            }
            _ => false,
        }
    }

    /// Returns the id of the member on `conn_id`, if this member is its leader.
    #[must_use]
    pub fn learner_id(&self, conn_id: QuorumConnId) -> Option<ServerId> {
        match &self.phase {
            Phase::Leading(_) if conn_id == QuorumConnId::LOCAL => Some(self.core.my_id),
            Phase::Leading(leader) => leader.learner_id(conn_id),
            _ => None,
        }
    }

    /// Returns whether this member is the leader and the member on `conn_id` also runs `zk-zab`.
    #[must_use]
    pub fn learner_has_extensions(&self, conn_id: QuorumConnId) -> bool {
        match &self.phase {
            Phase::Leading(leader) => {
                conn_id == QuorumConnId::LOCAL || leader.learner_has_extensions(conn_id)
            }
            _ => false,
        }
    }

    /// Returns the zxid for the next proposal.
    ///
    /// Returns `None` if this member is not the leader or is about to step down, because it has
    /// exhausted the zxid counter or has proposed a configuration that needs another leader.
    #[must_use]
    pub fn next_zxid(&self) -> Option<Zxid> {
        match &self.phase {
            Phase::Leading(leader) => leader.next_zxid(&self.core),
            _ => None,
        }
    }

    /// Validates a reconfig request, and returns the configuration to propose (R1).
    ///
    /// The caller must set its version to the zxid of the transaction, and must have proposed all
    /// earlier transactions. `allow_single_voter` is the opposite of `standaloneEnabled`.
    ///
    /// # Errors
    ///
    /// Returns an error if the request is invalid or cannot be committed now.
    pub fn prepare_reconfig(
        &self,
        request: &ReconfigRequest<'_>,
        allow_single_voter: bool,
    ) -> Result<QuorumConfig, ReconfigError> {
        if !self.core.membership.reconfig_enabled {
            return Err(ReconfigError::Disabled);
        }
        if matches!(&self.phase, Phase::Leading(leader) if leader.is_reconfiguring(&self.core)) {
            return Err(ReconfigError::InProgress);
        }
        let config = self.core.membership.apply(request)?;
        if config.voters().count() == 1 && !allow_single_voter {
            return Err(ReconfigError::TooFewVoters);
        }
        match &self.phase {
            Phase::Leading(leader) if leader.is_quorum_synced(&self.core, &config) => Ok(config),
            _ => Err(ReconfigError::NoQuorum),
        }
    }

    /// Proposes a transaction. Returns `false` if its zxid is not [`next_zxid`](Self::next_zxid).
    ///
    /// # Panics
    ///
    /// Panics if the transaction is a reconfig that did not come from
    /// [`prepare_reconfig`](Self::prepare_reconfig).
    pub fn propose(&mut self, txn: Txn) -> bool {
        if self.next_zxid() != Some(txn.zxid) {
            return false;
        }
        if let Phase::Leading(leader) = &mut self.phase {
            self.core.counters.proposals += 1;
            leader.propose(&mut self.core, txn);
        }
        // There is no need to call `advance`: the proposal cannot commit until the local disk or a
        // learner acknowledges it.
        self.check_invariants();
        true
    }
}
