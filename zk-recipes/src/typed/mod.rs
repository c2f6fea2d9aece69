//! Nodes that hold values of a program's own types, and a configuration that is made of them.
//!
//! | question | decided in | pure |
//! |---|---|---|
//! | How does a value become bytes? | [`format`](mod@format) | yes |
//! | One value in one node: who may change it, and from what? | [`node`] | |
//! | What do the nodes below a path say together? | [`deserializer`] | yes |
//! | Which nodes have to be written so that they say something else? | [`plan`] | yes |
//! | Which of the states that go by are told? | [`configuration`], a task | |

mod configuration;
mod deserializer;
mod format;
mod node;
mod plan;

pub use configuration::{Configuration, ConfigurationChanges};
pub use format::{Format, Json};
pub use node::{Node, NodeChanges};
