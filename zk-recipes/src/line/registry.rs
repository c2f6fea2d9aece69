//! The lines of a client's locks. A line exists only while a call holds its lock or waits for it.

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

#[derive(Debug, Default)]
struct Registry(Mutex<BTreeMap<Arc<LockId>, Weak<SharedLine>>>);

/// A line's entry in the registry, which is removed on drop.
#[derive(Debug)]
pub(super) struct Registration {
    registry: Arc<Registry>,
    id: Arc<LockId>,
}

impl SharedLine {
    /// Returns the line of the calls whose nodes are under `path` and have `lock_name` in their
    /// names.
    pub(crate) fn of_lock(client: &Client, path: ZPath<'_>, lock_name: &str) -> Arc<Self> {
        let id = Arc::new(LockId {
            server_path: path.prepend_chroot(client.root().as_path()),
            lock_name: lock_name.to_owned(),
        });
        let registry = client.extension::<Registry>();
        let mut lines = registry.0.lock();
        let entry = lines.entry(Arc::clone(&id)).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let registry = Arc::clone(&registry);
            let line = Arc::new(Self {
                _registration: Some(Registration { registry, id }),
                ..Self::default()
            });
            *entry = Arc::downgrade(&line);
            line
        })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut lines = self.registry.0.lock();
        // Another task may have found this line dead and replaced it. Keep such a newer entry.
        if lines
            .get(&self.id)
            .is_some_and(|line| line.strong_count() == 0)
        {
            lines.remove(&self.id);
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
        assert_eq!(client.extension::<Registry>().0.lock().len(), 1);
    }
}
