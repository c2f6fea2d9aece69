//! Service discovery: which processes offer a service, and where. The nodes and their JSON are those of Curator's x-discovery.
//!
//! ```text
//! /services              the base path, which all programs agree on
//! ├── web                a service; it goes away some time after its last instance
//! │   ├── i-1            an instance: its address, its ports and its payload, as JSON
//! │   └── i-2
//! └── mail
//! ```
//!
//! | question | file |
//! |---|---|
//! | What is an instance, and how is it written? | [`instance`], [`uri_spec`] |
//! | Is the node of an instance there for as long as its process wants it? | [`registration`], on a [`managed_node`](crate::kit::managed_node) |
//! | Which instances are there? | [`ServiceDiscovery`] asks a server; [`cache`] has them in memory, from a [`tree_cache`](crate::kit::tree_cache) |
//! | Which of them does a client take? | [`provider`], by a [`strategy`]; [`down`] says which ones to leave out for a while |
//!
//! What holds:
//!
//! * A lost connection changes nothing that others see. After a lost session the instance is registered again, with what it said last.
//! * Whoever looks is told of an instance that was registered anew only if it says something else.
//! * A node that holds no instance hides no other one.
//! * What Java writes is read, whichever version of Curator it has, and Java reads what is written here.

mod cache;
mod down;
mod instance;
mod provider;
mod registration;
mod strategy;
mod uri_spec;

use std::marker::PhantomData;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use zk_client::{Client, IntoPath, ZPath, ZPathBuf};

pub use self::cache::{ServiceCache, ServiceChange, ServiceChanges};
pub use self::down::DownInstancePolicy;
pub use self::instance::{ServiceInstance, ServiceInstanceBuilder, ServiceType};
pub use self::provider::{ServiceProvider, ServiceProviderBuilder};
pub use self::registration::ServiceRegistration;
pub use self::strategy::{ProviderStrategy, RandomStrategy, RoundRobinStrategy, StickyStrategy};
pub use self::uri_spec::UriSpec;
use crate::error::Error;
use crate::kit::children::read_readable_children;
use crate::kit::client_views::with_bounded_retry;
use crate::nodes::{validate_child_path, validate_path};

/// Which processes offer which service, and where. Each of them registers an instance; clients look for one.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{ServiceDiscovery, ServiceInstance};
///
/// let discovery = ServiceDiscovery::new(&client, "/services")?;
///
/// // The process that offers the service. Without an id it has a random one.
/// let here = ServiceInstance::builder("web").address("10.0.0.7").port(8080);
/// let registration = discovery.register(here.build())?;
/// registration.wait_created().await?;
///
/// // A client.
/// let web = discovery.provider("web").start()?;
/// let instance = web.instance().await?.ok_or("nobody offers it")?;
/// assert_eq!((instance.address.as_deref(), instance.port), (Some("10.0.0.7"), Some(8080)));
///
/// registration.unregister().await?;
/// # Ok(()) }
/// ```
///
/// What else an instance tells is its payload, of any type that serde can write as JSON: see [`with_payload`](Self::with_payload).
///
/// A clone is the same instance. Nothing is kept here.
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
    /// The services below this path. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath): the path is malformed.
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
    /// The same services, whose instances have a payload of this type. Without it the payload is whatever JSON there is.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use serde::{Deserialize, Serialize};
    /// use zk_recipes::{ServiceDiscovery, ServiceInstance};
    ///
    /// // Java programs have a class for it. They are told its name, and what is read has it, too.
    /// #[derive(Serialize, Deserialize)]
    /// #[serde(tag = "@class", rename = "com.example.Details")]
    /// struct Details {
    ///     version: String,
    /// }
    ///
    /// let discovery = ServiceDiscovery::new(&client, "/services")?.with_payload::<Details>();
    /// let version = "1.2".to_owned();
    /// let here = ServiceInstance::builder("web").id("i-1").payload(Details { version });
    /// let registration = discovery.register(here.build())?;
    /// registration.wait_created().await?;
    /// let found = discovery.instance("web", "i-1").await?.ok_or("nobody")?;
    /// assert_eq!(found.payload.ok_or("no payload")?.version, "1.2");
    /// # Ok(()) }
    /// ```
    ///
    /// Java needs the name of a class for whatever is no text, boolean, double or number of 32 bits. For those that are no object it is
    /// written in front: `("java.lang.Long", 5_i64)`. Both forms are read without that, as the value alone.
    #[doc(alias("payloadClass", "JsonInstanceSerializer"))]
    pub fn with_payload<P>(&self) -> ServiceDiscovery<P> {
        ServiceDiscovery {
            client: self.client.clone(),
            base: self.base.clone(),
            payload: PhantomData,
        }
    }

    /// The path below which the services are.
    pub fn path(&self) -> ZPath<'_> {
        self.base.as_path()
    }

    /// The names of all services, in their order. One may be there without an instance: its node goes away some time after the last one.
    ///
    /// # Errors
    ///
    /// [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "queryForNames")]
    pub async fn names(&self) -> Result<Vec<String>, Error> {
        match with_bounded_retry(&self.client)
            .get_children(&self.base)
            .send()
            .await
        {
            Ok(children) => {
                let mut names = children.names;
                names.sort();
                Ok(names)
            }
            Err(error) if error.is_no_node() => Ok(Vec::new()),
            Err(error) => Err(Error::from_client(&self.base, error)),
        }
    }
}

impl<T: Serialize> ServiceDiscovery<T> {
    /// Registers an instance, and keeps it registered. Returns at once; [`wait_created`](ServiceRegistration::wait_created) waits until others can
    /// see it.
    ///
    /// An instance without an address gets that of this host, which is the client's [`default_data`](Client::default_data).
    ///
    /// # Errors
    ///
    /// Nothing was sent.
    ///
    /// * [`BadName`](crate::ErrorKind::BadName): the name of the service or the id has a slash.
    /// * [`BadPath`](crate::ErrorKind::BadPath): one of them is empty, or cannot be the name of a node.
    /// * [`Serialize`](crate::ErrorKind::Serialize): the payload cannot be written as JSON, or the instance is
    ///   [`DynamicSequential`](ServiceType::DynamicSequential).
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with a timer.
    #[doc(alias("registerService", "thisInstance"))]
    pub fn register(&self, instance: ServiceInstance<T>) -> Result<ServiceRegistration<T>, Error> {
        let service = validate_child_path(self.path(), &instance.name)?;
        let path = validate_child_path(service.as_path(), &instance.id)?;
        ServiceRegistration::start(&self.client, path, instance)
    }
}

impl<T: DeserializeOwned> ServiceDiscovery<T> {
    /// The instances of a service, in the order of their ids; none if nobody offers it. Asks a server each time: a [`cache`](Self::cache)
    /// does not.
    ///
    /// A node that holds no instance, or another payload, or that this client may not read, is left out, with a warning in the log. [`instance`](Self::instance) says what is
    /// wrong with it.
    ///
    /// # Errors
    ///
    /// [`BadName`](crate::ErrorKind::BadName), [`BadPath`](crate::ErrorKind::BadPath): the name cannot be that of a node.
    /// [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "queryForInstances")]
    pub async fn instances(&self, name: &str) -> Result<Vec<ServiceInstance<T>>, Error> {
        let service = validate_child_path(self.path(), name)?;
        let nodes =
            read_readable_children(&with_bounded_retry(&self.client), service.as_path()).await;
        let nodes = nodes.map_err(|error| Error::from_client(&service, error))?;
        let instances = nodes.iter().filter_map(|(id, node)| {
            let parsed = instance::deserialize(service.as_path(), id, &node.data)?;
            parsed
                .inspect_err(|error| tracing::warn!(%error, "it is left out"))
                .ok()
        });
        Ok(instances.collect())
    }

    /// One instance; `None` if it is not registered.
    ///
    /// # Errors
    ///
    /// As [`instances`](Self::instances), and [`Deserialize`](crate::ErrorKind::Deserialize): the node holds no instance, or another payload.
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "queryForInstance")]
    pub async fn instance(
        &self,
        name: &str,
        id: &str,
    ) -> Result<Option<ServiceInstance<T>>, Error> {
        let service = validate_child_path(self.path(), name)?;
        let path = validate_child_path(service.as_path(), id)?;
        match with_bounded_retry(&self.client)
            .get_data(&path)
            .send()
            .await
        {
            Ok(node) => instance::deserialize(service.as_path(), id, &node.data).transpose(),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(Error::from_client(&path, error)),
        }
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> ServiceDiscovery<T> {
    /// Keeps the instances of a service in memory from now on, and tells of changes.
    ///
    /// # Errors
    ///
    /// [`BadName`](crate::ErrorKind::BadName), [`BadPath`](crate::ErrorKind::BadPath): the name cannot be that of a node.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with a timer.
    #[doc(alias = "serviceCacheBuilder")]
    pub fn cache(&self, name: &str) -> Result<ServiceCache<T>, Error> {
        let service = validate_child_path(self.path(), name)?;
        Ok(ServiceCache::start(&self.client, service))
    }

    /// Describes how a client chooses among the instances of a service.
    #[doc(alias = "serviceProviderBuilder")]
    pub fn provider(&self, name: &str) -> ServiceProviderBuilder<T> {
        ServiceProviderBuilder::new(self.clone(), name)
    }
}

/// Instances as those who look have them.
type Instances<T> = Vec<Arc<ServiceInstance<T>>>;
