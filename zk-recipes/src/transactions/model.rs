//! A coordinator and two participants, in every order of their requests. Each may be killed before and after each of them, also while it is on
//! its way, may not hear an answer, and may find the time to be over.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use uuid::Uuid;

use super::*;

const NAMES: [&str; 2] = ["a", "b"];

/// Where a process is. What it has read is in here, and is lost with it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum At {
    Start,
    /// The coordinator has a term, and has found nothing.
    Begins(u32),
    /// Has a wish, and reads the record.
    Reads(Wish<'static>),
    /// Writes what follows, if the record has this version still.
    Writes(Wish<'static>, Record, u32),
    /// Has noted the decision, and deletes its node.
    Deletes,
    Done,
}

/// A process, and what outlives it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Process {
    at: At,
    prepared: bool,
    decision: Option<Decision>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    term: u32,
    record: Option<(Record, u32)>,
    copies: BTreeMap<&'static str, Record>,
    coordinator: Process,
    participants: [Process; 2],
    /// Writes of processes that were killed, which come to the server at some time. By their number.
    late: Vec<At>,
    begun: bool,
    faults: usize,
}

impl World {
    fn new(faults: usize) -> Self {
        let process = Process {
            at: At::Start,
            prepared: false,
            decision: None,
        };
        Self {
            term: 0,
            record: None,
            copies: BTreeMap::new(),
            coordinator: process.clone(),
            participants: [process.clone(), process],
            late: Vec::new(),
            begun: false,
            faults,
        }
    }

    fn process(&mut self, who: Option<usize>) -> &mut Process {
        match who {
            None => &mut self.coordinator,
            Some(number) => &mut self.participants[number],
        }
    }

    /// The server does a write, or refuses it.
    fn write(&mut self, write: &At) -> bool {
        match write {
            At::Begins(term) => {
                if *term != self.term || self.record.is_some() {
                    return false;
                }
                assert!(!self.begun, "begun twice: {self:?}");
                let record = Record {
                    mark: Uuid::nil(),
                    limit: Duration::ZERO,
                    votes: NAMES.map(|name| (name.to_owned(), Vote::Asked)).into(),
                    decision: None,
                };
                self.copies = NAMES.map(|name| (name, record.clone())).into();
                self.record = Some((record, 0));
                self.begun = true;
            }
            At::Writes(wish, record, version) => {
                if self.record.as_ref().is_none_or(|(_, now)| now != version) {
                    return false;
                }
                for name in record.told(*wish) {
                    if let Some(copy) = self.copies.get_mut(name) {
                        *copy = record.clone();
                    }
                }
                self.record = Some((record.clone(), version + 1));
            }
            other => panic!("{other:?} writes nothing"),
        }
        true
    }

    /// What can follow from the next request of a process; several where it has a choice.
    fn after(&self, who: Option<usize>) -> Vec<Self> {
        let mut next = self.clone();
        let me = next.process(who).clone();
        let to = |at: At| {
            let mut next = self.clone();
            next.process(who).at = at;
            next
        };
        match me.at {
            At::Done => return Vec::new(),
            At::Start => match who {
                None => match &self.record {
                    // It has noted the end, and was killed before it knew that the node is gone.
                    None if me.decision.is_some() => return vec![to(At::Done)],
                    None => {
                        next.term += 1;
                        next.coordinator.at = At::Begins(next.term);
                    }
                    Some((record, _)) => match &record.decision {
                        None => return vec![to(At::Reads(Wish::TimeIsOver))],
                        Some(decision) => {
                            next.coordinator.decision = Some(decision.clone());
                            next.coordinator.at = At::Deletes;
                        }
                    },
                },
                Some(number) => {
                    let name = NAMES[number];
                    let Some(copy) = self.copies.get(name) else {
                        let done = me.decision.is_some();
                        return if done { vec![to(At::Done)] } else { Vec::new() };
                    };
                    match copy.need(name) {
                        Need::Vote => {
                            let vote = |refusal| Wish::Vote { by: name, refusal };
                            let mut yes = to(At::Reads(vote(None)));
                            yes.participants[number].prepared = true;
                            let mut worlds = vec![yes, to(At::Reads(Wish::TimeIsOver))];
                            if !me.prepared {
                                worlds.push(to(At::Reads(vote(Some("no")))));
                            }
                            return worlds;
                        }
                        Need::Wait => return vec![to(At::Reads(Wish::TimeIsOver))],
                        Need::Apply => {
                            let me = &mut next.participants[number];
                            let before = me.decision.replace(copy.decision.clone().unwrap());
                            assert!(before.is_none() || before == me.decision, "{self:?}");
                            me.at = At::Deletes;
                        }
                    }
                }
            },
            At::Reads(wish) => {
                let Some((record, version)) = &self.record else {
                    // Decided, and noted by the coordinator.
                    return vec![to(At::Start)];
                };
                return match record.after(wish) {
                    Step::Write(record) => vec![to(At::Writes(wish, record, *version))],
                    Step::Nothing => vec![to(At::Start)],
                    Step::Refuse => panic!("who has said yes does so again: {self:?}"),
                };
            }
            At::Begins(_) => {
                next.write(&me.at);
                next.process(who).at = At::Start;
            }
            At::Writes(wish, ..) => {
                let done = next.write(&me.at);
                next.process(who).at = if done { At::Start } else { At::Reads(wish) };
            }
            At::Deletes => {
                next.process(who).at = At::Done;
                match who {
                    None => next.record = None,
                    Some(number) => drop(next.copies.remove(NAMES[number])),
                }
            }
        }
        vec![next]
    }

    /// The process is killed, before its next request, after it or while it is on its way, and starts again; or it does not hear the answer,
    /// and asks again.
    fn faults(&self, who: Option<usize>) -> Vec<Self> {
        if self.faults == 0 {
            return Vec::new();
        }
        let at = self.clone().process(who).at.clone();
        let mut worlds = Vec::new();
        for mut world in self.after(who).into_iter().chain([self.clone()]) {
            world.faults -= 1;
            world.process(who).at = At::Start;
            worlds.push(world.clone());
            if let At::Writes(wish, ..) = at {
                world.process(who).at = At::Reads(wish);
                worlds.push(world);
            } else if at == At::Deletes {
                world.process(who).at = At::Deletes;
                worlds.push(world);
            }
        }
        if matches!(at, At::Begins(_) | At::Writes(..)) {
            let mut killed = self.clone();
            killed.faults -= 1;
            killed.process(who).at = At::Start;
            killed.late.push(at);
            worlds.push(killed);
        }
        worlds
    }

    /// Something late comes to the server.
    fn arrivals(&self) -> Vec<Self> {
        let arrive = |number| {
            let mut next = self.clone();
            let write = next.late.remove(number);
            next.write(&write);
            next
        };
        (0..self.late.len()).map(arrive).collect()
    }

    fn check(&self) {
        let processes = self.participants.iter().chain([&self.coordinator]);
        let mut decisions = processes.filter_map(|process| process.decision.as_ref());
        if let Some(first) = decisions.next() {
            assert!(decisions.all(|other| other == first), "{self:?}");
            let all = self.participants.iter().all(|one| one.prepared);
            assert!(all || *first != Decision::Commit, "{self:?}");
        }
    }

    /// Nothing moves any more: all know the decision, and nothing is left.
    fn check_rest(&self) {
        for process in self.participants.iter().chain([&self.coordinator]) {
            let is_done = process.at == At::Done && process.decision.is_some();
            assert!(is_done, "{self:?}");
        }
        assert!(self.record.is_none() && self.copies.is_empty(), "{self:?}");
    }
}

fn try_all(faults: usize) -> usize {
    // Hashes only: there are many worlds.
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    let first = World::new(faults);
    let mut seen = HashSet::from([hasher.hash_one(&first)]);
    let mut open = vec![first];
    let mut ends = HashSet::new();
    while let Some(world) = open.pop() {
        world.check();
        let everybody = [None, Some(0), Some(1)];
        let mut next: Vec<_> = everybody.iter().flat_map(|who| world.after(*who)).collect();
        next.extend(world.arrivals());
        if next.is_empty() {
            world.check_rest();
            ends.insert(world.coordinator.decision.clone());
        }
        next.extend(everybody.iter().flat_map(|who| world.faults(*who)));
        open.extend(
            next.into_iter()
                .filter(|world| seen.insert(hasher.hash_one(world))),
        );
    }
    let abort = |reason: Option<&str>| Some(Decision::Abort(reason.map(str::to_owned)));
    let all = [Some(Decision::Commit), abort(Some("no")), abort(None)];
    assert_eq!(ends, HashSet::from(all));
    seen.len()
}

#[test]
fn whoever_is_killed_wherever_all_end_with_the_same_decision() {
    let worlds = try_all(1);
    assert!(worlds > 5_000, "{worlds}");
}

#[test]
#[ignore = "slow: explores a larger model"]
fn whoever_is_killed_a_second_time_does_so_too() {
    try_all(2);
}
