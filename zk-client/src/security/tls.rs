//! TLS settings. They exist without the `rustls` feature, so that requesting TLS can be an error.

use std::path::PathBuf;

use super::Password;

/// The files and options for connecting over TLS.
///
/// Each file may be PEM, JKS or PKCS12; the format is detected from its contents. PKCS12 and
/// encrypted PEM keys need the `pkcs12` feature.
///
/// Set it as `ClientConfig::tls`, or pass the result of its `load`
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
    /// As in a Java trust store, the file may contain a server's own certificate. A certificate
    /// that is not a CA authenticates only itself, and so does every X.509 v1 certificate.
    pub ca_file: PathBuf,
    /// The password of a JKS or PKCS12 `ca_file`. It is never serialized.
    #[cfg_attr(feature = "serde", serde(skip_serializing))]
    pub ca_password: Option<Password>,
    /// A file whose first line overrides `ca_password`.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub ca_password_file: Option<PathBuf>,
    /// A PEM or DER file of certificate revocation lists (CRLs).
    ///
    /// If set, a server is rejected unless the file has a current CRL from each CA in its chain.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub crl_file: Option<PathBuf>,
    /// The client's certificate chain, which servers require unless they set `ssl.clientAuth=none`.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub cert_file: Option<PathBuf>,
    /// The client's private key. Defaults to [`cert_file`](Self::cert_file).
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub key_file: Option<PathBuf>,
    /// The password of the key store or encrypted key. It is never serialized.
    #[cfg_attr(feature = "serde", serde(skip_serializing))]
    pub key_password: Option<Password>,
    /// A file whose first line overrides `key_password`.
    #[cfg_attr(feature = "serde", serde(skip_serializing_if = "Option::is_none"))]
    pub key_password_file: Option<PathBuf>,
    /// Whether the server's certificate must list the host from the connect string in its
    /// `subjectAltName`, or in its CN if that lists no host. Defaults to true.
    ///
    /// If this is false, the owner of any certificate from a trusted CA can impersonate a server.
    #[cfg_attr(feature = "serde", serde(default = "enabled"))]
    pub verify_hostname: bool,
    /// The protocol versions to allow. Defaults to TLS 1.2 and 1.3.
    #[cfg_attr(feature = "serde", serde(default = "TlsVersion::all"))]
    pub versions: Vec<TlsVersion>,
    /// The IANA names of the cipher suites to allow, or empty for all that rustls supports.
    #[cfg_attr(
        feature = "serde",
        serde(default, skip_serializing_if = "Vec::is_empty")
    )]
    pub cipher_suites: Vec<String>,
    /// Whether each new connection uses the current contents of the files. Defaults to true.
    ///
    /// If the files have become invalid, the client logs a warning and keeps the old contents.
    /// While [`crl_file`](Self::crl_file) is invalid, however, it rejects every server.
    #[cfg_attr(feature = "serde", serde(default = "enabled"))]
    pub reload: bool,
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
            ca_password: None,
            ca_password_file: None,
            crl_file: None,
            cert_file: None,
            key_file: None,
            key_password: None,
            key_password_file: None,
            verify_hostname: true,
            versions: TlsVersion::all(),
            cipher_suites: Vec::new(),
            reload: true,
        }
    }

    /// Sets the client's certificate chain and private key, which may be in the same file.
    #[must_use]
    pub fn identity(mut self, cert_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>) -> Self {
        self.cert_file = Some(cert_file.into());
        self.key_file = Some(key_file.into());
        self
    }

    /// Sets a JKS or PKCS12 key store with the client's certificate chain and private key.
    #[must_use]
    pub fn key_store(mut self, file: impl Into<PathBuf>, password: impl Into<Password>) -> Self {
        self.cert_file = Some(file.into());
        self.key_file = None;
        self.key_password = Some(password.into());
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
    pub(crate) fn all() -> Vec<Self> {
        vec![Self::Tls13, Self::Tls12]
    }

    /// Parses Java's comma-separated names. Obsolete versions are skipped if another one is listed.
    #[cfg(feature = "config")]
    pub(crate) fn parse_list(names: &str) -> Result<Vec<Self>, &'static str> {
        let unsupported = "unsupported protocol; expected TLS, TLSv1.2 or TLSv1.3";
        let mut versions = Vec::new();
        for name in names.split(',') {
            match name.trim() {
                "TLS" => versions.extend(Self::all()),
                "TLSv1.2" => versions.push(Self::Tls12),
                "TLSv1.3" => versions.push(Self::Tls13),
                "TLSv1" | "TLSv1.1" => {}
                _ => return Err(unsupported),
            }
        }
        Some(versions)
            .filter(|versions| !versions.is_empty())
            .ok_or(unsupported)
    }
}
