//! Configuration errors and warnings. Only errors prevent startup.

use std::path::PathBuf;

use zk_proto::properties::MalformedEscape;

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
    /// The file is encoded in UTF-16, which is not supported.
    #[error("the file is encoded in UTF-16; save it as ASCII")]
    Utf16,
    /// Any other error, such as two settings that contradict each other.
    #[error("{0}")]
    Invalid(String),
}

impl ConfigError {
    /// Returns whether the error is about a `server.N` line.
    ///
    /// Such a line can set the client address, so the error may explain why that address is
    /// missing.
    pub(super) fn is_server_line_error(&self) -> bool {
        match self {
            Self::MyId { .. } => true,
            Self::InvalidValue { key, .. } => key.contains("server."),
            _ => false,
        }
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

/// A configuration problem that should be logged but does not prevent startup.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigWarning {
    /// A key is recognized but has no effect, because this server does not support the feature.
    NoEffect {
        /// The 1-based line number.
        line: usize,
        /// The configuration key.
        key: String,
        /// The feature that the key configures.
        feature: &'static str,
    },
    /// The file sets `requireClientAuthScheme`, which has no effect.
    ///
    /// Many guides recommend this key, but no ZooKeeper server reads it.
    RequireClientAuthScheme {
        /// The 1-based line number.
        line: usize,
    },
    /// A line contains an unknown key and no value.
    ///
    /// The warning omits the key, because it may actually be a password that belongs on the
    /// previous line.
    MissingValue {
        /// The 1-based line number.
        line: usize,
    },
    /// A key is not recognized.
    UnknownKey {
        /// The 1-based line number.
        line: usize,
        /// The unrecognized key.
        key: String,
    },
    /// A key is overridden by a later line.
    DuplicateKey {
        /// The 1-based number of the ignored line.
        line: usize,
        /// The configuration key.
        key: String,
        /// The 1-based number of the line that takes effect.
        overriding_line: usize,
    },
    /// `4lw.commands.whitelist` lists a four-letter word that this server does not support.
    UnknownFourLetterWord {
        /// The 1-based line number.
        line: usize,
        /// The unsupported four-letter word.
        word: String,
    },
    /// The file starts with a byte order mark, which Java treats as part of the first key.
    ByteOrderMark {
        /// The 1-based line number.
        line: usize,
        /// The key that is ignored because of the byte order mark.
        key: String,
    },
    /// `peerType` contradicts the role in this server's `server.N` line. The `server.N` line takes
    /// precedence.
    PeerTypeMismatch {
        /// The 1-based line number.
        line: usize,
        /// This server's id.
        my_id: i64,
    },
    /// A value looks like a mistake. The server still uses it as written.
    Suspicious {
        /// The 1-based line number.
        line: usize,
        /// The configuration key.
        key: String,
        /// The configured value, or `None` if it is omitted because it might be a secret.
        value: Option<String>,
        /// The reason the value is suspicious.
        reason: SuspiciousValue,
        /// The value as an absolute path, if the setting is a directory.
        directory: Option<PathBuf>,
    },
}

impl ConfigWarning {
    /// Returns the 1-based number of the line that caused the warning.
    #[must_use]
    pub fn line(&self) -> usize {
        match self {
            Self::NoEffect { line, .. }
            | Self::RequireClientAuthScheme { line }
            | Self::MissingValue { line }
            | Self::UnknownKey { line, .. }
            | Self::DuplicateKey { line, .. }
            | Self::UnknownFourLetterWord { line, .. }
            | Self::ByteOrderMark { line, .. }
            | Self::PeerTypeMismatch { line, .. }
            | Self::Suspicious { line, .. } => *line,
        }
    }
}

/// The reason why a configuration value looks like a mistake.
///
/// Like Apache ZooKeeper, the server still uses the value as written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SuspiciousValue {
    /// The value is enclosed in quotes.
    Quoted,
    /// The value uses `${NAME}`, `$NAME` or `~`, which are not expanded.
    UnexpandedVariable,
    /// The value is followed by a `#` comment, which is read as part of the value.
    TrailingComment,
    /// The value contains non-ASCII bytes, which are decoded as ISO-8859-1.
    NonAscii,
    /// The value is a relative path, so it depends on the server's working directory.
    RelativePath,
}

impl std::fmt::Display for SuspiciousValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Quoted => "the quotes are part of the value",
            Self::UnexpandedVariable => "variables and ~ are not expanded",
            Self::TrailingComment => {
                "the # and the text after it are part of the value (put comments on a separate \
                 line)"
            }
            Self::NonAscii => "non-ASCII bytes are decoded as ISO-8859-1 (use \\uXXXX escapes)",
            Self::RelativePath => "the path is relative to the server's working directory",
        })
    }
}

impl std::fmt::Display for ConfigWarning {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NoEffect { line, key, feature } if *feature == super::no_effect::ENSEMBLE => {
                write!(
                    f,
                    "line {line}: {key} has no effect: this server is not part of an ensemble"
                )
            }
            Self::NoEffect { line, key, feature } => {
                write!(
                    f,
                    "line {line}: {key} has no effect: this server has no {feature}"
                )
            }
            Self::RequireClientAuthScheme { line } => write!(
                f,
                "line {line}: requireClientAuthScheme is ignored by both this server and Apache \
                 ZooKeeper, so anonymous clients can still connect; the correct key is \
                 sessionRequireClientSASLAuth, which this server cannot enforce"
            ),
            Self::MissingValue { line } => write!(f, "line {line} is ignored: expected KEY=VALUE"),
            Self::UnknownKey { line, key } => write!(f, "line {line}: {key} is not a known key"),
            Self::DuplicateKey {
                line,
                key,
                overriding_line,
            } => {
                write!(
                    f,
                    "line {line}: {key} has no effect: overridden by line {overriding_line}"
                )
            }
            Self::UnknownFourLetterWord { line, word } => write!(
                f,
                "line {line}: 4lw.commands.whitelist contains unsupported four-letter word {word:?}"
            ),
            Self::ByteOrderMark { line, key } => write!(
                f,
                "line {line}: {key} has no effect: the file starts with a byte order mark, which \
                 is read as part of the key; save the file without a byte order mark"
            ),
            Self::PeerTypeMismatch { line, my_id } => write!(
                f,
                "line {line}: peerType has no effect: it conflicts with server.{my_id}, which \
                 takes precedence"
            ),
            Self::Suspicious {
                line,
                key,
                value,
                reason,
                directory,
            } => {
                match value {
                    Some(value) => write!(f, "line {line}: {key}={value}: {reason}")?,
                    None => write!(f, "line {line}: {key}: {reason}")?,
                }
                match directory {
                    Some(directory) => write!(f, "; the directory is {}", directory.display()),
                    None => Ok(()),
                }
            }
        }
    }
}
