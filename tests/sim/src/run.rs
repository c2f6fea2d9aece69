//! A single randomized simulation run.
//!
//! The seed determines which faults are injected while clients use the ensemble. At the end all
//! faults are cleared, and the ensemble must recover.

use std::time::Duration;

use clap::ValueEnum as _;
use fastrand::Rng;
use zk_server_lite::storage::format::memory::CrashMode;

use super::Interruption;
use super::bugs::Bug;
use super::disk_loss::{DiskLoss, disk_loss_seed};
use super::liveness::LivenessFault;
use super::mistakes::{Mistakes, is_mistake_seed};
use super::reconfig::is_reconfig_seed;
use super::rollout::Rollout;
use super::scenario::{Scenario, catch_panic, random_crash};
use super::world::{Layout, Loss};

/// Seeds that `sim` also runs, unless it has `--seed` or `--bug`. Each is chosen for one case.
///
/// A seed's behavior changes whenever the simulation does, so each case also has a dedicated test.
pub const REGRESSION_SEEDS: &[u64] = &[
    // The fsync after a log truncation fails, and a power failure restores the truncated entries.
    1_798_070_064_223,
    // New transactions are appended after a snapshot whose last transaction no client has seen.
    1_798_071_319_757,
    // A member that is paused twice must receive its messages in order.
    1_798_073_489_946,
    // A log that is truncated at the start of an epoch must not count as longer than it is.
    1_798_076_595_490,
    // A crash interrupts the truncation of two log files. The checker must not report data loss.
    1_798_500_005_953,
    // A member takes a snapshot after its last write, so losing only its log loses no transaction.
    3_048_457_763_658,
    // A wiped member crashes during its sync. It has not recovered, so the simulator must not wipe
    // a second disk of three.
    13_239_838_310,
];

/// Statistics for one or more runs.
#[derive(Debug, Default, Clone, Copy)]
pub struct Summary {
    /// The number of runs.
    pub runs: u64,
    /// The number of replies that clients received.
    pub replies: u64,
    /// The number of injected faults, such as crashes and partitions.
    pub faults: u64,
    /// The number of configurations that were committed.
    pub configs: u64,
    /// The number of leader changes.
    pub leader_changes: u64,
    /// The number of runs in which the injected bug was triggered.
    pub bug_triggers: u64,
}

impl Summary {
    /// Adds the counts in `other` to this summary.
    pub fn add(&mut self, other: Self) {
        self.runs += other.runs;
        self.replies += other.replies;
        self.faults += other.faults;
        self.configs += other.configs;
        self.leader_changes += other.leader_changes;
        self.bug_triggers += other.bug_triggers;
    }
}

struct Run {
    scenario: Scenario,
    summary: Summary,
    voters: usize,
    /// Whether a disk has been wiped since the ensemble was last healthy.
    wiped: bool,
}

/// Runs the simulation for `seed`, optionally with an injected bug.
///
/// Returns the run's statistics and its result. An error describes the first violation, including
/// the step and time at which it occurred.
pub fn run(seed: u64, bug: Option<Bug>) -> (Summary, Result<(), String>) {
    run_seed(seed, bug, None)
}

/// Runs the simulation for `seed` and returns its trace, one line per event.
///
/// If the run fails, the last line is the error.
#[must_use]
pub fn run_traced(seed: u64, bug: Option<Bug>) -> Vec<String> {
    let mut lines = Vec::new();
    if let (_, Err(error)) = run_seed(seed, bug, Some(&mut lines)) {
        lines.push(error);
    }
    lines
}

fn run_seed(
    seed: u64,
    bug: Option<Bug>,
    lines: Option<&mut Vec<String>>,
) -> (Summary, Result<(), String>) {
    let mut rng = Rng::with_seed(seed);
    let voters = if rng.u8(0..4) == 0 { 5 } else { 3 };
    let has_mistake = is_mistake_seed(seed) && bug.is_none();
    let observers = usize::from(rng.u8(0..3) == 0 || has_mistake);
    let rollout = Rollout::for_seed(seed).filter(|_| bug.is_none());
    let (voters, observers) = rollout.map_or((voters, observers), |rollout| {
        (rollout.old.voters, rollout.old.observers)
    });
    let reconfigures = bug.map_or_else(|| is_reconfig_seed(seed), Bug::needs_reconfig);
    let mut run = Run {
        scenario: Scenario::with_layout(&mut rng, Layout { voters, observers }, reconfigures),
        summary: Summary::default(),
        voters,
        wiped: false,
    };
    run.scenario.world.bug = bug;
    if lines.is_some() {
        run.scenario.world.recorder.enable_trace();
    }
    let result = catch_panic(|| match rollout {
        Some(rollout) => rollout.execute(&mut run.scenario, &mut rng),
        None if seed % 10 == disk_loss_seed(0) && bug.is_none() => {
            DiskLoss::execute(seed, &mut run.scenario, &mut rng, voters)
        }
        None if has_mistake => Mistakes::execute(seed, &mut run.scenario, &mut rng, voters),
        None => run.execute(&mut rng),
    });
    if let Some(lines) = lines {
        *lines = run.scenario.world.recorder.take_trace();
    }
    let world = &run.scenario.world;
    let (elapsed_ms, steps) = (world.now().as_millis(), world.steps());
    run.summary.configs = world.recorder.logs.config_count() as u64;
    run.summary.bug_triggers = u64::from(world.bug_triggers > 0);
    run.summary.replies = run.scenario.replies();
    run.summary.leader_changes = run.scenario.leader_changes;
    run.summary.runs = 1;
    let result = result
        .map_err(|error| format!("seed {seed}, step {steps}, after {elapsed_ms} ms: {error}"));
    (run.summary, result)
}

impl Run {
    fn execute(&mut self, rng: &mut Rng) -> Result<(), String> {
        let reconfigures = self.scenario.world.reconfig_enabled;
        if reconfigures {
            self.scenario.start_joiners(self.voters)?;
            // Random faults may stop up to two of the hosts.
            self.voters = 5;
        }
        self.scenario
            .run_for(Duration::from_millis(rng.u64(100..1500)))?;
        for _ in 0..rng.usize(4..9) {
            if reconfigures {
                // Otherwise there would rarely be a leader to accept the change.
                if rng.bool() {
                    self.scenario.recover();
                    self.scenario
                        .run_for(Duration::from_millis(rng.u64(0..800)))?;
                }
                self.scenario.reconfigure_randomly(rng)?;
            }
            if rng.u8(0..5) < 3 && !self.has_unrecovered_wipe() {
                self.change_majority(rng)?;
            } else {
                self.inject_fault(rng);
                if reconfigures && rng.bool() {
                    self.scenario.reconfigure_randomly(rng)?;
                }
                self.scenario
                    .run_for(Duration::from_millis(rng.u64(1..1000)))?;
            }
        }
        // An injected bug must be caught by the safety checks.
        if self.scenario.world.bug.is_none() && !reconfigures && rng.u8(0..4) == 0 {
            let faults = LivenessFault::value_variants();
            let fault = faults[rng.usize(0..faults.len())];
            self.summary.faults += 1;
            self.scenario.check_liveness(fault, self.voters, rng)?;
        }
        if self.scenario.world.bug.is_none() && reconfigures && rng.bool() {
            self.scenario.retire_randomly(rng)?;
        }
        self.scenario.finish()
    }

    /// Performs one random action: injects a process, disk or network fault, starts a snapshot, or
    /// clears all faults.
    fn inject_fault(&mut self, rng: &mut Rng) {
        let members = self.scenario.world.members();
        let down: Vec<_> = (0..members)
            .filter(|member| self.scenario.world.engine(*member).is_none())
            .collect();
        self.summary.faults += 1;
        // Target the leader more often than the other members.
        let member = match self.scenario.world.leader() {
            Some(leader) if rng.bool() => leader,
            _ => rng.usize(0..members),
        };
        // Keep a majority running.
        let may_crash = down.len() < self.voters / 2 && !down.contains(&member);
        match rng.u8(0..21) {
            0..5 if may_crash => {
                self.scenario.world.crash(member, random_crash(rng));
            }
            // Wipe a disk only when no other member is still recovering lost data.
            5 if self.scenario.is_healthy()
                && self.scenario.world.are_all_disks_intact()
                && self.scenario.tolerates_disk_loss() =>
            {
                self.scenario.world.lose(member, Loss::random(rng));
                self.scenario.world.start(member);
                self.wiped = true;
            }
            6 => self.scenario.world.isolate(&[member]),
            7 => self.scenario.world.partition(member, rng.usize(0..members)),
            8 => self
                .scenario
                .world
                .pause(member, Duration::from_millis(rng.u64(1..3000))),
            9 => self
                .scenario
                .world
                .slow_disk(member, Duration::from_millis(rng.u64(5..300))),
            10 if may_crash && rng.bool() => self.scenario.world.fail_disk(member, rng.u64(0..5)),
            10 if may_crash => {
                let steps = rng.u64(0..40);
                self.scenario
                    .world
                    .crash_after_disk_steps(member, steps, random_crash(rng));
            }
            11 | 12 => self.scenario.world.start_snapshot(member),
            // Ensemble-wide power failure: every member loses its unsynced data and restarts.
            13 => {
                for member in 0..members {
                    self.scenario.world.crash(member, CrashMode::LoseAll);
                }
                self.scenario.recover();
            }
            // Kill the process and restart it immediately.
            14 if may_crash => {
                self.scenario.world.crash(member, CrashMode::KeepAll);
                self.scenario.world.start(member);
            }
            18 => self.scenario.world.partition(rng.usize(0..members), member),
            19 => self
                .scenario
                .world
                .throttle(member, rng.u32(100_000..1_000_000)),
            20 => self.scenario.world.hang_disk(member),
            _ => self.scenario.recover(),
        }
    }

    /// Returns whether a member whose disk was wiped may still be missing transactions.
    fn has_unrecovered_wipe(&mut self) -> bool {
        self.wiped &= !self.scenario.is_healthy();
        self.wiped
    }

    /// Switches to a new minimal quorum, and crashes or isolates the other voters. Members that are
    /// currently stopped are preferred for the new quorum.
    ///
    /// Committed transactions then exist on only a few disks, so the next leader depends on what
    /// the other members have persisted. This often also interrupts the next learner sync, or
    /// starts one more member after a delay.
    fn change_majority(&mut self, rng: &mut Rng) -> Result<(), String> {
        let (leader, interrupted) = (
            self.scenario.world.leader(),
            self.scenario.world.interrupted(),
        );
        let reconfigures = self.scenario.world.reconfig_enabled;
        let mut quorum: Vec<_> = match reconfigures {
            true => self.scenario.random_voters(rng),
            false => (0..self.voters).collect(),
        };
        rng.shuffle(&mut quorum);
        let exclude_leader = rng.bool();
        quorum.sort_by_key(|member| {
            let was_running = self.scenario.world.engine(*member).is_some();
            let is_excluded = exclude_leader && leader == Some(*member);
            (interrupted != Some(*member), was_running, is_excluded)
        });
        let mut minority = quorum.split_off(quorum.len() / 2 + 1);
        if reconfigures {
            minority = (0..self.scenario.world.members()).collect();
            minority.retain(|member| !quorum.contains(member));
        }
        let slow_member = quorum[rng.usize(0..quorum.len())];
        let late = (rng.u8(0..3) == 0).then(|| minority[rng.usize(0..minority.len())]);
        self.scenario.recover_disks();
        self.scenario.world.heal();
        let next = random_interruption(rng);
        self.summary.faults += u64::from(next.is_some());
        self.scenario.world.interrupt_next_sync(next);
        self.scenario
            .world
            .interrupt_next_trunc_or_snap(random_interruption(rng));
        // Sometimes leave the clients idle, so that the new epoch has no transactions for a while.
        self.scenario.set_clients_busy(rng.u8(0..3) > 0);
        if late.is_none() && rng.u8(0..4) == 0 {
            self.scenario.world.isolate(&minority);
            self.summary.faults += 1;
        } else {
            for member in minority {
                self.crash_member(member, rng);
            }
        }
        for member in quorum {
            // Sometimes restart the member to discard state that it holds only in memory.
            if rng.u8(0..4) == 0 {
                self.crash_member(member, rng);
            }
            self.start_member(member, rng);
        }
        if rng.u8(0..3) == 0 {
            // A slow disk delays the commit of transactions that the others have already logged.
            let latency = Duration::from_millis(rng.u64(5..60));
            self.scenario.world.slow_disk(slow_member, latency);
            self.summary.faults += 1;
        }
        if let Some(late) = late {
            self.scenario
                .run_for(Duration::from_millis(rng.u64(0..60)))?;
            self.start_member(late, rng);
        }
        let deadline = self.scenario.world.now() + Duration::from_millis(rng.u64(300..1200));
        while self.scenario.world.now() < deadline && self.scenario.world.interrupted().is_none() {
            self.scenario.run_for(Duration::from_millis(5))?;
        }
        self.scenario.set_clients_busy(true);
        self.scenario
            .run_for(Duration::from_millis(rng.u64(0..100)))
    }

    /// Starts `member` if it is stopped. Sometimes also starts a snapshot right away, while the
    /// member does not yet know which of its transactions are committed.
    fn start_member(&mut self, member: usize, rng: &mut Rng) {
        if self.scenario.world.engine(member).is_none() {
            self.scenario.world.start(member);
            if rng.u8(0..3) == 0 {
                self.scenario.world.start_snapshot(member);
            }
        }
    }

    fn crash_member(&mut self, member: usize, rng: &mut Rng) {
        if self.scenario.world.engine(member).is_some() {
            self.scenario.world.crash(member, random_crash(rng));
            self.summary.faults += 1;
        }
    }
}

/// Picks a random fault to inject during a learner sync. Most syncs are short, so the fault is more
/// likely to be scheduled early.
fn random_interruption(rng: &mut Rng) -> Option<Interruption> {
    let max_messages = 1 << rng.u32(0..6);
    match rng.u8(0..6) {
        0 => Some(Interruption::Connection(rng.u32(1..=max_messages))),
        1 => Some(Interruption::Leader(rng.u32(1..=max_messages))),
        2 | 3 => Some(Interruption::Learner(rng.u64(0..25))),
        4 => Some(Interruption::Write(rng.u64(0..5))),
        _ => None,
    }
}
