//! Ordering of the contenders in a queue.
//!
//! Given the children of a path and the name of our node, these functions determine whether our
//! node holds the lock, must wait for another node, or has been deleted. They are pure and shared
//! by all queue-based recipes. They normally need only the node names. After the sequence counter
//! overflows, they also need czxids.
//!
//! Invariants:
//!
//! * Contenders are ordered by creation time. All clients see the same order at all times.
//! * Children that are not contenders are ignored. Treating such a child as a contender could block
//!   all clients, or let two clients hold the lock at once.
//! * Each waiter watches only the closest node that blocks it. A release therefore wakes either a
//!   single waiter, or a group of waiters that can share the lock.

use std::collections::BTreeMap;

use zk_proto::Zxid;

use crate::queue_rules::names::CONTENDER_NAMES;
use crate::queue_rules::sequence::{self, Sequence};

/// A type of contender, such as a reader or a writer.
///
/// The role determines the contender's node name and which other contenders it waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Role {
    /// The part of the node name directly before the sequence number.
    marker: String,
    /// Whether several contenders with this role can hold the lock at once.
    is_shared: bool,
}

impl Role {
    /// Creates an exclusive role, which waits for all earlier contenders.
    ///
    /// Mutexes, writers and leader candidates use an exclusive role.
    pub(crate) fn exclusive(marker: impl Into<String>) -> Self {
        Self {
            marker: marker.into(),
            is_shared: false,
        }
    }

    /// Creates a shared role, which waits only for earlier exclusive contenders.
    ///
    /// The readers of a read-write lock use a shared role.
    pub(crate) fn shared(marker: impl Into<String>) -> Self {
        Self {
            marker: marker.into(),
            is_shared: true,
        }
    }
}

/// The set of [`Role`]s that can join a queue.
///
/// A child node counts as a contender only if its name matches one of these roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueueRules {
    own: Role,
    others: Vec<Role>,
    /// Whether to fail if a different recipe uses the same path.
    rejects_other_recipes: bool,
}

/// The czxids of children that [cannot be ordered by sequence number](Sequence::is_ordered).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Czxids(BTreeMap<String, Zxid>);

impl Czxids {
    pub(crate) fn insert(&mut self, name: impl Into<String>, czxid: Zxid) {
        self.0.insert(name.into(), czxid);
    }

    pub(crate) fn get(&self, name: &str) -> Option<Zxid> {
        self.0.get(name).copied()
    }

    /// Removes all entries except those for `children`.
    pub(crate) fn retain<'c>(&mut self, children: impl IntoIterator<Item = &'c str>) {
        // Fast path: usually only our own node is present.
        if self.0.len() < 2 {
            return;
        }
        let mut known = std::mem::take(&mut self.0);
        let children = children.into_iter();
        self.0 = children
            .filter_map(|name| known.remove_entry(name))
            .collect();
    }
}

/// The names of the children that cannot be ordered until their czxids are known.
///
/// The caller should fetch the czxids, [insert](Czxids::insert) them, and retry without any
/// children that no longer exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MissingCzxids<'c>(pub(crate) Vec<&'c str>);

/// A sort key that orders nodes by creation time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// Created before the parent's sequence counter overflowed.
    BySequence(i32),
    /// Created after the parent's sequence counter overflowed. These nodes are ordered by czxid.
    /// Nodes with the same czxid are ordered by their wrapped sequence numbers.
    ByCzxid(Zxid, u32),
}

/// A contender and its sort key. Ties are broken by name, so that all clients agree on the order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ranked<'c> {
    rank: Rank,
    name: &'c str,
    is_shared: bool,
}

impl Ranked<'_> {
    fn waits_for(&self, other: &Self) -> bool {
        // A reader with the same sequence number as a writer was created when that writer
        // downgraded its lock. Neither waits for the other.
        let is_downgrade = self.rank == other.rank
            && self.is_shared != other.is_shared
            && matches!(self.rank, Rank::BySequence(_));
        other < self && !(self.is_shared && other.is_shared) && !is_downgrade
    }
}

/// A contender in the sorted queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QueueEntry<'c> {
    pub(crate) name: &'c str,
    /// The index of the closest contender that blocks this one, or `None` if this contender holds
    /// the lock.
    pub(crate) waits_for: Option<usize>,
}

impl QueueRules {
    /// Creates the rules for a queue in which every contender has the role `own`.
    pub(crate) fn new(own: Role) -> Self {
        Self {
            own,
            others: Vec::new(),
            rejects_other_recipes: false,
        }
    }

    /// Adds another role to the queue.
    ///
    /// All sequential children of a path share one counter, so contenders with different roles can
    /// be ordered by sequence number.
    #[must_use]
    pub(crate) fn with_role(mut self, other: Role) -> Self {
        self.others.push(other);
        self
    }

    /// Makes a contender fail if a node from a different recipe is ahead of it in the queue.
    ///
    /// Different recipes do not wait for each other. Without this check, two of them could hold the
    /// lock at the same time. Only known recipes are detected.
    #[must_use]
    pub(crate) fn reject_other_recipes(mut self) -> Self {
        self.rejects_other_recipes = true;
        self
    }

    pub(crate) fn rejects_other_recipes(&self) -> bool {
        self.rejects_other_recipes
    }

    /// Returns a child that belongs to a different recipe and was created before `own_name`.
    ///
    /// Always returns `None` unless [`reject_other_recipes`](Self::reject_other_recipes) was
    /// called. Only the contender that arrived later fails, so an existing holder is unaffected.
    pub(crate) fn find_conflict<'c>(
        &self,
        children: impl IntoIterator<Item = &'c str>,
        own_name: &str,
    ) -> Option<&'c str> {
        if !self.rejects_other_recipes {
            return None;
        }
        let (_, own) = self.parse(own_name)?;
        // If both nodes were created after the sequence counter overflowed, their names do not show
        // which came first, so both are rejected.
        let came_first = |other: Sequence| {
            !own.is_ordered() || (other.is_ordered() && other.number() < own.number())
        };
        let mut foreign = children.into_iter().filter(|name| !self.is_contender(name));
        foreign.find(|name| known_contender(name).is_some_and(came_first))
    }

    pub(crate) fn marker(&self) -> &str {
        &self.own.marker
    }

    /// Returns a node name for this client's role that has the same sequence number as the
    /// contender `name`.
    ///
    /// Returns `None` if `name` is not a contender, or was created after the sequence counter
    /// overflowed.
    pub(crate) fn name_at_position_of(&self, name: &str) -> Option<String> {
        let (_, number) = self.parse(name)?;
        let marker = self.marker();
        number
            .is_ordered()
            .then(|| format!("{marker}{:010}", number.number()))
    }

    /// Returns whether the child `name` has the same role as this client's contenders.
    pub(crate) fn has_own_role(&self, name: &str) -> bool {
        sequence::split(name, self.marker()).is_some()
    }

    /// Returns whether node names that use this client's marker can be parsed unambiguously.
    ///
    /// The marker is the part of the name that precedes the sequence number. It is invalid if it is
    /// empty, consists only of dashes, or contains a slash. A contender with such a marker would
    /// never find its own node.
    pub(crate) fn has_valid_marker(&self) -> bool {
        let marker = self.marker();
        let round_trips = |number: i32| {
            let name = format!("_c_id-{marker}{number:010}");
            sequence::split(&name, marker) == Some(("_c_id-", Sequence::new(number)))
        };
        !marker.contains('/')
            && [0, i32::MAX, -1, i32::MIN + 1, i32::MIN]
                .into_iter()
                .all(round_trips)
    }

    /// Returns whether new nodes are always added to the back of the queue.
    ///
    /// This is `false` if the queue has shared roles. When a writer downgrades its lock, it inserts
    /// a reader node [at its own position](Self::name_at_position_of).
    pub(crate) fn is_append_only(&self) -> bool {
        let mut roles = std::iter::once(&self.own).chain(&self.others);
        !roles.any(|role| role.is_shared)
    }

    /// Returns whether the child `name` is a contender, meaning that it matches one of the queue's
    /// roles.
    pub(crate) fn is_contender(&self, name: &str) -> bool {
        self.parse(name).is_some()
    }

    /// Returns whether any of `children` would block a new contender from this client.
    pub(crate) fn would_block<'c>(&self, children: impl IntoIterator<Item = &'c str>) -> bool {
        let mut roles = children.into_iter().filter_map(|name| self.parse(name));
        roles.any(|(role, _)| !(role.is_shared && self.own.is_shared))
    }

    /// Returns the child's role and sequence number, or `None` if it is not a contender.
    fn parse(&self, name: &str) -> Option<(&Role, Sequence)> {
        std::iter::once(&self.own)
            .chain(&self.others)
            .find_map(|role| Some((role, sequence::split(name, &role.marker)?.1)))
    }

    /// Returns the contenders among `children` in queue order.
    ///
    /// Fails with [`MissingCzxids`] if several contenders were created after the sequence counter
    /// overflowed and their czxids are unknown.
    pub(crate) fn sort<'c>(
        &self,
        children: impl IntoIterator<Item = &'c str>,
        czxids: &Czxids,
    ) -> Result<Vec<QueueEntry<'c>>, MissingCzxids<'c>> {
        let children = children.into_iter();
        let contenders = children.filter_map(|name| Some((self.parse(name)?, name)));
        let mut contenders = rank_all(contenders.collect(), czxids)?;
        contenders.sort_unstable();
        // A shared contender waits only for exclusive ones. Searching just those keeps a queue of
        // readers from taking quadratic time.
        let mut exclusive = Vec::new();
        let to_entry = |(index, own): (usize, &Ranked<'c>)| {
            let blocks = |other: &usize| own.waits_for(&contenders[*other]);
            let waits_for = if own.is_shared {
                exclusive.iter().copied().rfind(blocks)
            } else {
                exclusive.push(index);
                (0..index).rfind(blocks)
            };
            QueueEntry {
                name: own.name,
                waits_for,
            }
        };
        Ok(contenders.iter().enumerate().map(to_entry).collect())
    }

    /// Determines the queue position of the node `own_name` among `children`.
    ///
    /// Fails with [`MissingCzxids`] if czxids are needed but unknown. They are needed if `own_name`
    /// and at least one other contender were created after the sequence counter overflowed.
    pub(crate) fn assess<'c>(
        &self,
        children: impl IntoIterator<Item = &'c str>,
        own_name: &str,
        czxids: &Czxids,
    ) -> Result<Assessment<'c>, MissingCzxids<'c>> {
        let own = self.parse(own_name).map(|(_, number)| number);
        let mut foreign = None;
        let mut is_present = false;
        let children = children.into_iter();
        let mut contenders = Vec::with_capacity(children.size_hint().0);
        for name in children {
            let Some(parsed) = self.parse(name) else {
                foreign = Some(name);
                continue;
            };
            is_present |= name == own_name;
            // If our node was created before the sequence counter overflowed, all nodes created
            // after the overflow are behind it and can be ignored.
            if parsed.1.is_ordered() || !own.is_some_and(Sequence::is_ordered) {
                contenders.push((parsed, name));
            }
        }
        let contenders = if is_present {
            rank_all(contenders, czxids)?
        } else {
            Vec::new()
        };
        let Some(own) = contenders.iter().find(|other| other.name == own_name) else {
            return Ok(Assessment {
                turn: Turn::NodeGone,
                position: 0,
                foreign,
            });
        };
        let ahead = contenders.iter().filter(|other| own.waits_for(other));
        let (position, last) = ahead.fold((0, None), |(count, last), other| {
            (count + 1, last.max(Some(other)))
        });
        Ok(Assessment {
            position,
            turn: match last {
                None => Turn::Granted,
                Some(last) => Turn::WaitFor(last.name),
            },
            foreign,
        })
    }
}

/// Returns the sequence number of `name` if it is a contender of any known lock or election recipe.
pub(crate) fn known_contender(name: &str) -> Option<Sequence> {
    let mut markers = CONTENDER_NAMES.iter();
    markers.find_map(|marker| Some(sequence::split(name, marker)?.1))
}

fn rank_all<'c>(
    contenders: Vec<((&Role, Sequence), &'c str)>,
    czxids: &Czxids,
) -> Result<Vec<Ranked<'c>>, MissingCzxids<'c>> {
    let overflowed = contenders
        .iter()
        .filter(|((_, number), _)| !number.is_ordered());
    // If only one node was created after the overflow, it must be last, so its czxid is not needed.
    if overflowed.clone().count() > 1 {
        let unknown = overflowed.filter(|(_, name)| czxids.get(name).is_none());
        let unknown: Vec<_> = unknown.map(|(_, name)| *name).collect();
        if !unknown.is_empty() {
            return Err(MissingCzxids(unknown));
        }
    }
    let rank = |number: Sequence, name| {
        if number.is_ordered() {
            return Rank::BySequence(number.number());
        }
        let overflow_offset = number.number().wrapping_sub(i32::MAX).cast_unsigned();
        Rank::ByCzxid(czxids.get(name).unwrap_or_default(), overflow_offset)
    };
    let contenders = contenders.into_iter();
    Ok(contenders
        .map(|((role, number), name)| Ranked {
            rank: rank(number, name),
            name,
            is_shared: role.is_shared,
        })
        .collect())
}

/// Whether a contender can acquire the lock or must wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn<'c> {
    /// The contender can acquire the lock, because no other contender blocks it.
    Granted,
    /// The contender must wait until this child is deleted.
    WaitFor(&'c str),
    /// The contender's node is missing, because it was deleted or its session ended.
    NodeGone,
}

/// The status of a contender in the queue, computed from the list of children.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Assessment<'c> {
    pub(crate) turn: Turn<'c>,
    /// The number of contenders that block this one, or 0 if its node is missing.
    pub(crate) position: usize,
    /// The name of a child that is not a contender, if there is one. The caller logs a warning
    /// about this child and otherwise ignores it.
    pub(crate) foreign: Option<&'c str>,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const A: &str = "_c_ffffffff-0000-4000-8000-000000000000-lock-0000000001";
    const B: &str = "_c_00000000-0000-4000-8000-000000000000-lock-0000000002";
    const C: &str = "lock-0000000003";

    fn locks() -> QueueRules {
        QueueRules::new(Role::exclusive("lock-"))
    }

    fn names_of<'c>(queue: Result<Vec<QueueEntry<'c>>, MissingCzxids<'c>>) -> Vec<&'c str> {
        let queue = queue.expect("sequence numbers have not overflowed, or all czxids are known");
        queue.into_iter().map(|contender| contender.name).collect()
    }

    fn mutex(children: &[&'static str], own_name: &str) -> Assessment<'static> {
        let found = locks().assess(children.iter().copied(), own_name, &Czxids::default());
        found.expect("sequence numbers have not overflowed")
    }

    #[test]
    fn contenders_are_sorted_by_sequence_number_ignoring_uuid() {
        let children = [C, B, A];
        assert_eq!(mutex(&children, A).turn, Turn::Granted);
        assert_eq!(mutex(&children, B).turn, Turn::WaitFor(A));
        assert_eq!(mutex(&children, C).turn, Turn::WaitFor(B));
        assert_eq!(mutex(&children, C).position, 2);
        let queue = locks().sort([C, "x", B, A], &Czxids::default());
        assert_eq!(names_of(queue), [A, B, C]);
    }

    #[test]
    fn curator_43_non_contender_children_are_ignored() {
        for foreign in [
            "0",
            "aaa",
            "lock-",
            "latch-0000000000",
            "lock-0000000000x",
            "lock-000000000",
        ] {
            let children = [foreign, A, B];
            let names = children.to_vec();
            let first = locks();
            let first = first.assess(names.iter().copied(), A, &Czxids::default());
            let first = first.unwrap();
            assert_eq!((first.turn, first.foreign), (Turn::Granted, Some(foreign)));
            let second = locks();
            let second = second.assess(names.iter().copied(), B, &Czxids::default());
            assert_eq!(second.unwrap().turn, Turn::WaitFor(A));
        }
    }

    #[test]
    fn conflict_is_reported_if_other_recipe_joined_first() {
        let latches = QueueRules::new(Role::exclusive("latch-")).reject_other_recipes();
        let (first, second) = ("_c_a-latch-0000000000", "_c_a-latch-0000000002");
        for (own_name, found) in [(first, None), (second, Some(A))] {
            assert_eq!(
                latches.find_conflict([first, C, A, second], own_name),
                found
            );
        }
        let overflowed = "_c_a-latch-2147483647";
        assert_eq!(latches.find_conflict([overflowed, A], overflowed), Some(A));
        assert_eq!(locks().find_conflict([first, A], A), None);
        // Latch nodes no longer conflict once `latch-` is added as a role.
        let strict = locks().reject_other_recipes();
        assert_eq!(strict.find_conflict([first, A], A), Some(first));
        let strict = strict.with_role(Role::exclusive("latch-"));
        assert_eq!(strict.find_conflict([first, A], A), None);
        // A node of any other known recipe is a conflict.
        for marker in CONTENDER_NAMES {
            let (before, after) = (
                format!("id-{marker}0000000000"),
                format!("{marker}0000000002"),
            );
            let found = locks().reject_other_recipes();
            let found = found.find_conflict([&*after, &*before, A], A);
            assert_eq!(found, (marker != "lock-").then_some(&*before));
        }
        for foreign in ["README", "lease-0000000000", "__READ__", "leases"] {
            assert_eq!(
                locks()
                    .reject_other_recipes()
                    .find_conflict([foreign, A], A),
                None
            );
        }
    }

    #[test]
    fn curator_211_lock_is_not_granted_if_own_node_is_missing() {
        assert_eq!(mutex(&[], A).turn, Turn::NodeGone);
        assert_eq!(mutex(&[B, C], A).turn, Turn::NodeGone);
        assert_eq!(mutex(&["stray"], "stray").turn, Turn::NodeGone);
        assert_eq!(mutex(&["stray"], A).foreign, Some("stray"));
    }

    /// After the sequence counter overflows, Apache ZooKeeper and `zk-server` assign 2147483647 to
    /// most new nodes. Other nodes get negative numbers because the counter wraps around.
    #[test]
    fn contenders_are_sorted_by_czxid_after_sequence_overflow() {
        const SENIOR: &str = "_c_ffffffff-0000-4000-8000-000000000000-lock-2147483647";
        const JUNIOR: &str = "_c_00000000-0000-4000-8000-000000000000-lock-2147483647";
        const IN_FLIGHT: &str = "_c_88888888-0000-4000-8000-000000000000-lock--2147483648";
        let locks = locks();
        let children = [JUNIOR, IN_FLIGHT, SENIOR, A];
        let mut czxids = Czxids::default();
        czxids.insert(JUNIOR, Zxid(9));
        assert_eq!(
            locks.assess(children, JUNIOR, &czxids),
            Err(MissingCzxids(vec![IN_FLIGHT, SENIOR]))
        );
        // A node that was created before the overflow can find its position without czxids.
        assert_eq!(mutex(&children, A).turn, Turn::Granted);
        czxids.insert(SENIOR, Zxid(7));
        czxids.insert(IN_FLIGHT, Zxid(8));
        let queue = [A, SENIOR, IN_FLIGHT, JUNIOR];
        assert_eq!(names_of(locks.sort(children, &czxids)), queue);
        for pair in queue.windows(2) {
            let found = locks.assess(children, pair[1], &czxids).unwrap();
            assert_eq!(found.turn, Turn::WaitFor(pair[0]));
        }
        // If only one node was created after the overflow, it must be last.
        let found = locks.assess([SENIOR, A], SENIOR, &Czxids::default());
        assert_eq!(found.unwrap().turn, Turn::WaitFor(A));
    }

    #[test]
    fn contenders_with_equal_czxid_are_sorted_by_sequence_number() {
        let (one, two, three) = (
            "b-lock-2147483647",
            "a-lock--2147483648",
            "a-lock--2147483647",
        );
        let mut czxids = Czxids::default();
        for name in [one, two, three] {
            czxids.insert(name, Zxid(5));
        }
        let queue = locks().sort([three, one, two], &czxids);
        assert_eq!(names_of(queue), [one, two, three]);
    }

    #[test]
    fn mutex_waits_for_kazoo_node_when_configured_to_recognize_it() {
        let kazoo = "2f3c__lock__0000000001";
        let own_name = "_c_00000000-0000-4000-8000-000000000000-lock-0000000002";
        assert_eq!(mutex(&[kazoo, own_name], own_name).turn, Turn::Granted);
        let both = locks().with_role(Role::exclusive("__lock__"));
        let assessment = both
            .assess([kazoo, own_name], own_name, &Czxids::default())
            .unwrap();
        assert_eq!(
            (assessment.turn, assessment.foreign),
            (Turn::WaitFor(kazoo), None)
        );
    }

    #[test]
    fn lock_names_that_make_node_names_ambiguous_are_rejected() {
        for marker in ["lock-", "__lock__", "0", "1-", "é", "-latch"] {
            assert!(
                QueueRules::new(Role::exclusive(marker)).has_valid_marker(),
                "{marker}"
            );
        }
        for marker in ["", "-", "--", "a/b", "/"] {
            assert!(
                !QueueRules::new(Role::exclusive(marker)).has_valid_marker(),
                "{marker}"
            );
        }
    }

    #[test]
    fn only_one_contender_wins_if_sequence_numbers_are_equal() {
        let (one, two) = ("a-lock-0000000001", "b-lock-0000000001");
        assert_eq!(mutex(&[two, one], one).turn, Turn::Granted);
        assert_eq!(mutex(&[two, one], two).turn, Turn::WaitFor(one));
    }

    fn readers() -> QueueRules {
        QueueRules::new(Role::shared("__READ__")).with_role(Role::exclusive("__WRIT__"))
    }

    fn writers() -> QueueRules {
        QueueRules::new(Role::exclusive("__WRIT__")).with_role(Role::shared("__READ__"))
    }

    fn assess<'c>(rules: &QueueRules, children: &[&'c str], own_name: &str) -> (Turn<'c>, usize) {
        let found = rules.assess(children.iter().copied(), own_name, &Czxids::default());
        let found = found.expect("sequence numbers have not overflowed");
        (found.turn, found.position)
    }

    /// Regression test for kazoo issue 649. If a reader waited for writers that joined after it,
    /// they would deadlock.
    #[test]
    fn readers_wait_only_for_earlier_writers() {
        let queue = [
            "r-__READ__0000000001",
            "w-__WRIT__0000000002",
            "r-__READ__0000000003",
            "w-__WRIT__0000000004",
            "r-__READ__0000000005",
            "w-__WRIT__0000000006",
        ];
        for (index, expected) in [
            (0, (Turn::Granted, 0)),
            (1, (Turn::WaitFor(queue[0]), 1)),
            (2, (Turn::WaitFor(queue[1]), 1)),
            (3, (Turn::WaitFor(queue[2]), 3)),
            (4, (Turn::WaitFor(queue[3]), 2)),
            (5, (Turn::WaitFor(queue[4]), 5)),
        ] {
            let rules = if index % 2 == 0 { readers() } else { writers() };
            assert_eq!(assess(&rules, &queue, queue[index]), expected, "{index}");
        }
        let others = ["r-__READ__0000000001", "r-__READ__0000000003"];
        assert_eq!(assess(&readers(), &others, others[1]), (Turn::Granted, 0));
    }

    /// Regression test for CURATOR-276 and CURATOR-621. When a writer downgrades its lock, it
    /// creates a reader node with the same sequence number.
    #[test]
    fn curator_276_downgraded_writer_keeps_queue_position() {
        for (writer, reader) in [
            ("a-__WRIT__0000000002", "b-__READ__0000000002"),
            ("b-__WRIT__0000000002", "a-__READ__0000000002"),
        ] {
            let name = readers()
                .name_at_position_of(writer)
                .expect("the sequence number has not overflowed");
            assert!(reader.ends_with(&name));
            let next = "n-__WRIT__0000000003";
            let both = [next, reader, writer];
            assert_eq!(assess(&readers(), &both, reader).0, Turn::Granted);
            assert_eq!(assess(&writers(), &both, writer).0, Turn::Granted);
            assert_eq!(assess(&writers(), &both, next).1, 2);
            let left = [next, reader];
            assert_eq!(assess(&writers(), &left, next), (Turn::WaitFor(reader), 1));
        }
    }

    /// After the sequence counter overflows, nodes are ordered by czxid, so a new node is always
    /// last.
    #[test]
    fn position_cannot_be_shared_after_sequence_overflow() {
        for name in ["__WRIT__2147483647", "__WRIT__-2147483648", "other"] {
            assert_eq!(readers().name_at_position_of(name), None);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(testkit::scaled(64, 256)))]

        #[test]
        fn sort_and_assess_agree_on_every_predecessor(numbers in proptest::collection::vec((0..20i32, any::<bool>()), 1..20)) {
            let names: Vec<_> = numbers.iter().enumerate().map(|(i, (number, is_reader))| {
                format!("{i:02}-{}{number:010}", if *is_reader { "__READ__" } else { "__WRIT__" })
            }).collect();
            let all = || names.iter().map(String::as_str);
            let queue = readers().sort(all(), &Czxids::default()).expect("sequence numbers have not overflowed");
            for own in &queue {
                let rules = if own.name.contains("__READ__") { readers() } else { writers() };
                let found = rules.assess(all(), own.name, &Czxids::default()).expect("sequence numbers have not overflowed");
                let expected = match own.waits_for {
                    None => Turn::Granted,
                    Some(index) => Turn::WaitFor(queue[index].name),
                };
                prop_assert_eq!(found.turn, expected);
            }
        }

        /// Generates node names as the server would, from an arbitrary initial counter value, and
        /// checks the position that each contender computes.
        #[test]
        fn every_contender_except_first_waits_for_its_predecessor(
            start in prop_oneof![0..i32::MAX, i32::MAX - 50..=i32::MAX],
            gaps in proptest::collection::vec((1..1000i32, any::<bool>()), 1..40),
            seed: u64,
        ) {
            let (mut counter, mut in_flight) = (start, start);
            let mut czxids = Czxids::default();
            let mut names: Vec<String> = gaps.iter().enumerate().map(|(i, (gap, pipelined))| {
                // Numbers assigned to pipelined creates wrap around, while the committed counter
                // saturates at `i32::MAX`.
                in_flight = if *pipelined { in_flight } else { counter };
                let name = format!("_c_{:08x}-lock-{in_flight:010}", seed ^ (*gap as u64) ^ ((i as u64) << 32));
                in_flight = in_flight.wrapping_add(*gap);
                counter = counter.saturating_add(*gap);
                czxids.insert(name.as_str(), Zxid(1 + i as i64));
                name
            }).collect();
            let order = names.clone();
            names.rotate_left(seed as usize % gaps.len());
            let locks = locks();
            let all = || names.iter().map(String::as_str);
            prop_assert_eq!(names_of(locks.sort(all(), &czxids)), order.iter().collect::<Vec<_>>());
            for (index, own_name) in order.iter().enumerate() {
                let found = locks.assess(all(), own_name, &czxids).unwrap();
                prop_assert_eq!(found.position, index);
                match index.checked_sub(1) {
                    None => prop_assert_eq!(found.turn, Turn::Granted),
                    Some(before) => prop_assert_eq!(found.turn, Turn::WaitFor(&order[before])),
                }
            }
        }

        #[test]
        fn arbitrary_child_names_are_handled_consistently(names: Vec<String>, numbers: Vec<i32>) {
            let forged: Vec<_> = numbers.iter().map(|number| format!("lock-{number:010}")).collect();
            let all = || names.iter().chain(&forged).map(String::as_str);
            let locks = locks();
            let mut czxids = Czxids::default();
            while let Err(MissingCzxids(unknown)) = locks.sort(all(), &czxids) {
                prop_assert!(!unknown.is_empty());
                unknown.iter().for_each(|name| czxids.insert(*name, Zxid(0)));
            }
            prop_assert_eq!(locks.sort(all(), &czxids).unwrap().len(), forged.len());
            for own_name in all() {
                let found = locks.assess(all(), own_name, &czxids).unwrap();
                prop_assert_eq!(found.turn == Turn::NodeGone, !locks.is_contender(own_name));
            }
        }
    }
}
