//! Clients of the servers: what they have asked for, and that they get the right answers in the right order.
//!
//! A server finds the request that a transaction answers at the head of one queue, as Apache ZooKeeper's learners do.

use std::collections::{BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use zk_proto::jute::Encode;
use zk_proto::quorum::{ForwardedRequest, TouchedSession};
use zk_proto::txn::TxnHeader;
use zk_proto::{OpCode, SessionId, Xid, Zxid};
use zk_zab::{Member, QuorumConnId, Role, Txn};

use crate::world::World;

/// What one server owes its clients, since it serves.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    /// Writes and syncs, in their order.
    pending: VecDeque<PendingRequest>,
    /// Sessions that want to go on here.
    revalidating: VecDeque<SessionId>,
    /// Requests for the preparation of a leader.
    pub(crate) to_prepare: VecDeque<(QuorumConnId, ForwardedRequest)>,
    /// These tests have asked for everything, and wait for the answers.
    pub(crate) is_probed: bool,
    /// Writes of earlier roles that have not come yet, and those that never may.
    in_doubt: BTreeSet<Xid>,
    pub(crate) lost: BTreeSet<Xid>,
}

#[derive(Debug, PartialEq, Eq)]
enum PendingRequest {
    Write(Xid),
    /// With how many transactions the replica must have then.
    Sync(u64, usize),
}

impl Clients {
    /// With a new role nobody answers what was asked before. Writes may come all the same.
    pub(crate) fn reset(&mut self) {
        let old = std::mem::take(self);
        self.in_doubt = old.in_doubt;
        self.lost = old.lost;
        let writes = old.pending.into_iter().filter_map(|entry| match entry {
            PendingRequest::Write(cxid) => Some(cxid),
            PendingRequest::Sync(..) => None,
        });
        self.in_doubt.extend(writes);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.revalidating.is_empty()
    }

    pub(crate) fn is_probe_complete(&self) -> bool {
        self.is_probed && self.is_idle()
    }
}

/// A transaction as a preparation would make it.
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

/// Every second session is over.
fn is_session_alive(session: SessionId) -> bool {
    session.0 % 2 == 0
}

impl World {
    fn session(index: usize) -> SessionId {
        SessionId(index as i64 + 1)
    }

    /// A member begins to serve. Whatever it has forwarded before has come, or is under way, or never will.
    pub(crate) fn mark_lost_writes(&mut self, index: usize) {
        let server = &mut self.servers[index];
        let uncommitted = server.member.as_ref().unwrap().uncommitted();
        let in_log: BTreeSet<_> = uncommitted.map(|txn| header(txn).0.cxid).collect();
        let clients = &mut server.clients;
        let in_doubt = std::mem::take(&mut clients.in_doubt).into_iter();
        let (kept, lost): (Vec<_>, Vec<_>) = in_doubt.partition(|cxid| in_log.contains(cxid));
        clients.in_doubt.extend(kept);
        clients.lost.extend(lost);
    }

    /// A client of this server writes.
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
        // Before it is sent: the answer may come at once.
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
        // Whatever a replica has, a client may have seen.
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

    /// A leader's preparation does its work.
    pub(crate) fn prepare(&mut self, index: usize) {
        // Without a number they wait for the end of the role, which makes them void.
        while let Some(zxid) = self.servers[index]
            .member
            .as_ref()
            .and_then(Member::next_zxid)
            && let Some((from, request)) = self.servers[index].clients.to_prepare.pop_front()
        {
            // Whoever asked on a connection that is gone asks again.
            let member = self.servers[index].member.as_ref().unwrap();
            if member.is_connected(from) {
                self.propose(index, txn(zxid, request.session, request.cxid));
            }
        }
    }

    /// The replica of this server has got a transaction.
    pub(crate) fn on_write_delivered(&mut self, index: usize, txn: &Txn) {
        let (header, ..) = header(txn);
        if header.client_id != Self::session(index) {
            return;
        }
        let clients = &mut self.servers[index].clients;
        clients.in_doubt.remove(&header.cxid);
        assert!(
            !clients.lost.contains(&header.cxid),
            "{}: {:?} was lost, and may have been forwarded again",
            index + 1,
            header.cxid
        );
        let is_leader = matches!(self.role(index), Role::Leading(_));
        let delivered = PendingRequest::Write(header.cxid);
        let pending = &mut self.servers[index].clients.pending;
        // What was asked for in an earlier role may still come.
        let Some(position) = pending.iter().position(|entry| *entry == delivered) else {
            return;
        };
        let mut before = pending.iter().take(position);
        // A leader's own transactions do not wait for its syncs.
        assert!(
            before.all(|before| is_leader && matches!(before, PendingRequest::Sync(..))),
            "{} cannot find the request of {delivered:?} in {pending:?}",
            index + 1
        );
        pending.remove(position);
    }

    pub(crate) fn on_synced(&mut self, index: usize, token: u64) {
        let applied = self.servers[index].replica.len();
        let head = self.servers[index].clients.pending.pop_front();
        let Some(PendingRequest::Sync(expected, required)) = head else {
            panic!("{}: a sync is answered before {head:?}", index + 1);
        };
        assert_eq!(token, expected, "{}", index + 1);
        let clients = &mut self.servers[index].clients;
        clients.lost.append(&mut clients.in_doubt);
        assert!(
            applied >= required,
            "{}: {applied} of {required} after a sync",
            index + 1
        );
    }

    pub(crate) fn on_revalidate(&mut self, index: usize, from: QuorumConnId, session: SessionId) {
        let member = self.servers[index].member.as_mut().unwrap();
        member.reply_to_revalidation(from, session, is_session_alive(session));
    }

    pub(crate) fn on_revalidated(&mut self, index: usize, session: SessionId, is_alive: bool) {
        let expected = self.servers[index].clients.revalidating.pop_front();
        assert_eq!(Some(session), expected, "{}", index + 1);
        assert_eq!(is_alive, is_session_alive(session), "{}", index + 1);
    }

    pub(crate) fn on_touched(&mut self, index: usize, touched: &[TouchedSession]) {
        assert!(matches!(self.role(index), Role::Leading(_)));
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
