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
    waiting: VecDeque<Waiting>,
    /// Sessions that want to go on here.
    moving: VecDeque<SessionId>,
    /// Requests for the preparation of a leader.
    pub(crate) asked: VecDeque<(QuorumConnId, ForwardedRequest)>,
    /// These tests have asked for everything, and wait for the answers.
    pub(crate) is_tried: bool,
    /// Writes of earlier roles that have not come yet, and those that never may.
    earlier: BTreeSet<Xid>,
    pub(crate) lost: BTreeSet<Xid>,
}

#[derive(Debug, PartialEq, Eq)]
enum Waiting {
    Write(Xid),
    /// With how many transactions the replica must have then.
    Sync(u64, usize),
}

impl Clients {
    /// With a new role nobody answers what was asked before. Writes may come all the same.
    pub(crate) fn start_anew(&mut self) {
        let old = std::mem::take(self);
        self.earlier = old.earlier;
        self.lost = old.lost;
        let writes = old.waiting.into_iter().filter_map(|waiting| match waiting {
            Waiting::Write(cxid) => Some(cxid),
            Waiting::Sync(..) => None,
        });
        self.earlier.extend(writes);
    }

    pub(crate) fn owe_nothing(&self) -> bool {
        self.waiting.is_empty() && self.moving.is_empty()
    }

    pub(crate) fn are_served(&self) -> bool {
        self.is_tried && self.owe_nothing()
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
fn lives(session: SessionId) -> bool {
    session.0 % 2 == 0
}

impl World {
    fn session(at: usize) -> SessionId {
        SessionId(at as i64 + 1)
    }

    /// A member begins to serve. Whatever it has forwarded before has come, or is under way, or never will.
    pub(crate) fn give_up_writes(&mut self, at: usize) {
        let server = &mut self.servers[at];
        let undecided = server.member.as_ref().unwrap().uncommitted();
        let under_way: BTreeSet<_> = undecided.map(|txn| header(txn).0.cxid).collect();
        let clients = &mut server.clients;
        let earlier = std::mem::take(&mut clients.earlier).into_iter();
        let (kept, lost): (Vec<_>, Vec<_>) = earlier.partition(|cxid| under_way.contains(cxid));
        clients.earlier.extend(kept);
        clients.lost.extend(lost);
    }

    /// A client of this server writes.
    pub(crate) fn ask_for_write(&mut self, at: usize) {
        self.requests += 1;
        let request = ForwardedRequest {
            session: Self::session(at),
            cxid: Xid(self.requests),
            op: OpCode::CREATE,
            body: Bytes::new(),
            authinfo: None,
        };
        let cxid = request.cxid;
        // Before it is sent: the answer may come at once.
        let waiting = Waiting::Write(cxid);
        self.servers[at].clients.waiting.push_back(waiting);
        let member = self.servers[at].member.as_mut();
        if !member.is_some_and(|member| member.forward(request)) {
            self.servers[at].clients.waiting.pop_back();
        }
        self.run(at);
    }

    pub(crate) fn ask_for_sync(&mut self, at: usize) {
        self.requests += 1;
        let token = self.requests as u64;
        // Whatever a replica has, a client may have seen.
        let waiting = Waiting::Sync(token, self.committed.len());
        let now = self.now;
        self.servers[at].clients.waiting.push_back(waiting);
        let member = self.servers[at].member.as_mut();
        if !member.is_some_and(|member| member.sync(now, token)) {
            self.servers[at].clients.waiting.pop_back();
        }
        self.run(at);
    }

    pub(crate) fn ask_for_session(&mut self, at: usize) {
        self.requests += 1;
        let session = SessionId(self.requests.into());
        let server = &mut self.servers[at];
        if let Some(member) = &mut server.member {
            member.touch(Self::session(at), 1000);
            if member.revalidate(session, 4000) {
                server.clients.moving.push_back(session);
            }
        }
        self.run(at);
    }

    /// A leader's preparation does its work.
    pub(crate) fn prepare(&mut self, at: usize) {
        // Without a number they wait for the end of the role, which makes them void.
        while let Some(zxid) = self.servers[at].member.as_ref().and_then(Member::next_zxid)
            && let Some((from, request)) = self.servers[at].clients.asked.pop_front()
        {
            // Whoever asked on a connection that is gone asks again.
            let member = self.servers[at].member.as_ref().unwrap();
            if member.is_connected(from) {
                self.propose(at, txn(zxid, request.session, request.cxid));
            }
        }
    }

    /// The replica of this server has got a transaction.
    pub(crate) fn answer_write(&mut self, at: usize, txn: &Txn) {
        let (header, ..) = header(txn);
        if header.client_id != Self::session(at) {
            return;
        }
        let clients = &mut self.servers[at].clients;
        clients.earlier.remove(&header.cxid);
        assert!(
            !clients.lost.contains(&header.cxid),
            "{}: {:?} was lost, and may have been forwarded again",
            at + 1,
            header.cxid
        );
        let is_leader = matches!(self.role(at), Role::Leading(_));
        let answered = Waiting::Write(header.cxid);
        let waiting = &mut self.servers[at].clients.waiting;
        // What was asked for in an earlier role may still come.
        let Some(place) = waiting.iter().position(|waiting| *waiting == answered) else {
            return;
        };
        let mut before = waiting.iter().take(place);
        // A leader's own transactions do not wait for its syncs.
        assert!(
            before.all(|before| is_leader && matches!(before, Waiting::Sync(..))),
            "{} cannot find the request of {answered:?} in {waiting:?}",
            at + 1
        );
        waiting.remove(place);
    }

    pub(crate) fn answer_sync(&mut self, at: usize, token: u64) {
        let has = self.servers[at].replica.len();
        let answered = self.servers[at].clients.waiting.pop_front();
        let Some(Waiting::Sync(expected, needs)) = answered else {
            panic!("{}: a sync is answered before {answered:?}", at + 1);
        };
        assert_eq!(token, expected, "{}", at + 1);
        let clients = &mut self.servers[at].clients;
        clients.lost.append(&mut clients.earlier);
        assert!(has >= needs, "{}: {has} of {needs} after a sync", at + 1);
    }

    pub(crate) fn answer_question(&mut self, at: usize, from: QuorumConnId, session: SessionId) {
        let member = self.servers[at].member.as_mut().unwrap();
        member.reply_to_revalidation(from, session, lives(session));
    }

    pub(crate) fn answer_session(&mut self, at: usize, session: SessionId, is_alive: bool) {
        let expected = self.servers[at].clients.moving.pop_front();
        assert_eq!(Some(session), expected, "{}", at + 1);
        assert_eq!(is_alive, lives(session), "{}", at + 1);
    }

    pub(crate) fn hear_of(&mut self, at: usize, touched: &[TouchedSession]) {
        assert!(matches!(self.role(at), Role::Leading(_)));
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
