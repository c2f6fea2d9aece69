//! Tests for damaged data directories: refusal, repair, displaced files and metadata.
//!
//! The simulator's `damage` module checks whole ensembles.

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use zk_proto::Zxid;
use zk_server_lite::ServerConfig;
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::format::{Disk, LogReader, Loss, StorageError};
use zk_server_lite::storage::store::{Store, repair};
use zk_zab::{Epoch, RecoveredState, Txn, Write};

use super::member_store::{append, begin_epoch, empty_snapshot, log_path, three_epochs};
use super::support::{create, stage};

pub(super) const LOG: &str = "/version-2/log.1";
const MANIFEST: &str = "/version-2/txnLogState";
/// The first write of a damaged member that has found a leader.
pub(super) const START_SYNC: Write = Write::MayHaveLostLog(true);

pub(super) fn config() -> ServerConfig {
    let mut config = ServerConfig::default();
    config.pre_alloc_kb = 0;
    config
}

/// Opens a standalone server, and returns its last zxid and the number of nodes that it created.
pub(super) fn open_standalone(disk: &MemoryDisk) -> Result<(Store, (Zxid, usize)), StorageError> {
    let (store, database, _) =
        Store::open_standalone(Arc::new(disk.clone()), Path::new("/"), &config())?;
    let tree = database.tree;
    Ok((store, (tree.last_zxid(), tree.node_count() - 4)))
}

pub(super) fn open_member(disk: &MemoryDisk) -> Result<(Store, RecoveredState), StorageError> {
    let (store, _, state) = Store::open_member(Arc::new(disk.clone()), Path::new("/"), &config())?;
    Ok((store, state))
}

pub(super) fn open_store(disk: &MemoryDisk, is_member: bool) -> Store {
    match is_member {
        true => open_member(disk).unwrap().0,
        false => open_standalone(disk).unwrap().0,
    }
}

pub(super) fn last_zxid(state: &RecoveredState) -> Zxid {
    state.txns.last().map_or(state.base_zxid, |txn| txn.zxid)
}

pub(super) fn log_creates(store: &mut Store, count: i64, size: usize) {
    for zxid in 1..=count {
        let bytes = create(zxid, &format!("/n{zxid}"), &vec![7; size]);
        let zxid = Zxid(zxid);
        store.write([Write::Append(Txn { zxid, bytes })]).unwrap();
    }
}

pub(super) fn edit(disk: &MemoryDisk, path: impl AsRef<Path>, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = disk.content(path.as_ref()).unwrap();
    change(&mut bytes);
    disk.put(path.as_ref(), &bytes);
}

pub(super) fn flip_last_entry(log: &mut [u8]) {
    *log.iter_mut()
        .rev()
        .skip_while(|it| **it == 0)
        .nth(9)
        .unwrap() ^= 1;
}

/// Returns the contents of the files in the directories whose names start with `prefix`.
pub(super) fn files(disk: &MemoryDisk, prefix: &str) -> BTreeMap<PathBuf, Vec<u8>> {
    let dirs = disk.list(Path::new("/")).unwrap_or_default().into_iter();
    let dirs = dirs.filter(|name| name.starts_with(prefix));
    let paths = dirs.map(|name| Path::new("/").join(name)).flat_map(|dir| {
        let names = disk.list(&dir).unwrap().into_iter();
        names.map(move |name| dir.join(name))
    });
    (paths.map(|path| (path.clone(), disk.content(&path).unwrap()))).collect()
}

pub(super) fn displaced_txns(disk: &MemoryDisk) -> u64 {
    let mut count = 0;
    for path in files(disk, "displaced-").into_keys() {
        let mut reader = LogReader::open(disk, &path).unwrap();
        loop {
            match reader.next_entry().unwrap() {
                Some(_) => count += 1,
                None if reader.skip_damage() => {}
                None => break,
            }
        }
    }
    count
}

pub(super) fn accept(disk: &MemoryDisk) -> Loss {
    repair(disk, Path::new("/"), None, true).unwrap().loss
}

#[test]
fn standalone_server_refuses_a_zeroed_sector_until_it_is_repaired() {
    for (size, is_clean_stop) in [(1500, true), (1500, false), (100, true), (100, false)] {
        let disk = MemoryDisk::new();
        let (mut store, _) = open_standalone(&disk).unwrap();
        log_creates(&mut store, 500, size);
        if is_clean_stop {
            store.close().unwrap();
        }
        edit(&disk, LOG, |log| log[8192..8704].fill(0));
        let before = files(&disk, "");
        let error = open_standalone(&disk).unwrap_err().to_string();
        assert!(error.contains("log.1 is corrupt"), "{error}");
        assert!(error.contains("`zk repair --apply /`"), "{error}");
        assert!(files(&disk, "") == before, "a refusal changed files");

        let loss = accept(&disk);
        assert_eq!(loss.last_known_zxid, Zxid(500));
        assert!(loss.readable_txns > 450, "{loss:?}");
        // The lost zxids are not used again, even after another restart.
        for _ in 0..2 {
            let kept = loss.last_good_zxid.0 as usize;
            assert_eq!(
                open_standalone(&disk).unwrap().1,
                (Zxid::new(1000, 0), kept)
            );
            assert_eq!(displaced_txns(&disk), loss.readable_txns);
        }
    }
}

#[test]
fn standalone_server_notices_any_lost_end_after_a_clean_stop() {
    let original = MemoryDisk::new();
    let (mut store, _) = open_standalone(&original).unwrap();
    log_creates(&mut store, 4, 10);
    store.close().unwrap();
    let len = original.content(Path::new(LOG)).unwrap().len();
    for (kept, padded) in (0..len).flat_map(|kept| [(kept, kept), (kept, len)]) {
        let disk = original.crash(CrashMode::KeepAll);
        edit(&disk, LOG, |log| {
            log.truncate(kept);
            log.resize(padded, 0);
        });
        let result = open_standalone(&disk);
        assert_matches!(result, Err(StorageError::Refused { .. }), "{kept}");
    }
}

#[test]
fn repair_of_damaged_metadata_loses_nothing() {
    let original = MemoryDisk::new();
    log_creates(&mut open_standalone(&original).unwrap().0, 3, 10);
    for file in [MANIFEST, "/version-2/txnLogToken"] {
        // The last byte is a newline.
        for len in 0..original.content(Path::new(file)).unwrap().len() - 1 {
            let disk = original.crash(CrashMode::KeepAll);
            edit(&disk, file, |bytes| bytes.truncate(len));
            open_standalone(&disk).unwrap_err();
            accept(&disk);
            assert_eq!(open_standalone(&disk).unwrap().1.1, 3, "{file} at {len}");
        }
    }
}

/// Returns disks with three transactions in `log.1`, after each kind of change, and how many it keeps.
fn changed_histories(is_member: bool) -> Vec<(MemoryDisk, usize)> {
    let original = MemoryDisk::new();
    let mut store = open_store(&original, is_member);
    store.write([Write::MayHaveLostLog(false)]).unwrap();
    log_creates(&mut store, 3, 10);
    let changes = [
        (&[][..], 2),
        (&["log.1"], 0),
        (&["log.1", "snapshot.0"], 0),
        (&["log.1", "txnLogToken", "txnLogWatermark"], 0),
        (&["snapshot.0"], 3),
        (&["snapshot.0", "txnLogState"], 3),
    ];
    Vec::from(changes.map(|(removed, kept)| {
        let disk = original.crash(CrashMode::KeepAll);
        if removed.is_empty() {
            edit(&disk, LOG, |log| {
                log.truncate(16 + (log.len() - 16) / 3 * 2)
            });
        }
        for name in removed {
            disk.remove(&Path::new("/version-2").join(name)).unwrap();
        }
        (disk.crash(CrashMode::KeepAll), kept)
    }))
}

/// Returns the disks that a crash at each step of `start` can leave, and finally the complete one.
pub(super) fn interruptions(
    disk: &MemoryDisk,
    start: impl Fn(&MemoryDisk) -> bool,
) -> Vec<MemoryDisk> {
    let mut disks = Vec::new();
    for steps in 0.. {
        let disk = disk.crash(CrashMode::KeepAll);
        disk.power_off_after(steps);
        let is_done = start(&disk);
        disks.extend([CrashMode::LoseAll, CrashMode::Tear(steps)].map(|it| disk.crash(it)));
        if is_done {
            break;
        }
    }
    disks
}

#[test]
fn one_command_accepts_any_change_to_a_standalone_server() {
    let member = MemoryDisk::new();
    drop(three_epochs(&member));
    for (disk, kept) in changed_histories(false).into_iter().chain([(member, 6)]) {
        let before = files(&disk, "");
        let error = open_standalone(&disk).unwrap_err().to_string();
        assert!(error.contains("`zk repair --apply /`"), "{error}");
        assert!(files(&disk, "") == before);
        accept(&disk);
        for disk in interruptions(&disk, |disk| open_standalone(disk).is_ok()) {
            for _ in 0..2 {
                let (zxid, nodes) = open_standalone(&disk).unwrap().1;
                assert!(
                    zxid.epoch() >= 1000 && nodes == kept,
                    "{error}: {zxid}, {nodes}"
                );
            }
        }
    }
}

#[test]
fn one_command_accepts_any_change_to_a_member() {
    for (disk, kept) in changed_histories(true) {
        // The command works before and after the member has noticed.
        let noticed = disk.crash(CrashMode::KeepAll);
        let state = open_member(&noticed).unwrap().1;
        assert!(state.may_have_lost_log);
        assert_eq!(state.repair_command, "zk repair --apply /");
        for disk in [disk, noticed] {
            accept(&disk);
            for disk in interruptions(&disk, |disk| open_member(disk).is_ok()) {
                let state = open_member(&disk).unwrap().1;
                assert_eq!(last_zxid(&state).0, kept as i64);
                assert!(state.consent >= Some(Epoch(1000)));
                assert_eq!(state.accepted_epoch, Epoch(0), "it could not join a leader");
            }
        }
    }
}

#[test]
fn consent_applies_once_and_only_to_the_history_that_was_shown() {
    let disk = MemoryDisk::new();
    let (mut store, _) = open_standalone(&disk).unwrap();
    accept(&disk);
    log_creates(&mut store, 3, 10);
    let damaged = disk.crash(CrashMode::KeepAll);
    edit(&damaged, LOG, |log| flip_last_entry(log));
    open_standalone(&damaged).unwrap_err();
    assert_eq!(open_standalone(&disk).unwrap().1, (Zxid(3), 3));
    disk.remove(Path::new(LOG)).unwrap();
    open_standalone(&disk).unwrap_err();
}

#[test]
fn restoring_one_backup_twice_reuses_no_zxid() {
    let disk = MemoryDisk::new();
    log_creates(&mut open_standalone(&disk).unwrap().0, 3, 10);
    let backup = files(&disk, "version-2");
    for epoch in [1000, 2000] {
        (files(&disk, "version-2").keys()).for_each(|path| disk.remove(path).unwrap());
        (backup.iter()).for_each(|(path, bytes)| disk.put(path, bytes));
        accept(&disk);
        assert_eq!(open_standalone(&disk).unwrap().1, (Zxid::new(epoch, 0), 3));
    }
}

#[test]
fn printed_command_is_quoted_and_names_both_directories() {
    let (disk, mut config) = (MemoryDisk::new(), config());
    config.data_log_dir = Some("/ann's logs".into());
    let opened = Store::open_member(Arc::new(disk), Path::new("/data"), &config);
    let expected = r"zk repair --apply /data --log-dir '/ann'\''s logs'";
    assert_eq!(opened.unwrap().2.repair_command, expected);
}

#[test]
fn l1_initialize_file_does_not_let_an_epoch_outlive_its_history() {
    let disk = MemoryDisk::new();
    drop(three_epochs(&disk));
    edit(&disk, log_path(1), |log| log[..100].fill(0));
    disk.put(Path::new("/initialize"), b"");
    let (_, state) = open_member(&disk).unwrap();
    assert!(state.may_have_lost_log && state.consent.is_some());
}

#[test]
fn member_keeps_only_its_verified_prefix_wherever_its_repair_is_interrupted() {
    let original = MemoryDisk::new();
    let mut store = three_epochs(&original);
    store.write([Write::MayHaveLostLog(false)]).unwrap();
    edit(&original, log_path(2), |log| flip_last_entry(log));
    for steps in 0.. {
        let disk = original.crash(CrashMode::KeepAll);
        disk.power_off_after(steps);
        let is_done =
            open_member(&disk).is_ok_and(|(mut store, _)| store.write([START_SYNC]).is_ok());
        for crash in [
            CrashMode::LoseAll,
            CrashMode::KeepAll,
            CrashMode::Tear(steps),
        ] {
            let disk = disk.crash(crash);
            let (mut store, state) = open_member(&disk).unwrap();
            store.write([START_SYNC]).unwrap();
            let found = (last_zxid(&state), state.last_known_zxid);
            assert_eq!(found, (Zxid::new(2, 1), Zxid::new(3, 2)), "{steps}");
            assert!(state.may_have_lost_log, "{crash:?} after {steps} steps");
            assert_eq!(displaced_txns(&disk), 2, "{crash:?} after {steps} steps");
        }
        if is_done {
            break;
        }
    }
}

/// The same files may be unusual on every member, and the operator may want to go back.
#[test]
fn member_does_not_repair_files_that_only_apache_has_used() {
    let disk = MemoryDisk::new();
    drop(three_epochs(&disk));
    for file in [MANIFEST, "/version-2/txnLogToken"] {
        disk.remove(Path::new(file)).unwrap();
    }
    edit(&disk, log_path(2), |log| flip_last_entry(log));
    let before = files(&disk, "");
    let result = open_member(&disk);
    assert_matches!(result, Err(StorageError::Refused { .. }));
    assert!(files(&disk, "") == before);
}

#[test]
fn directory_from_before_the_watermark_is_upgraded_in_place() {
    for (fields, is_lost) in [
        ("last=300000001 open=300000001:99", false),
        ("last=300000002 lost=0", true),
        ("last=300000001 open=300000001:99 fsync=no", true),
        ("last=400000001 open=400000001:99", true),
    ] {
        let disk = MemoryDisk::new();
        drop(three_epochs(&disk));
        disk.put(Path::new(MANIFEST), format!("token=7 {fields}").as_bytes());
        disk.put(Path::new("/version-2/txnLogToken"), b"7");
        disk.remove(Path::new("/version-2/txnLogWatermark"))
            .unwrap();
        let (mut store, state) = open_member(&disk).unwrap();
        store.write(is_lost.then_some(START_SYNC)).unwrap();
        let found = (last_zxid(&state), state.may_have_lost_log);
        assert_eq!(found, (Zxid::new(3, 2), is_lost), "{fields}");
        // The upgrade recorded where each epoch ends.
        disk.remove(&log_path(2)).unwrap();
        assert_eq!(last_zxid(&open_member(&disk).unwrap().1), Zxid::new(1, 2));
    }
}

#[test]
fn restart_replaces_no_unchanged_metadata_and_a_failing_disk_overwrites_nothing() {
    let disk = MemoryDisk::new();
    let mut store = three_epochs(&disk);
    store.write([append(3, 3, "")]).unwrap();
    drop(store);
    let (before, writes) = (files(&disk, ""), disk.write_count());
    disk.fail_sync_after(0);
    open_member(&disk).unwrap_err();
    assert_eq!((files(&disk, ""), disk.write_count()), (before, writes));

    open_member(&disk).unwrap();
    let writes = disk.write_count();
    open_member(&disk).unwrap();
    assert_eq!(disk.write_count(), writes);
}

#[test]
fn leader_serves_no_diff_across_damage() {
    let cut_last_entry = |log: &mut Vec<u8>| log.truncate(16 + (log.len() - 16) / 2);
    let flip = |log: &mut Vec<u8>| flip_last_entry(log);
    for damage in [flip, cut_last_entry, Vec::clear] {
        let disk = MemoryDisk::new();
        let mut store = three_epochs(&disk);
        edit(&disk, log_path(2), damage);
        assert_eq!(store.read_log(Zxid::new(1, 1), false), None);
        // A learner that got part of a DIFF must not be offered the same again.
        assert_eq!(store.read_log(Zxid::new(3, 1), false), None);
    }
}

#[test]
fn snapshot_install_displaces_many_logs_with_few_fsyncs() {
    let (disk, mut config) = (MemoryDisk::new(), config());
    config.txn_log_size_limit_kb = 1;
    let (mut store, ..) =
        Store::open_standalone(Arc::new(disk.clone()), Path::new("/"), &config).unwrap();
    log_creates(&mut store, 100, 1100);
    let fsyncs = || disk.sync_count() + disk.dir_sync_count();
    let before = fsyncs();
    stage(&mut store, &empty_snapshot()).unwrap();
    store
        .write([Write::InstallSnapshot(Zxid(101), Default::default())])
        .unwrap();
    assert!(fsyncs() - before < 15, "{}", fsyncs() - before);
    assert_eq!(files(&disk, "displaced-").len(), 101);
}

#[test]
fn displaced_files_expire_after_a_week() {
    let disk = MemoryDisk::new();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let [old, recent] = [8, 6].map(|days| format!("/displaced-{}", now.as_secs() - days * 86_400));
    for set in [&old, &recent] {
        disk.put(&Path::new(set).join("log.1"), b"x");
    }
    let (mut store, _) = open_member(&disk).unwrap();
    // Later syncs do not evict the first copy.
    store.write(begin_epoch(1)).unwrap();
    for _ in 0..20 {
        (store.write([append(1, 1, ""), Write::Truncate(Zxid(0))])).unwrap();
    }
    assert!(disk.list(Path::new(&old)).is_err());
    assert_eq!(disk.list(Path::new(&recent)).unwrap(), ["log.1"]);
    assert_eq!(displaced_txns(&disk), 20);
}
