//! Tests for the storage write path.
//!
//! Covers Java compatibility, fail-stop behavior, full disks, log segments, snapshots, purging, the
//! directory lock, epoch files and the session secret.

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use testkit::wait::wait_until;
use zk_proto::{SessionId, Zxid};
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::format::{
    Compression, DataDir, Disk, EpochFiles, LogOptions, LogReader, RealDisk, Recovery,
    StorageError, TxnLog, open_session_secret, purge,
};

use super::damage::open_standalone;
use super::support::{
    LOG, Model, SNAP, create, empty_disk, initial_model, initialized_disk, load_sample, open_log,
    recover_model, write_snapshot, write_snapshot_to,
};

fn append(log: &mut TxnLog, zxid: i64) -> Result<(), StorageError> {
    let payload = create(zxid, &format!("/n{zxid}"), b"data");
    log.append([(Zxid(zxid), &payload[..])])?;
    log.fsync()
}

#[test]
fn rewriting_java_log_produces_identical_bytes() {
    let sample = load_sample("standalone-plain/version-2", "standalone-plain/version-2");
    let path = Path::new("/log/log.1");
    let mut reader = LogReader::open(&sample, path).unwrap();
    let mut entries = Vec::new();
    while let Some(entry) = reader.next_entry().unwrap() {
        entries.push(entry);
    }
    let disk = empty_disk();
    let mut log = open_log(&disk, 0);
    log.append(entries.iter().map(|entry| (entry.zxid, &entry.payload[..])))
        .unwrap();
    log.fsync().unwrap();
    let (ours, java) = (disk.content(path).unwrap(), sample.content(path).unwrap());
    assert!(
        ours == java[..ours.len()],
        "the log differs from the one written by Apache ZooKeeper"
    );
    assert!(java[ours.len()..].iter().all(|byte| *byte == 0));
}

#[test]
fn snapshot_round_trips_and_has_same_size_as_java_snapshot() {
    let sample = load_sample("standalone-plain/version-2", "standalone-plain/version-2");
    let (_, model) = recover_model(&sample).unwrap();
    for compression in [Compression::None, Compression::Gzip, Compression::Snappy] {
        for digest in [true, false] {
            let disk = empty_disk();
            write_snapshot(&disk, 0x13, compression, &model, digest).unwrap();
            let (recovered, again) = recover_model(&disk).unwrap();
            assert_eq!(recovered.snapshot, Some(Zxid(0x13)));
            assert_eq!(again.nodes, model.nodes);
            assert_eq!(again.acls, model.acls);
            assert_eq!(again.digests_checked, usize::from(digest));
        }
    }
    // Apache ZooKeeper writes the sessions, ACLs and nodes in a different order, so compare only
    // the file sizes.
    let disk = empty_disk();
    let path = write_snapshot(&disk, 0x13, Compression::None, &model, true).unwrap();
    let java = sample.content(Path::new("/snap/snapshot.13")).unwrap();
    assert_eq!(disk.content(&path).unwrap().len(), java.len());
}

#[test]
fn new_snapshot_replaces_old_one_with_same_zxid_even_if_compression_differs() {
    let disk = empty_disk();
    let mut model = initial_model();
    for compression in [Compression::None, Compression::Gzip, Compression::Snappy] {
        model
            .sessions
            .insert(SessionId(compression as i64 + 1), 1000);
        let path = write_snapshot(&disk, 5, compression, &model, true).unwrap();
        let name = path.file_name().unwrap().to_str().unwrap();
        assert_eq!(disk.list(Path::new(SNAP)).unwrap(), [name]);
        assert_eq!(recover_model(&disk).unwrap().1.sessions, model.sessions);
    }
}

#[test]
fn fs_d7_log_rejects_all_writes_after_failed_fsync() {
    let disk = empty_disk();
    let mut log = open_log(&disk, 0);
    append(&mut log, 1).unwrap();
    disk.fail_sync_after(0);
    let error = append(&mut log, 2).unwrap_err();
    assert_matches!(
        error,
        StorageError::Io {
            action: "fsync",
            ..
        }
    );
    // The disk works again, but the failed fsync may have lost data.
    let error = append(&mut log, 3).unwrap_err();
    assert_matches!(error, StorageError::LogFailed { .. });
    let error = log.fsync().unwrap_err();
    assert_matches!(error, StorageError::LogFailed { .. });
    let error = log.roll().unwrap_err();
    assert_matches!(error, StorageError::LogFailed { .. });
    write_snapshot(&disk, 0, Compression::None, &initial_model(), true).unwrap();
    let (recovered, _) = recover_model(&disk.crash(CrashMode::LoseAll)).unwrap();
    assert_eq!(recovered.last_zxid, Zxid(1));
}

#[test]
fn fs_d8_log_fails_but_keeps_acknowledged_writes_when_disk_is_full() {
    let disk = initialized_disk();
    let mut log = open_log(&disk, 0);
    append(&mut log, 1).unwrap();
    let used: usize = ["/log/log.1", "/snap/snapshot.0"]
        .iter()
        .map(|path| disk.content(Path::new(path)).unwrap().len())
        .sum();
    disk.set_capacity(Some(used as u64 + 20));
    let error = append(&mut log, 2).unwrap_err();
    assert_matches!(error, StorageError::Io { .. });
    let error = append(&mut log, 3).unwrap_err();
    assert_matches!(error, StorageError::LogFailed { .. });
    // A snapshot that does not fit leaves no partial file, and the previous snapshot remains
    // usable.
    let (_, model) = recover_model(&disk).unwrap();
    let failed = write_snapshot(&disk, 1, Compression::None, &model, true);
    let error = failed.unwrap_err();
    assert_matches!(error, StorageError::Io { .. });
    assert_eq!(disk.list(Path::new(SNAP)).unwrap(), ["snapshot.0"]);
    assert_eq!(recover_model(&disk).unwrap().0.last_zxid, Zxid(1));
    // If writing an epoch file fails, the file keeps the old epoch.
    disk.set_capacity(None);
    let (mut epochs, _) = open_epochs(&disk, 3).unwrap();
    disk.set_capacity(Some(0));
    assert!(epochs.set_accepted(4).is_err());
    assert_eq!(epochs.accepted(), 3);
    disk.set_capacity(None);
    assert_eq!(open_epochs(&disk, 3).unwrap().0.accepted(), 3);
}

#[test]
fn log_rolls_over_when_preallocated_segment_is_full() {
    let disk = initialized_disk();
    let mut log = open_log(&disk, 4096);
    let mut zxid = 0;
    while disk
        .list(Path::new(LOG))
        .unwrap()
        .iter()
        .filter(|name| name.starts_with("log."))
        .count()
        < 4
    {
        wait_until("a preallocated segment", || log.has_spare());
        zxid += 1;
        append(&mut log, zxid).unwrap();
    }
    for name in disk.list(Path::new(LOG)).unwrap() {
        let size = disk.content(&Path::new(LOG).join(&name)).unwrap().len();
        assert!(size <= 4096, "{name} grew to {size}");
    }
    drop(log);
    let remaining = disk.list(Path::new(LOG)).unwrap();
    assert!(
        remaining.iter().all(|name| name.starts_with("log.")),
        "{remaining:?}"
    );
    assert_eq!(recover_model(&disk).unwrap().0.last_zxid, Zxid(zxid));
}

#[test]
fn group_commit_uses_one_write_and_one_fsync() {
    let disk = empty_disk();
    let mut log = open_log(&disk, 0);
    append(&mut log, 1).unwrap();
    let (writes, syncs) = (disk.write_count(), disk.sync_count());
    let group: Vec<_> = (2..66)
        .map(|zxid| (Zxid(zxid), create(zxid, "/x", &[1; 1024])))
        .collect();
    log.append(group.iter().map(|(zxid, payload)| (*zxid, &payload[..])))
        .unwrap();
    log.fsync().unwrap();
    log.fsync().unwrap();
    assert_eq!(
        (disk.write_count() - writes, disk.sync_count() - syncs),
        (1, 1)
    );
    assert!(log.size() > 64 * 1024);
}

#[test]
fn log_never_fsyncs_when_force_sync_is_disabled() {
    let disk = empty_disk();
    let options = LogOptions {
        force_sync: false,
        size_limit: 1000,
        ..LogOptions::default()
    };
    let mut log = TxnLog::open(Arc::new(disk.clone()), LOG.into(), options);
    for zxid in 1..40 {
        append(&mut log, zxid).unwrap();
    }
    assert_eq!(disk.sync_count(), 0);
    // The size limit (`txnLogSizeLimitInKb`) splits the log into several files.
    assert!(disk.list(Path::new(LOG)).unwrap().len() > 2);
}

#[test]
fn fs_d10_startup_removes_unfinished_log_and_snapshot_files() {
    let disk = MemoryDisk::new();
    for leftover in ["log.spare", "log.new", "snapshot.new", "snapshot.staged-1"] {
        disk.put(
            Path::new(&format!("/version-2/next-{leftover}")),
            &[0; 4096],
        );
    }
    assert_eq!(open_standalone(&disk).unwrap().1.0, Zxid(0));
    let names = disk.list(Path::new("/version-2")).unwrap();
    assert!(!names.iter().any(|it| it.starts_with("next-")), "{names:?}");
}

#[test]
fn fs_d11_purge_keeps_logs_needed_by_oldest_retained_snapshot() {
    let disk = initialized_disk();
    let mut log = open_log(&disk, 0);
    for zxid in 1..=60 {
        append(&mut log, zxid).unwrap();
        if zxid % 10 == 0 {
            let (_, model) = recover_model(&disk).unwrap();
            // Roll the log slightly after the snapshot's zxid, so that recovery from the snapshot
            // needs the older file.
            write_snapshot(&disk, zxid - 2, Compression::None, &model, false).unwrap();
            log.roll().unwrap();
        }
    }
    let removed = purge(&disk, Path::new(SNAP), Path::new(LOG), 3).unwrap();
    assert_eq!(
        disk.list(Path::new(SNAP)).unwrap(),
        ["snapshot.26", "snapshot.30", "snapshot.3a"]
    );
    assert_eq!(
        disk.list(Path::new(LOG)).unwrap(),
        ["log.1f", "log.29", "log.33"]
    );
    assert_eq!(removed.len(), 4 + 3);
    assert!(
        purge(&disk, Path::new(SNAP), Path::new(LOG), 3)
            .unwrap()
            .is_empty()
    );
    for name in ["snapshot.3a", "snapshot.30"] {
        disk.remove(&Path::new(SNAP).join(name)).unwrap();
        assert_eq!(recover_model(&disk).unwrap().0.last_zxid, Zxid(60));
    }
}

#[test]
fn purge_makes_retained_snapshots_durable_before_deleting_old_files() {
    let disk = empty_disk();
    for zxid in 0..4 {
        write_snapshot(&disk, zxid, Compression::None, &initial_model(), true).unwrap();
    }
    // Simulate a snapshot writer that has renamed its file but not yet fsynced the directory.
    let newest = Path::new("/snap/snapshot.3");
    let unsynced = Path::new("/snap/snapshot.4");
    disk.rename(newest, unsynced).unwrap();
    let removed = purge(&disk, Path::new(SNAP), Path::new(LOG), 3).unwrap();
    assert_eq!(removed, [Path::new("/snap/snapshot.0")]);
    let remaining = disk
        .crash(CrashMode::LoseAll)
        .list(Path::new(SNAP))
        .unwrap();
    assert!(
        remaining.contains(&"snapshot.4".to_owned()),
        "{remaining:?}"
    );
}

/// Opens the epoch files for a log that ends in `epoch`, and returns whether they were damaged.
fn open_epochs(disk: &MemoryDisk, epoch: u32) -> Result<(EpochFiles, bool), StorageError> {
    let (disk, mut is_damaged) = (Arc::new(disk.clone()), false);
    let epochs = EpochFiles::open(disk, Path::new(SNAP), Zxid::new(epoch, 1), || {
        is_damaged = true;
        Ok(())
    })?;
    Ok((epochs, is_damaged))
}

#[test]
fn epoch_files_are_durable_and_validated() {
    let disk = empty_disk();
    let (mut epochs, _) = open_epochs(&disk, 2).unwrap();
    epochs.set_accepted(5).unwrap();
    let accepted = Path::new("/snap/acceptedEpoch");
    assert_eq!(
        disk.crash(CrashMode::LoseAll).content(accepted).unwrap(),
        b"5"
    );
    // The accepted, current and staged epochs beside a log in epoch 5, and the resulting accepted
    // epoch, current epoch and damage.
    for (files, expected) in [
        (["", "", ""], Some((5, 5, false))),
        (["7", "6\n", ""], Some((7, 6, false))),
        (["7", "4", "5"], Some((7, 5, false))),
        (["7", "4", ""], Some((7, 5, true))),
        (["7", "\0", ""], Some((7, 5, true))),
        (["7", "", ""], Some((7, 5, true))),
        (["5", "6", ""], None),
        (["five", "5", ""], None),
        (["", "5", ""], None),
    ] {
        let disk = empty_disk();
        let names = ["acceptedEpoch", "currentEpoch", "currentEpoch.tmp"];
        for (name, text) in names.into_iter().zip(files).filter(|it| !it.1.is_empty()) {
            disk.put(&Path::new(SNAP).join(name), text.as_bytes());
        }
        let opened = match open_epochs(&disk, 5) {
            Ok((epochs, is_damaged)) => Some((epochs.accepted(), epochs.current(), is_damaged)),
            Err(StorageError::AcceptedEpochLost { .. }) => None,
            Err(error) => panic!("{files:?}: {error}"),
        };
        assert_eq!(opened, expected, "{files:?}");
    }
}

#[test]
fn fs_d13_data_dir_holds_lock_persists_secret_and_rejects_misplaced_files() {
    let root = tempfile::tempdir().unwrap();
    let (data, logs) = (root.path().join("data"), root.path().join("logs"));
    let dir = DataDir::open(&RealDisk, &data, Some(&logs)).unwrap();
    let error = DataDir::open(&RealDisk, &data, None).unwrap_err();
    assert_matches!(error, StorageError::Locked { .. });
    let secret = open_session_secret(&RealDisk, dir.snap_dir()).unwrap();
    assert_eq!(format!("{secret:?}"), "<hidden>");
    assert!(open_session_secret(&RealDisk, dir.snap_dir()).unwrap() == secret);
    #[cfg(unix)]
    {
        use std::os::unix::fs::MetadataExt as _;
        let file = std::fs::metadata(dir.snap_dir().join("session-secret")).unwrap();
        assert_eq!(file.mode() & 0o777, 0o600);
    }
    let (snap_dir, log_dir) = (dir.snap_dir().to_owned(), dir.log_dir().to_owned());
    drop(dir);
    let assert_misplaced = |path: PathBuf| {
        std::fs::write(&path, b"").unwrap();
        let error = DataDir::open(&RealDisk, &data, Some(&logs)).unwrap_err();
        assert_matches!(&error, StorageError::MisplacedFile { file } if *file == path, "{error}");
        std::fs::remove_file(path).unwrap();
    };
    std::fs::write(snap_dir.join("log.5"), b"").unwrap();
    let error = DataDir::open(&RealDisk, &data, Some(&logs)).unwrap_err();
    assert_matches!(error, StorageError::LogsInDataDir { .. });
    std::fs::remove_file(snap_dir.join("log.5")).unwrap();
    assert_misplaced(log_dir.join("snapshot.5"));
    assert_misplaced(data.join("snapshot.0"));
    DataDir::open(&RealDisk, &data, Some(&logs)).unwrap();
}

#[test]
fn snapshot_and_log_on_real_disk_are_recovered() {
    let root = tempfile::tempdir().unwrap();
    let dir = DataDir::open(&RealDisk, root.path(), None).unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    write_snapshot_to(
        Arc::clone(&disk),
        dir.snap_dir(),
        Zxid(0),
        Compression::Snappy,
        &initial_model(),
        true,
    )
    .unwrap();
    let mut log = TxnLog::open(disk, dir.log_dir().to_owned(), LogOptions::default());
    for zxid in 1..=50 {
        append(&mut log, zxid).unwrap();
    }
    // Recover without closing the log, as after SIGKILL.
    let mut model = Model::default();
    let recovered = Recovery::scan(&RealDisk, dir.snap_dir(), dir.log_dir(), false, &mut model)
        .and_then(Recovery::complete)
        .map(|it| it.report)
        .unwrap();
    assert_eq!(recovered.last_zxid, Zxid(50));
    assert_eq!(model.nodes.len(), 54);
    log.close().unwrap();
}
