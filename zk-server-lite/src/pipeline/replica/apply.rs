//! Applies transactions that are safe: the tree changes, events are sent, the write is answered, and requests that waited for it
//! can be answered.

use std::ops::Range;

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::txn::{Txn, TxnDigest, TxnHeader, decode_txn};
use zk_proto::{ErrorCode, OpCode, Stat, Zxid};

use super::Replica;
use super::conn::{CloseReason, Item, What};
use super::moves::SESSION_MOVE_CXID;
use crate::pipeline::ConnId;
use crate::pipeline::preparation::Prepared;
use crate::pipeline::preparation::outstanding::{Operation, Outstanding, Pending, Reply};
use crate::time::Time;
use crate::tree::{Change, DataTree, NewNode};

impl Replica {
    /// Applies a transaction that was prepared elsewhere, or by an earlier leader.
    pub(crate) fn apply_logged(
        &mut self,
        zxid: Zxid,
        payload: Bytes,
        prepared: &Prepared<'_>,
        now: Time,
    ) {
        let header = TxnHeader::decode(&mut Reader::new(&payload, "TxnHeader"));
        let pending = Pending {
            header: header.expect("a transaction is read before it is acknowledged"),
            payload,
            reply: Reply::Member,
            received: now,
            operations: 1,
            touched: 0,
        };
        debug_assert_eq!(pending.header.zxid, zxid);
        let said = self.apply(&pending, prepared, now);
        // An error has none, and changes nothing.
        if pending.header.op != OpCode::ERROR {
            // Members of other versions may send none, or one of another kind.
            let said = said.filter(|said| said.version == TxnDigest::VERSION);
            self.said = said.map(|said| said.tree_digest.cast_unsigned());
        }
    }

    /// Whether the tree is what the leader has after the last transaction, as far as it says so.
    pub(crate) fn is_as_said(&self) -> bool {
        self.said.is_none_or(|said| said == self.tree.digest())
    }

    /// Who waits here for a transaction that the leader was asked for, and since when.
    fn asked(&self, header: &TxnHeader) -> (Reply, Time) {
        let waiting = self.owners.get(&header.client_id).and_then(|conn| {
            let asked = self.conns.get(conn)?.queue.asked()?;
            match &asked.what {
                What::Request(request) if request.cxid == header.cxid => {
                    Some((*conn, request.op, asked.received))
                }
                _ => None,
            }
        });
        match waiting {
            Some((conn, OpCode::CREATE_SESSION, since)) => (Reply::Connect(conn), since),
            Some((conn, op, since)) => (Reply::Request { conn, op }, since),
            None => (Reply::None, Time::default()),
        }
    }

    /// Applies a transaction and answers it. Returns the digest that it has, if it had to be decoded.
    pub(crate) fn apply(
        &mut self,
        pending: &Pending,
        prepared: &Prepared<'_>,
        now: Time,
    ) -> Option<TxnDigest> {
        let header = &pending.header;
        let zxid = header.zxid;
        let (reply, received) = match pending.reply {
            Reply::Member => self.asked(header),
            reply => (reply, pending.received),
        };
        // Applied out of order, the tree would be another one than the log gives at the next start.
        assert!(
            zxid > self.tree.last_zxid(),
            "transaction {zxid} comes after {}",
            self.tree.last_zxid()
        );
        let mut changes = std::mem::take(&mut self.changed);
        let mut stats = std::mem::take(&mut self.stats);
        let mut has_moved = false;
        let mut said = None;
        let mut watched = (!self.watches.is_empty()).then_some(&mut changes);
        for operation in prepared.operations.clone() {
            if matches!(operation, Operation::Logged) {
                // It was encoded here.
                let (_, txn, digest) =
                    decode_txn(&pending.payload).expect("an own transaction decodes");
                said = digest;
                match txn {
                    Txn::CreateSession { timeout } => {
                        self.sessions.insert(header.client_id, timeout);
                    }
                    Txn::Error(code) => has_moved = code == ErrorCode::SESSION_MOVED,
                    _ => {}
                }
                let watched = watched.as_deref_mut();
                self.tree.apply(header, &txn, watched, &mut stats);
            } else {
                let watched = watched.as_deref_mut();
                stats.push(apply_operation(
                    &mut self.tree,
                    prepared.records,
                    pending,
                    operation,
                    watched,
                ));
            }
        }
        // Moved only after the whole of it: a snapshot must not name a transaction that is half applied.
        self.tree.applied(zxid);
        let is_move = has_moved && header.cxid == SESSION_MOVE_CXID;
        if is_move {
            self.fence(header.client_id);
        }
        let may_hide_move = matches!(pending.reply, Reply::Member)
            && self.moves.logged_epoch != Some(zxid.epoch())
            && header.op != OpCode::CREATE_SESSION;
        if (is_move || may_hide_move) && self.sessions.contains_key(&header.client_id) {
            self.moves.record(header.client_id, zxid);
        }
        let reply = match reply {
            // As in Apache ZooKeeper: its client is at another member, and is told by the end of this connection.
            Reply::Request { conn, .. } if has_moved => {
                self.close(conn, CloseReason::SessionMoved);
                Reply::None
            }
            reply => reply,
        };
        let told = self.dirty.len();
        self.fire(&changes, zxid);
        if header.op == OpCode::CLOSE_SESSION {
            self.sessions.remove(&header.client_id);
            self.leaving.remove(&header.client_id);
            self.moves.remove(header.client_id);
        }
        if let Reply::Request { conn, op } = reply {
            self.answer(conn, pending, prepared, op, &stats);
            self.send_last(conn, told);
        }
        // Nobody who comes again has to wait for it.
        if self.left.get(&header.client_id) == Some(&zxid) {
            self.left.remove(&header.client_id);
        }
        match reply {
            // The session of a client that is silent ends at whichever member it is.
            Reply::None | Reply::Member if header.op == OpCode::CLOSE_SESSION => {
                if let Some(conn) = self.owners.get(&header.client_id).copied() {
                    self.close(conn, CloseReason::SessionExpired);
                }
            }
            Reply::None | Reply::Member => {}
            Reply::Connect(conn) => {
                self.counters.sessions_created += 1;
                self.answered(conn, OpCode::CREATE_SESSION, received, now);
                self.connect_response(conn, Some(header.client_id));
                self.release(conn, zxid);
                // Most sessions are idle: what the handshake took is given back.
                if let Some(state) = self.conns.get_mut(&conn)
                    && state.queue.is_empty()
                {
                    state.queue.clear();
                }
            }
            Reply::Request { conn, op } => {
                self.answered(conn, op, received, now);
                if header.op == OpCode::CLOSE_SESSION {
                    self.close(conn, CloseReason::SessionClosed);
                }
                self.release(conn, zxid);
            }
        }
        if let Some(conn) = self.resumed.remove(&zxid) {
            self.release(conn, zxid);
        }
        changes.clear();
        stats.clear();
        self.changed = changes;
        self.stats = stats;
        said
    }

    /// Moves a connection behind those that became dirty after the first `told`. Whoever made a change is sent its answer, and events
    /// of its own, after the others are told: one of them may wait for a lock that was let go.
    fn send_last(&mut self, conn: ConnId, told: usize) {
        let others = &mut self.dirty[told..];
        if let Some(at) = others.iter().position(|other| *other == conn) {
            others[at..].rotate_left(1);
        }
    }

    /// The first unanswered request of a connection was answered. Lets the next ones go on.
    fn release(&mut self, conn: ConnId, zxid: Zxid) {
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        // A connection that was closed meanwhile has an empty queue. Otherwise the head is this write, or replies would leave
        // in another order than the requests came.
        debug_assert!(
            !state.queue.has_request(),
            "{zxid} is answered, and {:?} came before it",
            state.queue.front()
        );
        let is_it = match state.queue.front() {
            Some(Item::Write(of)) => *of == zxid,
            // It was looked at before it was answered.
            Some(Item::Asked(_)) => true,
            _ => false,
        };
        if is_it {
            state.queue.pop_front();
            self.serve_what_waited(conn);
        }
    }

    /// The first request of a connection was answered: the next ones may wait for nothing any more.
    pub(crate) fn serve_what_waited(&mut self, conn: ConnId) {
        let state = self.conns.get(&conn);
        if state.is_some_and(|state| state.queue.has_request()) {
            self.ready.push_back(conn);
        }
    }
}

/// Applies an operation of a transaction as it was prepared; returns the Stat it is answered with.
fn apply_operation(
    tree: &mut DataTree,
    records: &Outstanding,
    pending: &Pending,
    operation: &Operation,
    watched: Option<&mut Vec<Change>>,
) -> Option<Stat> {
    let TxnHeader { zxid, time, .. } = pending.header;
    let bytes = |place: &Option<Range<usize>>| {
        let place = place.as_ref()?;
        Some(&pending.payload[place.start..place.end])
    };
    match operation {
        Operation::Create {
            op,
            slot,
            data,
            acl,
            owner,
            parent_cversion,
        } => {
            let (path, hash) = records.path(*slot);
            let new = NewNode {
                path,
                hash,
                data: bytes(data),
                acl: acl.as_deref(),
                owner: *owner,
                parent_cversion: Some(*parent_cversion),
            };
            let id = tree.create(zxid, time, &new, watched)?;
            // A plain create is answered with its path alone.
            (*op != OpCode::CREATE).then(|| tree.stat(id))
        }
        Operation::Delete { slot } => {
            tree.delete(records.path(*slot).0, zxid, watched);
            None
        }
        Operation::SetData {
            slot,
            data,
            version,
        } => {
            let path = records.path(*slot).0;
            tree.set_data(zxid, time, path, bytes(data), *version, watched)
                .map(|id| tree.stat(id))
        }
        Operation::SetAcl { slot, acl, version } => tree
            .set_acl(records.path(*slot).0, acl.as_deref(), *version)
            .map(|id| tree.stat(id)),
        Operation::Check | Operation::Error(_) | Operation::Logged => None,
    }
}
