//! The benchmark's error type.

use std::fmt;
use std::io;

/// An error that causes a benchmark run to fail. No results are printed for a failed run.
#[derive(Debug)]
pub(crate) enum BenchError {
    /// An I/O operation failed. The string names the operation.
    Io(String, io::Error),
    /// A correctness check failed. Typically, the server sent an incorrect reply or sent replies
    /// out of order.
    Validation(String),
    /// The run could not be set up, for example because a required program or file is missing.
    Setup(String),
    /// An operation timed out.
    TimedOut(String),
}

impl fmt::Display for BenchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(what, error) => write!(f, "{what}: {error}"),
            Self::Validation(what) => write!(f, "validation failed: {what}"),
            Self::Setup(what) => write!(f, "{what}"),
            Self::TimedOut(what) => write!(f, "timed out: {what}"),
        }
    }
}

impl std::error::Error for BenchError {}

pub(crate) type BenchResult<T> = Result<T, BenchError>;

/// Extension trait that annotates an I/O error with the operation that failed.
pub(crate) trait Context<T> {
    /// Prefixes the error message with "failed to {action}". `action` should return a verb phrase,
    /// such as "create a socket".
    fn with_context(self, action: impl FnOnce() -> String) -> BenchResult<T>;
}

impl<T> Context<T> for io::Result<T> {
    fn with_context(self, action: impl FnOnce() -> String) -> BenchResult<T> {
        self.map_err(|error| BenchError::Io(format!("failed to {}", action()), error))
    }
}

/// Returns early with [`BenchError::Validation`] if the condition is false.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err($crate::error::BenchError::Validation(format!($($message)+)));
        }
    };
}
pub(crate) use ensure;
