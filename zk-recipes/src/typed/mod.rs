//! Typed access to data stored in a single node or in a subtree.
//!
//! * [`format`](mod@format): converts between values and bytes (no I/O).
//! * [`node`]: stores a value in one node and updates it atomically.
//! * [`deserializer`]: deserializes a subtree into one value (no I/O).
//! * [`loader`]: decides whether a subtree holds an acceptable value (no I/O).
//! * [`plan`]: computes the writes needed to store a new value in a subtree (no I/O).
//! * [`configuration`]: tracks a subtree in a background task and publishes consistent snapshots as
//!   typed values.

mod configuration;
mod deserializer;
mod format;
mod loader;
mod node;
mod plan;

pub use configuration::{Configuration, ConfigurationBuilder, ConfigurationChanges};
pub use format::{Format, Json};
pub use node::{Node, NodeChanges};
