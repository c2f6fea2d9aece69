//! Incremental copies of the tree as of one zxid, for backups.
//!
//! A snapshot needs no particular order of nodes, as long as parents come first. So a copy walks
//! the slab, and a node that is about to change is encoded ahead of its turn (copy-on-write). Only
//! the encoded nodes that have not been taken yet use memory.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use super::digest::node_digest;
use super::{DataTree, NodeId, ROOT};
use crate::state::Work;

/// The encoded size of a node without its path and data: two lengths, the ACL id and the stat.
const NODE_OVERHEAD_BYTES: u64 = 4 + 4 + 8 + 60;
const CHUNK_BYTES: usize = 128 << 10;

/// The reason why a copy of the tree has ended early.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CopyError {
    /// The tree has no running copy, so it is not the one that started it.
    #[error("this server resynced with its leader during the backup; retry")]
    TreeReplaced,
    /// The old versions of changed nodes have exceeded the limit.
    #[error("nodes changed faster than the backup was downloaded; retry over a faster link")]
    TooSlow,
    /// The encoded nodes do not have the size and digest that the tree had.
    #[error("the copy does not match this server's data tree; back up another member")]
    Inconsistent,
}

/// A copy in progress.
#[derive(Debug)]
pub(super) struct TreeCopy {
    /// For each slot that existed at the start, whether it has yet to be visited.
    is_pending: Vec<bool>,
    next_slot: usize,
    full_chunks: VecDeque<Bytes>,
    chunk: BytesMut,
    /// By how much `full_chunks` may still grow. Negative once the copy has failed.
    room: i64,
    /// The size and digest of the nodes that have not been encoded yet.
    remaining: (u64, u64),
}

impl TreeCopy {
    fn is_pending(&self, id: NodeId) -> bool {
        self.is_pending.get(id.0 as usize) == Some(&true)
    }

    /// Returns the unfinished chunk without its spare capacity, which `room` does not count.
    fn take_chunk(&mut self) -> Bytes {
        let chunk = Bytes::copy_from_slice(&self.chunk);
        self.chunk.clear();
        chunk
    }

    /// Leaves out the node in this slot.
    pub(super) fn skip(&mut self, id: NodeId) {
        if let Some(is_pending) = self.is_pending.get_mut(id.0 as usize) {
            *is_pending = false;
        }
    }

    /// Encodes a node after its ancestors, except for those that have been encoded already.
    fn add(&mut self, tree: &DataTree, mut id: NodeId) {
        let mut pending = Vec::new();
        while self.is_pending(id) {
            self.skip(id);
            pending.push(id);
            id = tree.node(id).parent;
        }
        for id in pending.into_iter().rev() {
            let (node, path, before) = (tree.node(id), tree.path(id), self.chunk.len());
            node.encode(&path, node.acl.to_stored(), &mut self.chunk);
            let (size, digest) = &mut self.remaining;
            *size = size.wrapping_sub((self.chunk.len() - before) as u64);
            *digest = digest.wrapping_sub(node_digest(&path, node.data(), &node.stat).into());
            if self.chunk.len() >= CHUNK_BYTES {
                self.room -= self.chunk.len() as i64;
                let chunk = self.take_chunk();
                self.full_chunks.push_back(chunk);
            }
            if self.room < 0 {
                (self.is_pending, self.full_chunks) = Default::default();
                return;
            }
        }
    }
}

impl DataTree {
    /// Starts a copy of the current nodes, and returns their encoded size.
    ///
    /// The copy fails if more than `max_buffered` bytes are waiting to be taken. It replaces any
    /// running copy.
    pub fn start_copy(&mut self, max_buffered: u64) -> u64 {
        let size = self.data_size + self.node_count() as u64 * NODE_OVERHEAD_BYTES;
        self.copy = Some(Box::new(TreeCopy {
            is_pending: vec![true; self.slab.used_slots()],
            next_slot: 0,
            full_chunks: VecDeque::new(),
            chunk: BytesMut::new(),
            room: max_buffered.cast_signed(),
            remaining: (size, self.digest()),
        }));
        size
    }

    /// Returns the next encoded nodes, which may be none, or `None` if the copy is complete.
    ///
    /// # Errors
    ///
    /// Returns the reason why the copy cannot be completed.
    pub fn continue_copy(&mut self, limit: Work) -> Result<Option<Bytes>, CopyError> {
        let mut copy = self.copy.take().ok_or(CopyError::TreeReplaced)?;
        let end = (copy.next_slot + limit.items as usize).min(copy.is_pending.len());
        while copy.next_slot < end && copy.full_chunks.is_empty() {
            let id = NodeId(copy.next_slot as u32);
            if id == ROOT || !self.node(id).is_vacant() {
                copy.add(self, id);
            }
            copy.next_slot += 1;
        }
        if copy.room < 0 {
            return Err(CopyError::TooSlow);
        }
        let chunk = copy.full_chunks.pop_front();
        copy.room += chunk.as_ref().map_or(0, Bytes::len) as i64;
        let is_visited = copy.next_slot == copy.is_pending.len();
        let chunk = match chunk {
            Some(chunk) => chunk,
            None if !is_visited || !copy.chunk.is_empty() => copy.take_chunk(),
            None if copy.remaining == (0, 0) => return Ok(None),
            None => return Err(CopyError::Inconsistent),
        };
        self.copy = Some(copy);
        Ok(Some(chunk))
    }

    /// Abandons the running copy, if any.
    pub fn cancel_copy(&mut self) {
        self.copy = None;
    }

    /// Adds a node to the running copy, if any. Must be called before the node changes.
    pub(super) fn preserve(&mut self, id: NodeId) {
        if let Some(mut copy) = self.copy.take_if(|copy| copy.is_pending(id)) {
            copy.add(self, id);
            self.copy = Some(copy);
        }
    }
}
