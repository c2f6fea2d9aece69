//! The identity of a lock within a client, and the tasks that hold it or wait for it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task;
use zk_client::__private::ClientExt as _;
use zk_client::Client;
use zk_proto::{ZPath, ZPathBuf};

use super::state::LockState;
use crate::sync::Mutex;

/// How long a lock may seem to be stuck before a warning is logged.
pub(crate) const WARNING_DELAY: Duration = Duration::from_secs(5);

/// A client and a server-side path. All views of a client agree on it, whatever their namespace.
#[derive(Clone, Debug)]
pub(crate) struct Location {
    registry: Arc<Registry>,
    pub(crate) path: Arc<ZPathBuf>,
}

type Registry = Mutex<HashMap<Key, Acquisitions>>;

/// A lock's path, a nesting depth, and a caller.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    path: Arc<ZPathBuf>,
    depth: usize,
    caller: Caller,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Caller {
    Task(task::Id),
    /// A future in `block_on` has a thread instead of a task.
    Thread(ThreadId),
}

#[derive(Debug, Default)]
struct Acquisitions {
    /// The state of each guard, or `None` for a waiter, oldest first.
    entries: BTreeMap<u64, Option<watch::Receiver<LockState>>>,
    has_warned: bool,
}

/// The registration of a guard or a waiter, which ends on drop.
#[derive(Debug)]
pub(crate) struct Registration {
    registry: Arc<Registry>,
    key: Key,
    serial: u64,
}

impl PartialEq for Location {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.registry, &other.registry) && self.path == other.path
    }
}

impl Location {
    pub(crate) fn new(client: &Client, path: ZPath<'_>) -> Self {
        Self {
            registry: client.extension(),
            path: Arc::new(path.prepend_chroot(client.root().as_path())),
        }
    }

    /// Registers a guard of the current task, or a waiter if there is no `state`.
    pub(crate) fn register(
        &self,
        depth: usize,
        state: Option<watch::Receiver<LockState>>,
    ) -> Registration {
        let caller = match task::try_id() {
            Some(id) => Caller::Task(id),
            None => Caller::Thread(thread::current().id()),
        };
        let key = Key {
            path: Arc::clone(&self.path),
            depth,
            caller,
        };
        let mut registry = self.registry.lock();
        let entries = &mut registry.entry(key.clone()).or_default().entries;
        let serial = entries.last_key_value().map_or(0, |(last, _)| last + 1);
        entries.insert(serial, state);
        Registration {
            registry: Arc::clone(&self.registry),
            key,
            serial,
        }
    }

    /// Logs a warning if an untimed wait lasts long behind the same task. Never completes.
    ///
    /// Two `acquire` calls in a row look exactly like two joined futures, or like a guard that has
    /// moved to another task. Only the first is a deadlock, so this never fails a call.
    pub(crate) async fn warn_of_self_wait<T>(&self, depth: usize, is_untimed: bool) -> T {
        let waiter = self.register(depth, None);
        if is_untimed && waiter.serial > 0 {
            tokio::time::sleep(WARNING_DELAY).await;
            if waiter.should_warn() {
                tracing::warn!(
                    path = %self.path,
                    "this task may be waiting for itself at {}: release its earlier guard, poll or \
                     drop its earlier call, or reenter a mutex inside with_lock or guard.run, or \
                     through one handle; ignore this if another future or task will release it",
                    self.path
                );
            }
        }
        std::future::pending().await
    }
}

impl Registration {
    fn should_warn(&self) -> bool {
        self.registry.lock().get_mut(&self.key).is_some_and(|own| {
            let is_blocked = own.entries.iter().any(|(serial, state)| match state {
                Some(state) => !state.borrow().is_final(),
                None => *serial < self.serial,
            });
            is_blocked && !std::mem::replace(&mut own.has_warned, true)
        })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut registry = self.registry.lock();
        if let Some(own) = registry.get_mut(&self.key) {
            own.entries.remove(&self.serial);
            if own.entries.is_empty() {
                registry.remove(&self.key);
            }
        }
    }
}
