//! Typed settings, stored in a single node or in a subtree.
//!
//! **Experimental:** any release may change this module's API. Its znodes stay readable, unchanged
//! or through a migration.
//!
//! * [`TypedNode`] stores a value of your own type in one node, and updates it atomically.
//! * [`Configuration`] keeps a whole subtree in memory as such a value.

mod configuration;
mod deserializer;
mod loader;
mod plan;
mod typed_node;

pub use configuration::{Configuration, ConfigurationBuilder};
pub use typed_node::TypedNode;
