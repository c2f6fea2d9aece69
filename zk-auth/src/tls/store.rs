//! Parsing of key stores and trust stores.

use pkcs8::der::asn1::OctetStringRef;
use pkcs8::der::{Decode as _, Encode as _};
use pkcs8::{PrivateKeyInfoRef, SubjectPublicKeyInfoRef};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use sec1::EcPrivateKey;

use super::certificate::parse_certificate;
use super::contents::{ENCRYPTED_KEY_LABEL, StoreContents};
use super::jks;
#[cfg(feature = "pkcs12")]
use super::pbe::{decrypt_pem_key, parse_pkcs12};

const DER_SEQUENCE: u8 = 0x30;
const JCEKS_MAGIC: [u8; 4] = [0xce; 4];

impl StoreContents {
    /// Parses a store. The format is detected from the contents, because `keytool` writes PKCS12
    /// even to a file named `.jks`.
    ///
    /// # Errors
    ///
    /// Returns the cause and remedy if the store is malformed or the password is wrong.
    pub fn parse(bytes: &[u8], password: &str) -> Result<Self, String> {
        let text = String::from_utf8_lossy(bytes);
        match bytes {
            _ if bytes.starts_with(&jks::MAGIC) => Ok(jks::parse(bytes, password)?),
            _ if bytes.starts_with(&JCEKS_MAGIC) => Err(
                "JCEKS stores are not supported; convert the file with `keytool -importkeystore \
                 -deststoretype PKCS12`"
                    .to_owned(),
            ),
            _ if text.contains("-----BEGIN ") => parse_pem(&normalize_pem(&text), password),
            [DER_SEQUENCE, ..] => parse_pkcs12(bytes, password),
            _ => Err("not a PEM, PKCS12 or JKS file; check the path".to_owned()),
        }
    }
}

/// Removes indentation, trailing spaces and blank lines. The parser would silently skip a section
/// whose `BEGIN` line has anything before it.
pub(super) fn normalize_pem(pem: &str) -> String {
    let lines = pem.split(['\r', '\n']);
    let lines = lines.map(|line| line.trim_matches(|char: char| !char.is_ascii_graphic()));
    let lines = lines.filter(|line| !line.is_empty());
    lines.flat_map(|line| [line, "\n"]).collect()
}

fn parse_pem(pem: &str, password: &str) -> Result<StoreContents, String> {
    // Omit the parser's error, which may quote part of a key.
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let certificates: Vec<_> = Result::map_err(certificates, |_| {
        if pem.contains("Proc-Type:") {
            "the key has a Proc-Type header; convert it with `openssl pkcs8 -topk8`"
        } else {
            "the PEM file is malformed or truncated; copy it again"
        }
    })?;
    let key = if pem.contains(ENCRYPTED_KEY_LABEL) {
        Some(decrypt_pem_key(pem, password)?)
    } else {
        PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()
    };
    Ok(StoreContents {
        key_count: key.is_some().into(),
        key,
        chain: certificates.clone(),
        trusted: certificates,
    })
}

#[cfg(not(feature = "pkcs12"))]
fn parse_pkcs12<T>(_: &[u8], _: &str) -> Result<T, String> {
    let message = "this program was built without support for PKCS12 stores and encrypted keys; \
        enable the `pkcs12` cargo feature, or convert the file to unencrypted PEM";
    Err(message.to_owned())
}

#[cfg(not(feature = "pkcs12"))]
fn decrypt_pem_key(pem: &str, password: &str) -> Result<PrivateKeyDer<'static>, String> {
    parse_pkcs12(pem.as_bytes(), password)
}

/// Pairs a key with its chain. Unlike rustls' own check, this accepts an X.509 v1 certificate.
pub(super) fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, String> {
    let leaf = chain
        .first()
        .ok_or("no certificate found; add the key's certificate")?;
    let public = parse_certificate(leaf)
        .and_then(|leaf| leaf.tbs_certificate().subject_public_key_info().to_der())
        .map_err(|error| format!("the certificate is malformed: {error}"))?;
    let key = with_public_point(&key, &public).unwrap_or(key);
    let key = provider.key_provider.load_private_key(key).map_err(|_| {
        "the private key does not match the certificate, or has an unsupported type; use RSA with \
         2048 to 4096 bits, P-256, P-384 or Ed25519"
    })?;
    if key.public_key().is_some_and(|own| *own != *public) {
        let message = "the private key does not match the first certificate; put the key's own \
            certificate first";
        return Err(message.to_owned());
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Adds the public point to an EC private key. Returns `None` if the key does not need one.
///
/// The point is optional (RFC 5915, section 3) and Java omits it, but `ring` requires it. `ring`
/// also checks that the point matches the private key, so a wrong certificate is still rejected.
fn with_public_point(key: &PrivateKeyDer<'_>, public: &[u8]) -> Option<PrivateKeyDer<'static>> {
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
    let public = SubjectPublicKeyInfoRef::from_der(public).ok()?;
    let completed = EcPrivateKey {
        public_key: public.subject_public_key.as_bytes(),
        ..private
    };
    let completed = completed.to_der().ok()?;
    let info = PrivateKeyInfoRef::new(public.algorithm, OctetStringRef::new(&completed).ok()?);
    Some(PrivateKeyDer::Pkcs8(info.to_der().ok()?.into()))
}
