//! Exhaustive crash-point testing of startup, epoch changes and learner synchronization.
//!
//! Each case covers a cold start, an epoch change, or a DIFF, TRUNC or SNAP sync. The case runs
//! repeatedly, and each run crashes a member one disk operation later than the previous run. The
//! member restarts from the data that survived, and another member is stopped so that the quorum
//! immediately depends on the restarted one. Further runs drop the member's connection, or crash
//! its leader, after each message in turn.
//!
//! Faults are enumerated rather than random: the seed is fixed, and every step is tried with every
//! crash mode.

use std::time::Duration;

use fastrand::Rng;
use zk_server_lite::storage::memory::CrashMode;

use super::Interruption;
use super::bugs::Bug;
use super::scenario::{Scenario, catch_panic};

/// The ensemble size. All members are voters.
const MEMBERS: usize = 3;
/// The kind of failure to inject at a crash point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    /// The member crashes after a given number of disk operations.
    Disk(CrashMode),
    /// The member's connection to the leader drops after a given number of messages.
    Connection,
    /// The leader crashes after a given number of messages.
    Leader,
}

/// The failures tried at each step. A crash keeps all, none or some of the unsynced data.
const FAILURES: [Failure; 6] = [
    Failure::Disk(CrashMode::KeepAll),
    Failure::Disk(CrashMode::LoseAll),
    Failure::Disk(CrashMode::Tear(1)),
    Failure::Disk(CrashMode::Tear(2)),
    Failure::Connection,
    Failure::Leader,
];
/// Enough time to elect a leader and start serving.
const ELECTION_TIME: Duration = Duration::from_millis(1500);

/// Prepares the ensemble for a case and returns the member under test, which is left stopped.
type Setup = fn(&mut Scenario) -> Result<usize, String>;

/// A crash-point test case. Each case covers a state transition that takes several disk operations
/// to persist.
#[derive(Debug, Clone, Copy)]
pub struct CrashCase {
    /// A description of the transition.
    pub name: &'static str,
    setup: Setup,
    /// Text that must appear in the trace. It confirms that the setup triggered the intended
    /// transition.
    expected_trace: &'static str,
}

/// Every crash-point case.
pub const CRASH_CASES: [CrashCase; 10] = [
    CrashCase {
        name: "a follower joins a new ensemble",
        setup: |scenario| lose_disk(scenario, 0),
        expected_trace: "member 0 follows 2 in epoch 1",
    },
    CrashCase {
        name: "a leader starts a new ensemble",
        setup: |scenario| lose_disk(scenario, 2),
        expected_trace: "member 2 leads epoch 1",
    },
    CrashCase {
        name: "a follower enters the next epoch",
        setup: |scenario| lose_leader(scenario, 0),
        expected_trace: "member 0 follows 1 in epoch 2",
    },
    CrashCase {
        name: "a leader establishes the next epoch",
        setup: |scenario| lose_leader(scenario, 1),
        expected_trace: "member 1 leads epoch 2",
    },
    CrashCase {
        name: "a learner syncs by DIFF within one epoch",
        setup: |scenario| fall_behind(scenario, false),
        expected_trace: "-> 0  DIFF",
    },
    CrashCase {
        name: "a learner syncs by DIFF across several epochs",
        setup: |scenario| fall_behind(scenario, true),
        expected_trace: "-> 0  DIFF",
    },
    CrashCase {
        name: "a learner syncs by TRUNC",
        setup: |scenario| leave_uncommitted_tail(scenario, false, false),
        expected_trace: "-> 2  TRUNC",
    },
    CrashCase {
        name: "a learner with uncommitted transactions from an earlier epoch syncs by SNAP",
        setup: |scenario| leave_uncommitted_tail(scenario, false, true),
        expected_trace: "-> 2  SNAP",
    },
    CrashCase {
        name: "a learner with uncommitted transactions in its snapshot syncs by SNAP",
        setup: |scenario| leave_uncommitted_tail(scenario, true, false),
        expected_trace: "-> 2  SNAP",
    },
    CrashCase {
        name: "a learner with a wiped disk syncs by SNAP",
        setup: lose_disk_after_snap_sync,
        expected_trace: "-> 0  SNAP",
    },
];

/// Runs `case` once per crash point and returns the number of crash points tried.
///
/// For each kind of failure, every run injects the failure one step later than the previous run.
/// This continues until the member starts serving before the failure occurs. If `bug` is set, that
/// bug is injected too.
///
/// # Errors
///
/// Returns the trace of the failing run, with the violation on the last line.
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
                    format!("{error} (failure {failure:?} injected after {step} steps)")
                }
                Ok(_) if lines.iter().any(|line| line.contains(case.expected_trace)) => break,
                Ok(_) => format!(
                    "the trace does not contain the expected text `{}`",
                    case.expected_trace
                ),
            };
            return Err(format!("{}\n{error}", lines.join("\n")));
        }
    }
    Ok(steps)
}

/// Runs a test case once, injecting `failure` at `step`. Returns `false` if the member started
/// serving before the failure occurred.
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
            return Err(format!(
                "timed out waiting for member {member} to serve or crash"
            ));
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
    // Stop one of the other members, so that every quorum depends on the state that survived on
    // this member's disk.
    let mut others = (0..MEMBERS).filter(|other| *other != member);
    let (one, other) = others
        .next()
        .zip(others.next())
        .expect("the ensemble has three members");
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

/// Leaves uncommitted transactions in the leader's log by isolating the leader and then crashing
/// it. Waits for the other members to elect a new leader, and returns the old one.
fn leave_uncommitted_tail(
    scenario: &mut Scenario,
    has_snapshot: bool,
    others_write: bool,
) -> Result<usize, String> {
    scenario.run_for(ELECTION_TIME / 2)?;
    let leader = scenario.world.leader().ok_or("no leader was elected")?;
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
        // Restart the other members to discard their pending client requests.
        (0..MEMBERS).for_each(|member| scenario.world.crash(member, CrashMode::KeepAll));
        scenario.start_all_except(Some(leader));
        scenario.pause_clients();
    }
    scenario.run_for(ELECTION_TIME)?;
    Ok(leader)
}

fn lose_disk(scenario: &mut Scenario, member: usize) -> Result<usize, String> {
    scenario.world.wipe(member);
    Ok(member)
}

/// Wipes a member's disk while the leader has an incomplete log. The leader is missing the start of
/// the log because it was synced by SNAP earlier.
fn lose_disk_after_snap_sync(scenario: &mut Scenario) -> Result<usize, String> {
    let leader = leave_uncommitted_tail(scenario, true, true)?;
    scenario.world.start(leader);
    scenario.run_for(ELECTION_TIME)?;
    scenario.world.crash(1, CrashMode::KeepAll);
    scenario.world.start(1);
    scenario.run_for(ELECTION_TIME)?;
    lose_disk(scenario, 0)
}

/// Crashes the leader and `member`, so that no quorum can form until `member` restarts.
fn lose_leader(scenario: &mut Scenario, member: usize) -> Result<usize, String> {
    scenario.run_for(ELECTION_TIME / 2)?;
    scenario.set_clients_busy(false);
    scenario.run_for(Duration::from_millis(100))?;
    scenario.world.crash(2, CrashMode::KeepAll);
    scenario.world.crash(member, CrashMode::KeepAll);
    scenario.set_clients_busy(true);
    Ok(member)
}

/// Makes member 0 fall behind by stopping it while the others keep committing. If `spans_epochs` is
/// set, the others also start a new epoch.
fn fall_behind(scenario: &mut Scenario, spans_epochs: bool) -> Result<usize, String> {
    scenario.run_for(ELECTION_TIME / 2)?;
    scenario.world.crash(0, CrashMode::KeepAll);
    scenario.run_for(Duration::from_millis(20))?;
    if spans_epochs {
        scenario.world.crash(2, CrashMode::KeepAll);
        scenario.world.start(2);
        // Keep the number of transactions small, since each one adds crash points.
        scenario.set_clients_busy(false);
        scenario.run_for(ELECTION_TIME)?;
        scenario.set_clients_busy(true);
        scenario.run_for(Duration::from_millis(20))?;
    }
    Ok(0)
}
