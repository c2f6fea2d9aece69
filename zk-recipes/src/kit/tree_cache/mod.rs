//! A mirror: the nodes below a path, kept equal to what the server has.
//!
//! | question | decided in | pure |
//! |---|---|---|
//! | Which nodes are read, and when? What does an answer mean that events have overtaken? | [`planner`] | yes |
//! | What has changed since somebody looked? | [`diff`] | yes |
//! | How can somebody go on looking at the nodes while they change? | [`tree`] | yes |
//! | In how many bytes is a node kept? | [`record`] | yes |
//! | Who asks the server, hears of changes, and tells others? | [`task`], a task | |
//!
//! `model` tries all of it, but for the task, with random histories of a server that loses connections.
//!
//! The task holds nobody up and is held up by nobody. It keeps one tree, and says that it has changed. Whoever follows the changes has a
//! copy of the tree as he saw it last, which shares with the newest all that is the same, and looks for the [`diff`] when he has
//! time. So nothing has to be queued for him, and the last state of a node never passes him by.

use std::sync::{Arc, PoisonError, RwLock};

use tokio::sync::{mpsc, oneshot, watch};
use zk_client::{Client, ZPathBuf};

use self::task::CacheTask;
use self::tree::Tree;
use super::client_views::with_unlimited_retry;
use super::connection::{ConnectionMonitor, ConnectionState};
use crate::error::{Error, ErrorKind};

pub(crate) mod diff;
#[cfg(test)]
mod model;
pub(crate) mod node;
mod oneshot_watches;
mod planner;
pub(crate) mod record;
mod task;
pub(crate) mod tree;

/// Which nodes are mirrored.
#[derive(Clone, Debug)]
pub(crate) struct CacheScope {
    pub(crate) path: ZPathBuf,
    /// How far below the path; 0 is the node there and nothing else.
    pub(crate) max_depth: usize,
    /// Whether their data are kept.
    pub(crate) cache_data: bool,
    /// Whether a node at that depth is never missing while it is replaced in one transaction. A deletion costs a read then.
    pub(crate) keep_replaced: bool,
}

/// Whether a mirror, and with it a [`CuratorCache`](crate::CuratorCache), is equal to the server.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum CacheState {
    /// The nodes are being read for the first time.
    Loading,
    /// Everything is there. A change is there as soon as the server has told of it, and the node was read.
    Live,
    /// It has what was there before the connection was lost, or more. Everything is read again as soon as there is a connection.
    Stale,
    /// A server refuses to let the topmost node be read or watched, or an answer is longer than the client takes. It is tried again, less
    /// and less often. Until then everything stays as it is.
    Refused(Error),
    /// The cache or the client was closed, or its runtime has ended. Everything stays as it is.
    Closed,
}

impl CacheState {
    /// Whether it is equal to the server, as far as a client with a connection can know.
    pub fn is_live(&self) -> bool {
        matches!(self, Self::Live)
    }
}

/// Waits for a mark.
type SyncWaiter = oneshot::Sender<()>;

#[derive(Debug)]
struct Shared {
    tree: RwLock<Tree>,
}

/// What the keeper says. Each time that it says something the tree may have changed.
#[derive(Clone, Debug, Default)]
struct CacheStatus {
    is_live: bool,
    /// How often it was live, and then was not.
    stale_count: u64,
    error: Option<Error>,
}

impl CacheStatus {
    fn mark_stale(&mut self) {
        self.stale_count += u64::from(self.is_live);
        self.is_live = false;
    }
}

/// A mirror that is kept. Dropping the last clone ends that, and removes its watches.
#[derive(Clone, Debug)]
pub(crate) struct TreeCache {
    watcher: TreeCacheWatcher,
    sync_requests: mpsc::UnboundedSender<SyncWaiter>,
}

/// Sees a mirror, and does not keep it.
#[derive(Clone, Debug)]
pub(crate) struct TreeCacheWatcher {
    path: ZPathBuf,
    shared: Arc<Shared>,
    status: watch::Receiver<CacheStatus>,
    connection: ConnectionMonitor,
}

/// What is there at one moment.
#[derive(Clone, Debug)]
pub(crate) struct TreeSnapshot {
    pub(crate) tree: Tree,
    /// Whether this is all that the server has.
    pub(crate) is_live: bool,
    /// Another number than the last time says that it was not, in between.
    pub(crate) stale_count: u64,
}

impl TreeCache {
    /// Needs a runtime.
    pub(crate) fn start(client: &Client, scope: CacheScope) -> Self {
        let shared = Arc::new(Shared {
            tree: RwLock::new(Tree::new(scope.path.as_path())),
        });
        let (status_tx, status) = watch::channel(CacheStatus::default());
        let (sync_requests, sync_rx) = mpsc::unbounded_channel();
        let watcher = TreeCacheWatcher {
            path: scope.path.clone(),
            shared: Arc::clone(&shared),
            status,
            connection: ConnectionMonitor::new(client),
        };
        let task = CacheTask::new(with_unlimited_retry(client), scope, shared, status_tx);
        tokio::spawn(task.run(sync_rx));
        Self {
            watcher,
            sync_requests,
        }
    }

    pub(crate) fn watcher(&self) -> &TreeCacheWatcher {
        &self.watcher
    }

    /// Waits until everything is there that happened before this was called.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn sync(&self) -> Result<(), Error> {
        let (waiter, reached) = oneshot::channel();
        // A keeper that is gone drops the caller.
        let _ = self.sync_requests.send(waiter);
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

    /// Looks at the tree without a copy.
    pub(crate) fn with_tree<T>(&self, f: impl FnOnce(&Tree) -> T) -> T {
        f(&self
            .shared
            .tree
            .read()
            .unwrap_or_else(PoisonError::into_inner))
    }

    /// By the client's clock, too.
    pub(crate) fn state(&self) -> CacheState {
        let connection = self.connection.state();
        if connection == ConnectionState::Closed || self.status.has_changed().is_err() {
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

    /// Waits until everything is there.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn wait_live(&self) -> Result<(), Error> {
        self.wait_until(|status| status.is_live).await
    }

    /// Waits until everything was there once. What is there now may be old.
    ///
    /// # Cancellation
    ///
    /// Safe.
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

    /// Waits until it is so, or a refusal keeps it from being so.
    async fn wait_until(&self, predicate: impl Fn(&CacheStatus) -> bool) -> Result<(), Error> {
        let mut status = self.status.clone();
        let status = status.wait_for(|status| predicate(status) || status.error.is_some());
        match status.await {
            Ok(status) if predicate(&status) => Ok(()),
            Ok(status) => Err(status.error.clone().unwrap_or_else(|| self.closed_error())),
            Err(_) => Err(self.closed_error()),
        }
    }

    /// Waits for a refusal.
    async fn wait_error(&self) -> Error {
        let mut status = self.status.clone();
        let failure = status.wait_for(|status| status.error.is_some()).await;
        match failure.map(|status| status.error.clone()) {
            Ok(Some(error)) => error,
            _ => self.closed_error(),
        }
    }

    /// What is there now.
    pub(crate) fn snapshot(&mut self) -> TreeSnapshot {
        // First: the tree may be newer than what is said of it, not older.
        let (is_live, stale_count) = {
            let status = self.status.borrow_and_update();
            (status.is_live, status.stale_count)
        };
        TreeSnapshot {
            tree: self.with_tree(Tree::clone),
            is_live,
            stale_count,
        }
    }

    /// Waits until there may be something new since the last [`snapshot`](Self::snapshot); false if there will be nothing any more.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn changed(&mut self) -> bool {
        self.status.changed().await.is_ok()
    }

    /// An error if the mirror has ended with its client.
    pub(crate) fn error_if_client_closed(&self) -> Option<Error> {
        (self.connection.state() == ConnectionState::Closed).then(|| self.closed_error())
    }

    fn closed_error(&self) -> Error {
        Error::new(self.path.as_str(), ErrorKind::Closed)
    }
}
