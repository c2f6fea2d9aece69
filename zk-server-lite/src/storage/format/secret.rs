//! The secret from which session passwords are derived.
//!
//! The secret is 32 random bytes, stored in a file that only its owner can read. It is generated on
//! first startup and then reused so that sessions survive a restart. Apache ZooKeeper ignores the
//! file.

use std::io;
use std::path::Path;

use super::disk::{self, Disk};
use super::error::StorageError;
use crate::Secret;

const SECRET_FILE: &str = "session-secret";
const TEMP_SECRET_FILE: &str = "session-secret.new";
const SECRET_LEN: usize = 32;

/// Generates a new secret without storing it, for a server that has no data directory.
pub fn random_session_secret() -> io::Result<Secret> {
    let mut bytes = [0; SECRET_LEN];
    crate::random::fill(&mut bytes)?;
    Ok(bytes.into())
}

/// Generates a secret to store. It never comes from a test's seed, because it outlives the test.
fn persistent_session_secret() -> io::Result<Secret> {
    let mut bytes = [0; SECRET_LEN];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(bytes.into())
}

/// Reads the session secret from `dir`, creating it if it does not exist.
///
/// `dir` is a `version-2` directory that the caller has locked.
///
/// # Errors
///
/// Returns an error if the file cannot be read or created, or is not exactly 32 bytes long.
pub fn open_session_secret(disk: &dyn Disk, dir: &Path) -> Result<Secret, StorageError> {
    let path = dir.join(SECRET_FILE);
    match disk::read_small_file(disk, &path, SECRET_LEN + 1) {
        Ok(bytes) => <[u8; SECRET_LEN]>::try_from(bytes)
            .map(Secret::from)
            .map_err(|_| StorageError::Malformed {
                file: path,
                expected: "a 32-byte secret; deleting the file only ends all sessions",
            }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let secret = persistent_session_secret()
                .map_err(StorageError::io("generate a session secret for", &path))?;
            disk::write_atomically(disk, &path, &dir.join(TEMP_SECRET_FILE), secret.expose())
                .map_err(StorageError::io("write", &path))?;
            Ok(secret)
        }
        Err(error) => Err(StorageError::io("read", &path)(error)),
    }
}
