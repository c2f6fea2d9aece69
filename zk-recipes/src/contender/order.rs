//! The names and the order of the contenders' nodes, as in Curator and kazoo.
//!
//! A node's name ends with a fixed string, such as `lock-`, followed by a [`Sequence`]. The fixed
//! string is called the *lock name*. Recipes use the known lock names to
//! [detect](QueueRules::reject_other_recipes) an incompatible recipe on the same path.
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
//! * Each waiter watches at most the two closest nodes that block it. A release therefore wakes
//!   either two waiters, or a group of waiters that can share the lock.

use std::collections::BTreeMap;

use zk_proto::Zxid;

/// The node name used by Curator's mutex. `LeaderSelector` and the semaphore's internal lock use
/// the same name.
pub(crate) const LOCK_NAME: &str = "lock-";
/// The node name used by Curator's `LeaderLatch`.
pub(crate) const LATCH_NAME: &str = "latch-";
/// The node names used by the readers and writers of Curator's read-write lock.
pub(crate) const READER_NAME: &str = "__READ__";
pub(crate) const WRITER_NAME: &str = "__WRIT__";
/// The node name used by kazoo's `Lock`, `WriteLock` and `Election`.
pub(crate) const KAZOO_LOCK_NAME: &str = "__lock__";
/// The node name used by kazoo's `ReadLock`.
pub(crate) const KAZOO_READER_NAME: &str = "__rlock__";

/// The node names used by all known lock and election recipes.
const CONTENDER_NAMES: [&str; 6] = [
    LOCK_NAME,
    LATCH_NAME,
    READER_NAME,
    WRITER_NAME,
    KAZOO_LOCK_NAME,
    KAZOO_READER_NAME,
];

/// The names of the two nodes under a semaphore's path. `locks` contains the waiters, and `leases`
/// contains the leases.
pub(crate) const SEMAPHORE_CHILDREN: [&str; 2] = ["locks", "leases"];
/// The node name used by Curator's semaphore leases.
pub(crate) const LEASE_NAME: &str = "lease-";
/// The node name in a semaphore's internal lock of a call for several leases. It ends with
/// [`LOCK_NAME`], which is all that a contender reads.
pub(crate) const MANY_LOCK_NAME: &str = "many-lock-";
/// The suffix that kazoo's `Semaphore` appends to its path to get the path of its internal lock.
#[cfg(feature = "inspect")]
pub(crate) const KAZOO_SEMAPHORE_SUFFIX: &str = "-__lock__";

/// A type of contender, such as a reader or a writer.
///
/// The role determines the contender's node name and which other contenders it waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Role {
    /// The part of the node name directly before the sequence number.
    lock_name: String,
    /// Whether several contenders with this role can hold the lock at once.
    is_shared: bool,
}

impl Role {
    /// Creates an exclusive role, which waits for all earlier contenders.
    ///
    /// Mutexes, writers and leader candidates use an exclusive role.
    pub(crate) fn exclusive(lock_name: impl Into<String>) -> Self {
        Self {
            lock_name: lock_name.into(),
            is_shared: false,
        }
    }

    /// Creates a shared role, which waits only for earlier exclusive contenders.
    ///
    /// The readers of a read-write lock use a shared role.
    pub(crate) fn shared(lock_name: impl Into<String>) -> Self {
        Self {
            lock_name: lock_name.into(),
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
        self.0 = children
            .into_iter()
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

/// A child whose name matches one of the queue's roles.
struct Parsed<'c> {
    name: &'c str,
    sequence: Sequence,
    is_shared: bool,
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
        let is_ahead = other < self;
        let are_both_shared = self.is_shared && other.is_shared;
        is_ahead && !are_both_shared && !is_downgrade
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
        let came_first = |other: Sequence| {
            if own.is_ordered() {
                other.is_ordered() && other.number() < own.number()
            } else {
                // Our node was created after the sequence counter overflowed. If the other was too,
                // their names do not show which came first, so both are rejected.
                true
            }
        };
        children
            .into_iter()
            .filter(|name| !self.is_contender(name))
            .find(|name| known_contender(name).is_some_and(came_first))
    }

    pub(crate) fn lock_name(&self) -> &str {
        &self.own.lock_name
    }

    /// Returns a node name for this client's role that has the same sequence number as the
    /// contender `name`.
    ///
    /// Returns `None` if `name` is not a contender, or was created after the sequence counter
    /// overflowed.
    pub(crate) fn name_at_position_of(&self, name: &str) -> Option<String> {
        let (_, number) = self.parse(name)?;
        if !number.is_ordered() {
            return None;
        }
        Some(format!("{}{:010}", self.lock_name(), number.number()))
    }

    /// Returns whether the child `name` has the same role as this client's contenders.
    pub(crate) fn has_own_role(&self, name: &str) -> bool {
        split_name(name, self.lock_name()).is_some()
    }

    /// Returns the lock names of all roles, starting with this client's.
    pub(crate) fn lock_names(&self) -> Vec<String> {
        self.roles().map(|role| role.lock_name.clone()).collect()
    }

    /// Returns all roles, starting with this client's.
    fn roles(&self) -> impl Iterator<Item = &Role> {
        std::iter::once(&self.own).chain(&self.others)
    }

    /// Returns whether node names that use this client's lock name can be parsed unambiguously.
    ///
    /// The lock name is the part of the name that precedes the sequence number. It is invalid if it
    /// is empty, consists only of dashes, or contains a slash. A contender with such a lock name
    /// would never find its own node.
    pub(crate) fn has_valid_lock_name(&self) -> bool {
        let lock_name = self.lock_name();
        let round_trips = |number: i32| {
            let name = format!("_c_id-{lock_name}{number:010}");
            split_name(&name, lock_name) == Some(("_c_id-", Sequence::new(number)))
        };
        // The extremes of the sequence counter, which cover each width and sign of the suffix.
        let numbers = [0, i32::MAX, -1, i32::MIN + 1, i32::MIN];
        !lock_name.contains('/') && numbers.into_iter().all(round_trips)
    }

    /// Returns whether new nodes are always added to the back of the queue.
    ///
    /// This is `false` if the queue has shared roles. When a writer downgrades its lock, it inserts
    /// a reader node [at its own position](Self::name_at_position_of).
    pub(crate) fn is_append_only(&self) -> bool {
        !self.roles().any(|role| role.is_shared)
    }

    /// Returns whether the child `name` is a contender, meaning that it matches one of the queue's
    /// roles.
    pub(crate) fn is_contender(&self, name: &str) -> bool {
        self.parse(name).is_some()
    }

    /// Returns whether the child `name` is a contender that can share the lock.
    pub(crate) fn is_reader(&self, name: &str) -> bool {
        let mut shared = self.roles().filter(|role| role.is_shared);
        shared.any(|role| split_name(name, &role.lock_name).is_some())
    }

    /// Returns whether any of `children` would block a new contender from this client.
    pub(crate) fn would_block<'c>(&self, children: impl IntoIterator<Item = &'c str>) -> bool {
        children
            .into_iter()
            .filter_map(|name| self.parse(name))
            .any(|(role, _)| !(role.is_shared && self.own.is_shared))
    }

    /// Returns the child's role and sequence number, or `None` if it is not a contender.
    fn parse(&self, name: &str) -> Option<(&Role, Sequence)> {
        self.roles().find_map(|role| {
            let (_, sequence) = split_name(name, &role.lock_name)?;
            Some((role, sequence))
        })
    }

    /// Like [`parse`](Self::parse), but returns the input for [`rank_all`].
    fn parse_contender<'c>(&self, name: &'c str) -> Option<Parsed<'c>> {
        let (role, sequence) = self.parse(name)?;
        Some(Parsed {
            name,
            sequence,
            is_shared: role.is_shared,
        })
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
        let contenders = children
            .into_iter()
            .filter_map(|name| self.parse_contender(name));
        let mut contenders = rank_all(contenders.collect(), czxids)?;
        contenders.sort_unstable();
        // A shared contender waits only for exclusive ones. Searching just those keeps a queue of
        // readers from taking quadratic time.
        let mut exclusive = Vec::new();
        let mut entries = Vec::with_capacity(contenders.len());
        for (index, own) in contenders.iter().enumerate() {
            let blocks = |other: &usize| own.waits_for(&contenders[*other]);
            let waits_for = if own.is_shared {
                exclusive.iter().copied().rfind(blocks)
            } else {
                exclusive.push(index);
                (0..index).rfind(blocks)
            };
            entries.push(QueueEntry {
                name: own.name,
                waits_for,
            });
        }
        Ok(entries)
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
        let is_own_ordered = self
            .parse(own_name)
            .is_some_and(|(_, sequence)| sequence.is_ordered());
        let mut foreign = None;
        let mut is_present = false;
        let children = children.into_iter();
        let mut contenders = Vec::with_capacity(children.size_hint().0);
        for name in children {
            let Some(contender) = self.parse_contender(name) else {
                foreign = Some(name);
                continue;
            };
            is_present |= name == own_name;
            // If our node was created before the sequence counter overflowed, all nodes created
            // after the overflow are behind it and can be ignored.
            if is_own_ordered && !contender.sequence.is_ordered() {
                continue;
            }
            contenders.push(contender);
        }
        // Without our node there is nothing to order, so do not make the caller fetch czxids.
        let contenders = if is_present {
            rank_all(contenders, czxids)?
        } else {
            Vec::new()
        };
        let Some(own) = contenders.iter().find(|other| other.name == own_name) else {
            return Ok(Assessment {
                turn: Turn::NodeGone,
                position: 0,
                second: None,
                foreign,
            });
        };
        let mut position = 0;
        let mut predecessor = None;
        let mut second = None;
        for blocker in contenders.iter().filter(|other| own.waits_for(other)) {
            position += 1;
            // The contenders are not sorted. The closest blocker is the one that sorts last.
            second = second.max(predecessor.min(Some(blocker)));
            predecessor = predecessor.max(Some(blocker));
        }
        let turn = match predecessor {
            None => Turn::Granted,
            Some(predecessor) => Turn::WaitFor(predecessor.name),
        };
        Ok(Assessment {
            turn,
            position,
            second: second.map(|second| second.name),
            foreign,
        })
    }
}

/// Returns the sequence number of `name` if it is a contender of any known lock or election recipe.
pub(crate) fn known_contender(name: &str) -> Option<Sequence> {
    CONTENDER_NAMES
        .iter()
        .find_map(|lock_name| split_name(name, lock_name).map(|(_, number)| number))
}

/// Returns the contender with the lowest sequence number, for display.
#[cfg(any(feature = "jobs", feature = "partitions"))]
pub(crate) fn first_contender(names: &[String]) -> Option<&String> {
    let numbered = names.iter().filter_map(|name| {
        let sequence = known_contender(name)?;
        Some((sequence.number(), name))
    });
    let (_, first) = numbered.min()?;
    Some(first)
}

/// Gives each contender its sort key, without sorting them.
fn rank_all<'c>(
    contenders: Vec<Parsed<'c>>,
    czxids: &Czxids,
) -> Result<Vec<Ranked<'c>>, MissingCzxids<'c>> {
    let overflowed = contenders
        .iter()
        .filter(|contender| !contender.sequence.is_ordered());
    // If only one node was created after the overflow, it must be last, so its czxid is not needed.
    if overflowed.clone().count() > 1 {
        let unknown: Vec<_> = overflowed
            .map(|contender| contender.name)
            .filter(|name| czxids.get(name).is_none())
            .collect();
        if !unknown.is_empty() {
            return Err(MissingCzxids(unknown));
        }
    }
    let ranked = contenders.into_iter().map(|contender| {
        let Parsed {
            name,
            sequence,
            is_shared,
        } = contender;
        let rank = if sequence.is_ordered() {
            Rank::BySequence(sequence.number())
        } else {
            // How far the counter has wrapped: 0 for `i32::MAX`, 1 for `i32::MIN`, and so on.
            let overflow_offset = sequence.number().wrapping_sub(i32::MAX).cast_unsigned();
            Rank::ByCzxid(czxids.get(name).unwrap_or_default(), overflow_offset)
        };
        Ranked {
            rank,
            name,
            is_shared,
        }
    });
    Ok(ranked.collect())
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
    /// The second closest of those contenders.
    pub(crate) second: Option<&'c str>,
    /// The name of a child that is not a contender, if there is one. The caller logs a warning
    /// about this child and otherwise ignores it.
    pub(crate) foreign: Option<&'c str>,
}

/// The number of digits to which the server pads a sequence number.
pub(crate) const SEQUENCE_DIGITS: usize = 10;

/// The number that the server appended to a sequential node's name.
///
/// The server formats the parent's signed 32-bit counter as `%010d`.
///
/// On both Apache ZooKeeper and `zk-server`, the counter grows with each create and saturates at
/// 2^31 - 1. Later children normally get that same number. If earlier creates are still in flight,
/// however, the number wraps around and counts up from -2^31. After the overflow, sequence numbers
/// no longer reflect creation order. This type therefore does not implement `Ord`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Sequence(i32);

impl Sequence {
    pub(crate) const fn new(number: i32) -> Self {
        Self(number)
    }

    pub(crate) const fn number(self) -> i32 {
        self.0
    }

    /// Parses a sequence number suffix.
    ///
    /// The suffix must consist of exactly ten digits, or a minus sign followed by nine or ten
    /// digits.
    pub(crate) fn parse(suffix: &str) -> Option<Self> {
        let digits = suffix.trim_prefix('-');
        let negative = digits.len() != suffix.len();
        let has_valid_width = if negative {
            (SEQUENCE_DIGITS - 1..=SEQUENCE_DIGITS).contains(&digits.len())
        } else {
            digits.len() == SEQUENCE_DIGITS
        };
        if !has_valid_width {
            return None;
        }
        let mut number = 0;
        for byte in digits.bytes() {
            if !byte.is_ascii_digit() {
                return None;
            }
            number = number * 10 + i64::from(byte - b'0');
        }
        // `%010d` never pads a negative number to ten digits, so the server did not generate this.
        if negative && digits.len() == SEQUENCE_DIGITS && digits.starts_with('0') {
            return None;
        }
        let number = if negative { -number } else { number };
        i32::try_from(number).ok().map(Self)
    }

    /// Returns whether this number was assigned before the sequence counter overflowed.
    ///
    /// Such numbers are in the range `0..i32::MAX` and reflect creation order. A node with a number
    /// in this range is older than any sibling with a number outside it.
    pub(crate) const fn is_ordered(self) -> bool {
        0 <= self.0 && self.0 < i32::MAX
    }
}

/// Splits a name of the form `<prefix><lock name><sequence>` into its prefix and sequence number.
///
/// The prefix may be empty, a protected-create prefix, or whatever another client library uses. The
/// lock name may contain digits.
pub(crate) fn split_name<'a>(name: &'a str, lock_name: &str) -> Option<(&'a str, Sequence)> {
    // Try both possible suffix widths instead of searching for the lock name, which could match
    // inside the number.
    let widths = [SEQUENCE_DIGITS, SEQUENCE_DIGITS + 1];
    widths.into_iter().find_map(|width| {
        let suffix_start = name.len().checked_sub(width)?;
        let (head, suffix) = name.split_at_checked(suffix_start)?;
        let prefix = head.strip_suffix(lock_name)?;
        Some((prefix, Sequence::parse(suffix)?))
    })
}

#[cfg(test)]
mod tests;
