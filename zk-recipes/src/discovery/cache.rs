//! `ServiceCache`: an in-memory view of a service's instances, with a stream of changes.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::Value;
use zk_client::{Client, ZPath};

use super::instance::{self, ServiceInstance};
use super::{Instances, Service};
use crate::cache::parsed_children::{ParsedChildren, Subscriber, partition};
use crate::cache::tree_cache::node::CachedNode;
use crate::cache::tree_cache::{CacheState, TreeCacheWatcher};
use crate::error::Error;
use crate::operation::Operation;
use crate::stream::Changes;

/// An in-memory cache of a service's instances.
///
/// Created by [`ServiceDiscovery::cache`](crate::discovery::ServiceDiscovery::cache).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
///
/// let discovery = ServiceDiscovery::new(&client, "/services")?;
/// let web = discovery.cache("web")?;
/// web.wait_live().await?; // wait for the initial load
/// assert!(web.instances().is_empty());
///
/// let mut changes = web.changes();
/// # let here = discovery.register(ServiceInstance::builder("web").id("i-1").build())?;
/// while let Some(change) = changes.next().await {
///     let change = match change {
///         Ok(change) => change,
///         Err(error) if error.is_auth_failed() => return Err(error.into()),
///         // The stream continues after a refused request.
///         Err(error) => {
///             eprintln!("{error}");
///             continue;
///         }
///     };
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
    children: ParsedChildren<Arc<ServiceInstance<T>>>,
}

impl<T> Clone for ServiceCache<T> {
    fn clone(&self) -> Self {
        Self {
            client: self.client.clone(),
            children: self.children.clone(),
        }
    }
}

impl<T> fmt::Debug for ServiceCache<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceCache")
            .field("path", self.watcher().path())
            .finish_non_exhaustive()
    }
}

impl<T> ServiceCache<T> {
    pub(super) fn watcher(&self) -> &TreeCacheWatcher {
        self.children.cache().watcher()
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> ServiceCache<T> {
    /// Starts the cache. Must be called within a tokio runtime.
    pub(super) fn start(client: &Client, service: Service) -> Self {
        let path = service.path.clone();
        let parse = move |node: &CachedNode| {
            let parsed = instance::deserialize(&service, node.name(), node.data())?;
            let log = |error: &Error| tracing::warn!(%error, "skipping invalid service instance");
            Some(parsed.map(Arc::new).inspect_err(log))
        };
        Self {
            client: client.clone(),
            children: ParsedChildren::start(client, path, parse),
        }
    }

    /// Returns the path of the service's node.
    pub fn path(&self) -> ZPath<'_> {
        self.watcher().path().as_path()
    }

    /// Returns whether the cache is currently in sync with the server.
    pub fn state(&self) -> CacheState {
        self.watcher().state()
    }

    /// Waits until the cache is in sync with the server.
    ///
    /// After the cache starts or the client reconnects, this waits for all registered instances to
    /// be loaded.
    ///
    /// A live cache [can still lag](crate#stale-reads) other clients' writes. Use
    /// [`sync`](Self::sync) to wait for those.
    ///
    /// # Errors
    ///
    /// Same as [`CuratorCache::wait_live`](crate::cache::CuratorCache::wait_live).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias("start", "startImmediate"))]
    pub async fn wait_live(&self) -> Result<(), Error> {
        self.wait_parsed().await
    }

    fn wait_parsed(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.watcher().wait_live().await?;
            // Parse the instances here, where it is possible to yield.
            self.children.snapshot().await;
            Ok(())
        })
    }

    /// Waits for the initial load to complete, and parses the instances that have changed.
    pub(super) async fn wait_loaded(&self) -> Result<(), Error> {
        self.watcher().wait_loaded().await?;
        self.children.snapshot().await;
        Ok(())
    }

    /// Waits until the cache reflects every change that any client made before this call.
    ///
    /// Each call commits a [no-op](crate#stale-reads), which every member logs as a transaction,
    /// and then syncs.
    ///
    /// # Errors
    ///
    /// Same as [`wait_live`](Self::wait_live), except that the [`Operation`] gives up during an
    /// outage.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn sync(&self) -> Operation<'_, ()> {
        Operation::read(&self.client, self.path().as_str(), async {
            let cache = self.children.cache();
            cache.commit_noop(&self.client).await?;
            cache.sync().await?;
            self.children.snapshot().await;
            Ok(())
        })
    }

    /// Returns the cached instances, sorted by id.
    ///
    /// This does not contact the server, and the instances are shared rather than copied.
    ///
    /// The result [may be stale](crate#stale-reads), unless you call [`sync`](Self::sync) first.
    #[doc(alias = "getInstances")]
    pub fn instances(&self) -> Instances<T> {
        self.children.snapshots_now().valid
    }

    /// Returns an error for each node that cannot be parsed as an instance with a payload of type
    /// `T`.
    ///
    /// The errors are sorted by node name. The cache logs a warning for each invalid node, and all
    /// other methods ignore such nodes.
    pub fn invalid_instances(&self) -> Vec<Error> {
        self.children.snapshots_now().invalid.to_vec()
    }

    /// Returns a new stream of changes to the service's instances.
    ///
    /// The first item lists all current instances. The stream continues across connection loss and
    /// session expiry. An instance that re-registers within one round trip is reported as changed.
    /// Unread changes are [buffered](Changes#buffering).
    ///
    /// The stream keeps the cache running.
    ///
    /// The first item [may be stale](crate#stale-reads).
    #[doc(alias("ServiceCacheListener", "cacheChanged", "addListener"))]
    pub fn changes(&self) -> Changes<Result<ServiceChange<T>, Error>> {
        Changes::retrying(&self.client, self.path(), self.subscribe(), next_change)
    }

    pub(super) fn subscribe(&self) -> Subscriber<Arc<ServiceInstance<T>>> {
        self.children.subscribe()
    }
}

/// A set of changes to a service's instances, yielded by [`ServiceCache::changes`].
///
/// Each item describes what has changed since the previous one. The first item reports all
/// instances as added.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct ServiceChange<T = Value> {
    /// The newly registered instances.
    pub added: Vec<Arc<ServiceInstance<T>>>,
    /// The removed instances, with their last known data.
    pub removed: Vec<Arc<ServiceInstance<T>>>,
    /// The updated instances, with their new data.
    pub changed: Vec<Arc<ServiceInstance<T>>>,
    /// All current instances, sorted by id.
    pub instances: Instances<T>,
}

type Source<T> = Subscriber<Arc<ServiceInstance<T>>>;

async fn next_change<T>(mut source: Source<T>) -> (Result<ServiceChange<T>, Error>, Source<T>) {
    let change = async {
        let (deltas, instances) = source.next().await?;
        let [added, removed, changed] = partition(deltas).await;
        Ok(ServiceChange {
            added,
            removed,
            changed,
            instances,
        })
    };
    (change.await, source)
}
