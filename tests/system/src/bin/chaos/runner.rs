//! A run of the client workloads under a fault schedule, and the final comparison of the members.

use std::net::SocketAddr;
use std::path::Path;
use std::thread::{self, ScopedJoinHandle};

use testkit::dump;
use testkit::lossy_disk::Loss;
use testkit::process::Program;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::clients::{Scenario, counter, creates, lock, register, roaming, sequence, watches};
use crate::cluster::{ChaosCluster, Disks};
use crate::plan::{Change, MEMBERS, MemberState, Step};

/// The maximum number of diff lines in an error message.
const MAX_DIFF_LINES: usize = 12;
/// The maximum number of attempts to read the members' data trees.
const MAX_READ_ATTEMPTS: usize = 10;

/// Runs all workloads against an ensemble while injecting the faults in `plan`, and returns a
/// summary.
///
/// Each member runs `program` and stores its files under `directory`.
///
/// # Errors
/// If a check fails.
///
/// # Panics
/// If the members do not recover or the workloads do not finish after the faults are cleared.
pub(crate) async fn run(
    program: &Program,
    directory: &Path,
    plan: &[Step],
) -> Result<Vec<String>, String> {
    let mut members = ChaosCluster::start(program, directory, "", Disks::Lossy).await?;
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
                return Err(format!("a workload finished before the fault plan did: {reason}"));
            }
        }
    }
    members.wait_all_serving().await?;
    scenario.stop();
    let mut summaries = vec![format!("{} disk-full exits", members.disk_full_exits)];
    while let Some(result) = with_timeout(workloads.join_next()).await {
        summaries.push(result.map_err(|error| error.to_string())??);
    }
    wait_converged(&mut members).await?;
    Ok(summaries)
}

/// Verifies that the checker detects data loss, by simulating a power loss while `forceSync=no`.
///
/// Returns the violation that the checker reported.
///
/// # Errors
/// If the loss goes undetected, or the run fails for another reason.
///
/// # Panics
/// If members do not recover, or the workload does not finish.
pub(crate) async fn run_without_fsync(
    program: &Program,
    directory: &Path,
) -> Result<String, String> {
    let mut members =
        ChaosCluster::start(program, directory, "forceSync=no\n", Disks::Lossy).await?;
    let hosts: Vec<_> = members.addrs().iter().map(ToString::to_string).collect();
    let scenario = Scenario::new(&hosts.join(","));
    let workload = tokio::spawn(creates::run(scenario.clone()));
    let reader = scenario.client().await?;
    eventually("the workload creates a node", WAIT_TIMEOUT, async || {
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
        Ok(summary) => Err(format!("the data loss was not detected: {summary}")),
    }
}

/// Waits until all members have the same data tree.
///
/// The trees can still change after the workloads stop, while the servers clean up ephemeral and
/// container nodes.
async fn wait_converged(members: &mut ChaosCluster) -> Result<(), String> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut failed_reads = 0;
    loop {
        // A member may exit because of a full disk just before that fault is cleared. Restart it if
        // so.
        members.wait_all_serving().await?;
        let addrs = members.addrs();
        // Reading a large tree is slow, and nodes deleted in the meantime show up as differences. A
        // difference is therefore an error only if the comparison started after the deadline.
        let is_last = Instant::now() >= deadline;
        match blocking(move || diff_trees(&addrs)).await {
            Ok(None) => return Ok(()),
            Ok(Some(differences)) if is_last => return Err(differences),
            Ok(Some(_)) => {}
            // Reads can fail if a new election starts, for example because the test machine
            // stalled.
            Err(reason) => {
                failed_reads += 1;
                if failed_reads == MAX_READ_ATTEMPTS {
                    return Err(reason);
                }
            }
        }
    }
}

/// Compares the members' data trees and returns a diff if they differ. Fails if a tree cannot be
/// read.
fn diff_trees(addrs: &[SocketAddr]) -> Result<Option<String>, String> {
    // Read all members in parallel to minimize changes between the reads.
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
        let tree = tree.map_err(|_| "a data tree reader thread panicked".to_owned())?;
        let mut tree = tree.map_err(|error| {
            format!(
                "failed to read the data tree of member {}: {error}",
                member + 1
            )
        })?;
        // Ignore the config node. It differs between members, because each member uses its own
        // proxy addresses.
        tree.remove("/zookeeper/config");
        let differences = dump::diff(first.get_or_insert_with(|| tree.clone()), &tree);
        if !differences.is_empty() {
            let lines: Vec<_> = differences.lines().take(MAX_DIFF_LINES).collect();
            let (other, lines) = (member + 1, lines.join("\n"));
            let message = format!("the data trees of members 1 and {other} differ:\n{lines}");
            return Ok(Some(message));
        }
    }
    Ok(None)
}
