//! The queues in which the tasks of one client wait before they join a lock's queue on the server.
//!
//! Every waiter on the server lists all the others, so a long queue there stops granting. A task
//! therefore takes a [`LocalTurn`] before it creates a node, and keeps it as long as that node.
//!
//! Up to [`MAX_NODES`] tasks have a turn at once. A task that finds that many ahead of it waits in
//! FIFO order, and gets its turn only when no other task has one. A plain cap would not do: under
//! overload, all the nodes would belong to tasks that are about to time out.
//!
//! A queue exists only while a task has a turn or waits for one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::coop;
use zk_client::__private::ClientExt as _;
use zk_client::Client;
use zk_proto::{ZPath, ZPathBuf};

use crate::sync::Mutex;

/// How many tasks of a client may queue on the server, in strict order with other clients.
const MAX_NODES: u32 = 16;

/// Identifies the contenders that exclude each other.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueueId {
    server_path: ZPathBuf,
    /// Locks on one path do not wait for each other if their nodes have different names.
    marker: String,
}

/// The local queues of a client's busy locks.
#[derive(Debug, Default)]
struct LocalQueues(Mutex<BTreeMap<Arc<QueueId>, Weak<LocalQueue>>>);

/// The tasks of one client that hold or wait for one lock. It removes itself from the map on drop.
///
/// Each task has one strong reference, in its [`LocalTurn`].
#[derive(Debug)]
struct LocalQueue {
    queues: Arc<LocalQueues>,
    id: Arc<QueueId>,
    /// The semaphore is fair, so no task gets a permit while an earlier one waits for all of them.
    permits: Arc<Semaphore>,
    /// Whether a task has waited for its turn, only to time out on the server.
    has_wasted_turn: AtomicBool,
}

impl LocalQueue {
    fn get_or_create(client: &Client, id: QueueId) -> Arc<Self> {
        let id = Arc::new(id);
        let queues = client.extension::<LocalQueues>();
        let mut by_id = queues.0.lock();
        let entry = by_id.entry(Arc::clone(&id)).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let queue = Arc::new(Self {
                queues: Arc::clone(&queues),
                id,
                permits: Arc::new(Semaphore::new(MAX_NODES as usize)),
                has_wasted_turn: AtomicBool::new(false),
            });
            *entry = Arc::downgrade(&queue);
            queue
        })
    }
}

impl Drop for LocalQueue {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        // Another task may have found this queue dead and replaced it. Keep such a newer entry.
        if queues
            .get(&self.id)
            .is_some_and(|queue| queue.strong_count() == 0)
        {
            queues.remove(&self.id);
        }
    }
}

/// A task's place in a local queue. Once the task has entered, it may have a node on the server.
#[derive(Debug)]
pub(crate) struct LocalTurn {
    permits: Option<OwnedSemaphorePermit>,
    /// One permit, or all of them for a task that must enter alone.
    needed: u32,
    has_waited: bool,
    queue: Arc<LocalQueue>,
}

impl LocalTurn {
    /// Joins the tasks whose nodes are under `path` and have `marker` in their names. The task of a
    /// keyed lock always enters alone.
    pub(crate) fn new(client: &Client, path: ZPath<'_>, marker: &str, is_keyed: bool) -> Self {
        let id = QueueId {
            server_path: path.prepend_chroot(client.root().as_path()),
            marker: marker.to_owned(),
        };
        let queue = LocalQueue::get_or_create(client, id);
        let is_crowded = Arc::strong_count(&queue) > MAX_NODES as usize;
        Self {
            permits: None,
            needed: if is_keyed || is_crowded { MAX_NODES } else { 1 },
            has_waited: false,
            queue,
        }
    }

    /// Enters if that needs no wait.
    pub(crate) fn try_enter(&mut self) -> bool {
        let permits = Arc::clone(&self.queue.permits).try_acquire_many_owned(self.needed);
        self.permits = permits.ok();
        self.permits.is_some()
    }

    /// Goes to the back of the queue, and waits to enter.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The task loses its place.
    pub(crate) async fn enter(&mut self) {
        self.permits = None;
        self.has_waited = true;
        let permits = Arc::clone(&self.queue.permits).acquire_many_owned(self.needed);
        // An exhausted cooperative budget must not make a free lock look taken.
        let permits = coop::unconstrained(permits).await;
        self.permits = Some(permits.expect("the semaphore is never closed"));
    }

    /// Keeps only one permit, so that later tasks can enter unless they must be alone too.
    pub(crate) fn admit_others(&mut self) {
        self.permits = self.permits.take().and_then(|mut permits| permits.split(1));
    }

    /// Ends the turn of a task that has timed out on the server.
    pub(crate) fn time_out(self) {
        if self.has_waited {
            self.queue.has_wasted_turn.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether a task has waited in this queue, only to time out on the server.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.queue.has_wasted_turn.load(Ordering::Relaxed)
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
