//! The error that a failed startup returns.

use std::net::SocketAddr;
use std::sync::Arc;
use std::{fmt, io};

use crate::sys::explain_fd_limit;

/// An error that prevented the server from starting.
///
/// The message includes the underlying cause.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The server could not bind its client address.
    ///
    /// The address is already in use, does not belong to this machine, or requires elevated
    /// privileges.
    #[error("cannot listen on {address}: {reason}")]
    Listen {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The underlying I/O error.
        reason: Arc<io::Error>,
    },
    /// The data directory is locked by another server, is corrupt, or cannot be read or written.
    #[error("cannot use the data directory: {0}")]
    Storage(crate::storage::format::StorageError),
    /// A key store, trust store or keytab is unusable, or a configured security feature is compiled
    /// out. The message names the setting.
    #[error("{0}")]
    Security(String),
    /// Tokio's time is paused, and a setting needs a socket or another process.
    #[error(
        "cannot start the server: {setting} needs real time, but tokio's time is paused; remove \
         the setting, or run this test without `start_paused`"
    )]
    NeedsRealTime {
        /// The setting, such as "TLS".
        setting: &'static str,
    },
    /// Another startup step failed, such as spawning a thread or getting random numbers.
    #[error("cannot {action}: {reason}")]
    System {
        /// The step that failed, such as "spawn the server thread".
        action: &'static str,
        /// The underlying error.
        reason: Arc<io::Error>,
    },
}

/// Delegates to `Display` so that the message stays readable when the error is unwrapped or
/// returned from `main`.
impl fmt::Debug for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl StartError {
    /// Returns a closure for `map_err` that wraps an error in [`StartError::System`].
    ///
    /// `action` must complete the sentence "cannot ...".
    pub(crate) fn system<E: Into<io::Error>>(action: &'static str) -> impl FnOnce(E) -> Self {
        move |reason| Self::System {
            action,
            reason: Arc::new(explain_fd_limit(reason.into())),
        }
    }

    /// Returns a closure for `map_err` that wraps an error in [`StartError::Listen`].
    pub(crate) fn listen(address: SocketAddr) -> impl FnOnce(io::Error) -> Self {
        move |reason| Self::Listen {
            address,
            reason: Arc::new(explain_fd_limit(reason)),
        }
    }
}
