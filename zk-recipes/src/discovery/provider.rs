//! `ServiceProvider`: one instance of a service at a time, for whoever wants to use it.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use super::down::{DownInstancePolicy, DownInstances};
use super::strategy::{ProviderStrategy, RoundRobinStrategy};
use super::{Instances, ServiceCache, ServiceDiscovery, ServiceInstance};
use crate::error::Error;

type Filter<T> = Box<dyn Fn(&ServiceInstance<T>) -> bool + Send + Sync>;

/// Gives a client an instance of a service, another one each time. From [`ServiceDiscovery::provider`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # async fn call(_: &zk_recipes::ServiceInstance) -> std::io::Result<()> { Ok(()) }
/// use zk_recipes::ServiceDiscovery;
///
/// // Once in a program.
/// let web = ServiceDiscovery::new(&client, "/services")?.provider("web").start()?;
///
/// // For each call.
/// if let Some(instance) = web.instance().await? {
///     if call(&instance).await.is_err() {
///         web.note_error(&instance); // after two of them it is left out for a while
///     }
/// }
/// # Ok(()) }
/// ```
///
/// Ask for an instance each time, and do not keep it: it may be gone a moment later. A client that cannot reach one says so with
/// [`note_error`](Self::note_error), because servers take a process that was killed for alive until its session timeout is over.
///
/// A clone is the same provider. It has a [`ServiceCache`], and asks no server for an instance.
#[must_use = "a provider that is dropped ends"]
pub struct ServiceProvider<T = Value> {
    cache: ServiceCache<T>,
    selector: Arc<Selector<T>>,
}

/// Who is chosen.
struct Selector<T> {
    strategy: Box<dyn ProviderStrategy<T>>,
    filters: Vec<Filter<T>>,
    down: Mutex<DownInstances>,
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
    /// An instance to use now; `None` if there is none, or all are left out. The first call waits until it is known who is there; after that
    /// nothing is waited for, also while the connection is lost.
    ///
    /// # Errors
    ///
    /// * [`Request`](crate::ErrorKind::Request): a server refuses to say who is there, and it was never known. It is asked again, less and
    ///   less often.
    /// * [`Closed`](crate::ErrorKind::Closed).
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "getInstance")]
    pub async fn instance(&self) -> Result<Option<Arc<ServiceInstance<T>>>, Error> {
        let available = self.instances().await?;
        Ok(match &available[..] {
            [] => None,
            candidates => Some(Arc::clone(self.selector.strategy.choose(candidates))),
        })
    }

    /// All of which [`instance`](Self::instance) chooses one, in the order of their ids.
    ///
    /// # Errors
    ///
    /// As there.
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "getAllInstances")]
    pub async fn instances(&self) -> Result<Instances<T>, Error> {
        self.cache.wait_loaded().await?;
        let mut instances = self.cache.instances();
        {
            let down = self.lock_down_instances();
            let down = down.now(Instant::now());
            instances.retain(|instance| {
                instance.enabled && !down.contains(&instance.registration_key())
            });
        }
        let filters = &self.selector.filters;
        instances.retain(|instance| filters.iter().all(|predicate| predicate(instance)));
        Ok(instances)
    }

    /// Notes that an instance could not be used. See [`DownInstancePolicy`].
    #[doc(alias = "noteError")]
    pub fn note_error(&self, instance: &ServiceInstance<T>) {
        self.lock_down_instances()
            .record_error(instance.registration_key(), Instant::now());
    }

    fn lock_down_instances(&self) -> MutexGuard<'_, DownInstances> {
        let down = &self.selector.down;
        down.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All who are registered, also those that are left out; and who comes and goes.
    pub fn cache(&self) -> &ServiceCache<T> {
        &self.cache
    }
}

/// A [`ServiceProvider`] being described. From [`ServiceDiscovery::provider`].
#[must_use = "nothing is read before start()"]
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

    /// Who is chosen. Without it each instance has its turn.
    #[doc(alias = "providerStrategy")]
    pub fn strategy(mut self, strategy: impl ProviderStrategy<T> + 'static) -> Self {
        self.strategy = Box::new(strategy);
        self
    }

    /// Chooses only among instances for which this is true: those of a zone, for example. All filters have to agree.
    #[doc(alias("additionalFilter", "InstanceFilter"))]
    pub fn filter(
        mut self,
        predicate: impl Fn(&ServiceInstance<T>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.filters.push(Box::new(predicate));
        self
    }

    /// When an instance with which clients had errors is left out.
    #[doc(alias = "downInstancePolicy")]
    pub fn down_instance_policy(mut self, policy: DownInstancePolicy) -> Self {
        self.policy = policy;
        self
    }

    /// Begins to follow the service. Returns at once.
    ///
    /// # Errors
    ///
    /// As [`ServiceDiscovery::cache`].
    ///
    /// # Panics
    ///
    /// As there.
    #[doc(alias = "build")]
    pub fn start(self) -> Result<ServiceProvider<T>, Error> {
        Ok(ServiceProvider {
            cache: self.discovery.cache(&self.name)?,
            selector: Arc::new(Selector {
                strategy: self.strategy,
                filters: self.filters,
                down: Mutex::new(DownInstances::new(self.policy)),
            }),
        })
    }
}
