//! The leader's handling of the requests that members forward, including its own.
//!
//! Requests wait in a queue while the leader's own log is too far behind. Members limit the number
//! of requests that they have in flight, so this applies backpressure to the clients of all
//! members.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use zk_proto::jute::Reader;
use zk_proto::quorum::{ForwardedRequest, TouchedSession};
use zk_proto::session::RequestHeader;
use zk_proto::txn::Txn;
use zk_proto::{ErrorCode, OpCode, SessionId, Zxid};
use zk_zab::{Epoch, Member, QuorumConnId, Ticket};

use super::local_sessions::is_local_cxid;
use super::requests::RequestIds;
use super::zab_time;
use crate::engine::prep::outstanding::ReplyTo;
use crate::engine::prep::{Prep, Requester, Timestamp};
use crate::engine::replica::Replica;
use crate::state::Time;
use crate::state::session::tracker::TouchOutcome;
use crate::state::tree::DataTree;

/// The size of the leader's unpersisted log at which it stops preparing requests.
///
/// Followers can commit without the leader, so nothing else bounds this size.
const MAX_UNPERSISTED_BYTES: usize = 64 << 20;
/// The total size of the queued requests above which the leader sheds load.
///
/// A member's own limit does not cover the requests of clients that have since disconnected.
const MAX_QUEUED_BYTES: usize = 256 << 20;
/// The approximate memory used by a queued request or transaction, besides its body.
const OVERHEAD_BYTES: usize = 256;

/// A request from a member. Both kinds share a queue, so that a session's requests cannot be
/// overtaken by the REVALIDATE that fences them.
#[derive(Debug)]
pub(super) enum Request {
    Write(ForwardedRequest),
    Revalidate(TouchedSession),
}

impl Request {
    fn bytes(&self) -> usize {
        match self {
            Self::Write(request) => OVERHEAD_BYTES + request.body.len(),
            Self::Revalidate(_) => OVERHEAD_BYTES,
        }
    }
}

/// The member that a session last attached to.
#[derive(Clone, Copy, Debug)]
struct Owner {
    member: QuorumConnId,
    /// The first zxid that was unused at the time. No earlier handshake can have seen it.
    attached_at: Zxid,
}

/// The state that a member has only while it is the leader.
#[derive(Debug)]
pub(super) struct Leader {
    pub(super) prep: Prep,
    /// The requests that have not been handled yet, oldest first.
    queue: VecDeque<(QuorumConnId, Request)>,
    queued_bytes: usize,
    /// The ticket and size of each log append that is not durable yet.
    unpersisted: VecDeque<(Ticket, usize)>,
    unpersisted_bytes: usize,
    /// The top byte of the session ids that this member creates, if local sessions are enabled.
    local_session_prefix: Option<u8>,
    /// The owner of each global session that has been used in this epoch.
    session_owners: BTreeMap<SessionId, Owner>,
    /// The first zxid of this epoch, which follows every attach under earlier leaders.
    first_zxid: Zxid,
    /// The members that tried to revalidate a session while it was closing. Their requests are
    /// rejected once the closeSession commits.
    close_waiters: BTreeMap<SessionId, BTreeSet<QuorumConnId>>,
    /// The revalidations of unknown sessions, keyed by the id of the sync that they wait for.
    pending_rejections: BTreeMap<u64, (QuorumConnId, SessionId)>,
}

impl Leader {
    pub(super) fn new(replica: &Replica, epoch: Epoch, now: Time) -> Self {
        let Replica {
            config,
            tree,
            sessions,
            ..
        } = replica;
        let mut prep = Prep::new(Arc::clone(config), tree, sessions, now);
        prep.start_epoch(epoch.0, tree);
        // Start tracking any unknown session that still owns ephemeral nodes. It then expires like
        // an idle session, which deletes its nodes.
        for session in tree.orphan_owners(|owner| sessions.contains_key(&owner)) {
            prep.tracker.add(session, config.min_session_timeout, now);
        }
        Self {
            prep,
            queue: VecDeque::new(),
            queued_bytes: 0,
            unpersisted: VecDeque::new(),
            unpersisted_bytes: 0,
            local_session_prefix: config.local_sessions.then_some(config.server_id),
            session_owners: BTreeMap::new(),
            first_zxid: Zxid::new(epoch.0, 1),
            close_waiters: BTreeMap::new(),
            pending_rejections: BTreeMap::new(),
        }
    }

    /// Proposes the prepared transactions to the ensemble.
    pub(super) fn propose(&mut self, zab: &mut Member) {
        for txn in self.prep.drain_appends() {
            // If this member has lost leadership, a role change is pending and drops the requests.
            zab.propose(txn);
        }
    }

    pub(super) fn on_append(&mut self, ticket: Ticket, bytes: usize) {
        self.unpersisted.push_back((ticket, OVERHEAD_BYTES + bytes));
        self.unpersisted_bytes += OVERHEAD_BYTES + bytes;
    }

    pub(super) fn on_persisted(&mut self, last: Ticket) {
        let count = self
            .unpersisted
            .partition_point(|(ticket, _)| *ticket <= last);
        for (_, bytes) in self.unpersisted.drain(..count) {
            self.unpersisted_bytes -= bytes;
        }
    }

    /// Queues a request. Returns `false` if the queue is full and its sender must be disconnected.
    pub(super) fn enqueue(&mut self, from: QuorumConnId, request: Request) -> bool {
        if self.is_full() && from != QuorumConnId::LOCAL {
            self.queue.retain(|(sender, _)| *sender != from);
            self.queued_bytes = self.queue.iter().map(|(_, request)| request.bytes()).sum();
            return false;
        }
        self.queued_bytes += request.bytes();
        self.queue.push_back((from, request));
        true
    }

    pub(super) fn is_full(&self) -> bool {
        self.queued_bytes > MAX_QUEUED_BYTES
    }

    /// Returns whether a queued request can be handled now.
    pub(super) fn has_pending(&self) -> bool {
        !self.queue.is_empty() && self.unpersisted_bytes < MAX_UNPERSISTED_BYTES
    }

    /// Handles the oldest queued request. Returns `false` if there is none or it has to wait.
    pub(super) fn advance(
        &mut self,
        zab: &mut Member,
        ids: &mut RequestIds,
        tree: &DataTree,
        at: Timestamp,
    ) -> bool {
        if !self.has_pending() {
            return false;
        }
        if let Some((from, request)) = self.queue.pop_front() {
            self.queued_bytes -= request.bytes();
            self.prep.work.add(1, 0);
            match request {
                // Drop requests from a member that has disconnected. Its clients may have
                // reconnected and sent newer ones.
                _ if !zab.is_connected(from) => {}
                Request::Write(request) => self.prepare_forwarded(zab, tree, from, &request, at),
                Request::Revalidate(session) => self.on_revalidate(zab, ids, from, session, at),
            }
        }
        true
    }

    /// Turns a forwarded request into a transaction.
    fn prepare_forwarded(
        &mut self,
        zab: &mut Member,
        tree: &DataTree,
        from: QuorumConnId,
        request: &ForwardedRequest,
        at: Timestamp,
    ) {
        if request.op == OpCode::RECONFIG {
            // ZAB validates the request against the reconfigs that it has seen.
            self.propose(zab);
        }
        // The epoch is about to end.
        if zab.next_zxid().is_none() {
            return;
        }
        let ForwardedRequest {
            session,
            cxid,
            op,
            ref body,
            ref authinfo,
        } = *request;
        let is_known = self.prep.tracker.contains(session);
        let is_local = !is_known && self.is_from_local_session(zab, from, request);
        let owner = self.session_owners.get(&session);
        // Normally only the member that owns a session may submit its requests. There are two
        // exceptions: any member may expire a session, and any Apache learner may close one. The
        // second exception is needed because an Apache learner forgets the session even if the
        // leader rejects the close.
        let needs_owner =
            op != OpCode::CLOSE_SESSION || authinfo.is_some() && zab.learner_has_extensions(from);
        let rejection = match op {
            // An Apache learner can upgrade a session twice, which must not cancel its expiry.
            OpCode::CREATE_SESSION if is_known && !self.prep.tracker.is_alive(session) => {
                Some(ErrorCode::SESSION_EXPIRED)
            }
            OpCode::CREATE_SESSION => {
                self.attach(zab, from, session);
                let timeout = Reader::new(body, "CreateSession").int("timeout");
                let created = timeout.map(|timeout_ms| {
                    self.prep
                        .create_session(session, cxid, timeout_ms, ReplyTo::Member, at);
                });
                created.err().map(|_| ErrorCode::MARSHALLING_ERROR)
            }
            // The member needs a new zxid with which to reject a write that may be stale.
            OpCode::ERROR => Some(ErrorCode::CONNECTION_LOSS),
            _ if needs_owner && owner.is_some_and(|owner| owner.member != from) => {
                Some(ErrorCode::SESSION_MOVED)
            }
            _ => {
                // Only a closeSession transaction removes the entry.
                if owner.is_none() && is_known {
                    self.attach(zab, from, session);
                }
                let requester = Requester {
                    session,
                    is_local,
                    ids: authinfo.as_deref().unwrap_or_default(),
                    reply_to: ReplyTo::Member,
                    zab: Some(zab),
                };
                let header = RequestHeader { xid: cxid, op };
                let mut reader = Reader::new(body, "Request");
                let prepared = self
                    .prep
                    .prepare_request(tree, requester, header, &mut reader, at);
                prepared.err()
            }
        };
        if let Some(code) = rejection {
            // The member is waiting for a transaction, even for a rejected request.
            let txn = Txn::Error(code);
            self.prep.propose(session, cxid, &txn, ReplyTo::Member, at);
        }
    }

    /// Makes `member` the owner of `session`, and returns the zxid of the previous attach.
    fn attach(&mut self, zab: &Member, member: QuorumConnId, session: SessionId) -> Zxid {
        // If the epoch has run out of zxids, the next leader starts afresh.
        let attached_at = zab.next_zxid().unwrap_or(Zxid(i64::MAX));
        let owner = Owner {
            member,
            attached_at,
        };
        let previous = self.session_owners.insert(session, owner);
        previous.map_or(self.first_zxid, |owner| owner.attached_at)
    }

    /// Returns whether the unknown session of `request` is a local one rather than an expired one.
    fn is_from_local_session(
        &self,
        zab: &Member,
        from: QuorumConnId,
        request: &ForwardedRequest,
    ) -> bool {
        if zab.learner_has_extensions(from) {
            return is_local_cxid(request.cxid);
        }
        // An Apache learner does not mark its requests, so use an Apache leader's rule.
        let prefix = request.session.0.to_be_bytes()[0];
        self.local_session_prefix.is_some_and(|own| own != prefix)
    }

    /// Handles a REVALIDATE message, which needs no disk write unless the session is closing.
    ///
    /// The leader confirms its leadership with a quorum before it rejects an unknown session. A
    /// deposed leader (for example, one resuming after a long pause) could otherwise report a
    /// session as expired while the new leader considers it alive (K2).
    fn on_revalidate(
        &mut self,
        zab: &mut Member,
        ids: &mut RequestIds,
        from: QuorumConnId,
        session: TouchedSession,
        at: Timestamp,
    ) {
        let TouchedSession { id, timeout } = session;
        match self.prep.tracker.touch(id, timeout, at.now) {
            TouchOutcome::Alive => {
                let previous = self.attach(zab, from, id);
                zab.reply_to_revalidation(from, id, true, Some(previous));
            }
            // The reply is sent when the closeSession commits.
            TouchOutcome::Closing => drop(self.close_waiters.entry(id).or_default().insert(from)),
            TouchOutcome::Unknown => {
                let sync_id = ids.next_sync_id();
                self.pending_rejections.insert(sync_id, (from, id));
                zab.sync(zab_time(at.now), sync_id);
            }
        }
    }

    /// Rejects the REVALIDATE that was waiting for this sync, if any.
    pub(super) fn on_synced(&mut self, zab: &mut Member, sync_id: u64) {
        if let Some((from, session)) = self.pending_rejections.remove(&sync_id) {
            zab.reply_to_revalidation(from, session, false, None);
        }
    }

    /// Rejects any pending revalidations of a session whose closeSession has committed.
    pub(super) fn on_session_closed(&mut self, zab: &mut Member, session: SessionId) {
        self.session_owners.remove(&session);
        for from in self.close_waiters.remove(&session).unwrap_or_default() {
            zab.reply_to_revalidation(from, session, false, None);
        }
    }
}
