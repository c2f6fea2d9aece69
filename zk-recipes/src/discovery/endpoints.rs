//! `ServiceEndpoints`: service discovery for tower's load balancers.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use tower::discover::Change;

use super::{ServiceCache, ServiceInstance};
use crate::error::Error;
use crate::kit::cache::parsed_children::Subscriber;
use crate::kit::cache::roster::Delta;
use crate::kit::stream::{Unfold, stream};

/// A stream of tower services, one for each enabled instance. It implements tower's
/// [`Discover`](tower::discover::Discover).
///
/// Created by [`ServiceCache::discover`]. Each service's key is the name of its instance's node.
///
/// The stream keeps the cache running. During an outage it reports no changes, so a balancer keeps
/// its last known services. When the client is closed, the stream yields a final error and ends.
#[derive(Debug)]
#[must_use = "streams do nothing unless polled"]
pub struct ServiceEndpoints<S> {
    items: Unfold<Result<Change<String, S>, Error>>,
}

stream! {
    /// Waits for the next change. Returns `None` once the stream has ended.
    for[S] ServiceEndpoints<S>, Result<Change<String, S>, Error>
}

impl<T: DeserializeOwned + Send + Sync + 'static> ServiceCache<T> {
    /// Returns a [`Discover`](tower::discover::Discover) stream that calls `make_service` for each
    /// enabled instance.
    ///
    /// `make_service` can return `None` to skip an instance, for example one without a port. A
    /// service is removed when its instance is unregistered, disabled or updated. An updated
    /// instance then gets a new service, so no further requests go to its old address.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # fn connect_lazily(address: &str, port: u16) -> String { format!("{address}:{port}") }
    /// use tower::discover::Change;
    /// use zk_recipes::{ServiceDiscovery, ServiceInstance};
    ///
    /// let discovery = ServiceDiscovery::new(&client, "/services")?;
    /// let _web = discovery.register(ServiceInstance::builder("web").id("i-1").port(80).build())?;
    ///
    /// // To balance requests, pass this stream to `tower::balance::p2c::Balance::new`.
    /// let mut endpoints = discovery.cache("web")?.discover(|instance| {
    ///     Some(connect_lazily(instance.address.as_deref()?, instance.port?))
    /// });
    /// let change = endpoints.next().await.ok_or("closed")??;
    /// assert!(matches!(change, Change::Insert(key, _) if key == "i-1"));
    /// # Ok(()) }
    /// ```
    pub fn discover<S: Send + 'static>(
        &self,
        make_service: impl FnMut(&ServiceInstance<T>) -> Option<S> + Send + 'static,
    ) -> ServiceEndpoints<S> {
        let source = Source {
            subscriber: self.subscribe(),
            make_service,
            deltas: VecDeque::new(),
            inserted: HashSet::new(),
        };
        let items = Unfold::new(Some(source), |source| async {
            let mut source = source?;
            let change = source.next().await;
            let source = change.is_ok().then_some(source);
            Some((change, source))
        });
        ServiceEndpoints { items }
    }
}

struct Source<T, F> {
    subscriber: Subscriber<Arc<ServiceInstance<T>>>,
    make_service: F,
    deltas: VecDeque<Delta<Arc<ServiceInstance<T>>>>,
    /// The keys of the services that the consumer currently has.
    inserted: HashSet<String>,
}

impl<T, S, F: FnMut(&ServiceInstance<T>) -> Option<S>> Source<T, F> {
    async fn next(&mut self) -> Result<Change<String, S>, Error> {
        loop {
            let entry = match self.deltas.pop_front() {
                Some(Delta::Added(new)) => new,
                // After an `Insert` alone, tower would keep using the old service until the new one
                // is ready.
                Some(Delta::Changed { old, new }) => {
                    self.deltas.push_front(Delta::Added(new));
                    self.deltas.push_front(Delta::Removed(old));
                    continue;
                }
                Some(Delta::Removed(old)) => match self.inserted.take(old.node.name()) {
                    Some(key) => return Ok(Change::Remove(key)),
                    None => continue,
                },
                None => {
                    self.deltas = self.subscriber.next().await?.0.into();
                    continue;
                }
            };
            if entry.value.enabled
                && let Some(service) = (self.make_service)(&entry.value)
            {
                let key = entry.node.name().to_owned();
                self.inserted.insert(key.clone());
                return Ok(Change::Insert(key, service));
            }
        }
    }
}
