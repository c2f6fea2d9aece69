//! Recognition of recipes from the nodes that zk-recipes, Curator and kazoo create.
//!
//! ZooKeeper does not record which recipe uses a path, so these rules are heuristics.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::Value;
use zk_recipes::RecipeKind;

/// The suffixes that a queue appends to its path by default.
pub(crate) const CLAIMS_SUFFIX: &str = "-locks";
pub(crate) const DEAD_LETTERS_SUFFIX: &str = "-aside";
/// The node that opens a double barrier.
pub(crate) const READY_NODE: &str = "ready";
/// The node that holds the settings and members of a cyclic barrier.
pub(crate) const MEMBERS_NODE: &str = "members";
const SEQUENCE_DIGITS: usize = 10;

/// The node layout of a family of recipes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Layout {
    /// A lock, an election or a semaphore, which [`zk_recipes::Contenders`] can read.
    Contenders,
    /// A lock or an election with too many contenders to read.
    Crowded,
    /// The `leases` child of a semaphore. [`consolidate`] replaces it with its parent.
    Leases,
    Queue,
    DoubleBarrier,
    CyclicBarrier,
    Service,
}

/// Recipes by path.
pub(crate) type Recipes = BTreeMap<String, Layout>;

/// The child that [`sample_name`] selected.
#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) is_ephemeral: bool,
    pub(crate) data: Bytes,
}

/// Returns the layout that the names of a node's children suggest.
///
/// [`Layout::Queue`] must be confirmed with [`from_sample`], because claims are named like items.
pub(crate) fn from_names(path: &str, names: &[String]) -> Option<Layout> {
    let any = |test: fn(&str) -> bool| names.iter().any(|name| test(name));
    if any(is_queue_item) {
        Some(Layout::Queue)
    } else if any(is_contender) {
        Some(Layout::Contenders)
    } else {
        (path.ends_with("/leases") && any(is_lease)).then_some(Layout::Leases)
    }
}

/// Selects the child whose content is most likely to identify a recipe.
pub(crate) fn sample_name(names: &[String]) -> Option<&str> {
    let names = || names.iter().map(String::as_str);
    // The newest item is the least likely to be consumed before it is read.
    let item = names().filter(|name| is_queue_item(name)).max();
    item.or_else(|| names().find(|name| *name == MEMBERS_NODE))
        .or_else(|| names().find(|name| *name != READY_NODE))
}

/// Returns the layout that a node's children have, given a sample. The sample is `None` if the
/// child was deleted or is unreadable.
pub(crate) fn from_sample(names: &[String], sample: Option<&Sample>) -> Option<Layout> {
    let name = sample_name(names)?;
    if is_queue_item(name) {
        let is_claim = sample.is_some_and(|sample| sample.is_ephemeral);
        return (!is_claim).then_some(Layout::Queue);
    }
    let sample = sample?;
    if name == MEMBERS_NODE && cyclic_barrier_size(&sample.data).is_some() {
        return Some(Layout::CyclicBarrier);
    }
    if is_service_instance(&sample.data) {
        return Some(Layout::Service);
    }
    let is_member = |name: &String| name == READY_NODE || is_uuid(name);
    (sample.is_ephemeral && names.iter().all(is_member)).then_some(Layout::DoubleBarrier)
}

/// Replaces the auxiliary nodes of semaphores and queues with the recipe that they belong to.
pub(crate) fn consolidate(found: Recipes) -> Recipes {
    let mut recipes = found.clone();
    for (path, layout) in &found {
        if let (Layout::Leases, Some(parent)) = (layout, path.strip_suffix("/leases")) {
            recipes.remove(path);
            let waiters = recipes.remove(&format!("{parent}/locks"));
            let parent = if parent.is_empty() { "/" } else { parent };
            recipes.insert(parent.to_owned(), waiters.unwrap_or(Layout::Contenders));
        }
        // Claims pass for items if the sampled one was released before it could be read.
        if let (Layout::Queue, Some(queue)) = (layout, path.strip_suffix(CLAIMS_SUFFIX))
            && found.get(queue) == Some(&Layout::Queue)
        {
            recipes.remove(path);
        }
        if let (Layout::Queue, Some(queue)) = (layout, path.strip_suffix(DEAD_LETTERS_SUFFIX))
            && !queue.ends_with('/')
            && *recipes.entry(queue.to_owned()).or_insert(Layout::Queue) == Layout::Queue
        {
            recipes.remove(path);
        }
    }
    recipes
}

/// Returns `false` for the internal nodes of locks and queues.
///
/// In particular, the token below a claim's `owner-<item>` node looks like a barrier's member.
pub(crate) fn may_contain_recipes(name: &str) -> bool {
    !is_contender(name) && !is_queue_item(name.strip_prefix("owner-").unwrap_or(name))
}

fn is_contender(name: &str) -> bool {
    RecipeKind::from_child_name(name).is_some()
}

pub(crate) fn is_queue_item(name: &str) -> bool {
    strip_sequence(name).is_some_and(|prefix| prefix == "qn-" || prefix.starts_with("queue-"))
}

fn is_lease(name: &str) -> bool {
    strip_sequence(name).is_some_and(|prefix| prefix.ends_with("lease-"))
}

fn strip_sequence(name: &str) -> Option<&str> {
    let (prefix, digits) = name.split_at_checked(name.len().checked_sub(SEQUENCE_DIGITS)?)?;
    let is_number = digits.bytes().all(|digit| digit.is_ascii_digit());
    is_number.then_some(prefix)
}

pub(crate) fn is_uuid(name: &str) -> bool {
    name.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && name.chars().all(|ch| ch == '-' || ch.is_ascii_hexdigit())
}

/// Parses the number of members from the data of a cyclic barrier's [`MEMBERS_NODE`].
pub(crate) fn cyclic_barrier_size(data: &[u8]) -> Option<usize> {
    let fields: Vec<_> = std::str::from_utf8(data).ok()?.split(' ').collect();
    match fields[..] {
        [size, "-" | "break-on-loss", "-" | "complete"] => size.parse().ok(),
        _ => None,
    }
}

fn is_service_instance(data: &[u8]) -> bool {
    serde_json::from_slice::<Value>(data)
        .is_ok_and(|value| value.get("registrationTimeUTC").is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "870f69b4-5e3c-4dcb-94b0-278556d7761f";

    #[test]
    fn names_identify_locks_semaphores_and_queues() {
        for (path, name, layout) in [
            ("/a", "_c_x-lock-0000000001", Some(Layout::Contenders)),
            ("/a", "5f1d__rlock__0000000001", Some(Layout::Contenders)),
            ("/a/leases", "_c_x-lease-0000000001", Some(Layout::Leases)),
            ("/a", "_c_x-lease-0000000001", None),
            ("/a", "queue-|job|0000000001", Some(Layout::Queue)),
            ("/a", "qn-0000000001", Some(Layout::Queue)),
            ("/a", "queue-settings", None),
            ("/a", "ééééééa", None),
        ] {
            assert_eq!(from_names(path, &[name.to_owned()]), layout, "{name}");
        }
    }

    #[test]
    fn sample_distinguishes_layouts_with_similar_names() {
        let instance = r#"{"registrationTimeUTC":1}"#;
        for (name, is_ephemeral, data, layout) in [
            ("queue-0000000001", false, "", Some(Layout::Queue)),
            ("queue-0000000001", true, "", None),
            (UUID, true, "10.0.0.1", Some(Layout::DoubleBarrier)),
            (UUID, false, "10.0.0.1", None),
            (UUID, true, instance, Some(Layout::Service)),
            ("members", false, "3 - -", Some(Layout::CyclicBarrier)),
            ("members", false, "ada bob eve", None),
        ] {
            let data = data.into();
            let sample = Sample { is_ephemeral, data };
            assert_eq!(from_sample(&[name.to_owned()], Some(&sample)), layout);
        }
    }

    #[test]
    fn claims_are_not_searched_for_recipes() {
        assert!(!may_contain_recipes("owner-queue-0000000011"));
        assert!(may_contain_recipes("owner-locks"));
    }

    #[test]
    fn auxiliary_nodes_are_merged_into_their_recipe() {
        let recipes = |entries: &[(&str, Layout)]| -> Recipes {
            let entries = entries.iter();
            entries.map(|&(path, kind)| (path.into(), kind)).collect()
        };
        let found = recipes(&[
            ("/jobs-aside", Layout::Queue),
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
        assert_eq!(consolidate(found), expected);
    }
}
