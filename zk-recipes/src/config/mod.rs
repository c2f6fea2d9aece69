//! Typed settings, stored in a single node or in a subtree.

mod configuration;
mod deserializer;
mod loader;
mod plan;
mod typed_node;

pub use configuration::{Configuration, ConfigurationBuilder, ConfigurationChanges};
pub use typed_node::{NodeChanges, TypedNode};
