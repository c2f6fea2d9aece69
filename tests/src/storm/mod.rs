//! Three processes of `zk-server` that are killed, stopped, cut off from each other, and without power or room on their disks while clients work, as a
//! [`plan`] says that follows from a seed. Then all faults are over, and what clients were told has to be true, on all members.
//!
//! * [`members`]: the processes.
//! * [`plan`]: which faults happen when.
//! * [`clients`]: what clients do, and what has to come of it.
//!
//! The same seed gives the same faults at the same times. What members and clients do between them differs from run to run; for runs that are the
//! same each time see [`ensemble`](crate::ensemble).

use std::net::SocketAddr;
use std::path::Path;
use std::thread::{self, ScopedJoinHandle};

use testkit::dump;
use testkit::lossy_disk::Loss;
use testkit::process::Program;
use testkit::wait::{PATIENCE, blocking, eventually, soon};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::clients::{Scene, counter, creates, lock, register, roaming, sequence, watching};
use self::members::Members;
use self::plan::{Change, Life, MEMBERS, Step};

pub mod clients;
pub mod members;
pub mod plan;

/// Lines of differences that are told.
const LINES: usize = 12;
/// How often it may fail to read what the members have.
const READINGS: usize = 10;

/// Does what the plan says to members that run this program, and returns how much clients got done. `directory` gets all files of the members.
///
/// # Errors
/// What does not hold.
///
/// # Panics
/// When members or clients do not come to an end after the faults.
pub async fn run(
    program: &Program,
    directory: &Path,
    plan: &[Step],
) -> Result<Vec<String>, String> {
    let mut members = Members::start(program, directory, "").await?;
    let addrs = members.addrs();
    let hosts: Vec<_> = addrs.iter().map(ToString::to_string).collect();
    let scene = Scene::new(&hosts.join(","));
    let mut work = JoinSet::new();
    work.spawn(creates::run(scene.clone()));
    work.spawn(sequence::run(scene.clone()));
    work.spawn(register::run(scene.clone()));
    work.spawn(lock::run(scene.clone()));
    work.spawn(counter::run(scene.clone()));
    work.spawn(watching::run(scene.clone()));
    work.spawn(roaming::run(scene.clone(), addrs));
    let begin = Instant::now();
    for step in plan {
        tokio::select! {
            () = tokio::time::sleep_until(begin + step.at) => members.apply(step.change)?,
            Some(ended) = work.join_next() => {
                let why = ended.map_err(|error| error.to_string())??;
                return Err(format!("clients have ended before the faults: {why}"));
            }
        }
    }
    members.until_all_serve().await?;
    scene.end();
    let mut done = vec![format!("{} ends for want of room", members.without_room)];
    while let Some(ended) = soon(work.join_next()).await {
        done.push(ended.map_err(|error| error.to_string())??);
    }
    until_equal(&mut members).await?;
    Ok(done)
}

/// Lets members that do not force what they write lose it all, and returns what a client noticed of it: a check that notices nothing is worth nothing.
///
/// # Errors
/// When no client noticed it, or something else went wrong.
///
/// # Panics
/// When members or clients do not come to an end.
pub async fn forget(program: &Program, directory: &Path) -> Result<String, String> {
    let mut members = Members::start(program, directory, "forceSync=no\n").await?;
    let hosts: Vec<_> = members.addrs().iter().map(ToString::to_string).collect();
    let scene = Scene::new(&hosts.join(","));
    let work = tokio::spawn(creates::run(scene.clone()));
    let reader = scene.client().await?;
    eventually("somebody writes", PATIENCE, async || {
        let names = reader.get_children(creates::PATH).await.ok()?.names;
        (!names.is_empty()).then_some(())
    })
    .await;
    for life in [Life::Cut(Loss::All), Life::Runs] {
        for member in 0..MEMBERS {
            members.apply(Change::Member(member, life))?;
        }
    }
    members.until_all_serve().await?;
    scene.end();
    match soon(work).await.map_err(|error| error.to_string())? {
        Err(why) if why.contains(creates::LOST) => Ok(why),
        Err(why) => Err(why),
        Ok(done) => Err(format!("nobody noticed a loss: {done}")),
    }
}

/// Waits until all members have the same nodes: those of sessions, and those that nobody uses any more, still go.
async fn until_equal(members: &mut Members) -> Result<(), String> {
    let deadline = Instant::now() + PATIENCE;
    let mut unread = 0;
    loop {
        // One can still have been ending when its disk had room again.
        members.until_all_serve().await?;
        let addrs = members.addrs();
        // Reading many nodes takes long, and what goes meanwhile is a difference: only one that was looked for late counts.
        let is_last = Instant::now() >= deadline;
        match blocking(move || compare(&addrs)).await {
            Ok(None) => return Ok(()),
            Ok(Some(differences)) if is_last => return Err(differences),
            Ok(Some(_)) => {}
            // Members may have to find a leader once more, as on a machine that stands still for a while.
            Err(why) => {
                unread += 1;
                if unread == READINGS {
                    return Err(why);
                }
            }
        }
    }
}

/// What differs. An error says that a member was not read.
fn compare(addrs: &[SocketAddr]) -> Result<Option<String>, String> {
    // All at once: so less changes meanwhile.
    let trees: Vec<_> = thread::scope(|scope| {
        let read = |addr: &SocketAddr| {
            scope.spawn({
                let addr = *addr;
                move || dump::tree(addr)
            })
        };
        let readers: Vec<_> = addrs.iter().map(read).collect();
        readers.into_iter().map(ScopedJoinHandle::join).collect()
    });
    let mut first = None;
    for (member, tree) in trees.into_iter().enumerate() {
        let tree = tree.map_err(|_| "a reader has panicked".to_owned())?;
        let mut tree =
            tree.map_err(|error| format!("member {} is not read: {error}", member + 1))?;
        // Each member's own configuration, which names the relays that it uses.
        tree.remove("/zookeeper/config");
        let differences = dump::differences(first.get_or_insert_with(|| tree.clone()), &tree);
        if !differences.is_empty() {
            let lines: Vec<_> = differences.lines().take(LINES).collect();
            let (other, lines) = (member + 1, lines.join("\n"));
            let what = format!("members 1 and {other} have other nodes:\n{lines}");
            return Ok(Some(what));
        }
    }
    Ok(None)
}
