//! Parsing of X.509 certificates.

use rustls::CertificateError;
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der;
use x509_cert::der::Decode as _;

pub(super) type Certificate = CertificateInner<Raw>;

pub(super) fn parse_certificate(der: &[u8]) -> der::Result<Certificate> {
    Certificate::from_der(der)
}

pub(super) fn bad_encoding(_: der::Error) -> CertificateError {
    CertificateError::BadEncoding
}
