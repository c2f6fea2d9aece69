//! A model checker for two-phase commit with one coordinator and two participants.
//!
//! The checker explores every interleaving of their requests. A process can lose a reply, time out,
//! or crash. A crash can happen before, during or after any request.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use uuid::Uuid;

use super::*;

const NAMES: [&str; 2] = ["a", "b"];

/// The in-memory state of a process, including any data it has read. This state is lost in a crash.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum ProcessState {
    Start,
    /// The coordinator is about to create the transaction. It has started the given term and found
    /// no existing record.
    Begin(u32),
    /// The process is about to read the record so that it can apply the given event.
    Read(Event<'static>),
    /// The process is about to write the updated record. The `u32` is the expected node version.
    Write(Event<'static>, Record, u32),
    /// The process has stored the decision. Its next step is to delete its node.
    Delete,
    Done,
}

/// A coordinator or participant. `prepared` and `decision` are durable and survive a crash.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Process {
    state: ProcessState,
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
    /// Writes that were in flight when their process crashed. They can reach the server at any
    /// later time.
    delayed_writes: Vec<ProcessState>,
    begun: bool,
    fault_budget: usize,
}

impl World {
    fn new(fault_budget: usize) -> Self {
        let process = Process {
            state: ProcessState::Start,
            prepared: false,
            decision: None,
        };
        Self {
            term: 0,
            record: None,
            copies: BTreeMap::new(),
            coordinator: process.clone(),
            participants: [process.clone(), process],
            delayed_writes: Vec::new(),
            begun: false,
            fault_budget,
        }
    }

    fn process(&mut self, process_id: Option<usize>) -> &mut Process {
        match process_id {
            None => &mut self.coordinator,
            Some(index) => &mut self.participants[index],
        }
    }

    /// Applies a write on the server. Returns `false` if its precondition fails.
    fn write(&mut self, write: &ProcessState) -> bool {
        match write {
            ProcessState::Begin(term) => {
                if *term != self.term || self.record.is_some() {
                    return false;
                }
                assert!(!self.begun, "transaction was started twice: {self:?}");
                let record = Record {
                    nonce: Uuid::nil(),
                    timeout: Duration::ZERO,
                    votes: NAMES.map(|name| (name.to_owned(), Vote::Pending)).into(),
                    decision: None,
                };
                self.copies = NAMES.map(|name| (name, record.clone())).into();
                self.record = Some((record, 0));
                self.begun = true;
            }
            ProcessState::Write(event, record, version) => {
                if self
                    .record
                    .as_ref()
                    .is_none_or(|(_, current)| current != version)
                {
                    return false;
                }
                for name in record.participants_to_notify(*event) {
                    if let Some(copy) = self.copies.get_mut(name) {
                        *copy = record.clone();
                    }
                }
                self.record = Some((record.clone(), version + 1));
            }
            other => panic!("{other:?} is not a write"),
        }
        true
    }

    /// Returns all states reachable in one step of the given process.
    fn successors(&self, process_id: Option<usize>) -> Vec<Self> {
        let mut next = self.clone();
        let process = next.process(process_id).clone();
        let with_state = |state: ProcessState| {
            let mut next = self.clone();
            next.process(process_id).state = state;
            next
        };
        match process.state {
            ProcessState::Done => return Vec::new(),
            ProcessState::Start => match process_id {
                None => match &self.record {
                    // The coordinator stored the decision and deleted the record, but crashed
                    // before it received the reply to the delete.
                    None if process.decision.is_some() => {
                        return vec![with_state(ProcessState::Done)];
                    }
                    None => {
                        next.term += 1;
                        next.coordinator.state = ProcessState::Begin(next.term);
                    }
                    Some((record, _)) => match &record.decision {
                        None => return vec![with_state(ProcessState::Read(Event::Timeout))],
                        Some(decision) => {
                            next.coordinator.decision = Some(decision.clone());
                            next.coordinator.state = ProcessState::Delete;
                        }
                    },
                },
                Some(index) => {
                    let name = NAMES[index];
                    let Some(copy) = self.copies.get(name) else {
                        let done = process.decision.is_some();
                        return if done {
                            vec![with_state(ProcessState::Done)]
                        } else {
                            Vec::new()
                        };
                    };
                    match copy.next_action(name) {
                        ParticipantAction::Vote => {
                            let vote = |abort_reason| Event::Vote {
                                participant: name,
                                abort_reason,
                            };
                            let mut yes = with_state(ProcessState::Read(vote(None)));
                            yes.participants[index].prepared = true;
                            let mut worlds =
                                vec![yes, with_state(ProcessState::Read(Event::Timeout))];
                            if !process.prepared {
                                worlds.push(with_state(ProcessState::Read(vote(Some("no")))));
                            }
                            return worlds;
                        }
                        ParticipantAction::Wait => {
                            return vec![with_state(ProcessState::Read(Event::Timeout))];
                        }
                        ParticipantAction::Apply => {
                            let process = &mut next.participants[index];
                            let before = process.decision.replace(copy.decision.clone().unwrap());
                            assert!(before.is_none() || before == process.decision, "{self:?}");
                            process.state = ProcessState::Delete;
                        }
                    }
                }
            },
            ProcessState::Read(event) => {
                let Some((record, version)) = &self.record else {
                    // The transaction was decided, and the coordinator has finished it.
                    return vec![with_state(ProcessState::Start)];
                };
                return match record.transition(event) {
                    Transition::Write(record) => {
                        vec![with_state(ProcessState::Write(event, record, *version))]
                    }
                    Transition::Unchanged => vec![with_state(ProcessState::Start)],
                    Transition::Reject => panic!("a participant changed its yes vote: {self:?}"),
                };
            }
            ProcessState::Begin(_) => {
                next.write(&process.state);
                next.process(process_id).state = ProcessState::Start;
            }
            ProcessState::Write(event, ..) => {
                let done = next.write(&process.state);
                next.process(process_id).state = if done {
                    ProcessState::Start
                } else {
                    ProcessState::Read(event)
                };
            }
            ProcessState::Delete => {
                next.process(process_id).state = ProcessState::Done;
                match process_id {
                    None => next.record = None,
                    Some(index) => drop(next.copies.remove(NAMES[index])),
                }
            }
        }
        vec![next]
    }

    /// Returns all states reachable by injecting one fault into the given process.
    ///
    /// There are two kinds of fault. The process can crash and restart before, during or after its
    /// next request. It can also lose the reply to that request and retry.
    fn fault_successors(&self, process_id: Option<usize>) -> Vec<Self> {
        if self.fault_budget == 0 {
            return Vec::new();
        }
        let state = self.clone().process(process_id).state.clone();
        let mut worlds = Vec::new();
        for mut world in self
            .successors(process_id)
            .into_iter()
            .chain([self.clone()])
        {
            world.fault_budget -= 1;
            world.process(process_id).state = ProcessState::Start;
            worlds.push(world.clone());
            if let ProcessState::Write(event, ..) = state {
                world.process(process_id).state = ProcessState::Read(event);
                worlds.push(world);
            } else if state == ProcessState::Delete {
                world.process(process_id).state = ProcessState::Delete;
                worlds.push(world);
            }
        }
        if matches!(state, ProcessState::Begin(_) | ProcessState::Write(..)) {
            let mut killed = self.clone();
            killed.fault_budget -= 1;
            killed.process(process_id).state = ProcessState::Start;
            killed.delayed_writes.push(state);
            worlds.push(killed);
        }
        worlds
    }

    /// Returns all states reachable by delivering one delayed write to the server.
    fn deliver_delayed_writes(&self) -> Vec<Self> {
        let deliver = |index| {
            let mut next = self.clone();
            let write = next.delayed_writes.remove(index);
            next.write(&write);
            next
        };
        (0..self.delayed_writes.len()).map(deliver).collect()
    }

    fn check_invariants(&self) {
        let processes = self.participants.iter().chain([&self.coordinator]);
        let mut decisions = processes.filter_map(|process| process.decision.as_ref());
        if let Some(first) = decisions.next() {
            assert!(decisions.all(|other| other == first), "{self:?}");
            let all_prepared = self.participants.iter().all(|process| process.prepared);
            assert!(all_prepared || *first != Decision::Commit, "{self:?}");
        }
    }

    /// Checks a terminal state: every process must know the decision, and all nodes must have been
    /// deleted.
    fn check_terminal(&self) {
        for process in self.participants.iter().chain([&self.coordinator]) {
            let is_done = process.state == ProcessState::Done && process.decision.is_some();
            assert!(is_done, "{self:?}");
        }
        assert!(self.record.is_none() && self.copies.is_empty(), "{self:?}");
    }
}

fn explore(fault_budget: usize) -> usize {
    // Store only hashes, because the state space is large.
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    let initial = World::new(fault_budget);
    let mut seen = HashSet::from([hasher.hash_one(&initial)]);
    let mut frontier = vec![initial];
    let mut final_decisions = HashSet::new();
    while let Some(world) = frontier.pop() {
        world.check_invariants();
        let process_ids = [None, Some(0), Some(1)];
        let mut next: Vec<_> = process_ids
            .iter()
            .flat_map(|process_id| world.successors(*process_id))
            .collect();
        next.extend(world.deliver_delayed_writes());
        if next.is_empty() {
            world.check_terminal();
            final_decisions.insert(world.coordinator.decision.clone());
        }
        next.extend(
            process_ids
                .iter()
                .flat_map(|process_id| world.fault_successors(*process_id)),
        );
        frontier.extend(
            next.into_iter()
                .filter(|world| seen.insert(hasher.hash_one(world))),
        );
    }
    let abort = |reason: Option<&str>| Some(Decision::Abort(reason.map(str::to_owned)));
    let all = [Some(Decision::Commit), abort(Some("no")), abort(None)];
    assert_eq!(final_decisions, HashSet::from(all));
    seen.len()
}

#[test]
#[ignore = "slow: explores a model"]
fn all_processes_agree_on_decision_despite_one_fault() {
    let worlds = explore(1);
    assert!(worlds > 5_000, "{worlds}");
}

#[test]
#[ignore = "slow: explores a larger model"]
fn all_processes_agree_on_decision_despite_two_faults() {
    explore(2);
}
