//! A mirror: the nodes below a path, kept equal to what the server has.
//!
//! | question | decided in | pure |
//! |---|---|---|
//! | Which nodes are read, and when? What does an answer mean that events have overtaken? | [`reading`] | yes |
//! | What has changed since somebody looked? | [`difference`] | yes |
//! | How can somebody go on looking at the nodes while they change? | [`tree`] | yes |
//! | In how many bytes is a node kept? | [`record`] | yes |
//! | Who asks the server, hears of changes, and tells others? | [`keeper`], a task | |
//!
//! `model` tries all of it, but for the task, with random histories of a server that loses connections.
//!
//! The task holds nobody up and is held up by nobody. It keeps one tree, and says that it has changed. Whoever follows the changes has a
//! copy of the tree as he saw it last, which shares with the newest all that is the same, and looks for the [`difference`] when he has
//! time. So nothing has to be queued for him, and the last state of a node never passes him by.

use std::sync::{Arc, PoisonError, RwLock};

use tokio::sync::{mpsc, oneshot, watch};
use zk_client::{Client, ZPathBuf};

use self::keeper::Keeper;
use self::tree::Tree;
use super::connection::{Connection, ConnectionState};
use super::views::patient;
use crate::error::{Error, ErrorKind};

pub(crate) mod difference;
mod keeper;
#[cfg(test)]
mod model;
pub(crate) mod node;
mod oneshot_watches;
mod reading;
pub(crate) mod record;
pub(crate) mod tree;

/// Which nodes are mirrored.
#[derive(Clone, Debug)]
pub(crate) struct Scope {
    pub(crate) path: ZPathBuf,
    /// How far below the path; 0 is the node there and nothing else.
    pub(crate) depth: usize,
    /// Whether their data are kept.
    pub(crate) has_data: bool,
    /// Whether a node at that depth is never missing while it is replaced in one transaction. A deletion costs a read then.
    pub(crate) keeps_replaced: bool,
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
type Caller = oneshot::Sender<()>;

#[derive(Debug)]
struct Shared {
    tree: RwLock<Tree>,
}

/// What the keeper says. Each time that it says something the tree may have changed.
#[derive(Clone, Debug, Default)]
struct Told {
    is_live: bool,
    /// How often it was live, and then was not.
    lapses: u64,
    refused: Option<Error>,
}

impl Told {
    fn lapse(&mut self) {
        self.lapses += u64::from(self.is_live);
        self.is_live = false;
    }
}

/// A mirror that is kept. Dropping the last clone ends that, and removes its watches.
#[derive(Clone, Debug)]
pub(crate) struct Mirror {
    watcher: MirrorWatcher,
    calls: mpsc::UnboundedSender<Caller>,
}

/// Sees a mirror, and does not keep it.
#[derive(Clone, Debug)]
pub(crate) struct MirrorWatcher {
    path: ZPathBuf,
    shared: Arc<Shared>,
    told: watch::Receiver<Told>,
    connection: Connection,
}

/// What is there at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Look {
    pub(crate) tree: Tree,
    /// Whether this is all that the server has.
    pub(crate) is_live: bool,
    /// Another number than the last time says that it was not, in between.
    pub(crate) lapses: u64,
}

impl Mirror {
    /// Needs a runtime.
    pub(crate) fn start(client: &Client, scope: Scope) -> Self {
        let shared = Arc::new(Shared {
            tree: RwLock::new(Tree::new(scope.path.as_path())),
        });
        let (tells, told) = watch::channel(Told::default());
        let (calls, called) = mpsc::unbounded_channel();
        let watcher = MirrorWatcher {
            path: scope.path.clone(),
            shared: Arc::clone(&shared),
            told,
            connection: Connection::new(client),
        };
        let keeper = Keeper::new(patient(client), scope, shared, tells);
        tokio::spawn(keeper.run(called));
        Self { watcher, calls }
    }

    pub(crate) fn watcher(&self) -> &MirrorWatcher {
        &self.watcher
    }

    /// Waits until everything is there that happened before this was called.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn catch_up(&self) -> Result<(), Error> {
        let (caller, reached) = oneshot::channel();
        // A keeper that is gone drops the caller.
        let _ = self.calls.send(caller);
        tokio::select! {
            biased;
            reached = reached => reached.map_err(|_| self.watcher.closed()),
            refused = self.watcher.refused() => Err(refused),
        }
    }
}

impl MirrorWatcher {
    pub(crate) fn path(&self) -> &ZPathBuf {
        &self.path
    }

    /// Looks at the tree without a copy.
    pub(crate) fn with<T>(&self, look: impl FnOnce(&Tree) -> T) -> T {
        look(
            &self
                .shared
                .tree
                .read()
                .unwrap_or_else(PoisonError::into_inner),
        )
    }

    /// By the client's clock, too.
    pub(crate) fn state(&self) -> CacheState {
        let now = self.connection.now();
        if now == ConnectionState::Closed || self.told.has_changed().is_err() {
            return CacheState::Closed;
        }
        let told = self.told.borrow();
        match (&told.refused, now) {
            (Some(error), _) => CacheState::Refused(error.clone()),
            (None, ConnectionState::Connected(_)) if told.is_live => CacheState::Live,
            (None, _) if told.lapses > 0 || told.is_live => CacheState::Stale,
            _ => CacheState::Loading,
        }
    }

    /// Waits until everything is there.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn live(&self) -> Result<(), Error> {
        self.until(|told| told.is_live).await
    }

    /// Waits until everything was there once. What is there now may be old.
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[cfg(feature = "discovery")]
    pub(crate) async fn loaded(&self) -> Result<(), Error> {
        match self.client_closed() {
            Some(closed) => Err(closed),
            None => self.until(|told| told.is_live || told.lapses > 0).await,
        }
    }

    /// Waits until it is so, or a refusal keeps it from being so.
    async fn until(&self, is_so: impl Fn(&Told) -> bool) -> Result<(), Error> {
        let mut told = self.told.clone();
        let told = told.wait_for(|told| is_so(told) || told.refused.is_some());
        match told.await {
            Ok(told) if is_so(&told) => Ok(()),
            Ok(told) => Err(told.refused.clone().unwrap_or_else(|| self.closed())),
            Err(_) => Err(self.closed()),
        }
    }

    /// Waits for a refusal.
    async fn refused(&self) -> Error {
        let mut told = self.told.clone();
        let refused = told.wait_for(|told| told.refused.is_some()).await;
        match refused.map(|told| told.refused.clone()) {
            Ok(Some(error)) => error,
            _ => self.closed(),
        }
    }

    /// What is there now.
    pub(crate) fn look(&mut self) -> Look {
        // First: the tree may be newer than what is said of it, not older.
        let (is_live, lapses) = {
            let told = self.told.borrow_and_update();
            (told.is_live, told.lapses)
        };
        Look {
            tree: self.with(Tree::clone),
            is_live,
            lapses,
        }
    }

    /// Waits until there may be something new since the last [`look`](Self::look); false if there will be nothing any more.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn changed(&mut self) -> bool {
        self.told.changed().await.is_ok()
    }

    /// An error if the mirror has ended with its client.
    pub(crate) fn client_closed(&self) -> Option<Error> {
        (self.connection.now() == ConnectionState::Closed).then(|| self.closed())
    }

    fn closed(&self) -> Error {
        Error::new(self.path.as_str(), ErrorKind::Closed)
    }
}
