//! `ServiceEndpoints`: service discovery for tower's load balancers.

use std::collections::{BTreeMap, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use futures_util::future::TryFutureExt as _;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tower::discover::Change;
use tower::load::Load;
use tower::{BoxError, Service};

use super::{ServiceCache, ServiceInstance};
use crate::cache::parsed_children::Subscriber;
use crate::cache::snapshot::Delta;
use crate::debug::debug_fields;
use crate::error::Error;
use crate::session::backoff::{Backoff, MAX_DELAY};
use crate::stream::Changes;

/// The key of the endpoint that reports a refusal. No node has this name.
const REFUSAL_KEY: &str = "/";

type Update<S> = Change<String, ServiceEndpoint<S>>;

/// A stream of tower services, one for each enabled instance. It implements tower's
/// [`Discover`](tower::discover::Discover).
///
/// Created by [`ServiceCache::discover`]. Each service's key is the name of its instance's node.
///
/// The stream keeps the cache running. During an outage, or while the server refuses to let the
/// client read the service's node, a balancer keeps its last known services. If it has none during
/// a refusal, it gets a placeholder that fails each call with the [`Error`], until a retry
/// succeeds. The stream itself does not yield that error, because tower's `Buffer` would never
/// recover from it. It yields an error only when the client is closed or has failed, and then ends.
#[must_use = "streams do nothing unless polled"]
pub struct ServiceEndpoints<S> {
    current: std::vec::IntoIter<Update<S>>,
    batches: Changes<Result<Vec<Update<S>>, Error>>,
}

debug_fields!(ServiceEndpoints<S>, |endpoints| {
    unread: endpoints.current.len()
});

// The services are never pinned.
impl<S> Unpin for ServiceEndpoints<S> {}

impl<S> ServiceEndpoints<S> {
    /// Waits for the next change. Returns `None` once the stream has ended.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. No item is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<Change<String, ServiceEndpoint<S>>, Error>> {
        futures_util::StreamExt::next(self).await
    }
}

impl<S> Stream for ServiceEndpoints<S> {
    type Item = Result<Change<String, ServiceEndpoint<S>>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // Yield each batch without returning `Pending` in between. Otherwise, a balancer with many
        // removals to catch up on could send a call to an instance that stopped long ago.
        loop {
            if let Some(update) = self.current.next() {
                return Poll::Ready(Some(Ok(update)));
            }
            match ready!(Pin::new(&mut self.batches).poll_next(cx)?) {
                Some(batch) => self.current = batch.into_iter(),
                None => return Poll::Ready(None),
            }
        }
    }
}

/// A service that [`ServiceEndpoints`] yields. It forwards calls and [`Load`] to the service `S`.
///
/// A balancer discards a service whose `poll_ready` fails. This wrapper tells the stream, which
/// makes a new service after a delay.
#[derive(Debug)]
pub struct ServiceEndpoint<S>(Result<(S, FailureReport), Error>);

#[derive(Debug)]
struct FailureReport {
    id: ServiceId,
    failures: mpsc::UnboundedSender<ServiceId>,
}

/// A service's key, and a serial number that tells it from other services with that key.
#[derive(Clone, Debug)]
struct ServiceId {
    key: String,
    serial: u64,
}

impl<S, R> Service<R> for ServiceEndpoint<S>
where
    S: Service<R, Error: Into<BoxError>, Future: Send + 'static>,
{
    type Response = S::Response;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        let Ok((service, FailureReport { id, failures })) = &mut self.0 else {
            return Poll::Ready(Ok(()));
        };
        service.poll_ready(cx).map_err(|error| {
            let error = error.into();
            tracing::warn!(instance = id.key, %error, "service failed; replacing it after a delay");
            // Sending fails only if the stream has been dropped.
            let _ = failures.send(id.clone());
            error
        })
    }

    fn call(&mut self, request: R) -> Self::Future {
        match &mut self.0 {
            Ok((service, _)) => Box::pin(service.call(request).err_into()),
            Err(refusal) => {
                let refusal = refusal.clone();
                Box::pin(async move { Err(refusal.into()) })
            }
        }
    }
}

impl<S: Load> Load for ServiceEndpoint<S> {
    type Metric = Option<S::Metric>;

    fn load(&self) -> Self::Metric {
        self.0.as_ref().ok().map(|(service, _)| service.load())
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> ServiceCache<T> {
    /// Returns a [`Discover`](tower::discover::Discover) stream that calls `make_service` for each
    /// enabled instance.
    ///
    /// `make_service` can return `None` to skip an instance until its next update, for example one
    /// without a port. A service is removed when its instance is unregistered or disabled. It is
    /// replaced:
    ///
    /// * at once, if the instance's host, ports or [URI](ServiceInstance::uri) change. Other
    ///   updates keep the service, and thus its connection. If `make_service` depends on the
    ///   payload, use [`discover_by_key`](Self::discover_by_key).
    /// * with a backoff of up to ten seconds, if its `poll_ready` fails.
    ///
    /// A balancer that has no service waits for one, so give its calls a timeout.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # fn connect_lazily(uri: String) -> String { uri }
    /// use tower::discover::Change;
    /// use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
    ///
    /// let discovery = ServiceDiscovery::new(&client, "/services")?;
    /// let _web = discovery.register(ServiceInstance::builder("web").id("i-1").port(80).build())?;
    ///
    /// // To balance requests, pass this stream to `tower::balance::p2c::Balance::new`.
    /// let mut endpoints = discovery.cache("web")?.discover(|instance| {
    ///     Some(connect_lazily(format!("http://{}", instance.authority()?)))
    /// });
    /// let change = endpoints.next().await.ok_or("closed")??;
    /// std::assert_matches!(change, Change::Insert(key, _) if key == "i-1");
    /// # Ok(()) }
    /// ```
    pub fn discover<S: Send + 'static>(
        &self,
        make_service: impl FnMut(&ServiceInstance<T>) -> Option<S> + Send + 'static,
    ) -> ServiceEndpoints<S> {
        self.discover_by_key(
            |instance| {
                (
                    instance.host(),
                    instance.port,
                    instance.ssl_port,
                    instance.uri(),
                )
            },
            make_service,
        )
    }

    /// Like [`discover`](Self::discover), but an update replaces an instance's service if it
    /// changes the result of `key`.
    ///
    /// `key` should return everything that `make_service` reads from the instance.
    pub fn discover_by_key<K: PartialEq, S: Send + 'static>(
        &self,
        mut key: impl FnMut(&ServiceInstance<T>) -> K + Send + 'static,
        make_service: impl FnMut(&ServiceInstance<T>) -> Option<S> + Send + 'static,
    ) -> ServiceEndpoints<S> {
        let (failures_tx, failures_rx) = mpsc::unbounded_channel();
        let source = Source {
            subscriber: self.subscribe().without_yielding(),
            has_same_key: Box::new(move |old, new| key(old) == key(new)),
            make_service: Box::new(make_service),
            slots: HashMap::new(),
            scheduled: BTreeMap::new(),
            last_serial: 0,
            failures_tx,
            failures_rx,
            refusal: None,
            has_placeholder: false,
        };
        let next = Changes::new(Some(source), |source| async {
            let mut source = source?;
            let batch = source.next().await;
            let source = batch.is_ok().then_some(source);
            Some((batch, source))
        });
        let current = Vec::new().into_iter();
        ServiceEndpoints {
            current,
            batches: next,
        }
    }
}

type HasSameKey<T> = Box<dyn FnMut(&ServiceInstance<T>, &ServiceInstance<T>) -> bool + Send>;
type MakeService<T, S> = Box<dyn FnMut(&ServiceInstance<T>) -> Option<S> + Send>;

struct Source<T, S> {
    subscriber: Subscriber<Arc<ServiceInstance<T>>>,
    has_same_key: HasSameKey<T>,
    make_service: MakeService<T, S>,
    /// The instances that have a service, or are scheduled to get one.
    slots: HashMap<String, Slot<T>>,
    /// The keys of the services to make, by due time and serial number.
    scheduled: BTreeMap<(Instant, u64), String>,
    last_serial: u64,
    failures_tx: mpsc::UnboundedSender<ServiceId>,
    failures_rx: mpsc::UnboundedReceiver<ServiceId>,
    refusal: Option<Error>,
    has_placeholder: bool,
}

struct Slot<T> {
    instance: Arc<ServiceInstance<T>>,
    /// When the current service was due, or the next one is.
    due: Instant,
    serial: u64,
    backoff: Backoff,
}

impl<T, S> Source<T, S> {
    /// Waits for an event, and returns the resulting updates, if any.
    async fn next(&mut self) -> Result<Vec<Update<S>>, Error> {
        let due = self.scheduled.keys().next().map(|(due, _)| *due);
        let is_due = async {
            match due {
                // A timer would round up to the next millisecond.
                Some(due) if due <= Instant::now() => {}
                Some(due) => sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        let mut updates = tokio::select! {
            biased;
            change = self.subscriber.next() => match change {
                Ok((deltas, _)) => {
                    self.refusal = None;
                    deltas.into_iter().filter_map(|delta| self.on_delta(delta)).collect()
                }
                Err(error) if error.is_final() => return Err(error),
                Err(error) => {
                    self.refusal = Some(error);
                    Vec::new()
                }
            },
            Some(id) = self.failures_rx.recv() => self.on_failure(id).into_iter().collect(),
            () = is_due => self.make_next_service().into_iter().collect(),
        };
        updates.extend(self.update_placeholder());
        Ok(updates)
    }

    fn on_delta(&mut self, delta: Delta<Arc<ServiceInstance<T>>>) -> Option<Update<S>> {
        let new = match delta {
            Delta::Removed(old) => return self.remove(old.node.name()),
            Delta::Added(new) | Delta::Changed { new, .. } => new,
        };
        let key = new.node.name();
        let instance = Arc::clone(&new.value);
        if let Some(slot) = self.slots.get_mut(key)
            && instance.enabled
            && (self.has_same_key)(&slot.instance, &instance)
        {
            slot.instance = instance;
            return None;
        }
        // After an `Insert` alone, tower would keep using the old service until the new one is
        // ready.
        let removal = self.remove(key);
        if instance.enabled {
            self.schedule(key.to_owned(), instance, Instant::now(), Backoff::new());
        }
        removal
    }

    fn on_failure(&mut self, ServiceId { key, serial }: ServiceId) -> Option<Update<S>> {
        self.slots.get(&key).filter(|slot| slot.serial == serial)?;
        let mut slot = self.slots.remove(&key)?;
        if slot.due.elapsed() > MAX_DELAY {
            slot.backoff.reset();
        }
        let due = Instant::now() + slot.backoff.next_delay();
        self.schedule(key.clone(), slot.instance, due, slot.backoff);
        Some(Change::Remove(key))
    }

    fn schedule(
        &mut self,
        key: String,
        instance: Arc<ServiceInstance<T>>,
        due: Instant,
        backoff: Backoff,
    ) {
        self.last_serial += 1;
        let serial = self.last_serial;
        self.scheduled.insert((due, serial), key.clone());
        let slot = Slot {
            instance,
            due,
            serial,
            backoff,
        };
        self.slots.insert(key, slot);
    }

    /// Forgets an instance, and removes its service if it has one.
    fn remove(&mut self, key: &str) -> Option<Update<S>> {
        let (key, slot) = self.slots.remove_entry(key)?;
        let was_scheduled = self.scheduled.remove(&(slot.due, slot.serial)).is_some();
        (!was_scheduled).then_some(Change::Remove(key))
    }

    fn make_next_service(&mut self) -> Option<Update<S>> {
        let ((_, serial), key) = self.scheduled.pop_first()?;
        let Some(service) = (self.make_service)(&self.slots[&key].instance) else {
            self.slots.remove(&key);
            return None;
        };
        let report = FailureReport {
            id: ServiceId {
                key: key.clone(),
                serial,
            },
            failures: self.failures_tx.clone(),
        };
        Some(Change::Insert(key, ServiceEndpoint(Ok((service, report)))))
    }

    fn update_placeholder(&mut self) -> Option<Update<S>> {
        let refusal = self.refusal.as_ref().filter(|_| self.slots.is_empty());
        let had_placeholder = std::mem::replace(&mut self.has_placeholder, refusal.is_some());
        match (had_placeholder, refusal) {
            (false, Some(error)) => {
                let placeholder = ServiceEndpoint(Err(error.clone()));
                Some(Change::Insert(REFUSAL_KEY.to_owned(), placeholder))
            }
            (true, None) => Some(Change::Remove(REFUSAL_KEY.to_owned())),
            _ => None,
        }
    }
}
