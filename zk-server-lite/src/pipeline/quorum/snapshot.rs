//! The state of a replica as a leader sends it to a member that cannot catch up otherwise: what a snapshot file has between its header and
//! its checksum.
//!
//! It is made in pieces, while transactions go on. So it may have something of transactions that are newer than its label. The learner gets
//! those behind it and applies them again, as a server does that starts from a snapshot (disk-formats, 6.1). By the time it serves, it has all
//! that the leader had applied when the image was complete. Each piece consists of whole records, and each table is in one.

use std::mem;

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Decode, Encode, Reader, put_count};
use zk_proto::txn::{AclEntry, NodeEntry, SessionEntry};
use zk_proto::{DecodeError, SessionId, Zxid};

use crate::pipeline::admin::range_after;
use crate::pipeline::replica::Replica;
use crate::pipeline::{Database, Work};
use crate::tree::SnapshotCursor;

/// The path behind the last node, as it is encoded. No node has it: the root's path is empty here.
const END_MARKER: [u8; 5] = *b"\0\0\0\x01/";

/// Which part comes next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Section {
    Sessions,
    Acls,
    Nodes,
    /// That was all.
    Done,
}

/// An image that is being made.
#[derive(Debug)]
pub(super) struct SnapshotEncoder {
    cursor: SnapshotCursor,
    section: Section,
    /// What was copied of a table, whose length comes before it.
    table: BytesMut,
    session_count: usize,
    last_session: Option<SessionId>,
}

impl SnapshotEncoder {
    pub(super) fn new(replica: &Replica) -> Self {
        Self {
            cursor: replica.tree.start_snapshot(),
            section: Section::Sessions,
            table: BytesMut::new(),
            session_count: 0,
            last_session: None,
        }
    }

    /// Copies a piece, of which nothing may be ready to be sent. `None` when there is no more.
    pub(super) fn next_chunk(&mut self, replica: &Replica, limit: Work) -> Option<Bytes> {
        let (tree, mut out) = (&replica.tree, BytesMut::new());
        match self.section {
            Section::Sessions => {
                let rest = replica.sessions.range(range_after(self.last_session));
                let before = self.session_count;
                for (id, timeout) in rest.take(usize::try_from(limit.items).unwrap_or(usize::MAX)) {
                    let (id, timeout) = (*id, *timeout);
                    SessionEntry { id, timeout }.encode(&mut self.table);
                    self.last_session = Some(id);
                    self.session_count += 1;
                }
                if self.session_count == before {
                    put_count(&mut out, self.session_count);
                    out.unsplit(mem::take(&mut self.table));
                    self.section = Section::Acls;
                }
            }
            Section::Acls => {
                if tree.snapshot_acls(&mut self.cursor, limit, &mut self.table) {
                    put_count(&mut out, self.cursor.acl_count());
                    out.unsplit(mem::take(&mut self.table));
                    self.section = Section::Nodes;
                }
            }
            Section::Nodes => {
                if tree.snapshot_nodes(&mut self.cursor, limit, &mut out) {
                    self.section = Section::Done;
                }
            }
            Section::Done => return None,
        }
        Some(out.freeze())
    }
}

/// Why an image is not used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSnapshot {
    /// It cannot be read.
    #[error("the image of the tree cannot be read: {0}")]
    Decode(#[from] DecodeError),
    /// No tree has such a node.
    #[error("the image has a node that no tree can have: {0}")]
    Node(#[from] crate::tree::RestoreError),
}

/// Reads an image while it comes. It belongs to no engine, so that no client has to wait for it.
#[derive(Debug)]
pub struct SnapshotDecoder {
    zxid: Zxid,
    database: Database,
    section: Section,
    chunks: Vec<Bytes>,
}

impl SnapshotDecoder {
    /// For an image that has this label.
    #[must_use]
    pub fn new(zxid: Zxid, extended_types: bool) -> Self {
        Self {
            zxid,
            database: Database::for_restore(extended_types),
            section: Section::Sessions,
            chunks: Vec::new(),
        }
    }

    /// Takes the next piece. True if it was the last one.
    ///
    /// # Errors
    /// When it is not whole, or is no state of any tree.
    pub fn decode_chunk(&mut self, chunk: Bytes) -> Result<bool, InvalidSnapshot> {
        let mut reader = Reader::new(&chunk, "Image");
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
                // The path behind the last node stands alone.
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
        self.chunks.push(chunk);
        Ok(self.section == Section::Done)
    }

    /// The state, and the pieces for the disk.
    #[must_use]
    pub fn finish(mut self) -> (Database, Vec<Bytes>) {
        self.database.on_snapshot_loaded(self.zxid, None);
        // Here, where nobody waits for it.
        self.database.finish_quorum_recovery();
        (self.database, self.chunks)
    }
}
