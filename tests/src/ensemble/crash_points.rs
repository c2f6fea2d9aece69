//! Crashes between any two durable steps. A member's disk ends after each step in turn: while a cold ensemble starts, while an epoch begins, and while
//! the member is given what it lacks in each of the ways there are. It is started again with what is left, and the others need it at once to go on.
//! So they do when its connection has ended after each message in turn, or its leader.
//!
//! Nothing is drawn: the seed is the same, and all steps are tried with all that a crash can leave.

use std::time::Duration;

use fastrand::Rng;
use zk_server_lite::storage::memory::Crash;

use super::Interruption;
use super::bugs::Bug;
use super::scene::{Scene, no_panic};

/// Members, all of whom vote.
const MEMBERS: usize = 3;
/// What ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The member, after so many steps of its disk.
    Disk(Crash),
    /// Its connection, after so many messages.
    Connection,
    /// Its leader, after so many messages.
    Leader,
}

/// A crash leaves everything, what was forced, or some of the rest.
const ENDS: [End; 6] = [
    End::Disk(Crash::KeepAll),
    End::Disk(Crash::LoseAll),
    End::Disk(Crash::Tear(1)),
    End::Disk(Crash::Tear(2)),
    End::Connection,
    End::Leader,
];
/// Long enough to elect a leader and to serve.
const TERM: Duration = Duration::from_millis(1500);

/// Brings an ensemble to where a member is about to write. Returns that member, which does not run.
type Arrange = fn(&mut Scene) -> Result<usize, String>;

/// Something that a member has on disk in several steps.
#[derive(Debug, Clone, Copy)]
pub struct Story {
    /// What happens.
    pub name: &'static str,
    arrange: Arrange,
    /// What is told when it happens.
    told: &'static str,
}

/// All of them.
pub const STORIES: [Story; 10] = [
    Story {
        name: "an ensemble starts for the first time: a follower",
        arrange: |scene| lose_disk(scene, 0),
        told: "member 0 follows 2 in epoch 1",
    },
    Story {
        name: "an ensemble starts for the first time: the leader",
        arrange: |scene| lose_disk(scene, 2),
        told: "member 2 leads epoch 1",
    },
    Story {
        name: "the next epoch begins: a follower",
        arrange: |scene| lose_leader(scene, 0),
        told: "member 0 follows 1 in epoch 2",
    },
    Story {
        name: "the next epoch begins: the leader",
        arrange: |scene| lose_leader(scene, 1),
        told: "member 1 leads epoch 2",
    },
    Story {
        name: "a learner is given what it lacks of one epoch",
        arrange: |scene| miss(scene, false),
        told: "-> 0  you lack what follows",
    },
    Story {
        name: "a learner is given what it lacks of several epochs",
        arrange: |scene| miss(scene, true),
        told: "-> 0  you lack what follows",
    },
    Story {
        name: "a learner has to forget, and is given what it lacks",
        arrange: |scene| leave_tail(scene, false, false),
        told: "-> 2  forget what is behind",
    },
    Story {
        name: "a learner has what nobody else has, of an earlier epoch, and begins anew",
        arrange: |scene| leave_tail(scene, false, true),
        told: "-> 2  begin anew",
    },
    Story {
        name: "a learner has a snapshot that goes too far, and begins anew",
        arrange: |scene| leave_tail(scene, true, false),
        told: "-> 2  begin anew",
    },
    Story {
        name: "a learner has lost its disk, and begins anew",
        arrange: lose_disk_late,
        told: "-> 0  begin anew",
    },
];

/// Tries each step of a story, until the member serves before anything ends. Says how many there were. A fault may be put back.
///
/// # Errors
/// What did not hold, behind all that happened.
pub fn try_all(story: &Story, seed: u64, bug: Option<Bug>) -> Result<u64, String> {
    let mut steps = 0;
    for end in ENDS {
        for step in 0.. {
            let mut scene = Scene::new(&mut Rng::with_seed(seed), MEMBERS, 0);
            scene.world.bug = bug;
            scene.world.record.tell();
            let done = no_panic(|| try_one(&mut scene, story.arrange, step, end));
            if done == Ok(true) {
                steps += 1;
                continue;
            }
            let lines = scene.world.record.take_lines();
            let wrong = match done {
                Err(wrong) => format!("{wrong}, when the end came after {step} steps ({end:?})"),
                Ok(_) if lines.iter().any(|line| line.contains(story.told)) => break,
                Ok(_) => format!("nobody says: {}", story.told),
            };
            return Err(format!("{}\n{wrong}", lines.join("\n")));
        }
    }
    Ok(steps)
}

/// False if the member served before the end came.
fn try_one(scene: &mut Scene, arrange: Arrange, step: u32, end: End) -> Result<bool, String> {
    let at = arrange(scene)?;
    match end {
        End::Disk(crash) => scene.world.end_disk(at, step.into(), crash),
        End::Connection => {
            let interruption = Interruption::Connection(step);
            scene.world.interrupt_next(Some(interruption));
        }
        End::Leader => scene.world.interrupt_next(Some(Interruption::Leader(step))),
    }
    scene.world.start(at);
    let late = scene.world.now() + TERM * 4;
    while let Some(engine) = scene.world.engine(at) {
        let has_come = end == End::Leader && !scene.world.is_to_interrupt();
        if engine.serves() || has_come {
            break;
        }
        if scene.world.now() > late {
            return Err(format!("member {at} neither serves nor ends"));
        }
        scene.pass(Duration::from_millis(1))?;
    }
    let was_early = match end {
        End::Disk(_) => scene.world.engine(at).is_some(),
        End::Connection | End::Leader => scene.world.is_to_interrupt(),
    };
    if was_early {
        return Ok(false);
    }
    scene.let_write(true);
    // The one goes with which it was, so that nothing is agreed on without what is left on its disk.
    let mut others = (0..MEMBERS).filter(|other| *other != at);
    let (one, other) = others.next().zip(others.next()).expect("three members");
    let runs = |other: usize| scene.world.engine(other).is_some();
    let gone = match scene.world.leader().filter(|leader| *leader != at) {
        _ if end == End::Leader && !runs(one) => one,
        _ if end == End::Leader && !runs(other) => other,
        Some(leader) => leader,
        None if runs(one) => one,
        None => other,
    };
    scene.world.crash(gone, Crash::KeepAll);
    if end == End::Connection {
        scene.world.crash(at, Crash::LoseAll);
    }
    scene.start_all_but(Some(gone));
    scene.pass(TERM)?;
    scene.end()?;
    Ok(true)
}

/// Lets a leader write what nobody else has, and ends it. The others go on without it.
fn leave_tail(scene: &mut Scene, has_snapshot: bool, others_write: bool) -> Result<usize, String> {
    scene.pass(TERM / 2)?;
    let leader = scene.world.leader().ok_or("nobody leads")?;
    scene.world.isolate(&[leader]);
    scene.pass(Duration::from_millis(40))?;
    scene.world.crash(leader, Crash::KeepAll);
    if has_snapshot {
        scene.world.start(leader);
        scene.world.snapshot(leader);
        scene.pass(Duration::from_millis(20))?;
        scene.world.crash(leader, Crash::KeepAll);
    }
    scene.world.heal();
    if !others_write {
        // They forget what they were asked.
        (0..MEMBERS).for_each(|at| scene.world.crash(at, Crash::KeepAll));
        scene.start_all_but(Some(leader));
        scene.pause_clients();
    }
    scene.pass(TERM)?;
    Ok(leader)
}

/// A member has an empty disk.
fn lose_disk(scene: &mut Scene, at: usize) -> Result<usize, String> {
    scene.world.wipe(at);
    Ok(at)
}

/// A member has an empty disk, and the leader has no log of the beginning: it was given an image itself.
fn lose_disk_late(scene: &mut Scene) -> Result<usize, String> {
    let leader = leave_tail(scene, true, true)?;
    scene.world.start(leader);
    scene.pass(TERM)?;
    scene.world.crash(1, Crash::KeepAll);
    scene.world.start(1);
    scene.pass(TERM)?;
    lose_disk(scene, 0)
}

/// The last leader is gone, and the two others need each other.
fn lose_leader(scene: &mut Scene, at: usize) -> Result<usize, String> {
    scene.pass(TERM / 2)?;
    scene.let_write(false);
    scene.pass(Duration::from_millis(100))?;
    scene.world.crash(2, Crash::KeepAll);
    scene.world.crash(at, Crash::KeepAll);
    scene.let_write(true);
    Ok(at)
}

/// Others write while a member is away, also in another epoch.
fn miss(scene: &mut Scene, has_next_epoch: bool) -> Result<usize, String> {
    scene.pass(TERM / 2)?;
    scene.world.crash(0, Crash::KeepAll);
    scene.pass(Duration::from_millis(20))?;
    if has_next_epoch {
        scene.world.crash(2, Crash::KeepAll);
        scene.world.start(2);
        // A few transactions are enough: each of them is a step.
        scene.let_write(false);
        scene.pass(TERM)?;
        scene.let_write(true);
        scene.pass(Duration::from_millis(20))?;
    }
    Ok(0)
}
