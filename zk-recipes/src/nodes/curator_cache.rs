//! `CuratorCache`: the nodes below a path, in memory and equal to the server's.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use zk_client::{Client, IntoPath, ZPath};

use super::persistent_node::validate_path;
use crate::error::Error;
use crate::kit::stream::{Unfold, stream};
use crate::kit::tree_cache::diff::TreeDiff;
use crate::kit::tree_cache::node::CachedNode;
use crate::kit::tree_cache::tree::{Entry, Tree};
use crate::kit::tree_cache::{CacheScope, CacheState, TreeCache, TreeCacheWatcher};

/// The nodes below a path, in the memory of this process: a configuration, for example, or whatever is read more often than it changes.
/// Reading it asks no server. It follows the server through lost connections and sessions.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{CacheChange, CuratorCache};
///
/// client.create("/config/colour", "blue").with_parents().await?;
/// let cache = CuratorCache::start(&client, "/config")?;
/// cache.wait_live().await?; // everything is there
/// assert_eq!(cache.get("/config/colour").ok_or("no colour")?.data(), b"blue");
///
/// let mut changes = cache.changes();
/// while let Some(change) = changes.next().await.transpose()? {
///     match change {
///         CacheChange::Created(node) => println!("{} is there", node.path()),
///         CacheChange::Changed { old, new } => println!("{:?} is {:?} now", old.data(), new.data()),
///         CacheChange::Deleted(node) => println!("{} is gone", node.path()),
///         CacheChange::Stale => println!("cut off: changes are told later"),
///         CacheChange::Live => println!("this is all that the server has"),
///     }
/// #   if cache.state().is_live() { break; }
/// }
/// # Ok(()) }
/// ```
///
/// Below a number that clients add to, and below a typed node or a configuration, it also has ephemeral nodes `receipt-<uuid>`: one of each client that
/// has changed it.
///
/// There need not be a node at the path. Nodes that the client may not read are left out, and so is what is below them. Data that Java programs have
/// compressed are decompressed if the client does so (`Client::with_gzip`).
///
/// # Three caches of Curator in one
///
/// | Curator | here |
/// |---|---|
/// | `NodeCache` | [`single_node`](CuratorCacheBuilder::single_node); [`get`](Self::get) with the same path |
/// | `PathChildrenCache` | [`max_depth(1)`](CuratorCacheBuilder::max_depth); [`children`](Self::children) |
/// | `TreeCache` | as it comes, or with [`max_depth`](CuratorCacheBuilder::max_depth) |
/// | `Options.DO_NOT_CLEAR_ON_CLOSE` | a [`snapshot`](Self::snapshot) stays whatever becomes of the cache |
/// | `Options.COMPRESSED_DATA` | a client that decompresses |
/// | `CuratorCacheStorage.dataNotCached()` | [`without_data`](CuratorCacheBuilder::without_data) |
/// | listeners | [`changes`](Self::changes); `initialized` is the first [`CacheChange::Live`] |
///
/// # How it follows the server
///
/// One persistent recursive watch tells which nodes to read again. Servers before ZooKeeper 3.6 have none: there each node gets one-shot
/// watches. After a lost connection every node is read again, and what changed meanwhile is told as any other change; a node that was
/// deleted and created again is told as both.
///
/// A clone is the same cache. Dropping the last one removes its watches. It is a handle of its client, which ends with the last of them.
#[derive(Clone, Debug)]
#[must_use = "a cache that is dropped ends"]
#[doc(alias("NodeCache", "PathChildrenCache", "TreeCache", "CuratorCacheBridge"))]
pub struct CuratorCache {
    cache: TreeCache,
}

/// A [`CuratorCache`] being described. From [`CuratorCache::builder`].
#[derive(Clone, Debug)]
#[must_use = "nothing is read before start()"]
pub struct CuratorCacheBuilder {
    client: Client,
    path: String,
    max_depth: usize,
    cache_data: bool,
}

impl CuratorCache {
    /// Follows a node and everything below it. See [`start`](CuratorCacheBuilder::start) of the builder.
    ///
    /// # Errors
    ///
    /// As there.
    ///
    /// # Panics
    ///
    /// As there.
    #[doc(alias = "build")]
    pub fn start<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).start()
    }

    /// With options.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> CuratorCacheBuilder {
        CuratorCacheBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            max_depth: usize::MAX,
            cache_data: true,
        }
    }

    /// The topmost node.
    pub fn path(&self) -> ZPath<'_> {
        self.cache.watcher().path().as_path()
    }

    /// Whether it is equal to the server, at this moment.
    pub fn state(&self) -> CacheState {
        self.cache.watcher().state()
    }

    /// Waits until everything is there: at the start, and after a lost connection.
    ///
    /// # Errors
    ///
    /// [`Request`](crate::ErrorKind::Request): a server refuses the topmost node. The cache goes on trying, and this can be called again.
    /// [`Closed`](crate::ErrorKind::Closed).
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias("initialized", "start"))]
    pub async fn wait_live(&self) -> Result<(), Error> {
        self.cache.watcher().wait_live().await
    }

    /// Waits until the cache has every change that was made before this was called, by whatever client. It asks the server how far the
    /// cache has to come.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let cache = zk_recipes::CuratorCache::start(&client, "/config")?;
    /// client.create("/config", "on").await?;
    /// cache.catch_up().await?;
    /// assert_eq!(cache.get("/config").ok_or("missing")?.data(), b"on");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`wait_live`](Self::wait_live).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn sync(&self) -> Result<(), Error> {
        self.cache.sync().await
    }

    /// A node; `None` if there is none.
    pub fn get<'p>(&self, path: impl IntoPath<'p>) -> Option<CachedNode> {
        let path = path.into_path();
        self.cache.watcher().with_tree(|tree| get(tree, &path))
    }

    /// The children of a node, in the order of their names; none where there is no node. To look at many, take a
    /// [`snapshot`](Self::snapshot).
    #[doc(alias = "getCurrentChildren")]
    pub fn children<'p>(&self, path: impl IntoPath<'p>) -> Vec<CachedNode> {
        let path = path.into_path();
        let watcher = self.cache.watcher();
        watcher.with_tree(|tree| children(tree, &path).collect())
    }

    /// Everything as it is now. This copies nothing, and does not change any more: look at it for as long as you like, also when the
    /// cache has ended.
    #[doc(alias("stream", "getCurrentData"))]
    pub fn snapshot(&self) -> CacheSnapshot {
        CacheSnapshot {
            tree: self.cache.watcher().with_tree(Tree::clone),
        }
    }

    /// Follows the changes: a stream of one's own that yields what is there first, then [`Live`](CacheChange::Live), and then what changes.
    ///
    /// A reader that is slower than the changes is told of the last of them for each node, and of no other. Nothing is queued for it: it
    /// has the memory of the nodes as it was told of them last.
    #[doc(alias("listenable", "CuratorCacheListener", "getListenable"))]
    pub fn changes(&self) -> CacheChanges {
        let watcher = self.cache.watcher().clone();
        let subscriber = Subscriber {
            seen: Tree::new(watcher.path().as_path()),
            watcher,
            is_live: false,
            stale_count: 0,
            is_first: true,
        };
        CacheChanges {
            items: ChangeBuffer {
                ready: VecDeque::new(),
                next: Unfold::new(Some(subscriber), |source| Box::pin(next_changes(source))),
            },
        }
    }
}

impl CuratorCacheBuilder {
    /// The node at the path, and nothing below it.
    #[doc(alias("SINGLE_NODE_CACHE", "NodeCache"))]
    pub fn single_node(self) -> Self {
        self.max_depth(0)
    }

    /// So many levels below the path: with 1 the node there and its children.
    #[doc(alias = "PathChildrenCache")]
    pub fn max_depth(mut self, levels: usize) -> Self {
        self.max_depth = levels;
        self
    }

    /// Keeps the metadata of nodes, and not their data, which are read all the same.
    #[doc(alias("dataNotCached", "setCacheData"))]
    pub fn without_data(mut self) -> Self {
        self.cache_data = false;
        self
    }

    /// Begins to read and to follow the nodes. Returns at once; [`wait_live`](CuratorCache::wait_live) waits until everything is there.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath): the path is malformed.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with a timer.
    pub fn start(self) -> Result<CuratorCache, Error> {
        let scope = CacheScope {
            path: validate_path(&self.path)?,
            max_depth: self.max_depth,
            cache_data: self.cache_data,
            keep_replaced: false,
        };
        Ok(CuratorCache {
            cache: TreeCache::start(&self.client, scope),
        })
    }
}

fn get(tree: &Tree, path: &str) -> Option<CachedNode> {
    let (prefix, entry) = tree.find(path)?;
    Some(CachedNode::new(prefix, &entry.record))
}

fn children<'t>(tree: &'t Tree, path: &str) -> impl Iterator<Item = CachedNode> + use<'t> {
    let dir = tree.get(path).and_then(|entry| entry.children.as_ref());
    dir.into_iter().flat_map(|dir| {
        let node = |entry: &Entry| CachedNode::new(&dir.prefix, &entry.record);
        dir.entries().map(node)
    })
}

/// All nodes of a [`CuratorCache`] at one moment. From [`CuratorCache::snapshot`]. A clone costs nothing.
#[derive(Clone, Debug)]
pub struct CacheSnapshot {
    tree: Tree,
}

impl CacheSnapshot {
    /// A node; `None` if there was none.
    pub fn get<'p>(&self, path: impl IntoPath<'p>) -> Option<CachedNode> {
        get(&self.tree, &path.into_path())
    }

    /// The children of a node, in the order of their names.
    pub fn children<'s, 'p, P: IntoPath<'p>>(
        &'s self,
        path: P,
    ) -> impl Iterator<Item = CachedNode> + use<'s, 'p, P> {
        children(&self.tree, &path.into_path())
    }

    /// All nodes, each before those below it.
    pub fn iter(&self) -> impl Iterator<Item = CachedNode> {
        let nodes = self.tree.walk();
        nodes.map(|(prefix, entry)| CachedNode::new(prefix, &entry.record))
    }

    /// How many nodes there are.
    #[doc(alias = "size")]
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// What a [`CuratorCache`] tells. What has changed at once, as far as its reader knows, is told so: first what was deleted, a node behind
/// those below it; then what was created or written, in the order in which that happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CacheChange {
    /// A node is there that was not, or is another one than was there.
    #[doc(alias("NODE_CREATED", "NODE_ADDED", "CHILD_ADDED"))]
    Created(CachedNode),
    /// The data of a node were written.
    #[doc(alias("NODE_CHANGED", "NODE_UPDATED", "CHILD_UPDATED"))]
    Changed {
        /// As this reader was told of it last: `stat().version` says how many writes came between.
        old: CachedNode,
        /// As it is now.
        new: CachedNode,
    },
    /// A node is gone; this is how it was.
    #[doc(alias("NODE_DELETED", "NODE_REMOVED", "CHILD_REMOVED"))]
    Deleted(CachedNode),
    /// The connection is lost, or changes may have gone by unseen: what was told may be old. What changed is told when it is known.
    #[doc(alias("CONNECTION_SUSPENDED", "CONNECTION_LOST"))]
    Stale,
    /// All that the server has was told. The first one ends the initial state.
    #[doc(alias("INITIALIZED", "CONNECTION_RECONNECTED"))]
    Live,
}

/// The changes of a [`CuratorCache`], one after the other. From [`CuratorCache::changes`]. They end with the cache, which its streams do
/// not keep. If the client was closed, an error that says so is the last item.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct CacheChanges {
    items: ChangeBuffer,
}

stream! {
    /// The next change, or why there are no more; `None` after that.
    CacheChanges, Result<CacheChange, Error>
}

#[derive(Debug)]
struct ChangeBuffer {
    ready: VecDeque<CacheChange>,
    next: Unfold<Option<Subscriber>, Result<VecDeque<CacheChange>, Error>>,
}

impl ChangeBuffer {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<CacheChange, Error>>> {
        loop {
            if let Some(change) = self.ready.pop_front() {
                return Poll::Ready(Some(Ok(change)));
            }
            match std::task::ready!(self.next.poll_next(cx)) {
                Some(Ok(changes)) => self.ready = changes,
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}

/// What the reader of a stream was told.
#[derive(Debug)]
struct Subscriber {
    watcher: TreeCacheWatcher,
    seen: Tree,
    is_live: bool,
    stale_count: u64,
    is_first: bool,
}

async fn next_changes(
    subscriber: Option<Subscriber>,
) -> Option<(Result<VecDeque<CacheChange>, Error>, Option<Subscriber>)> {
    let mut subscriber = subscriber?;
    if !std::mem::take(&mut subscriber.is_first) && !subscriber.watcher.changed().await {
        let closed = subscriber.watcher.error_if_client_closed()?;
        return Some((Err(closed), None));
    }
    let changes = subscriber.collect_changes();
    Some((Ok(changes), Some(subscriber)))
}

impl Subscriber {
    fn collect_changes(&mut self) -> VecDeque<CacheChange> {
        let snapshot = self.watcher.snapshot();
        let mut changes = VecDeque::new();
        if self.is_live && (!snapshot.is_live || snapshot.stale_count != self.stale_count) {
            changes.push_back(CacheChange::Stale);
            self.is_live = false;
        }
        let TreeDiff { deleted, upserted } = TreeDiff::between(&self.seen, &snapshot.tree);
        changes.extend(deleted.into_iter().map(CacheChange::Deleted));
        changes.extend(upserted.into_iter().map(|(old, new)| match old {
            Some(old) => CacheChange::Changed { old, new },
            None => CacheChange::Created(new),
        }));
        if snapshot.is_live && !self.is_live {
            changes.push_back(CacheChange::Live);
        }
        (self.is_live, self.stale_count, self.seen) =
            (snapshot.is_live, snapshot.stale_count, snapshot.tree);
        changes
    }
}
