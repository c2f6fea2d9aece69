//! `ServiceProvider`: client-side load balancing across a service's instances.

use std::fmt;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use super::down::{DownInstancePolicy, DownInstances};
use super::strategy::{ProviderStrategy, RoundRobinStrategy};
use super::{Instances, ServiceCache, ServiceDiscovery, ServiceInstance};
use crate::cache::snapshot::Delta;
use crate::error::Error;
use crate::operation::Operation;
use crate::sync::Mutex;

type Filter<T> = Box<dyn Fn(&ServiceInstance<T>) -> bool + Send + Sync>;

/// A load balancer that picks a service instance for each request.
///
/// Created by [`ServiceDiscovery::provider`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # async fn call(_: &zk_recipes::discovery::ServiceInstance) -> std::io::Result<()> { Ok(()) }
/// use zk_recipes::discovery::ServiceDiscovery;
///
/// // Create the provider once.
/// let web = ServiceDiscovery::new(&client, "/services")?.provider("web").start()?;
///
/// // Pick an instance for each call.
/// if let Some(instance) = web.instance().await? {
///     if call(&instance).await.is_err() {
///         web.note_error(&instance); // two errors mark the instance as down for a while
///     }
/// }
/// # Ok(()) }
/// ```
///
/// Pick a new instance for each request instead of reusing one, because an instance can disappear
/// at any time. A killed process stays registered until its session expires, so report unreachable
/// instances with [`note_error`](Self::note_error).
///
/// Clones share the same provider. Instances come from a [`ServiceCache`], so picking one does not
/// contact the server.
#[must_use = "dropping the provider stops it"]
pub struct ServiceProvider<T = Value> {
    cache: ServiceCache<T>,
    selector: Arc<Selector<T>>,
}

/// The state that a provider uses to pick instances. All clones of the provider share it.
struct Selector<T> {
    strategy: Box<dyn ProviderStrategy<T>>,
    filters: Vec<Filter<T>>,
    candidates: Mutex<Candidates<T>>,
}

/// The instances that are enabled and not down, updated incrementally.
struct Candidates<T> {
    errors: DownInstances,
    /// The registered instances at the last update.
    registered: Instances<T>,
    /// The sorted registration keys of the instances that were down at the last update.
    down: Vec<(String, i64)>,
    usable: Instances<T>,
}

impl<T> Candidates<T> {
    fn update(&mut self, registered: Instances<T>) -> Instances<T> {
        let down = self.errors.down_at(Instant::now());
        let is_usable = |instance: &Arc<ServiceInstance<T>>| {
            instance.enabled && down.binary_search(&instance.registration_key()).is_err()
        };
        let was_down = self.down.iter().map(|(id, time)| (id.as_str(), *time));
        if self.registered.is_empty() || was_down.ne(down.iter().copied()) {
            self.usable = registered.filter(is_usable);
            self.down = down
                .iter()
                .map(|&(id, time)| (id.to_owned(), time))
                .collect();
        } else {
            for delta in self.registered.diff(&registered) {
                match delta {
                    Delta::Added(new) | Delta::Changed { new, .. } if is_usable(&new.value) => {
                        self.usable.insert(new);
                    }
                    Delta::Removed(old) | Delta::Changed { old, .. } => {
                        self.usable.remove(old.node.name())
                    }
                    Delta::Added(_) => {}
                }
            }
        }
        self.registered = registered;
        self.usable.clone()
    }
}

impl<T> Clone for ServiceProvider<T> {
    fn clone(&self) -> Self {
        Self {
            cache: self.cache.clone(),
            selector: Arc::clone(&self.selector),
        }
    }
}

impl<T> fmt::Debug for ServiceProvider<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceProvider")
            .field("cache", &self.cache)
            .finish_non_exhaustive()
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> ServiceProvider<T> {
    /// Picks an instance, or returns `None` if none is available.
    ///
    /// The first call waits for the cache's initial load. Later calls return immediately, even
    /// while the client is disconnected.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// * [`Request`](crate::error::ErrorKind::Request) if the server rejects the initial load. The
    ///   cache keeps retrying with backoff.
    /// * An [unreachable](Error::is_unreachable) error if the [`Operation`] gives up before the
    ///   initial load.
    /// * [`Closed`](crate::error::ErrorKind::Closed) if the client is closed.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "getInstance")]
    pub fn instance(&self) -> Operation<'_, Option<Arc<ServiceInstance<T>>>> {
        self.instances().and_then(|available| {
            let pick = || Arc::clone(self.selector.strategy.choose(&available));
            Ok((!available.is_empty()).then(pick))
        })
    }

    /// Returns all instances that [`instance`](Self::instance) can pick from, sorted by id.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// Same as [`instance`](Self::instance).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "getAllInstances")]
    pub fn instances(&self) -> Operation<'_, Instances<T>> {
        Operation::read(
            &self.cache.client,
            self.cache.path().as_str(),
            self.available(),
        )
    }

    async fn available(&self) -> Result<Instances<T>, Error> {
        let registered = self.cache.wait_loaded().await?;
        let usable = self.selector.candidates.lock().update(registered);
        Ok(match &self.selector.filters[..] {
            [] => usable,
            filters => {
                usable.filter(|instance| filters.iter().all(|predicate| predicate(instance)))
            }
        })
    }

    /// Reports that a request to the given instance failed. See [`DownInstancePolicy`].
    #[doc(alias = "noteError")]
    pub fn note_error(&self, instance: &ServiceInstance<T>) {
        let errors = &mut self.selector.candidates.lock().errors;
        errors.record_error(instance.registration_key(), Instant::now());
    }

    /// Returns the underlying cache.
    ///
    /// Unlike the provider, the cache also lists instances that are disabled, down or filtered out.
    pub fn cache(&self) -> &ServiceCache<T> {
        &self.cache
    }
}

/// A builder for a [`ServiceProvider`], created by [`ServiceDiscovery::provider`].
#[must_use = "builders do nothing unless you call `start`"]
pub struct ServiceProviderBuilder<T = Value> {
    discovery: ServiceDiscovery<T>,
    name: String,
    strategy: Box<dyn ProviderStrategy<T>>,
    filters: Vec<Filter<T>>,
    policy: DownInstancePolicy,
}

impl<T> fmt::Debug for ServiceProviderBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceProviderBuilder")
            .field("path", &self.discovery.path())
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> ServiceProviderBuilder<T> {
    pub(super) fn new(discovery: ServiceDiscovery<T>, name: &str) -> Self {
        Self {
            discovery,
            name: name.to_owned(),
            strategy: Box::new(RoundRobinStrategy::default()),
            filters: Vec::new(),
            policy: DownInstancePolicy::default(),
        }
    }

    /// Sets the strategy for picking an instance. Defaults to round robin.
    #[doc(alias = "providerStrategy")]
    pub fn strategy(mut self, strategy: impl ProviderStrategy<T> + 'static) -> Self {
        self.strategy = Box::new(strategy);
        self
    }

    /// Restricts the provider to instances that match `predicate`, such as those in one zone.
    ///
    /// If there are several filters, an instance must pass all of them. As in Curator, every
    /// pick calls the filters for every instance, so a filter may depend on changing state.
    #[doc(alias("additionalFilter", "InstanceFilter"))]
    pub fn filter(
        mut self,
        predicate: impl Fn(&ServiceInstance<T>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.filters.push(Box::new(predicate));
        self
    }

    /// Sets the policy that determines when a failing instance is considered down and skipped.
    #[doc(alias = "downInstancePolicy")]
    pub fn down_instance_policy(mut self, policy: DownInstancePolicy) -> Self {
        self.policy = policy;
        self
    }

    /// Starts the provider without waiting for the initial load.
    ///
    /// # Errors
    ///
    /// Same as [`ServiceDiscovery::cache`].
    ///
    /// # Panics
    ///
    /// Panics unless called within a tokio runtime that has timers enabled.
    #[doc(alias = "build")]
    pub fn start(self) -> Result<ServiceProvider<T>, Error> {
        Ok(ServiceProvider {
            cache: self.discovery.cache(&self.name)?,
            selector: Arc::new(Selector {
                strategy: self.strategy,
                filters: self.filters,
                candidates: Mutex::new(Candidates {
                    errors: DownInstances::new(self.policy),
                    registered: Instances::default(),
                    down: Vec::new(),
                    usable: Instances::default(),
                }),
            }),
        })
    }
}
