//! An in-memory copy of a subtree, kept in sync with the server.
//!
//! * [`planner`] decides which nodes to read and when, and resolves races between replies and watch
//!   events.
//! * [`diff`] computes the changes between two snapshots.
//! * [`tree`] is a copy-on-write tree that makes snapshots cheap.
//! * [`record`] is the compact encoding of a single node.
//! * [`task`] is the background task that sends requests, receives watch events and notifies
//!   subscribers. It is the only module that performs I/O.
//!
//! The `model` tests exercise every module except `task`, using random sequences of server writes
//! and disconnects.
//!
//! The task and its subscribers never wait for each other. The task maintains a single tree and
//! signals when it changes. Each subscriber keeps the last snapshot it saw, which shares all
//! unchanged data with the current tree, and computes a [`diff`] at its own pace. A subscriber
//! therefore never misses the latest state of a node.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot, watch};
use zk_client::__private::ClientExt as _;
use zk_client::{Client, ZPathBuf};

use self::task::CacheTask;
use self::tree::Tree;
use crate::error::Error;
use crate::session::{ConnectionMonitor, ConnectionState, with_unlimited_retry};
use crate::sync::RwLock;

pub(crate) mod diff;
#[cfg(test)]
mod model;
pub(crate) mod node;
mod planner;
pub(crate) mod record;
mod task;
pub(crate) mod tree;

/// The subtree to cache, and how to cache it.
#[derive(Clone, Debug)]
pub(crate) struct CacheScope {
    pub(crate) path: ZPathBuf,
    /// The maximum depth below `path`. Zero caches only the node at `path`.
    pub(crate) max_depth: usize,
    /// Whether to cache node data in addition to metadata.
    pub(crate) cache_data: bool,
    /// Whether to keep a node at `max_depth` in the cache when a single transaction deletes and
    /// recreates it. This costs one extra read per deletion.
    pub(crate) keep_replaced: bool,
    /// Whether to read the node at `path` periodically while it is missing. If it is created
    /// without read permission, ZooKeeper 3.8.4 and later send no event.
    pub(crate) poll_missing_root: bool,
    /// Whether a node that cannot be read gets a [placeholder](record::Record::placeholder) instead
    /// of being omitted. Nodes that are known to be ephemeral are still omitted.
    pub(crate) mark_unreadable: bool,
}

/// The synchronization state of a cache such as [`CuratorCache`](crate::cache::CuratorCache).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum CacheState {
    /// The initial load is in progress.
    Loading,
    /// The cache is fully loaded and up to date.
    ///
    /// A change becomes visible once its watch event has arrived and the node has been read.
    Live,
    /// The connection was lost, so the cache may be out of date.
    ///
    /// The cache keeps its contents in the meantime, and reloads as soon as the client reconnects.
    Stale,
    /// The server rejected a request to read or watch the cache's root node, or the reply exceeded
    /// the client's size limit. Servers older than ZooKeeper 3.6 always reject the watch. A
    /// missing chroot is reported in the same way.
    ///
    /// The cache retries with exponential backoff and keeps its current contents in the meantime.
    Refused(Error),
    /// The cache or its client was closed, or its runtime shut down. The contents no longer change.
    Closed,
}

impl CacheState {
    /// Returns `true` if the client is connected and the cache is up to date, apart from changes
    /// that are still in flight.
    pub fn is_live(&self) -> bool {
        matches!(self, Self::Live)
    }
}

impl fmt::Display for CacheState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Loading => f.write_str("loading"),
            Self::Live => f.write_str("live"),
            Self::Stale => f.write_str("stale"),
            Self::Refused(error) => write!(f, "refused: {error}"),
            Self::Closed => f.write_str("closed"),
        }
    }
}

/// A message to the cache task.
#[derive(Debug)]
enum Command {
    Sync(SyncWaiter),
    Close,
}

/// A channel used to notify a caller of `TreeCache::sync` that the cache has caught up.
type SyncWaiter = oneshot::Sender<()>;

/// The status of the cache. The cache task publishes it whenever the status or the tree changes.
#[derive(Clone, Debug, Default)]
struct CacheStatus {
    is_live: bool,
    /// The number of times that the cache has changed from live to stale.
    stale_count: u64,
    deletion_count: u64,
    error: Option<Error>,
}

impl CacheStatus {
    fn mark_stale(&mut self) {
        if self.is_live {
            self.stale_count += 1;
        }
        self.is_live = false;
    }
}

/// An owning handle to a running cache.
///
/// Dropping the last clone stops the cache task and removes its watches.
#[derive(Clone, Debug)]
pub(crate) struct TreeCache {
    watcher: TreeCacheWatcher,
    commands: mpsc::UnboundedSender<Command>,
}

/// A read-only handle to a cache. Unlike [`TreeCache`], it does not keep the cache running.
#[derive(Clone, Debug)]
pub(crate) struct TreeCacheWatcher {
    path: ZPathBuf,
    tree: Arc<RwLock<Tree>>,
    status: watch::Receiver<CacheStatus>,
    connection: ConnectionMonitor,
}

/// A point-in-time copy of the cache.
#[derive(Clone, Debug)]
pub(crate) struct TreeSnapshot {
    pub(crate) tree: Tree,
    /// Whether the cache was fully loaded and up to date when the snapshot was taken.
    pub(crate) is_live: bool,
    /// The number of times that the cache has changed from live to stale. If two snapshots have
    /// different counts, the cache was stale at some point between them.
    pub(crate) stale_count: u64,
    /// Increases whenever a node may have been deleted, even one that was never cached.
    #[cfg_attr(
        not(feature = "serde"),
        expect(dead_code, reason = "only configurations need it")
    )]
    pub(crate) deletion_count: u64,
}

impl TreeCache {
    /// Spawns the cache task. Must be called from within a tokio runtime.
    pub(crate) fn start(client: &Client, scope: CacheScope) -> Self {
        let tree = Arc::new(RwLock::new(Tree::new(scope.path.as_path())));
        let (status_tx, status) = watch::channel(CacheStatus::default());
        let (commands, command_rx) = mpsc::unbounded_channel();
        let watcher = TreeCacheWatcher {
            path: scope.path.clone(),
            tree: Arc::clone(&tree),
            status,
            connection: ConnectionMonitor::new(client),
        };
        let task = CacheTask::new(with_unlimited_retry(client), scope, tree, status_tx);
        tokio::spawn(task.run(command_rx));
        Self { watcher, commands }
    }

    pub(crate) fn watcher(&self) -> &TreeCacheWatcher {
        &self.watcher
    }

    /// Stops the cache task, even if other handles exist, and waits for it to exit.
    ///
    /// # Cancellation
    ///
    /// Once polled, the task stops even if the future is dropped.
    pub(crate) async fn close(&self) {
        // Sending fails only if the task has already exited.
        let _ = self.commands.send(Command::Close);
        let mut status = self.watcher.status.clone();
        while status.changed().await.is_ok() {}
    }

    /// Commits a no-op, so that the next [`sync`](Self::sync) brings in every write that has
    /// returned on any client. Like a sync, this fails as soon as the cache fails or is closed.
    ///
    /// `client` must be the cache's client or a view of it.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn commit_noop(&self, client: &Client) -> Result<(), Error> {
        let client = with_unlimited_retry(client);
        let path = self.watcher.path.as_path();
        let committed = tokio::select! {
            biased;
            failure = self.watcher.wait_error() => return Err(failure),
            committed = client.commit_noop(path) => committed,
        };
        committed.map_err(|error| Error::from_client(path, error))
    }

    /// Waits until the cache is as recent as a read after a sync. On Apache ZooKeeper, that can
    /// still be stale.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn sync(&self) -> Result<(), Error> {
        let (waiter, reached) = oneshot::channel();
        // If the task has exited, the waiter is dropped and `reached` fails below.
        let _ = self.commands.send(Command::Sync(waiter));
        tokio::select! {
            biased;
            reached = reached => reached.map_err(|_| self.watcher.closed_error()),
            failure = self.watcher.wait_error() => Err(failure),
        }
    }
}

impl TreeCacheWatcher {
    pub(crate) fn path(&self) -> &ZPathBuf {
        &self.path
    }

    /// Calls `f` on the current tree under the read lock, without taking a snapshot.
    pub(crate) fn with_tree<T>(&self, f: impl FnOnce(&Tree) -> T) -> T {
        f(&self.tree.read())
    }

    /// Returns the cache state.
    ///
    /// This also checks the connection, so a connection timeout is reported even if the cache task
    /// has not noticed it yet.
    pub(crate) fn state(&self) -> CacheState {
        let connection = self.connection.state();
        if connection.is_final() || self.status.has_changed().is_err() {
            return CacheState::Closed;
        }
        let status = self.status.borrow();
        match (&status.error, connection) {
            (Some(error), _) => CacheState::Refused(error.clone()),
            (None, ConnectionState::Connected(_)) if status.is_live => CacheState::Live,
            (None, _) if status.stale_count > 0 || status.is_live => CacheState::Stale,
            _ => CacheState::Loading,
        }
    }

    /// Waits until the cache is fully loaded and up to date.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) fn wait_live(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            // The cache may go live and then stale again before this task runs.
            let stale_count = self.status.borrow().stale_count;
            self.wait_until(|status| status.is_live || status.stale_count > stale_count)
                .await
        })
    }

    /// Waits until the initial load has completed. Unlike `wait_live`, this also succeeds if the
    /// cache has since become stale.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[cfg(feature = "discovery")]
    pub(crate) async fn wait_loaded(&self) -> Result<(), Error> {
        match self.error_if_client_closed() {
            Some(closed) => Err(closed),
            None => {
                self.wait_until(|status| status.is_live || status.stale_count > 0)
                    .await
            }
        }
    }

    /// Waits until `predicate` holds. Fails if the cache reports an error or closes first.
    async fn wait_until(&self, predicate: impl Fn(&CacheStatus) -> bool) -> Result<(), Error> {
        let mut status = self.status.clone();
        let status = status.wait_for(|status| predicate(status) || status.error.is_some());
        match status.await {
            // The last status of a stopped cache is no longer true.
            _ if self.status.has_changed().is_err() => Err(self.closed_error()),
            Ok(status) if predicate(&status) => Ok(()),
            Ok(status) => Err(status.error.clone().unwrap_or_else(|| self.closed_error())),
            Err(_) => Err(self.closed_error()),
        }
    }

    /// Waits until the cache reports an error or closes.
    async fn wait_error(&self) -> Error {
        let mut status = self.status.clone();
        let failure = status.wait_for(|status| status.error.is_some()).await;
        match failure.map(|status| status.error.clone()) {
            Ok(Some(error)) => error,
            _ => self.closed_error(),
        }
    }

    /// Returns a snapshot of the cache and marks the current status as seen.
    pub(crate) fn snapshot(&mut self) -> TreeSnapshot {
        // Read the status first: the tree may be newer than the status, but must never be older.
        let status = self.status.borrow_and_update().clone();
        TreeSnapshot {
            tree: self.with_tree(Tree::clone),
            is_live: status.is_live,
            stale_count: status.stale_count,
            deletion_count: status.deletion_count,
        }
    }

    /// Makes the next call to [`changed`](Self::changed) return immediately.
    #[cfg(feature = "serde")]
    pub(crate) fn mark_changed(&mut self) {
        self.status.mark_changed();
    }

    /// Waits until the cache may have changed since the last [`snapshot`](Self::snapshot).
    ///
    /// Returns `false` if the cache task has exited.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn changed(&mut self) -> bool {
        self.status.changed().await.is_ok()
    }

    /// Returns an error if the client is closed or has failed, which also stops the cache.
    pub(crate) fn error_if_client_closed(&self) -> Option<Error> {
        let has_ended = self.connection.state().is_final();
        has_ended.then(|| self.closed_error())
    }

    pub(crate) fn closed_error(&self) -> Error {
        Error::closed(self.connection.client(), &self.path)
    }
}
