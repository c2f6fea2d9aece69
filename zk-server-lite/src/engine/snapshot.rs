//! Encoding and decoding of snapshots, for files and for SNAP syncs.
//!
//! The encoding is the snapshot file format without the header and checksum.
//!
//! The snapshot is encoded in chunks while transactions keep being applied, so it is fuzzy: it may
//! include effects of transactions after its zxid. The learner receives those transactions after
//! the snapshot and replays them, like a server recovering from a snapshot file
//! (disk-formats, 6.1). By the time the learner serves clients, it has every transaction that the
//! leader had applied when the snapshot finished.
//!
//! Each chunk consists of whole records, and neither the session table nor the ACL table is split
//! across chunks.

use std::mem;

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Decode, Encode, Reader, put_count};
use zk_proto::txn::{AclEntry, NodeEntry, SessionEntry};
use zk_proto::{DecodeError, SessionId, Zxid};

use crate::engine::{Database, Work, range_after};
use crate::state::session::table::SessionTable;
use crate::state::tree::{DataTree, SnapshotCursor};

/// The marker that ends the list of nodes in a snapshot: the encoded path `/`.
///
/// It cannot be confused with a real node, because snapshots store the root with an empty path.
pub(super) const END_MARKER: [u8; 5] = *b"\0\0\0\x01/";

/// The section of the snapshot to process next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Section {
    Sessions,
    Acls,
    Nodes,
    Done,
}

/// An incremental snapshot encoder.
#[derive(Debug)]
pub struct SnapshotEncoder {
    cursor: SnapshotCursor,
    section: Section,
    /// The session or ACL table so far. It is buffered because it starts with its entry count.
    table: BytesMut,
    session_count: usize,
    last_session: Option<SessionId>,
}

impl SnapshotEncoder {
    /// Starts a snapshot at the tree's last zxid.
    #[must_use]
    pub fn new(tree: &DataTree) -> Self {
        Self {
            cursor: tree.start_snapshot(),
            section: Section::Sessions,
            table: BytesMut::zeroed(size_of::<i32>()),
            session_count: 0,
            last_session: None,
        }
    }

    /// Returns the snapshot's zxid. The snapshot contains every transaction up to it.
    #[must_use]
    pub fn zxid(&self) -> Zxid {
        self.cursor.zxid
    }

    /// Returns whether the last chunk has been encoded.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.section == Section::Done
    }

    /// Replaces the contents of `out` with the next chunk, which is empty while a table is still
    /// being buffered.
    pub fn next_chunk(
        &mut self,
        tree: &DataTree,
        sessions: &SessionTable,
        limit: Work,
        out: &mut BytesMut,
    ) {
        out.clear();
        match self.section {
            Section::Sessions => {
                let mut rest = sessions.range(range_after(self.last_session));
                for _ in 0..limit.items {
                    let Some((&id, &timeout)) = rest.next() else {
                        *out = self.finish_table(self.session_count, Section::Acls);
                        break;
                    };
                    // A repeated entry marks the session as revoked (disk-formats, 7.3).
                    for _ in 0..=u8::from(sessions.is_revoked(id)) {
                        SessionEntry { id, timeout }.encode(&mut self.table);
                        self.session_count += 1;
                    }
                    self.last_session = Some(id);
                }
            }
            Section::Acls => {
                if tree.snapshot_acls(&mut self.cursor, limit, &mut self.table) {
                    *out = self.finish_table(self.cursor.acl_count(), Section::Nodes);
                }
            }
            Section::Nodes => {
                if tree.snapshot_nodes(&mut self.cursor, limit, out) {
                    self.section = Section::Done;
                }
            }
            Section::Done => {}
        }
    }

    /// Fills in the entry count, which avoids copying a large table under the engine lock.
    fn finish_table(&mut self, count: usize, next: Section) -> BytesMut {
        let mut prefix = BytesMut::new();
        put_count(&mut prefix, count);
        self.table[..prefix.len()].copy_from_slice(&prefix);
        self.section = next;
        mem::replace(&mut self.table, BytesMut::zeroed(prefix.len()))
    }
}

/// The reason why a snapshot received from the leader was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSnapshot {
    /// The snapshot could not be decoded.
    #[error("failed to decode the leader's snapshot: {0}")]
    Decode(DecodeError),
    /// The snapshot contains a node that cannot be added to the tree.
    #[error("invalid node in the leader's snapshot: {0}")]
    Node(crate::state::RestoreError),
}

impl From<DecodeError> for InvalidSnapshot {
    fn from(error: DecodeError) -> Self {
        Self::Decode(error)
    }
}

impl From<crate::state::RestoreError> for InvalidSnapshot {
    fn from(error: crate::state::RestoreError) -> Self {
        Self::Node(error)
    }
}

/// An incremental decoder for a snapshot received from the leader.
///
/// It is independent of the engine, so decoding does not block clients.
#[derive(Debug)]
pub struct SnapshotDecoder {
    zxid: Zxid,
    database: Database,
    section: Section,
}

impl SnapshotDecoder {
    /// Creates a decoder for a snapshot taken at `zxid`.
    #[must_use]
    pub fn new(zxid: Zxid, extended_types: bool) -> Self {
        Self {
            zxid,
            database: Database::for_restore(extended_types),
            section: Section::Sessions,
        }
    }

    /// Decodes the next chunk and returns whether it was the last one.
    ///
    /// # Errors
    ///
    /// Fails if the chunk does not consist of whole records or does not describe a valid tree.
    pub fn decode_chunk(&mut self, chunk: &Bytes) -> Result<bool, InvalidSnapshot> {
        let mut reader = Reader::new(chunk, "Snapshot");
        while reader.remaining() > 0 {
            match self.section {
                Section::Sessions => {
                    for _ in 0..reader.int("sessions")? {
                        let session = SessionEntry::decode(&mut reader)?;
                        self.database.restore_session(session.id, session.timeout);
                    }
                    self.section = Section::Acls;
                }
                Section::Acls => {
                    for _ in 0..reader.int("acls")? {
                        let entry = AclEntry::decode(&mut reader)?;
                        let acl = entry.acl.unwrap_or_default();
                        self.database.restore_acl(entry.id, &acl);
                    }
                    self.section = Section::Nodes;
                }
                // The end marker is a bare path, not a full node record.
                Section::Nodes if chunk[reader.position()..] == END_MARKER => {
                    self.section = Section::Done;
                    break;
                }
                Section::Nodes | Section::Done => {
                    self.database
                        .restore_node(&NodeEntry::decode(&mut reader)?)?;
                }
            }
        }
        Ok(self.section == Section::Done)
    }

    /// Returns the decoded database.
    #[must_use]
    pub fn finish(mut self) -> Database {
        self.database.on_snapshot_loaded(self.zxid, None);
        // Finish recovery here, outside the engine lock, so that it does not delay clients.
        self.database.finish_quorum_recovery();
        self.database
    }
}
