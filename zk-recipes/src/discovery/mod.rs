//! Service discovery, compatible with the node layout and JSON format of Curator's x-discovery.
//!
//! ```text
//! /services              the base path, shared by all programs
//! ├── web                a service, deleted some time after its last instance
//! │   ├── i-1            an instance: address, ports and payload as JSON
//! │   └── i-2
//! └── mail
//! ```
//!
//! [`ServiceDiscovery`] registers instances and queries the server. A [`ServiceCache`] keeps a
//! service's instances in memory, and a [`ServiceProvider`] selects one for each call.
//!
//! Service discovery provides these guarantees:
//!
//! * An instance stays registered while its client is disconnected. After a session expiry, the
//!   instance is registered again with its latest data.
//! * An invalid instance node does not prevent the valid instances from being discovered.
//! * This crate reads instances written by any version of Curator, and Curator reads instances
//!   written by this crate.

mod address;
mod cache;
mod down;
#[cfg(feature = "tower")]
mod endpoints;
mod instance;
mod jackson;
mod provider;
mod registration;
mod removal_delay;
mod strategy;
mod uri_spec;

use std::marker::PhantomData;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::task::coop;
use zk_client::{Client, IntoPath, ZPath, ZPathBuf};

pub use self::cache::{ServiceCache, ServiceChange};
pub use self::down::DownInstancePolicy;
#[cfg(feature = "tower")]
pub use self::endpoints::{ServiceEndpoint, ServiceEndpoints};
pub use self::instance::{ServiceInstance, ServiceInstanceBuilder, ServiceType};
pub use self::provider::{ServiceProvider, ServiceProviderBuilder};
pub use self::registration::ServiceRegistration;
pub use self::strategy::{ProviderStrategy, RandomStrategy, RoundRobinStrategy, StickyStrategy};
pub use self::uri_spec::UriSpec;
use crate::cache::snapshot::Snapshot;
use crate::error::{Error, ErrorKind};
use crate::operation::Operation;
use crate::session::with_unlimited_retry;
use crate::znode::commit_marker::is_commit_marker;
use crate::znode::{
    child_names, child_path, read_readable_children, validate_child_path, validate_path,
};
#[cfg(feature = "tower")]
#[doc(no_inline)]
pub use tower;

/// A service registry, in which servers register their instances and clients look them up.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
///
/// let discovery = ServiceDiscovery::new(&client, "/services")?;
///
/// // In the server. The instance id defaults to a random one.
/// let builder = ServiceInstance::builder("web").address("10.0.0.7").port(8080);
/// let registration = discovery.register(builder.build())?;
/// registration.wait_created().await?;
///
/// // In a client.
/// let web = discovery.provider("web").start()?;
/// let instance = web.instance().await?.ok_or("no instance available")?;
/// assert_eq!((instance.address.as_deref(), instance.port), (Some("10.0.0.7"), Some(8080)));
///
/// registration.unregister().await?;
/// # Ok(()) }
/// ```
///
/// An instance can also carry a payload of any type that serde can serialize to JSON. See
/// [`with_payload`](Self::with_payload).
///
/// A service name may contain slashes, as in `shop/web`. The service is then a nested node.
///
/// This handle caches nothing, and clones refer to the same registry.
#[derive(Debug)]
#[doc(alias("ServiceDiscoveryBuilder", "x-discovery"))]
pub struct ServiceDiscovery<T = Value> {
    client: Client,
    base: ZPathBuf,
    payload: PhantomData<fn() -> T>,
}

impl<T> Clone for ServiceDiscovery<T> {
    fn clone(&self) -> Self {
        self.with_payload()
    }
}

impl ServiceDiscovery {
    /// Creates a handle to the registry under `base`, without contacting the server.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    #[doc(alias = "basePath")]
    pub fn new<'p>(client: &Client, base: impl IntoPath<'p>) -> Result<Self, Error> {
        Ok(Self {
            client: client.clone(),
            base: validate_path(&base.into_path())?,
            payload: PhantomData,
        })
    }
}

impl<T> ServiceDiscovery<T> {
    /// Returns a handle to the same registry that uses `P` as the payload type.
    ///
    /// The default payload type accepts any JSON value.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use serde::{Deserialize, Serialize};
    /// use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
    ///
    /// // Java needs the payload's class name in `@class`, and writes the same field itself.
    /// #[derive(Serialize, Deserialize)]
    /// #[serde(tag = "@class", rename = "com.example.Details")]
    /// struct Details {
    ///     version: String,
    /// }
    ///
    /// let discovery = ServiceDiscovery::new(&client, "/services")?.with_payload::<Details>();
    /// let version = "1.2".to_owned();
    /// let builder = ServiceInstance::builder("web").id("i-1").payload(Details { version });
    /// let registration = discovery.register(builder.build())?;
    /// registration.wait_created().await?;
    /// let found = discovery.instance("web", "i-1").await?.ok_or("instance not found")?;
    /// assert_eq!(found.payload.ok_or("no payload")?.version, "1.2");
    /// # Ok(()) }
    /// ```
    ///
    /// Java clients need the payload's class name, unless the payload is a string, boolean, double
    /// or 32-bit integer. For a JSON object, put the name in an `@class` field, as shown above. For
    /// any other payload, use a `(class name, value)` tuple, such as `("java.lang.Long", 5_i64)`.
    /// Either form can be deserialized into a type that omits the class name.
    #[doc(alias("payloadClass", "JsonInstanceSerializer"))]
    pub fn with_payload<P>(&self) -> ServiceDiscovery<P> {
        ServiceDiscovery {
            client: self.client.clone(),
            base: self.base.clone(),
            payload: PhantomData,
        }
    }

    /// Returns the registry's base path.
    pub fn path(&self) -> ZPath<'_> {
        self.base.as_path()
    }

    /// Returns the names of all services in sorted order.
    ///
    /// The list may include services that have no instances, because the server does not delete a
    /// service's node immediately after its last instance is removed. As in Curator, only the
    /// first segment of a name such as `shop/web` is listed.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed) if the client is closed, or
    /// [`Request`](ErrorKind::Request) if the request fails or the [`Operation`] gives up.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "queryForNames")]
    pub fn names(&self) -> Operation<'_, Vec<String>> {
        Operation::query(&self.client, self.base.as_str(), async {
            let client = with_unlimited_retry(&self.client);
            let names = child_names(&client, self.path()).await;
            let mut names = names.map_err(|error| Error::from_client(&self.base, error))?;
            names.retain(|name| !is_commit_marker(name));
            names.sort();
            Ok(names)
        })
    }
}

impl<T: Serialize> ServiceDiscovery<T> {
    /// Registers an instance and keeps it registered.
    ///
    /// This returns immediately. Use [`wait_created`](ServiceRegistration::wait_created) to wait
    /// until other clients can see the instance.
    ///
    /// If the instance has no address, or a wildcard address such as `0.0.0.0`, it is registered
    /// with the [local host's address](zk_client::local_address).
    ///
    /// # Errors
    ///
    /// No request is sent if this fails.
    ///
    /// * [`BadName`](ErrorKind::BadName) if the service name is empty, or the instance id contains
    ///   a slash.
    /// * [`BadPath`](ErrorKind::BadPath) if the service name or instance id is otherwise not
    ///   valid in a path.
    /// * [`Serialize`](ErrorKind::Serialize) if the payload cannot be serialized to JSON.
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if the service type is
    ///   [`DynamicSequential`](ServiceType::DynamicSequential).
    ///
    /// # Panics
    ///
    /// Panics unless called within a tokio runtime that has timers enabled.
    #[doc(alias("registerService", "thisInstance"))]
    pub fn register(&self, instance: ServiceInstance<T>) -> Result<ServiceRegistration<T>, Error> {
        let service = Service::new(self.path(), &instance.name)?;
        let path = validate_child_path(service.path.as_path(), &instance.id)?;
        ServiceRegistration::start(&self.client, path, instance)
    }
}

impl<T: DeserializeOwned + Send> ServiceDiscovery<T> {
    /// Returns the registered instances of a service, sorted by id.
    ///
    /// The list is empty if the service has no instances. Every call queries the server, so use a
    /// [`cache`](Self::cache) for frequent lookups.
    ///
    /// A node is skipped, and a warning is logged, if the node is not a valid instance, has a
    /// different payload type, or is not readable by this client. Call [`instance`](Self::instance)
    /// to get the error for such a node.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// * [`BadName`](ErrorKind::BadName) or [`BadPath`](ErrorKind::BadPath) if `name` is empty or
    ///   is not a valid relative path.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if a request fails, or the [`Operation`] gives up.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "queryForInstances")]
    pub fn instances<'a>(&'a self, name: &'a str) -> Operation<'a, Vec<ServiceInstance<T>>> {
        Operation::query(&self.client, child_path(self.path(), name), async move {
            let service = Service::new(self.path(), name)?;
            let client = with_unlimited_retry(&self.client);
            let nodes = read_readable_children(&client, service.path.as_path()).await;
            let mut instances = Vec::new();
            for (id, node) in nodes.map_err(|error| Error::from_client(&service.path, error))? {
                coop::consume_budget().await;
                match instance::deserialize(&service, &id, &node.data) {
                    Some(Ok(instance)) => instances.push(instance),
                    Some(Err(error)) => tracing::warn!(%error, "skipping invalid service instance"),
                    None => {}
                }
            }
            Ok(instances)
        })
    }

    /// Returns the service instance with the given id, or `None` if it is not registered.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// Same as [`instances`](Self::instances), plus [`Deserialize`](ErrorKind::Deserialize)
    /// if the node is not a valid instance or has a different payload type, and
    /// [`BadName`](ErrorKind::BadName) if `id` contains a slash.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "queryForInstance")]
    pub fn instance<'a>(
        &'a self,
        name: &'a str,
        id: &'a str,
    ) -> Operation<'a, Option<ServiceInstance<T>>> {
        Operation::query(&self.client, child_path(self.path(), name), async move {
            let service = Service::new(self.path(), name)?;
            let path = validate_child_path(service.path.as_path(), id)?;
            let client = with_unlimited_retry(&self.client);
            match client.get_data(&path).send().await {
                Ok(node) => instance::deserialize(&service, id, &node.data).transpose(),
                Err(error) if error.is_no_node() => Ok(None),
                Err(error) => Err(Error::from_client(&path, error)),
            }
        })
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> ServiceDiscovery<T> {
    /// Starts a cache that keeps a service's instances in memory and reports changes.
    ///
    /// # Errors
    ///
    /// [`BadName`](ErrorKind::BadName) or [`BadPath`](ErrorKind::BadPath) if `name` is empty or is
    /// not a valid relative path.
    ///
    /// # Panics
    ///
    /// Panics unless called within a tokio runtime that has timers enabled.
    #[doc(alias = "serviceCacheBuilder")]
    pub fn cache(&self, name: &str) -> Result<ServiceCache<T>, Error> {
        let service = Service::new(self.path(), name)?;
        Ok(ServiceCache::start(&self.client, service))
    }

    /// Returns a builder for a [`ServiceProvider`], which selects among a service's instances.
    #[doc(alias = "serviceProviderBuilder")]
    pub fn provider(&self, name: &str) -> ServiceProviderBuilder<T> {
        ServiceProviderBuilder::new(self.clone(), name)
    }
}

/// The instances of a service, as returned by caches and providers.
type Instances<T> = Snapshot<Arc<ServiceInstance<T>>>;

/// A service's name and the path of its node.
#[derive(Debug)]
struct Service {
    name: String,
    path: ZPathBuf,
}

impl Service {
    fn new(base: ZPath<'_>, name: &str) -> Result<Self, Error> {
        // Curator ignores a leading and a trailing slash when it joins paths.
        let relative = name.trim_prefix('/').trim_suffix('/');
        if relative.is_empty() {
            return Err(Error::new(
                base.as_str(),
                ErrorKind::BadName(name.to_owned()),
            ));
        }
        Ok(Self {
            name: name.to_owned(),
            path: validate_path(&child_path(base, relative))?,
        })
    }
}
