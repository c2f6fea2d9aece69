//! An exhaustive model check of the cyclic barrier protocol.
//!
//! The model explores every interleaving of requests from the members and from a spare client that
//! is waiting to join. It injects three kinds of fault: session expiry, timeouts and canceled
//! waits. After a canceled wait, the member's arrival node is deleted in a later step.
//!
//! The queue of joiners and the takeover time only delay a client's next step, so the model covers
//! them without representing them.

use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use super::*;

const MEMBER_COUNT: usize = 2;

/// The next step that a simulated client will take, along with the values it has read so far.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Step {
    ReadConfig,
    ListMembers {
        config: Option<BarrierConfig>,
        version: u32,
    },
    DecideJoin {
        config: Option<BarrierConfig>,
        version: u32,
        names: Vec<String>,
    },
    CommitJoin {
        config: BarrierConfig,
        version: u32,
        index: usize,
        breaks_generation: bool,
        progress: (Progress, u32),
    },
    AwaitVacancy,
    Arrive,
    ReadProgress,
    CheckMemberLoss(Progress, u32, usize),
    /// Compares the member count with the stored config to detect a lost member.
    ///
    /// The last field is the version of the `members` node when it was last read.
    CheckConfig(Progress, u32, usize, u32),
    CommitBreak(Progress, u32, u32),
    ListMembersForPass(Progress, u32, u32),
    ListArrivals(Progress, u32, u32, Vec<String>),
    CommitPass(Progress, u32, Vec<String>, Vec<String>),
    AwaitWatch {
        progress_version: u32,
        /// The version at which the members were listed, or `None` if they are not watched.
        members_cversion: Option<u32>,
    },
    /// Reads the outcome of the generation that the client is waiting for. The flag is `true` if
    /// the wait timed out.
    ReadOutcome(bool),
    Done,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Actor {
    step: Step,
    member: String,
    /// The number of joins so far, used to give each join a unique member name.
    join_count: usize,
    generation: u64,
    attempts: u64,
    passed: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    local_config: BarrierConfig,
    /// The number of generations that each member tries to complete.
    target_generations: usize,
    progress: (Progress, u32),
    config: (Option<BarrierConfig>, u32),
    members: BTreeSet<String>,
    /// The child version (`cversion`) of the `members` node.
    ///
    /// The model tracks it only if `break_on_loss` is set, because members do not watch the node
    /// otherwise.
    members_cversion: u32,
    arrivals: BTreeSet<String>,
    /// Arrival nodes that the background worker has yet to delete.
    pending_deletes: BTreeSet<String>,
    actors: Vec<Actor>,
    /// The outcome of each finished generation: `true` if it completed, or `false` if it was
    /// broken.
    outcomes: Vec<bool>,
    fault_budget: usize,
}

fn sorted(names: &BTreeSet<String>) -> Vec<String> {
    names.iter().cloned().collect()
}

impl World {
    fn new(
        break_on_loss: bool,
        actors: usize,
        target_generations: usize,
        fault_budget: usize,
    ) -> Self {
        let actor = Actor {
            step: Step::ReadConfig,
            member: String::new(),
            join_count: 0,
            generation: 0,
            attempts: 0,
            passed: 0,
        };
        Self {
            local_config: BarrierConfig {
                members: MEMBER_COUNT,
                break_on_loss,
                was_full: false,
            },
            target_generations,
            progress: (Progress::default(), 0),
            config: (None, 0),
            members: BTreeSet::new(),
            members_cversion: 0,
            arrivals: BTreeSet::new(),
            pending_deletes: BTreeSet::new(),
            actors: vec![actor; actors],
            outcomes: Vec::new(),
            fault_budget,
        }
    }

    fn end_generation(&mut self, next: Progress, passed: bool) {
        self.progress = (next, self.progress.1 + 1);
        self.outcomes.push(passed);
    }

    fn remove(&mut self, member: &str) {
        let removed = self.members.remove(member);
        self.members_cversion += u32::from(removed && self.local_config.break_on_loss);
    }

    /// Runs one step of the given actor and returns the resulting state. Returns `None` if the
    /// actor is blocked or has finished.
    fn step(&self, actor_id: usize) -> Option<Self> {
        let mut next = self.clone();
        let actor = self.actors[actor_id].clone();
        let mut next_actor = actor.clone();
        next_actor.step = match actor.step {
            Step::Done => return None,
            Step::ReadConfig => Step::ListMembers {
                config: self.config.0,
                version: self.config.1,
            },
            Step::ListMembers { config, version } => Step::DecideJoin {
                config,
                version,
                names: sorted(&self.members),
            },
            Step::DecideJoin {
                config,
                version,
                names,
            } => match self.local_config.decide_join(config, &names) {
                JoinDecision::ConfigMismatch(_) => {
                    panic!("unexpected config mismatch: all actors use the same config")
                }
                JoinDecision::Full => Step::AwaitVacancy,
                JoinDecision::Join {
                    index,
                    config,
                    breaks_generation,
                } => Step::CommitJoin {
                    config,
                    version,
                    index,
                    breaks_generation,
                    progress: self.progress.clone(),
                },
            },
            Step::AwaitVacancy if self.members.len() >= MEMBER_COUNT => return None,
            Step::AwaitVacancy => Step::ReadConfig,
            Step::CommitJoin {
                config,
                version,
                index,
                breaks_generation,
                progress: (mut progress, progress_version),
            } => {
                if version != self.config.1 || progress_version != self.progress.1 {
                    Step::ReadConfig
                } else {
                    if breaks_generation {
                        progress = progress.after_break();
                        next.end_generation(progress.clone(), false);
                    } else if config.break_on_loss && config.was_full {
                        next.progress.1 += 1;
                    }
                    next.config = (Some(config), version + 1);
                    next_actor.member = format!("{index}-{actor_id}x{}", actor.join_count);
                    next_actor.join_count += 1;
                    assert!(next.members.insert(next_actor.member.clone()));
                    assert!(next.members.len() <= MEMBER_COUNT, "{self:?}");
                    next.members_cversion += u32::from(self.local_config.break_on_loss);
                    assert_eq!(progress.generation, next.progress.0.generation);
                    (next_actor.generation, next_actor.attempts) = (progress.generation, 0);
                    Step::Arrive
                }
            }
            Step::Arrive if actor.passed == self.target_generations => {
                next.remove(&actor.member);
                Step::Done
            }
            Step::Arrive => {
                assert!(self.members.contains(&actor.member));
                let name = arrival_name(&actor.member, actor.generation, actor.attempts);
                next_actor.attempts += 1;
                assert!(next.arrivals.insert(name));
                Step::ReadProgress
            }
            Step::ReadProgress => {
                let ((progress, progress_version), count) =
                    (self.progress.clone(), self.arrivals.len());
                if progress.generation != actor.generation {
                    Step::ReadOutcome(false)
                } else if self.local_config.break_on_loss {
                    Step::CheckMemberLoss(progress, progress_version, count)
                } else if count >= MEMBER_COUNT {
                    Step::ListMembersForPass(progress, progress_version, 0)
                } else {
                    Step::AwaitWatch {
                        progress_version,
                        members_cversion: None,
                    }
                }
            }
            Step::CheckMemberLoss(progress, progress_version, count) => {
                if self.members.len() < MEMBER_COUNT {
                    // Read the config now. The next step reads the member list again.
                    match self.config {
                        (Some(config), version) if config.was_full => {
                            Step::CheckConfig(progress, progress_version, count, version)
                        }
                        _ => Step::AwaitWatch {
                            progress_version,
                            members_cversion: None,
                        },
                    }
                } else if count >= MEMBER_COUNT {
                    Step::ListMembersForPass(progress, progress_version, self.members_cversion)
                } else {
                    Step::AwaitWatch {
                        progress_version,
                        members_cversion: Some(self.members_cversion),
                    }
                }
            }
            Step::CheckConfig(progress, progress_version, _, version) => {
                let config = BarrierConfig {
                    was_full: true,
                    ..self.local_config
                };
                if config.is_broken(self.members.len()) {
                    Step::CommitBreak(progress, progress_version, version)
                } else {
                    Step::ReadProgress
                }
            }
            Step::CommitBreak(progress, progress_version, version) => {
                if (progress_version, version) == (self.progress.1, self.config.1) {
                    next.config = (Some(self.local_config), version + 1);
                    next.end_generation(progress.after_break(), false);
                }
                Step::ReadOutcome(false)
            }
            Step::ListMembersForPass(progress, progress_version, members_cversion) => {
                Step::ListArrivals(
                    progress,
                    progress_version,
                    members_cversion,
                    sorted(&self.members),
                )
            }
            Step::ListArrivals(progress, progress_version, members_cversion, members) => {
                let children = sorted(&self.arrivals);
                match arrivals_if_complete(MEMBER_COUNT, &members, &children, actor.generation) {
                    None => Step::AwaitWatch {
                        progress_version,
                        members_cversion: Some(members_cversion),
                    },
                    Some(arrivals) => {
                        let arrivals = arrivals.into_iter().map(str::to_owned).collect();
                        Step::CommitPass(progress, progress_version, members, arrivals)
                    }
                }
            }
            Step::CommitPass(progress, progress_version, members, arrivals) => {
                let all_exist = members.iter().all(|name| self.members.contains(name))
                    && arrivals.iter().all(|name| self.arrivals.contains(name));
                if all_exist && progress_version == self.progress.1 {
                    next.arrivals.retain(|name| !arrivals.contains(name));
                    for other in &self.actors {
                        let is_member = self.members.contains(&other.member);
                        let arrived = other.generation == progress.generation && other.attempts > 0;
                        assert!(
                            !is_member || arrived,
                            "generation passed before all members arrived: {self:?}"
                        );
                    }
                    next.end_generation(progress.after_pass(&actor.member), true);
                }
                Step::ReadOutcome(false)
            }
            Step::AwaitWatch {
                progress_version,
                members_cversion,
            } => {
                let woken = progress_version != self.progress.1
                    || (self.local_config.break_on_loss
                        && members_cversion.is_some_and(|seen| seen != self.members_cversion));
                if !woken {
                    return None;
                }
                Step::ReadOutcome(false)
            }
            Step::ReadOutcome(timed_out) => {
                assert!(self.members.contains(&actor.member));
                match self.progress.0.outcome_of(actor.generation, &actor.member) {
                    None if timed_out => Step::Arrive,
                    None => Step::ReadProgress,
                    Some(outcome) => {
                        let passed = outcome != GenerationOutcome::Broken;
                        let index = usize::try_from(actor.generation).unwrap();
                        assert_eq!(self.outcomes[index], passed, "{self:?}");
                        next_actor.passed += usize::from(passed);
                        next_actor.attempts = 0;
                        next_actor.generation = if passed {
                            actor.generation + 1
                        } else {
                            self.progress.0.generation
                        };
                        // Arrival nodes that were not counted are deleted in the background.
                        let is_own =
                            |name: &&String| name.starts_with(&format!("{}.", actor.member));
                        next.pending_deletes
                            .extend(self.arrivals.iter().filter(is_own).cloned());
                        Step::Arrive
                    }
                }
            }
        };
        next.actors[actor_id] = next_actor;
        Some(next)
    }

    /// Returns all states that can result from a single fault in the given actor.
    fn fault_successors(&self, actor_id: usize) -> Vec<Self> {
        let actor = &self.actors[actor_id];
        let mut worlds = Vec::new();
        if self.fault_budget == 0 || !self.members.contains(&actor.member) {
            return worlds;
        }
        let mut next = self.clone();
        next.fault_budget -= 1;
        let is_own = |name: &String| name.starts_with(&format!("{}.", actor.member));
        // Session expiry deletes all of the actor's nodes. The actor then rejoins as a new member.
        let mut dead = next.clone();
        dead.remove(&actor.member);
        dead.arrivals.retain(|name| !is_own(name));
        dead.pending_deletes.retain(|name| !is_own(name));
        dead.actors[actor_id].step = Step::ReadConfig;
        worlds.push(dead);
        if !matches!(actor.step, Step::Arrive) {
            // The `wait` future is dropped.
            let mut dropped = next.clone();
            let own_arrivals = self.arrivals.iter().filter(|name| is_own(name)).cloned();
            dropped.pending_deletes.extend(own_arrivals);
            dropped.actors[actor_id].step = Step::Arrive;
            worlds.push(dropped);
        }
        if matches!(actor.step, Step::AwaitWatch { .. }) {
            // The wait times out.
            let last = arrival_name(&actor.member, actor.generation, actor.attempts - 1);
            next.arrivals.remove(&last);
            next.actors[actor_id].step = Step::ReadOutcome(true);
            worlds.push(next);
        }
        worlds
    }

    /// Asserts that a terminal state is valid. The members must not be deadlocked, and no member
    /// may still be waiting if a member loss should have broken the generation.
    fn check_terminal(&self) {
        let is_waiting = |actor: &Actor| matches!(actor.step, Step::AwaitWatch { .. });
        let waiting = self.actors.iter().filter(|actor| is_waiting(actor)).count();
        assert!(
            waiting < MEMBER_COUNT,
            "deadlock: all members arrived but are still waiting: {self:?}"
        );
        let lost = |config: BarrierConfig| config.is_broken(self.members.len());
        let lost = self.config.0.is_some_and(lost);
        assert!(
            waiting == 0 || !lost,
            "waiting members were not notified of a member loss: {self:?}"
        );
    }
}

fn explore(initial: World) -> usize {
    // Store only hashes to save memory, because the state space is large.
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    let mut seen = HashSet::from([hasher.hash_one(&initial)]);
    let mut frontier = vec![initial];
    let mut passed = false;
    while let Some(world) = frontier.pop() {
        let steps = (0..world.actors.len()).filter_map(|actor_id| world.step(actor_id));
        let mut next: Vec<_> = steps.collect();
        for name in &world.pending_deletes {
            let mut deleted = world.clone();
            deleted.arrivals.remove(name);
            deleted.pending_deletes.remove(name);
            next.push(deleted);
        }
        if next.is_empty() {
            world.check_terminal();
            passed |=
                world.outcomes.iter().filter(|passed| **passed).count() >= world.target_generations;
        }
        next.extend((0..world.actors.len()).flat_map(|actor_id| world.fault_successors(actor_id)));
        for world in next {
            if seen.insert(hasher.hash_one(&world)) {
                frontier.push(world);
            }
        }
    }
    assert!(
        passed,
        "no execution completed the target number of generations"
    );
    seen.len()
}

/// Checks a two-member barrier in several configurations: with and without a spare client, with and
/// without `break_on_loss`, and for one or two generations.
#[test]
#[ignore = "slow: explores every interleaving"]
fn barrier_never_opens_early_or_deadlocks() {
    for (break_on_loss, actors, target_generations, fault_budget) in [
        (false, 3, 1, 1),
        (false, 2, 2, 1),
        (true, 2, 2, 1),
        (true, 2, 1, 2),
    ] {
        let worlds = explore(World::new(
            break_on_loss,
            actors,
            target_generations,
            fault_budget,
        ));
        println!(
            "explored {worlds} states: break_on_loss={break_on_loss} actors={actors} \
             generations={target_generations} faults={fault_budget}"
        );
        assert!(worlds > 1_000, "explored only {worlds} states");
    }
}

#[test]
#[ignore = "slow: explores a larger model"]
fn member_loss_is_reported_even_if_a_replacement_is_waiting_to_join() {
    explore(World::new(true, 3, 1, 1));
}
