//! Nodes that exist for as long as a process runs, and groups of such processes.
//!
//! * [`PersistentNode`] re-creates its node after a deletion or a session expiry. Use
//!   [`PersistentTtlNode`] if the node needs children.
//! * `GroupMember` joins a group of live processes, and `Group` reports who joins and leaves. They
//!   need the `group` feature.

#[cfg(feature = "group")]
mod group;
pub(crate) mod managed_node;
mod persistent_node;
mod persistent_ttl_node;

#[cfg(feature = "group")]
pub use group::{Group, GroupChange, GroupMember, Member};
pub use managed_node::NodeState;
pub use persistent_node::{PersistentNode, PersistentNodeBuilder};
pub use persistent_ttl_node::PersistentTtlNode;
