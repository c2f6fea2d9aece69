//! ACL identities for the `digest` authentication scheme.
//!
//! This module requires the `digest` feature, because computing the hash adds nine dependencies.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha1::{Digest as _, Sha1};
use zk_proto::Id;

/// Returns the ACL identity of `user` under the `digest` scheme.
///
/// The id is `user:base64(sha1("user:password"))`. This matches the output of Java's
/// `DigestAuthenticationProvider.generateDigest`.
///
/// A client authenticates as this user by calling
/// [`add_auth("digest", "user:password")`](crate::Client::add_auth). The hash is unsalted, and
/// without TLS both the ACL and the credentials are sent in plaintext.
///
/// ```
/// use zk_client::{Acl, Perms, digest_id};
///
/// let bob = Acl { perms: Perms::ALL, id: digest_id("bob", "secret") };
/// assert_eq!(bob.id.scheme, "digest");
/// assert!(bob.id.id.starts_with("bob:"));
/// ```
#[must_use]
#[doc(alias("generateDigest", "make_digest_acl", "make_digest_acl_credential"))]
pub fn digest_id(user: &str, password: &str) -> Id {
    hashed_id(user, &format!("{user}:{password}"))
}

/// Returns the identity that a server gives a client with these `digest` credentials, which need
/// not contain a colon.
#[must_use]
pub fn digest_id_of_credentials(credentials: &str) -> Id {
    let user = credentials.split(':').next().unwrap_or_default();
    hashed_id(user, credentials)
}

fn hashed_id(user: &str, credentials: &str) -> Id {
    Id {
        scheme: "digest".into(),
        id: format!("{user}:{}", STANDARD.encode(Sha1::digest(credentials))).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_id_matches_java_output() {
        // The superuser example from the ZooKeeper documentation.
        assert_eq!(
            digest_id("super", "test").id,
            "super:D/InIHSb7yEEbrWz8b9l71RjZJU="
        );
    }
}
