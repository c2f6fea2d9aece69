//! The prep stage, which turns requests into transactions on a leader or standalone server.
//!
//! Each write is validated against the state that the tree will have after all earlier writes. The
//! checks are the same as in Apache ZooKeeper (client-protocol, 6.2). A write that fails validation
//! becomes an error transaction. This stage also closes expired sessions and deletes expired
//! container and TTL nodes.
//!
//! `Prep` reads the tree of the [`Replica`](super::replica::Replica) but never modifies it. A
//! leader that steps down drops its `Prep` along with all uncommitted transactions, and a new
//! leader starts from its current tree.
//!
//! This file contains the logic common to all transactions, [`checks`] contains the shared
//! validation, and the other modules handle individual request types.

mod checks;
mod create;
mod delete;
mod multi;
pub(crate) mod outstanding;
mod pending_digest;
mod reconfig;
mod set;
pub(crate) mod sweep;

use std::collections::{BTreeMap, VecDeque, vec_deque};
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::jute::{Encode, Reader};
use zk_proto::session::{Request, RequestHeader};
use zk_proto::txn::{Txn, TxnHeader, encode_txn};
use zk_proto::{ErrorCode, Id, OpCode, SessionId, Xid, Zxid};

use super::{EngineConfig, Work};
use crate::state::Time;
use crate::state::session::tracker::SessionTracker;
use crate::state::tree::DataTree;
use checks::PrepContext;
use outstanding::{
    Load, NodeView, OutstandingChanges, PendingTxn, PreparedOp, RETAINED_SLOTS, ReplyTo, Slot,
};
use pending_digest::PendingDigest;
use sweep::Sweep;

/// The size of the memory blocks that transactions are encoded into. A block is freed once all of
/// its transactions have been applied.
const SCRATCH_BYTES: usize = 64 << 10;

/// The maximum number of outstanding server-initiated transactions.
///
/// The server initiates transactions to expire sessions and to delete container and TTL nodes.
const MAX_INTERNAL_TXNS: usize = 256;
/// Limit on the total size of outstanding server-initiated transactions.
const MAX_INTERNAL_TXN_BYTES: usize = 4 << 20;

/// The monotonic and wall-clock time at which a transaction is prepared.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timestamp {
    pub(crate) now: Time,
    /// Wall-clock time in milliseconds, stored in the transaction header.
    pub(crate) wall_ms: i64,
}

/// The session, credentials and reply destination of a write request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Requester<'a> {
    pub(crate) session: SessionId,
    /// Whether the session is local to a member, which is responsible for expiring it.
    pub(crate) is_local: bool,
    pub(crate) ids: &'a [Id],
    pub(crate) reply_to: ReplyTo,
    /// The leader, which validates a reconfig. `None` on a standalone server.
    pub(crate) zab: Option<&'a zk_zab::Member>,
}

/// The decoded form of a transaction that was prepared on this server.
///
/// The replica uses it to apply the transaction and build the reply without parsing the payload.
#[derive(Debug, Clone)]
pub(crate) struct PreparedTxn<'a> {
    pub(crate) operations: vec_deque::Iter<'a, PreparedOp>,
    /// The encoded transaction, which holds the node data.
    pub(crate) payload: &'a [u8],
    /// The change records that `operations` refer to.
    pub(crate) changes: &'a OutstandingChanges,
}

/// The state of the prep stage. See the [module documentation](self).
#[derive(Debug)]
pub(crate) struct Prep {
    config: Arc<EngineConfig>,
    pub(crate) tracker: SessionTracker,
    /// Transactions that are prepared but not yet applied, oldest first.
    outstanding: VecDeque<PendingTxn>,
    /// The operations of all transactions in `outstanding`, in order. [`PendingTxn::op_count`]
    /// gives the number of entries that belong to each transaction.
    operations: VecDeque<PreparedOp>,
    /// The slots of the change records that the outstanding transactions have modified, in
    /// transaction order.
    ///
    /// [`PendingTxn::touched_count`] gives the number of entries that belong to each transaction.
    touched: VecDeque<Slot>,
    /// The state of each modified node once all outstanding transactions are applied.
    pub(crate) changes: OutstandingChanges,
    /// The tree digest expected once all outstanding transactions have been applied.
    ///
    /// This is `None` on a standalone server, which does not include digests in its transactions.
    pending_digest: Option<PendingDigest>,
    /// The count and size of outstanding client transactions.
    client_load: Load,
    /// The count and size of outstanding server-initiated transactions.
    internal_load: Load,
    /// The zxid of the most recently prepared transaction.
    last_zxid: Zxid,
    appends: Vec<zk_zab::Txn>,
    /// The buffer used to encode transactions. It is allocated in blocks of [`SCRATCH_BYTES`].
    scratch: BytesMut,
    pub(crate) sweep: Sweep,
    pub(crate) work: Work,
    /// Whether to assert that each transaction has the predicted effect. Debug builds do, unless an
    /// ephemeral node has children: no server writes such a tree, and predictions do not cover it.
    check_predictions: bool,
}

impl Prep {
    /// Creates the prep stage for `tree`. `sessions` maps each session to its timeout in
    /// milliseconds.
    ///
    /// The timeout of every session restarts at `now`.
    pub(crate) fn new(
        config: Arc<EngineConfig>,
        tree: &DataTree,
        sessions: &BTreeMap<SessionId, i32>,
        now: Time,
    ) -> Self {
        if tree.has_disabled_ttl_nodes(|owner| sessions.contains_key(&owner)) {
            tracing::warn!("TTL nodes exist, but do not expire; set extendedTypesEnabled=true");
        }
        let mut tracker = SessionTracker::new(config.tick);
        for (id, timeout_ms) in sessions {
            tracker.add(*id, *timeout_ms, now);
        }
        let is_leaf = |id| tree.node(id).child_count() == 0;
        let mut ephemerals = tree.all_ephemerals().flat_map(|(_, paths)| paths);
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
            sweep: Sweep::new(&config, now),
            work: Work::default(),
            check_predictions: cfg!(debug_assertions)
                && ephemerals.all(|path| tree.find(path).is_none_or(is_leaf)),
            config,
        }
    }

    /// Returns the zxid of the most recently prepared transaction.
    pub(crate) fn last_zxid(&self) -> Zxid {
        self.last_zxid
    }

    /// Returns the number of transactions that are prepared but not yet applied.
    pub(crate) fn outstanding_count(&self) -> usize {
        self.outstanding.len()
    }

    /// Returns the oldest outstanding transaction.
    pub(crate) fn peek_next(&self) -> Option<&PendingTxn> {
        self.outstanding.front()
    }

    /// Drains the transactions prepared since the last call, in log order.
    pub(crate) fn drain_appends(&mut self) -> impl Iterator<Item = zk_zab::Txn> {
        self.appends.drain(..)
    }

    /// Prepares the transaction for a write request and returns its zxid.
    ///
    /// As in ZooKeeper 3.9, a malformed request other than a multi fails without consuming a zxid.
    pub(crate) fn prepare_request(
        &mut self,
        tree: &DataTree,
        requester: Requester<'_>,
        header: RequestHeader,
        reader: &mut Reader<'_>,
        at: Timestamp,
    ) -> Result<Zxid, ErrorCode> {
        let (session, reply_to) = (requester.session, requester.reply_to);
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
            zab: requester.zab,
            is_session_alive: requester.is_local || self.tracker.is_alive(session),
            is_session_local: requester.is_local,
            ids: requester.ids,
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
        header.encode(&mut self.scratch);
        let prepared = match request {
            Some(request) => self
                .prepare(&ctx, op, request)
                .map(|operation| self.operations.push_back(operation)),
            None => self.prepare_multi(&ctx, reader),
        }
        .and_then(|()| self.check_size(&ctx));
        if prepared.is_ok()
            && let Some(pending_digest) = &mut self.pending_digest
        {
            let operations = self.operations.range(first_op..);
            pending_digest.track_ops(tree, &self.changes, &header, operations, &self.scratch);
        }
        if let Err(code) = prepared {
            self.changes.roll_back();
            self.operations.truncate(first_op);
            self.operations.push_back(PreparedOp::Error(code));
            self.scratch.clear();
            header.op = OpCode::ERROR;
            header.encode(&mut self.scratch);
            Txn::Error(code).encode(&mut self.scratch);
        }
        self.enqueue(header, reply_to, first_op, at.now);
        Ok(zxid)
    }

    /// Prepares a createSession transaction and returns its zxid.
    pub(crate) fn create_session(
        &mut self,
        session: SessionId,
        xid: Xid,
        timeout_ms: i32,
        reply_to: ReplyTo,
        at: Timestamp,
    ) -> Zxid {
        // Track the session right away, so that requests pipelined after the handshake find it.
        self.tracker.add(session, timeout_ms, at.now);
        let txn = Txn::CreateSession {
            timeout: timeout_ms,
        };
        self.propose(session, xid, &txn, reply_to, at)
    }

    /// Starts a new epoch as the ensemble's leader. The next transaction gets the first zxid of
    /// `epoch`.
    pub(crate) fn start_epoch(&mut self, epoch: u32, tree: &DataTree) {
        self.last_zxid = Zxid::new(epoch, 0);
        self.pending_digest = Some(PendingDigest::new(tree));
    }

    /// Returns the zxid for the next transaction.
    ///
    /// This does not check for rollover of the 32-bit counter, because on a standalone server the
    /// counter simply carries into the epoch bits. The zxid itself cannot overflow, because a
    /// server refuses to start if its last zxid is near the maximum.
    fn next_zxid(&self) -> Zxid {
        Zxid(self.last_zxid.0 + 1)
    }

    /// Proposes `txn` and returns its zxid.
    ///
    /// Only the encoded form is kept, so the replica has to decode the transaction to apply it.
    /// `self.changes` must already have the nodes that the transaction modifies.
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
        let first_op = self.operations.len();
        self.operations.push_back(PreparedOp::Encoded);
        self.enqueue(header, reply_to, first_op, at.now);
        header.zxid
    }

    /// Marks a transaction as outstanding and queues it to be written to the log.
    ///
    /// The transaction's payload must be in `scratch`, and its operations must start at index
    /// `first_op`.
    fn enqueue(&mut self, header: TxnHeader, reply_to: ReplyTo, first_op: usize, received: Time) {
        let zxid = header.zxid;
        self.last_zxid = zxid;
        // Error transactions have no digest.
        let digest = match &self.pending_digest {
            Some(pending) if header.op != OpCode::ERROR => {
                Some(pending.append_digest(&mut self.scratch))
            }
            _ => None,
        };
        let payload = self.scratch.split().freeze();
        // A small request can produce a large record, because an `auth` ACL entry expands to all of
        // the client's identities.
        self.work.add(0, payload.len());
        self.appends.push(zk_zab::Txn {
            zxid,
            bytes: payload.clone(),
        });
        let pending = PendingTxn {
            header,
            payload,
            reply_to,
            received_at: received,
            digest,
            op_count: self.operations.len() - first_op,
            touched_count: self.changes.undo.len(),
        };
        self.load_of(&pending).add(&pending);
        self.outstanding.push_back(pending);
        let changed = self.changes.undo.drain(..);
        self.touched.extend(changed.map(|(slot, _)| slot));
    }

    /// Returns the counters that track `pending`: `client_load` for a client's transaction, or
    /// `internal_load` for a server-initiated one.
    fn load_of(&mut self, pending: &PendingTxn) -> &mut Load {
        match pending.reply_to {
            ReplyTo::None => &mut self.internal_load,
            ReplyTo::Connect(_) | ReplyTo::Request { .. } | ReplyTo::Member => {
                &mut self.client_load
            }
        }
    }

    /// Returns the count and size of outstanding client transactions.
    pub(crate) fn client_load(&self) -> &Load {
        &self.client_load
    }

    /// Returns whether there is room for another server-initiated transaction.
    ///
    /// Client writes have a separate limit, so neither kind can starve the other.
    pub(crate) fn has_internal_capacity(&self) -> bool {
        self.internal_load.count < MAX_INTERNAL_TXNS
            && self.internal_load.bytes < MAX_INTERNAL_TXN_BYTES
    }

    /// Removes the oldest outstanding transaction so that it can be applied.
    ///
    /// The caller must call [`on_applied`](Self::on_applied) afterward.
    pub(crate) fn take_next(&mut self) -> Option<PendingTxn> {
        let pending = self.outstanding.pop_front()?;
        self.load_of(&pending).remove(&pending);
        Some(pending)
    }

    /// Returns the decoded form of the transaction that `take_next` just returned, or `None` if
    /// only its encoded form was kept.
    pub(crate) fn prepared_txn<'a>(&'a self, pending: &'a PendingTxn) -> Option<PreparedTxn<'a>> {
        let operations = self.operations.range(..pending.op_count);
        let is_encoded = matches!(operations.clone().next(), Some(PreparedOp::Encoded));
        (!is_encoded).then_some(PreparedTxn {
            operations,
            payload: &pending.payload,
            changes: &self.changes,
        })
    }

    /// Releases the state kept for `pending`, which was returned by `take_next` and has now been
    /// applied.
    ///
    /// Returns whether the tree matches the digest that was proposed with the transaction.
    pub(crate) fn on_applied(&mut self, pending: &PendingTxn, tree: &DataTree) -> bool {
        if self.check_predictions {
            assert_eq!(self.first_mismatch(pending, tree), None);
        }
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
        pending.digest.is_none_or(|digest| digest == tree.digest())
    }

    /// Releases excess buffer capacity.
    ///
    /// Must only be called when no transactions are outstanding.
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

    /// Estimates the cost, in work items, of looking up the ancestors of each node modified by
    /// `pending`.
    ///
    /// These lookups are needed for recursive watches and quotas. They can be expensive, because a
    /// path can have tens of thousands of components.
    pub(crate) fn ancestor_lookup_cost(&self, pending: &PendingTxn) -> usize {
        let touched = self.touched.range(..pending.touched_count);
        touched
            .map(|slot| self.changes.path(*slot).0.len())
            .sum::<usize>()
            / 64
    }

    /// Compares the nodes modified by `pending` with the state that was predicted when the
    /// transaction was prepared.
    ///
    /// Returns the path and actual state of the first node that differs. This is used in debug
    /// assertions. Any mismatch is a bug, because later writes were validated against the predicted
    /// state.
    fn first_mismatch(
        &self,
        pending: &PendingTxn,
        tree: &DataTree,
    ) -> Option<(String, Option<NodeView>)> {
        let touched = self.touched.range(..pending.touched_count);
        // Skip nodes whose record a later transaction has already overwritten.
        let mut latest =
            touched.filter(|slot| self.changes.is_last_change(**slot, pending.header.zxid));
        latest.find_map(|slot| {
            let (path, hash) = self.changes.path(*slot);
            let actual = checks::applied_view(tree, path, hash);
            let expected = self.changes.view(*slot).cloned();
            let comparable = |view: Option<NodeView>| view.map(NodeView::without_data_length);
            (comparable(expected) != comparable(actual.clone())).then(|| (path.to_owned(), actual))
        })
    }
}
