//! Tests for recovering data that was written but never fsynced.
//!
//! If the process is killed or an fsync fails, the data stays in the page cache as long as the
//! machine keeps running. A restarted server can therefore read it. Once the server has recovered
//! this data, the data must survive a later power loss.

use std::assert_matches;
use std::sync::Arc;

use zk_proto::Zxid;
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::format::{LogOptions, StorageError, TxnLog};

use super::support::{LOG, create, initialized_disk, recover_model, truncate};

fn open_log(disk: &MemoryDisk, force_sync: bool) -> TxnLog {
    let options = LogOptions {
        preallocate: 0,
        force_sync,
        ..LogOptions::default()
    };
    TxnLog::open(Arc::new(disk.clone()), LOG.into(), options)
}

fn append(log: &mut TxnLog, zxid: i64, data: &[u8]) {
    let payload = create(zxid, &format!("/n{zxid}"), data);
    log.append([(Zxid(zxid), &payload[..])]).unwrap();
}

fn append_and_fsync(log: &mut TxnLog, zxid: i64) -> Result<(), StorageError> {
    append(log, zxid, b"data");
    log.fsync()
}

/// Asserts that all transactions up to `last` are recovered after any kind of power loss.
fn assert_survives_power_loss(disk: &MemoryDisk, last: i64) {
    let modes = [CrashMode::LoseAll, CrashMode::KeepAll].into_iter();
    for mode in modes.chain((0..50).map(CrashMode::Tear)) {
        let (recovered, model) =
            recover_model(&disk.crash(mode)).unwrap_or_else(|error| panic!("{mode:?}: {error}"));
        assert!(recovered.last_zxid >= Zxid(last), "{mode:?}: {recovered:?}");
        for zxid in 1..=last {
            assert!(model.nodes.contains_key(&format!("/n{zxid}")), "{mode:?}");
        }
    }
}

#[test]
fn fs_d1_recovery_fsyncs_entries_left_by_killed_process() {
    let disk = initialized_disk();
    let mut log = open_log(&disk, true);
    append_and_fsync(&mut log, 1).unwrap();
    append(&mut log, 2, b"data");
    append(&mut log, 3, &vec![7; 3 << 20]);
    drop(log);
    // The machine stays up, so recovery sees the entries that were never fsynced.
    assert_eq!(recover_model(&disk).unwrap().0.last_zxid, Zxid(3));
    assert_survives_power_loss(&disk, 3);
    let mut log = open_log(&disk, true);
    append_and_fsync(&mut log, 4).unwrap();
    assert_survives_power_loss(&disk, 4);
}

#[test]
fn fs_d7_recovery_rewrites_entries_after_failed_fsync() {
    let disk = initialized_disk();
    let mut log = open_log(&disk, true);
    append_and_fsync(&mut log, 1).unwrap();
    disk.fail_sync_after(0);
    append_and_fsync(&mut log, 2).unwrap_err();
    drop(log);
    // The failed fsync marked the pages clean, so another fsync alone would succeed without writing
    // them.
    assert_eq!(recover_model(&disk).unwrap().0.last_zxid, Zxid(2));
    let mut log = open_log(&disk, true);
    append_and_fsync(&mut log, 3).unwrap();
    assert_survives_power_loss(&disk, 3);
}

#[test]
fn fs_d7_truncated_entries_do_not_reappear_after_failed_fsync() {
    let disk = initialized_disk();
    let mut log = open_log(&disk, true);
    for zxid in 1..=3 {
        append_and_fsync(&mut log, zxid).unwrap();
    }
    drop(log);
    // The first fsync is for the displaced copy.
    disk.fail_sync_after(1);
    truncate(&disk, Zxid(1)).unwrap_err();
    assert_eq!(recover_model(&disk).unwrap().0.last_zxid, Zxid(1));
    let mut log = open_log(&disk, true);
    append_and_fsync(&mut log, 2).unwrap();
    assert_survives_power_loss(&disk, 2);
}

#[test]
fn fs_d7_recovery_fails_when_its_fsync_fails() {
    let disk = initialized_disk();
    let mut log = open_log(&disk, true);
    append_and_fsync(&mut log, 1).unwrap();
    append(&mut log, 2, b"data");
    drop(log);
    disk.fail_sync_after(0);
    let error = recover_model(&disk).unwrap_err();
    assert_matches!(
        error,
        StorageError::Io {
            action: "fsync",
            ..
        },
        "{error}"
    );
    assert_eq!(recover_model(&disk).unwrap().0.last_zxid, Zxid(2));
    assert_survives_power_loss(&disk, 2);
}

#[test]
fn recovery_fsyncs_logs_written_without_force_sync() {
    let disk = initialized_disk();
    let mut log = open_log(&disk, false);
    for zxid in 1..=20 {
        append_and_fsync(&mut log, zxid).unwrap();
        if zxid % 5 == 0 {
            log.roll().unwrap();
        }
    }
    drop(log);
    recover_model(&disk).unwrap();
    let mut log = open_log(&disk, true);
    append_and_fsync(&mut log, 21).unwrap();
    assert_survives_power_loss(&disk, 21);
}
