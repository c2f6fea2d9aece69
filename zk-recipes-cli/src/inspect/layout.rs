//! Recognition of recipes from the nodes that zk-recipes, Curator and kazoo create.
//!
//! ZooKeeper does not record which recipe uses a path, so these rules are heuristics.

use std::collections::BTreeSet;

use zk_recipes::inspect::RecipeKind;

use super::scan::Names;

/// The suffixes that a queue appends to its path by default.
pub(crate) const CLAIMS_SUFFIX: &str = "-locks";
pub(crate) const DEAD_LETTERS_SUFFIX: &str = "-dead-letters";
/// The node that opens a double barrier.
pub(crate) const READY_NODE: &str = "ready";
/// The children of a kazoo `LockingQueue`, which hold its items and its claims.
const LOCKING_QUEUE_NODES: [&str; 2] = ["entries", "taken"];
/// The suffix of the path at which the waiters of a kazoo `Semaphore` queue.
pub(super) const KAZOO_SEMAPHORE_SUFFIX: &str = "-__lock__";
const SEQUENCE_DIGITS: usize = 10;
const KAZOO_UUID_DIGITS: usize = 32;

/// The node layout of a family of recipes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Layout {
    /// A lock, an election or a semaphore, which [`zk_recipes::inspect::Contenders`] can read.
    Contenders,
    /// The `leases` child of a semaphore. [`consolidate`] replaces it with its parent.
    Leases,
    Queue,
    LockingQueue,
    DoubleBarrier,
    Service,
    Job,
    Partitions,
}

/// The paths and layouts of recipes. Several recipes can share a path.
pub(crate) type Recipes = BTreeSet<(String, Layout)>;

/// The child that [`sample_name`] selected.
#[derive(Debug)]
pub(crate) struct Sample<'a> {
    pub(crate) is_ephemeral: bool,
    pub(crate) data: &'a [u8],
}

/// Returns the lock, election or semaphore that a node with the children `names` is part of.
pub(crate) fn find_lock(path: &str, names: &Names) -> Option<(String, Layout)> {
    let semaphore = path.strip_suffix(KAZOO_SEMAPHORE_SUFFIX);
    if let Some(semaphore) = semaphore.filter(|path| !path.ends_with('/')) {
        Some((semaphore.to_owned(), Layout::Contenders))
    } else if path.ends_with("/leases") && names.iter().any(is_lease) {
        Some((path.to_owned(), Layout::Leases))
    } else {
        (names.iter().any(is_contender)).then(|| (path.to_owned(), Layout::Contenders))
    }
}

/// Returns whether a node with the children `names` shows that someone may be waiting.
pub(crate) fn may_have_waiters(path: &str, names: &Names) -> bool {
    // The first waiter of a semaphore is alone in its queue.
    let is_semaphore = path.ends_with(KAZOO_SEMAPHORE_SUFFIX) || path.ends_with("/locks");
    names.iter().filter(|name| is_contender(name)).count() > usize::from(!is_semaphore)
}

/// Selects the child whose content is most likely to identify a recipe other than a lock.
pub(crate) fn sample_name(names: &Names) -> Option<&str> {
    // The newest item is the least likely to be consumed before it is read.
    let item = queue_items(names).max();
    let is_candidate = |name: &&str| *name != READY_NODE && !is_contender(name) && !is_lease(name);
    item.or_else(|| names.iter().find(is_candidate))
}

/// Returns the layout that the children of `path` have, given a sample. The sample is `None` if the
/// child was deleted or is unreadable.
pub(crate) fn from_sample(path: &str, names: &Names, sample: Option<Sample<'_>>) -> Option<Layout> {
    let name = sample_name(names)?;
    if is_queue_item(name) {
        // Claims are named like items.
        let is_claim = sample.is_some_and(|sample| sample.is_ephemeral);
        return (!is_claim).then_some(Layout::Queue);
    }
    if LOCKING_QUEUE_NODES.iter().all(|name| names.contains(name)) {
        return Some(Layout::LockingQueue);
    }
    let sample = sample?;
    if is_service_instance(sample.data) {
        return Some(Layout::Service);
    }
    // The token below a claim's `owner-<item>` node looks like a barrier's member.
    let is_claim = (path.rsplit_once("/owner-")).is_some_and(|(_, item)| is_queue_item(item));
    let is_member = |name| name == READY_NODE || is_barrier_member(name);
    (sample.is_ephemeral && !is_claim && names.iter().all(is_member))
        .then_some(Layout::DoubleBarrier)
}

/// Replaces the auxiliary nodes of semaphores and queues with the recipe that they belong to.
pub(crate) fn consolidate(found: &Recipes) -> Recipes {
    let mut recipes = found.clone();
    for recipe @ (path, layout) in found {
        let owner = |suffix| path.strip_suffix(suffix);
        match layout {
            Layout::Leases => {
                let parent = owner("/leases").unwrap_or_default();
                recipes.remove(recipe);
                recipes.remove(&(format!("{parent}/locks"), Layout::Contenders));
                let parent = if parent.is_empty() { "/" } else { parent };
                recipes.insert((parent.to_owned(), Layout::Contenders));
            }
            Layout::LockingQueue => {
                for name in LOCKING_QUEUE_NODES {
                    recipes.remove(&(super::child_path(path, name), Layout::Queue));
                }
            }
            Layout::Queue => {
                // Claims pass for items if the sampled one was released before it could be read.
                recipes.remove(&(format!("{path}{CLAIMS_SUFFIX}"), Layout::Queue));
                if let Some(queue) =
                    owner(DEAD_LETTERS_SUFFIX).filter(|queue| !queue.ends_with('/'))
                {
                    recipes.remove(recipe);
                    recipes.insert((queue.to_owned(), Layout::Queue));
                }
            }
            _ => {}
        }
    }
    recipes
}

/// Returns the job or partitioned group that `path` is a part of, if that exists.
pub(crate) fn possible_owner(path: &str) -> Option<(String, Layout)> {
    let (parent, name) = path.rsplit_once('/')?;
    let (root, layout) = match (parent.strip_suffix("/partition-locks"), name) {
        (Some(root), _) => (root, Layout::Partitions),
        (None, "leader" | "partition-locks") => (parent, Layout::Partitions),
        (None, "lock" | "replicas") => (parent, Layout::Job),
        _ => return None,
    };
    Some((if root.is_empty() { "/" } else { root }.to_owned(), layout))
}

fn is_contender(name: &str) -> bool {
    RecipeKind::from_child_name(name).is_some()
}

/// Returns the paths of the items and of the claims of the queue at `path`.
pub(crate) fn queue_paths(path: &str, layout: Layout) -> [String; 2] {
    if layout == Layout::LockingQueue {
        LOCKING_QUEUE_NODES.map(|name| super::child_path(path, name))
    } else {
        [path.to_owned(), format!("{path}{CLAIMS_SUFFIX}")]
    }
}

pub(crate) fn queue_items(names: &Names) -> impl Iterator<Item = &str> + Clone {
    names.iter().filter(|name| is_queue_item(name))
}

pub(crate) fn is_queue_item(name: &str) -> bool {
    let is_item = |prefix: &str| {
        let priority = (prefix.strip_prefix("entry-")).and_then(|rest| rest.strip_suffix('-'));
        let is_kazoo_item = priority.is_some_and(|priority| priority.parse::<u16>().is_ok());
        prefix == "qn-" || prefix.starts_with("queue-") || is_kazoo_item
    };
    strip_sequence(name).is_some_and(is_item)
}

fn is_lease(name: &str) -> bool {
    strip_sequence(name).is_some_and(|prefix| prefix.ends_with("lease-"))
}

pub(crate) fn strip_sequence(name: &str) -> Option<&str> {
    let (prefix, digits) = name.split_at_checked(name.len().checked_sub(SEQUENCE_DIGITS)?)?;
    let is_number = digits.bytes().all(|digit| digit.is_ascii_digit());
    is_number.then_some(prefix)
}

pub(crate) fn is_uuid(name: &str) -> bool {
    name.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && name.chars().all(|ch| ch == '-' || ch.is_ascii_hexdigit())
}

/// Returns whether `name` is a UUID without hyphens, as kazoo names a barrier's members.
pub(crate) fn is_kazoo_uuid(name: &str) -> bool {
    name.len() == KAZOO_UUID_DIGITS && name.chars().all(|ch| ch.is_ascii_hexdigit())
}

pub(crate) fn is_barrier_member(name: &str) -> bool {
    is_uuid(name) || is_kazoo_uuid(name)
}

fn is_service_instance(data: &[u8]) -> bool {
    // Parsing arbitrary JSON can take many times its size.
    let key = b"\"registrationTimeUTC\"";
    data.trim_ascii_start().starts_with(b"{") && data.windows(key.len()).any(|part| part == key)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "870f69b4-5e3c-4dcb-94b0-278556d7761f";

    #[test]
    fn names_identify_locks_and_semaphores() {
        for (path, name, lock) in [
            ("/a", "_c_x-lock-0000000001", Some("/a")),
            ("/a", "5f1d__rlock__0000000001", Some("/a")),
            ("/a-__lock__", "5f1d__lock__0000000001", Some("/a")),
            ("/a/leases", "_c_x-lease-0000000001", Some("/a/leases")),
            ("/a", "_c_x-lease-0000000001", None),
            ("/a", "ééééééa", None),
        ] {
            let found = find_lock(path, &Names::new(&[name.to_owned()]));
            assert_eq!(found.map(|(path, _)| path).as_deref(), lock, "{name}");
        }
    }

    #[test]
    fn sample_distinguishes_layouts_with_similar_names() {
        let instance = r#"{"registrationTimeUTC":1}"#;
        let layout_at = |path, name: &str, is_ephemeral, data: &str| {
            let data = data.as_bytes();
            let sample = Sample { is_ephemeral, data };
            from_sample(path, &Names::new(&[name.to_owned()]), Some(sample))
        };
        for (name, is_ephemeral, data, layout) in [
            ("queue-|job|0000000001", false, "", Some(Layout::Queue)),
            ("qn-0000000001", false, "", Some(Layout::Queue)),
            ("entry-100-0000000001", false, "", Some(Layout::Queue)),
            ("queue-settings", false, "", None),
            ("queue-0000000001", true, "", None),
            (UUID, true, "10.0.0.1", Some(Layout::DoubleBarrier)),
            (
                &UUID.replace('-', ""),
                true,
                "",
                Some(Layout::DoubleBarrier),
            ),
            (UUID, false, "10.0.0.1", None),
            (UUID, true, instance, Some(Layout::Service)),
            ("members", false, "ada bob eve", None),
        ] {
            assert_eq!(layout_at("/a", name, is_ephemeral, data), layout, "{name}");
        }
        assert_eq!(layout_at("/a/owner-queue-0000000011", UUID, true, ""), None);
    }

    #[test]
    fn auxiliary_nodes_are_merged_into_their_recipe() {
        let recipes = |entries: &[(&str, Layout)]| -> Recipes {
            let entries = entries.iter();
            entries.map(|&(path, kind)| (path.into(), kind)).collect()
        };
        let found = recipes(&[
            ("/jobs-dead-letters", Layout::Queue),
            ("/todo", Layout::Queue),
            ("/todo-locks", Layout::Queue),
            ("/locks", Layout::Contenders),
            ("/pool/leases", Layout::Leases),
            ("/pool/locks", Layout::Contenders),
        ]);
        let expected = recipes(&[
            ("/jobs", Layout::Queue),
            ("/todo", Layout::Queue),
            ("/locks", Layout::Contenders),
            ("/pool", Layout::Contenders),
        ]);
        assert_eq!(consolidate(&found), expected);
    }
}
