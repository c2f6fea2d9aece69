//! What is wrong with a configuration: errors that refuse a start, and warnings that do not.

use std::path::PathBuf;

use zk_proto::properties::MalformedEscape;

/// Why a configuration cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file's syntax.
    #[error(transparent)]
    Syntax(#[from] MalformedEscape),
    /// A value that its key cannot have.
    #[error("line {line}: {key}={value}: expected {expected}")]
    InvalidValue {
        /// Counted from 1.
        line: usize,
        /// The key.
        key: String,
        /// Its value as written.
        value: String,
        /// What it should be.
        expected: &'static str,
    },
    /// A setting that restricts access in a way that this server cannot enforce.
    #[error(
        "line {line}: {key} cannot be enforced: this server has no {feature}; keep using Apache \
         ZooKeeper, or remove the line to run without this protection"
    )]
    Unenforceable {
        /// Counted from 1.
        line: usize,
        /// The key.
        key: String,
        /// The feature that it needs.
        feature: &'static str,
    },
    /// A key that must be there.
    #[error("{0} is not set")]
    Missing(&'static str),
    /// The only `server.N` line has the client port, and the data directory does not say that the line is this server's.
    #[error(
        "line {line}: {key} has the client port, but only for the server whose number is in myid, and {problem}: write the \
         number there, or set clientPort"
    )]
    MyId {
        /// Counted from 1.
        line: usize,
        /// The key.
        key: String,
        /// What is wrong with which file.
        problem: String,
    },
    /// The file is in UTF-16, which has no key in it that anybody knows.
    #[error("the file is in UTF-16: save it as plain text (ASCII)")]
    Utf16,
    /// Two values that contradict each other.
    #[error("{0}")]
    Invalid(String),
}

impl ConfigError {
    /// Whether it is about a `server.N` line, which may say where clients come in.
    pub(super) fn is_server_line_error(&self) -> bool {
        match self {
            Self::MyId { .. } => true,
            Self::InvalidValue { key, .. } => key.contains("server."),
            _ => false,
        }
    }
}

/// Why a configuration cannot be used: every reason, not only the first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors(Vec<ConfigError>);

impl ConfigErrors {
    /// Nothing if there is no error.
    pub(super) fn from_vec(errors: Vec<ConfigError>) -> Option<Self> {
        (!errors.is_empty()).then_some(Self(errors))
    }

    /// The errors; at least one.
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

/// Something a start is not refused for, to be logged.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigWarning {
    /// A known key of something this server does not have.
    NoEffect {
        /// Counted from 1.
        line: usize,
        /// The key.
        key: String,
        /// What it belongs to.
        feature: &'static str,
    },
    /// `requireClientAuthScheme`, which many guides recommend and no ZooKeeper server reads.
    RequireClientAuthScheme {
        /// Counted from 1.
        line: usize,
    },
    /// An unknown key without a value. It is not quoted, because it may be a password that has
    /// wrapped onto the next line.
    MissingValue {
        /// Counted from 1.
        line: usize,
    },
    /// A key nobody knows.
    UnknownKey {
        /// Counted from 1.
        line: usize,
        /// The key.
        key: String,
    },
    /// A key that is set again further down, where its value is taken from.
    DuplicateKey {
        /// The line without effect, counted from 1.
        line: usize,
        /// The key.
        key: String,
        /// The line that counts.
        overriding_line: usize,
    },
    /// A word of `4lw.commands.whitelist` that this server does not have.
    UnknownFourLetterWord {
        /// Counted from 1.
        line: usize,
        /// The word.
        word: String,
    },
    /// The file begins with a byte order mark, which Java takes for a part of the first key.
    ByteOrderMark {
        /// Counted from 1.
        line: usize,
        /// The key that has no effect for it.
        key: String,
    },
    /// `peerType` contradicts the member's own `server.N`, which counts.
    PeerTypeMismatch {
        /// Counted from 1.
        line: usize,
        /// The member's number.
        my_id: i64,
    },
    /// A value that is taken as it is written, and was likely meant otherwise.
    Suspicious {
        /// Counted from 1.
        line: usize,
        /// The key.
        key: String,
        /// The value as it is taken; `None` if it could be a secret.
        value: Option<String>,
        /// What is odd about it.
        reason: SuspiciousValue,
        /// The directory that it names, absolute, where it names one.
        directory: Option<PathBuf>,
    },
}

impl ConfigWarning {
    /// Where its cause stands, counted from 1.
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

/// What is odd about a value. Java takes all of it as it is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SuspiciousValue {
    /// Quotes around it.
    Quoted,
    /// `${NAME}`, `$NAME` or `~`.
    UnexpandedVariable,
    /// A `#` behind it.
    TrailingComment,
    /// Bytes beyond ASCII, which are read as ISO-8859-1.
    NonAscii,
    /// A directory that depends on where the server is started.
    RelativePath,
}

impl std::fmt::Display for SuspiciousValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Quoted => "the quotes are part of the value",
            Self::UnexpandedVariable => "variables and ~ are not replaced",
            Self::TrailingComment => {
                "what follows the # is part of the value, comments need lines of their own"
            }
            Self::NonAscii => {
                "characters beyond ASCII are read as ISO-8859-1, write them as \\uXXXX"
            }
            Self::RelativePath => "the path is relative to where the server is started",
        })
    }
}

impl std::fmt::Display for ConfigWarning {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NoEffect { line, key, feature } => {
                write!(
                    f,
                    "line {line}: {key} has no effect: this server has no {feature}"
                )
            }
            Self::RequireClientAuthScheme { line } => write!(
                f,
                "line {line}: requireClientAuthScheme protects nothing, here or in Apache \
                 ZooKeeper: anonymous clients are served. The real key is \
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
                    "line {line}: {key} has no effect: line {overriding_line} sets it again"
                )
            }
            Self::UnknownFourLetterWord { line, word } => write!(
                f,
                "line {line}: 4lw.commands.whitelist allows {word:?}, which is no four-letter word of this server"
            ),
            Self::ByteOrderMark { line, key } => write!(
                f,
                "line {line}: {key} has no effect: the file begins with a byte order mark, which is taken for a part of \
                 the key; save the file without it"
            ),
            Self::PeerTypeMismatch { line, my_id } => write!(
                f,
                "line {line}: peerType has no effect: server.{my_id} says something else, and all members go by that"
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
