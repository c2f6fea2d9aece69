//! Errors that are specific to configurations.

use std::fmt;

/// A failure that is specific to a `Configuration`. See
/// [`ErrorKind::Configuration`](crate::error::ErrorKind::Configuration).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigurationError {
    /// The validator rejected a stored value, or a value that was about to be written. Nothing was
    /// written.
    Rejected {
        /// The validator's error message.
        reason: String,
    },
    /// The configuration's root node, or every key under it, was deleted.
    Deleted,
    /// The update edits a list whose elements have keys that the application's type does not know,
    /// and it is unclear which elements should keep them. Nothing was written.
    ///
    /// Adding, removing and moving elements is possible, unless the type reorders them itself.
    AmbiguousListEdit,
}

impl fmt::Display for ConfigurationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rejected { reason } => write!(
                f,
                "the validator rejected the configuration: {reason}; write a valid value"
            ),
            Self::AmbiguousListEdit => write!(
                f,
                "the update would lose unknown keys inside a list; add them to the element type, \
                 for example with #[serde(flatten)], or remove the element in a separate update"
            ),
            Self::Deleted => write!(
                f,
                "the configuration was deleted; restore its nodes, call initialize(), or write \
                 {{}} to this node to use the defaults"
            ),
        }
    }
}

impl std::error::Error for ConfigurationError {}
