//! Members of a cyclic barrier and a spare one, in every order of their requests. Some die, give up, or are cancelled, whose nodes are
//! deleted later.

use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use super::*;

const COUNT: usize = 2;

/// Where somebody is: what he has read, and does next.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Step {
    Join,
    Joins {
        terms: Option<Terms>,
        version: u32,
    },
    Listed {
        terms: Option<Terms>,
        version: u32,
        names: Vec<String>,
    },
    Enters {
        terms: Terms,
        version: u32,
        place: usize,
        breaks: bool,
        progress: (Progress, u32),
    },
    Full,
    Arrive,
    Look,
    LookForLoss(Progress, u32, usize),
    /// With the list of members at which it was last looked.
    CheckTerms(Progress, u32, usize, u32),
    Breaks(Progress, u32, u32),
    ListAll(Progress, u32, u32),
    ListArrivals(Progress, u32, u32, Vec<String>),
    Passes(Progress, u32, Vec<String>, Vec<String>),
    Sleep {
        at: u32,
        list: u32,
    },
    /// After having given up, or not.
    End(bool),
    Gone,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Actor {
    step: Step,
    member: String,
    /// How often he has joined: his names are new ones each time.
    joined: usize,
    generation: u64,
    attempts: u64,
    passed: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    ours: Terms,
    /// How many generations each member wants to pass.
    goal: usize,
    progress: (Progress, u32),
    terms: (Option<Terms>, u32),
    members: BTreeSet<String>,
    /// Changes with the list of members, where somebody watches that.
    list: u32,
    arrivals: BTreeSet<String>,
    /// Arrivals that the background has still to delete.
    doomed: BTreeSet<String>,
    actors: Vec<Actor>,
    /// Whether each generation was passed.
    ends: Vec<bool>,
    faults: usize,
}

fn sorted(names: &BTreeSet<String>) -> Vec<String> {
    names.iter().cloned().collect()
}

impl World {
    fn new(break_on_loss: bool, actors: usize, goal: usize, faults: usize) -> Self {
        let actor = Actor {
            step: Step::Join,
            member: String::new(),
            joined: 0,
            generation: 0,
            attempts: 0,
            passed: 0,
        };
        Self {
            ours: Terms {
                members: COUNT,
                break_on_loss,
                complete: false,
            },
            goal,
            progress: (Progress::default(), 0),
            terms: (None, 0),
            members: BTreeSet::new(),
            list: 0,
            arrivals: BTreeSet::new(),
            doomed: BTreeSet::new(),
            actors: vec![actor; actors],
            ends: Vec::new(),
            faults,
        }
    }

    fn end_generation(&mut self, next: Progress, passed: bool) {
        self.progress = (next, self.progress.1 + 1);
        self.ends.push(passed);
    }

    fn remove(&mut self, member: &str) {
        let left = self.members.remove(member);
        self.list += u32::from(left && self.ours.break_on_loss);
    }

    /// The world after the next step of this actor; `None` if he waits for others, or is done.
    fn after(&self, who: usize) -> Option<Self> {
        let mut next = self.clone();
        let me = self.actors[who].clone();
        let mut then = me.clone();
        then.step = match me.step {
            Step::Gone => return None,
            Step::Join => Step::Joins {
                terms: self.terms.0,
                version: self.terms.1,
            },
            Step::Joins { terms, version } => Step::Listed {
                terms,
                version,
                names: sorted(&self.members),
            },
            Step::Listed {
                terms,
                version,
                names,
            } => match self.ours.join(terms, &names) {
                Joining::Refused(_) => panic!("all agree"),
                Joining::Full => Step::Full,
                Joining::Take {
                    place,
                    terms,
                    breaks,
                } => Step::Enters {
                    terms,
                    version,
                    place,
                    breaks,
                    progress: self.progress.clone(),
                },
            },
            Step::Full if self.members.len() >= COUNT => return None,
            Step::Full => Step::Join,
            Step::Enters {
                terms,
                version,
                place,
                breaks,
                progress: (mut progress, at),
            } => {
                if version != self.terms.1 || at != self.progress.1 {
                    Step::Join
                } else {
                    if breaks {
                        progress = progress.skip();
                        next.end_generation(progress.clone(), false);
                    }
                    next.terms = (Some(terms), version + 1);
                    then.member = format!("{place}-{who}x{}", me.joined);
                    then.joined += 1;
                    assert!(next.members.insert(then.member.clone()));
                    assert!(next.members.len() <= COUNT, "{self:?}");
                    next.list += u32::from(self.ours.break_on_loss);
                    assert_eq!(progress.generation, next.progress.0.generation);
                    (then.generation, then.attempts) = (progress.generation, 0);
                    Step::Arrive
                }
            }
            Step::Arrive if me.passed == self.goal => {
                next.remove(&me.member);
                Step::Gone
            }
            Step::Arrive => {
                assert!(self.members.contains(&me.member));
                let name = arrival(&me.member, me.generation, me.attempts);
                then.attempts += 1;
                assert!(next.arrivals.insert(name));
                Step::Look
            }
            Step::Look => {
                let ((progress, at), count) = (self.progress.clone(), self.arrivals.len());
                if progress.generation != me.generation {
                    Step::End(false)
                } else if self.ours.break_on_loss {
                    Step::LookForLoss(progress, at, count)
                } else if count >= COUNT {
                    Step::ListAll(progress, at, 0)
                } else {
                    Step::Sleep { at, list: 0 }
                }
            }
            Step::LookForLoss(progress, at, count) => {
                if self.members.len() < COUNT {
                    // The terms are read before the list is read again.
                    match self.terms {
                        (Some(terms), version) if terms.complete => {
                            Step::CheckTerms(progress, at, count, version)
                        }
                        _ => Step::Sleep {
                            at,
                            list: self.list,
                        },
                    }
                } else if count >= COUNT {
                    Step::ListAll(progress, at, self.list)
                } else {
                    Step::Sleep {
                        at,
                        list: self.list,
                    }
                }
            }
            Step::CheckTerms(progress, at, _, version) => {
                let terms = Terms {
                    complete: true,
                    ..self.ours
                };
                if terms.are_broken(self.members.len()) {
                    Step::Breaks(progress, at, version)
                } else {
                    Step::Look
                }
            }
            Step::Breaks(progress, at, version) => {
                if (at, version) == (self.progress.1, self.terms.1) {
                    next.terms = (Some(self.ours), version + 1);
                    next.end_generation(progress.skip(), false);
                }
                Step::End(false)
            }
            Step::ListAll(progress, at, list) => {
                Step::ListArrivals(progress, at, list, sorted(&self.members))
            }
            Step::ListArrivals(progress, at, list, members) => {
                let children = sorted(&self.arrivals);
                match all_arrived(COUNT, &members, &children, me.generation) {
                    None => Step::Sleep { at, list },
                    Some(arrivals) => {
                        let arrivals = arrivals.into_iter().map(str::to_owned).collect();
                        Step::Passes(progress, at, members, arrivals)
                    }
                }
            }
            Step::Passes(progress, at, members, arrivals) => {
                let there = members.iter().all(|name| self.members.contains(name))
                    && arrivals.iter().all(|name| self.arrivals.contains(name));
                if there && at == self.progress.1 {
                    next.arrivals.retain(|name| !arrivals.contains(name));
                    for other in &self.actors {
                        let counts = self.members.contains(&other.member);
                        let arrived = other.generation == progress.generation && other.attempts > 0;
                        assert!(!counts || arrived, "early: {self:?}");
                    }
                    next.end_generation(progress.pass(&me.member), true);
                }
                Step::End(false)
            }
            Step::Sleep { at, list } => {
                let woken = at != self.progress.1 || (self.ours.break_on_loss && list != self.list);
                if !woken {
                    return None;
                }
                Step::End(false)
            }
            Step::End(gave_up) => {
                assert!(self.members.contains(&me.member));
                match self.progress.0.end_of(me.generation, &me.member) {
                    None if gave_up => Step::Arrive,
                    None => Step::Look,
                    Some(end) => {
                        let passed = end != Ended::Broken;
                        let index = usize::try_from(me.generation).unwrap();
                        assert_eq!(self.ends[index], passed, "{self:?}");
                        then.passed += usize::from(passed);
                        then.attempts = 0;
                        then.generation = if passed {
                            me.generation + 1
                        } else {
                            self.progress.0.generation
                        };
                        // What was not counted is deleted later.
                        let own = |name: &&String| name.starts_with(&format!("{}.", me.member));
                        next.doomed
                            .extend(self.arrivals.iter().filter(own).cloned());
                        Step::Arrive
                    }
                }
            }
        };
        next.actors[who] = then;
        Some(next)
    }

    /// What can happen to this actor against his will, or that of the others.
    fn faults(&self, who: usize) -> Vec<Self> {
        let me = &self.actors[who];
        let mut worlds = Vec::new();
        if self.faults == 0 || !self.members.contains(&me.member) {
            return worlds;
        }
        let mut next = self.clone();
        next.faults -= 1;
        let own = |name: &String| name.starts_with(&format!("{}.", me.member));
        // The session ends, and with it all nodes. Somebody like him comes back.
        let mut dead = next.clone();
        dead.remove(&me.member);
        dead.arrivals.retain(|name| !own(name));
        dead.doomed.retain(|name| !own(name));
        dead.actors[who].step = Step::Join;
        worlds.push(dead);
        if !matches!(me.step, Step::Arrive) {
            // The future is dropped.
            let mut dropped = next.clone();
            let left = self.arrivals.iter().filter(|name| own(name)).cloned();
            dropped.doomed.extend(left);
            dropped.actors[who].step = Step::Arrive;
            worlds.push(dropped);
        }
        if matches!(me.step, Step::Sleep { .. }) {
            // The time is up.
            let last = arrival(&me.member, me.generation, me.attempts - 1);
            next.arrivals.remove(&last);
            next.actors[who].step = Step::End(true);
            worlds.push(next);
        }
        worlds
    }

    /// Nothing moves any more: is that right?
    fn check_rest(&self) {
        let sleep = |actor: &Actor| matches!(actor.step, Step::Sleep { .. });
        let asleep = self.actors.iter().filter(|actor| sleep(actor)).count();
        assert!(asleep < COUNT, "all are there, and wait: {self:?}");
        let lost = |terms: Terms| terms.are_broken(self.members.len());
        let lost = self.terms.0.is_some_and(lost);
        assert!(asleep == 0 || !lost, "nobody was told of a loss: {self:?}");
    }
}

fn try_all(first: World) -> usize {
    // Hashes only: there are many worlds.
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    let mut seen = HashSet::from([hasher.hash_one(&first)]);
    let mut open = vec![first];
    let mut passed = false;
    while let Some(world) = open.pop() {
        let steps = (0..world.actors.len()).filter_map(|who| world.after(who));
        let mut next: Vec<_> = steps.collect();
        for name in &world.doomed {
            let mut deleted = world.clone();
            deleted.arrivals.remove(name);
            deleted.doomed.remove(name);
            next.push(deleted);
        }
        if next.is_empty() {
            world.check_rest();
            passed |= world.ends.iter().filter(|passed| **passed).count() >= world.goal;
        }
        next.extend((0..world.actors.len()).flat_map(|who| world.faults(who)));
        for world in next {
            if seen.insert(hasher.hash_one(&world)) {
                open.push(world);
            }
        }
    }
    assert!(passed, "nobody came through");
    seen.len()
}

/// Two members and a spare one pass one generation, and two members pass two.
#[test]
#[ignore = "slow: explores every interleaving"]
fn no_order_of_requests_lets_in_early_or_holds_up() {
    for (break_on_loss, actors, goal, faults) in [
        (false, 3, 1, 1),
        (false, 2, 2, 1),
        (true, 2, 2, 1),
        (true, 2, 1, 2),
    ] {
        let worlds = try_all(World::new(break_on_loss, actors, goal, faults));
        println!("{worlds} for {break_on_loss} {actors} {goal} {faults}");
        assert!(worlds > 1_000, "{worlds}");
    }
}

#[test]
#[ignore = "slow: explores a larger model"]
fn no_order_of_requests_hides_a_loss_from_a_spare_member() {
    try_all(World::new(true, 3, 1, 1));
}
