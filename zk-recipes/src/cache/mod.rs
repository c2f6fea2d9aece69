//! Watching nodes, and keeping them in memory.
//!
//! * [`CuratorCache`] keeps read-mostly nodes in memory and reports changes along with their data.
//! * [`PersistentWatcher`] reports changes to a node or a subtree, without reading them.

mod curator_cache;
#[cfg(feature = "group")]
pub(crate) mod parsed_children;
mod persistent_watcher;
#[cfg(feature = "group")]
pub(crate) mod snapshot;
pub(crate) mod tree_cache;

pub use curator_cache::{CacheChange, CacheSnapshot, CuratorCache, CuratorCacheBuilder};
pub use persistent_watcher::{PersistentWatcher, PersistentWatcherBuilder};
#[cfg(feature = "group")]
pub use snapshot::{Snapshot, SnapshotIter};
pub use tree_cache::CacheState;
pub use tree_cache::node::CachedNode;
