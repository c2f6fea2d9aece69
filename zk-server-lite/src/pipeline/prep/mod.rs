//! What only a leader has: it makes transactions of requests. A server that stands alone leads itself.
//!
//! A write is checked as Apache ZooKeeper does (client-protocol, 6.2), against the state that the tree will have after all
//! earlier writes. If the checks fail, the transaction contains the error. The leader also ends sessions whose clients are
//! silent, and deletes containers and TTL nodes that are no longer needed.
//!
//! The preparation reads the tree of its [`Replica`](super::replica::Replica) and never changes it. Whoever stops to lead drops
//! it, with all that is prepared and not safe; a new leader begins with the tree as it is then.
//!
//! This file has the way of every transaction, [`checks`] what all requests share, and the other files the kinds of requests.

mod checks;
mod close_session;
mod create;
mod delete;
mod multi;
pub(crate) mod outstanding;
mod pending_digest;
mod set;
pub(crate) mod sweep;

use std::collections::{BTreeMap, VecDeque, vec_deque};
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::jute::{Encode, Reader};
use zk_proto::session::{Request, RequestHeader};
use zk_proto::txn::{Txn, TxnHeader, encode_txn};
use zk_proto::{ErrorCode, Id, OpCode, SessionId, Xid, Zxid};

use super::{Append, EngineConfig, Work};
use crate::session::tracker::SessionTracker;
use crate::time::Time;
use crate::tree::DataTree;
use checks::PrepContext;
use close_session::ClosingSession;
use outstanding::{
    Load, NodeView, OutstandingChanges, PendingTxn, PreparedOp, RETAINED_SLOTS, ReplyTo, Slot,
    UndoLog,
};
use pending_digest::PendingDigest;
use sweep::Sweep;

/// How much memory for transactions is allocated at a time. It is released when all transactions in it are applied.
const SCRATCH_BYTES: usize = 64 << 10;

/// How many transactions of the server itself can be outstanding: the ends of sessions, and deleted containers and TTL nodes.
const MAX_INTERNAL_TXNS: usize = 256;
/// Bytes they may take.
const MAX_INTERNAL_TXN_BYTES: usize = 4 << 20;

/// When something is prepared.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timestamp {
    pub(crate) now: Time,
    /// The wall clock in milliseconds, for the transactions.
    pub(crate) wall_ms: i64,
}

/// Who asks for a transaction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Requester<'a> {
    pub(crate) session: SessionId,
    pub(crate) ids: &'a [Id],
    pub(crate) reply_to: ReplyTo,
}

/// What is known of a transaction that was prepared here, so that it is applied and answered without being decoded again.
#[derive(Debug, Clone)]
pub(crate) struct PreparedTxn<'a> {
    pub(crate) operations: vec_deque::Iter<'a, PreparedOp>,
    /// The records that the operations point to.
    pub(crate) changes: &'a OutstandingChanges,
}

/// See the [module page](self).
#[derive(Debug)]
pub(crate) struct Prep {
    config: Arc<EngineConfig>,
    /// When each session ends.
    pub(crate) tracker: SessionTracker,
    /// Transactions that are prepared and not applied yet, oldest first.
    outstanding: VecDeque<PendingTxn>,
    /// The operations of all transactions in `outstanding`, in the same order. [`PendingTxn::op_count`] says how many belong
    /// to each.
    operations: VecDeque<PreparedOp>,
    /// The records in `changes` of the nodes that each transaction in `outstanding` changes, in the same order.
    /// [`PendingTxn::touched_count`] says how many belong to each.
    touched: VecDeque<Slot>,
    /// The state that changed nodes will have when all transactions in `outstanding` are applied.
    pub(crate) changes: OutstandingChanges,
    /// The digest that the tree will have. Only the transactions of an ensemble have it.
    pending_digest: Option<PendingDigest>,
    /// How many transactions in `outstanding` come from clients, and how much memory they take.
    client_load: Load,
    /// The same for those that the server made itself.
    internal_load: Load,
    /// The zxid of the last transaction prepared.
    last_zxid: Zxid,
    appends: Vec<Append>,
    /// The memory in which transactions are encoded, [`SCRATCH_BYTES`] at a time.
    scratch: BytesMut,
    /// Sessions that are ending and have many ephemeral nodes, which are deleted first.
    closing_sessions: VecDeque<ClosingSession>,
    pub(crate) sweep: Sweep,
    /// What the transaction that is being prepared has changed so far.
    undo: UndoLog,
    pub(crate) work: Work,
}

impl Prep {
    /// Begins to lead with this tree and these sessions, with their timeouts in milliseconds. Each of them can be silent for
    /// its full timeout from now on.
    pub(crate) fn new(
        config: Arc<EngineConfig>,
        tree: &DataTree,
        sessions: &BTreeMap<SessionId, i32>,
        now: Time,
    ) -> Self {
        let mut tracker = SessionTracker::new(config.tick);
        for (id, timeout_ms) in sessions {
            tracker.add(*id, *timeout_ms, now);
        }
        Self {
            tracker,
            outstanding: VecDeque::new(),
            operations: VecDeque::new(),
            touched: VecDeque::new(),
            changes: OutstandingChanges::default(),
            pending_digest: None,
            client_load: Load::default(),
            internal_load: Load::default(),
            last_zxid: tree.last_zxid(),
            appends: Vec::new(),
            scratch: BytesMut::with_capacity(SCRATCH_BYTES),
            closing_sessions: VecDeque::new(),
            sweep: Sweep::new(&config, now),
            undo: UndoLog::new(),
            work: Work::default(),
            config,
        }
    }

    /// The zxid of the last transaction prepared.
    pub(crate) fn last_zxid(&self) -> Zxid {
        self.last_zxid
    }

    /// Transactions that are prepared and not applied.
    pub(crate) fn outstanding_count(&self) -> usize {
        self.outstanding.len()
    }

    /// The oldest transaction that is not applied.
    pub(crate) fn peek_next(&self) -> Option<&PendingTxn> {
        self.outstanding.front()
    }

    /// Transactions to append to the log, in order, since the last call.
    pub(crate) fn take_appends(&mut self, into: &mut Vec<Append>) {
        into.append(&mut self.appends);
    }

    /// Prepares a request's transaction; returns its zxid, or none if others have to come before. What cannot be read takes
    /// none, unless it is a multi, as in 3.9.
    pub(crate) fn prepare_request(
        &mut self,
        tree: &DataTree,
        requester: Requester<'_>,
        header: RequestHeader,
        reader: &mut Reader<'_>,
        at: Timestamp,
    ) -> Result<Option<Zxid>, ErrorCode> {
        let Requester {
            session,
            ids,
            reply_to,
        } = requester;
        let op = header.op;
        if op == OpCode::CLOSE_SESSION && self.tracker.mark_closing(session) {
            return Ok(self.close_session(tree, session, header.xid, reply_to, at));
        }
        let request = match op {
            OpCode::MULTI => None,
            _ => Some(Request::decode(op, reader).map_err(|_| ErrorCode::MARSHALLING_ERROR)?),
        };
        let zxid = self.next_zxid();
        let ctx = PrepContext {
            tree,
            session,
            is_session_alive: self.tracker.is_alive(session),
            ids,
            zxid,
            work_at_start: self.work,
        };
        let mut header = TxnHeader {
            client_id: session,
            cxid: header.xid,
            zxid,
            time: at.wall_ms,
            op,
        };
        let first_op = self.operations.len();
        let mut undo = std::mem::take(&mut self.undo);
        header.encode(&mut self.scratch);
        let prepared = match request {
            Some(request) => self
                .prepare(&ctx, op, request, &mut undo)
                .map(|operation| self.operations.push_back(operation)),
            None => self.prepare_multi(&ctx, reader, &mut undo),
        }
        .and_then(|()| self.check_size(&ctx));
        if prepared.is_ok()
            && let Some(pending_digest) = &mut self.pending_digest
        {
            let operations = self.operations.range(first_op..);
            pending_digest.track_ops(
                tree,
                &self.changes,
                &undo,
                &header,
                operations,
                &self.scratch,
            );
            pending_digest.append_digest(zxid, &mut self.scratch);
        }
        if let Err(code) = prepared {
            self.changes.roll_back(&mut undo);
            self.operations.truncate(first_op);
            self.operations.push_back(PreparedOp::Error(code));
            self.scratch.clear();
            header.op = OpCode::ERROR;
            header.encode(&mut self.scratch);
            Txn::Error(code).encode(&mut self.scratch);
        }
        self.enqueue(header, reply_to, first_op, undo, at.now);
        Ok(Some(zxid))
    }

    /// Begins a new session.
    pub(crate) fn create_session(
        &mut self,
        session: SessionId,
        xid: Xid,
        timeout_ms: i32,
        reply_to: ReplyTo,
        at: Timestamp,
    ) -> Zxid {
        // Known from now on, so that requests sent right behind the handshake find it.
        self.tracker.add(session, timeout_ms, at.now);
        let txn = Txn::CreateSession {
            timeout: timeout_ms,
        };
        self.propose(session, xid, &txn, reply_to, at)
    }

    /// Refuses a request of a member's client. It takes a transaction, too: the member waits for one.
    pub(crate) fn propose_error(
        &mut self,
        session: SessionId,
        xid: Xid,
        code: ErrorCode,
        at: Timestamp,
    ) {
        self.propose(session, xid, &Txn::Error(code), ReplyTo::Member, at);
    }

    /// Leads an ensemble: the next transaction is the first of this epoch.
    pub(crate) fn start_epoch(&mut self, epoch: u32, tree: &DataTree) {
        self.last_zxid = Zxid::new(epoch, 0);
        self.pending_digest = Some(PendingDigest::new(tree));
    }

    /// The next transaction's place in history. No epoch ends here: a server that stands alone counts on. A server does not
    /// start near the end of all numbers, and none gets there.
    fn next_zxid(&self) -> Zxid {
        Zxid(self.last_zxid.0 + 1)
    }

    /// Proposes a transaction that is not worth preparing to be applied; `self.undo` has what it touches.
    pub(crate) fn propose(
        &mut self,
        session: SessionId,
        xid: Xid,
        txn: &Txn<'_>,
        reply_to: ReplyTo,
        at: Timestamp,
    ) -> Zxid {
        let header = TxnHeader {
            client_id: session,
            cxid: xid,
            zxid: self.next_zxid(),
            time: at.wall_ms,
            op: txn.op(),
        };
        encode_txn(&header, txn, None, &mut self.scratch);
        // Errors have none. Behind an end of a session without a list it would be read as the list.
        let has_digest = !matches!(txn, Txn::Error(_) | Txn::CloseSession { paths: None });
        if has_digest && let Some(pending_digest) = &mut self.pending_digest {
            pending_digest.append_digest(header.zxid, &mut self.scratch);
        }
        let first_op = self.operations.len();
        self.operations.push_back(PreparedOp::Encoded);
        let undo = std::mem::take(&mut self.undo);
        self.enqueue(header, reply_to, first_op, undo, at.now);
        header.zxid
    }

    /// Gives a transaction its place in history and hands it to the log: its payload is in `scratch`, its operations are
    /// those from `first_op` on.
    fn enqueue(
        &mut self,
        header: TxnHeader,
        reply_to: ReplyTo,
        first_op: usize,
        mut undo: UndoLog,
        received: Time,
    ) {
        let zxid = header.zxid;
        self.last_zxid = zxid;
        let payload = self.scratch.split().freeze();
        // A short request may become a long record: an access list of `auth` has all identities of its client.
        self.work.add(0, payload.len());
        self.appends.push(Append {
            zxid,
            payload: payload.clone(),
        });
        let pending = PendingTxn {
            header,
            payload,
            reply_to,
            received_at: received,
            op_count: self.operations.len() - first_op,
            touched_count: undo.len(),
        };
        self.load_of(&pending).add(&pending);
        self.outstanding.push_back(pending);
        self.touched.extend(undo.drain(..).map(|(slot, _)| slot));
        self.undo = undo;
    }

    /// The counters that a transaction belongs to: those of clients, or those of the server itself.
    fn load_of(&mut self, pending: &PendingTxn) -> &mut Load {
        match pending.reply_to {
            ReplyTo::None => &mut self.internal_load,
            ReplyTo::Connect(_) | ReplyTo::Request { .. } | ReplyTo::Member => {
                &mut self.client_load
            }
        }
    }

    /// How many transactions of clients are not applied, and how much memory they take.
    pub(crate) fn client_load(&self) -> &Load {
        &self.client_load
    }

    /// Whether the server may prepare a transaction of its own. Clients' writes have their own bound, so neither keeps the
    /// other waiting for long.
    pub(crate) fn has_internal_capacity(&self) -> bool {
        self.internal_load.count < MAX_INTERNAL_TXNS
            && self.internal_load.bytes < MAX_INTERNAL_TXN_BYTES
    }

    /// Takes the oldest transaction out, to be applied. [`on_applied`](Self::on_applied) has to follow.
    pub(crate) fn take_next(&mut self) -> Option<PendingTxn> {
        let pending = self.outstanding.pop_front()?;
        self.load_of(&pending).remove(&pending);
        Some(pending)
    }

    /// What is known of the transaction that was taken out.
    pub(crate) fn prepared_txn(&self, pending: &PendingTxn) -> PreparedTxn<'_> {
        PreparedTxn {
            operations: self.operations.range(..pending.op_count),
            changes: &self.changes,
        }
    }

    /// The transaction that was taken out is applied to the tree.
    pub(crate) fn on_applied(&mut self, pending: &PendingTxn, tree: &DataTree) {
        debug_assert_eq!(self.first_mismatch(pending, tree), None);
        let TxnHeader {
            zxid,
            op,
            client_id,
            ..
        } = pending.header;
        if op == OpCode::CLOSE_SESSION {
            self.tracker.remove(client_id);
        }
        self.operations.drain(..pending.op_count);
        self.changes
            .on_applied(zxid, &mut self.touched, pending.touched_count);
        if self.outstanding.is_empty() {
            self.shrink();
        }
    }

    /// There are no outstanding transactions: releases memory that an earlier burst has needed.
    fn shrink(&mut self) {
        debug_assert!(
            self.operations.is_empty() && self.touched.is_empty() && self.changes.is_empty()
        );
        self.operations.shrink_to(RETAINED_SLOTS);
        self.touched.shrink_to(RETAINED_SLOTS);
        if let Some(pending_digest) = &mut self.pending_digest {
            pending_digest.shrink();
        }
    }

    /// Whether the tree is what was proposed with this transaction, which is applied now.
    pub(crate) fn verify_digest(&mut self, zxid: Zxid, tree: &DataTree) -> bool {
        let pending_digest = self.pending_digest.as_mut();
        pending_digest.is_none_or(|pending_digest| pending_digest.verify(zxid, tree))
    }

    /// What a transaction costs beyond its operations if all that stands above the changed nodes is looked up, for recursive
    /// watches and quotas. Paths may have tens of thousands of components.
    pub(crate) fn ancestor_lookup_cost(&self, pending: &PendingTxn) -> usize {
        let touched = self.touched.range(..pending.touched_count);
        touched
            .map(|slot| self.changes.path(*slot).0.len())
            .sum::<usize>()
            / 64
    }

    /// A node whose state after this transaction is not the one that was prepared, with its state. Later writes were checked
    /// against the prepared one, so there must be none. For debug builds.
    fn first_mismatch(
        &self,
        pending: &PendingTxn,
        tree: &DataTree,
    ) -> Option<(String, Option<NodeView>)> {
        let touched = self.touched.range(..pending.touched_count);
        // Of other nodes a later transaction has already said more.
        let mut latest =
            touched.filter(|slot| self.changes.is_last_change(**slot, pending.header.zxid));
        latest.find_map(|slot| {
            let (path, hash) = self.changes.path(*slot);
            let actual = checks::applied_view(tree, path, hash);
            let expected = self.changes.view(*slot).cloned();
            let comparable = |view: Option<NodeView>| view.map(NodeView::without_counters);
            (comparable(expected) != comparable(actual.clone())).then(|| (path.to_owned(), actual))
        })
    }
}
