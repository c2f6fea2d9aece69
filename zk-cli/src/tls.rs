//! TLS, as a file says that ZooKeeper's own clients are given with `-client-configuration`.
//!
//! Whatever such a file asks for is done or refused: a line without an effect could leave a connection less safe than it says.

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

/// A file of certificates or keys, and of which kind it is if the name does not say that.
#[derive(Debug, Default)]
struct Store {
    location: Option<PathBuf>,
    kind: Option<String>,
}

/// What a file says.
#[derive(Debug, Default)]
struct Wanted {
    is_secure: Option<bool>,
    /// Whether there is a line about TLS.
    names_tls: bool,
    key: Store,
    trust: Store,
    any_host: bool,
    protocol: Option<Versions>,
    enabled: Option<Versions>,
}

type Versions = Vec<&'static SupportedProtocolVersion>;

/// What connections have to be like; nothing if they are without TLS.
pub(crate) fn read(file: &Path) -> Result<Option<Arc<ClientConfig>>, Failure> {
    let refused = |why: String| Failure::usage(format!("{}: {why}", file.display()));
    let bytes = std::fs::read(file)
        .map_err(|error| refused(format!("{error}; name a file that can be read")))?;
    // As Java writes such files, each byte is a character.
    let text = String::from_utf8(bytes)
        .unwrap_or_else(|error| error.as_bytes().iter().copied().map(char::from).collect());
    let mut wanted = Wanted::default();
    for property in parse(&text).map_err(|error| refused(error.to_string()))? {
        wanted.take(&property).map_err(|why| {
            // The value may be a password.
            refused(format!("line {}: {}: {why}", property.line, property.key))
        })?;
    }
    wanted.config().map_err(refused)
}

impl Wanted {
    fn take(&mut self, property: &Property) -> Result<(), String> {
        let value = property.value.trim();
        let truth = || match value.to_ascii_lowercase().as_str() {
            "true" => Ok(true),
            "false" => Ok(false),
            _ => Err("expected true or false".to_owned()),
        };
        let set = || Some(value).filter(|value| !value.is_empty());
        let key = property.key.as_str();
        self.names_tls |= key.starts_with("zookeeper.ssl.");
        match key {
            "zookeeper.client.secure" => self.is_secure = Some(truth()?),
            "zookeeper.ssl.keyStore.location" => self.key.location = set().map(PathBuf::from),
            "zookeeper.ssl.keyStore.type" => self.key.kind = set().map(str::to_uppercase),
            "zookeeper.ssl.trustStore.location" => self.trust.location = set().map(PathBuf::from),
            "zookeeper.ssl.trustStore.type" => self.trust.kind = set().map(str::to_uppercase),
            "zookeeper.ssl.hostnameVerification" => self.any_host = !truth()?,
            "zookeeper.ssl.protocol" => self.protocol = Some(versions(value)?),
            "zookeeper.ssl.enabledProtocols" => {
                let named = value.split(',').map(|name| versions(name.trim()));
                self.enabled = Some(named.collect::<Result<Vec<_>, _>>()?.concat());
            }
            // Which of its own sockets a Java client takes.
            "zookeeper.clientCnxnSocket" => {}
            "zookeeper.sasl.client" if !truth()? => {}
            "zookeeper.sasl.client" => return Err("zk has no SASL".to_owned()),
            // They mean nothing to a file that is not encrypted, and others are refused when they are read.
            "zookeeper.ssl.keyStore.password"
            | "zookeeper.ssl.keyStore.passwordPath"
            | "zookeeper.ssl.trustStore.password"
            | "zookeeper.ssl.trustStore.passwordPath" => {}
            _ => return Err("zk does not know this; take the line out".to_owned()),
        }
        Ok(())
    }

    fn config(self) -> Result<Option<Arc<ClientConfig>>, String> {
        match self.is_secure {
            Some(true) => {}
            None if self.names_tls => {
                let text = "TLS is described, and not asked for; add zookeeper.client.secure=true";
                return Err(text.to_owned());
            }
            _ => return Ok(None),
        }
        let Some(trusted) = self.trust.file()? else {
            return Err(
                "nobody is trusted; add zookeeper.ssl.trustStore.location=FILE, which can be the system's own \
                 (/etc/ssl/certs/ca-certificates.crt on Debian)"
                    .to_owned(),
            );
        };
        let provider = Arc::new(crypto_provider());
        let judge = Judge::new(&trusted, self.any_host, Arc::clone(&provider))?;
        let versions = self.enabled.or(self.protocol);
        let versions = versions.unwrap_or_else(|| ALL.to_vec());
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(judge));
        let config = match self.key.file()? {
            None => config.with_no_client_auth(),
            Some(own) => {
                let key = PrivateKeyDer::from_pem_file(&own).map_err(|_| {
                    format!(
                        "{} has no private key that zk can read; if it is encrypted, write it with `openssl pkey -in FILE -out PLAIN.pem`, and \
                         append the certificates to that",
                        own.display()
                    )
                })?;
                let chain = certificates(&own)?;
                let key = with_public_point(&key, &chain[0]).unwrap_or(key);
                let config = config.with_client_auth_cert(chain, key);
                config.map_err(|error| format!("{}: {error}", own.display()))?
            }
        };
        Ok(Some(Arc::new(config)))
    }
}

impl Store {
    /// The file, if there is one: in the PEM format.
    fn file(self) -> Result<Option<PathBuf>, String> {
        let Some(file) = self.location else {
            return Ok(None);
        };
        // As in Java, the name says the kind where nothing else does.
        let end = file.extension().unwrap_or_default().to_string_lossy();
        let kind = match (self.kind, &*end.to_ascii_lowercase()) {
            (Some(kind), _) => kind,
            (None, "jks") => "JKS".to_owned(),
            (None, "p12" | "pfx" | "pkcs12") => "PKCS12".to_owned(),
            (None, _) => "PEM".to_owned(),
        };
        let how = match kind.as_str() {
            "PEM" => return Ok(Some(file)),
            "PKCS12" => "",
            _ => {
                "`keytool -importkeystore -srckeystore STORE -destkeystore NEW.p12 -deststoretype PKCS12`, and then "
            }
        };
        Err(format!(
            "{} is a store of Java's ({kind}), and zk reads PEM files; write its certificates with `keytool -list -rfc -keystore STORE > \
             FILE.pem`, and a key with its certificates with {how}`openssl pkcs12 -nodes -in NEW.p12 -out FILE.pem`",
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
    reason = "`ring` lacks post-quantum key exchange; the feature `aws-lc-rs` adds it"
)]
fn crypto_provider() -> CryptoProvider {
    tokio_rustls::rustls::crypto::ring::default_provider()
}

/// All that there are here. Java's `TLS` is any of them.
const ALL: [&SupportedProtocolVersion; 2] = [&TLS13, &TLS12];

fn versions(name: &str) -> Result<Versions, String> {
    match name {
        "TLS" => Ok(ALL.to_vec()),
        "TLSv1.2" => Ok(vec![&TLS12]),
        "TLSv1.3" => Ok(vec![&TLS13]),
        _ => Err("zk has TLSv1.2 and TLSv1.3".to_owned()),
    }
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let unreadable = |why: &dyn std::fmt::Display| format!("{}: {why}", file.display());
    let found = CertificateDer::pem_file_iter(file).map_err(|error| unreadable(&error))?;
    let found: Result<Vec<_>, _> = found.collect();
    match found {
        Ok(found) if found.is_empty() => Err(unreadable(&"there is no certificate in it")),
        Ok(found) => Ok(found),
        Err(error) => Err(unreadable(&error)),
    }
}

/// Adds the certificate's public point to an EC key that has none. Returns `None` for other keys.
///
/// The point is optional (RFC 5915, section 3) and Java omits it, but `ring` requires it. `ring`
/// also checks that it matches the private key, so a wrong certificate is still rejected.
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

/// Returns whether a trusted certificate may sign others.
///
/// A version 1 certificate has no extensions to say so. As in OpenSSL, it counts as a CA if it is
/// self-issued.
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

/// Decides whom to trust, as Java does.
#[derive(Debug)]
struct Judge {
    /// Those of the trusted ones that may certify others. There need not be any.
    authorities: Option<Arc<WebPkiServerVerifier>>,
    /// A certificate that is among these needs no authority, whatever it was made for.
    trusted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
    /// Whether a certificate will do that names another host: `zookeeper.ssl.hostnameVerification=false`.
    any_host: bool,
}

impl Judge {
    fn new(file: &Path, any_host: bool, provider: Arc<CryptoProvider>) -> Result<Self, String> {
        let trusted = certificates(file)?;
        let mut roots = RootCertStore::empty();
        // With the key of any other a server could be certified as every other one: the library takes each root for an authority.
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
        let authorities = match roots.is_empty() {
            true => None,
            false => {
                let roots = Arc::new(roots);
                let built = WebPkiServerVerifier::builder_with_provider(roots, provider).build();
                Some(built.map_err(|error| error.to_string())?)
            }
        };
        Ok(Self {
            authorities,
            trusted,
            algorithms,
            any_host,
        })
    }
}

impl ServerCertVerifier for Judge {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verdict = if self.trusted.contains(certificate) {
            let certificate = ParsedCertificate::try_from(certificate)?;
            verify_server_name(&certificate, name).map(|()| ServerCertVerified::assertion())
        } else if let Some(authorities) = &self.authorities {
            // The name is looked at last.
            authorities.verify_server_cert(certificate, others, name, ocsp, now)
        } else {
            Err(CertificateError::UnknownIssuer.into())
        };
        match verdict {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.any_host => Ok(ServerCertVerified::assertion()),
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ca_certificates_may_sign_others() {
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
