//! The replicated state, which is the data tree and the sessions, and the units in which the engine
//! measures time and work on it. Nothing here performs I/O or reads a clock.

pub mod session;
mod time;
pub mod tree;
pub(crate) mod work;

pub use time::Time;
pub use work::{Budget, Work};

/// A client connection id. The driver assigns ids and never reuses them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

/// An inconsistency between a snapshot or log record and the records before it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// A node appears before its parent.
    #[error("node {path} appears before its parent")]
    NoParent {
        /// The node's path.
        path: String,
    },
    /// A node has an invalid path.
    #[error("invalid node path {path:?}")]
    BadPath {
        /// The invalid path.
        path: String,
    },
    /// A node appears more than once.
    #[error("duplicate node {path}")]
    Duplicate {
        /// The node's path.
        path: String,
    },
    /// Any other inconsistency.
    #[error("{0}")]
    Inconsistent(&'static str),
}
