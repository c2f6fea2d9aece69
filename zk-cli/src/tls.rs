//! TLS configuration from a Java client properties file, as used by
//! `zkCli.sh -client-configuration`.
//!
//! Unsupported properties are rejected, because ignoring one could make the connection less secure
//! than the file specifies.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use pkcs8::der::asn1::OctetStringRef;
use pkcs8::der::{Decode as _, Encode as _};
use pkcs8::{PrivateKeyInfoRef, SubjectPublicKeyInfoRef};
use sec1::EcPrivateKey;
use x509_cert::certificate::{CertificateInner, Raw, Version};
use x509_cert::ext::pkix::{BasicConstraints, KeyUsage};
use zk_client::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use zk_client::rustls::client::{WebPkiServerVerifier, verify_server_name};
use zk_client::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use zk_client::rustls::pki_types::pem::PemObject as _;
use zk_client::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use zk_client::rustls::server::ParsedCertificate;
use zk_client::rustls::version::{TLS12, TLS13};
use zk_client::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    SupportedProtocolVersion,
};
use zk_proto::properties::{Property, parse};

use crate::failure::Failure;

/// The location and optional type of a key store or trust store.
#[derive(Debug, Default)]
struct Store {
    location: Option<PathBuf>,
    kind: Option<String>,
}

/// The TLS settings parsed from a properties file.
#[derive(Debug, Default)]
struct TlsSettings {
    is_secure: Option<bool>,
    /// Whether the file sets any `zookeeper.ssl.*` property.
    has_ssl_properties: bool,
    key_store: Store,
    trust_store: Store,
    skip_hostname_verification: bool,
    protocol: Option<Versions>,
    enabled_protocols: Option<Versions>,
}

type Versions = Vec<&'static SupportedProtocolVersion>;

/// Loads the TLS configuration from `file`. Returns `None` if the file does not enable TLS.
pub(crate) fn load_config(file: &Path) -> Result<Option<Arc<ClientConfig>>, Failure> {
    let to_failure = |reason: String| Failure::usage(format!("{}: {reason}", file.display()));
    let bytes = std::fs::read(file)
        .map_err(|error| to_failure(format!("failed to read the client configuration: {error}")))?;
    // Fall back to ISO 8859-1, the encoding in which Java writes properties files.
    let text = String::from_utf8(bytes)
        .unwrap_or_else(|error| error.as_bytes().iter().copied().map(char::from).collect());
    let mut settings = TlsSettings::default();
    for property in parse(&text).map_err(|error| to_failure(error.to_string()))? {
        settings.apply_property(&property).map_err(|reason| {
            // Omit the value, which may be a password.
            to_failure(format!(
                "line {}: {}: {reason}",
                property.line, property.key
            ))
        })?;
    }
    settings.into_client_config().map_err(to_failure)
}

impl TlsSettings {
    fn apply_property(&mut self, property: &Property) -> Result<(), String> {
        let value = property.value.trim();
        let parse_bool = || match value.to_ascii_lowercase().as_str() {
            "true" => Ok(true),
            "false" => Ok(false),
            _ => Err("expected true or false".to_owned()),
        };
        let non_empty = || Some(value).filter(|value| !value.is_empty());
        let key = property.key.as_str();
        self.has_ssl_properties |= key.starts_with("zookeeper.ssl.");
        match key {
            "zookeeper.client.secure" => self.is_secure = Some(parse_bool()?),
            "zookeeper.ssl.keyStore.location" => {
                self.key_store.location = non_empty().map(PathBuf::from)
            }
            "zookeeper.ssl.keyStore.type" => {
                self.key_store.kind = non_empty().map(str::to_uppercase)
            }
            "zookeeper.ssl.trustStore.location" => {
                self.trust_store.location = non_empty().map(PathBuf::from)
            }
            "zookeeper.ssl.trustStore.type" => {
                self.trust_store.kind = non_empty().map(str::to_uppercase)
            }
            "zookeeper.ssl.hostnameVerification" => {
                self.skip_hostname_verification = !parse_bool()?
            }
            "zookeeper.ssl.protocol" => self.protocol = Some(parse_versions(value)?),
            "zookeeper.ssl.enabledProtocols" => {
                let parsed = value.split(',').map(|name| parse_versions(name.trim()));
                self.enabled_protocols = Some(parsed.collect::<Result<Vec<_>, _>>()?.concat());
            }
            // Selects the Java client's socket implementation, which is irrelevant here.
            "zookeeper.clientCnxnSocket" => {}
            "zookeeper.sasl.client" if !parse_bool()? => {}
            "zookeeper.sasl.client" => return Err("SASL is not supported".to_owned()),
            // Ignore passwords, because only unencrypted PEM files are supported. Other store types
            // are rejected at load time.
            "zookeeper.ssl.keyStore.password"
            | "zookeeper.ssl.keyStore.passwordPath"
            | "zookeeper.ssl.trustStore.password"
            | "zookeeper.ssl.trustStore.passwordPath" => {}
            _ => return Err("unsupported property; remove this line".to_owned()),
        }
        Ok(())
    }

    fn into_client_config(self) -> Result<Option<Arc<ClientConfig>>, String> {
        match self.is_secure {
            Some(true) => {}
            None if self.has_ssl_properties => {
                let message = "zookeeper.ssl.* properties are set, but TLS is not enabled; add \
                    zookeeper.client.secure=true";
                return Err(message.to_owned());
            }
            _ => return Ok(None),
        }
        let Some(trust_file) = self.trust_store.into_pem_file()? else {
            return Err(
                "no trust store configured; set zookeeper.ssl.trustStore.location to a PEM file, \
                 such as the system CA bundle (/etc/ssl/certs/ca-certificates.crt on Debian)"
                    .to_owned(),
            );
        };
        let provider = Arc::new(crypto_provider());
        let verifier = TrustStoreVerifier::new(
            &trust_file,
            self.skip_hostname_verification,
            Arc::clone(&provider),
        )?;
        let versions = self.enabled_protocols.or(self.protocol);
        let versions = versions.unwrap_or_else(|| ALL_VERSIONS.to_vec());
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let config = match self.key_store.into_pem_file()? {
            None => config.with_no_client_auth(),
            Some(key_file) => {
                let key = PrivateKeyDer::from_pem_file(&key_file).map_err(|_| {
                    format!(
                        "no usable private key in {}; if the key is encrypted, decrypt it with \
                         `openssl pkey -in FILE -out PLAIN.pem` and append the certificates to \
                         PLAIN.pem",
                        key_file.display()
                    )
                })?;
                let chain = load_certificates(&key_file)?;
                let key = with_public_point(&key, &chain[0]).unwrap_or(key);
                let config = config.with_client_auth_cert(chain, key);
                config.map_err(|error| format!("{}: {error}", key_file.display()))?
            }
        };
        Ok(Some(Arc::new(config)))
    }
}

impl Store {
    /// Returns the path of the store's PEM file, or `None` if no location is set.
    ///
    /// Fails if the store uses a format other than PEM.
    fn into_pem_file(self) -> Result<Option<PathBuf>, String> {
        let Some(file) = self.location else {
            return Ok(None);
        };
        // Like the Java client, infer the type from the file extension unless it is set explicitly.
        let extension = file.extension().unwrap_or_default().to_string_lossy();
        let kind = match (self.kind, &*extension.to_ascii_lowercase()) {
            (Some(kind), _) => kind,
            (None, "jks") => "JKS".to_owned(),
            (None, "p12" | "pfx" | "pkcs12") => "PKCS12".to_owned(),
            (None, _) => "PEM".to_owned(),
        };
        let conversion = match kind.as_str() {
            "PEM" => return Ok(Some(file)),
            "PKCS12" => "",
            _ => {
                "`keytool -importkeystore -srckeystore STORE -destkeystore NEW.p12 -deststoretype \
                 PKCS12` followed by "
            }
        };
        Err(format!(
            "{} is a Java keystore ({kind}), but zk only reads PEM files; to export certificates, \
             run `keytool -list -rfc -keystore STORE > FILE.pem`; to export a key and its \
             certificates, run {conversion}`openssl pkcs12 -nodes -in NEW.p12 -out FILE.pem`",
            file.display()
        ))
    }
}

#[cfg(feature = "aws-lc-rs")]
fn crypto_provider() -> CryptoProvider {
    tokio_rustls::rustls::crypto::aws_lc_rs::default_provider()
}

#[cfg(not(feature = "aws-lc-rs"))]
#[allow(
    deprecated,
    reason = "`ring` lacks post-quantum key exchange; enable the `aws-lc-rs` feature to get it"
)]
fn crypto_provider() -> CryptoProvider {
    tokio_rustls::rustls::crypto::ring::default_provider()
}

/// All supported TLS versions. Java's protocol name `TLS` allows any of them.
const ALL_VERSIONS: [&SupportedProtocolVersion; 2] = [&TLS13, &TLS12];

fn parse_versions(name: &str) -> Result<Versions, String> {
    match name {
        "TLS" => Ok(ALL_VERSIONS.to_vec()),
        "TLSv1.2" => Ok(vec![&TLS12]),
        "TLSv1.3" => Ok(vec![&TLS13]),
        _ => Err("unsupported protocol; expected TLS, TLSv1.2 or TLSv1.3".to_owned()),
    }
}

fn load_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let unreadable = |reason: &dyn std::fmt::Display| format!("{}: {reason}", file.display());
    let found = CertificateDer::pem_file_iter(file).map_err(|error| unreadable(&error))?;
    let found: Result<Vec<_>, _> = found.collect();
    match found {
        Ok(found) if found.is_empty() => Err(unreadable(&"no certificates found")),
        Ok(found) => Ok(found),
        Err(error) => Err(unreadable(&error)),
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
    /// Whether to accept a certificate issued for another host
    /// (`zookeeper.ssl.hostnameVerification=false`).
    skip_hostname_verification: bool,
}

impl TrustStoreVerifier {
    fn new(
        file: &Path,
        skip_hostname_verification: bool,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, String> {
        let trusted = load_certificates(file)?;
        let mut roots = RootCertStore::empty();
        // Add only CA certificates as roots, because webpki treats every root as a CA. Otherwise,
        // the owner of a trusted leaf certificate could impersonate any server.
        for (number, certificate) in (1..).zip(&trusted) {
            let invalid = |error: &dyn std::fmt::Display| {
                format!(
                    "{}: certificate {number} is invalid: {error}",
                    file.display()
                )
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
                Some(built.map_err(|error| error.to_string())?)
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
        let store = include_bytes!("../tests/data/trust-store.pem");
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
