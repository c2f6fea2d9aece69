//! `ServiceProvider`: client-side load balancing across a service's instances.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::down::{DownInstancePolicy, DownInstances};
use super::removal_delay::RemovalDelay;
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
///     match call(&instance).await {
///         Ok(()) => web.note_success(&instance),
///         // Five errors in a row mark the instance as down for a while.
///         Err(_) => web.note_error(&instance),
///     }
/// }
/// # Ok(()) }
/// ```
///
/// Pick a new instance for each request instead of reusing one, because an instance can disappear
/// at any time. A killed process stays registered until its session expires, so report unreachable
/// instances with [`note_error`](Self::note_error), and every other call with
/// [`note_success`](Self::note_success).
///
/// A healthy instance also disappears if it loses its session. To keep calling it, set a
/// [`removal_delay`](ServiceProviderBuilder::removal_delay).
///
/// Clones share the same provider. Instances come from a [`ServiceCache`], so picking one does not
/// contact the server.
#[must_use = "dropping the provider stops it"]
pub struct ServiceProvider<T = Value> {
    cache: ServiceCache<T>,
    selector: Arc<Selector<T>>,
    /// The task that records the time of each removal, if there is a removal delay.
    follower: Option<Arc<AbortOnDrop>>,
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The state that a provider uses to pick instances. All clones of the provider share it.
struct Selector<T> {
    strategy: Box<dyn ProviderStrategy<T>>,
    /// Replaces `strategy` while the marks are ignored. Errors then no longer change the
    /// candidates, so a strategy that prefers one instance would send every retry to it.
    rotation: RoundRobinStrategy,
    filters: Vec<Filter<T>>,
    state: Mutex<State<T>>,
    /// The condition at the newest pick, so that only changes are logged.
    logged: Mutex<Condition>,
}

/// The instances to pick from.
struct Selection<T> {
    instances: Instances<T>,
    condition: Condition,
}

/// What the instances of a [`Selection`] have in common.
#[derive(Clone, Copy, Default)]
struct Condition {
    /// The number of the [`State`] update that the instances come from.
    update: u64,
    availability: Availability,
    /// Whether the instances are marked as down.
    is_ignoring_marks: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Availability {
    /// At least one of the instances is registered.
    #[default]
    Registered,
    /// Only the removal delay keeps the instances.
    OnlyDelayed,
    Empty,
}

/// The instances that are enabled and not down, updated incrementally.
struct State<T> {
    /// The number of updates so far.
    updates: u64,
    errors: DownInstances,
    removal_delay: RemovalDelay<T>,
    /// The registered and the delayed instances at the last update.
    known: Instances<T>,
    /// The sorted registration keys of the instances that were down at the last update.
    down: Arc<[(String, i64)]>,
    usable: Instances<T>,
}

/// A copy of the [`State`] for one pick, so that the caller's filters run outside the lock.
struct Candidates<T> {
    update: u64,
    registered: Instances<T>,
    known: Instances<T>,
    down: Arc<[(String, i64)]>,
    usable: Instances<T>,
}

impl<T> State<T> {
    fn update(&mut self, registered: Instances<T>, now: Instant) -> Candidates<T> {
        let known = self.removal_delay.update(&registered, now);
        let down = self.errors.down_at(now);
        let is_usable = |instance: &Arc<ServiceInstance<T>>| {
            instance.enabled && down.binary_search(&instance.registration_key()).is_err()
        };
        let was_down = self.down.iter().map(|(id, time)| (id.as_str(), *time));
        if self.known.is_empty() || was_down.ne(down.iter().copied()) {
            self.usable = known.filter(is_usable);
            self.down = down
                .iter()
                .map(|&(id, time)| (id.to_owned(), time))
                .collect();
        } else {
            for delta in self.known.diff(&known) {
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
        self.known = known.clone();
        self.updates += 1;
        Candidates {
            update: self.updates,
            registered,
            known,
            down: Arc::clone(&self.down),
            usable: self.usable.clone(),
        }
    }
}

impl<T> Candidates<T> {
    fn is_down(&self, instance: &ServiceInstance<T>) -> bool {
        let key = instance.registration_key();
        self.down
            .binary_search_by(|(id, time)| (id.as_str(), *time).cmp(&key))
            .is_ok()
    }

    fn availability(&self, selected: &Instances<T>) -> Availability {
        let is_registered = |name| self.registered.get(name).is_some();
        if selected.is_empty() {
            Availability::Empty
        } else if !self.registered.is_empty() && selected.names().any(is_registered) {
            Availability::Registered
        } else {
            Availability::OnlyDelayed
        }
    }
}

impl<T> Selector<T> {
    fn passes_filters(&self, instance: &ServiceInstance<T>) -> bool {
        self.filters.iter().all(|predicate| predicate(instance))
    }

    /// Returns the instances to pick from, and whether they are marked as down.
    fn select(&self, candidates: &Candidates<T>) -> (Instances<T>, bool) {
        let usable = if self.filters.is_empty() {
            candidates.usable.clone()
        } else {
            candidates
                .usable
                .filter(|instance| self.passes_filters(instance))
        };
        if !usable.is_empty() || candidates.down.is_empty() {
            return (usable, false);
        }
        let is_only_marked = |instance: &Arc<ServiceInstance<T>>| {
            instance.enabled && candidates.is_down(instance) && self.passes_filters(instance)
        };
        // An instance that is both marked and unregistered has probably crashed, so it comes last.
        let mut marked = candidates.registered.filter(is_only_marked);
        if marked.is_empty() {
            marked = candidates.known.filter(is_only_marked);
        }
        let is_marked = !marked.is_empty();
        (marked, is_marked)
    }

    fn pick(&self, selection: &Selection<T>) -> Option<Arc<ServiceInstance<T>>> {
        let instances = &selection.instances;
        if instances.is_empty() {
            None
        } else if selection.condition.is_ignoring_marks {
            Some(Arc::clone(self.rotation.choose(instances)))
        } else {
            Some(Arc::clone(self.strategy.choose(instances)))
        }
    }
}

/// Starts the delay of each removal when it happens, even if nothing picks an instance.
async fn follow_removals<T: DeserializeOwned + Send + Sync + 'static>(
    cache: ServiceCache<T>,
    selector: Arc<Selector<T>>,
) {
    let mut watcher = cache.watcher().clone();
    while watcher.changed().await {
        // A pick returns the error of a cache that has not loaded.
        if cache.wait_loaded().await.is_ok() {
            let mut state = selector.state.lock();
            state
                .removal_delay
                .update(&cache.instances(), Instant::now());
        }
    }
}

impl<T> Clone for ServiceProvider<T> {
    fn clone(&self) -> Self {
        Self {
            cache: self.cache.clone(),
            selector: Arc::clone(&self.selector),
            follower: self.follower.clone(),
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
    /// Picks an instance, or returns `None` if no enabled instance passes the filters.
    ///
    /// This skips instances that are [marked as down](Self::note_error). If all of them are, it
    /// picks each in turn, whatever the strategy, so limit the number of times that you retry a
    /// call.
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
        self.selection()
            .and_then(|selection| Ok(self.selector.pick(&selection)))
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
        self.selection()
            .and_then(|selection| Ok(selection.instances))
    }

    fn selection(&self) -> Operation<'_, Selection<T>> {
        let path = self.cache.path().as_str();
        Operation::read(&self.cache.client, path, self.select())
    }

    async fn select(&self) -> Result<Selection<T>, Error> {
        self.cache.wait_loaded().await?;
        let candidates = {
            // Read the cache under the lock. An older snapshot from a concurrent pick would look
            // like a removal to the removal delay.
            let mut state = self.selector.state.lock();
            state.update(self.cache.instances(), Instant::now())
        };
        let (instances, is_ignoring_marks) = self.selector.select(&candidates);
        let condition = Condition {
            update: candidates.update,
            availability: candidates.availability(&instances),
            is_ignoring_marks,
        };
        self.log_changes(condition, instances.len(), candidates.registered.len());
        Ok(Selection {
            instances,
            condition,
        })
    }

    fn log_changes(&self, new: Condition, instances: usize, registered: usize) {
        // The lock keeps the lines in order.
        let mut logged = self.selector.logged.lock();
        if new.update < logged.update {
            // A concurrent pick has seen a newer state.
            return;
        }
        let old = std::mem::replace(&mut *logged, new);
        let path = self.cache.path();
        if new.availability != old.availability {
            match new.availability {
                Availability::Empty => tracing::warn!(
                    %path,
                    registered,
                    "the service has no available instance; any registered ones are disabled or \
                     filtered out"
                ),
                Availability::OnlyDelayed => tracing::warn!(
                    %path,
                    instances,
                    registered,
                    "every available instance of the service has left the registry; using them \
                     until their removal delay ends"
                ),
                Availability::Registered => tracing::info!(
                    %path,
                    instances,
                    "a registered instance of the service is available again"
                ),
            }
        }
        if new.is_ignoring_marks && !old.is_ignoring_marks {
            tracing::warn!(
                %path,
                instances,
                "every instance of the service is marked as down; ignoring the marks"
            );
        } else if old.is_ignoring_marks && !new.is_ignoring_marks && instances > 0 {
            tracing::info!(%path, instances, "no longer ignoring the down marks of the service");
        }
    }

    /// Reports that a request to the given instance failed.
    ///
    /// Consecutive errors mark the instance as down, according to the [`DownInstancePolicy`]. Also
    /// call [`note_success`](Self::note_success), or all errors count as consecutive.
    #[doc(alias = "noteError")]
    pub fn note_error(&self, instance: &ServiceInstance<T>) {
        let key = instance.registration_key();
        let mut state = self.selector.state.lock();
        let mark = state.errors.record_error(key, Instant::now());
        drop(state);
        if let Some(mark) = mark {
            tracing::warn!(
                path = %self.cache.path(),
                id = instance.id,
                address = instance.authority().or_else(|| instance.ssl_authority()),
                errors = mark.errors,
                expires_in = format_args!("{:.1?}", mark.duration),
                "marked a service instance as down after consecutive errors"
            );
        }
    }

    /// Reports that a request to the given instance succeeded, which resets its error count.
    ///
    /// An instance that is already marked as down stays so until the mark expires.
    pub fn note_success(&self, instance: &ServiceInstance<T>) {
        let mut state = self.selector.state.lock();
        state.errors.record_success(instance.registration_key());
    }

    /// Returns the underlying cache.
    ///
    /// Unlike the provider, the cache also lists instances that are disabled, down or filtered out,
    /// and it has no removal delay.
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
    removal_delay: Duration,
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
            removal_delay: Duration::ZERO,
        }
    }

    /// Sets the strategy for picking an instance. Defaults to round robin.
    ///
    /// While every instance is marked as down, the provider uses round robin instead, so that calls
    /// do not stay on an instance that has crashed. Concurrent calls share the rotation, so a retry
    /// can still get the same instance again.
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

    /// Keeps offering an instance for `delay` after its node has disappeared. Defaults to zero.
    ///
    /// Healthy instances lose their sessions if the network cuts them off from ZooKeeper. With a
    /// delay, callers keep using them until they have registered again.
    ///
    /// * The delay starts when the provider's cache learns of the removal. It is the same for a
    ///   session expiry, a crash and an [`unregister`](super::ServiceRegistration::unregister).
    /// * A registration with the same id replaces the delayed instance.
    /// * An instance that was disabled when it disappeared is not offered, so an instance that
    ///   drains must disable itself first.
    /// * Down marks still apply. A crashed instance is offered for longer, so report failed calls
    ///   with [`note_error`](ServiceProvider::note_error). A delayed instance that is marked is
    ///   picked only if there is no other instance at all.
    ///
    /// The provider's [`cache`](ServiceProvider::cache) always shows the registry as it is.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use std::time::Duration;
    /// use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
    ///
    /// let discovery = ServiceDiscovery::new(&client, "/services")?;
    /// let registration = discovery.register(ServiceInstance::builder("web").build())?;
    /// registration.wait_created().await?;
    /// let web = discovery.provider("web").removal_delay(Duration::from_secs(120)).start()?;
    /// assert!(web.instance().await?.is_some());
    ///
    /// registration.unregister().await?;
    /// web.cache().sync().await?;
    /// assert!(web.cache().instances().is_empty());
    /// assert!(web.instance().await?.is_some());
    /// # Ok(()) }
    /// ```
    pub fn removal_delay(mut self, delay: Duration) -> Self {
        self.removal_delay = delay;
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
        let cache = self.discovery.cache(&self.name)?;
        let selector = Arc::new(Selector {
            strategy: self.strategy,
            rotation: RoundRobinStrategy::default(),
            filters: self.filters,
            state: Mutex::new(State {
                updates: 0,
                errors: DownInstances::new(self.policy),
                removal_delay: RemovalDelay::new(self.removal_delay),
                known: Instances::default(),
                down: Arc::default(),
                usable: Instances::default(),
            }),
            logged: Mutex::default(),
        });
        let follower = (!self.removal_delay.is_zero()).then(|| {
            let task = tokio::spawn(follow_removals(cache.clone(), Arc::clone(&selector)));
            Arc::new(AbortOnDrop(task.abort_handle()))
        });
        Ok(ServiceProvider {
            cache,
            selector,
            follower,
        })
    }
}
