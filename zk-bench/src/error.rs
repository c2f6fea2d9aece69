//! The error type of the whole program: the reason why a run ended without figures.

use std::fmt;
use std::io;

/// What went wrong. A measurement that meets one of these is worth nothing and prints no figure.
#[derive(Debug)]
pub(crate) enum BenchError {
    /// The operating system refused something; the text says what was tried.
    Io(String, io::Error),
    /// The server said something that ZooKeeper would not say, or in another order.
    Validation(String),
    /// A program or a file that the run needs is not there.
    Setup(String),
    /// Something did not happen in time.
    TimedOut(String),
}

impl fmt::Display for BenchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(what, error) => write!(f, "{what}: {error}"),
            Self::Validation(what) => write!(f, "the server deviates from the protocol: {what}"),
            Self::Setup(what) => write!(f, "{what}"),
            Self::TimedOut(what) => write!(f, "timed out: {what}"),
        }
    }
}

impl std::error::Error for BenchError {}

pub(crate) type BenchResult<T> = Result<T, BenchError>;

/// Names what was tried when an I/O call fails.
pub(crate) trait Context<T> {
    /// The failure carries `what`, in words that complete "could not".
    fn with_context(self, action: impl FnOnce() -> String) -> BenchResult<T>;
}

impl<T> Context<T> for io::Result<T> {
    fn with_context(self, action: impl FnOnce() -> String) -> BenchResult<T> {
        self.map_err(|error| BenchError::Io(format!("could not {}", action()), error))
    }
}

/// Fails the run with [`BenchError::Validation`] unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($text:tt)+) => {
        if !$condition {
            return Err($crate::error::BenchError::Validation(format!($($text)+)));
        }
    };
}
pub(crate) use ensure;
