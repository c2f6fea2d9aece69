//! Client state that is used to add detail to error messages.
//!
//! This module tracks the client's identities and whether its chroot exists. It stores only the
//! names of the identities, never passwords or other secrets.

use std::sync::atomic::{AtomicBool, Ordering};

use zk_proto::session::Secret;

use crate::sync::Mutex;

#[derive(Debug, Default)]
pub(crate) struct ErrorContext {
    identities: Mutex<Vec<String>>,
    chroot_exists: AtomicBool,
}

impl ErrorContext {
    pub(crate) fn add_identity(&self, scheme: &str, auth: &Secret) {
        let name = identity_name(scheme, auth.as_bytes());
        let mut identities = self.identities.lock();
        if !identities.contains(&name) {
            identities.push(name);
        }
    }

    pub(crate) fn identities(&self) -> Vec<String> {
        self.identities.lock().clone()
    }

    /// Records that the chroot exists, so that later `NoNode` errors are not reported as a missing
    /// chroot.
    pub(crate) fn set_chroot_exists(&self) {
        self.chroot_exists.store(true, Ordering::Relaxed);
    }

    pub(crate) fn chroot_exists(&self) -> bool {
        self.chroot_exists.load(Ordering::Relaxed)
    }
}

/// Returns a name that identifies the credentials without revealing any secrets.
///
/// For the `digest` scheme, the name is `digest:<user>`. For other schemes it is just the scheme
/// name, because any part of their credentials may be secret.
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
