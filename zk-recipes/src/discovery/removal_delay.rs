//! Keeps the instances that have left the registry, for a provider's removal delay.
//!
//! This module performs no I/O and reads no clock. The caller passes in the current time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Instances, ServiceInstance};
use crate::cache::snapshot::{Delta, Entry};

/// Follows a service's registered instances, and applies each removal after a delay.
pub(super) struct RemovalDelay<T> {
    delay: Duration,
    /// The registered instances at the last update.
    registered: Instances<T>,
    /// The registered instances and the delayed ones.
    known: Instances<T>,
    /// The delayed removals, by instance id.
    removals: BTreeMap<String, Removal>,
    /// No entry of `removals` is older than this, so most updates do not have to visit them.
    oldest_removal: Option<Instant>,
}

struct Removal {
    node_name: String,
    removed_at: Instant,
}

impl<T> RemovalDelay<T> {
    pub(super) fn new(delay: Duration) -> Self {
        Self {
            delay,
            registered: Instances::default(),
            known: Instances::default(),
            removals: BTreeMap::new(),
            oldest_removal: None,
        }
    }

    /// Returns `registered`, plus the enabled instances that were removed within the delay.
    ///
    /// Each call must pass a snapshot that is at least as new as the previous one.
    pub(super) fn update(&mut self, registered: &Instances<T>, now: Instant) -> Instances<T> {
        if self.delay.is_zero() {
            return registered.clone();
        }
        let previous = std::mem::replace(&mut self.registered, registered.clone());
        let mut may_share_id = false;
        for delta in previous.diff(registered) {
            match delta {
                Delta::Added(new) | Delta::Changed { new, .. } => {
                    self.forget(&new.value.id);
                    self.known.insert(new);
                }
                Delta::Removed(old) => {
                    may_share_id |= old.node.name() != old.value.id;
                    self.on_removed(&old, now);
                }
            }
        }
        // Each registration of a `DynamicSequential` instance has a node of its own, which may have
        // appeared before the old one was removed.
        if may_share_id {
            for instance in registered {
                self.forget(&instance.id);
            }
        }
        self.expire(now);
        self.known.clone()
    }

    fn on_removed(&mut self, old: &Entry<Arc<ServiceInstance<T>>>, now: Instant) {
        self.forget(&old.value.id);
        if old.value.enabled {
            let removal = Removal {
                node_name: old.node.name().to_owned(),
                removed_at: now,
            };
            self.removals.insert(old.value.id.clone(), removal);
            self.oldest_removal.get_or_insert(now);
        } else {
            self.known.remove(old.node.name());
        }
    }

    /// Ends the delay of the instance `id`, if it has one.
    fn forget(&mut self, id: &str) {
        if let Some(removal) = self.removals.remove(id)
            && self.registered.get(&removal.node_name).is_none()
        {
            self.known.remove(&removal.node_name);
        }
    }

    fn expire(&mut self, now: Instant) {
        let is_due = |removed_at: Instant| now.duration_since(removed_at) >= self.delay;
        if !self.oldest_removal.is_some_and(is_due) {
            return;
        }
        let due: Vec<_> = self
            .removals
            .iter()
            .filter(|(_, removal)| is_due(removal.removed_at))
            .map(|(id, _)| id.clone())
            .collect();
        for id in due {
            self.forget(&id);
        }
        let remaining = self.removals.values().map(|removal| removal.removed_at);
        self.oldest_removal = remaining.min();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::snapshot::tests::entry;

    /// A registry, and a delay that follows it.
    struct Fixture {
        start: Instant,
        registry: Instances<()>,
        delay: RemovalDelay<()>,
    }

    impl Fixture {
        fn new(delay: Duration) -> Self {
            Self {
                start: Instant::now(),
                registry: Instances::default(),
                delay: RemovalDelay::new(delay),
            }
        }

        fn register(&mut self, node_name: &str, id: &str, port: u16) {
            let instance = ServiceInstance::builder("web").id(id).port(port).build();
            self.registry.insert(entry(node_name, Arc::new(instance)));
        }

        fn ports_at(&mut self, seconds: u64) -> Vec<u16> {
            let now = self.start + Duration::from_secs(seconds);
            let known = self.delay.update(&self.registry, now);
            known.iter().filter_map(|instance| instance.port).collect()
        }
    }

    const DELAY: Duration = Duration::from_secs(10);

    #[test]
    fn each_instance_is_kept_for_the_delay_after_its_latest_removal() {
        let mut fixture = Fixture::new(DELAY);
        fixture.register("ada", "ada", 1);
        fixture.register("ben", "ben", 2);
        assert_eq!(fixture.ports_at(0), [1, 2]);
        fixture.registry.remove("ada");
        assert_eq!(fixture.ports_at(1), [1, 2]);
        fixture.registry.remove("ben");
        fixture.register("ada", "ada", 3);
        assert_eq!(fixture.ports_at(2), [3, 2]);
        fixture.registry.remove("ada");
        assert_eq!(fixture.ports_at(5), [3, 2]);
        assert_eq!(fixture.ports_at(11), [3, 2]);
        assert_eq!(fixture.ports_at(12), [3]);
        assert_eq!(fixture.ports_at(14), [3]);
        assert!(fixture.ports_at(15).is_empty());
        assert!(fixture.delay.removals.is_empty());
    }

    #[test]
    fn disabled_instance_is_removed_at_once() {
        let mut fixture = Fixture::new(DELAY);
        let ada = ServiceInstance::builder("web").id("ada").port(1).disabled();
        fixture.registry.insert(entry("ada", Arc::new(ada.build())));
        assert_eq!(fixture.ports_at(0), [1]);
        fixture.registry.remove("ada");
        assert!(fixture.ports_at(0).is_empty());
    }

    #[test]
    fn sequential_node_replaces_delayed_instance_with_its_id() {
        let mut fixture = Fixture::new(DELAY);
        fixture.register("ada0000000001", "ada", 1);
        assert_eq!(fixture.ports_at(0), [1]);
        fixture.registry.remove("ada0000000001");
        assert_eq!(fixture.ports_at(1), [1]);
        fixture.register("ada0000000002", "ada", 2);
        assert_eq!(fixture.ports_at(2), [2]);
        // The new node can also appear first.
        fixture.register("ada0000000003", "ada", 3);
        assert_eq!(fixture.ports_at(3), [2, 3]);
        fixture.registry.remove("ada0000000002");
        assert_eq!(fixture.ports_at(4), [3]);
    }

    #[test]
    fn end_of_delay_keeps_another_instance_that_has_reused_the_node_name() {
        let mut fixture = Fixture::new(DELAY);
        fixture.register("node", "ada", 1);
        assert_eq!(fixture.ports_at(0), [1]);
        fixture.registry.remove("node");
        assert_eq!(fixture.ports_at(1), [1]);
        fixture.register("node", "ben", 2);
        assert_eq!(fixture.ports_at(2), [2]);
        assert_eq!(fixture.ports_at(60), [2]);
    }

    #[test]
    fn longest_delay_does_not_overflow() {
        let mut fixture = Fixture::new(Duration::MAX);
        fixture.register("ada", "ada", 1);
        assert_eq!(fixture.ports_at(0), [1]);
        fixture.registry.remove("ada");
        assert_eq!(fixture.ports_at(1), [1]);
        assert_eq!(fixture.ports_at(1_000_000), [1]);
    }
}
