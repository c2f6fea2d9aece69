//! Strategies for picking one of a service's instances.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::Instances;
use super::instance::ServiceInstance;
use crate::sync::Mutex;

/// A strategy for picking one of a service's instances.
///
/// Implement this trait for custom load balancing, for example to weight instances by a value in
/// their payload.
///
/// ```
/// use std::sync::Arc;
/// use zk_recipes::cache::Snapshot;
/// use zk_recipes::discovery::{ProviderStrategy, ServiceInstance};
///
/// /// Picks the instance with the highest weight in its payload.
/// struct Heaviest;
///
/// impl ProviderStrategy<u32> for Heaviest {
///     fn choose<'i>(
///         &self,
///         instances: &'i Snapshot<Arc<ServiceInstance<u32>>>,
///     ) -> &'i Arc<ServiceInstance<u32>> {
///         let heaviest = instances.iter().max_by_key(|instance| instance.payload);
///         heaviest.expect("`instances` is never empty")
///     }
/// }
/// ```
pub trait ProviderStrategy<T>: Send + Sync {
    /// Picks an instance from `instances`. The snapshot is sorted by id and is never empty.
    fn choose<'i>(&self, instances: &'i Instances<T>) -> &'i Arc<ServiceInstance<T>>;
}

/// A strategy that picks each instance in turn, starting from a random one.
#[derive(Debug)]
pub struct RoundRobinStrategy {
    next: AtomicUsize,
}

impl Default for RoundRobinStrategy {
    fn default() -> Self {
        Self {
            next: AtomicUsize::new(fastrand::usize(..)),
        }
    }
}

impl<T> ProviderStrategy<T> for RoundRobinStrategy {
    fn choose<'i>(&self, instances: &'i Instances<T>) -> &'i Arc<ServiceInstance<T>> {
        &instances[self.next.fetch_add(1, Ordering::Relaxed) % instances.len()]
    }
}

/// A strategy that picks a random instance each time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RandomStrategy;

impl<T> ProviderStrategy<T> for RandomStrategy {
    fn choose<'i>(&self, instances: &'i Instances<T>) -> &'i Arc<ServiceInstance<T>> {
        &instances[fastrand::usize(..) % instances.len()]
    }
}

/// A strategy that keeps picking the same instance for as long as it is available.
///
/// Instances are compared by id. When the current instance becomes unavailable, an inner strategy
/// picks a new one. For example, `StickyStrategy::new(RandomStrategy)` picks a random instance and
/// then keeps using it.
///
/// A provider does not use its strategy while every instance is marked as down. It rotates through
/// them instead.
#[derive(Debug)]
pub struct StickyStrategy<S> {
    inner: S,
    chosen: Mutex<Option<String>>,
}

impl<S> StickyStrategy<S> {
    /// Creates a sticky strategy that uses `inner` to pick the first instance and any replacements.
    pub fn new(inner: S) -> Self {
        Self {
            inner,
            chosen: Mutex::default(),
        }
    }
}

impl<T, S: ProviderStrategy<T>> ProviderStrategy<T> for StickyStrategy<S> {
    fn choose<'i>(&self, instances: &'i Instances<T>) -> &'i Arc<ServiceInstance<T>> {
        let mut chosen = self.chosen.lock();
        if let Some(id) = chosen.as_deref() {
            // The node name is the id, except for `DynamicSequential` instances.
            let mut candidates = instances.get(id).into_iter().chain(instances);
            if let Some(current) = candidates.find(|instance| instance.id == id) {
                return current;
            }
        }
        let other = self.inner.choose(instances);
        *chosen = Some(other.id.clone());
        other
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cache::snapshot::tests::entry;

    fn instances(ids: &[&str]) -> Instances<()> {
        let mut instances = Instances::default();
        for id in ids {
            instances.insert(entry(
                id,
                Arc::new(ServiceInstance::builder("web").id(*id).build()),
            ));
        }
        instances
    }

    /// Curator's round-robin counter overflows after 2^31 calls. Curator then fails to pick an
    /// instance, because `Math.abs(Integer.MIN_VALUE)` is negative.
    #[test]
    fn round_robin_keeps_order_when_counter_wraps() {
        let all = instances(&["a", "b"]);
        let strategy = RoundRobinStrategy {
            next: AtomicUsize::new(usize::MAX - 1),
        };
        let chosen: Vec<_> = (0..4).map(|_| &*strategy.choose(&all).id).collect();
        assert_eq!(chosen, ["a", "b", "a", "b"]);
    }

    #[test]
    fn random_strategy_eventually_picks_every_instance() {
        let all = instances(&["a", "b", "c"]);
        let mut seen = BTreeSet::new();
        // The probability of missing an instance is about 3 * (2/3)^1000.
        for _ in 0..1000 {
            seen.insert(&RandomStrategy.choose(&all).id);
        }
        assert_eq!(seen.len(), 3);
    }

    #[test]
    fn sticky_strategy_switches_only_when_instance_is_gone() {
        let strategy = StickyStrategy::new(RoundRobinStrategy {
            next: AtomicUsize::new(1),
        });
        let all = instances(&["a", "b", "c"]);
        for _ in 0..3 {
            assert_eq!(strategy.choose(&all).id, "b");
        }
        // An updated instance with the same id counts as the same instance.
        let changed = instances(&["b", "d"]);
        assert!(Arc::ptr_eq(strategy.choose(&changed), &changed[0]));
        assert_eq!(strategy.choose(&instances(&["a", "c"])).id, "a");
        assert_eq!(strategy.choose(&all).id, "a");
    }
}
