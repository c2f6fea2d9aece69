//! [`KeyedMutex`], a family of mutexes with one lock per key.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use zk_client::{Client, IntoPath};
use zk_proto::{ZPath, ZPathBuf};

use super::lock::{LockKind, QueueLock};
use super::mutex::{InterProcessMutex, MutexBuilder};
use crate::error::{Error, ErrorKind};
use crate::kit::contention::queue::{PendingReleases, Queue};
use crate::sync::Mutex;

/// The maximum length of a key. Escaping can triple it, and the path must fit in a request.
const MAX_KEY_BYTES: usize = 64 << 10;

/// How long after its last use a key's node is deleted.
///
/// The delay saves a busy key from recreating its node for every acquisition, and gives the
/// client time to delete the node of a dropped guard.
const IDLE_DELAY: Duration = Duration::from_secs(1);

type Keys = Mutex<BTreeMap<String, Weak<Key>>>;

/// A family of mutexes, with one lock for each account, file name or other key.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::KeyedMutex;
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
/// An idle key uses no memory, and its node is deleted within about a second. If the client stops
/// or is disconnected before then, the server deletes the node in its periodic check for empty
/// containers. By default, that check skips a container that never had a child, which can remain if
/// the client fails between creating the key's node and joining its queue.
#[derive(Clone)]
pub struct KeyedMutex {
    path: ZPathBuf,
    template: MutexBuilder,
    keys: Arc<Keys>,
}

impl KeyedMutex {
    /// Creates a family of mutexes under `path`, without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        InterProcessMutex::builder(client, path).build_keyed()
    }

    pub(super) fn from_builder(template: MutexBuilder) -> Result<Self, Error> {
        Ok(Self {
            path: template.clone().build()?.path().to_owned(),
            template,
            keys: Arc::default(),
        })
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
    /// Returns [`TooLarge`](ErrorKind::TooLarge) if the key is longer than 64 KiB. Lock a hash of
    /// such a key instead.
    pub fn key(&self, key: impl AsRef<[u8]>) -> Result<InterProcessMutex, Error> {
        let (bytes, limit) = (key.as_ref().len(), MAX_KEY_BYTES);
        if bytes > limit {
            let kind = ErrorKind::TooLarge { bytes, limit };
            return Err(Error::new(self.path.as_str(), kind));
        }
        let path = self.path.join(&escape(key.as_ref()));
        let path = path.expect("an escaped key is a valid node name");
        let mut queue = self.template.queue(path.as_str())?;
        let key = self.state_of(&queue);
        queue.pending_releases = Arc::clone(&key.pending_releases);
        let mut lock = QueueLock::new(queue, LockKind::Mutex);
        lock.key = Some(key);
        Ok(InterProcessMutex { lock })
    }

    fn state_of(&self, queue: &Queue) -> Arc<Key> {
        let mut keys = self.keys.lock();
        let entry = keys.entry(queue.path.to_string()).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let key = Arc::new(Key {
                keys: Arc::downgrade(&self.keys),
                client: queue.user_client.clone(),
                path: queue.path.clone(),
                pending_releases: Arc::default(),
                usage: Mutex::default(),
            });
            *entry = Arc::downgrade(&key);
            key
        })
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
fn escape(key: &[u8]) -> String {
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

/// The state shared by the mutexes for one key. It removes itself from the map when dropped.
#[derive(Debug)]
pub(super) struct Key {
    keys: Weak<Keys>,
    client: Client,
    path: ZPathBuf,
    pending_releases: Arc<PendingReleases>,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    /// The number of holders and waiters.
    users: usize,
    /// Whether the key has been used since the last attempt to delete its node.
    may_have_node: bool,
    is_cleaning: bool,
}

impl Key {
    /// Marks the key as used until the result is dropped.
    pub(super) fn start_use(self: &Arc<Self>) -> KeyUse {
        let runtime = Handle::current();
        let mut usage = self.usage.lock();
        usage.users += 1;
        usage.may_have_node = true;
        KeyUse {
            key: Arc::clone(self),
            runtime,
        }
    }

    /// Deletes the key's node unless the key is in use again. The server rejects the delete if any
    /// contender has a node, so it never affects a holder or a waiter.
    async fn clean(self: Arc<Self>) {
        loop {
            tokio::time::sleep(IDLE_DELAY).await;
            let is_idle = {
                let mut usage = self.usage.lock();
                usage.may_have_node = usage.users > 0;
                !usage.may_have_node
            };
            if is_idle {
                // A retry may delete a newer node at this path, which is harmless if it is empty.
                let delete = self.client.delete(&self.path).unique_name().idempotent();
                if let Err(error) = delete.quietly().send().await {
                    tracing::debug!(path = %self.path, %error, "kept the node of an idle key");
                }
            }
            let mut usage = self.usage.lock();
            usage.is_cleaning = usage.users == 0 && usage.may_have_node;
            if !usage.is_cleaning {
                return;
            }
        }
    }
}

impl Drop for Key {
    fn drop(&mut self) {
        let Some(keys) = self.keys.upgrade() else {
            return;
        };
        let (mut keys, path) = (keys.lock(), self.path.as_str());
        // The entry may already refer to a newer `Key`.
        if keys.get(path).is_some_and(|key| key.strong_count() == 0) {
            keys.remove(path);
        }
    }
}

/// A holder or waiter of a key. Dropping the last one schedules the deletion of the key's node.
#[derive(Debug)]
pub(super) struct KeyUse {
    key: Arc<Key>,
    /// Guards can be dropped outside a runtime.
    runtime: Handle,
}

impl Drop for KeyUse {
    fn drop(&mut self) {
        let mut usage = self.key.usage.lock();
        usage.users -= 1;
        if usage.users == 0 && !std::mem::replace(&mut usage.is_cleaning, true) {
            drop(usage);
            self.runtime.spawn(Arc::clone(&self.key).clean());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use testkit::wait::{WAIT_TIMEOUT, eventually};
    use zk_server_lite::ZkServer;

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

    #[tokio::test]
    async fn idle_keys_use_no_memory() {
        let server = ZkServer::start().await.unwrap();
        let client = Client::connect(server.connect_string()).await.unwrap();
        let locks = KeyedMutex::new(&client, "/locks").unwrap();
        let _held = locks.key("held").unwrap().acquire().await.unwrap();
        for key in 0..20_u8 {
            drop(locks.key([key]).unwrap().acquire().await.unwrap());
            drop(locks.key([key, key]).unwrap());
        }
        eventually("only the held key remains", WAIT_TIMEOUT, async || {
            (locks.keys.lock().len() == 1).then_some(())
        })
        .await;
    }
}
