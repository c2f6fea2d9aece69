//! [`KeyedMutex`], a family of mutexes with one lock per key.

use std::fmt::{self, Write as _};

use zk_client::{Client, IntoPath};
use zk_proto::{ZPath, ZPathBuf};

use super::lock::QueueLock;
use super::mutex::{InterProcessMutex, MutexBuilder};
use crate::error::Error;
use crate::guard::share::LockKind;
use crate::znode::check_limit;

/// Keys often come from untrusted input, and one must not use up the session's ephemeral bytes.
pub(crate) const MAX_KEY_BYTES: usize = 256;

/// A family of mutexes, with one lock for each account, file name or other key.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::locks::KeyedMutex;
///
/// let files = KeyedMutex::new(&client, "/locks/files")?;
/// let mutex = files.key("reports/2026.pdf")?;
/// assert_eq!(mutex.path().as_str(), "/locks/files/reports%2F2026.pdf");
/// mutex.with_lock(async |guard| println!("token {}", guard.fencing_token())).await?;
/// # Ok(()) }
/// ```
///
/// To set options, use [`MutexBuilder::build_keyed`].
///
/// # Node names
///
/// Each key's lock is an ordinary [`InterProcessMutex`] on a child of the path. ASCII letters,
/// digits, `-`, `_` and any `.` but a leading one appear in the child's name unchanged. Every other
/// byte becomes `%XX`, in uppercase hexadecimal, and the empty key becomes `%`. Different keys
/// therefore never share a lock, and keys may come from untrusted input.
///
/// # Idle keys
///
/// An idle key uses no memory. Its node is a container, which the server deletes in its periodic
/// check. By default, Apache ZooKeeper checks once a minute and deletes up to 10,000 containers per
/// minute, so hash keys into buckets if you use new ones faster than that. The check skips a
/// container that never had a child, which can remain if the connection is lost between creating
/// the key's node and joining its queue.
#[derive(Clone)]
pub struct KeyedMutex {
    path: ZPathBuf,
    template: MutexBuilder,
}

impl MutexBuilder {
    /// Builds a [`KeyedMutex`], whose locks are children of the path and have these options.
    ///
    /// # Errors
    ///
    /// Same as [`build`](Self::build).
    pub fn build_keyed(self) -> Result<KeyedMutex, Error> {
        Ok(KeyedMutex {
            path: self.clone().build()?.path().to_owned(),
            template: self,
        })
    }
}

impl KeyedMutex {
    /// Creates a family of mutexes under `path`, without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        InterProcessMutex::builder(client, path).build_keyed()
    }

    /// Returns the parent of the keys' nodes.
    pub fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// Returns the mutex for `key`, without contacting the server.
    ///
    /// Guards do not borrow the mutex, so there is no need to keep it.
    ///
    /// # Errors
    ///
    /// Returns [`TooLarge`](crate::error::ErrorKind::TooLarge) if the key is longer than 256 bytes.
    /// Lock a hash of such a key instead.
    pub fn key(&self, key: impl AsRef<[u8]>) -> Result<InterProcessMutex, Error> {
        check_limit(self.path.as_str(), key.as_ref().len(), MAX_KEY_BYTES)?;
        let path = self.path.join(&escape(key.as_ref()));
        let path = path.expect("an escaped key is a valid node name");
        let mut queue = self.template.queue(path.as_str())?;
        queue.is_keyed = true;
        let lock = QueueLock::new(queue, LockKind::Mutex);
        Ok(InterProcessMutex { lock })
    }
}

impl fmt::Debug for KeyedMutex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyedMutex")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

/// Converts `key` to a valid node name. The conversion is injective.
pub(crate) fn escape(key: &[u8]) -> String {
    if key.is_empty() {
        return "%".to_owned();
    }
    let mut name = String::with_capacity(key.len());
    for (index, &byte) in key.iter().enumerate() {
        if byte.is_ascii_alphanumeric() || matches!((index, byte), (_, b'-' | b'_') | (1.., b'.')) {
            name.push(char::from(byte));
        } else {
            write!(name, "%{byte:02X}").expect("writing to a string cannot fail");
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn unescape(name: &str) -> Vec<u8> {
        let mut parts = name.split('%');
        let mut key = parts.next().unwrap().as_bytes().to_vec();
        for part in parts.filter(|part| !part.is_empty()) {
            key.push(u8::from_str_radix(&part[..2], 16).unwrap());
            key.extend(part[2..].bytes());
        }
        key
    }

    proptest! {
        #[test]
        fn escaped_key_is_one_valid_name_and_round_trips(
            key in prop_oneof![any::<Vec<u8>>(), "[./%2EF]{0,4}".prop_map(String::into_bytes)],
        ) {
            let name = escape(&key);
            let path = ZPathBuf::new(format!("/{name}")).unwrap();
            prop_assert_eq!(path.name(), Some(name.as_str()));
            prop_assert_eq!(unescape(&name), key);
        }
    }
}
