//! TLS on rustls, configured like Apache ZooKeeper's `ssl.*` properties.
//!
//! [`TlsSettings`] names the stores. With the `tls` feature, `TlsContext` loads them and creates
//! rustls configurations for either side of a connection.

#[cfg(feature = "tls")]
mod certificate;
#[cfg(feature = "tls")]
mod contents;
#[cfg(feature = "tls")]
mod context;
#[cfg(feature = "tls")]
mod crl;
#[cfg(feature = "tls")]
mod explain;
#[cfg(feature = "tls")]
mod jks;
#[cfg(feature = "pkcs12")]
mod pbe;
#[cfg(feature = "tls")]
mod store;
#[cfg(feature = "tls")]
mod subject;
#[cfg(feature = "tls")]
mod verify;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

#[cfg(feature = "tls")]
pub use {
    contents::StoreContents,
    context::TlsContext,
    explain::{Side, explain},
    rustls,
    subject::subject,
};

use crate::Secret;

/// The stores and options for one kind of connection.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsSettings {
    /// The certificate chain and private key that identify this side (`keyStore.*`).
    pub key_store: Store,
    /// A file with the private key, if the key store has only the chain.
    pub key_file: Option<PathBuf>,
    /// The trusted certificates (`trustStore.*`).
    pub trust_store: Store,
    /// A PEM or DER file with a current CRL from each CA in a peer's chain (`crl.location`).
    pub crl_file: Option<PathBuf>,
    /// The allowed protocol versions (`enabledProtocols`). Defaults to both.
    pub versions: Vec<Version>,
    /// The IANA names of the allowed cipher suites (`ciphersuites`), or empty for all.
    pub cipher_suites: Vec<String>,
    /// Whether the connecting side checks the peer's host name (`hostnameVerification`).
    pub verify_hostname: bool,
    /// Whether the accepting side requests a certificate (`clientAuth`).
    pub client_auth: ClientAuth,
    /// Whether each handshake checks the stores and the CRL file for changes.
    pub reload: bool,
}

impl Default for TlsSettings {
    fn default() -> Self {
        Self {
            key_store: Store::default(),
            key_file: None,
            trust_store: Store::default(),
            crl_file: None,
            versions: vec![Version::Tls13, Version::Tls12],
            cipher_suites: Vec::new(),
            verify_hostname: true,
            client_auth: ClientAuth::Need,
            reload: false,
        }
    }
}

/// A PEM, PKCS12 or JKS file. The format is detected from the contents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Store {
    /// The file (`location`), or `None` if there is no such store.
    pub location: Option<PathBuf>,
    /// The password of the store and its key (`password`).
    pub password: Option<Secret>,
    /// A file whose first line is the password (`passwordPath`). Overrides `password`.
    pub password_file: Option<PathBuf>,
}

impl Store {
    /// Returns a store without a password.
    #[must_use]
    pub fn at(location: impl Into<PathBuf>) -> Self {
        Self {
            location: Some(location.into()),
            ..Self::default()
        }
    }
}

/// A version of the TLS protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// TLS 1.2.
    Tls12,
    /// TLS 1.3.
    Tls13,
}

/// Whether the accepting side requests a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// The peer must present a trusted certificate.
    Need,
    /// The peer may be anonymous, but a certificate that it presents must be trusted.
    Want,
    /// No certificate is requested.
    None,
}

/// The part of the [`TlsSettings`] that caused a [`TlsError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setting {
    /// The key store, its password or the key file.
    KeyStore,
    /// The trust store or its password.
    TrustStore,
    /// The CRL file.
    Crl,
    /// The protocol versions, cipher suites or crypto provider.
    Algorithms,
}

/// Unusable settings. The message states the cause and the remedy, and contains no secret.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct TlsError {
    /// The setting to correct.
    pub setting: Setting,
    /// The error that prevented reading a file, if any.
    pub io_cause: Option<Arc<io::Error>>,
    message: String,
}

#[cfg(feature = "tls")]
impl TlsError {
    fn new(setting: Setting, message: impl Into<String>) -> Self {
        Self {
            setting,
            io_cause: None,
            message: message.into(),
        }
    }
}
