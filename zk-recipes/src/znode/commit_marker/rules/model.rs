//! A model test that explores every order of faults and late commits.
//!
//! One client makes [`WRITES`] writes, and may retry one that was refused. They run one after
//! another, because concurrent calls have different markers. A write that gets no reply can commit
//! at any later point, or never.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::*;
use crate::znode::commit_marker::Parent;

const WRITES: usize = 3;
const MAX_FAULTS: u8 = 6;

const APPLIED_TWICE: &str = "a write was applied twice";
const WRONG_OUTCOME: &str = "a write has reported the wrong outcome";
const NEEDLESSLY_UNKNOWN: &str = "an outcome is unknown although the marker could show it";
const LEAKED: &str = "a marker is never deleted";

type MarkerId = u8;

/// A departure from the rules or from their assumption, which the model must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    /// After a refused resend, the call returns or takes another marker without an abort.
    MovesInDoubt,
    /// Any new version counts as the call's own commit.
    VersionReplacesToken,
    /// A lost transaction that creates its marker is sent again.
    ResendsCreate,
    /// A marker is deleted at once, even if its create got no reply.
    DeletesAtOnce,
}

#[derive(Clone, Copy, Debug)]
struct Config {
    parent: Parent,
    flaw: Option<Flaw>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Node {
    version: i32,
    /// Whether the data is the token of the current call.
    has_token: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Request {
    marker: MarkerId,
    version: Option<i32>,
    /// The index of the write, or `None` if the request writes only the marker.
    write: Option<usize>,
    has_token: bool,
    creates_parent: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Marker {
    id: MarkerId,
    state: MarkerState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Call {
    marker: Marker,
    step: Step,
    /// Whether the call only creates its marker, for the next call to use.
    is_attach: bool,
    creates_parent: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    // The server.
    has_parent: bool,
    nodes: BTreeMap<MarkerId, Node>,
    commits: [u8; WRITES],
    unanswered: BTreeSet<Request>,
    /// The markers of expired sessions. The server may keep them for a while.
    expired: BTreeSet<MarkerId>,

    // The client.
    outcomes: Vec<Outcome>,
    call: Option<Call>,
    idle: Option<Marker>,
    deleted_soon: BTreeSet<MarkerId>,
    deleted_after_late_writes: BTreeSet<MarkerId>,
    /// Whether a fault has occurred that can hide an outcome.
    may_be_unknown: bool,
}

impl World {
    /// Applies `request` on the server.
    fn apply(&mut self, request: Request) -> Event {
        let version = self.nodes.get(&request.marker).map(|node| node.version);
        if version != request.version || (request.creates_parent && self.has_parent) {
            return Event::Refused;
        }
        self.has_parent |= request.creates_parent;
        if !self.has_parent {
            return Event::Refused;
        }
        let node = Node {
            version: version.map_or(0, |version| version + 1),
            has_token: request.has_token,
        };
        self.nodes.insert(request.marker, node);
        if let Some(write) = request.write {
            self.commits[write] += 1;
        }
        Event::Committed
    }

    fn start_call(&mut self, config: Config) {
        let creates_parent = config.parent == Parent::Recipe && !self.has_parent;
        let idle = self.idle.take_if(|_| !creates_parent);
        let mut marker = idle.unwrap_or_else(|| Marker {
            id: (0..MarkerId::MAX).find(|id| !self.matters(*id)).unwrap(),
            state: MarkerState::default(),
        });
        // A container is created together with the marker.
        self.has_parent |= config.parent == Parent::Container && idle.is_none();
        self.may_be_unknown |= creates_parent;
        self.call = Some(Call {
            step: marker.state.begin(),
            marker,
            is_attach: idle.is_none() && !creates_parent,
            creates_parent,
        });
    }

    /// Returns the request of the call's next step, if that is a write in a live session.
    fn request(&self, call: Call) -> Option<Request> {
        let is_transaction = call.step == Step::Send && !call.is_attach;
        let is_write = matches!(call.step, Step::Send | Step::Abort);
        (is_write && !self.expired.contains(&call.marker.id)).then_some(Request {
            marker: call.marker.id,
            version: call.marker.state.version(),
            write: is_transaction.then_some(self.outcomes.len()),
            has_token: is_transaction,
            creates_parent: is_transaction && call.creates_parent,
        })
    }

    /// Runs the call's next step without a fault.
    fn run_step(&mut self, call: Call, config: Config) {
        let is_live = !self.expired.contains(&call.marker.id);
        let event = match (call.step, self.request(call)) {
            (_, Some(request)) => self.apply(request),
            (Step::Check, _) if is_live => {
                let node = self.nodes.get(&call.marker.id);
                let version = node.map(|node| node.version);
                let has_token = match config.flaw {
                    Some(Flaw::VersionReplacesToken) => version > call.marker.state.version(),
                    _ => node.is_some_and(|node| node.has_token),
                };
                Event::Read { version, has_token }
            }
            (Step::Check, _) => Event::Unreadable,
            _ => Event::Refused,
        };
        self.deliver(call, event, config);
    }

    fn deliver(&mut self, mut call: Call, event: Event, config: Config) {
        call.step = call.marker.state.next(event);
        let is_missing = matches!(event, Event::Read { version: None, .. });
        if is_missing && call.creates_parent && config.flaw == Some(Flaw::ResendsCreate) {
            call.step = Step::Send;
        }
        if call.step == Step::Abort && config.flaw == Some(Flaw::MovesInDoubt) {
            call.step = Step::Finish(Outcome::NotDone);
        }
        self.call = Some(call);
        if call.is_attach {
            self.end_call(config);
        }
    }

    fn end_call(&mut self, config: Config) {
        let Some(Call { marker, step, .. }) = self.call.take() else {
            return;
        };
        // The next call has another token.
        for node in self.nodes.values_mut() {
            node.has_token = false;
        }
        let without_token = |request: &Request| Request {
            has_token: false,
            ..*request
        };
        self.unanswered = self.unanswered.iter().map(without_token).collect();
        // The client gives up a marker whose own write has failed.
        let is_gone =
            step == Step::Finish(Outcome::NotDone) && !self.nodes.contains_key(&marker.id);
        let is_live = !self.expired.contains(&marker.id);
        let unused = match marker.state.is_reusable() && is_live && !is_gone {
            true => self.idle.replace(marker),
            false => Some(marker),
        };
        if let Some(unused) = unused {
            self.drop_marker(unused, config);
        }
    }

    fn drop_marker(&mut self, unused: Marker, config: Config) {
        match unused.state.cleanup() {
            Cleanup::Nothing => {}
            _ if config.flaw == Some(Flaw::DeletesAtOnce) => {
                self.deleted_soon.insert(unused.id);
            }
            Cleanup::Delete => {
                self.deleted_soon.insert(unused.id);
            }
            Cleanup::DeleteTwice => {
                self.deleted_soon.insert(unused.id);
                self.deleted_after_late_writes.insert(unused.id);
            }
        }
    }

    fn end_write(&mut self, outcome: Outcome, config: Config) {
        self.end_call(config);
        self.outcomes.push(outcome);
    }

    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut world = self.clone();
        change(&mut world);
        world
    }

    /// Returns the worlds that the client and the server can move on to by themselves.
    fn progress(&self, config: Config) -> Vec<Self> {
        let mut next = Vec::new();
        match self.call {
            None if self.outcomes.len() == WRITES => {}
            None => next.push(self.with(|world| world.start_call(config))),
            Some(call) => match call.step {
                Step::Finish(outcome) => {
                    next.push(self.with(|world| world.end_write(outcome, config)));
                    if outcome == Outcome::NotDone {
                        next.push(self.with(|world| world.end_call(config)));
                    }
                }
                _ => next.push(self.with(|world| world.run_step(call, config))),
            },
        }
        if let Some(marker) = self.idle {
            next.push(self.with(|world| {
                world.idle = None;
                world.drop_marker(marker, config);
            }));
        }
        for &request in &self.unanswered {
            let mut world = self.clone();
            if world.apply(request) == Event::Committed {
                world.unanswered.remove(&request);
                next.push(world);
            }
        }
        for id in &self.deleted_soon {
            next.push(self.with(|world| {
                world.deleted_soon.remove(id);
                world.nodes.remove(id);
            }));
        }
        next
    }

    /// Returns the worlds that follow from a single fault.
    fn faults(&self, config: Config) -> Vec<Self> {
        let mut next = Vec::new();
        let mut add = |may_hide_outcome: bool, fault: &dyn Fn(&mut Self)| {
            next.push(self.with(|world| {
                world.may_be_unknown |= may_hide_outcome;
                fault(world);
            }));
        };
        if let Some(call) = self
            .call
            .filter(|call| !matches!(call.step, Step::Finish(_)))
        {
            let request = self.request(call);
            if let Some(request) = request {
                add(false, &|world| {
                    world.unanswered.insert(request);
                    world.deliver(call, Event::Lost, config);
                });
            }
            let refusal = match call.step {
                Step::Check => Event::Unreadable,
                _ => Event::Refused,
            };
            add(call.step != Step::Send, &|world| {
                world.deliver(call, refusal, config)
            });
            // The call is canceled.
            add(true, &|world| {
                world.unanswered.extend(request);
                world.end_write(Outcome::Unknown, config);
            });
            // The session expires.
            add(true, &|world| {
                let markers = (0..MarkerId::MAX).filter(|id| world.matters(*id));
                world.expired = markers.collect();
                world.idle = None;
            });
        }
        match config.parent {
            Parent::Container | Parent::Sibling => {
                if self.has_parent && self.nodes.is_empty() {
                    add(false, &|world| world.has_parent = false);
                }
                for id in self.nodes.keys() {
                    add(true, &|world| _ = world.nodes.remove(id));
                }
            }
            // Another client deletes the recipe's node with its markers, or creates it.
            Parent::Recipe => add(true, &|world| {
                world.has_parent = !world.has_parent;
                world.nodes.clear();
            }),
        }
        next
    }

    fn check(&self) -> Result<(), &'static str> {
        if self.commits.iter().any(|&commits| commits > 1) {
            return Err(APPLIED_TWICE);
        }
        for pair in self.outcomes.iter().zip(self.commits) {
            match pair {
                (Outcome::Done, 0) | (Outcome::NotDone, 1) => return Err(WRONG_OUTCOME),
                (Outcome::Unknown, _) if !self.may_be_unknown => return Err(NEEDLESSLY_UNKNOWN),
                _ => {}
            }
        }
        match self
            .nodes
            .keys()
            .all(|id| self.is_held(*id) || self.is_doomed(*id))
        {
            true => Ok(()),
            false => Err(LEAKED),
        }
    }

    fn is_held(&self, id: MarkerId) -> bool {
        self.call.is_some_and(|call| call.marker.id == id)
            || self.idle.is_some_and(|marker| marker.id == id)
    }

    fn is_doomed(&self, id: MarkerId) -> bool {
        self.deleted_soon.contains(&id)
            || self.deleted_after_late_writes.contains(&id)
            || self.expired.contains(&id)
    }

    /// Returns whether a write to the marker may yet be sent or committed.
    fn matters(&self, id: MarkerId) -> bool {
        self.is_held(id) || self.unanswered.iter().any(|request| request.marker == id)
    }

    /// Forgets what can have no more effect, so that equivalent worlds are equal.
    fn simplify(&self) -> Self {
        let can_commit = |request: &Request| {
            let is_create =
                |other: &Request| other.marker == request.marker && other.version.is_none();
            let node = self.nodes.get(&request.marker);
            self.unanswered.iter().any(is_create)
                || node.is_some_and(|node| Some(node.version) <= request.version)
        };
        // Such a marker is cleaned up in any case, and is never part of a transaction again.
        let is_finished = |id: MarkerId| {
            let is_transaction =
                |request: &Request| request.marker == id && request.write.is_some();
            (self.deleted_after_late_writes.contains(&id) || self.expired.contains(&id))
                && !self.is_held(id)
                && !self.unanswered.iter().any(is_transaction)
        };
        let has_effect = |request: &Request| can_commit(request) && !is_finished(request.marker);
        let live = self.with(|world| world.unanswered.retain(has_effect));
        live.with(|world| {
            for (write, outcome) in world.outcomes.iter_mut().enumerate() {
                if live
                    .unanswered
                    .iter()
                    .all(|request| request.write != Some(write))
                {
                    *outcome = Outcome::NotDone;
                    world.commits[write] = 0;
                }
            }
            world.nodes.retain(|id, _| live.matters(*id));
            world.expired.retain(|id| live.matters(*id));
            world.deleted_soon.retain(|id| live.matters(*id));
            world
                .deleted_after_late_writes
                .retain(|id| live.matters(*id));
        })
    }
}

/// Returns the violations that up to `max_faults` faults can cause.
fn explore(config: Config, max_faults: u8) -> BTreeSet<&'static str> {
    let start = World::default();
    let mut pending = vec![start.with(|world| world.has_parent = true), start];
    let mut seen = HashSet::new();
    let mut violations = BTreeSet::new();
    // Each world is first reached with the fewest faults that lead to it.
    for faults in 0..=max_faults {
        let mut after_fault = Vec::new();
        while let Some(world) = pending.pop() {
            if let Err(violation) = world.check() {
                if violations.insert(violation) {
                    println!("{violation}: {world:?}");
                }
                continue;
            }
            let world = world.simplify();
            if !seen.contains(&world) {
                pending.extend(world.progress(config));
                if faults < max_faults {
                    after_fault.extend(world.faults(config));
                }
                seen.insert(world);
            }
        }
        pending = after_fault;
    }
    println!("{config:?}: {} states", seen.len());
    violations
}

#[test]
fn writes_are_applied_at_most_once_and_report_their_outcome() {
    for parent in [Parent::Container, Parent::Recipe] {
        let violations = explore(Config { parent, flaw: None }, MAX_FAULTS);
        assert_eq!(violations, BTreeSet::new(), "{parent:?}");
    }
}

#[test]
fn model_catches_each_flaw() {
    let cases = [
        (Flaw::MovesInDoubt, Parent::Container, 2, APPLIED_TWICE),
        (
            Flaw::VersionReplacesToken,
            Parent::Container,
            3,
            WRONG_OUTCOME,
        ),
        (Flaw::ResendsCreate, Parent::Recipe, 2, APPLIED_TWICE),
        (Flaw::DeletesAtOnce, Parent::Container, 1, LEAKED),
    ];
    for (flaw, parent, faults, violation) in cases {
        let flaw = Some(flaw);
        let violations = explore(Config { parent, flaw }, faults);
        assert!(violations.contains(violation), "{flaw:?}: {violations:?}");
    }
}
