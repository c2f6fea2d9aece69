//! TLS and SASL settings.

#[cfg(feature = "rustls-no-provider")]
mod load_tls;
mod sasl;
mod tls;

use std::error::Error as StdError;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

pub use sasl::SaslConfig;
pub use tls::{TlsConfig, TlsVersion};

/// A password. `Debug` hides it, and the type cannot be serialized.
///
/// ```
/// let password = zk_client::Password::from("hunter2");
/// assert_eq!(format!("{password:?}"), "<hidden>");
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Password(String);

impl Password {
    /// Returns the password. Do not log it.
    #[must_use]
    pub fn expose_secret(&self) -> &str {
        &self.0
    }
}

impl From<String> for Password {
    fn from(password: String) -> Self {
        Self(password)
    }
}

impl From<&str> for Password {
    fn from(password: &str) -> Self {
        Self(password.to_owned())
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}

/// An invalid setting, or a file that could not be read.
///
/// The message never contains credentials. If reading a file failed, the source is the
/// [`io::Error`].
#[derive(Clone)]
pub struct ConfigError {
    message: String,
    pub(crate) io_cause: Option<Arc<io::Error>>,
}

impl ConfigError {
    /// Returns the I/O error that prevented reading a file, if any.
    pub fn io_error(&self) -> Option<&io::Error> {
        self.io_cause.as_deref()
    }

    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            io_cause: None,
        }
    }

    #[cfg_attr(
        not(feature = "config"),
        allow(dead_code, reason = "only some features read files")
    )]
    pub(crate) fn in_file(file: &Path, reason: impl fmt::Display) -> Self {
        Self::new(format!("{}: {reason}", file.display()))
    }

    #[cfg_attr(
        not(feature = "config"),
        allow(dead_code, reason = "only some features read files")
    )]
    pub(crate) fn io(file: &Path, contents: &str, cause: io::Error) -> Self {
        let mut error = Self::in_file(file, format!("failed to read {contents}: {cause}"));
        error.io_cause = Some(Arc::new(cause));
        error
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Prints the same message as `Display`, so that it is readable when `main` returns the error.
impl fmt::Debug for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl StdError for ConfigError {}
