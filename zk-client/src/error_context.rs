//! What a client remembers in order to explain refusals: as whom servers know it, and that its chroot is there. Only names are
//! kept, never what proves them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use zk_proto::session::Secret;

#[derive(Debug, Default)]
pub(crate) struct ErrorContext {
    identities: Mutex<Vec<String>>,
    chroot_exists: AtomicBool,
}

impl ErrorContext {
    /// Credentials were added.
    pub(crate) fn add_identity(&self, scheme: &str, auth: &Secret) {
        let name = identity_name(scheme, auth.as_bytes());
        let mut identities = self
            .identities
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if !identities.contains(&name) {
            identities.push(name);
        }
    }

    pub(crate) fn identities(&self) -> Vec<String> {
        let identities = self.identities.lock();
        identities.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The chroot was found: what is missing from now on is something else.
    pub(crate) fn set_chroot_exists(&self) {
        self.chroot_exists.store(true, Ordering::Relaxed);
    }

    pub(crate) fn chroot_exists(&self) -> bool {
        self.chroot_exists.load(Ordering::Relaxed)
    }
}

/// The scheme, and of `user:password` the user. What else credentials may look like is not for texts.
fn identity_name(scheme: &str, auth: &[u8]) -> String {
    let colon = auth.iter().position(|byte| *byte == b':');
    match colon {
        Some(colon) if scheme == "digest" => {
            format!("{scheme}:{}", String::from_utf8_lossy(&auth[..colon]))
        }
        _ => scheme.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_names_omit_passwords() {
        for (scheme, auth, expected) in [
            ("digest", "bob:hunter:2", "digest:bob"),
            ("digest", "hunter2", "digest"),
            ("token", "bob:hunter2", "token"),
        ] {
            assert_eq!(identity_name(scheme, auth.as_bytes()), expected);
        }
    }
}
