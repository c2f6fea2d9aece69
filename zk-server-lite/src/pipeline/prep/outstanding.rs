//! Transactions that are not applied yet, and the state that nodes will have after them.
//!
//! New writes are checked against that state, so there is a record for each node that such a transaction changes. The records
//! are kept in a list and used again, because a write needs several of them and must not allocate. A [`Slot`] is the index of
//! a record. A record belongs to its path until the last transaction that changes the node is applied.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashTable;
use zk_proto::txn::TxnHeader;
use zk_proto::{Acl, ErrorCode, OpCode, SessionId, Zxid};

use crate::pipeline::ConnId;
use crate::time::Time;

/// How many bytes a record that is not in use keeps for its next path.
const RETAINED_PATH_BYTES: usize = 256;
/// How many records and operations are kept in memory when there are no transactions.
pub(crate) const RETAINED_SLOTS: usize = 4096;

/// A transaction that is prepared and not applied.
#[derive(Debug)]
pub(crate) struct PendingTxn {
    pub(crate) header: TxnHeader,
    pub(crate) payload: Bytes,
    pub(crate) reply_to: ReplyTo,
    pub(crate) received_at: Time,
    /// How many entries of `Engine::operations` belong to this transaction. They are removed when it is applied.
    pub(crate) op_count: usize,
    /// How many entries of `Engine::touched` belong to this transaction: one for each node that it changes. When it is
    /// applied, this says which records can be released.
    pub(crate) touched_count: usize,
}

impl PendingTxn {
    /// How much memory it takes. The operations of a multi can take more than its payload.
    pub(crate) fn bytes(&self) -> usize {
        self.payload.len()
            + self.op_count * size_of::<PreparedOp>()
            + self.touched_count * size_of::<ChangeRecord>()
    }
}

/// The number and the size of some transactions.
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

/// Who waits for a transaction.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReplyTo {
    /// Nobody. The server made the transaction itself.
    None,
    /// A client of a member of the ensemble. That member finds it by its session and the number of its request.
    Member,
    /// A connection that asked for a session.
    Connect(ConnId),
    /// A request.
    Request { conn: ConnId, op: OpCode },
}

/// An access list; `None` is the open one, which most nodes have.
pub(crate) type SharedAcl = Option<Arc<[Acl]>>;

/// An operation with everything that is needed to apply and answer it, so that its transaction is not decoded again.
#[derive(Debug)]
pub(crate) enum PreparedOp {
    /// A rare operation. Its transaction is decoded again.
    Encoded,
    /// A new node.
    Create {
        /// The kind of create, which decides the shape of its answer.
        op: OpCode,
        slot: Slot,
        /// Where its data stands in the payload.
        data: Option<Range<usize>>,
        acl: SharedAcl,
        /// The stored owner: a session, or a mark for containers and TTL nodes.
        owner: i64,
        parent_cversion: i32,
    },
    /// A deleted node.
    Delete { slot: Slot },
    /// New data, with its place in the payload.
    SetData {
        slot: Slot,
        data: Option<Range<usize>>,
        version: i32,
    },
    /// A new access list.
    SetAcl {
        slot: Slot,
        acl: SharedAcl,
        version: i32,
    },
    /// An asserted version.
    Check,
    /// One that failed, or is part of a multi that did.
    Error(ErrorCode),
}

/// The state that a node will have.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct NodeView {
    pub(crate) version: i32,
    pub(crate) aversion: i32,
    /// How many children were ever created.
    pub(crate) cversion: i32,
    pub(crate) children: u32,
    pub(crate) acl: SharedAcl,
    /// The session of an ephemeral node, else 0.
    pub(crate) ephemeral_owner: SessionId,
    pub(crate) data_length: i64,
}

impl NodeView {
    /// Without two values that can differ from the tree, as in Apache ZooKeeper: the number of created children stops at its
    /// greatest value in the tree, and the data of a quota's usage changes with other nodes.
    pub(crate) fn without_counters(self) -> Self {
        Self {
            cversion: 0,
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

/// The result of looking a path up, so that its record can be set without looking again.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RecordEntry {
    /// It has a record.
    Occupied(Slot),
    /// It has no record. This is the hash of the path.
    Vacant(u64),
}

#[derive(Debug)]
struct ChangeRecord {
    path: String,
    hash: u64,
    /// The last transaction that changes the node. `None` if the record is not in use.
    zxid: Option<Zxid>,
    /// The state that the node will have. `None` if it will not exist.
    view: Option<NodeView>,
    /// The length of the longest data that the node will have until then.
    max_data_len: i64,
}

impl ChangeRecord {
    fn owner(&self) -> SessionId {
        owner(&self.view)
    }

    /// Sets what the node will be; gives back what it was to be.
    fn replace(&mut self, view: Option<NodeView>) -> Option<NodeView> {
        if let Some(view) = &view {
            self.max_data_len = self.max_data_len.max(view.data_length);
        }
        std::mem::replace(&mut self.view, view)
    }
}

/// The session whose ephemeral node this will be, or 0.
fn owner(view: &Option<NodeView>) -> SessionId {
    view.as_ref()
        .map_or(SessionId(0), |view| view.ephemeral_owner)
}

/// The future state of all nodes that outstanding transactions change.
#[derive(Debug, Default)]
pub(crate) struct OutstandingChanges {
    records: Vec<ChangeRecord>,
    free: Vec<Slot>,
    /// Finds a record by the hash of its path. Never iterated.
    index: HashTable<Slot>,
    /// The parent that was looked up last. The next one is often the same.
    cached_parent: Option<Slot>,
    /// The records of future ephemeral nodes, by session, so that they are found when the session ends.
    ephemerals_by_owner: BTreeSet<(SessionId, Slot)>,
    /// The length of the longest data that any record has or had.
    max_data_len: i64,
}

/// The records that a transaction has changed, with their former content, to restore them if the transaction fails.
pub(crate) type UndoLog = Vec<(Slot, Option<(Zxid, Option<NodeView>)>)>;

impl OutstandingChanges {
    /// The record of a path that went through [`normalize_root`].
    pub(crate) fn find(&self, path: &str, hash: u64) -> Option<Slot> {
        self.index
            .find(hash, |slot| {
                let record = &self.records[slot.0 as usize];
                record.hash == hash && record.path == path
            })
            .copied()
    }

    /// The record of the path that [`cache_parent`](Self::cache_parent) was told of last, if it is this one.
    pub(crate) fn find_cached_parent(&self, path: &str) -> Option<Slot> {
        self.cached_parent
            .filter(|slot| self.records[slot.0 as usize].path == path)
    }

    /// Makes a record the first one that is looked at for a parent.
    pub(crate) fn cache_parent(&mut self, slot: Slot) {
        self.cached_parent = Some(slot);
    }

    /// What a node will be; `None` is one that will be gone.
    pub(crate) fn view(&self, slot: Slot) -> Option<&NodeView> {
        self.records[slot.0 as usize].view.as_ref()
    }

    /// Whether this transaction is the last one that touched a node.
    pub(crate) fn is_last_change(&self, slot: Slot, zxid: Zxid) -> bool {
        self.records[slot.0 as usize].zxid == Some(zxid)
    }

    /// Whether no outstanding transaction touches any node.
    pub(crate) fn is_empty(&self) -> bool {
        self.index.is_empty() && self.ephemerals_by_owner.is_empty()
    }

    /// The length of the longest data that a node will have, until all that is on its way is applied.
    pub(crate) fn max_data_len(&self, slot: Slot) -> usize {
        usize::try_from(self.records[slot.0 as usize].max_data_len).unwrap_or_default()
    }

    /// As [`max_data_len`](Self::max_data_len), of any node.
    pub(crate) fn max_data_len_overall(&self) -> usize {
        usize::try_from(self.max_data_len).unwrap_or_default()
    }

    /// A record's path as clients write it, and the hash of its one name.
    pub(crate) fn path(&self, slot: Slot) -> (&str, u64) {
        let record = &self.records[slot.0 as usize];
        match &*record.path {
            "" => ("/", record.hash),
            path => (path, record.hash),
        }
    }

    /// Sets what a node will be. The former record is appended to `undo`, the first time in a transaction.
    pub(crate) fn set(
        &mut self,
        entry: RecordEntry,
        path: &str,
        zxid: Zxid,
        view: Option<NodeView>,
        undo: &mut UndoLog,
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
                    undo.push((slot, Some((previous_zxid, previous))));
                }
                self.update_owner_index(slot, before, after);
                slot
            }
            RecordEntry::Vacant(hash) => {
                let slot = self.allocate(normalize_root(path), hash, zxid, view);
                undo.push((slot, None));
                slot
            }
        }
    }

    fn allocate(&mut self, path: &str, hash: u64, zxid: Zxid, view: Option<NodeView>) -> Slot {
        let owner = owner(&view);
        let slot = match self.free.pop() {
            Some(slot) => {
                let record = &mut self.records[slot.0 as usize];
                record.path.push_str(path);
                record.hash = hash;
                record.zxid = Some(zxid);
                record.replace(view);
                slot
            }
            None => {
                let slot = Slot(
                    u32::try_from(self.records.len())
                        .expect("what is on its way is bounded far below four billion records"),
                );
                self.records.push(ChangeRecord {
                    path: path.to_owned(),
                    hash,
                    zxid: Some(zxid),
                    max_data_len: view.as_ref().map_or(0, |view| view.data_length),
                    view,
                });
                slot
            }
        };
        self.update_owner_index(slot, SessionId(0), owner);
        let records = &self.records;
        self.index
            .insert_unique(hash, slot, |slot| records[slot.0 as usize].hash);
        slot
    }

    /// Keeps `ephemerals_by_owner` true when a node changes hands, which few do.
    #[inline]
    fn update_owner_index(&mut self, slot: Slot, before: SessionId, after: SessionId) {
        if before != after {
            self.reindex_owner(slot, before, after);
        }
    }

    #[cold]
    fn reindex_owner(&mut self, slot: Slot, before: SessionId, after: SessionId) {
        if before != SessionId(0) {
            self.ephemerals_by_owner.remove(&(before, slot));
        }
        if after != SessionId(0) {
            self.ephemerals_by_owner.insert((after, slot));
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

    /// Restores the records in `undo`, and empties it.
    pub(crate) fn roll_back(&mut self, undo: &mut UndoLog) {
        for (slot, previous) in undo.drain(..).rev() {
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

    /// Releases the records of a transaction that was applied: the first `count` entries of `touched`.
    pub(crate) fn on_applied(&mut self, zxid: Zxid, touched: &mut VecDeque<Slot>, count: usize) {
        for slot in touched.drain(..count) {
            if self.records[slot.0 as usize].zxid == Some(zxid) {
                self.free(slot);
            }
        }
        // A burst of long transactions leaves nothing behind.
        if self.index.is_empty() && self.records.len() > RETAINED_SLOTS {
            *self = Self::default();
        }
    }

    /// Nodes with a record that will be a session's ephemeral ones.
    pub(crate) fn ephemerals(&self, session: SessionId) -> impl Iterator<Item = &str> {
        self.ephemerals_by_owner
            .range((session, Slot(0))..=(session, Slot(u32::MAX)))
            .map(|(_, slot)| &*self.records[slot.0 as usize].path)
    }
}

/// The root has two names: `/`, and the empty text as the parent of `/a`. Both become the empty text here.
pub(crate) fn normalize_root(path: &str) -> &str {
    if path == "/" { "" } else { path }
}
