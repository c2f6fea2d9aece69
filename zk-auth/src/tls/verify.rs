//! Certificate verification.
//!
//! webpki verifies chains and names. Three kinds of certificate that are common in ZooKeeper
//! installations, and that webpki rejects, are handled here:
//!
//! * A certificate that is itself in the trust store. It authenticates only its own key.
//! * An X.509 v1 leaf, if a trusted CA has signed it directly.
//! * A host name in the CN, if the certificate has no DNS name or address in its
//!   `subjectAltName`.
//!
//! Name constraints cannot be applied to the last two, so they are rejected under a CA that has
//! any. Likewise, a v1 leaf is rejected if revocation is checked.
//!
//! This module also enforces what webpki ignores: `keyUsage`, and the validity period and
//! extensions of a trusted CA.

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
    TrustAnchor, UnixTime,
};
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError};
use webpki::{
    EndEntityCert, ExpirationPolicy, RawPublicKeyEntity, RevocationOptionsBuilder, VerifiedPath,
};
use x509_cert::certificate::Version;
use x509_cert::der::oid::{AssociatedOid as _, ObjectIdentifier};
use x509_cert::der::{self, AnyRef, Decode as _, Encode as _, Reader as _, SliceReader};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{
    BasicConstraints, CertificatePolicies, CrlDistributionPoints, ExtendedKeyUsage, KeyUsage,
    NameConstraints, SubjectAltName,
};

use super::certificate::{Certificate, bad_encoding, parse_certificate};
use super::crl::{Crl, check_unlisted};
use super::subject::{COMMON_NAME, decode_string, format_name};

/// The extensions that may be critical in a trusted certificate.
const KNOWN_EXTENSIONS: [ObjectIdentifier; 7] = [
    BasicConstraints::OID,
    CertificatePolicies::OID,
    CrlDistributionPoints::OID,
    ExtendedKeyUsage::OID,
    KeyUsage::OID,
    NameConstraints::OID,
    SubjectAltName::OID,
];

/// A parsed trust store.
#[derive(Debug)]
pub(super) struct Trust {
    trusted: Vec<CertificateDer<'static>>,
    /// The trusted certificates that may sign others. webpki treats every anchor as a CA, so with
    /// any other anchor, its owner could impersonate every peer.
    cas: Vec<Certificate>,
    /// The same certificates, in the same order.
    anchors: Vec<TrustAnchor<'static>>,
    /// The other trusted certificates, which authenticate only their own keys.
    pinned: Vec<Certificate>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    pub(super) fn new(
        trusted: Vec<CertificateDer<'static>>,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Result<Self, String> {
        let (mut cas, mut anchors, mut pinned) = (Vec::new(), Vec::new(), Vec::new());
        for (number, der) in (1..).zip(&trusted) {
            let invalid = |error: &dyn std::fmt::Display| {
                format!("certificate {number} is invalid: {error}; remove it")
            };
            let certificate = parse_certificate(der).map_err(|error| invalid(&error))?;
            if is_anchor(&certificate).map_err(|error| invalid(&error))? {
                let anchor = webpki::anchor_from_trusted_cert(der);
                anchors.push(anchor.map_err(|error| invalid(&error))?.to_owned());
                cas.push(certificate);
            } else {
                pinned.push(certificate);
            }
        }
        Ok(Self {
            trusted,
            cas,
            anchors,
            pinned,
            algorithms,
        })
    }

    /// Verifies a peer's chain, and that it is valid for `name` if one is given.
    ///
    /// Unless `crls` is empty, it must have a current CRL from each issuer in the chain.
    pub(super) fn verify(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: webpki::KeyUsage,
        name: Option<&ServerName<'_>>,
        crls: &[Crl],
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let leaf = parse_certificate(der).map_err(bad_encoding)?;
        check_validity(&leaf, now)?;
        let is_constrained = if self.trusted.contains(der) {
            // Nothing can stop the owner of a CA from signing, so do not let it pass for a pinned
            // client, whose subject is its identity.
            if usage == webpki::KeyUsage::client_auth() && self.cas.contains(&leaf) {
                return Err(other(
                    "it is a CA in the trust store, so its owner could issue any identity; replace \
                     it with a certificate that has basicConstraints=CA:FALSE",
                ));
            }
            check_unlisted(&leaf, crls)?;
            check_critical_extensions(&leaf).map(|()| false)?
        } else {
            let verified = match leaf.tbs_certificate().version() {
                Version::V1 if crls.is_empty() => {
                    self.verify_v1(der, &leaf, usage, now).map(|()| false)
                }
                Version::V1 => Err(other(
                    "it is an X.509 v1 certificate, which cannot be checked against a CRL; reissue \
                     it as v3",
                )),
                _ => check_key_usage(&leaf)
                    .and_then(|()| self.verify_path(der, intermediates, usage, crls, now)),
            };
            verified.map_err(|error| self.blame_pinned_issuer(&leaf).unwrap_or(error))?
        };
        if is_constrained {
            check_constrained_names(&leaf)?;
        }
        let Some(name) = name else {
            return Ok(());
        };
        if !lists_hosts(&leaf).map_err(bad_encoding)? && !is_constrained {
            return check_common_name(&leaf, name);
        }
        let leaf = EndEntityCert::try_from(der).map_err(convert)?;
        leaf.verify_is_valid_for_subject_name(name).map_err(convert)
    }

    /// Explains a rejection if the issuer of `leaf` is trusted, but not as a CA.
    fn blame_pinned_issuer(&self, leaf: &Certificate) -> Option<CertificateError> {
        let issuer = leaf.tbs_certificate().issuer();
        let is_issuer = |other: &Certificate| other.tbs_certificate().subject() == issuer;
        let is_pinned = self.pinned.iter().any(is_issuer) && !self.cas.iter().any(is_issuer);
        (is_pinned && !is_issuer(leaf)).then(|| {
            other(
                "its issuer is in the trust store, but is not a CA (UnknownIssuer); if it should \
                 be, reissue it as X.509 v3 with basicConstraints=CA:TRUE and keyUsage=keyCertSign",
            )
        })
    }

    /// Verifies a chain with webpki. Returns whether a CA in it has name constraints.
    fn verify_path(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: webpki::KeyUsage,
        crls: &[Crl],
        now: UnixTime,
    ) -> Result<bool, CertificateError> {
        let leaf = EndEntityCert::try_from(der).map_err(convert)?;
        // After a rejection webpki tries other paths, but it cannot return the reason.
        let rejection = Cell::new(None);
        let check = |path: &VerifiedPath<'_>| {
            self.check_issuers(path, usage, crls, now)
                .map_err(|reason| {
                    rejection.set(Some(reason));
                    webpki::Error::UnknownIssuer
                })
        };
        let (all, anchors) = (self.algorithms.all, &self.anchors);
        let crls: Vec<_> = crls.iter().collect();
        // By default, webpki checks the whole chain and rejects an issuer without a CRL.
        let crls = RevocationOptionsBuilder::new(&crls).ok();
        let crls = crls.map(|crls| {
            crls.with_expiration_policy(ExpirationPolicy::Enforce)
                .build()
        });
        let path =
            leaf.verify_for_usage(all, anchors, intermediates, now, usage, crls, Some(&check));
        let path = path.map_err(|error| rejection.take().unwrap_or_else(|| convert(error)))?;
        Ok(path.anchor().name_constraints.is_some()
            || (path.intermediate_certificates()).any(|ca| may_have_name_constraints(&ca.der())))
    }

    /// Checks the restrictions on the CAs of a path that webpki ignores.
    fn check_issuers(
        &self,
        path: &VerifiedPath<'_>,
        usage: webpki::KeyUsage,
        crls: &[Crl],
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let mut depth = 0;
        for intermediate in path.intermediate_certificates() {
            let ca = parse_certificate(&intermediate.der()).map_err(bad_encoding)?;
            if !is_ca(&ca).map_err(bad_encoding)? {
                return Err(other(
                    "its issuer's keyUsage lacks keyCertSign; reissue that CA",
                ));
            }
            depth += usize::from(ca.tbs_certificate().issuer() != ca.tbs_certificate().subject());
        }
        // A renewed CA has an equal anchor, so compare addresses.
        let mut cas = self.cas.iter().zip(&self.anchors);
        let ca = cas.find(|(_, anchor)| std::ptr::eq(*anchor, path.anchor()));
        let (ca, _) = ca.ok_or(CertificateError::UnknownIssuer)?;
        check_unlisted(ca, crls)?;
        check_trusted_ca(ca, depth, usage, now)
    }

    fn verify_v1(
        &self,
        der: &[u8],
        leaf: &Certificate,
        usage: webpki::KeyUsage,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let fields = leaf.tbs_certificate();
        if fields.extensions().is_some() || fields.signature() != leaf.signature_algorithm() {
            return Err(CertificateError::BadEncoding);
        }
        let (signed, algorithm_id) = signed_part(der).map_err(bad_encoding)?;
        let signature = leaf.signature().as_bytes();
        let signature = signature.ok_or(CertificateError::BadEncoding)?;
        let algorithms = self.algorithms.all.iter().copied();
        let algorithms = algorithms.filter(|known| *known.signature_alg_id() == *algorithm_id);
        if algorithms.clone().next().is_none() {
            return Err(unsupported_algorithm());
        }
        let mut error = other(
            "it is an X.509 v1 certificate that no trusted CA has signed directly; add its issuer \
             to the trust store, or reissue it as v3",
        );
        for (ca, anchor) in self.cas.iter().zip(&self.anchors) {
            if ca.tbs_certificate().subject() != fields.issuer()
                || anchor.name_constraints.is_some()
            {
                continue;
            }
            if !is_signed_by(ca, algorithms.clone(), signed, signature) {
                error = CertificateError::BadSignature;
            } else if let Err(reason) = check_trusted_ca(ca, 0, usage, now) {
                error = reason;
            } else {
                return Ok(());
            }
        }
        Err(error)
    }
}

/// Verifies that the peer has the private key of `der` in a TLS 1.2 handshake.
pub(super) fn verify_tls12(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    supported: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = parse_certificate(der).map_err(bad_encoding)?;
    if certificate.tbs_certificate().version() != Version::V1 {
        return verify_tls12_signature(message, der, signed, supported);
    }
    let schemes = supported.mapping.iter();
    let schemes = schemes.filter(|(scheme, _)| *scheme == signed.scheme);
    let algorithms = schemes.flat_map(|(_, algorithms)| algorithms.iter().copied());
    if is_signed_by(&certificate, algorithms, message, signed.signature()) {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

/// Verifies that the peer has the private key of `der` in a TLS 1.3 handshake.
pub(super) fn verify_tls13(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    supported: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let key = parse_certificate(der).and_then(|certificate| public_key(&certificate));
    verify_tls13_signature_with_raw_key(message, &key.map_err(bad_encoding)?, signed, supported)
}

fn public_key(certificate: &Certificate) -> der::Result<SubjectPublicKeyInfoDer<'static>> {
    let key = certificate.tbs_certificate().subject_public_key_info();
    key.to_der().map(Into::into)
}

fn is_signed_by<'a>(
    signer: &Certificate,
    mut algorithms: impl Iterator<Item = &'a dyn SignatureVerificationAlgorithm>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    public_key(signer).is_ok_and(|key| {
        RawPublicKeyEntity::try_from(&key).is_ok_and(|key| {
            algorithms.any(|algorithm| key.verify_signature(algorithm, message, signature).is_ok())
        })
    })
}

/// Returns the signed bytes of a certificate, and the contents of its algorithm identifier.
fn signed_part(der: &[u8]) -> der::Result<(&[u8], &[u8])> {
    let mut fields = SliceReader::new(AnyRef::from_der(der)?.value())?;
    Ok((fields.tlv_bytes()?, fields.decode::<AnyRef<'_>>()?.value()))
}

/// Returns whether a certificate in the trust store may sign other certificates.
///
/// Unlike in OpenSSL, one that could be a peer's own may not. A version 1 root looks exactly like
/// a self-signed leaf, and `openssl req -x509` adds `CA:TRUE` even to a host's certificate.
fn is_anchor(trusted: &Certificate) -> der::Result<bool> {
    let fields = trusted.tbs_certificate();
    Ok(fields.version() == Version::V3
        && is_ca(trusted)?
        && (fields.get_extension::<KeyUsage>()?.is_some() || !lists_hosts(trusted)?))
}

/// Returns whether the `subjectAltName` has a DNS name or an address.
fn lists_hosts(certificate: &Certificate) -> der::Result<bool> {
    let names = (certificate.tbs_certificate()).get_extension::<SubjectAltName>()?;
    let is_host = |name| matches!(name, GeneralName::DnsName(_) | GeneralName::IpAddress(_));
    Ok(names.is_some_and(|(_, names)| names.0.into_iter().any(is_host)))
}

fn is_ca(certificate: &Certificate) -> der::Result<bool> {
    let fields = certificate.tbs_certificate();
    let constraints = fields.get_extension::<BasicConstraints>()?;
    let usage = fields.get_extension::<KeyUsage>()?;
    Ok(constraints.is_some_and(|(_, constraints)| constraints.ca)
        && usage.is_none_or(|(_, usage)| usage.key_cert_sign()))
}

/// Checks that a trusted CA may vouch for `usage` through `depth` intermediate certificates.
fn check_trusted_ca(
    ca: &Certificate,
    depth: usize,
    usage: webpki::KeyUsage,
    now: UnixTime,
) -> Result<(), CertificateError> {
    check_validity(ca, now).map_err(|_| expired_ca())?;
    check_critical_extensions(ca)?;
    let fields = ca.tbs_certificate();
    let constraints = fields
        .get_extension::<BasicConstraints>()
        .map_err(bad_encoding)?;
    let max_depth = constraints.and_then(|(_, constraints)| constraints.path_len_constraint);
    if max_depth.is_some_and(|max_depth| depth > max_depth.into()) {
        return Err(other(
            "its chain exceeds the pathlen of the trusted CA; shorten the chain",
        ));
    }
    let is_usage =
        |oid: &ObjectIdentifier| oid.arcs().map(|arc| arc as usize).eq(usage.oid_values());
    let usages = fields
        .get_extension::<ExtendedKeyUsage>()
        .map_err(bad_encoding)?;
    if usages.is_some_and(|(_, usages)| !usages.0.iter().any(is_usage)) {
        return Err(other(
            "its CA's extendedKeyUsage does not allow this use; add serverAuth or clientAuth",
        ));
    }
    Ok(())
}

fn check_critical_extensions(trusted: &Certificate) -> Result<(), CertificateError> {
    let mut extensions = trusted.tbs_certificate().extensions().into_iter().flatten();
    match extensions.find(|found| found.critical && !KNOWN_EXTENSIONS.contains(&found.extn_id)) {
        Some(unknown) => Err(other(format!(
            "the trusted certificate has the unknown critical extension {}; reissue it",
            unknown.extn_id
        ))),
        None => Ok(()),
    }
}

/// Checks that the key may sign, which every supported key exchange requires.
fn check_key_usage(leaf: &Certificate) -> Result<(), CertificateError> {
    match leaf
        .tbs_certificate()
        .get_extension::<KeyUsage>()
        .map_err(bad_encoding)?
    {
        Some((_, usage)) if !usage.digital_signature() => Err(other(
            "its keyUsage lacks digitalSignature; reissue it with that usage",
        )),
        _ => Ok(()),
    }
}

/// Rejects a domain name that is only in the CN, where webpki applies no name constraints.
fn check_constrained_names(leaf: &Certificate) -> Result<(), CertificateError> {
    let alt_names = leaf.tbs_certificate().get_extension::<SubjectAltName>();
    let mut alt_names = alt_names
        .map_err(bad_encoding)?
        .into_iter()
        .flat_map(|(_, names)| names.0);
    let is_domain = |name: String| name.contains('.') && !name.contains([' ', '@']);
    if !alt_names.any(|name| matches!(name, GeneralName::DnsName(_)))
        && common_names(leaf).any(|name| name.is_none_or(is_domain))
    {
        return Err(other(
            "its CA has name constraints, but its host name is only in the CN; list the name in \
             its subjectAltName",
        ));
    }
    Ok(())
}

/// Returns each CN of the subject, or `None` for one that is not a valid string.
fn common_names(leaf: &Certificate) -> impl Iterator<Item = Option<String>> {
    let parts = leaf.tbs_certificate().subject().iter();
    parts
        .filter(|part| part.oid.to_string() == COMMON_NAME)
        .map(|part| decode_string(&part.value))
}

fn may_have_name_constraints(der: &[u8]) -> bool {
    let constraints = parse_certificate(der)
        .and_then(|ca| ca.tbs_certificate().get_extension::<NameConstraints>());
    !matches!(constraints, Ok(None))
}

pub(super) fn check_validity(
    certificate: &Certificate,
    time: UnixTime,
) -> Result<(), CertificateError> {
    let validity = certificate.tbs_certificate().validity();
    let [not_before, not_after] = [validity.not_before, validity.not_after]
        .map(|time| UnixTime::since_unix_epoch(time.to_unix_duration()));
    if time < not_before {
        Err(CertificateError::NotValidYetContext { time, not_before })
    } else if time > not_after {
        Err(CertificateError::ExpiredContext { time, not_after })
    } else {
        Ok(())
    }
}

/// Compares `name` with the most specific CN, which may be a wildcard such as `*.example.com`.
fn check_common_name(leaf: &Certificate, name: &ServerName<'_>) -> Result<(), CertificateError> {
    let subject = leaf.tbs_certificate().subject();
    let common_name = common_names(leaf).last().flatten();
    let matches = common_name.is_some_and(|pattern| match name {
        ServerName::IpAddress(ip) => pattern.parse() == Ok(IpAddr::from(*ip)),
        ServerName::DnsName(host) => {
            let host = host.as_ref().trim_end_matches('.');
            match (pattern.strip_prefix("*."), host.split_once('.')) {
                (Some(domain), Some((_, own))) => {
                    domain.contains('.') && domain.eq_ignore_ascii_case(own)
                }
                _ => pattern.eq_ignore_ascii_case(host),
            }
        }
        _ => false,
    });
    matches
        .then_some(())
        .ok_or_else(|| CertificateError::NotValidForNameContext {
            expected: name.to_owned(),
            presented: format_name(subject).into_iter().collect(),
        })
}

pub(super) fn other(
    reason: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> CertificateError {
    CertificateError::Other(OtherError(Arc::from(reason.into())))
}

fn expired_ca() -> CertificateError {
    other("its CA has expired or is not valid yet; put a renewed CA certificate in the trust store")
}

fn unsupported_algorithm() -> CertificateError {
    other("its signature algorithm is unsupported; reissue it with SHA-256 and RSA or ECDSA")
}

/// Maps an error to the variant that selects the matching TLS alert.
fn convert(error: webpki::Error) -> CertificateError {
    use webpki::Error as E;
    match error {
        E::UnknownIssuer => CertificateError::UnknownIssuer,
        E::CaUsedAsEndEntity => other(
            "it is a CA certificate (CaUsedAsEndEntity) that is not in the trust store; add it there, or issue a \
             certificate with CA:FALSE",
        ),
        E::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        E::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        E::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        E::CertNotValidForName(names) => CertificateError::NotValidForNameContext {
            expected: names.expected,
            presented: names.presented,
        },
        E::CertRevoked => CertificateError::Revoked,
        E::UnknownRevocationStatus => CertificateError::UnknownRevocationStatus,
        E::CrlExpired { time, next_update } => {
            CertificateError::ExpiredRevocationListContext { time, next_update }
        }
        E::InvalidCrlSignatureForPublicKey | E::IssuerNotCrlSigner => other(
            "the CRL of its CA has an invalid signature, or the CA's keyUsage lacks cRLSign; check \
             it with `openssl verify -crl_check_all`",
        ),
        E::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        E::UnsupportedSignatureAlgorithmContext(_) => unsupported_algorithm(),
        _ => other(format!("{error}; check the chain with `openssl verify`")),
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn is_anchor_accepts_only_certificates_allowed_to_sign() {
        let store = include_bytes!("../../tests/data/trust-store.pem");
        let mut count = 0;
        for certificate in CertificateDer::pem_slice_iter(store) {
            let certificate = parse_certificate(&certificate.unwrap()).unwrap();
            let name = certificate.tbs_certificate().subject().to_string();
            let expected = name.starts_with("CN=ca") && !name.contains("v1");
            assert_eq!(is_anchor(&certificate), Ok(expected), "{name}");
            count += 1;
        }
        assert_eq!(count, 7);
    }
}
