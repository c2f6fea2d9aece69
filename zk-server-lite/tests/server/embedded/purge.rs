//! Tests for automatic purging of old snapshots and logs (`autopurge`).
//!
//! The server must still be able to recover if its newest snapshots are lost, or if the power fails
//! at any point during a purge.

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use testkit::raw::RawConnection;
use testkit::wait::wait_until;
use zk_server_lite::ZkServer;
use zk_server_lite::storage::format::memory::CrashMode;
use zk_server_lite::storage::format::{Disk, purge};

use super::failing_disk::{FailingDisk, FileKind, FileOp};
use crate::fixture::Server;
use crate::modes::{Mode, in_every_mode};
use crate::wire::Calls;

in_every_mode! {
    purge_at_startup_keeps_newest_snapshots_and_the_logs_they_need #[ignore = "slow"],
    fs_d11_power_failure_during_purge_loses_no_data #[ignore = "slow"],
    purge_runs_concurrently_with_writes_and_snapshots,
    zero_purge_interval_disables_purging,
}

/// The `snapCount` of a server that takes frequent snapshots.
const FREQUENT: u32 = 10;
/// The `snapCount` of a server that takes no snapshot during a test.
const NEVER: u32 = 100_000;

/// Starts a server that uses separate data and log directories.
///
/// If `retain` is set, the server purges at startup.
fn start(
    mode: Mode,
    dir: &Path,
    disk: &FailingDisk,
    snap_count: u32,
    retain: Option<usize>,
) -> Server {
    let builder = ZkServer::builder()
        .data_dir(dir.join("data"))
        .data_log_dir(dir.join("logs"))
        .configure(|config| {
            config.pre_alloc_kb = 0;
            config.snap_count = snap_count;
            config.purge_interval = Duration::from_hours(retain.is_some().into());
            config.snap_retain_count = retain.unwrap_or(3);
        })
        .on_disk(Arc::new(disk.clone()));
    mode.try_start(builder).unwrap()
}

/// Returns the zxids in the names of the snapshot or log files, in ascending order. `prefix`
/// selects the kind of file.
fn zxids(dir: &Path, disk: &FailingDisk, prefix: &str) -> Vec<i64> {
    let subdir = if prefix == "log." { "logs" } else { "data" };
    let names = disk.list(&dir.join(subdir).join("version-2")).unwrap();
    let zxids = names
        .iter()
        .filter_map(|name| name.strip_prefix(prefix))
        .map(|hex| i64::from_str_radix(hex, 16).unwrap());
    let mut zxids: Vec<_> = zxids.collect();
    zxids.sort_unstable();
    zxids
}

/// Creates nodes until at least `snapshots` snapshots exist, and returns the total node count.
fn fill(dir: &Path, disk: &FailingDisk, server: &ZkServer, from: usize, snapshots: usize) -> usize {
    let (mut client, _) = RawConnection::session(server.addr().unwrap(), 10_000).unwrap();
    let mut created = from;
    wait_until("enough snapshots exist", || {
        client.create_ok(&format!("/n{created}"), b"x", 0);
        created += 1;
        zxids(dir, disk, "snapshot.").len() >= snapshots
    });
    created
}

fn assert_nodes_exist(server: &ZkServer, count: usize) {
    let (mut client, _) = RawConnection::session(server.addr().unwrap(), 10_000).unwrap();
    for number in 0..count {
        assert!(client.get(&format!("/n{number}")).is_some(), "/n{number}");
    }
}

/// Runs a purge on another thread, as the periodic task does.
fn spawn_purge(dir: &Path, disk: &FailingDisk) -> JoinHandle<()> {
    let ([data, logs], disk) = (
        ["data", "logs"].map(|it| dir.join(it).join("version-2")),
        disk.clone(),
    );
    std::thread::spawn(move || drop(purge(&disk, &data, &logs, 3).unwrap()))
}

fn setup() -> (tempfile::TempDir, FailingDisk) {
    let dir = tempfile::tempdir().unwrap();
    for subdir in ["data", "logs"] {
        // The directory locks use the real file system.
        std::fs::create_dir(dir.path().join(subdir)).unwrap();
    }
    (dir, FailingDisk::default())
}

fn purge_at_startup_keeps_newest_snapshots_and_the_logs_they_need(mode: Mode) {
    let (temp_dir, disk) = setup();
    let dir = temp_dir.path();
    let mut created = 0;
    // Test one retain count that is below the minimum of 3 and one that is above it.
    for (retain, kept) in [(1, 3), (4, 4)] {
        let server = start(mode, dir, &disk, FREQUENT, None);
        created = fill(dir, &disk, &server, created, 12);
        drop(server);
        let logs = zxids(dir, &disk, "log.");
        let snapshots = zxids(dir, &disk, "snapshot.");

        let server = start(mode, dir, &disk, NEVER, Some(retain));
        let remaining = zxids(dir, &disk, "snapshot.");
        assert_eq!(remaining, snapshots[snapshots.len() - kept..]);
        let first_needed = logs
            .iter()
            .rposition(|first| *first <= remaining[0])
            .unwrap();
        assert!(
            first_needed > 0,
            "the test needs at least one obsolete log file"
        );
        assert!(zxids(dir, &disk, "log.").starts_with(&logs[first_needed..]));
        assert_nodes_exist(&server, created);
        drop(server);
        // The server must be able to recover from each retained snapshot if the newer ones are
        // lost.
        let damaged = disk.crash(CrashMode::KeepAll);
        for lost in remaining.iter().rev().take(kept - 1) {
            let path = dir.join(format!("data/version-2/snapshot.{lost:x}"));
            damaged.remove(&path).unwrap();
            assert_nodes_exist(&start(mode, dir, &damaged, FREQUENT, None), created);
        }
    }
}

fn fs_d11_power_failure_during_purge_loses_no_data(mode: Mode) {
    let (temp_dir, disk) = setup();
    let dir = temp_dir.path();
    let server = start(mode, dir, &disk, FREQUENT, None);
    let created = fill(dir, &disk, &server, 0, 8);
    drop(server);
    let count = |disk: &FailingDisk, prefix| zxids(dir, disk, prefix).len();
    let purged = disk.crash(CrashMode::KeepAll);
    spawn_purge(dir, &purged).join().unwrap();
    for (role, prefix) in [(FileKind::Snapshot, "snapshot."), (FileKind::Log, "log.")] {
        let removed = count(&disk, prefix) - count(&purged, prefix);
        assert!(removed >= 4, "only {removed} {prefix}* files were removed");
        for completed in (0..removed).step_by(testkit::scaled(3, 1)) {
            let disk = disk.crash(CrashMode::KeepAll);
            disk.stall_after(completed, role, FileOp::Remove);
            let purging = spawn_purge(dir, &disk);
            disk.wait_until_stalled();
            let tear = CrashMode::Tear(completed as u64);
            let crashes =
                [CrashMode::LoseAll, CrashMode::KeepAll, tear].map(|crash| disk.crash(crash));
            disk.resume();
            purging.join().unwrap();
            for crash in crashes {
                assert_nodes_exist(&start(mode, dir, &crash, FREQUENT, None), created);
            }
        }
    }
}

fn purge_runs_concurrently_with_writes_and_snapshots(mode: Mode) {
    let (temp_dir, disk) = setup();
    let dir = temp_dir.path();
    let server = start(mode, dir, &disk, FREQUENT, None);
    let created = fill(dir, &disk, &server, 0, 8);
    drop(server);
    let old = zxids(dir, &disk, "snapshot.");
    disk.stall(FileKind::Snapshot, FileOp::Remove);
    let purging = spawn_purge(dir, &disk);
    disk.wait_until_stalled();
    let server = start(mode, dir, &disk, FREQUENT, None);
    // Write new snapshots and logs while the purge is paused midway.
    let created = fill(dir, &disk, &server, created, 13);
    disk.resume();
    purging.join().unwrap();
    assert_eq!(zxids(dir, &disk, "snapshot.")[0], old[old.len() - 3]);
    assert_nodes_exist(&server, created);
    drop(server);
    assert_nodes_exist(
        &start(mode, dir, &disk.crash(CrashMode::LoseAll), FREQUENT, None),
        created,
    );
}

fn zero_purge_interval_disables_purging(mode: Mode) {
    let (temp_dir, disk) = setup();
    let dir = temp_dir.path();
    let server = start(mode, dir, &disk, FREQUENT, None);
    let created = fill(dir, &disk, &server, 0, 8);
    drop(server);
    let server = start(mode, dir, &disk, FREQUENT, None);
    assert_nodes_exist(&server, created);
    drop(server);
    let snapshots = zxids(dir, &disk, "snapshot.");
    assert!(snapshots.len() >= 8 && snapshots[0] == 0, "{snapshots:?}");
    assert_eq!(zxids(dir, &disk, "log.")[0], mode.zxid(1).0);
}
