//! Configuration errors and warnings. Only errors prevent startup.

use zk_proto::properties::{MalformedEscape, Property};

use super::key::strip_jvm_prefix;
use super::members::UNLISTED_KEY;

/// An error that makes a configuration unusable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file contains a malformed escape sequence.
    #[error(transparent)]
    Syntax(#[from] MalformedEscape),
    /// A key has an invalid value.
    #[error("line {line}: {key}={value}: expected {expected}")]
    InvalidValue {
        /// The 1-based line number.
        line: usize,
        /// The configuration key.
        key: String,
        /// The value as written in the file.
        value: String,
        /// A description of the valid values.
        expected: &'static str,
    },
    /// A setting specifies an access restriction that this server cannot enforce.
    #[error(
        "line {line}: {key} cannot be enforced: this server has no {feature}; keep using Apache \
         ZooKeeper, or remove the line to run without this protection"
    )]
    Unenforceable {
        /// The 1-based line number.
        line: usize,
        /// The configuration key.
        key: String,
        /// The unsupported feature that the setting requires.
        feature: &'static str,
    },
    /// A required key is missing.
    #[error("{0} is not set")]
    Missing(&'static str),
    /// The client port is set in the file's only `server.N` line, but that line cannot be used
    /// because `myid` does not contain `N`.
    #[error(
        "line {line}: cannot use the client port in {key} because {problem}; put the server id \
         from {key} in the myid file, or set clientPort"
    )]
    MyId {
        /// The 1-based line number.
        line: usize,
        /// The `server.N` key.
        key: String,
        /// The path of the `myid` file and a description of the problem with it.
        problem: String,
    },
    /// The lookup of a host name failed. Unlike the other errors, this one may go away by itself.
    #[error(
        "line {line}: {key}: failed to resolve {host}; check the name, or use a local IP address"
    )]
    Unresolved {
        /// The 1-based line number.
        line: usize,
        /// The configuration key.
        key: String,
        /// The host name.
        host: String,
    },
    /// Any other error, such as two settings that contradict each other.
    #[error("{0}")]
    Invalid(String),
}

impl ConfigError {
    /// Returns the key, if the error is that its value is unusable.
    pub(super) fn key_with_bad_value(&self) -> Option<&str> {
        match self {
            Self::InvalidValue { key, .. } | Self::Unresolved { key, .. } => Some(key),
            _ => None,
        }
    }

    /// Returns whether the error is about a `server.N` line.
    ///
    /// Such a line can set the client address, so the error may explain why that address is
    /// missing.
    pub(super) fn is_server_line_error(&self) -> bool {
        let key = self.key_with_bad_value().map(strip_jvm_prefix);
        let is_line = |key: &str| key.starts_with("server.") || key.starts_with(UNLISTED_KEY);
        matches!(self, Self::MyId { .. }) || key.is_some_and(is_line)
    }
}

/// A non-empty list of all errors found in a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors(Vec<ConfigError>);

impl ConfigErrors {
    /// Wraps a list of errors, or returns `None` if the list is empty.
    pub(super) fn from_vec(errors: Vec<ConfigError>) -> Option<Self> {
        (!errors.is_empty()).then_some(Self(errors))
    }

    /// Returns the individual errors. The slice is never empty.
    #[must_use]
    pub fn errors(&self) -> &[ConfigError] {
        &self.0
    }

    /// Returns whether the same configuration may be valid later, once its host names resolve.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        let is_unresolved = |error| matches!(error, &ConfigError::Unresolved { .. });
        self.0.iter().all(is_unresolved)
    }
}

impl From<ConfigError> for ConfigErrors {
    fn from(error: ConfigError) -> Self {
        Self(vec![error])
    }
}

impl std::error::Error for ConfigErrors {}

impl std::fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, error) in self.0.iter().enumerate() {
            write!(f, "{}{error}", if index == 0 { "" } else { "; " })?;
        }
        Ok(())
    }
}

/// A problem in one line of the configuration that should be logged but does not prevent startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigWarning {
    line: usize,
    message: String,
}

impl ConfigWarning {
    pub(super) fn new(line: usize, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { line, message }
    }

    /// Creates a warning that `property` is ignored for `reason`.
    pub(super) fn no_effect(property: &Property, reason: &str) -> Self {
        Self::new(
            property.line,
            format!("{} has no effect: {reason}", property.key),
        )
    }

    /// Creates a warning that `property` is ignored, because its value is not the `expected` one.
    pub(super) fn uses_default(property: &Property, expected: &str) -> Self {
        let Property { line, key, value } = property;
        let message = format!("{key}={value}: expected {expected}; using the default");
        Self::new(*line, message)
    }

    /// Returns the 1-based number of the line that caused the warning.
    #[must_use]
    pub fn line(&self) -> usize {
        self.line
    }
}

impl std::fmt::Display for ConfigWarning {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "line {}: {}", self.line, self.message)
    }
}
