//! `ServiceCache`: an in-memory view of a service's instances, with a stream of changes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::Value;
use zk_client::{Client, ZPath, ZPathBuf};

use super::Instances;
use super::instance::{self, ServiceInstance};
use crate::error::Error;
use crate::kit::cache::tree_cache::diff::TreeDiff;
use crate::kit::cache::tree_cache::node::CachedNode;
use crate::kit::cache::tree_cache::tree::Tree;
use crate::kit::cache::tree_cache::{CacheScope, CacheState, TreeCache, TreeCacheWatcher};
use crate::kit::stream::{Unfold, stream};
use crate::operation::Operation;
use crate::sync::Mutex;

/// An in-memory cache of a service's instances.
///
/// Created by [`ServiceDiscovery::cache`](crate::ServiceDiscovery::cache).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{ServiceDiscovery, ServiceInstance};
///
/// let discovery = ServiceDiscovery::new(&client, "/services")?;
/// let web = discovery.cache("web")?;
/// web.wait_live().await?; // wait for the initial load
/// assert!(web.instances().is_empty());
///
/// let mut changes = web.changes();
/// # let here = discovery.register(ServiceInstance::builder("web").id("i-1").build())?;
/// while let Some(change) = changes.next().await.transpose()? {
///     for instance in &change.added {
///         println!("{} is at {:?}", instance.id, instance.address);
///     }
///     for instance in &change.removed {
///         println!("{} was removed", instance.id);
///     }
/// #   if !change.instances.is_empty() { break; }
/// }
/// # Ok(()) }
/// ```
///
/// While the client is disconnected, the cache keeps the last known instances. Use
/// [`state`](Self::state) to check whether they may be stale. The cache catches up on missed
/// changes after the client reconnects.
///
/// Clones share the same cache. Its watches are removed once all clones and change streams are
/// dropped. The cache holds a clone of the client, so the client is not closed automatically while
/// the cache exists.
#[must_use = "dropping the cache stops it"]
#[doc(alias = "ServiceCacheBuilder")]
pub struct ServiceCache<T = Value> {
    pub(super) client: Client,
    tree_cache: TreeCache,
    view: Arc<Mutex<View<T>>>,
}

impl<T> Clone for ServiceCache<T> {
    fn clone(&self) -> Self {
        Self {
            client: self.client.clone(),
            tree_cache: self.tree_cache.clone(),
            view: Arc::clone(&self.view),
        }
    }
}

impl<T> fmt::Debug for ServiceCache<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceCache")
            .field("path", self.tree_cache.watcher().path())
            .finish_non_exhaustive()
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> ServiceCache<T> {
    /// Starts the cache. Must be called within a tokio runtime.
    pub(super) fn start(client: &Client, service: ZPathBuf) -> Self {
        let scope = CacheScope {
            path: service,
            max_depth: 1,
            cache_data: true,
            keep_replaced: true,
        };
        let tree_cache = TreeCache::start(client, scope);
        let view = View::new(tree_cache.watcher());
        Self {
            client: client.clone(),
            tree_cache,
            view: Arc::new(Mutex::new(view)),
        }
    }

    /// Returns the path of the service's node.
    pub fn path(&self) -> ZPath<'_> {
        self.tree_cache.watcher().path().as_path()
    }

    /// Returns whether the cache is currently in sync with the server.
    pub fn state(&self) -> CacheState {
        self.tree_cache.watcher().state()
    }

    /// Waits until the cache is in sync with the server.
    ///
    /// After the cache starts or the client reconnects, this waits for all registered instances to
    /// be loaded.
    ///
    /// # Errors
    ///
    /// Same as [`CuratorCache::wait_live`](crate::CuratorCache::wait_live).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias("start", "startImmediate"))]
    pub async fn wait_live(&self) -> Result<(), Error> {
        self.tree_cache.watcher().wait_live().await
    }

    /// Waits for the initial load to complete.
    pub(super) async fn wait_loaded(&self) -> Result<(), Error> {
        self.tree_cache.watcher().wait_loaded().await
    }

    /// Waits until the cache reflects every change that any client made before this call.
    ///
    /// # Errors
    ///
    /// Same as [`wait_live`](Self::wait_live).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn sync(&self) -> Operation<'_, ()> {
        Operation::read(&self.client, self.path().as_str(), self.tree_cache.sync())
    }

    /// Returns the cached instances, sorted by id.
    ///
    /// This does not contact the server, and the instances are shared rather than copied.
    #[doc(alias = "getInstances")]
    pub fn instances(&self) -> Instances<T> {
        self.with_view(|view| view.instances.clone())
    }

    /// Returns an error for each node that cannot be parsed as an instance with a payload of type
    /// `T`.
    ///
    /// The errors are sorted by node name. The cache logs a warning for each invalid node, and all
    /// other methods ignore such nodes.
    pub fn invalid_instances(&self) -> Vec<Error> {
        self.with_view(|view| {
            let errors = view
                .nodes
                .values()
                .filter_map(|node| node.parsed.clone().err());
            errors.collect()
        })
    }

    /// Brings the parsed instances up to date, then passes them to `f`.
    fn with_view<R>(&self, f: impl FnOnce(&View<T>) -> R) -> R {
        let mut view = self.view.lock();
        view.refresh();
        f(&view)
    }

    /// Returns a new stream of changes to the service's instances.
    ///
    /// The first item lists all current instances. The stream continues across connection loss and
    /// session expiry. Changes in quick succession are coalesced, and an instance that re-registers
    /// is reported only if its data differs.
    #[doc(alias("ServiceCacheListener", "cacheChanged", "addListener"))]
    pub fn changes(&self) -> ServiceChanges<T> {
        let view = View::new(self.tree_cache.watcher());
        let state = ChangesState {
            view,
            _tree_cache: self.tree_cache.clone(),
            is_first: true,
        };
        ServiceChanges {
            items: Unfold::new(Some(state), next_change),
        }
    }
}

/// A set of changes to a service's instances, yielded by [`ServiceChanges`].
///
/// Each item describes what has changed since the previous one. The first item reports all
/// instances as added.
#[derive(Debug)]
#[non_exhaustive]
pub struct ServiceChange<T = Value> {
    /// The newly registered instances.
    pub added: Instances<T>,
    /// The removed instances, with their last known data.
    pub removed: Instances<T>,
    /// The updated instances, with their new data.
    pub changed: Instances<T>,
    /// All current instances, sorted by id.
    pub instances: Instances<T>,
}

impl<T> ServiceChange<T> {
    fn empty() -> Self {
        Self {
            added: Vec::new(),
            removed: Vec::new(),
            changed: Vec::new(),
            instances: Vec::new(),
        }
    }

    fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty() && self.changed.is_empty()
    }
}

/// A stream of changes to a [`ServiceCache`], created by [`ServiceCache::changes`].
///
/// The stream keeps the cache running. When the client is closed, the stream yields a final error
/// and ends.
#[derive(Debug)]
#[must_use = "streams do nothing unless polled"]
pub struct ServiceChanges<T = Value> {
    items: Unfold<Result<ServiceChange<T>, Error>>,
}

stream! {
    /// Waits for the next change. Returns `None` once the stream has ended. The stream always ends
    /// after an error.
    for[T] ServiceChanges<T>, Result<ServiceChange<T>, Error>
}

struct ChangesState<T> {
    view: View<T>,
    _tree_cache: TreeCache,
    is_first: bool,
}

async fn next_change<T: DeserializeOwned>(
    state: Option<ChangesState<T>>,
) -> Option<(Result<ServiceChange<T>, Error>, Option<ChangesState<T>>)> {
    let mut state = state?;
    loop {
        let (mut change, is_live) = state.view.refresh();
        if state.is_first && is_live || !state.is_first && !change.is_empty() {
            change.instances = state.view.instances.clone();
            if std::mem::take(&mut state.is_first) {
                change.added = change.instances.clone();
            }
            return Some((Ok(change), Some(state)));
        }
        if !state.view.watcher.changed().await {
            let closed = state.view.watcher.error_if_client_closed()?;
            return Some((Err(closed), None));
        }
    }
}

/// The service's instances, as parsed from the tree cache at the last refresh.
struct View<T> {
    watcher: TreeCacheWatcher,
    last_tree: Tree,
    nodes: BTreeMap<String, ParsedNode<T>>,
    instances: Instances<T>,
}

/// A cached instance node and the result of parsing its data. Nodes without data are not stored.
struct ParsedNode<T> {
    node: CachedNode,
    parsed: Result<Arc<ServiceInstance<T>>, Error>,
}

impl<T> View<T> {
    fn new(watcher: &TreeCacheWatcher) -> Self {
        Self {
            watcher: watcher.clone(),
            last_tree: Tree::new(watcher.path().as_path()),
            nodes: BTreeMap::new(),
            instances: Vec::new(),
        }
    }
}

impl<T: DeserializeOwned> View<T> {
    /// Updates the view from the tree cache's latest snapshot.
    ///
    /// Returns the resulting changes, and a flag that is `true` if the cache is in sync with the
    /// server.
    fn refresh(&mut self) -> (ServiceChange<T>, bool) {
        let snapshot = self.watcher.snapshot();
        let TreeDiff {
            deleted,
            upserted: set,
        } = TreeDiff::between(&self.last_tree, &snapshot.tree);
        let mut change = ServiceChange::empty();
        let service = self.watcher.path().clone();
        // The tree also contains the service node itself.
        let is_instance = |node: &CachedNode| node.path() != service;
        let mut previous = BTreeMap::new();
        for node in deleted.into_iter().filter(is_instance) {
            previous.insert(node.name().to_owned(), self.nodes.remove(node.name()));
        }
        for node in set.into_iter().map(|(_, node)| node).filter(is_instance) {
            let name = node.name().to_owned();
            let old = self.nodes.remove(&name);
            let old = previous.entry(name.clone()).or_insert(old);
            let unchanged = old.as_ref().filter(|old| old.node.data() == node.data());
            let parsed = match unchanged {
                Some(unchanged) => Some(unchanged.parsed.clone()),
                None => {
                    let parsed = instance::deserialize(service.as_path(), &name, node.data());
                    parsed.map(|parsed| {
                        parsed.map(Arc::new).inspect_err(
                            |error| tracing::warn!(%error, "skipping invalid service instance"),
                        )
                    })
                }
            };
            if let Some(parsed) = parsed {
                self.nodes.insert(name, ParsedNode { node, parsed });
            }
        }
        for (name, old) in previous {
            let old = old.and_then(|old| old.parsed.ok());
            let new = self
                .nodes
                .get(&name)
                .and_then(|new| new.parsed.clone().ok());
            match (old, new) {
                (Some(old), Some(new)) if Arc::ptr_eq(&old, &new) => {}
                (Some(_), Some(new)) => change.changed.push(new),
                (Some(old), None) => change.removed.push(old),
                (None, Some(new)) => change.added.push(new),
                (None, None) => {}
            }
        }
        if !change.is_empty() {
            let all = self
                .nodes
                .values()
                .filter_map(|node| node.parsed.as_ref().ok());
            self.instances = all.cloned().collect();
        }
        self.last_tree = snapshot.tree;
        (change, snapshot.is_live)
    }
}
