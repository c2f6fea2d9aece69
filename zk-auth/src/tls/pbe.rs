//! Formats with password-based encryption: PKCS12 stores and encrypted PEM keys.

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockModeDecrypt as _, KeyIvInit as _};
use p12_keystore::error::Error;
use p12_keystore::{KeyStore, KeyStoreEntry, Pkcs12ImportPolicy};
use pkcs8::der::Decode as _;
use pkcs8::pkcs5::pbes2::Kdf;
use pkcs8::{EncryptedPrivateKeyInfoRef, PrivateKeyInfoRef};
use pkcs12::kdf::{Pkcs12KeyType, derive_key_utf8};
use pkcs12::pbe_params::{EncryptedPrivateKeyInfo, Pkcs12PbeParams};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::contents::{ENCRYPTED_KEY_LABEL, StoreContents, WRONG_PASSWORD};

/// Keeps a corrupt iteration count from hanging the caller.
const MAX_ITERATIONS: u32 = 10_000_000;
const UNSUPPORTED_KEY: &str = "the encrypted key is malformed or uses an unsupported scheme; \
    convert it with `openssl pkcs8 -topk8 -v2 aes256`";

pub(super) fn parse_pkcs12(bytes: &[u8], password: &str) -> Result<StoreContents, String> {
    let store = KeyStore::from_pkcs12(bytes, password, Pkcs12ImportPolicy::Strict);
    let store = store.map_err(|error| match error {
        Error::MacError(_) | Error::UnpadError | Error::Pkcs5Error(_) => WRONG_PASSWORD.to_owned(),
        _ => format!("not a usable PKCS12 store ({error}); check it with `keytool -list`"),
    })?;
    let der = |entry: &p12_keystore::Certificate| CertificateDer::from(entry.as_der().to_vec());
    let mut contents = StoreContents::default();
    for (_alias, entry) in store.entries() {
        match entry {
            KeyStoreEntry::PrivateKeyChain(entry) => {
                contents.key = Some(PrivateKeyDer::Pkcs8(entry.key().as_der().to_vec().into()));
                contents.chain = entry.certs().iter().map(der).collect();
                contents.key_count += 1;
            }
            KeyStoreEntry::Certificate(certificate) => contents.trusted.push(der(certificate)),
            KeyStoreEntry::Secret(_) => {}
        }
    }
    Ok(contents)
}

/// Decrypts the `ENCRYPTED PRIVATE KEY` section of a PEM file.
pub(super) fn decrypt_pem_key(pem: &str, password: &str) -> Result<PrivateKeyDer<'static>, String> {
    let [begin, end] =
        ["BEGIN", "END"].map(|edge| format!("-----{edge} {ENCRYPTED_KEY_LABEL}-----"));
    let section = pem.find(&begin).zip(pem.find(&end));
    let section = section.and_then(|(from, to)| pem.get(from..to + end.len()));
    let section = section.ok_or(UNSUPPORTED_KEY)?.as_bytes();
    let (_, der) = pkcs8::der::pem::decode_vec(section).map_err(|_| UNSUPPORTED_KEY)?;
    let key = match EncryptedPrivateKeyInfoRef::from_der(&der) {
        Ok(info) => {
            let kdf = info.encryption_algorithm.pbes2().map(|params| &params.kdf);
            if !matches!(kdf, Some(Kdf::Pbkdf2(kdf)) if kdf.iteration_count <= MAX_ITERATIONS) {
                return Err(UNSUPPORTED_KEY.to_owned());
            }
            let key = info.decrypt(password).ok();
            key.map(|key| key.as_bytes().to_vec())
        }
        Err(_) => decrypt_triple_des(&der, password)
            .ok_or(UNSUPPORTED_KEY)?
            .ok(),
    };
    // A wrong password can produce valid padding by chance.
    let key = key.filter(|key| PrivateKeyInfoRef::from_der(key).is_ok());
    Ok(PrivateKeyDer::Pkcs8(key.ok_or(WRONG_PASSWORD)?.into()))
}

/// Decrypts `PBE-SHA1-3DES`, the scheme that Apache ZooKeeper reads and the `pkcs8` crate lacks.
///
/// Returns `None` for any other scheme.
fn decrypt_triple_des(der: &[u8], password: &str) -> Option<Result<Vec<u8>, impl Sized>> {
    let info = EncryptedPrivateKeyInfo::from_der(der).ok()?;
    let algorithm = info.encryption_algorithm;
    let params: Pkcs12PbeParams = algorithm.parameters?.decode_as().ok()?;
    if algorithm.oid != pkcs12::PKCS_12_PBE_WITH_SHAAND3_KEY_TRIPLE_DES_CBC
        || !(1..=MAX_ITERATIONS).contains(&params.iterations.cast_unsigned())
    {
        return None;
    }
    let derive = |purpose, len| {
        let salt = params.salt.as_bytes();
        derive_key_utf8::<sha1::Sha1>(password, salt, purpose, params.iterations, len).ok()
    };
    let (key, iv) = (
        derive(Pkcs12KeyType::EncryptionKey, 24)?,
        derive(Pkcs12KeyType::Iv, 8)?,
    );
    let cipher = cbc::Decryptor::<des::TdesEde3>::new_from_slices(&key, &iv).ok()?;
    Some(cipher.decrypt_padded_vec::<Pkcs7>(info.encrypted_data.as_bytes()))
}
