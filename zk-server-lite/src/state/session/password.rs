//! Session passwords, which a client must present to resume its session.
//!
//! Apache ZooKeeper derives the password from the session id alone, so anyone who knows the id can
//! take over the session. This server also mixes in a secret. The secret is stored in the data
//! directory, or shared between the members of an in-process ensemble.
//!
//! A multi-process ensemble may include Apache ZooKeeper servers. Its members therefore do not use
//! a secret, and derive passwords the same way as Apache ZooKeeper.

use ctutils::CtEq as _;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha1::Sha1;
use zk_proto::SessionId;

use crate::Secret;

/// The length of a session password in bytes.
pub const LENGTH: usize = 16;

/// Derives a session's password.
///
/// With a secret, this is the HMAC-SHA-1 of the session id, truncated to 16 bytes. Without one, it
/// is the password that Apache ZooKeeper would generate.
#[must_use]
pub fn derive(secret: Option<&Secret>, session: SessionId) -> [u8; LENGTH] {
    let Some(secret) = secret else {
        return derive_java_compatible(session);
    };
    let mac = Hmac::<Sha1>::new_from_slice(secret.expose());
    let mac = mac.expect("HMAC accepts keys of any length");
    let tag = mac.chain_update(session.0.to_be_bytes()).finalize();
    let mut password = [0; LENGTH];
    password.copy_from_slice(&tag.into_bytes()[..LENGTH]);
    password
}

/// Derives the password as Apache ZooKeeper does, from a `java.util.Random` seeded with the session
/// id and a hardcoded constant.
fn derive_java_compatible(session: SessionId) -> [u8; LENGTH] {
    const MULTIPLIER: u64 = 0x5_DEEC_E66D;
    const MASK: u64 = (1 << 48) - 1;
    let mut state = (session.0.cast_unsigned() ^ 0xB341_5C00 ^ MULTIPLIER) & MASK;
    let mut password = [0; LENGTH];
    for chunk in password.as_chunks_mut::<4>().0 {
        state = state.wrapping_mul(MULTIPLIER).wrapping_add(0xB) & MASK;
        // Take the upper 32 bits of the 48-bit state, least significant byte first.
        chunk.copy_from_slice(&(state >> 16).to_le_bytes()[..4]);
    }
    password
}

/// Checks in constant time whether `candidate` is the session's password.
#[must_use]
pub fn verify(secret: Option<&Secret>, session: SessionId, candidate: &[u8]) -> bool {
    derive(secret, session)[..].ct_eq(candidate).to_bool()
}

#[cfg(test)]
mod tests {
    use super::*;

    const JAVA_PASSWORD: [u8; LENGTH] = [
        0xf2, 0x2a, 0xcd, 0x4a, 0x97, 0xe6, 0x9d, 0x6d, 0x20, 0xa4, 0x9b, 0xb6, 0x38, 0xea, 0xdb,
        0x38,
    ];

    #[test]
    fn verification_fails_if_secret_session_or_length_is_wrong() {
        let (secret, other) = (Secret::from([1; 32]), Secret::from([2; 32]));
        let password = derive(Some(&secret), SessionId(7));
        assert!(verify(Some(&secret), SessionId(7), &password));
        assert!(!verify(Some(&secret), SessionId(8), &password));
        assert!(!verify(Some(&other), SessionId(7), &password));
        assert!(!verify(Some(&secret), SessionId(7), &password[..1]));
        assert!(!verify(Some(&secret), SessionId(7), &[]));
    }

    /// The expected bytes were generated in Java with `new java.util.Random(session ^
    /// 0xB3415C00L).nextBytes(new byte[16])`.
    #[test]
    fn password_matches_apache_zookeeper_when_no_secret_is_set() {
        let password = derive(None, SessionId(0x1000_0000_0000_0000));
        assert_eq!(password, JAVA_PASSWORD);
        assert!(verify(
            None,
            SessionId(0x1000_0000_0000_0000),
            &JAVA_PASSWORD
        ));
    }

    /// The password algorithm must not change, or an upgrade would invalidate existing sessions.
    /// The expected value was computed with Python's `hmac` module.
    #[test]
    fn password_is_truncated_hmac_sha1_of_session_id() {
        let password = derive(Some(&[1; 32].into()), SessionId(7));
        let expected = 0x4c20_f1b9_4157_c9ee_c4ce_ef8e_638e_2920_u128;
        assert_eq!(password, expected.to_be_bytes());
    }
}
