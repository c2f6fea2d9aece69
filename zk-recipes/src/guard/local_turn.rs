//! The queues in which the tasks of one client wait for a key of a `KeyedMutex`.
//!
//! A task takes the key's [`LocalTurn`] before it creates a node, and the turn lasts until its hold
//! ends. The client's other tasks wait in memory meanwhile. A key's queue exists only while a task
//! holds the turn or waits for it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use tokio::sync::Semaphore;
use zk_client::__private::ClientExt as _;
use zk_client::Client;
use zk_proto::ZPathBuf;

use crate::sync::Mutex;

/// The local queues of a client's busy keys, by server-side path.
#[derive(Debug, Default)]
struct LocalQueues(Mutex<BTreeMap<Arc<ZPathBuf>, Weak<LocalQueue>>>);

/// The tasks of one client that hold or wait for one key. It removes itself from the map on drop.
#[derive(Debug)]
struct LocalQueue {
    queues: Arc<LocalQueues>,
    path: Arc<ZPathBuf>,
    turn: Semaphore,
}

impl Drop for LocalQueue {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        // Another task may have found this queue dead and replaced it. Keep such a newer entry.
        if queues
            .get(&self.path)
            .is_some_and(|queue| queue.strong_count() == 0)
        {
            queues.remove(&self.path);
        }
    }
}

/// The right to have a node in a key's queue on the server.
#[derive(Debug)]
pub(crate) struct LocalTurn(Arc<LocalQueue>);

impl LocalTurn {
    /// Waits until the client's earlier holders and waiters of the key at `path` are done.
    pub(crate) async fn wait(client: &Client, path: &Arc<ZPathBuf>) -> Self {
        let queues = client.extension::<LocalQueues>();
        let queue = {
            let mut by_path = queues.0.lock();
            let entry = by_path.entry(Arc::clone(path)).or_default();
            entry.upgrade().unwrap_or_else(|| {
                let queue = Arc::new(LocalQueue {
                    queues: Arc::clone(&queues),
                    path: Arc::clone(path),
                    turn: Semaphore::new(1),
                });
                *entry = Arc::downgrade(&queue);
                queue
            })
        };
        // An exhausted cooperative budget must not make a free key look taken.
        let permit = tokio::task::coop::unconstrained(queue.turn.acquire()).await;
        // The permit borrows the queue, so it cannot be stored. `Drop` adds it back.
        permit.expect("the semaphore is never closed").forget();
        Self(queue)
    }
}

impl Drop for LocalTurn {
    fn drop(&mut self) {
        self.0.turn.add_permits(1);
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
        assert_eq!(client.extension::<LocalQueues>().0.lock().len(), 1);
    }
}
