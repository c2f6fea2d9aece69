//! The [`CuratorCache`] recipe, which keeps an in-memory copy of a subtree.

use zk_client::{Client, ErrorCode, IntoPath, ZPath};

use crate::cache::tree_cache::diff::TreeDiff;
use crate::cache::tree_cache::node::CachedNode;
use crate::cache::tree_cache::tree::{Entry, Tree};
use crate::cache::tree_cache::{CacheScope, CacheState, TreeCache, TreeCacheWatcher};
use crate::debug::debug_fields;
use crate::error::Error;
use crate::operation::Operation;
use crate::stream::Changes;
use crate::znode::validate_path;

/// An in-memory copy of a subtree that is kept in sync with the server.
///
/// Use it for configuration or other data that is read more often than it changes. Reads are served
/// locally. The cache recovers from connection loss and session expiry automatically.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::cache::{CacheChange, CuratorCache};
///
/// client.create("/config/color", "blue").with_parents().await?;
/// let cache = CuratorCache::start(&client, "/config")?;
/// cache.wait_live().await?; // wait for the initial load
/// assert_eq!(cache.get("/config/color").ok_or("not cached")?.data(), b"blue");
///
/// let mut changes = cache.changes();
/// while let Some(change) = changes.next().await.transpose()? {
///     match change {
///         CacheChange::Created(node) => println!("created {}", node.path()),
///         CacheChange::Changed { old, new } => println!("{:?} -> {:?}", old.data(), new.data()),
///         CacheChange::Deleted(node) => println!("deleted {}", node.path()),
///         CacheChange::Stale => println!("disconnected; the cache may be stale"),
///         CacheChange::Live => println!("in sync with the server"),
///         _ => {}
///     }
/// #   if cache.state().is_live() { break; }
/// }
/// # Ok(()) }
/// ```
///
/// The root node does not have to exist. Nodes that the client cannot read, because of their ACL or
/// size or because they are corrupt, are omitted along with their descendants. Data compressed by
/// Java programs is decompressed if the client has compression enabled (`Client::with_gzip`).
///
/// The atomic counter, typed node and configuration recipes create an ephemeral child named
/// `commit-<uuid>` for each client that has modified the value. The client uses this node to find
/// out whether a write committed. These nodes appear in the cache like any other node.
///
/// # Curator equivalents
///
/// This type replaces Curator's three older caches as well as its `CuratorCache`:
///
/// * `NodeCache`: use [`single_node`](CuratorCacheBuilder::single_node), and call
///   [`get`](Self::get) with the same path.
/// * `PathChildrenCache`: use [`max_depth(1)`](CuratorCacheBuilder::max_depth) and
///   [`children`](Self::children).
/// * `TreeCache`: use the defaults, or set [`max_depth`](CuratorCacheBuilder::max_depth).
/// * `Options.DO_NOT_CLEAR_ON_CLOSE`: take a [`snapshot`](Self::snapshot), which outlives the
///   cache.
/// * `Options.COMPRESSED_DATA`: use a client with compression enabled.
/// * `CuratorCacheStorage.dataNotCached()`: use
///   [`without_data`](CuratorCacheBuilder::without_data).
/// * Listeners: use [`changes`](Self::changes). The first [`CacheChange::Live`] corresponds to
///   `initialized`.
///
/// # Synchronization
///
/// The cache sets one persistent recursive watch and rereads each node for which it receives an
/// event. This requires ZooKeeper 3.6 or later. After a connection loss, or if the cache falls more
/// than 10,000 events behind, the cache rereads every node and reports
/// the differences as ordinary changes. A node that was deleted and recreated in the meantime is
/// reported as a deletion and a creation.
///
/// Clones share the same cache. It runs until it is [closed](Self::close), or until every clone and
/// [change stream](Self::changes) is dropped. The cache holds a client handle, which keeps the
/// client open.
#[derive(Clone)]
#[must_use = "the cache stops updating when it is dropped"]
#[doc(alias("NodeCache", "PathChildrenCache", "TreeCache", "CuratorCacheBridge"))]
pub struct CuratorCache {
    client: Client,
    cache: TreeCache,
}

debug_fields!(CuratorCache, |cache| { path: cache.path() });

/// A builder for a [`CuratorCache`].
///
/// Created by [`CuratorCache::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct CuratorCacheBuilder {
    client: Client,
    path: String,
    max_depth: usize,
    cache_data: bool,
}

impl CuratorCache {
    /// Starts caching the node at `path` and all its descendants.
    ///
    /// # Errors
    ///
    /// See [`CuratorCacheBuilder::start`].
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    #[doc(alias = "build")]
    pub fn start<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).start()
    }

    /// Returns a builder for a cache rooted at `path`.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> CuratorCacheBuilder {
        CuratorCacheBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            max_depth: usize::MAX,
            cache_data: true,
        }
    }

    /// Returns the path of the cache's root node.
    pub fn path(&self) -> ZPath<'_> {
        self.cache.watcher().path().as_path()
    }

    /// Returns the current state, which indicates whether the cache is in sync with the server.
    pub fn state(&self) -> CacheState {
        self.cache.watcher().state()
    }

    /// Waits until the cache is fully loaded, either initially or after a connection loss.
    ///
    /// A live cache [can still lag](crate#stale-reads) other clients' writes. Use
    /// [`sync`](Self::sync) to wait for those.
    ///
    /// # Errors
    ///
    /// * [`Request`](crate::error::ErrorKind::Request) if the server rejects the request for the
    ///   root node or is older than ZooKeeper 3.6, or if the client's chroot is missing. The cache
    ///   keeps retrying, so this method can be called again.
    /// * [`Closed`](crate::error::ErrorKind::Closed) if the cache or the client is closed.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias("initialized", "start"))]
    pub async fn wait_live(&self) -> Result<(), Error> {
        self.cache.watcher().wait_live().await
    }

    /// Waits until the cache reflects every change that any client made before this call.
    ///
    /// Use this before a read that must see the latest data. Each call commits a
    /// [no-op](crate#stale-reads), which every member logs as a transaction, and then syncs.
    ///
    /// The server reports no changes to a node that this client may no longer read, so such a node
    /// keeps its cached data.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let cache = zk_recipes::cache::CuratorCache::start(&client, "/config")?;
    /// client.create("/config", "on").await?;
    /// cache.sync().await?;
    /// assert_eq!(cache.get("/config").ok_or("missing")?.data(), b"on");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// See [`wait_live`](Self::wait_live). Also fails as [unreachable](Error::is_unreachable) if
    /// the retry policy gives up or the [timeout](Operation::timeout) elapses.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn sync(&self) -> Operation<'_, ()> {
        Operation::read(&self.client, self.path().as_str(), async {
            self.cache.commit_noop(&self.client).await?;
            self.cache.sync().await
        })
    }

    /// Like [`sync`](Self::sync), but logs no transaction, so the cache can still be stale on
    /// Apache ZooKeeper.
    #[cfg(any(feature = "jobs", feature = "partitions"))]
    pub(crate) fn sync_without_commit(&self) -> Operation<'_, ()> {
        Operation::read(&self.client, self.path().as_str(), self.cache.sync())
    }

    /// Stops the cache, including its clones, and removes its watch in the background.
    ///
    /// The cached nodes remain readable. Change streams end after their pending changes.
    ///
    /// # Errors
    ///
    /// Needs no server, so it fails only if the cache's runtime is stalled for the whole
    /// [timeout](Operation#shutdown).
    ///
    /// # Cancellation
    ///
    /// Once polled, the cache stops even if the operation is dropped.
    pub fn close(&self) -> Operation<'_, ()> {
        Operation::shutdown(&self.client, self.path().as_str(), async {
            self.cache.close().await;
            Ok(())
        })
    }

    /// Returns the node at `path`, or `None` if it is not in the cache.
    ///
    /// The result [may be stale](crate#stale-reads), unless you call [`sync`](Self::sync) first.
    pub fn get<'p>(&self, path: impl IntoPath<'p>) -> Option<CachedNode> {
        let path = path.into_path();
        self.cache.watcher().with_tree(|tree| get(tree, &path))
    }

    /// Returns the children of the node at `path`, sorted by name.
    ///
    /// The result is empty if the node is not in the cache. To read many nodes, take a
    /// [`snapshot`](Self::snapshot) instead.
    ///
    /// The result [may be stale](crate#stale-reads), unless you call [`sync`](Self::sync) first.
    #[doc(alias = "getCurrentChildren")]
    pub fn children<'p>(&self, path: impl IntoPath<'p>) -> Vec<CachedNode> {
        let path = path.into_path();
        let watcher = self.cache.watcher();
        watcher.with_tree(|tree| children(tree, &path).collect())
    }

    /// Returns an immutable snapshot of the cache.
    ///
    /// Taking a snapshot does not copy any nodes. The snapshot can be kept indefinitely, even after
    /// the cache has stopped.
    ///
    /// The result [may be stale](crate#stale-reads), unless you call [`sync`](Self::sync) first.
    #[doc(alias("stream", "getCurrentData"))]
    pub fn snapshot(&self) -> CacheSnapshot {
        CacheSnapshot {
            tree: self.cache.watcher().with_tree(Tree::clone),
        }
    }

    /// Returns a new stream of changes to the cache. Each stream receives changes independently.
    ///
    /// The stream first yields the existing nodes, then [`Live`](CacheChange::Live), then each
    /// subsequent change.
    ///
    /// Unread changes are [buffered](Changes#buffering). Once the buffer is full, only the
    /// latest change to each node is reported. The stream keeps the cache running.
    ///
    /// The stream ends when the cache is [closed](Self::close), or with an error when the client
    /// is. If the server is unsupported or the client's chroot is missing, the stream yields that
    /// error once, and then waits for an upgrade or for the chroot.
    #[doc(alias("listenable", "CuratorCacheListener", "getListenable"))]
    pub fn changes(&self) -> Changes<Result<CacheChange, Error>> {
        let watcher = self.cache.watcher().clone();
        let subscriber = Subscriber {
            seen: Tree::new(watcher.path().as_path()),
            watcher,
            _cache: self.cache.clone(),
            is_live: false,
            stale_count: 0,
            has_reported_refusal: false,
            ready: None,
        };
        Changes::buffered(Some(subscriber), next_change)
    }
}

impl CuratorCacheBuilder {
    /// Caches only the root node, without its descendants.
    #[doc(alias("SINGLE_NODE_CACHE", "NodeCache"))]
    pub fn single_node(self) -> Self {
        self.max_depth(0)
    }

    /// Limits the cache to `levels` levels below the root node.
    ///
    /// A depth of 1 caches the root node and its children.
    #[doc(alias = "PathChildrenCache")]
    pub fn max_depth(mut self, levels: usize) -> Self {
        self.max_depth = levels;
        self
    }

    /// Caches only node metadata.
    ///
    /// Node data is still fetched from the server, but is then discarded.
    #[doc(alias("dataNotCached", "setCacheData"))]
    pub fn without_data(mut self) -> Self {
        self.cache_data = false;
        self
    }

    /// Starts the cache and returns immediately.
    ///
    /// Use [`wait_live`](CuratorCache::wait_live) to wait for the initial load.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    pub fn start(self) -> Result<CuratorCache, Error> {
        let scope = CacheScope {
            path: validate_path(&self.path)?,
            max_depth: self.max_depth,
            cache_data: self.cache_data,
            keep_replaced: false,
            poll_missing_root: false,
            mark_unreadable: false,
        };
        Ok(CuratorCache {
            cache: TreeCache::start(&self.client, scope),
            client: self.client,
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

/// An immutable point-in-time view of a [`CuratorCache`].
///
/// Created by [`CuratorCache::snapshot`]. Cloning is cheap.
#[derive(Clone)]
pub struct CacheSnapshot {
    tree: Tree,
}

debug_fields!(CacheSnapshot, |snapshot| { len: snapshot.len() });

impl CacheSnapshot {
    /// Returns the node at `path`, or `None` if it is not in the snapshot.
    pub fn get<'p>(&self, path: impl IntoPath<'p>) -> Option<CachedNode> {
        get(&self.tree, &path.into_path())
    }

    /// Returns the children of the node at `path`, sorted by name.
    pub fn children<'s, 'p, P: IntoPath<'p>>(
        &'s self,
        path: P,
    ) -> impl Iterator<Item = CachedNode> + use<'s, 'p, P> {
        children(&self.tree, &path.into_path())
    }

    /// Returns an iterator over all nodes, with parents before their descendants.
    pub fn iter(&self) -> impl Iterator<Item = CachedNode> {
        let nodes = self.tree.walk();
        nodes.map(|(prefix, entry)| CachedNode::new(prefix, &entry.record))
    }

    /// Returns the number of nodes in the snapshot.
    #[doc(alias = "size")]
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    /// Returns `true` if the snapshot contains no nodes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// An event reported by a [`CuratorCache`].
///
/// When several changes are pending, a stream reports the deletions first, with children before
/// their parents. Creations and updates follow in the order in which they happened.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub enum CacheChange {
    /// A node was created, or recreated after a deletion.
    #[doc(alias("NODE_CREATED", "NODE_ADDED", "CHILD_ADDED"))]
    Created(CachedNode),
    /// A node's data was updated.
    #[doc(alias("NODE_CHANGED", "NODE_UPDATED", "CHILD_UPDATED"))]
    Changed {
        /// The previous state of the node, as last reported by this stream.
        ///
        /// The difference in `stat().version` between `old` and `new` is the number of writes since
        /// then.
        old: CachedNode,
        /// The current state of the node.
        new: CachedNode,
    },
    /// A node was deleted. Contains its last known state.
    #[doc(alias("NODE_DELETED", "NODE_REMOVED", "CHILD_REMOVED"))]
    Deleted(CachedNode),
    /// The cache may be out of date, because the connection was lost or events were missed.
    ///
    /// Missed changes are reported once the cache has caught up.
    #[doc(alias("CONNECTION_SUSPENDED", "CONNECTION_LOST"))]
    Stale,
    /// The stream has caught up with the server.
    ///
    /// The first `Live` marks the end of the initial load.
    #[doc(alias("INITIALIZED", "CONNECTION_RECONNECTED"))]
    Live,
}

/// The internal state of a `changes` stream. It keeps the last reported snapshot in order to
/// compute the next changes.
struct Subscriber {
    watcher: TreeCacheWatcher,
    /// Keeps the cache running.
    _cache: TreeCache,
    seen: Tree,
    is_live: bool,
    stale_count: u64,
    has_reported_refusal: bool,
    /// The remaining changes that lead to `seen`, or `None` before the first snapshot.
    ready: Option<Box<dyn Iterator<Item = CacheChange> + Send>>,
}

async fn next_change(
    subscriber: Option<Subscriber>,
) -> Option<(Result<CacheChange, Error>, Option<Subscriber>)> {
    let mut subscriber = subscriber?;
    loop {
        if let Some(ready) = &mut subscriber.ready {
            if let Some(change) = ready.next() {
                return Some((Ok(change), Some(subscriber)));
            }
            if let CacheState::Refused(error) = subscriber.watcher.state()
                && matches!(
                    error.code(),
                    Some(ErrorCode::UNIMPLEMENTED | ErrorCode::NO_NODE)
                )
                && !std::mem::replace(&mut subscriber.has_reported_refusal, true)
            {
                return Some((Err(error), Some(subscriber)));
            }
            if !subscriber.watcher.changed().await {
                return Some((Err(subscriber.watcher.error_if_client_closed()?), None));
            }
        }
        subscriber.collect_changes().await;
    }
}

impl Subscriber {
    async fn collect_changes(&mut self) {
        let snapshot = self.watcher.snapshot();
        let has_stayed_live = snapshot.is_live && snapshot.stale_count == self.stale_count;
        let stale = (self.is_live && !has_stayed_live).then_some(CacheChange::Stale);
        let live =
            (snapshot.is_live && !(self.is_live && has_stayed_live)).then_some(CacheChange::Live);
        let diff = TreeDiff::between(&self.seen, &snapshot.tree);
        let changes = diff.into_ordered().await.filter_map(|change| match change {
            (Some(old), Some(new)) => Some(CacheChange::Changed { old, new }),
            (Some(old), None) => Some(CacheChange::Deleted(old)),
            (None, new) => new.map(CacheChange::Created),
        });
        self.ready = Some(Box::new(stale.into_iter().chain(changes).chain(live)));
        self.is_live = snapshot.is_live;
        self.stale_count = snapshot.stale_count;
        self.seen = snapshot.tree;
    }
}
