//! Nodes that exist for as long as a process runs, and groups of such processes.

mod group;
pub(crate) mod managed_node;
mod persistent_node;
mod persistent_ttl_node;

pub use group::{Group, GroupChange, GroupChanges, GroupMember, Member};
pub use managed_node::NodeState;
pub use persistent_node::{NodeStateChanges, PersistentNode, PersistentNodeBuilder};
pub use persistent_ttl_node::PersistentTtlNode;
