//! A node as users of a mirror see it.

use std::fmt;
use std::sync::Arc;

use zk_client::{Stat, ZPathBuf};

use super::record::Record;

/// A node as it was read: its path, its data and its metadata. A clone copies none of them, and keeps them for as long as it lives,
/// whatever becomes of the node.
#[derive(Clone)]
#[doc(alias = "ChildData")]
pub struct CachedNode {
    prefix: Arc<str>,
    record: Record,
}

impl CachedNode {
    pub(crate) fn new(prefix: &Arc<str>, record: &Record) -> Self {
        Self {
            prefix: Arc::clone(prefix),
            record: record.clone(),
        }
    }

    /// The last part of the path; empty for the root.
    pub fn name(&self) -> &str {
        self.record.name()
    }

    /// The path, as the client sees it.
    pub fn path(&self) -> ZPathBuf {
        let path = [&self.prefix, self.name()].concat();
        ZPathBuf::new(path).expect("a server has a node there")
    }

    /// The bytes; none if the cache [keeps no data](crate::CuratorCacheBuilder::without_data).
    pub fn data(&self) -> &[u8] {
        self.record.data()
    }

    /// The metadata, as of when the data were read. What it says of children (`num_children`, `cversion`, `pzxid`) is of that moment, too:
    /// a child that comes or goes later is no reason to read its parent again.
    pub fn stat(&self) -> Stat {
        self.record.stat()
    }
}

/// Equal if they are the same node with the same data: the path, the transaction that created it, and the one that wrote it last.
impl PartialEq for CachedNode {
    fn eq(&self, other: &Self) -> bool {
        let zxids = |node: &Self| (node.stat().czxid, node.stat().mzxid);
        self.record.ptr_eq(&other.record)
            || (&self.prefix, self.name(), zxids(self))
                == (&other.prefix, other.name(), zxids(other))
    }
}

impl Eq for CachedNode {}

impl fmt::Debug for CachedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedNode")
            .field("path", &self.path())
            .field("bytes", &self.data().len())
            .field("stat", &self.stat())
            .finish()
    }
}
