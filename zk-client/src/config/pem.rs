//! Builds a rustls configuration from the PEM files that a [`TlsConfig`] names.

use std::path::Path;
use std::sync::Arc;

use pkcs8::der::asn1::OctetStringRef;
use pkcs8::der::{Decode as _, Encode as _};
use pkcs8::{PrivateKeyInfoRef, SubjectPublicKeyInfoRef};
use sec1::EcPrivateKey;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use x509_cert::certificate::{CertificateInner, Raw, Version};
use x509_cert::ext::pkix::{BasicConstraints, KeyUsage};

use super::{ConfigError, TlsConfig, TlsVersion};

impl TlsConfig {
    /// Reads the PEM files and returns the configuration for
    /// [`ClientBuilder::tls`](crate::ClientBuilder::tls).
    ///
    /// The files are read once, with blocking I/O. To use a renewed certificate, create a new
    /// client.
    ///
    /// The configuration uses the process's [default crypto
    /// provider](CryptoProvider::install_default) if one is installed, and `ring` otherwise. This
    /// method never installs a provider, and works whichever of rustls' features are enabled.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read, if it lacks the expected certificate or key, or if the key
    /// does not match the certificate. With only the `rustls-no-provider` feature, also fails if no
    /// provider is installed.
    pub fn load(&self) -> Result<ClientConfig, ConfigError> {
        let provider = crypto_provider()?;
        let verifier =
            TrustStoreVerifier::new(&self.ca_file, !self.verify_hostname, Arc::clone(&provider))?;
        let versions = self.versions.iter().map(|version| match version {
            TlsVersion::Tls12 => &TLS12,
            TlsVersion::Tls13 => &TLS13,
        });
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions.collect::<Vec<_>>())
            .map_err(|error| {
                let versions = &self.versions;
                ConfigError::new(format!("cannot use the TLS versions {versions:?}: {error}"))
            })?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let (cert_file, key_file) = match (&self.cert_file, &self.key_file) {
            (None, None) => return Ok(config.with_no_client_auth()),
            (None, Some(key_file)) => {
                let reason = "the client key has no certificate; set cert_file or ZK_TLS_CERT_FILE";
                return Err(ConfigError::in_file(key_file, reason));
            }
            (Some(cert_file), key_file) => (cert_file, key_file.as_ref().unwrap_or(cert_file)),
        };
        let key = load_key(key_file)?;
        let chain = load_certificates(cert_file, "the client certificate")?;
        let key = with_public_point(&key, &chain[0]).unwrap_or(key);
        let config = config.with_client_auth_cert(chain, key);
        config.map_err(|error| ConfigError::in_file(key_file, error))
    }
}

/// Chooses the crypto provider explicitly. rustls' own selection panics unless exactly one provider
/// is compiled in, which depends on the features that other crates enable.
fn crypto_provider() -> Result<Arc<CryptoProvider>, ConfigError> {
    let provider = CryptoProvider::get_default().cloned();
    #[cfg(feature = "rustls")]
    #[allow(
        deprecated,
        reason = "`ring` lacks post-quantum key exchange, but AWS-LC takes minutes to compile"
    )]
    let provider =
        provider.or_else(|| Some(tokio_rustls::rustls::crypto::ring::default_provider().into()));
    provider.ok_or_else(|| {
        ConfigError::new(
            "no TLS crypto provider is installed; call CryptoProvider::install_default() first, or \
             enable the `rustls` feature of zk-client",
        )
    })
}

fn load_key(file: &Path) -> Result<PrivateKeyDer<'static>, ConfigError> {
    let pem =
        std::fs::read(file).map_err(|error| ConfigError::io(file, "the client key", error))?;
    // Omit the parser's error, which may quote part of the key.
    PrivateKeyDer::from_pem_slice(&pem).map_err(|_| {
        ConfigError::new(format!(
            "no usable private key in {}; if the key is encrypted, decrypt it with `openssl pkey \
             -in FILE -out PLAIN.pem` and append the certificates to PLAIN.pem",
            file.display()
        ))
    })
}

/// Returns the certificates in `file`, of which there is at least one.
fn load_certificates(
    file: &Path,
    purpose: &str,
) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    let pem = std::fs::read(file).map_err(|error| ConfigError::io(file, purpose, error))?;
    match CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => Err(ConfigError::in_file(file, "no certificates found")),
        Ok(found) => Ok(found),
        Err(error) => Err(ConfigError::in_file(file, error)),
    }
}

/// Adds the public point from `certificate` to an EC private key and returns the new key.
///
/// Returns `None` if `key` is not an EC key or already includes the point.
///
/// The point is optional (RFC 5915, section 3) and Java omits it, but `ring` requires it. `ring`
/// also checks that the point matches the private key, so a wrong certificate is still rejected.
fn with_public_point(
    key: &PrivateKeyDer<'_>,
    certificate: &CertificateDer<'_>,
) -> Option<PrivateKeyDer<'static>> {
    let private = match key {
        PrivateKeyDer::Pkcs8(key) => {
            let info = PrivateKeyInfoRef::from_der(key.secret_pkcs8_der()).ok()?;
            info.private_key.as_bytes()
        }
        PrivateKeyDer::Sec1(key) => key.secret_sec1_der(),
        _ => return None,
    };
    let private = EcPrivateKey::from_der(private).ok()?;
    if private.public_key.is_some() {
        return None;
    }
    let public = ParsedCertificate::try_from(certificate).ok()?;
    let public = public.subject_public_key_info();
    let public = SubjectPublicKeyInfoRef::from_der(&public).ok()?;
    let completed = EcPrivateKey {
        public_key: public.subject_public_key.as_bytes(),
        ..private
    };
    let completed = completed.to_der().ok()?;
    let info = PrivateKeyInfoRef::new(public.algorithm, OctetStringRef::new(&completed).ok()?);
    Some(PrivateKeyDer::Pkcs8(info.to_der().ok()?.into()))
}

/// Returns whether a trusted certificate may sign other certificates.
///
/// Version 1 certificates lack the extensions that mark a CA. As in OpenSSL, they count as CAs if
/// they are self-issued.
fn is_ca(certificate: &[u8]) -> x509_cert::der::Result<bool> {
    let certificate = CertificateInner::<Raw>::from_der(certificate)?;
    let fields = certificate.tbs_certificate();
    if fields.version() == Version::V1 {
        return Ok(fields.issuer() == fields.subject());
    }
    let constraints = fields.get_extension::<BasicConstraints>()?;
    let usage = fields.get_extension::<KeyUsage>()?;
    Ok(constraints.is_some_and(|(_, constraints)| constraints.ca)
        && usage.is_none_or(|(_, usage)| usage.key_cert_sign()))
}

/// A server certificate verifier that follows Java's trust store semantics.
#[derive(Debug)]
struct TrustStoreVerifier {
    /// Verifies chains against the CA certificates in the trust store. `None` if it contains no
    /// CAs.
    ca_verifier: Option<Arc<WebPkiServerVerifier>>,
    /// Certificates that are trusted directly, regardless of their issuer or key usage.
    trusted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
    /// Whether to accept a certificate issued for another host.
    skip_hostname_verification: bool,
}

impl TrustStoreVerifier {
    fn new(
        file: &Path,
        skip_hostname_verification: bool,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, ConfigError> {
        let trusted = load_certificates(file, "the trusted certificates")?;
        let mut roots = RootCertStore::empty();
        // Add only CA certificates as roots, because webpki treats every root as a CA. Otherwise,
        // the owner of a trusted leaf certificate could impersonate any server.
        for (number, certificate) in (1..).zip(&trusted) {
            let invalid = |error: &dyn std::fmt::Display| {
                ConfigError::in_file(file, format!("certificate {number} is invalid: {error}"))
            };
            if is_ca(certificate).map_err(|error| invalid(&error))? {
                let added = roots.add(certificate.clone());
                added.map_err(|error| invalid(&error))?;
            }
        }
        let algorithms = provider.signature_verification_algorithms;
        let ca_verifier = match roots.is_empty() {
            true => None,
            false => {
                let roots = Arc::new(roots);
                let built = WebPkiServerVerifier::builder_with_provider(roots, provider).build();
                Some(built.map_err(|error| ConfigError::in_file(file, error))?)
            }
        };
        Ok(Self {
            ca_verifier,
            trusted,
            algorithms,
            skip_hostname_verification,
        })
    }
}

impl ServerCertVerifier for TrustStoreVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let result = if self.trusted.contains(certificate) {
            let certificate = ParsedCertificate::try_from(certificate)?;
            verify_server_name(&certificate, name).map(|()| ServerCertVerified::assertion())
        } else if let Some(ca_verifier) = &self.ca_verifier {
            // The hostname is checked last, so a name mismatch implies that the chain is valid.
            ca_verifier.verify_server_cert(certificate, intermediates, name, ocsp, now)
        } else {
            Err(CertificateError::UnknownIssuer.into())
        };
        match result {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.skip_hostname_verification => Ok(ServerCertVerified::assertion()),
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_ca_accepts_only_certificates_allowed_to_sign() {
        let store = include_bytes!("../../tests/data/trust-store.pem");
        let mut count = 0;
        for certificate in CertificateDer::pem_slice_iter(store) {
            let certificate = certificate.unwrap();
            let parsed = CertificateInner::<Raw>::from_der(&certificate).unwrap();
            let name = parsed.tbs_certificate().subject().to_string();
            assert_eq!(is_ca(&certificate), Ok(name.starts_with("CN=ca")), "{name}");
            assert!(is_ca(&certificate[..certificate.len() - 1]).is_err());
            count += 1;
        }
        assert_eq!(count, 7);
    }
}
