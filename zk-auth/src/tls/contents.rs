//! The keys and certificates in a store, in a form that is common to all store formats.

use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The contents of a PEM, PKCS12 or JKS file.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct StoreContents {
    /// The private key.
    pub key: Option<PrivateKeyDer<'static>>,
    /// The key's certificate, followed by its issuers.
    pub chain: Vec<CertificateDer<'static>>,
    /// The certificates to trust if the file is used as a trust store.
    pub trusted: Vec<CertificateDer<'static>>,
    pub(super) key_count: usize,
}

pub(super) const WRONG_PASSWORD: &str =
    "the password is wrong, or the file is corrupt; check the store's password";

pub(super) const ENCRYPTED_KEY_LABEL: &str = "ENCRYPTED PRIVATE KEY";
