//! TLS settings. They exist without the `rustls` feature, so that requesting TLS can be an error.

use std::path::PathBuf;

/// The PEM files and options for connecting over TLS.
///
/// Set it as [`ClientConfig::tls`](super::ClientConfig::tls), or pass the result of its `load`
/// method to `ClientBuilder::tls`. Connecting requires the `rustls` feature.
///
/// ```
/// use zk_client::{ClientConfig, TlsConfig};
///
/// let mut config = ClientConfig::new("zk1.example.com:2281");
/// config.tls = Some(TlsConfig::new("ca.pem").identity("client.pem", "client.key"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(deny_unknown_fields)
)]
#[non_exhaustive]
#[doc(alias("trustStore", "keyStore", "ssl"))]
pub struct TlsConfig {
    /// The trusted certificates. The system's certificates are not trusted unless this is their
    /// bundle.
    ///
    /// As in a Java trust store, the file may contain a server's own certificate, which is then
    /// trusted even after it expires. A certificate that is not a CA authenticates only itself.
    pub ca_file: PathBuf,
    /// The client's certificate chain, which servers require unless they set `ssl.clientAuth=none`.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub cert_file: Option<PathBuf>,
    /// The client's unencrypted private key. Defaults to [`cert_file`](Self::cert_file).
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub key_file: Option<PathBuf>,
    /// Whether the server's certificate must list the host from the connect string in its
    /// `subjectAltName`. Defaults to true.
    ///
    /// If this is false, the owner of any certificate from a trusted CA can impersonate a server.
    #[cfg_attr(feature = "serde", serde(default = "enabled"))]
    pub verify_hostname: bool,
    /// The protocol versions to allow. Defaults to TLS 1.2 and 1.3.
    #[cfg_attr(feature = "serde", serde(default = "TlsVersion::all"))]
    pub versions: Vec<TlsVersion>,
}

#[cfg(feature = "serde")]
fn enabled() -> bool {
    true
}

impl TlsConfig {
    /// Creates settings that trust the certificates in `ca_file` and present no client certificate.
    #[must_use]
    pub fn new(ca_file: impl Into<PathBuf>) -> Self {
        Self {
            ca_file: ca_file.into(),
            cert_file: None,
            key_file: None,
            verify_hostname: true,
            versions: TlsVersion::all(),
        }
    }

    /// Sets the client's certificate chain and private key, which may be in the same file.
    #[must_use]
    pub fn identity(mut self, cert_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>) -> Self {
        (self.cert_file, self.key_file) = (Some(cert_file.into()), Some(key_file.into()));
        self
    }
}

/// A version of the TLS protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum TlsVersion {
    /// TLS 1.2, serialized as `TLSv1.2`.
    #[cfg_attr(feature = "serde", serde(rename = "TLSv1.2"))]
    Tls12,
    /// TLS 1.3, serialized as `TLSv1.3`.
    #[cfg_attr(feature = "serde", serde(rename = "TLSv1.3"))]
    Tls13,
}

impl TlsVersion {
    pub(super) fn all() -> Vec<Self> {
        vec![Self::Tls13, Self::Tls12]
    }
}
