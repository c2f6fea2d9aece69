//! The queues in which the tasks of one client wait before they join a lock's queue on the server.
//!
//! Every waiter on the server lists all the others, so a long queue there stops granting. A task
//! therefore takes a [`LocalTurn`] before it creates a node, and keeps it as long as that node.
//!
//! Up to [`MAX_NODES`] tasks have a turn at once. Further ones wait in FIFO order, and each gets
//! its turn only when no other task has one. A plain cap would not do: under overload, all the
//! nodes would belong to tasks that are about to time out.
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
#[derive(Debug)]
pub(crate) struct LocalQueue {
    queues: Arc<LocalQueues>,
    id: Arc<QueueId>,
    /// The semaphore is fair, so no task gets a permit while an earlier one waits for all of them.
    turns: Arc<Semaphore>,
    has_wasted_turn: AtomicBool,
}

impl LocalQueue {
    /// Returns the queue of the contenders under `path` whose names end with `marker`.
    pub(crate) fn of(client: &Client, path: ZPath<'_>, marker: &str) -> Arc<Self> {
        let id = Arc::new(QueueId {
            server_path: path.prepend_chroot(client.root().as_path()),
            marker: marker.to_owned(),
        });
        let queues = client.extension::<LocalQueues>();
        let mut by_id = queues.0.lock();
        let entry = by_id.entry(Arc::clone(&id)).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let queue = Arc::new(Self {
                queues: Arc::clone(&queues),
                id,
                turns: Arc::new(Semaphore::new(MAX_NODES as usize)),
                has_wasted_turn: AtomicBool::new(false),
            });
            *entry = Arc::downgrade(&queue);
            queue
        })
    }

    /// Takes a turn if no task is waiting and one is free. A keyed lock needs all of them.
    pub(crate) fn try_enter(self: &Arc<Self>, is_keyed: bool) -> Option<LocalTurn> {
        let needed = if is_keyed { MAX_NODES } else { 1 };
        let permits = Arc::clone(&self.turns).try_acquire_many_owned(needed);
        Some(LocalTurn {
            permits: permits.ok()?,
            queue: Arc::clone(self),
            has_waited: false,
        })
    }

    /// Waits until the client's earlier holders and waiters are done, and takes all turns.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The task loses its place.
    pub(crate) async fn enter_alone(self: &Arc<Self>) -> LocalTurn {
        let permits = Arc::clone(&self.turns).acquire_many_owned(MAX_NODES);
        // An exhausted cooperative budget must not make a free lock look taken.
        let permits = coop::unconstrained(permits).await;
        LocalTurn {
            permits: permits.expect("the semaphore is never closed"),
            queue: Arc::clone(self),
            has_waited: true,
        }
    }

    /// Returns whether a task has waited for its turn, only to time out on the server.
    pub(crate) fn has_wasted_turn(&self) -> bool {
        self.has_wasted_turn.load(Ordering::Relaxed)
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

/// The right to have a node in a lock's queue on the server.
#[derive(Debug)]
pub(crate) struct LocalTurn {
    permits: OwnedSemaphorePermit,
    queue: Arc<LocalQueue>,
    has_waited: bool,
}

impl LocalTurn {
    /// Keeps only one turn, so that new tasks queue on the server again once none waits in memory.
    pub(crate) fn admit_others(&mut self) {
        drop(self.permits.split(self.permits.num_permits() - 1));
    }

    /// Ends the turn of a task that has timed out on the server.
    pub(crate) fn time_out(self) {
        if self.has_waited {
            self.queue.has_wasted_turn.store(true, Ordering::Relaxed);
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
        assert_eq!(client.extension::<LocalQueues>().0.lock().len(), 1);
    }
}
