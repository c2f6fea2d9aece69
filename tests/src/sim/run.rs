//! One run: an ensemble with clients, and faults that a seed chooses. At the end all faults are over, and it has to serve again.

use std::time::Duration;

use fastrand::Rng;
use zk_server_lite::storage::memory::CrashMode;

use super::Interruption;
use super::bugs::Bug;
use super::scenario::{Scenario, catch_panic};

/// Seeds that have found something. What a seed does changes with the simulation, so each has a test of its own besides.
pub const REGRESSION_SEEDS: &[u64] = &[
    // The log was cut, the force failed, and what was cut came back with a power failure.
    1_798_070_064_223,
    // The history went on behind an image whose last transaction no client had seen.
    1_798_071_319_757,
    // A member that stood still twice heard in another order what was said to it.
    1_798_073_489_946,
    // A log that was cut at the beginning of an epoch was taken for a longer one.
    1_798_076_595_490,
];

/// What came of a run.
#[derive(Debug, Default, Clone, Copy)]
pub struct Summary {
    /// How many runs.
    pub runs: u64,
    /// Requests of clients that were answered.
    pub replies: u64,
    /// Crashes and partitions.
    pub faults: u64,
    /// Changes of the leader.
    pub leader_changes: u64,
    /// Runs in which a fault that was put back has made a difference.
    pub bug_triggers: u64,
}

impl Summary {
    /// Adds another run.
    pub fn add(&mut self, other: Self) {
        self.runs += other.runs;
        self.replies += other.replies;
        self.faults += other.faults;
        self.leader_changes += other.leader_changes;
        self.bug_triggers += other.bug_triggers;
    }
}

struct Run {
    scenario: Scenario,
    summary: Summary,
    voters: usize,
    /// A disk was lost since all were well.
    wiped: bool,
}

/// Runs this seed, with a fault put back or none. Also says what did not hold, and when.
pub fn run(seed: u64, bug: Option<Bug>) -> (Summary, Result<(), String>) {
    run_seed(seed, bug, None)
}

/// Runs this seed again, and tells everything that happens, one line for each thing.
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
    let observers = usize::from(rng.u8(0..3) == 0);
    let mut run = Run {
        scenario: Scenario::new(&mut rng, voters, observers),
        summary: Summary::default(),
        voters,
        wiped: false,
    };
    run.scenario.world.bug = bug;
    if lines.is_some() {
        run.scenario.world.recorder.enable_trace();
    }
    let result = catch_panic(|| run.execute(&mut rng));
    if let Some(lines) = lines {
        *lines = run.scenario.world.recorder.take_trace();
    }
    let world = &run.scenario.world;
    let (elapsed_ms, steps) = (world.now().as_millis(), world.steps());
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
        self.scenario
            .run_for(Duration::from_millis(rng.u64(100..1500)))?;
        for _ in 0..rng.usize(4..9) {
            if rng.u8(0..5) < 3 && !self.has_unrecovered_wipe() {
                self.change_majority(rng)?;
            } else {
                self.inject_fault(rng);
                self.scenario
                    .run_for(Duration::from_millis(rng.u64(1..1000)))?;
            }
        }
        self.scenario.finish()
    }

    /// A member ends or stands still or comes back, its disk is slow or fails, or the network breaks or heals.
    fn inject_fault(&mut self, rng: &mut Rng) {
        let members = self.scenario.world.members();
        let down: Vec<_> = (0..members)
            .filter(|member| self.scenario.world.engine(*member).is_none())
            .collect();
        self.summary.faults += 1;
        // The leader more often than others.
        let member = match self.scenario.world.leader() {
            Some(leader) if rng.bool() => leader,
            _ => rng.usize(0..members),
        };
        // A majority runs at any time.
        let may_crash = down.len() < self.voters / 2 && !down.contains(&member);
        match rng.u8(0..18) {
            0..5 if may_crash => {
                self.scenario.world.crash(member, random_crash(rng));
            }
            // Nobody else may have lost something that is not yet replaced.
            5 if self.scenario.is_healthy() => {
                self.scenario.world.wipe(member);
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
            // The power goes, and comes back: what was not forced is gone everywhere.
            13 => {
                for member in 0..members {
                    self.scenario.world.crash(member, CrashMode::LoseAll);
                }
                self.scenario.recover();
            }
            // A process that is started again at once.
            14 if may_crash => {
                self.scenario.world.crash(member, CrashMode::KeepAll);
                self.scenario.world.start(member);
            }
            _ => self.scenario.recover(),
        }
    }

    /// Whether somebody has lost its disk, and may not have everything again.
    fn has_unrecovered_wipe(&mut self) -> bool {
        self.wiped &= !self.scenario.is_healthy();
        self.wiped
    }

    /// Only as many voters as can decide go on: those that were away, and as few as possible that were not. So what was agreed on is on few
    /// disks, and whoever leads next depends on what the others have got of it. Often something happens while they do, or somebody comes late.
    fn change_majority(&mut self, rng: &mut Rng) -> Result<(), String> {
        let (leader, interrupted) = (
            self.scenario.world.leader(),
            self.scenario.world.interrupted(),
        );
        let mut quorum: Vec<_> = (0..self.voters).collect();
        rng.shuffle(&mut quorum);
        let exclude_leader = rng.bool();
        quorum.sort_by_key(|member| {
            let was_running = self.scenario.world.engine(*member).is_some();
            let is_excluded = exclude_leader && leader == Some(*member);
            (interrupted != Some(*member), was_running, is_excluded)
        });
        let minority = quorum.split_off(self.voters / 2 + 1);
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
        // If nobody writes, the next epoch has nothing for a while.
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
            // What it has in memory alone is gone, too.
            if rng.u8(0..4) == 0 {
                self.crash_member(member, rng);
            }
            self.start_member(member, rng);
        }
        if rng.u8(0..3) == 0 {
            // What the others have already is not agreed on for long.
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

    /// Starts a member that does not run. It may write a snapshot before it knows what is agreed on.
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

/// What happens while a member takes a leader's history. Most of them are short.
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

/// What the end of a process or of its machine leaves on its disk.
fn random_crash(rng: &mut Rng) -> CrashMode {
    match rng.u8(0..3) {
        0 => CrashMode::KeepAll,
        1 => CrashMode::LoseAll,
        _ => CrashMode::Tear(rng.u64(..)),
    }
}
