//! Simulated clients that check the content and order of replies.
//!
//! Like an Apache ZooKeeper learner, each simulated server keeps its pending requests in a single
//! queue. It expects each reply to match the request at the front of the queue.

use std::assert_matches;
use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use zk_proto::jute::Encode;
use zk_proto::quorum::{ForwardedRequest, TouchedSession};
use zk_proto::txn::TxnHeader;
use zk_proto::{OpCode, SessionId, Xid, Zxid};
use zk_zab::{Member, QuorumConnId, Role, Txn};

use crate::world::World;

/// Tracks the outstanding client requests of one simulated server.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    /// Pending writes and syncs, in submission order.
    pending: VecDeque<PendingRequest>,
    /// Sessions that are moving to this server and await revalidation.
    revalidating: VecDeque<SessionId>,
    /// Requests that are waiting to be proposed. Only used while this server is the leader.
    pub(crate) to_prepare: VecDeque<(QuorumConnId, ForwardedRequest)>,
    /// Whether the final liveness check has submitted its test requests to this server. Reset when
    /// the server's role changes.
    pub(crate) is_probed: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum PendingRequest {
    Write(Xid),
    /// A sync request. The fields are its token and the minimum number of transactions that the
    /// replica must have applied when the sync completes.
    Sync(u64, usize),
}

impl Clients {
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.revalidating.is_empty()
    }

    pub(crate) fn is_probe_complete(&self) -> bool {
        self.is_probed && self.is_idle()
    }
}

/// Builds a minimal transaction that consists of a header only.
pub(crate) fn txn(zxid: Zxid, session: SessionId, cxid: Xid) -> Txn {
    let header = TxnHeader {
        client_id: session,
        cxid,
        zxid,
        time: 0,
        op: OpCode::CREATE,
    };
    let mut bytes = BytesMut::new();
    header.encode(&mut bytes);
    let bytes = bytes.freeze();
    Txn { zxid, bytes }
}

/// Returns whether the session is alive. The simulation treats sessions with odd ids as expired.
fn is_session_alive(session: SessionId) -> bool {
    session.0 % 2 == 0
}

impl World {
    fn session(index: usize) -> SessionId {
        SessionId(index as i64 + 1)
    }

    /// Submits a client write on this server.
    pub(crate) fn submit_write(&mut self, index: usize) {
        self.requests += 1;
        let request = ForwardedRequest {
            session: Self::session(index),
            cxid: Xid(self.requests),
            op: OpCode::CREATE,
            body: Bytes::new(),
            authinfo: None,
        };
        let cxid = request.cxid;
        // Record the write before forwarding it, because it may complete immediately.
        let entry = PendingRequest::Write(cxid);
        self.servers[index].clients.pending.push_back(entry);
        let member = self.servers[index].member.as_mut();
        if !member.is_some_and(|member| member.forward(request)) {
            self.servers[index].clients.pending.pop_back();
        }
        self.drain_outputs(index);
    }

    pub(crate) fn submit_sync(&mut self, index: usize) {
        self.requests += 1;
        let token = self.requests as u64;
        // The sync must cover every transaction that any replica has applied, because a client may
        // have seen it.
        let entry = PendingRequest::Sync(token, self.committed.len());
        let now = self.now;
        self.servers[index].clients.pending.push_back(entry);
        let member = self.servers[index].member.as_mut();
        if !member.is_some_and(|member| member.sync(now, token)) {
            self.servers[index].clients.pending.pop_back();
        }
        self.drain_outputs(index);
    }

    pub(crate) fn submit_revalidation(&mut self, index: usize) {
        self.requests += 1;
        let session = SessionId(self.requests.into());
        let server = &mut self.servers[index];
        if let Some(member) = &mut server.member {
            member.touch(Self::session(index), 1000);
            if member.revalidate(session, 4000) {
                server.clients.revalidating.push_back(session);
            }
        }
        self.drain_outputs(index);
    }

    /// Turns a leader's queued requests into proposals.
    pub(crate) fn prepare(&mut self, index: usize) {
        // If no zxid is available, the requests stay queued until the role change discards them.
        while let Some(zxid) = self.servers[index]
            .member
            .as_ref()
            .and_then(Member::next_zxid)
            && let Some((from, request)) = self.servers[index].clients.to_prepare.pop_front()
        {
            // Skip requests from closed connections (Q6).
            let member = self.servers[index].member.as_ref().unwrap();
            if member.is_connected(from) {
                self.propose(index, txn(zxid, request.session, request.cxid));
            }
        }
    }

    /// Matches a delivered transaction against this server's pending writes.
    pub(crate) fn on_write_delivered(&mut self, index: usize, txn: &Txn) {
        let (header, ..) = header(txn);
        if header.client_id != Self::session(index) {
            return;
        }
        let is_leader = matches!(self.role(index), Role::Leading(_));
        let delivered = PendingRequest::Write(header.cxid);
        let pending = &mut self.servers[index].clients.pending;
        // A write submitted before a role change is no longer in the queue.
        let Some(position) = pending.iter().position(|entry| *entry == delivered) else {
            return;
        };
        let mut before = pending.iter().take(position);
        // On the leader, a write may complete before an earlier sync.
        assert!(
            before.all(|before| is_leader && matches!(before, PendingRequest::Sync(..))),
            "server {}: {delivered:?} was delivered out of order; pending: {pending:?}",
            index + 1
        );
        pending.remove(position);
    }

    pub(crate) fn on_synced(&mut self, index: usize, token: u64) {
        let applied = self.servers[index].replica.len();
        let head = self.servers[index].clients.pending.pop_front();
        let Some(PendingRequest::Sync(expected, required)) = head else {
            panic!(
                "server {}: a sync completed, but the oldest pending request is {head:?}",
                index + 1
            );
        };
        assert_eq!(token, expected, "server {}", index + 1);
        assert!(
            applied >= required,
            "server {}: sync completed after only {applied} of {required} transactions were \
             applied",
            index + 1
        );
    }

    pub(crate) fn on_revalidate(&mut self, index: usize, from: QuorumConnId, session: SessionId) {
        let member = self.servers[index].member.as_mut().unwrap();
        member.reply_to_revalidation(from, session, is_session_alive(session), None);
    }

    pub(crate) fn on_revalidated(&mut self, index: usize, session: SessionId, is_alive: bool) {
        let expected = self.servers[index].clients.revalidating.pop_front();
        assert_eq!(Some(session), expected, "server {}", index + 1);
        assert_eq!(is_alive, is_session_alive(session), "server {}", index + 1);
    }

    pub(crate) fn on_touched(&mut self, index: usize, touched: &[TouchedSession]) {
        assert_matches!(self.role(index), Role::Leading(_));
        for session in touched {
            assert!(
                (1..=self.servers.len() as i64).contains(&session.id.0),
                "{session:?}"
            );
        }
        self.touched += touched.len();
    }
}

fn header(txn: &Txn) -> (TxnHeader, usize) {
    use zk_proto::jute::{Decode, Reader};
    let mut reader = Reader::new(&txn.bytes, "TxnHeader");
    (TxnHeader::decode(&mut reader).unwrap(), reader.remaining())
}
