//! The [`CachedNode`] type, which caches return to their callers.

use std::fmt;
use std::sync::Arc;

use zk_client::{Stat, ZPathBuf};

use super::record::Record;

/// An immutable snapshot of a node's path, data and metadata.
///
/// Cloning is cheap because clones share their contents. The snapshot remains valid after the node
/// is modified or deleted.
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

    /// Returns the last component of the path, or an empty string for `/`.
    pub fn name(&self) -> &str {
        self.record.name()
    }

    /// Returns the node's path, relative to the client's root.
    pub fn path(&self) -> ZPathBuf {
        let path = [&self.prefix, self.name()].concat();
        ZPathBuf::new(path).expect("cached nodes have valid paths")
    }

    /// Returns the node's data, or an empty slice if the cache was built with
    /// [`without_data`](crate::cache::CuratorCacheBuilder::without_data).
    pub fn data(&self) -> &[u8] {
        self.record.data()
    }

    /// Returns the node's metadata as of the time its data was read.
    ///
    /// The child-related fields (`num_children`, `cversion` and `pzxid`) can be out of date,
    /// because the cache does not reread a node when a child is created or deleted.
    pub fn stat(&self) -> Stat {
        self.record.stat()
    }
}

/// Two cached nodes are equal if they have the same path, `czxid` and `mzxid`.
impl PartialEq for CachedNode {
    fn eq(&self, other: &Self) -> bool {
        let zxids = |node: &Self| (node.stat().czxid, node.stat().mzxid);
        self.record.ptr_eq(&other.record)
            || (&self.prefix, self.name(), zxids(self))
                == (&other.prefix, other.name(), zxids(other))
    }
}

impl Eq for CachedNode {}

/// Serializes the fields `path`, `data` and `stat`.
#[cfg(feature = "serde")]
impl serde::Serialize for CachedNode {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeStruct as _;

        let mut node = serializer.serialize_struct("CachedNode", 3)?;
        node.serialize_field("path", &self.path())?;
        node.serialize_field("data", self.data())?;
        node.serialize_field("stat", &self.stat())?;
        node.end()
    }
}

impl fmt::Debug for CachedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedNode")
            .field("path", &self.path())
            .field("bytes", &self.data().len())
            .field("stat", &self.stat())
            .finish()
    }
}
