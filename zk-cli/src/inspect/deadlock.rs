//! The wait-for graph of sessions, and its cycles.
//!
//! A cycle is only a possible deadlock: one session can serve several independent threads, and a
//! waiter may have a timeout.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use zk_client::SessionId;
use zk_recipes::{Contenders, Participant, RecipeKind};

/// A holder of a lock, or a waiter.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Party {
    pub(crate) session: SessionId,
    /// The path of the contender node, which identifies one attempt to acquire the lock.
    node: String,
    pub(crate) data: Bytes,
}

/// An edge of the graph: `waiter` cannot acquire `lock` until `holder` releases it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Wait {
    pub(crate) lock: String,
    pub(crate) waiter: Party,
    pub(crate) holder: Party,
}

/// A group of sessions that all wait for each other, directly or indirectly.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Deadlock {
    pub(crate) waits: Vec<Wait>,
}

impl Deadlock {
    pub(crate) fn involves(&self, session: SessionId) -> bool {
        self.waits.iter().any(|wait| wait.waiter.session == session)
    }
}

#[derive(Debug)]
pub(crate) struct WaitGraph(BTreeSet<Wait>);

impl WaitGraph {
    pub(crate) fn new(locks: &[Contenders]) -> Self {
        let queues = locks.iter().flat_map(|lock| {
            let recipes = lock.by_recipe.iter();
            recipes.map(|(kind, participants)| (lock.path.as_str(), *kind, participants))
        });
        let party = |participant: &Participant| Party {
            session: participant.session,
            node: participant.path.to_string(),
            data: participant.data.clone(),
        };
        let mut waits = BTreeSet::new();
        for (lock, kind, participants) in queues {
            let (holders, waiters): (Vec<_>, Vec<_>) =
                participants.iter().partition(|one| one.is_holder());
            let holders: Vec<_> = holders.into_iter().map(party).collect();
            let waiters: Vec<_> = waiters.into_iter().map(party).collect();
            waits.extend(waits_at(lock, kind, &holders, &waiters));
        }
        Self(waits)
    }

    /// Keeps only the waits that are also in `other`.
    pub(crate) fn intersect(mut self, other: &Self) -> Self {
        self.0.retain(|wait| other.0.contains(wait));
        self
    }

    /// Returns the strongly connected components that have more than one session.
    pub(crate) fn deadlocks(&self) -> Vec<Deadlock> {
        let (mut forward, mut backward) = (Edges::new(), Edges::new());
        for wait in &self.0 {
            let (waiter, holder) = (wait.waiter.session, wait.holder.session);
            forward.entry(waiter).or_default().insert(holder);
            backward.entry(holder).or_default().insert(waiter);
        }
        let (mut deadlocks, mut assigned) = (Vec::new(), BTreeSet::new());
        for &session in forward.keys() {
            if assigned.contains(&session) || !backward.contains_key(&session) {
                continue;
            }
            let group = &reachable(&forward, session) & &reachable(&backward, session);
            if group.is_empty() {
                continue;
            }
            let waits = self.0.iter().filter(|wait| {
                group.contains(&wait.waiter.session) && group.contains(&wait.holder.session)
            });
            let waits = waits.cloned().collect();
            deadlocks.push(Deadlock { waits });
            assigned.extend(group);
        }
        deadlocks
    }
}

type Edges = BTreeMap<SessionId, BTreeSet<SessionId>>;

/// Returns the sessions at the end of a nonempty path from `start`.
fn reachable(edges: &Edges, start: SessionId) -> BTreeSet<SessionId> {
    let (mut seen, mut pending) = (BTreeSet::new(), vec![start]);
    while let Some(session) = pending.pop() {
        let next = edges.get(&session).into_iter().flatten();
        pending.extend(next.filter(|next| seen.insert(**next)));
    }
    seen
}

fn waits_at(lock: &str, kind: RecipeKind, holders: &[Party], waiters: &[Party]) -> Vec<Wait> {
    let is_blocking = match kind {
        // A standby candidate is not stuck.
        RecipeKind::LeaderLatch => false,
        // A waiter needs any one lease, so it depends on no particular one of several sessions.
        RecipeKind::Semaphore => holders.iter().all(|one| one.session == holders[0].session),
        _ => true,
    };
    if !is_blocking {
        return Vec::new();
    }
    let pairs = waiters
        .iter()
        .flat_map(|waiter| holders.iter().map(move |holder| (waiter, holder)));
    // The threads of one process often share a session and contend with each other. Nodes without
    // a session have nothing in common.
    let pairs = pairs.filter(|(waiter, holder)| {
        waiter.session != holder.session && waiter.session.0 != 0 && holder.session.0 != 0
    });
    let waits = pairs.map(|(waiter, holder)| Wait {
        lock: lock.to_owned(),
        waiter: waiter.clone(),
        holder: holder.clone(),
    });
    waits.collect()
}

#[cfg(test)]
mod tests {
    use RecipeKind::{LeaderLatch, Mutex, ReadWriteLock, Semaphore};

    use super::*;

    /// A lock's path, its kind, and the sessions of its holders and waiters.
    type Lock<'a> = (&'a str, RecipeKind, &'a [i64], &'a [i64]);

    fn graph(locks: &[Lock<'_>], attempt: u32) -> WaitGraph {
        let waits = locks.iter().flat_map(|&(lock, kind, holders, waiters)| {
            let party = |session: &i64| Party {
                session: SessionId(*session),
                node: format!("{lock}/{session}-{attempt}"),
                data: Bytes::new(),
            };
            let parties = |sessions: &[i64]| sessions.iter().map(party).collect::<Vec<_>>();
            waits_at(lock, kind, &parties(holders), &parties(waiters))
        });
        WaitGraph(waits.collect())
    }

    fn deadlocked(locks: &[Lock<'_>]) -> Vec<Vec<i64>> {
        let sessions = |deadlock: Deadlock| {
            let all = 0..10;
            all.filter(|id| deadlock.involves(SessionId(*id))).collect()
        };
        let deadlocks = graph(locks, 0).deadlocks();
        deadlocks.into_iter().map(sessions).collect()
    }

    #[test]
    fn separate_cycles_are_reported_without_bystanders() {
        let locks: [Lock<'_>; 5] = [
            ("/a", Mutex, &[1], &[2, 9]),
            ("/b", Mutex, &[2], &[1, 3]),
            ("/c", ReadWriteLock, &[3, 8], &[4]),
            ("/d", Mutex, &[4], &[5]),
            ("/e", Semaphore, &[5], &[3]),
        ];
        assert_eq!(deadlocked(&locks), [vec![1, 2], vec![3, 4, 5]]);
    }

    #[test]
    fn waits_that_can_end_are_not_deadlocks() {
        let others: [Lock<'_>; 4] = [
            ("/b", Mutex, &[2], &[3]),
            ("/b", Mutex, &[2], &[2]),
            ("/b", LeaderLatch, &[2], &[1]),
            ("/b", Semaphore, &[2, 3], &[1]),
        ];
        for other in others {
            let locks = [("/a", Mutex, &[1][..], &[2][..]), other];
            assert!(deadlocked(&locks).is_empty(), "{other:?}");
        }
        assert!(deadlocked(&[("/a", Mutex, &[0], &[1]), ("/b", Mutex, &[1], &[0])]).is_empty());
    }

    #[test]
    fn cycle_is_confirmed_only_by_the_same_nodes() {
        let locks: [Lock<'_>; 2] = [("/a", Mutex, &[1], &[2]), ("/b", Mutex, &[2], &[1])];
        let confirmed = |attempt| graph(&locks, attempt).intersect(&graph(&locks, 0));
        assert_eq!(confirmed(0).deadlocks().len(), 1);
        assert_eq!(confirmed(1).deadlocks(), []);
    }
}
