//! Applies committed transactions to the replica.
//!
//! Applying a transaction updates the tree, triggers watches, replies to the write, and unblocks
//! the requests queued after it.

use std::ops::Range;

use bytes::Bytes;
use zk_proto::txn::{Txn, TxnDigest, TxnHeader, decode_txn};
use zk_proto::{ErrorCode, OpCode, Stat};
use zk_zab::Epoch;

use super::Replica;
use super::conn::{CloseReason, LeaderRequestKind};
use crate::engine::prep::outstanding::{PreparedOp, ReplyTo};
use crate::engine::prep::{Prep, PreparedTxn};
use crate::state::Time;
use crate::state::tree::{Change, DataTree, NewNode};

/// The contents of a transaction that is being applied.
pub(super) enum TxnBody<'a> {
    /// This server prepared the transaction, so it does not have to be decoded.
    Prepared(PreparedTxn<'a>),
    Decoded(Txn<'a>),
}

impl Replica {
    /// Applies the oldest outstanding transaction of `prep`, which must have committed.
    ///
    /// Returns whether the tree matches the digest that was proposed with the transaction.
    pub(crate) fn apply_prepared(&mut self, prep: &mut Prep, now: Time) -> bool {
        let Some(pending) = prep.take_next() else {
            return true;
        };
        let mut cost = pending.op_count + pending.touched_count;
        if self.clients.watches.has_recursive() || !self.tree.quotas().is_empty() {
            cost += prep.ancestor_lookup_cost(&pending);
        }
        self.work.add(cost, pending.payload.len());
        self.audit(&pending.payload);
        let body = match prep.prepared_txn(&pending) {
            Some(prepared) => TxnBody::Prepared(prepared),
            None => TxnBody::Decoded(decode_txn(&pending.payload).expect("encoded locally").1),
        };
        self.apply(
            &pending.header,
            &body,
            pending.reply_to,
            pending.received_at,
            now,
        );
        prep.on_applied(&pending, &self.tree)
    }

    /// Applies a transaction that was prepared by another server or in an earlier epoch.
    ///
    /// Returns the transaction's header.
    pub(crate) fn apply_encoded(&mut self, payload: &Bytes, now: Time) -> TxnHeader {
        let (header, txn, digest) =
            decode_txn(payload).expect("transactions are validated before they are acknowledged");
        let nodes = match &txn {
            Txn::Multi(operations) => operations.len(),
            Txn::CloseSession { paths: Some(paths) } => paths.len(),
            _ => 0,
        };
        self.audit(payload);
        self.apply(&header, &TxnBody::Decoded(txn), ReplyTo::Member, now, now);
        self.work.add(nodes, payload.len());
        // An error transaction carries no digest and does not change the tree.
        if header.op != OpCode::ERROR {
            // Other ZooKeeper versions may omit the digest or use a different digest version.
            let digest = digest.filter(|digest| digest.version == TxnDigest::VERSION);
            self.leader_digest = digest.map(|digest| digest.tree_digest.cast_unsigned());
        }
        header
    }

    fn audit(&mut self, payload: &Bytes) {
        if let Some(audit) = &mut self.clients.audit {
            audit.on_committed(payload, &self.tree);
        }
    }

    /// Returns whether the tree matches the last digest received from the leader.
    ///
    /// Returns `true` if there is no digest to compare with.
    pub(crate) fn matches_leader_digest(&self) -> bool {
        self.leader_digest
            .is_none_or(|expected| expected == self.tree.digest())
    }

    /// Finds the local client, if any, whose forwarded request produced this transaction.
    ///
    /// Returns the destination of the reply and the time at which the request was received.
    fn find_requester(&self, header: &TxnHeader) -> Option<(ReplyTo, Time)> {
        let conn = *self.clients.session_conns.get(&header.client_id)?;
        let state = self.clients.conns.get(&conn)?;
        let head = state.queue.front_leader_request()?;
        let op = match &head.kind {
            LeaderRequestKind::Forward(request) if request.cxid == header.cxid => request.op,
            _ => return None,
        };
        match op {
            OpCode::CREATE_SESSION => Some((ReplyTo::Connect(conn), head.received_at)),
            _ => Some((ReplyTo::Request { conn, op }, head.received_at)),
        }
    }

    /// Applies a transaction and replies to its client.
    fn apply(
        &mut self,
        header: &TxnHeader,
        body: &TxnBody<'_>,
        reply_to: ReplyTo,
        received: Time,
        now: Time,
    ) {
        let (zxid, session) = (header.zxid, header.client_id);
        let is_forwarded = matches!(reply_to, ReplyTo::Member);
        let (mut reply_to, received) = if is_forwarded {
            self.find_requester(header).unwrap_or((ReplyTo::None, now))
        } else {
            (reply_to, received)
        };
        // Applying out of order would make the tree differ from what log replay produces on
        // restart.
        assert!(
            zxid > self.tree.last_zxid(),
            "transaction {zxid} applied out of order: the last applied zxid is {}",
            self.tree.last_zxid()
        );
        self.sessions
            .continue_in(Epoch::of(zxid), self.tree.last_zxid());
        let mut changes = std::mem::take(&mut self.changes_buf);
        let mut stats = std::mem::take(&mut self.stats_buf);
        let mut watched = (!self.clients.watches.is_empty()).then_some(&mut changes);
        match body {
            TxnBody::Prepared(prepared) => stats.extend(prepared.operations.clone().map(|op| {
                apply_operation(&mut self.tree, header, prepared, op, watched.as_deref_mut())
            })),
            TxnBody::Decoded(txn) => {
                if let Txn::CreateSession { timeout } = txn {
                    self.sessions.create(session, *timeout);
                    // This completes the upgrade if the session was local.
                    self.clients.local_sessions.remove(session);
                }
                self.tree.apply(header, txn, watched, &mut stats);
            }
        }
        // Advance the zxid only after all operations, so that a snapshot is never labeled with the
        // zxid of a partly applied transaction.
        self.tree.advance_last_zxid(zxid);
        let has_moved = matches!(body, TxnBody::Decoded(Txn::Error(ErrorCode::SESSION_MOVED)));
        if is_forwarded
            && header.op != OpCode::CREATE_SESSION
            && self.sessions.contains_key(&session)
        {
            self.last_writes.insert(session, zxid);
        }
        let clients = &mut self.clients;
        // The session has moved to another member. Like Apache ZooKeeper, close the connection
        // instead of replying.
        if has_moved && let ReplyTo::Request { conn, .. } = reply_to {
            clients.close(conn, CloseReason::SessionMoved);
            reply_to = ReplyTo::None;
        }
        let dirty_start = clients.dirty.len();
        clients.trigger_watches(&changes, zxid);
        let mut close_reason = CloseReason::SessionExpired;
        match reply_to {
            ReplyTo::None | ReplyTo::Member => {}
            ReplyTo::Connect(conn) => {
                clients.counters.sessions_created += 1;
                clients.record_latency(conn, OpCode::CREATE_SESSION, received, now);
                clients.send_connect_response(conn, Some(session));
                clients.complete_write(conn, zxid);
                // Most sessions are idle, so free the queue that the handshake allocated.
                if let Some(state) = clients.conns.get_mut(&conn)
                    && state.queue.is_empty()
                {
                    state.queue.clear();
                }
            }
            // The rejection that waits for this zxid is next in the queue.
            ReplyTo::Request {
                conn,
                op: OpCode::ERROR,
            } => clients.complete_write(conn, zxid),
            ReplyTo::Request { conn, op } => {
                clients.reply_to_write(conn, header, body, op, &stats);
                clients.move_to_dirty_tail(conn, dirty_start);
                clients.record_latency(conn, op, received, now);
                clients.complete_write(conn, zxid);
                close_reason = CloseReason::SessionClosed;
            }
        }
        clients.complete_detached_write(header);
        if header.op == OpCode::CLOSE_SESSION {
            self.sessions.remove(session);
            self.last_writes.remove(&session);
            clients.close_session(session, close_reason);
        }
        changes.clear();
        stats.clear();
        self.changes_buf = changes;
        self.stats_buf = stats;
    }
}

/// Applies one prepared operation to the tree.
///
/// Returns the node's `Stat` if the reply includes one.
fn apply_operation(
    tree: &mut DataTree,
    header: &TxnHeader,
    prepared: &PreparedTxn<'_>,
    operation: &PreparedOp,
    watched: Option<&mut Vec<Change>>,
) -> Option<Stat> {
    let TxnHeader { zxid, time, .. } = *header;
    let changes = prepared.changes;
    let bytes = |range: &Option<Range<usize>>| range.clone().map(|range| &prepared.payload[range]);
    match operation {
        PreparedOp::Create {
            op,
            slot,
            data,
            acl,
            owner,
            parent_cversion,
        } => {
            let (path, hash) = changes.path(*slot);
            let new = NewNode {
                path,
                hash,
                data: bytes(data),
                acl: acl.as_deref(),
                owner: *owner,
                parent_cversion: Some(*parent_cversion),
            };
            let id = tree.create(zxid, time, &new, watched)?;
            // The reply to a plain create contains only the path.
            (*op != OpCode::CREATE).then(|| tree.stat(id))
        }
        PreparedOp::Delete { slot } => {
            tree.delete(changes.path(*slot).0, zxid, watched);
            None
        }
        PreparedOp::SetData {
            slot,
            data,
            version,
        } => {
            let path = changes.path(*slot).0;
            tree.set_data(zxid, time, path, bytes(data), *version, watched)
                .map(|id| tree.stat(id))
        }
        PreparedOp::SetAcl { slot, acl, version } => tree
            .set_acl(changes.path(*slot).0, acl.as_deref(), *version)
            .map(|id| tree.stat(id)),
        PreparedOp::Check | PreparedOp::Error(_) | PreparedOp::Encoded => None,
    }
}
