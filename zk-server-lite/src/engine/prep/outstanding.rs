//! Outstanding (prepared but not yet applied) transactions and the node state they will produce.
//!
//! New writes are validated against this future state, which is stored in one change record per
//! modified node. A write uses several records. To avoid allocating on every write, records are
//! pooled and addressed by [`Slot`]. A record stays assigned to its path until the last transaction
//! that changes the node has been applied.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashTable;
use zk_proto::txn::TxnHeader;
use zk_proto::{Acl, ErrorCode, OpCode, SessionId, Zxid};

use crate::engine::ConnId;
use crate::state::Time;

/// The maximum path buffer capacity to retain when a change record is freed for reuse.
const RETAINED_PATH_BYTES: usize = 256;
/// The number of records and operations to keep allocated while no transaction is outstanding.
pub(crate) const RETAINED_SLOTS: usize = 4096;

/// A transaction that has been prepared but not yet applied.
#[derive(Debug)]
pub(crate) struct PendingTxn {
    pub(crate) header: TxnHeader,
    pub(crate) payload: Bytes,
    pub(crate) reply_to: ReplyTo,
    pub(crate) received_at: Time,
    /// The tree digest that was proposed with the transaction, if any.
    pub(crate) digest: Option<u64>,
    /// The number of entries in `Prep::operations` that belong to this transaction.
    ///
    /// The entries are removed when the transaction is applied.
    pub(crate) op_count: usize,
    /// The number of nodes that this transaction modifies.
    ///
    /// Each node has an entry in `Prep::touched`, which identifies the change record to release
    /// once the transaction has been applied.
    pub(crate) touched_count: usize,
}

impl PendingTxn {
    /// Returns the transaction's memory footprint in bytes.
    ///
    /// This includes the prepared operations. For a multi, they can use more memory than the
    /// payload.
    pub(crate) fn bytes(&self) -> usize {
        self.payload.len()
            + self.op_count * size_of::<PreparedOp>()
            + self.touched_count * size_of::<ChangeRecord>()
    }
}

/// The count and total size of a set of transactions.
#[derive(Debug, Default)]
pub(crate) struct Load {
    pub(crate) count: usize,
    pub(crate) bytes: usize,
}

impl Load {
    pub(crate) fn add(&mut self, pending: &PendingTxn) {
        self.count += 1;
        self.bytes += pending.bytes();
    }

    pub(crate) fn remove(&mut self, pending: &PendingTxn) {
        self.count -= 1;
        self.bytes -= pending.bytes();
    }
}

/// The recipient of a transaction's reply.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReplyTo {
    /// No reply is needed because the server generated the transaction itself.
    None,
    /// The request was forwarded by an ensemble member. That member sends the reply, using the
    /// session id and cxid to find the request.
    Member,
    /// A connection that is waiting for a new session.
    Connect(ConnId),
    /// The request came from a client that is connected to this server.
    Request { conn: ConnId, op: OpCode },
}

/// A reference-counted ACL. `None` represents the open ACL, which is the most common case.
pub(crate) type SharedAcl = Option<Arc<[Acl]>>;

/// An operation of a prepared transaction.
///
/// It holds the information needed to apply the operation and build the reply without decoding the
/// transaction again.
#[derive(Debug)]
pub(crate) enum PreparedOp {
    /// An operation that must be decoded from the transaction payload. Used for infrequent
    /// operations.
    Encoded,
    Create {
        /// The create opcode, which determines the reply format.
        op: OpCode,
        slot: Slot,
        /// The position of the node's data in the transaction payload.
        data: Option<Range<usize>>,
        acl: SharedAcl,
        /// The node's `ephemeralOwner` value: either a session id or a special value that marks a
        /// container or TTL node.
        owner: i64,
        parent_cversion: i32,
    },
    Delete {
        slot: Slot,
    },
    /// A setData operation. `data` is the byte range of the new data within the transaction
    /// payload.
    SetData {
        slot: Slot,
        data: Option<Range<usize>>,
        version: i32,
    },
    SetAcl {
        slot: Slot,
        acl: SharedAcl,
        version: i32,
    },
    /// A successful version check.
    Check,
    /// An operation that failed or belongs to a failed multi.
    Error(ErrorCode),
}

/// The state that a node will have once the outstanding transactions are applied.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct NodeView {
    pub(crate) version: i32,
    pub(crate) aversion: i32,
    /// The number of children ever created under the node.
    pub(crate) cversion: i32,
    pub(crate) children: u32,
    pub(crate) acl: SharedAcl,
    /// The owning session of an ephemeral node, or 0 for any other node.
    pub(crate) ephemeral_owner: SessionId,
    pub(crate) data_length: i64,
}

impl NodeView {
    /// Returns this view with `data_length` set to zero, so that it can be compared with the tree.
    ///
    /// The data length can differ because writes to other nodes also update a quota's stats node.
    pub(crate) fn without_data_length(self) -> Self {
        Self {
            data_length: 0,
            ..self
        }
    }
}

/// The index of a record in [`OutstandingChanges::records`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot(u32);

impl Slot {
    pub(crate) fn index(self) -> usize {
        self.0 as usize
    }
}

/// The result of looking up the change record for a path.
///
/// It can be used to insert or update the record without a second lookup.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RecordEntry {
    /// The path has a record in this slot.
    Occupied(Slot),
    /// The path has no record. Holds the path's hash.
    Vacant(u64),
}

#[derive(Debug, Default)]
struct ChangeRecord {
    path: String,
    hash: u64,
    /// The zxid of the last transaction that modifies the node, or `None` if the record is unused.
    zxid: Option<Zxid>,
    /// The node's future state, or `None` if the node will not exist.
    view: Option<NodeView>,
    /// The maximum length of the node's data since this record was allocated.
    max_data_len: i64,
}

impl ChangeRecord {
    fn owner(&self) -> SessionId {
        owner(&self.view)
    }

    /// Replaces the node's future state and returns the previous one.
    fn replace(&mut self, view: Option<NodeView>) -> Option<NodeView> {
        if let Some(view) = &view {
            self.max_data_len = self.max_data_len.max(view.data_length);
        }
        std::mem::replace(&mut self.view, view)
    }
}

/// Returns the session that will own the node, or 0 if the node will not be ephemeral.
fn owner(view: &Option<NodeView>) -> SessionId {
    view.as_ref()
        .map_or(SessionId(0), |view| view.ephemeral_owner)
}

/// The pending state of every node that is modified by an outstanding transaction.
#[derive(Debug, Default)]
pub(crate) struct OutstandingChanges {
    records: Vec<ChangeRecord>,
    free: Vec<Slot>,
    /// An index of the change records by path hash. It is only used for lookups and is never
    /// iterated over.
    index: HashTable<Slot>,
    /// The record of the most recently used parent node, cached because consecutive writes often
    /// share a parent.
    cached_parent: Option<Slot>,
    /// The records of ephemeral nodes, indexed by session so that closeSession can find them.
    ephemerals_by_owner: BTreeSet<(SessionId, Slot)>,
    /// The largest data length seen in any record, including released ones.
    max_data_len: i64,
    /// The changes of the transaction that is being prepared.
    pub(super) undo: UndoLog,
}

/// An undo log, used to roll back a transaction that fails.
///
/// Each entry holds the slot and previous contents of a change record that the transaction
/// modified.
type UndoLog = Vec<(Slot, Option<(Zxid, Option<NodeView>)>)>;

impl OutstandingChanges {
    /// Returns the slot of the change record for `path`, if there is one.
    ///
    /// `path` must already be normalized with [`normalize_root`].
    pub(crate) fn find(&self, path: &str, hash: u64) -> Option<Slot> {
        self.index
            .find(hash, |slot| {
                let record = &self.records[slot.0 as usize];
                record.hash == hash && record.path == path
            })
            .copied()
    }

    /// Returns the cached parent record if it matches `path`.
    pub(crate) fn find_cached_parent(&self, path: &str) -> Option<Slot> {
        self.cached_parent
            .filter(|slot| self.records[slot.0 as usize].path == path)
    }

    /// Like [`set`](Self::set), and caches the record to speed up the next lookup of this parent.
    pub(crate) fn set_parent(&mut self, at: RecordEntry, path: &str, zxid: Zxid, view: NodeView) {
        self.cached_parent = Some(self.set(at, path, zxid, Some(view)));
    }

    /// Returns the node's future state, or `None` if the node will not exist.
    pub(crate) fn view(&self, slot: Slot) -> Option<&NodeView> {
        self.records[slot.0 as usize].view.as_ref()
    }

    /// Returns whether `zxid` is the last outstanding transaction that changes the node.
    pub(crate) fn is_last_change(&self, slot: Slot, zxid: Zxid) -> bool {
        self.records[slot.0 as usize].zxid == Some(zxid)
    }

    /// Returns `true` if there are no outstanding changes.
    pub(crate) fn is_empty(&self) -> bool {
        self.index.is_empty() && self.ephemerals_by_owner.is_empty()
    }

    /// Returns the maximum length of the node's data across all of its outstanding changes.
    pub(crate) fn max_data_len(&self, slot: Slot) -> usize {
        usize::try_from(self.records[slot.0 as usize].max_data_len).unwrap_or_default()
    }

    /// Returns an upper bound on [`max_data_len`](Self::max_data_len) across all nodes.
    pub(crate) fn max_data_len_overall(&self) -> usize {
        usize::try_from(self.max_data_len).unwrap_or_default()
    }

    /// Returns a record's path and path hash.
    ///
    /// For the root, the returned path is `/`, but the hash is computed from the normalized (empty)
    /// path.
    pub(crate) fn path(&self, slot: Slot) -> (&str, u64) {
        let record = &self.records[slot.0 as usize];
        match &*record.path {
            "" => ("/", record.hash),
            path => (path, record.hash),
        }
    }

    /// Sets the state that a node will have after transaction `zxid`.
    ///
    /// If this is the transaction's first change to the node, the record's previous contents are
    /// saved in `undo`.
    pub(crate) fn set(
        &mut self,
        entry: RecordEntry,
        path: &str,
        zxid: Zxid,
        view: Option<NodeView>,
    ) -> Slot {
        if let Some(view) = &view {
            self.max_data_len = self.max_data_len.max(view.data_length);
        }
        match entry {
            RecordEntry::Occupied(slot) => {
                let record = &mut self.records[slot.0 as usize];
                let (before, after) = (record.owner(), owner(&view));
                let previous = record.replace(view);
                if let Some(previous_zxid) = record.zxid.replace(zxid)
                    && previous_zxid != zxid
                {
                    self.undo.push((slot, Some((previous_zxid, previous))));
                }
                self.update_owner_index(slot, before, after);
                slot
            }
            RecordEntry::Vacant(hash) => {
                let slot = self.allocate(normalize_root(path), hash, zxid, view);
                self.undo.push((slot, None));
                slot
            }
        }
    }

    fn allocate(&mut self, path: &str, hash: u64, zxid: Zxid, view: Option<NodeView>) -> Slot {
        let owner = owner(&view);
        let slot = self.free.pop().unwrap_or_else(|| {
            let index = u32::try_from(self.records.len());
            self.records.push(ChangeRecord::default());
            Slot(index.expect("backpressure limits the number of change records"))
        });
        let record = &mut self.records[slot.0 as usize];
        record.path.push_str(path);
        (record.hash, record.zxid) = (hash, Some(zxid));
        record.replace(view);
        self.update_owner_index(slot, SessionId(0), owner);
        let records = &self.records;
        self.index
            .insert_unique(hash, slot, |slot| records[slot.0 as usize].hash);
        slot
    }

    /// Updates `ephemerals_by_owner` if a node's owner has changed, which is rare.
    fn update_owner_index(&mut self, slot: Slot, before: SessionId, after: SessionId) {
        if before != after {
            self.ephemerals_by_owner.remove(&(before, slot));
            if after != SessionId(0) {
                self.ephemerals_by_owner.insert((after, slot));
            }
        }
    }

    fn free(&mut self, slot: Slot) {
        let record = &mut self.records[slot.0 as usize];
        let owner = record.owner();
        if let Ok(entry) = self
            .index
            .find_entry(record.hash, |candidate| *candidate == slot)
        {
            entry.remove();
        }
        record.zxid = None;
        record.view = None;
        record.max_data_len = 0;
        record.path.clear();
        record.path.shrink_to(RETAINED_PATH_BYTES);
        self.free.push(slot);
        if self.cached_parent == Some(slot) {
            self.cached_parent = None;
        }
        self.update_owner_index(slot, owner, SessionId(0));
    }

    /// Rolls back the changes recorded in `undo` and clears the undo log.
    pub(crate) fn roll_back(&mut self) {
        while let Some((slot, previous)) = self.undo.pop() {
            match previous {
                Some((zxid, view)) => {
                    let record = &mut self.records[slot.0 as usize];
                    let (before, after) = (record.owner(), owner(&view));
                    record.zxid = Some(zxid);
                    record.replace(view);
                    self.update_owner_index(slot, before, after);
                }
                None => self.free(slot),
            }
        }
    }

    /// Cleans up after transaction `zxid` has been applied.
    ///
    /// Removes the first `count` slots from `touched`, which belong to this transaction. The record
    /// in each slot is freed unless a later transaction has also modified it.
    pub(crate) fn on_applied(&mut self, zxid: Zxid, touched: &mut VecDeque<Slot>, count: usize) {
        for slot in touched.drain(..count) {
            if self.records[slot.0 as usize].zxid == Some(zxid) {
                self.free(slot);
            }
        }
        // Release the memory left over from a burst of large transactions.
        if self.index.is_empty() && self.records.len() > RETAINED_SLOTS {
            *self = Self::default();
        }
    }

    /// Returns the paths of the ephemeral nodes that have outstanding changes and will be owned by
    /// `session`.
    pub(crate) fn ephemerals(&self, session: SessionId) -> impl Iterator<Item = &str> {
        self.ephemerals_by_owner
            .range((session, Slot(0))..=(session, Slot(u32::MAX)))
            .map(|(_, slot)| &*self.records[slot.0 as usize].path)
    }
}

/// Normalizes the root path to the empty string.
///
/// The root can appear either as `/` or as the empty string. The latter results from splitting a
/// path such as `/a` into its parent and name.
pub(crate) fn normalize_root(path: &str) -> &str {
    if path == "/" { "" } else { path }
}
