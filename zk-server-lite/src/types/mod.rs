//! Small types that several layers share.

mod distribution;
mod latency;
mod time;
mod word;
pub(crate) mod work;

pub(crate) use distribution::Distribution;
pub use latency::Latency;
pub use time::Time;
pub(crate) use word::Word;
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
