//! Exhaustive crash-point testing of startup, epoch changes, learner syncs and reconfigurations.
//!
//! Each case covers a cold start, an epoch change, or a DIFF, TRUNC or SNAP sync. The case runs
//! repeatedly, and each run crashes a member one disk operation later than the previous run. The
//! member restarts from the data that survived, and another member is stopped so that the quorum
//! immediately depends on the restarted one. Further runs drop the member's connection, or crash
//! its leader, after each message in turn.
//!
//! A reconfiguration case does the same to a running member, while the change is in progress.
//!
//! Faults are enumerated rather than random: the seed is fixed, and every step is tried with every
//! crash mode.

use std::time::Duration;

use fastrand::Rng;
use zk_server_lite::storage::format::memory::CrashMode;
use zk_zab::Role;

use super::Interruption;
use super::bugs::Bug;
use super::rollout::wait_all_serving;
use super::scenario::{Scenario, catch_panic};
use super::world::{Layout, server_line};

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
const FAILURES: [Failure; 5] = [
    Failure::Disk(CrashMode::KeepAll),
    Failure::Disk(CrashMode::LoseAll),
    Failure::Disk(CrashMode::Tear(1)),
    Failure::Connection,
    Failure::Leader,
];
/// Enough time to elect a leader and start serving.
const ELECTION_TIME: Duration = Duration::from_millis(1500);

/// Prepares the ensemble for a case and returns the member under test, which is left stopped.
type Prepare = fn(&mut Scenario) -> Result<usize, String>;

#[derive(Debug, Clone, Copy)]
enum Setup {
    Start(Prepare),
    /// A change to an ensemble that member 2 leads, where members 3 to 5 are joiners.
    Reconfig {
        /// The member under test.
        member: usize,
        joining: &'static [(usize, &'static str)],
        leaving: &'static [usize],
    },
}

const NEW_VOTERS: &[(usize, &str)] = &[(3, "participant"), (4, "participant"), (5, "participant")];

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
pub const CRASH_CASES: [CrashCase; 16] = [
    CrashCase {
        name: "a follower joins a new ensemble",
        setup: Setup::Start(|scenario| lose_disk(scenario, 0)),
        expected_trace: "member 0 follows 2 in epoch 1",
    },
    CrashCase {
        name: "a leader starts a new ensemble",
        setup: Setup::Start(|scenario| lose_disk(scenario, 2)),
        expected_trace: "member 2 leads epoch 1",
    },
    CrashCase {
        name: "a follower enters the next epoch",
        setup: Setup::Start(|scenario| lose_leader(scenario, 0)),
        expected_trace: "member 0 follows 1 in epoch 2",
    },
    CrashCase {
        name: "a leader establishes the next epoch",
        setup: Setup::Start(|scenario| lose_leader(scenario, 1)),
        expected_trace: "member 1 leads epoch 2",
    },
    CrashCase {
        name: "a learner syncs by DIFF within one epoch",
        setup: Setup::Start(|scenario| fall_behind(scenario, false)),
        expected_trace: "-> 0  DIFF",
    },
    CrashCase {
        name: "a learner syncs by DIFF across several epochs",
        setup: Setup::Start(|scenario| fall_behind(scenario, true)),
        expected_trace: "-> 0  DIFF",
    },
    CrashCase {
        name: "a learner syncs by TRUNC",
        setup: Setup::Start(|scenario| leave_uncommitted_tail(scenario, false, false)),
        expected_trace: "-> 2  TRUNC",
    },
    CrashCase {
        name: "a learner with uncommitted transactions from an earlier epoch syncs by SNAP",
        setup: Setup::Start(|scenario| leave_uncommitted_tail(scenario, false, true)),
        expected_trace: "-> 2  SNAP",
    },
    CrashCase {
        name: "a learner with uncommitted transactions in its snapshot syncs by SNAP",
        setup: Setup::Start(|scenario| leave_uncommitted_tail(scenario, true, false)),
        expected_trace: "-> 2  SNAP",
    },
    CrashCase {
        name: "a learner with a wiped disk syncs by SNAP",
        setup: Setup::Start(lose_disk_after_snap_sync),
        expected_trace: "-> 0  SNAP",
    },
    CrashCase {
        name: "a leader adds voters by reconfig",
        setup: Setup::Reconfig {
            member: 2,
            joining: NEW_VOTERS,
            leaving: &[],
        },
        expected_trace: "with voters [0, 1, 2, 3, 4, 5]",
    },
    CrashCase {
        name: "a follower is removed by reconfig",
        setup: Setup::Reconfig {
            member: 0,
            joining: &[],
            leaving: &[0],
        },
        expected_trace: "with voters [1, 2]",
    },
    CrashCase {
        name: "a follower becomes an observer by reconfig",
        setup: Setup::Reconfig {
            member: 1,
            joining: &[(1, "observer"), (3, "participant")],
            leaving: &[],
        },
        expected_trace: "with voters [0, 2, 3]",
    },
    CrashCase {
        name: "a leader hands over to all-new voters by reconfig",
        setup: Setup::Reconfig {
            member: 2,
            joining: NEW_VOTERS,
            leaving: &[0, 1, 2],
        },
        expected_trace: "leads epoch 2",
    },
    CrashCase {
        name: "a follower is replaced with all voters by reconfig",
        setup: Setup::Reconfig {
            member: 1,
            joining: NEW_VOTERS,
            leaving: &[0, 1, 2],
        },
        expected_trace: "leads epoch 2",
    },
    CrashCase {
        name: "a joiner becomes the only voter by reconfig",
        setup: Setup::Reconfig {
            member: 5,
            joining: &[(5, "participant")],
            leaving: &[0, 1, 2],
        },
        expected_trace: "member 5 leads epoch 2",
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
        for step in 0_u32.. {
            let failure = match failure {
                Failure::Disk(CrashMode::Tear(_)) => Failure::Disk(CrashMode::Tear(step.into())),
                failure => failure,
            };
            let run = |has_trace| {
                let layout = Layout {
                    voters: MEMBERS,
                    observers: 0,
                };
                let reconfigures = matches!(case.setup, Setup::Reconfig { .. });
                let mut scenario =
                    Scenario::with_layout(&mut Rng::with_seed(seed), layout, reconfigures);
                scenario.world.bug = bug;
                if has_trace {
                    scenario.world.recorder.enable_trace();
                }
                let result = catch_panic(|| match case.setup {
                    Setup::Start(prepare) => run_crash_point(&mut scenario, prepare, step, failure),
                    Setup::Reconfig {
                        member,
                        joining,
                        leaving,
                    } => {
                        let joining = joining.iter().map(|(it, role)| server_line(*it, role, 0));
                        let joining: Vec<_> = joining.collect();
                        interrupt_reconfig(
                            &mut scenario,
                            member,
                            (&joining, leaving),
                            step,
                            failure,
                        )
                    }
                });
                (result, scenario.world.recorder.take_trace())
            };
            // Tracing is slow, so only the runs whose trace is needed are repeated with it.
            let (result, _) = run(false);
            if result == Ok(true) {
                steps += 1;
                continue;
            }
            let (repeated, lines) = run(true);
            assert_eq!(repeated, result, "the run is not deterministic");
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
    prepare: Prepare,
    step: u32,
    failure: Failure,
) -> Result<bool, String> {
    let member = prepare(scenario)?;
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

/// Runs a reconfiguration, injecting `failure` at `step`. Returns `false` if it completed first.
///
/// Connection and leader failures are counted in simulation events, which include every message.
fn interrupt_reconfig(
    scenario: &mut Scenario,
    member: usize,
    (joining, leaving): (&[String], &[usize]),
    step: u32,
    failure: Failure,
) -> Result<bool, String> {
    scenario.start_joiners(MEMBERS)?;
    wait_all_serving(scenario)?;
    // Keep the number of steps small.
    scenario.set_clients_busy(false);
    scenario.run_for(Duration::from_millis(100))?;
    let leader = scenario.world.leader().ok_or("no leader was elected")?;
    if let Failure::Disk(crash) = failure {
        scenario
            .world
            .crash_after_disk_steps(member, step.into(), crash);
    }
    if !scenario.reconfigure(joining, leaving) {
        return Err("the leader rejected the reconfiguration".to_owned());
    }
    let world = &mut scenario.world;
    let (initial, deadline) = (
        world.recorder.logs.config_count(),
        world.now() + ELECTION_TIME,
    );
    for event in 0.. {
        let is_idle = |it| {
            world.is_disk_idle(it)
                && world.role(it) != Some(Role::Looking)
                && world.membership(it).is_some_and(|it| it.pending.is_none())
        };
        match failure {
            Failure::Disk(_) if world.engine(member).is_none() => break,
            _ if world.recorder.logs.config_count() > initial
                && (0..world.members()).all(is_idle) =>
            {
                return Ok(false);
            }
            _ if world.now() > deadline => {
                return Err("the reconfiguration did not finish".to_owned());
            }
            Failure::Connection if event == step => {
                world.close_quorum_conns(member);
                break;
            }
            Failure::Leader if event == step => {
                world.crash(leader, CrashMode::LoseAll);
                break;
            }
            _ => assert!(world.step(), "members always have a timer"),
        }
    }
    // Restart from what is on disk, with the old voters and the joiners apart. At most one side may
    // commit.
    if matches!(failure, Failure::Disk(_)) {
        (0..world.members()).for_each(|it| world.crash(it, CrashMode::LoseAll));
    }
    world.isolate(&[0, 1, 2]);
    scenario.set_clients_busy(true);
    scenario.start_all_except(None);
    scenario.run_for(ELECTION_TIME / 2)?;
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
