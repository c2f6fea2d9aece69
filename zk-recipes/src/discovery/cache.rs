//! `ServiceCache`: the instances of a service, in memory and equal to the server's, and a stream of changes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use serde::de::DeserializeOwned;
use serde_json::Value;
use zk_client::{Client, ZPathBuf};

use super::Instances;
use super::instance::{self, ServiceInstance};
use crate::error::Error;
use crate::kit::stream::{Unfold, stream};
use crate::kit::tree_cache::diff::TreeDiff;
use crate::kit::tree_cache::node::CachedNode;
use crate::kit::tree_cache::tree::Tree;
use crate::kit::tree_cache::{CacheScope, CacheState, TreeCache, TreeCacheWatcher};

/// The instances of a service, in the memory of this process. From [`ServiceDiscovery::cache`](crate::ServiceDiscovery::cache).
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
/// web.wait_live().await?; // whoever is registered is there
/// assert!(web.instances().is_empty());
///
/// let mut changes = web.changes();
/// # let here = discovery.register(ServiceInstance::builder("web").id("i-1").build())?;
/// while let Some(change) = changes.next().await.transpose()? {
///     for instance in &change.added {
///         println!("{} is at {:?}", instance.id, instance.address);
///     }
///     for instance in &change.removed {
///         println!("{} is gone", instance.id);
///     }
/// #   if !change.instances.is_empty() { break; }
/// }
/// # Ok(()) }
/// ```
///
/// While the connection is lost it has whoever was there before, and [`state`](Self::state) says so. What changed meanwhile is there when the
/// connection is back.
///
/// A clone is the same cache. Dropping the last one, and the last stream of its changes, removes its watches. It is a handle of its client,
/// which ends with the last of them.
#[must_use = "a cache that is dropped ends"]
#[doc(alias = "ServiceCacheBuilder")]
pub struct ServiceCache<T = Value> {
    tree_cache: TreeCache,
    view: Arc<Mutex<View<T>>>,
}

impl<T> Clone for ServiceCache<T> {
    fn clone(&self) -> Self {
        Self {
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
    /// Needs a runtime.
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
            tree_cache,
            view: Arc::new(Mutex::new(view)),
        }
    }

    /// Whether it is equal to the server, at this moment.
    pub fn state(&self) -> CacheState {
        self.tree_cache.watcher().state()
    }

    /// Waits until everybody who is registered is there: at the start, and after a lost connection.
    ///
    /// # Errors
    ///
    /// As [`CuratorCache::wait_live`](crate::CuratorCache::wait_live).
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias("start", "startImmediate"))]
    pub async fn wait_live(&self) -> Result<(), Error> {
        self.tree_cache.watcher().wait_live().await
    }

    /// Waits until it was live once.
    pub(super) async fn wait_loaded(&self) -> Result<(), Error> {
        self.tree_cache.watcher().wait_loaded().await
    }

    /// Waits until it has every change that was made before this was called, by whatever client.
    ///
    /// # Errors
    ///
    /// As [`wait_live`](Self::wait_live).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn sync(&self) -> Result<(), Error> {
        self.tree_cache.sync().await
    }

    /// Who is there, in the order of their ids. This asks no server, and copies no instance.
    #[doc(alias = "getInstances")]
    pub fn instances(&self) -> Instances<T> {
        self.with_view(|view| view.instances.clone())
    }

    /// Nodes that hold no instance, or another payload than `T`, in the order of their names. They are left out everywhere else, and each has
    /// a warning in the log.
    pub fn invalid_instances(&self) -> Vec<Error> {
        self.with_view(|view| {
            let errors = view
                .nodes
                .values()
                .filter_map(|node| node.parsed.clone().err());
            errors.collect()
        })
    }

    /// Looks at what is there now.
    fn with_view<R>(&self, f: impl FnOnce(&View<T>) -> R) -> R {
        let mut view = self.view.lock().unwrap_or_else(PoisonError::into_inner);
        view.refresh();
        f(&view)
    }

    /// Follows the instances: a stream of one's own that yields all who are there first, and then who comes and goes, through lost connections
    /// and sessions. Changes that follow each other quickly are told as one. An instance that was registered anew is told only if it says
    /// something else than before.
    #[doc(alias("ServiceCacheListener", "cacheChanged", "addListener"))]
    pub fn changes(&self) -> ServiceChanges<T> {
        let view = View::new(self.tree_cache.watcher());
        let state = ChangesState {
            view,
            _tree_cache: self.tree_cache.clone(),
            is_first: true,
        };
        ServiceChanges {
            items: Unfold::new(Some(state), |state| Box::pin(next_change(state))),
        }
    }
}

/// What is different in a service since the last time, and who is there now. The first one tells of all as added.
#[derive(Debug)]
#[non_exhaustive]
pub struct ServiceChange<T = Value> {
    /// Who was not there before.
    pub added: Instances<T>,
    /// Who is not there any more, as it was last.
    pub removed: Instances<T>,
    /// Who says something else, as it is now.
    pub changed: Instances<T>,
    /// All who are there, in the order of their ids.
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

/// The changes of a [`ServiceCache`], one after the other. From [`ServiceCache::changes`]. They keep the cache, and end with its client: an
/// error that says so is the last item.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct ServiceChanges<T = Value> {
    items: Unfold<Option<ChangesState<T>>, Result<ServiceChange<T>, Error>>,
}

stream! {
    /// The next change, or why there are no more; `None` after that.
    for[T] ServiceChanges<T>, Result<ServiceChange<T>, Error>
}

/// What the reader of a stream was told.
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

/// The instances as somebody saw them last.
struct View<T> {
    watcher: TreeCacheWatcher,
    last_tree: Tree,
    nodes: BTreeMap<String, ParsedNode<T>>,
    instances: Instances<T>,
}

/// A node that is not empty.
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
    /// Reads what is new, and says what is different for clients; and whether this is all that the server has.
    fn refresh(&mut self) -> (ServiceChange<T>, bool) {
        let snapshot = self.watcher.snapshot();
        let TreeDiff {
            deleted,
            upserted: set,
        } = TreeDiff::between(&self.last_tree, &snapshot.tree);
        let mut change = ServiceChange::empty();
        let service = self.watcher.path().clone();
        // The service's own node is in the tree, too.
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
                        parsed
                            .map(Arc::new)
                            .inspect_err(|error| tracing::warn!(%error, "it is left out"))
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
