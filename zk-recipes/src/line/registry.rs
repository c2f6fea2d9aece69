//! The state that a client's calls of one lock share, such as their line. It exists only while it
//! is in use.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use zk_client::__private::ClientExt as _;
use zk_client::Client;
use zk_proto::{ZPath, ZPathBuf};

use super::SharedLine;
use crate::sync::Mutex;

/// Identifies the contenders that exclude each other.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LockId {
    server_path: ZPathBuf,
    /// Locks on one path do not wait for each other if their nodes have different names.
    lock_name: String,
}

#[derive(Debug)]
struct Registry<T>(Mutex<BTreeMap<Arc<LockId>, Weak<T>>>);

impl<T> Default for Registry<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

/// A value's entry in the registry, which is removed on drop.
#[derive(Debug)]
pub(crate) struct Registration<T> {
    registry: Arc<Registry<T>>,
    id: Arc<LockId>,
}

/// Returns the `T` of the calls whose nodes are under `path` and have `lock_name` in their names.
///
/// If there is none, `create` makes it, and must store the registration in it.
pub(crate) fn find_or_create<T: Send + Sync + 'static>(
    client: &Client,
    path: ZPath<'_>,
    lock_name: &str,
    create: impl FnOnce(Registration<T>) -> T,
) -> Arc<T> {
    let id = Arc::new(LockId {
        server_path: path.prepend_chroot(client.root().as_path()),
        lock_name: lock_name.to_owned(),
    });
    let registry = client.extension::<Registry<T>>();
    let mut values = registry.0.lock();
    let entry = values.entry(Arc::clone(&id)).or_default();
    entry.upgrade().unwrap_or_else(|| {
        let registry = Arc::clone(&registry);
        let value = Arc::new(create(Registration { registry, id }));
        *entry = Arc::downgrade(&value);
        value
    })
}

impl SharedLine {
    /// Returns the line of a lock. See [`find_or_create`].
    pub(crate) fn of_lock(client: &Client, path: ZPath<'_>, lock_name: &str) -> Arc<Self> {
        find_or_create(client, path, lock_name, |registration| Self {
            _registration: Some(registration),
            ..Self::default()
        })
    }
}

impl<T> Drop for Registration<T> {
    fn drop(&mut self) {
        let mut values = self.registry.0.lock();
        // Another task may have found this value dead and replaced it. Keep such a newer entry.
        if values
            .get(&self.id)
            .is_some_and(|value| value.strong_count() == 0)
        {
            values.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use zk_server_lite::ZkServer;

    use super::*;
    use crate::locks::KeyedMutex;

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
        let registry = client.extension::<Registry<SharedLine>>();
        assert_eq!(registry.0.lock().len(), 1);
    }
}
