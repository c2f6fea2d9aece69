//! The wait-for graph of sessions, and its cycles.
//!
//! A cycle is only a possible deadlock: one session can serve several independent threads, and a
//! waiter may have a timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use zk_client::SessionId;
use zk_recipes::inspect::{Contenders, Participant, RecipeKind};

use super::coverage::Coverage;
use super::participant_label;

/// The size above which a graph accepts no more locks.
const MAX_GRAPH_BYTES: usize = 8 << 20;

/// A session that holds a lock or waits for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Party {
    pub(crate) session: SessionId,
    /// The czxid of the contender node, which identifies one attempt to acquire the lock.
    attempt: u64,
    pub(crate) label: Arc<str>,
}

/// `waiter` cannot acquire `lock` until `holder` releases it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Wait {
    pub(crate) lock: Arc<str>,
    pub(crate) waiter: Party,
    pub(crate) holder: Party,
}

/// A group of sessions that all wait for each other, directly or indirectly.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Cycle {
    pub(crate) waits: Vec<Wait>,
    /// Whether the cycle is of a kind that healthy applications often form. A kazoo `Election` has
    /// the nodes of a `Lock`, and a session that shares a semaphore or waits for itself tends to
    /// run several threads.
    pub(crate) is_uncertain: bool,
}

type Parties = BTreeMap<SessionId, Party>;
type Sessions = BTreeSet<SessionId>;

/// A lock that has waiters. Pairs of waiters and holders are not stored, as there can be millions.
#[derive(Debug)]
struct Lock {
    path: Arc<str>,
    /// Whether a waiter needs only one of the holders to leave.
    is_semaphore: bool,
    /// Whether it has readers and writers, so a thread may end up waiting for itself.
    is_shared: bool,
    is_uncertain: bool,
    holders: Parties,
    waiters: Parties,
}

#[derive(Debug, Default)]
pub(crate) struct WaitGraph {
    locks: BTreeMap<(Arc<str>, RecipeKind), Lock>,
    bytes: usize,
}

impl WaitGraph {
    /// Adds the waits at one path, and counts what it cannot add in `coverage`.
    pub(crate) fn add(&mut self, contenders: &Contenders, coverage: &mut Coverage) {
        let parties = |queue: &[Participant], holds: bool| -> Parties {
            // Reversed, so that the oldest node of a session is kept.
            let nodes = queue.iter().rev().filter(|one| one.is_holder() == holds);
            let party = |one: &Participant| Party {
                session: one.session,
                attempt: one.fencing_token.get(),
                label: participant_label(one).into(),
            };
            nodes.map(|one| (one.session, party(one))).collect()
        };
        let queues = &contenders.by_recipe;
        let mutex = queues.iter().find(|(kind, _)| *kind == RecipeKind::Mutex);
        // A standby candidate is not stuck.
        for (kind, queue) in queues
            .iter()
            .filter(|(kind, _)| *kind != RecipeKind::LeaderLatch)
        {
            // The server hides the session of a node that the client may not read.
            if let Some(hidden) = queue.iter().find(|one| !one.has_metadata()) {
                coverage.denied.add_in_lock(hidden.path.as_str());
            }
            let is_semaphore = matches!(kind, RecipeKind::Semaphore | RecipeKind::KazooSemaphore);
            let is_shared = super::is_shared(*kind, queue);
            let mut lock = Lock {
                path: contenders.path.as_str().into(),
                is_semaphore,
                is_shared,
                is_uncertain: *kind == RecipeKind::KazooLock && !is_shared,
                holders: parties(queue, true),
                waiters: parties(queue, false),
            };
            if let Some((_, mutex)) = mutex.filter(|_| lock.holders.is_empty()) {
                (lock.holders, lock.is_uncertain) = (parties(mutex, true), false);
            }
            coverage.too_large += usize::from(!self.insert(*kind, lock));
        }
    }

    /// Returns `false` if the graph is full.
    fn insert(&mut self, kind: RecipeKind, mut lock: Lock) -> bool {
        // The threads of one process often share a session and contend with each other. Nodes
        // without a session have nothing in common.
        let may_block_itself = lock.is_shared || lock.holders.len() > 1;
        lock.waiters.retain(|session, _| {
            session.0 != 0 && (may_block_itself || !lock.holders.contains_key(session))
        });
        lock.is_uncertain |= lock.is_semaphore && lock.holders.len() > 1;
        if lock.waiters.is_empty() {
            return true;
        }
        let parties = lock.holders.values().chain(lock.waiters.values());
        let bytes = parties.map(|party| 2 * size_of::<Party>() + party.label.len());
        // Each of the two maps allocates room for about a dozen parties.
        let bytes = bytes.sum::<usize>() + lock.path.len() + 24 * size_of::<Party>();
        let fits = self.bytes + bytes <= MAX_GRAPH_BYTES;
        if fits {
            self.bytes += bytes;
            self.locks.insert((Arc::clone(&lock.path), kind), lock);
        }
        fits
    }

    /// Keeps only the holders and waiters that have the same nodes in `other`.
    pub(crate) fn intersect(&mut self, other: &Self) {
        self.locks.retain(|key, lock| {
            let Some(other) = other.locks.get(key) else {
                return false;
            };
            let retain = |parties: &mut Parties, others: &Parties| {
                parties
                    .retain(|id, party| others.get(id).is_some_and(|o| o.attempt == party.attempt));
            };
            let holders = lock.holders.len();
            retain(&mut lock.holders, &other.holders);
            retain(&mut lock.waiters, &other.waiters);
            // A semaphore makes progress if any lease changes hands.
            !lock.is_semaphore || lock.holders.len() == holders
        });
    }

    /// Returns the locks that cannot become available because they depend on a cycle.
    fn stuck_locks(&self, with_uncertain: bool) -> Vec<&Lock> {
        let locks = self.locks.values();
        let mut locks: Vec<_> =
            (locks.filter(|lock| with_uncertain || !lock.is_uncertain)).collect();
        loop {
            let waiting: Sessions = locks
                .iter()
                .flat_map(|lock| lock.waiters.keys())
                .copied()
                .collect();
            let before = locks.len();
            locks.retain(|lock| {
                let stuck = lock
                    .holders
                    .keys()
                    .filter(|id| waiting.contains(id))
                    .count();
                stuck > 0 && (!lock.is_semaphore || stuck == lock.holders.len())
            });
            if locks.len() == before {
                return locks;
            }
        }
    }

    /// Returns the paths of the locks that are part of a cycle or depend on one.
    pub(crate) fn suspects(&self) -> BTreeSet<&str> {
        let locks = self.stuck_locks(true).into_iter();
        locks.map(|lock| &*lock.path).collect()
    }

    /// Returns all cycles, or only those that the lock at `path` is part of or depends on.
    pub(crate) fn cycles(&self, path: Option<&str>) -> Vec<Cycle> {
        let mut cycles = Vec::new();
        for with_uncertain in [false, true] {
            let locks = self.stuck_locks(with_uncertain);
            let forward = Edges::new(&locks, |lock| (&lock.waiters, &lock.holders));
            let backward = Edges::new(&locks, |lock| (&lock.holders, &lock.waiters));
            let selected = self
                .locks
                .values()
                .filter(|lock| path.is_none_or(|p| p == &*lock.path));
            let mut pending: Sessions = selected
                .filter(|lock| lock.may_be_stuck(&forward))
                .flat_map(|lock| lock.holders.keys())
                .copied()
                .collect();
            pending.extend(forward.reachable(pending.iter().copied().collect()));
            while let Some(session) = pending.pop_first() {
                let group = &forward.reachable(vec![session]) & &backward.reachable(vec![session]);
                pending.retain(|session| !group.contains(session));
                let (mut waits, mut is_uncertain) = (Vec::new(), false);
                for lock in locks.iter().filter(|_| group.len() > 1) {
                    let within = lock.waits_within(&group);
                    is_uncertain |= lock.is_uncertain && !within.is_empty();
                    waits.extend(within);
                }
                if let Some(only) = group.first().filter(|_| group.len() == 1) {
                    let shared = locks.iter().filter(|lock| lock.is_shared);
                    waits.extend(shared.filter_map(|lock| lock.wait(*only, *only)));
                    is_uncertain = true;
                }
                if !waits.is_empty() && is_uncertain == with_uncertain {
                    cycles.push(Cycle {
                        waits,
                        is_uncertain,
                    });
                }
            }
        }
        cycles
    }

    /// Returns the paths for which [`cycles`](Self::cycles) finds a cycle that is not uncertain.
    ///
    /// `cycles` must be all the cycles of this graph.
    pub(crate) fn blocked_paths(&self, cycles: &[Cycle]) -> BTreeSet<&str> {
        let locks = self.stuck_locks(false);
        let forward = Edges::new(&locks, |lock| (&lock.waiters, &lock.holders));
        let backward = Edges::new(&locks, |lock| (&lock.holders, &lock.waiters));
        let certain = cycles.iter().filter(|cycle| !cycle.is_uncertain);
        let waits = certain.flat_map(|cycle| &cycle.waits);
        let blocked = backward.reachable(waits.map(|wait| wait.holder.session).collect());
        self.locks
            .values()
            .filter(|lock| lock.may_be_stuck(&forward))
            .filter(|lock| lock.holders.keys().any(|holder| blocked.contains(holder)))
            .map(|lock| &*lock.path)
            .collect()
    }
}

impl Lock {
    /// Returns `false` for a semaphore with a holder that is not among the waiters of `waits`.
    fn may_be_stuck(&self, waits: &Edges<'_>) -> bool {
        !self.is_semaphore || self.holders.keys().all(|id| waits.0.contains_key(id))
    }

    /// Returns enough waits to name each holder and each waiter that is in `group`.
    fn waits_within(&self, group: &Sessions) -> Vec<Wait> {
        let members = |parties: &Parties| -> Vec<_> {
            parties
                .keys()
                .copied()
                .filter(|id| group.contains(id))
                .collect()
        };
        let (waiters, holders) = (members(&self.waiters), members(&self.holders));
        let other = |among: &[SessionId], id| among.iter().copied().find(|other| *other != id);
        let by_waiter = waiters
            .iter()
            .filter_map(|&id| Some((id, other(&holders, id)?)));
        let by_holder = holders
            .iter()
            .filter_map(|&id| Some((other(&waiters, id)?, id)));
        let pairs: BTreeSet<_> = by_waiter.chain(by_holder).collect();
        let waits = pairs
            .into_iter()
            .map(|(waiter, holder)| self.wait(waiter, holder));
        waits.flatten().collect()
    }

    fn wait(&self, waiter: SessionId, holder: SessionId) -> Option<Wait> {
        Some(Wait {
            lock: Arc::clone(&self.path),
            waiter: self.waiters.get(&waiter)?.clone(),
            holder: self.holders.get(&holder)?.clone(),
        })
    }
}

/// For each session, the index and the opposite parties of every lock that leads away from it.
struct Edges<'a>(BTreeMap<SessionId, Vec<(usize, &'a Parties)>>);

impl<'a> Edges<'a> {
    fn new(locks: &[&'a Lock], ends: fn(&Lock) -> (&Parties, &Parties)) -> Self {
        let mut edges = BTreeMap::<_, Vec<_>>::new();
        for (index, lock) in locks.iter().enumerate() {
            let (from, to) = ends(lock);
            for session in from.keys() {
                edges.entry(*session).or_default().push((index, to));
            }
        }
        Self(edges)
    }

    /// Returns the sessions at the end of a nonempty path from any of `pending`.
    fn reachable(&self, mut pending: Vec<SessionId>) -> Sessions {
        let (mut sessions, mut locks) = (Sessions::new(), BTreeSet::new());
        while let Some(session) = pending.pop() {
            let edges = self.0.get(&session).into_iter().flatten();
            for (_, parties) in edges.filter(|(lock, _)| locks.insert(*lock)) {
                pending.extend(parties.keys().filter(|next| sessions.insert(**next)));
            }
        }
        sessions
    }
}

#[cfg(test)]
mod tests {
    use RecipeKind::{KazooLock, Mutex, ReadWriteLock, Semaphore};

    use super::*;

    /// A lock's path, its kind, and the sessions of its holders and waiters.
    type Spec<'a> = (&'a str, RecipeKind, &'a [i64], &'a [i64]);

    fn graph(locks: &[Spec<'_>], attempt: u64) -> WaitGraph {
        let party = |&id: &i64| {
            let (session, label) = (SessionId(id), "".into());
            (
                session,
                Party {
                    session,
                    attempt,
                    label,
                },
            )
        };
        let mut graph = WaitGraph::default();
        for &(path, kind, holders, waiters) in locks {
            let lock = Lock {
                path: path.into(),
                is_semaphore: kind == Semaphore,
                is_shared: kind == ReadWriteLock,
                is_uncertain: kind == KazooLock,
                holders: holders.iter().map(party).collect(),
                waiters: waiters.iter().map(party).collect(),
            };
            assert!(graph.insert(kind, lock));
        }
        graph
    }

    fn deadlocked(locks: &[Spec<'_>], path: Option<&str>) -> Vec<Vec<i64>> {
        let sessions = |cycle: Cycle| {
            let waiters = cycle.waits.iter().map(|wait| wait.waiter.session.0);
            waiters.collect::<BTreeSet<_>>().into_iter().collect()
        };
        let cycles = graph(locks, 0).cycles(path).into_iter();
        cycles.filter(|it| !it.is_uncertain).map(sessions).collect()
    }

    #[test]
    fn separate_cycles_are_reported_without_bystanders() {
        let locks: [Spec<'_>; 6] = [
            ("/a", Mutex, &[1], &[2, 9]),
            ("/b", Mutex, &[2], &[1]),
            ("/c", ReadWriteLock, &[3, 8], &[4]),
            ("/d", Mutex, &[4], &[5]),
            ("/e", Semaphore, &[5], &[3]),
            ("/f", Mutex, &[9], &[7]),
        ];
        assert_eq!(deadlocked(&locks, None), [vec![1, 2], vec![3, 4, 5]]);
        assert_eq!(deadlocked(&locks, Some("/f")), [[1, 2]]);
    }

    #[test]
    fn blocked_paths_are_those_that_lead_to_a_certain_cycle() {
        let locks: [Spec<'_>; 8] = [
            ("/a", Mutex, &[1], &[2]),
            ("/b", Mutex, &[2], &[1]),
            ("/behind", Mutex, &[1], &[3]),
            ("/far-behind", KazooLock, &[3], &[4]),
            ("/behind-election", Mutex, &[4], &[5]),
            ("/free", Mutex, &[6], &[1]),
            ("/half-free", Semaphore, &[1, 6], &[7]),
            ("/own", ReadWriteLock, &[8], &[8]),
        ];
        let graph = graph(&locks, 0);
        let blocked = graph.blocked_paths(&graph.cycles(None));
        assert_eq!(blocked, ["/a", "/b", "/behind", "/far-behind"].into());
        for (path, ..) in locks {
            let is_deadlocked = !deadlocked(&locks, Some(path)).is_empty();
            assert_eq!(blocked.contains(path), is_deadlocked, "{path}");
        }
    }

    #[test]
    fn waits_that_can_end_are_not_deadlocks() {
        let others: [Spec<'_>; 4] = [
            ("/b", Mutex, &[2], &[3]),
            ("/b", Mutex, &[2], &[2]),
            ("/b", KazooLock, &[2], &[1]),
            ("/b", Semaphore, &[2, 3], &[1]),
        ];
        for other in others {
            let locks = [("/a", Mutex, &[1][..], &[2][..]), other];
            assert!(deadlocked(&locks, None).is_empty(), "{other:?}");
        }
        let locks: [Spec<'_>; 2] = [("/a", Mutex, &[0], &[1]), ("/b", Mutex, &[1], &[0])];
        assert!(deadlocked(&locks, None).is_empty());
    }

    #[test]
    fn shared_semaphore_forms_an_uncertain_cycle_only_if_every_holder_waits() {
        for (waiters, expected) in [(&[2][..], &[][..]), (&[2, 3], &[true])] {
            let locks = [
                ("/a", Mutex, &[1][..], waiters),
                ("/b", Semaphore, &[2, 3], &[1]),
            ];
            let cycles = graph(&locks, 0).cycles(None);
            assert!(cycles.iter().map(|cycle| &cycle.is_uncertain).eq(expected));
        }
    }

    #[test]
    fn holders_that_wait_for_their_own_shared_lock_form_an_uncertain_cycle() {
        let locks: [Spec<'_>; 3] = [
            ("/a", ReadWriteLock, &[1], &[2, 1]),
            ("/a", ReadWriteLock, &[1, 2], &[1]),
            ("/a", Semaphore, &[1, 2], &[1, 2]),
        ];
        for lock in locks {
            let cycles = graph(&[lock], 0).cycles(Some("/a"));
            assert!(
                cycles.iter().map(|it| it.is_uncertain).eq([true]),
                "{lock:?}"
            );
        }
        assert_eq!(
            graph(&[("/a", Semaphore, &[1, 2], &[1])], 0).cycles(None),
            []
        );
    }

    #[test]
    fn cycle_is_confirmed_only_by_the_same_nodes() {
        let locks: [Spec<'_>; 2] = [("/a", Mutex, &[1], &[2]), ("/b", Mutex, &[2], &[1])];
        for (attempt, cycles) in [(0, 1), (1, 0)] {
            let mut second = graph(&locks, attempt);
            second.intersect(&graph(&locks, 0));
            assert_eq!(second.cycles(None).len(), cycles);
        }
    }
}
