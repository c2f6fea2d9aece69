//! Recipes for maintaining, watching and caching nodes.

mod curator_cache;
mod group;
mod persistent_node;
mod persistent_ttl_node;
mod persistent_watcher;

pub use curator_cache::{
    CacheChange, CacheChanges, CacheSnapshot, CuratorCache, CuratorCacheBuilder,
};
pub use group::{Group, GroupChange, GroupChanges, GroupMember, Member};
pub use persistent_node::{NodeStateChanges, PersistentNode, PersistentNodeBuilder};
#[cfg(feature = "discovery")]
pub(crate) use persistent_node::{validate_child_path, validate_path};
pub use persistent_ttl_node::PersistentTtlNode;
pub use persistent_watcher::{PersistentWatcher, PersistentWatcherBuilder};
