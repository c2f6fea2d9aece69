//! Certificate revocation lists.

use rustls::CertificateError;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateRevocationListDer, UnixTime};
use webpki::{CertRevocationList, OwnedCertRevocationList};
use x509_cert::crl::CertificateList;
use x509_cert::der::{self, AnyRef, Decode as _, Encode as _};

use super::certificate::{Certificate, bad_encoding};
use super::store::normalize_pem;

pub(super) type Crl = CertRevocationList<'static>;

/// Parses one CRL in DER format, or at least one in PEM format.
pub(super) fn parse(bytes: &[u8]) -> Result<Vec<Crl>, String> {
    let ders: Result<Vec<_>, _> = match AnyRef::from_der(bytes) {
        Ok(_) => Ok(vec![bytes.into()]),
        Err(_) => {
            let pem = normalize_pem(&String::from_utf8_lossy(bytes));
            CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()).collect()
        }
    };
    let ders = ders.ok().filter(|ders| !ders.is_empty());
    let ders = ders.ok_or("not a complete CRL in PEM or DER format; check the path")?;
    let mut crls = Vec::<Crl>::new();
    for (number, der) in (1..).zip(ders) {
        let crl = Crl::from(OwnedCertRevocationList::from_der(&der).map_err(|error| {
            format!(
                "CRL {number} is unusable ({error}); it must be a full version 2 CRL, which \
                 `openssl ca -gencrl` writes if `crlnumber` is set"
            )
        })?);
        // webpki would consult only the first, and miss the revocations in the other.
        if crls.iter().any(|other| other.issuer() == crl.issuer()) {
            return Err(format!(
                "CRL {number} has the same issuer as an earlier one; keep only the latest"
            ));
        }
        let next_update =
            <CertificateList>::from_der(&der).map(|list| list.tbs_cert_list.next_update);
        if let Ok(Some(time)) = next_update
            && time.to_unix_duration().as_secs() <= UnixTime::now().as_secs()
        {
            tracing::warn!("CRL {number} expired at {time}, so its CA's certificates are rejected");
        }
        crls.push(crl);
    }
    Ok(crls)
}

/// Rejects a certificate from the trust store if a CRL lists it. webpki does not check those.
///
/// The CRL's signature and age do not matter here, because an entry can only withdraw trust.
pub(super) fn check_unlisted(trusted: &Certificate, crls: &[Crl]) -> Result<(), CertificateError> {
    let fields = trusted.tbs_certificate();
    let is_listed = || -> der::Result<bool> {
        let (issuer, serial) = (fields.issuer().to_der()?, fields.serial_number().to_der()?);
        let (issuer, serial) = (AnyRef::from_der(&issuer)?, AnyRef::from_der(&serial)?);
        let crl = crls.iter().find(|crl| crl.issuer() == issuer.value());
        Ok(crl.is_some_and(|crl| !matches!(crl.find_serial(serial.value()), Ok(None))))
    };
    if !crls.is_empty() && is_listed().map_err(bad_encoding)? {
        Err(CertificateError::Revoked)
    } else {
        Ok(())
    }
}
