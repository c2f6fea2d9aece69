//! Typed access to node data: single values, and configurations that span a subtree.
//!
//! * [`format`](mod@format): conversion between values and bytes (no I/O).
//! * [`node`]: a single value in a single node, with atomic updates.
//! * [`deserializer`]: deserialization of a subtree into one value (no I/O).
//! * [`plan`]: the writes needed to change a subtree to a new value (no I/O).
//! * [`configuration`]: the background task that publishes consistent values of a subtree.

mod configuration;
mod deserializer;
mod format;
mod node;
mod plan;

pub use configuration::{Configuration, ConfigurationChanges};
pub use format::{Format, Json};
pub use node::{Node, NodeChanges};
