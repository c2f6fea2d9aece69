//! Crashes between any two durable steps. A member's disk ends after each step in turn: while a cold ensemble starts, while an epoch begins, and while
//! the member is given what it lacks in each of the ways there are. It is started again with what is left, and the others need it at once to go on.
//! So they do when its connection has ended after each message in turn, or its leader.
//!
//! Nothing is drawn: the seed is the same, and all steps are tried with all that a crash can leave.

use std::time::Duration;

use fastrand::Rng;
use zk_server_lite::storage::memory::CrashMode;

use super::Interruption;
use super::bugs::Bug;
use super::scenario::{Scenario, catch_panic};

/// Members, all of whom vote.
const MEMBERS: usize = 3;
/// What ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    /// The member, after so many steps of its disk.
    Disk(CrashMode),
    /// Its connection, after so many messages.
    Connection,
    /// Its leader, after so many messages.
    Leader,
}

/// A crash leaves everything, what was forced, or some of the rest.
const FAILURES: [Failure; 6] = [
    Failure::Disk(CrashMode::KeepAll),
    Failure::Disk(CrashMode::LoseAll),
    Failure::Disk(CrashMode::Tear(1)),
    Failure::Disk(CrashMode::Tear(2)),
    Failure::Connection,
    Failure::Leader,
];
/// Long enough to elect a leader and to serve.
const ELECTION_TIME: Duration = Duration::from_millis(1500);

/// Brings an ensemble to where a member is about to write. Returns that member, which does not run.
type Setup = fn(&mut Scenario) -> Result<usize, String>;

/// Something that a member has on disk in several steps.
#[derive(Debug, Clone, Copy)]
pub struct CrashCase {
    /// What happens.
    pub name: &'static str,
    setup: Setup,
    /// What is told when it happens.
    expected_trace: &'static str,
}

/// All of them.
pub const CRASH_CASES: [CrashCase; 10] = [
    CrashCase {
        name: "an ensemble starts for the first time: a follower",
        setup: |scenario| lose_disk(scenario, 0),
        expected_trace: "member 0 follows 2 in epoch 1",
    },
    CrashCase {
        name: "an ensemble starts for the first time: the leader",
        setup: |scenario| lose_disk(scenario, 2),
        expected_trace: "member 2 leads epoch 1",
    },
    CrashCase {
        name: "the next epoch begins: a follower",
        setup: |scenario| lose_leader(scenario, 0),
        expected_trace: "member 0 follows 1 in epoch 2",
    },
    CrashCase {
        name: "the next epoch begins: the leader",
        setup: |scenario| lose_leader(scenario, 1),
        expected_trace: "member 1 leads epoch 2",
    },
    CrashCase {
        name: "a learner is given what it lacks of one epoch",
        setup: |scenario| fall_behind(scenario, false),
        expected_trace: "-> 0  you lack what follows",
    },
    CrashCase {
        name: "a learner is given what it lacks of several epochs",
        setup: |scenario| fall_behind(scenario, true),
        expected_trace: "-> 0  you lack what follows",
    },
    CrashCase {
        name: "a learner has to forget, and is given what it lacks",
        setup: |scenario| leave_uncommitted_tail(scenario, false, false),
        expected_trace: "-> 2  forget what is behind",
    },
    CrashCase {
        name: "a learner has what nobody else has, of an earlier epoch, and begins anew",
        setup: |scenario| leave_uncommitted_tail(scenario, false, true),
        expected_trace: "-> 2  begin anew",
    },
    CrashCase {
        name: "a learner has a snapshot that goes too far, and begins anew",
        setup: |scenario| leave_uncommitted_tail(scenario, true, false),
        expected_trace: "-> 2  begin anew",
    },
    CrashCase {
        name: "a learner has lost its disk, and begins anew",
        setup: lose_disk_after_snap_sync,
        expected_trace: "-> 0  begin anew",
    },
];

/// Tries each step of a story, until the member serves before anything ends. Says how many there were. A fault may be put back.
///
/// # Errors
/// What did not hold, behind all that happened.
pub fn run_all_crash_points(case: &CrashCase, seed: u64, bug: Option<Bug>) -> Result<u64, String> {
    let mut steps = 0;
    for failure in FAILURES {
        for step in 0.. {
            let mut scenario = Scenario::new(&mut Rng::with_seed(seed), MEMBERS, 0);
            scenario.world.bug = bug;
            scenario.world.recorder.enable_trace();
            let result = catch_panic(|| run_crash_point(&mut scenario, case.setup, step, failure));
            if result == Ok(true) {
                steps += 1;
                continue;
            }
            let lines = scenario.world.recorder.take_trace();
            let error = match result {
                Err(error) => {
                    format!("{error}, when the end came after {step} steps ({failure:?})")
                }
                Ok(_) if lines.iter().any(|line| line.contains(case.expected_trace)) => break,
                Ok(_) => format!("nobody says: {}", case.expected_trace),
            };
            return Err(format!("{}\n{error}", lines.join("\n")));
        }
    }
    Ok(steps)
}

/// False if the member served before the end came.
fn run_crash_point(
    scenario: &mut Scenario,
    setup: Setup,
    step: u32,
    failure: Failure,
) -> Result<bool, String> {
    let member = setup(scenario)?;
    match failure {
        Failure::Disk(crash) => scenario
            .world
            .crash_after_disk_steps(member, step.into(), crash),
        Failure::Connection => {
            let interruption = Interruption::Connection(step);
            scenario.world.interrupt_next_sync(Some(interruption));
        }
        Failure::Leader => scenario
            .world
            .interrupt_next_sync(Some(Interruption::Leader(step))),
    }
    scenario.world.start(member);
    let deadline = scenario.world.now() + ELECTION_TIME * 4;
    while let Some(engine) = scenario.world.engine(member) {
        let leader_failed =
            failure == Failure::Leader && !scenario.world.has_pending_interruption();
        if engine.is_serving() || leader_failed {
            break;
        }
        if scenario.world.now() > deadline {
            return Err(format!("member {member} neither serves nor ends"));
        }
        scenario.run_for(Duration::from_millis(1))?;
    }
    let served_before_failure = match failure {
        Failure::Disk(_) => scenario.world.engine(member).is_some(),
        Failure::Connection | Failure::Leader => scenario.world.has_pending_interruption(),
    };
    if served_before_failure {
        return Ok(false);
    }
    scenario.set_clients_busy(true);
    // The one goes with which it was, so that nothing is agreed on without what is left on its disk.
    let mut others = (0..MEMBERS).filter(|other| *other != member);
    let (one, other) = others.next().zip(others.next()).expect("three members");
    let is_running = |other: usize| scenario.world.engine(other).is_some();
    let victim = match scenario.world.leader().filter(|leader| *leader != member) {
        _ if failure == Failure::Leader && !is_running(one) => one,
        _ if failure == Failure::Leader && !is_running(other) => other,
        Some(leader) => leader,
        None if is_running(one) => one,
        None => other,
    };
    scenario.world.crash(victim, CrashMode::KeepAll);
    if failure == Failure::Connection {
        scenario.world.crash(member, CrashMode::LoseAll);
    }
    scenario.start_all_except(Some(victim));
    scenario.run_for(ELECTION_TIME)?;
    scenario.finish()?;
    Ok(true)
}

/// Lets a leader write what nobody else has, and ends it. The others go on without it.
fn leave_uncommitted_tail(
    scenario: &mut Scenario,
    has_snapshot: bool,
    others_write: bool,
) -> Result<usize, String> {
    scenario.run_for(ELECTION_TIME / 2)?;
    let leader = scenario.world.leader().ok_or("nobody leads")?;
    scenario.world.isolate(&[leader]);
    scenario.run_for(Duration::from_millis(40))?;
    scenario.world.crash(leader, CrashMode::KeepAll);
    if has_snapshot {
        scenario.world.start(leader);
        scenario.world.start_snapshot(leader);
        scenario.run_for(Duration::from_millis(20))?;
        scenario.world.crash(leader, CrashMode::KeepAll);
    }
    scenario.world.heal();
    if !others_write {
        // They forget what they were asked.
        (0..MEMBERS).for_each(|member| scenario.world.crash(member, CrashMode::KeepAll));
        scenario.start_all_except(Some(leader));
        scenario.pause_clients();
    }
    scenario.run_for(ELECTION_TIME)?;
    Ok(leader)
}

/// A member has an empty disk.
fn lose_disk(scenario: &mut Scenario, member: usize) -> Result<usize, String> {
    scenario.world.wipe(member);
    Ok(member)
}

/// A member has an empty disk, and the leader has no log of the beginning: it was given an image itself.
fn lose_disk_after_snap_sync(scenario: &mut Scenario) -> Result<usize, String> {
    let leader = leave_uncommitted_tail(scenario, true, true)?;
    scenario.world.start(leader);
    scenario.run_for(ELECTION_TIME)?;
    scenario.world.crash(1, CrashMode::KeepAll);
    scenario.world.start(1);
    scenario.run_for(ELECTION_TIME)?;
    lose_disk(scenario, 0)
}

/// The last leader is gone, and the two others need each other.
fn lose_leader(scenario: &mut Scenario, member: usize) -> Result<usize, String> {
    scenario.run_for(ELECTION_TIME / 2)?;
    scenario.set_clients_busy(false);
    scenario.run_for(Duration::from_millis(100))?;
    scenario.world.crash(2, CrashMode::KeepAll);
    scenario.world.crash(member, CrashMode::KeepAll);
    scenario.set_clients_busy(true);
    Ok(member)
}

/// Others write while a member is away, also in another epoch.
fn fall_behind(scenario: &mut Scenario, spans_epochs: bool) -> Result<usize, String> {
    scenario.run_for(ELECTION_TIME / 2)?;
    scenario.world.crash(0, CrashMode::KeepAll);
    scenario.run_for(Duration::from_millis(20))?;
    if spans_epochs {
        scenario.world.crash(2, CrashMode::KeepAll);
        scenario.world.start(2);
        // A few transactions are enough: each of them is a step.
        scenario.set_clients_busy(false);
        scenario.run_for(ELECTION_TIME)?;
        scenario.set_clients_busy(true);
        scenario.run_for(Duration::from_millis(20))?;
    }
    Ok(0)
}
