//! Wrapper type that protects secrets from accidental disclosure.

use std::fmt;

use ctutils::CtEq as _;
use secrecy::{ExposeSecret as _, SecretSlice};

/// A password, password hash or key.
///
/// The value is redacted in `Debug` output and zeroed on drop. This type does not implement
/// `Display`. Values of equal length are compared in constant time.
///
/// ```
/// use zk_auth::Secret;
///
/// let secret = Secret::from("correct horse battery staple");
/// assert_eq!(format!("{secret:?}"), "<hidden>");
/// ```
#[derive(Clone)]
pub struct Secret(SecretSlice<u8>);

impl Secret {
    /// Returns the secret. Do not log it.
    #[must_use]
    pub fn expose(&self) -> &[u8] {
        self.0.expose_secret()
    }

    /// Compares the secret with `other` in constant time.
    #[must_use]
    pub fn matches(&self, other: &[u8]) -> bool {
        self.expose().ct_eq(other).to_bool()
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text.into_bytes().into())
    }
}

impl From<Vec<u8>> for Secret {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes.into())
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl<const N: usize> From<[u8; N]> for Secret {
    fn from(bytes: [u8; N]) -> Self {
        Self(bytes.to_vec().into())
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.matches(other.expose())
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_matches_only_identical_bytes() {
        let secret = Secret::from("abc");
        assert!(secret.matches(b"abc"));
        for other in ["", "ab", "abd", "abcd"] {
            assert!(!secret.matches(other.as_bytes()), "{other}");
        }
    }
}
