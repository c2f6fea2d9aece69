//! A reader for Java's JKS format.
//!
//! A store is a list of entries, followed by a SHA-1 digest of the password and the entries. All
//! integers are big-endian.

use pkcs8::der::asn1::{ObjectIdentifier, OctetStringRef};
use pkcs8::der::{self, Reader as _, SliceReader};
use pkcs8::spki::AlgorithmIdentifierRef;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sha1::{Digest as _, Sha1};

use super::contents::{StoreContents, WRONG_PASSWORD};

pub(super) const MAGIC: [u8; 4] = [0xfe, 0xed, 0xfe, 0xed];
const VERSION: u32 = 2;
const KEY_ENTRY: u32 = 1;
const CERTIFICATE_ENTRY: u32 = 2;
const DIGEST_BYTES: usize = 20;
/// A constant that the format includes in the store's digest.
const DIGEST_SALT: &str = "Mighty Aphrodite";
const KEY_PROTECTOR: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.4.1.42.2.17.1.1");
const MALFORMED: &str = "the JKS store is malformed; check it with `keytool -list`";

pub(super) fn parse(bytes: &[u8], password: &str) -> Result<StoreContents, &'static str> {
    let password: Vec<_> = password.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let (body, digest) = bytes.split_last_chunk::<DIGEST_BYTES>().ok_or(MALFORMED)?;
    let mut input = Input(body);
    input.take(MAGIC.len())?;
    if input.u32()? != VERSION {
        return Err(MALFORMED);
    }
    let (mut contents, mut protected_key) = (StoreContents::default(), None);
    for _ in 0..input.u32()? {
        let tag = input.u32()?;
        let (_alias, _created_at) = (input.string()?, input.take(8)?);
        match tag {
            KEY_ENTRY => {
                let key = input.bytes()?;
                let chain = (0..input.u32()?).map(|_| input.certificate());
                contents.chain = chain.collect::<Result<_, _>>()?;
                contents.key_count += 1;
                protected_key = Some(key);
            }
            CERTIFICATE_ENTRY => contents.trusted.push(input.certificate()?),
            _ => return Err(MALFORMED),
        }
    }
    if sha1(&[&password, DIGEST_SALT.as_bytes(), body]) != *digest {
        return Err(WRONG_PASSWORD);
    }
    let key = protected_key.map(|key| recover_key(key, &password));
    contents.key = key.transpose()?;
    Ok(contents)
}

fn sha1(parts: &[&[u8]]) -> [u8; DIGEST_BYTES] {
    let hasher = parts.iter().fold(Sha1::new(), Sha1::chain_update);
    hasher.finalize().into()
}

/// Removes the protection of a key: a salt, the key XORed with a SHA-1 chain, and a checksum.
fn recover_key(info: &[u8], password: &[u8]) -> Result<PrivateKeyDer<'static>, &'static str> {
    let fields = SliceReader::new(info).and_then(|mut reader| {
        reader.sequence(|fields| {
            let algorithm: AlgorithmIdentifierRef<'_> = fields.decode()?;
            der::Result::Ok((algorithm.oid, fields.decode::<&OctetStringRef>()?))
        })
    });
    let Ok((KEY_PROTECTOR, data)) = fields else {
        return Err(MALFORMED);
    };
    let (salt, rest) = (data.as_bytes().split_first_chunk()).ok_or(MALFORMED)?;
    let (encrypted, checksum) = rest.split_last_chunk().ok_or(MALFORMED)?;
    let blocks = std::iter::successors(Some(*salt), |block| Some(sha1(&[password, block])));
    let pairs = encrypted.iter().zip(blocks.skip(1).flatten());
    let key: Vec<_> = pairs.map(|(byte, mask)| byte ^ mask).collect();
    if sha1(&[password, &key]) != *checksum {
        return Err(
            "the key's password differs from the store's; change it with `keytool -keypasswd`",
        );
    }
    Ok(PrivateKeyDer::Pkcs8(key.into()))
}

struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], &'static str> {
        self.0.split_off(..len).ok_or(MALFORMED)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], &'static str> {
        self.take(N)?.try_into().map_err(|_| MALFORMED)
    }

    fn u32(&mut self) -> Result<u32, &'static str> {
        self.array().map(u32::from_be_bytes)
    }

    fn string(&mut self) -> Result<&'a [u8], &'static str> {
        let len = u16::from_be_bytes(self.array()?);
        self.take(len.into())
    }

    fn bytes(&mut self) -> Result<&'a [u8], &'static str> {
        let len = self.u32()?;
        self.take(len as usize)
    }

    fn certificate(&mut self) -> Result<CertificateDer<'static>, &'static str> {
        let _type = self.string()?;
        Ok(self.bytes()?.to_vec().into())
    }
}
