//! Three processes of `zk-server` that are killed, stopped, cut off from each other, and without power or room on their disks while clients work, as a
//! [`plan`] says that follows from a seed. Then all faults are over, and what clients were told has to be true, on all members.
//!
//! * [`cluster`]: the processes.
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
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::clients::{Scenario, counter, creates, lock, register, roaming, sequence, watches};
use self::cluster::ChaosCluster;
use self::plan::{Change, MEMBERS, MemberState, Step};

pub mod clients;
pub mod cluster;
pub mod plan;

/// Lines of differences that are told.
const MAX_DIFF_LINES: usize = 12;
/// How often it may fail to read what the members have.
const MAX_READ_ATTEMPTS: usize = 10;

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
    let mut members = ChaosCluster::start(program, directory, "").await?;
    let addrs = members.addrs();
    let hosts: Vec<_> = addrs.iter().map(ToString::to_string).collect();
    let scenario = Scenario::new(&hosts.join(","));
    let mut workloads = JoinSet::new();
    workloads.spawn(creates::run(scenario.clone()));
    workloads.spawn(sequence::run(scenario.clone()));
    workloads.spawn(register::run(scenario.clone()));
    workloads.spawn(lock::run(scenario.clone()));
    workloads.spawn(counter::run(scenario.clone()));
    workloads.spawn(watches::run(scenario.clone()));
    workloads.spawn(roaming::run(scenario.clone(), addrs));
    let start = Instant::now();
    for step in plan {
        tokio::select! {
            () = tokio::time::sleep_until(start + step.at) => members.apply(step.change)?,
            Some(result) = workloads.join_next() => {
                let reason = result.map_err(|error| error.to_string())??;
                return Err(format!("clients have ended before the faults: {reason}"));
            }
        }
    }
    members.wait_all_serving().await?;
    scenario.stop();
    let mut summaries = vec![format!("{} ends for want of room", members.disk_full_exits)];
    while let Some(result) = with_timeout(workloads.join_next()).await {
        summaries.push(result.map_err(|error| error.to_string())??);
    }
    wait_converged(&mut members).await?;
    Ok(summaries)
}

/// Lets members that do not force what they write lose it all, and returns what a client noticed of it: a check that notices nothing is worth nothing.
///
/// # Errors
/// When no client noticed it, or something else went wrong.
///
/// # Panics
/// When members or clients do not come to an end.
pub async fn run_without_fsync(program: &Program, directory: &Path) -> Result<String, String> {
    let mut members = ChaosCluster::start(program, directory, "forceSync=no\n").await?;
    let hosts: Vec<_> = members.addrs().iter().map(ToString::to_string).collect();
    let scenario = Scenario::new(&hosts.join(","));
    let workload = tokio::spawn(creates::run(scenario.clone()));
    let reader = scenario.client().await?;
    eventually("somebody writes", WAIT_TIMEOUT, async || {
        let names = reader.get_children(creates::PATH).await.ok()?.names;
        (!names.is_empty()).then_some(())
    })
    .await;
    for state in [MemberState::PowerLoss(Loss::All), MemberState::Running] {
        for member in 0..MEMBERS {
            members.apply(Change::Member(member, state))?;
        }
    }
    members.wait_all_serving().await?;
    scenario.stop();
    match with_timeout(workload)
        .await
        .map_err(|error| error.to_string())?
    {
        Err(reason) if reason.contains(creates::LOST_MESSAGE) => Ok(reason),
        Err(reason) => Err(reason),
        Ok(summary) => Err(format!("nobody noticed a loss: {summary}")),
    }
}

/// Waits until all members have the same nodes: those of sessions, and those that nobody uses any more, still go.
async fn wait_converged(members: &mut ChaosCluster) -> Result<(), String> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut failed_reads = 0;
    loop {
        // One can still have been ending when its disk had room again.
        members.wait_all_serving().await?;
        let addrs = members.addrs();
        // Reading many nodes takes long, and what goes meanwhile is a difference: only one that was looked for late counts.
        let is_last = Instant::now() >= deadline;
        match blocking(move || diff_trees(&addrs)).await {
            Ok(None) => return Ok(()),
            Ok(Some(differences)) if is_last => return Err(differences),
            Ok(Some(_)) => {}
            // Members may have to find a leader once more, as on a machine that stands still for a while.
            Err(reason) => {
                failed_reads += 1;
                if failed_reads == MAX_READ_ATTEMPTS {
                    return Err(reason);
                }
            }
        }
    }
}

/// What differs. An error says that a member was not read.
fn diff_trees(addrs: &[SocketAddr]) -> Result<Option<String>, String> {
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
        let differences = dump::diff(first.get_or_insert_with(|| tree.clone()), &tree);
        if !differences.is_empty() {
            let lines: Vec<_> = differences.lines().take(MAX_DIFF_LINES).collect();
            let (other, lines) = (member + 1, lines.join("\n"));
            let message = format!("members 1 and {other} have other nodes:\n{lines}");
            return Ok(Some(message));
        }
    }
    Ok(None)
}
