//! The secret from which the passwords of sessions are derived.
//!
//! It consists of 32 random bytes in a file that only its owner can read. It is made at the first start and kept, so that
//! sessions survive a restart. Apache ZooKeeper ignores the file.

use std::io;
use std::path::Path;

use super::disk::{self, Disk};
use super::error::StorageError;
use crate::Secret;

const SECRET_FILE: &str = "session-secret";
const TEMP_SECRET_FILE: &str = "session-secret.new";
const SECRET_LEN: usize = 32;

/// Returns a new secret that is stored nowhere, for a server without a directory.
///
/// # Errors
/// When the operating system provides no randomness.
pub fn random_session_secret() -> io::Result<Secret> {
    let mut bytes = [0; SECRET_LEN];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(bytes.into())
}

/// Reads the secret of `dir` (a `version-2` folder, locked by the caller), or creates one.
///
/// # Errors
/// When the file cannot be read or created, or holds something else.
pub fn open_session_secret(disk: &dyn Disk, dir: &Path) -> Result<Secret, StorageError> {
    let path = dir.join(SECRET_FILE);
    match disk::read_small_file(disk, &path, SECRET_LEN + 1) {
        Ok(bytes) => <[u8; SECRET_LEN]>::try_from(bytes)
            .map(Secret::from)
            .map_err(|_| StorageError::Malformed {
                file: path,
                expected: "a secret of 32 bytes",
            }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let secret =
                random_session_secret().map_err(StorageError::io("draw a secret for", &path))?;
            disk::write_atomically(disk, &path, &dir.join(TEMP_SECRET_FILE), secret.expose())
                .map_err(StorageError::io("write", &path))?;
            Ok(secret)
        }
        Err(error) => Err(StorageError::io("read", &path)(error)),
    }
}
