//! Tests that a server comes back by itself unless an acknowledged write was damaged.

use std::assert_matches;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use zk_proto::Zxid;
use zk_proto::jute::Encode as _;
use zk_proto::txn::TxnDigest;
use zk_server_lite::ServerConfig;
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::format::{Discard, Disk, LogOptions, Recovery, StorageError, TxnLog};
use zk_server_lite::storage::store::Store;
use zk_zab::{Txn, Write};

use super::damage::{
    LOG, config, displaced_txns, edit, files, last_zxid, log_creates, open_member, open_standalone,
    open_store,
};
use super::member_store::{append, begin_epoch, empty_snapshot, log_path, three_epochs};
use super::support::{create, stage};

const WATERMARK: &str = "/version-2/txnLogWatermark";
const PAGE: usize = 4096;

fn batch(zxids: std::ops::RangeInclusive<i64>, data: &[u8]) -> Vec<Write> {
    let append = |zxid| {
        let (zxid, bytes) = (Zxid(zxid), create(zxid, &format!("/n{zxid}"), data));
        Write::Append(Txn { zxid, bytes })
    };
    zxids.map(append).collect()
}

fn len(disk: &MemoryDisk, path: &str) -> usize {
    disk.content(Path::new(path)).unwrap().len()
}

fn used_bytes(disk: &MemoryDisk, prefix: &str) -> u64 {
    files(disk, prefix).values().map(|it| it.len() as u64).sum()
}

/// Returns a disk with 20 acknowledged transactions and 20 that were never fsynced, and the offset
/// at which those start.
fn interrupted_batch(is_member: bool, data: &[u8]) -> (MemoryDisk, usize) {
    let disk = MemoryDisk::new();
    let mut store = open_store(&disk, is_member);
    store.write([Write::MayHaveLostLog(false)]).unwrap();
    log_creates(&mut store, 20, 10);
    let acknowledged = len(&disk, LOG);
    disk.power_off_after(1);
    store.write(batch(21..=40, data)).unwrap_err();
    (disk.crash(CrashMode::KeepAll), acknowledged)
}

/// Returns the last zxid if the server would serve and vote.
fn serves(disk: &MemoryDisk, is_member: bool) -> Option<Zxid> {
    if is_member {
        let state = open_member(disk).unwrap().1;
        return (!state.may_have_lost_log).then(|| last_zxid(&state));
    }
    match open_standalone(disk) {
        Err(StorageError::Refused { .. }) => None,
        opened => Some(opened.unwrap().1.0),
    }
}

#[test]
fn torn_batch_is_displaced_whatever_its_bytes_look_like() {
    // Node data can also be the very entries that come next.
    let (template, start) = interrupted_batch(false, b"");
    let forged = template.content(Path::new(LOG)).unwrap().split_off(start);
    for data in [&[b'B'; 1000][..], &[0; 1000], &forged] {
        for is_member in [false, true] {
            let (original, start) = interrupted_batch(is_member, data);
            for page in (0..len(&original, LOG)).step_by(PAGE).take(5) {
                for is_cut in [false, true] {
                    let disk = original.crash(CrashMode::LoseAll);
                    edit(&disk, LOG, |log| match is_cut {
                        true => log.truncate(page + PAGE),
                        false => log[page.max(start)..page + PAGE].fill(0),
                    });
                    let last = serves(&disk, is_member).expect("the server stays down");
                    assert!((20..40).contains(&last.0), "page at {page}: {last}");
                    assert_eq!(files(&disk, "displaced-").len(), 1);
                    assert!(is_cut || displaced_txns(&disk) > 0);
                    assert_eq!(serves(&disk, is_member), Some(last));
                }
            }
        }
    }
}

#[test]
fn any_damage_to_an_acknowledged_write_is_detected_after_a_kill() {
    for is_member in [false, true] {
        let (original, end) = interrupted_batch(is_member, b"");
        for at in (end - 200..end).step_by(testkit::scaled(7, 1)) {
            for damage in ["flip", "zeros", "cut"] {
                let disk = original.crash(CrashMode::KeepAll);
                edit(&disk, LOG, |log| match damage {
                    "flip" => log[at] ^= 1,
                    "zeros" => log[at..].fill(0),
                    _ => log.truncate(at),
                });
                assert_eq!(serves(&disk, is_member), None, "{damage} at byte {at}");
            }
        }
    }
}

#[test]
fn more_invalid_data_than_can_be_unsynced_is_damage_whatever_the_watermark_says() {
    for is_member in [false, true] {
        let original = MemoryDisk::new();
        let mut store = open_store(&original, is_member);
        store.write([Write::MayHaveLostLog(false)]).unwrap();
        log_creates(&mut store, 20, 10);
        let start = len(&original, LOG);
        let stale = original.content(Path::new(WATERMARK)).unwrap();
        store.write(batch(21..=31, &[7; 100_000])).unwrap();
        original.put(Path::new(WATERMARK), &stale);
        for damage in ["payload", "length", "garbage"] {
            let disk = original.crash(CrashMode::KeepAll);
            edit(&disk, LOG, |log| match damage {
                "payload" => log[start + 100] ^= 1,
                "length" => log[start + 8] ^= 1,
                _ => log[start..].fill(0x55),
            });
            assert_eq!(serves(&disk, is_member), None, "{damage}");
        }
        // The last ten entries fit in one write.
        edit(&original, LOG, |log| log[start + 150_000] ^= 1);
        assert_eq!(serves(&original, is_member), Some(Zxid(21)));
    }
}

#[test]
fn one_large_entry_can_be_torn_even_if_it_loses_its_length_and_imitates_others() {
    let (template, start) = interrupted_batch(false, b"");
    let mut data = vec![7; 1_100_000];
    data.extend(&template.content(Path::new(LOG)).unwrap()[start..]);
    let disk = MemoryDisk::new();
    let mut store = open_store(&disk, false);
    log_creates(&mut store, 20, 10);
    let watermark = disk.content(Path::new(WATERMARK)).unwrap();
    store.write(batch(21..=21, &data)).unwrap();
    disk.put(Path::new(WATERMARK), &watermark);
    let torn = disk.crash(CrashMode::KeepAll);
    edit(&torn, LOG, |log| log[start..PAGE].fill(0));
    assert_eq!(serves(&torn, false), Some(Zxid(20)));

    // The entry does not raise the limit for later ones.
    let next = len(&disk, LOG);
    store.write(batch(22..=23, &vec![7; 540_000])).unwrap();
    disk.put(Path::new(WATERMARK), &watermark);
    edit(&disk, LOG, |log| log[next + 100] ^= 1);
    assert_eq!(serves(&disk, false), None);
}

/// A directory from before the watermark existed looks the same.
#[test]
fn missing_or_damaged_watermark_neither_stops_the_server_nor_hides_damage() {
    for is_removed in [false, true] {
        let (disk, _) = interrupted_batch(false, b"");
        match is_removed {
            true => disk.remove(Path::new(WATERMARK)).unwrap(),
            false => edit(&disk, WATERMARK, |it| it[40] ^= 1),
        }
        let damaged = disk.crash(CrashMode::KeepAll);
        edit(&damaged, LOG, |log| log[512..1024].fill(0));
        assert_eq!(serves(&damaged, false), None);
        assert_eq!(serves(&disk, false), Some(Zxid(40)));
    }
}

#[test]
fn watermark_of_a_truncated_log_does_not_apply_to_its_namesake() {
    let disk = MemoryDisk::new();
    let mut store = open_member(&disk).unwrap().0;
    store.write([Write::MayHaveLostLog(false)]).unwrap();
    log_creates(&mut store, 9, 10);
    let stale = disk.content(Path::new(WATERMARK)).unwrap();
    store.write([Write::Truncate(Zxid(0))]).unwrap();
    log_creates(&mut store, 2, 10);
    disk.put(Path::new(WATERMARK), &stale);
    assert_eq!(serves(&disk, true), Some(Zxid(2)));
}

#[test]
fn snapshot_replaces_a_missing_log_only_if_the_log_was_sealed() {
    for is_sealed in [false, true] {
        let disk = MemoryDisk::new();
        let mut store = open_member(&disk).unwrap().0;
        store.write([Write::MayHaveLostLog(false)]).unwrap();
        log_creates(&mut store, 9, 10);
        let snapshot = disk.content(Path::new("/version-2/snapshot.0")).unwrap();
        disk.put(Path::new("/version-2/snapshot.9"), &snapshot);
        if is_sealed {
            store.close().unwrap();
        } else {
            // After a power failure, the watermark can lag behind an acknowledged write.
            let stale = disk.content(Path::new(WATERMARK)).unwrap();
            store.write(batch(10..=10, b"")).unwrap();
            disk.put(Path::new(WATERMARK), &stale);
        }
        let disk = disk.crash(CrashMode::KeepAll);
        disk.remove(Path::new(LOG)).unwrap();
        assert_eq!(serves(&disk, true), is_sealed.then_some(Zxid(9)));
    }
}

#[test]
fn server_starts_on_a_full_disk_and_keeps_the_torn_write() {
    for is_member in [false, true] {
        let (disk, start) = interrupted_batch(is_member, &[7; 1000]);
        edit(&disk, LOG, |log| log[start..PAGE].fill(0));
        let log = disk.content(Path::new(LOG));
        disk.set_capacity(Some(used_bytes(&disk, "")));
        assert_eq!(serves(&disk, is_member), Some(Zxid(20)));
        let mut store = open_store(&disk, is_member);
        assert_eq!(disk.content(Path::new(LOG)), log);

        disk.set_capacity(None);
        store.write(batch(21..=22, b"other")).unwrap();
        let disk = disk.crash(CrashMode::LoseAll);
        assert_eq!(serves(&disk, is_member), Some(Zxid(22)));
    }
}

#[test]
fn autopurge_makes_room_before_the_first_write() {
    let (disk, mut config) = (MemoryDisk::new(), config());
    let snapshot = {
        drop(three_epochs(&disk));
        disk.content(Path::new("/version-2/snapshot.0")).unwrap()
    };
    for name in ["200000001", "200000002", "300000001"] {
        disk.put(Path::new(&format!("/version-2/snapshot.{name}")), &snapshot);
    }
    disk.set_capacity(Some(used_bytes(&disk, "")));
    config.purge_interval = Duration::from_hours(1);
    let opened = Store::open_member(Arc::new(disk.clone()), Path::new("/"), &config);
    let mut store = opened.unwrap().0;
    store.write(begin_epoch(4)).unwrap();
    store.write([append(4, 1, "")]).unwrap();
}

#[test]
fn purge_at_startup_keeps_the_only_valid_snapshot() {
    for retain in [0, 3, usize::MAX] {
        let (disk, mut config) = (MemoryDisk::new(), config());
        drop(three_epochs(&disk));
        let valid = Path::new("/version-2/snapshot.0");
        // The end marker is intact, so the purge cannot tell that these are corrupt.
        let mut corrupt = disk.content(valid).unwrap();
        corrupt[0] ^= 1;
        for name in ["200000001", "200000002", "300000001"] {
            disk.put(Path::new(&format!("/version-2/snapshot.{name}")), &corrupt);
        }
        config.purge_interval = Duration::from_hours(1);
        config.snap_retain_count = retain;
        Store::open_member(Arc::new(disk.clone()), Path::new("/"), &config).unwrap();
        assert!(disk.content(valid).is_some(), "retaining {retain}");
    }
}

/// Recovery reads more of Apache ZooKeeper's files than the purge keeps.
#[test]
fn first_start_on_files_of_apache_can_purge() {
    let (disk, mut config) = (apache_member(&[&[1], &[2], &[3], &[4], &[5, 6]]), config());
    let snapshot = disk.content(Path::new("/version-2/snapshot.0")).unwrap();
    for counter in 3..=5 {
        disk.put(
            Path::new(&format!("/version-2/snapshot.10000000{counter}")),
            &snapshot,
        );
    }
    config.purge_interval = Duration::from_hours(1);
    let opened = Store::open_member(Arc::new(disk.clone()), Path::new("/"), &config);
    assert_eq!(last_zxid(&opened.unwrap().2), Zxid::new(1, 6));
    assert_eq!(disk.content(Path::new("/version-2/log.100000002")), None);
}

#[test]
fn snapshot_install_keeps_only_what_the_snapshot_may_lack() {
    let at = Zxid::new;
    // A whole history is kept if there is room for it, because only that can be restored.
    for (ends, capacity, kept) in [
        ("300000009", None, 0),
        ("300000001", None, 6),
        ("300000001", Some(10_000), 1),
        ("200000002", Some(10_000), 6),
        ("", Some(10_000), 6),
    ] {
        let disk = MemoryDisk::new();
        let mut store = three_epochs(&disk);
        disk.set_capacity(capacity);
        stage(&mut store, &empty_snapshot()).unwrap();
        let install = Write::InstallSnapshot(at(3, 9), ends.parse().unwrap());
        store.write([install]).unwrap();
        assert_eq!(displaced_txns(&disk), kept, "{ends} {capacity:?}");
        assert_eq!(files(&disk, "displaced-").is_empty(), kept == 0);
        let mut names = disk.list(Path::new("/version-2")).unwrap();
        names.retain(|name| name.starts_with("log.") || name.starts_with("snapshot."));
        assert_eq!(names, ["snapshot.300000009"]);
        assert_eq!(open_member(&disk).unwrap().1.epoch_ends.to_string(), ends);
    }
}

#[test]
fn snapshot_install_purges_the_displaced_history_only_up_to_a_valid_snapshot() {
    for is_corrupt in [false, true] {
        let (disk, mut config) = (MemoryDisk::new(), config());
        drop(three_epochs(&disk));
        let mut newest = disk.content(Path::new("/version-2/snapshot.0")).unwrap();
        newest[0] ^= u8::from(is_corrupt);
        disk.put(Path::new("/version-2/snapshot.300000001"), &newest);
        config.purge_interval = Duration::from_hours(1);
        let opened = Store::open_member(Arc::new(disk.clone()), Path::new("/"), &config);
        let mut store = opened.unwrap().0;
        // Too small for the whole history.
        disk.set_capacity(Some(10_000));
        stage(&mut store, &empty_snapshot()).unwrap();
        let install = Write::InstallSnapshot(Zxid::new(3, 9), Default::default());
        store.write([install]).unwrap();
        assert_eq!(displaced_txns(&disk), if is_corrupt { 6 } else { 2 });
    }
}

#[test]
fn epoch_ends_outlive_a_purge_but_not_an_interrupted_restore() {
    let original = MemoryDisk::new();
    drop(three_epochs(&original));
    let snapshot = original
        .content(Path::new("/version-2/snapshot.0"))
        .unwrap();
    for (name, ends) in [
        ("300000002", "100000002,200000002,300000002"),
        ("300000003", ""),
    ] {
        let disk = original.crash(CrashMode::KeepAll);
        disk.put(Path::new(&format!("/version-2/snapshot.{name}")), &snapshot);
        (1..=2).for_each(|epoch| disk.remove(&log_path(epoch)).unwrap());
        assert_eq!(open_member(&disk).unwrap().1.epoch_ends.to_string(), ends);
    }
}

#[test]
fn displaced_files_do_not_fill_a_small_volume() {
    let disk = MemoryDisk::new();
    disk.set_capacity(Some(100_000));
    let mut store = open_member(&disk).unwrap().0;
    for round in 1..=30 {
        store.write(batch(1..=1, &[round; 8000])).unwrap();
        store.write([Write::Truncate(Zxid(0))]).unwrap();
    }
    let kept = files(&disk, "displaced-").into_values();
    assert_eq!(Vec::from_iter(kept.map(|log| log[4000])), [1, 2, 3, 4, 30]);
}

#[test]
fn standalone_server_without_force_sync_starts_on_whatever_a_power_failure_leaves() {
    let (disk, mut config) = (MemoryDisk::new(), ServerConfig::default());
    (config.force_sync, config.txn_log_size_limit_kb) = (false, 8);
    let open =
        |disk: &MemoryDisk| Store::open_standalone(Arc::new(disk.clone()), Path::new("/"), &config);
    let mut store = open(&disk).unwrap().0;
    log_creates(&mut store, 40, 500);
    for seed in 0..20 {
        let opened = open(&disk.crash(CrashMode::Tear(seed)));
        let (_, database, _) = opened.unwrap_or_else(|it| panic!("seed {seed}: {it}"));
        assert!(
            database.tree.last_zxid() > Zxid(40),
            "seed {seed}: zxids go backward"
        );
    }
    // Without a reboot, the same bytes are damage.
    let killed = disk.crash(CrashMode::KeepAll);
    edit(&killed, LOG, |log| log[512..1024].fill(0));
    assert_matches!(open(&killed), Err(StorageError::Refused { .. }));

    store.close().unwrap();
    let (_, database, _) = open(&disk.crash(CrashMode::LoseAll)).unwrap();
    assert_eq!(database.tree.last_zxid(), Zxid(40));
}

/// Returns a member with these logs, as Apache ZooKeeper may leave them. 5 is 1:5, and 25 is 2:5.
fn apache_member(logs: &[&[u32]]) -> MemoryDisk {
    let disk = MemoryDisk::new();
    let mut store = open_member(&disk).unwrap().0;
    store.write(begin_epoch(2)).unwrap();
    for numbers in logs {
        let appends = numbers
            .iter()
            .map(|it| append((it / 10).max(1), it % 10, ""));
        store.write(appends).unwrap();
        store.start_snapshot().unwrap();
    }
    for file in ["txnLogState", "txnLogToken", "txnLogWatermark"] {
        disk.remove(&Path::new("/version-2").join(file)).unwrap();
    }
    disk
}

/// `log.100000003` was written last, and 1:6 was never committed.
#[test]
fn history_may_end_in_a_file_that_does_not_sort_last() {
    for snapshot in ["0", "100000004", "100000005", "200000001"] {
        let disk = apache_member(&[&[1, 2, 3, 4], &[5, 6, 2], &[3, 4, 5, 21, 22]]);
        let empty = disk.content(Path::new("/version-2/snapshot.0")).unwrap();
        disk.put(
            Path::new(&format!("/version-2/snapshot.{snapshot}")),
            &empty,
        );
        for _ in 0..2 {
            assert_eq!(serves(&disk, true), Some(Zxid::new(2, 2)), "{snapshot}");
        }
    }
}

#[test]
fn repeated_entries_are_skipped_and_do_not_survive_a_truncation() {
    for logs in [
        &[&[1, 2, 3, 4, 5, 3, 4, 5, 6][..]][..],
        &[&[1, 2, 3, 4, 2, 5, 3, 6, 4]],
        &[&[1, 2, 3, 4, 5], &[3, 4, 5, 6]],
        &[&[1, 2, 3, 4, 5, 6], &[3]],
    ] {
        let disk = apache_member(logs);
        let (mut store, state) = open_member(&disk).unwrap();
        let counters = Vec::from_iter(state.txns.iter().map(|it| it.zxid.counter()));
        assert_eq!(counters, [1, 2, 3, 4, 5, 6], "{logs:?}");
        assert!(!state.may_have_lost_log);
        store.write([Write::Truncate(Zxid::new(1, 4))]).unwrap();
        assert_eq!(store.rebuild().unwrap().tree.last_zxid(), Zxid::new(1, 4));
    }
}

#[test]
fn member_resyncs_if_apache_skipped_zxids() {
    let state = open_member(&apache_member(&[&[1, 2, 5, 6]])).unwrap().1;
    assert_eq!(last_zxid(&state), Zxid::new(1, 2));
    assert!(state.may_have_lost_log);
}

/// Apache ZooKeeper leaves a torn write in place, and continues in a new file.
#[test]
fn torn_write_that_apache_went_past_is_not_damage() {
    let disk = apache_member(&[&[1, 2, 3, 4, 5, 6], &[3, 4]]);
    edit(&disk, "/version-2/log.100000001", |log| {
        let entry = (log.len() - 16) / 6;
        log[16 + 2 * entry + 20..16 + 4 * entry].fill(0);
    });
    let dir = Path::new("/version-2");
    let recovery = Recovery::scan(&disk, dir, dir, false, &mut Discard).unwrap();
    assert_eq!(
        recovery.complete().unwrap().report.last_zxid,
        Zxid::new(1, 4)
    );
}

#[test]
fn digest_decides_about_invalid_data_at_the_end_of_an_epoch() {
    for (is_torn, expected) in [(true, Some(Zxid::new(2, 1))), (false, None)] {
        let disk = apache_member(&[&[1, 2, 3, 4, 5, 6]]);
        // The next leader's tree, which has the rest of the log unless that was a torn write.
        let counters = if is_torn {
            &[1, 2, 21][..]
        } else {
            &[1, 2, 3, 4, 5, 6, 21]
        };
        let (mut leader, _) = open_member(&apache_member(&[counters])).unwrap();
        let tree_digest = leader.rebuild().unwrap().tree.digest().cast_signed();
        let (zxid, mut bytes) = (Zxid::new(2, 1), BytesMut::new());
        bytes.extend(create(zxid.0, "/2-1", b"data"));
        let version = TxnDigest::VERSION;
        TxnDigest {
            version,
            tree_digest,
        }
        .encode(&mut bytes);
        let mut log = TxnLog::open(
            Arc::new(disk.clone()),
            "/version-2".into(),
            LogOptions::default(),
        );
        log.append([(zxid, &bytes[..])]).unwrap();
        log.close().unwrap();
        edit(&disk, "/version-2/log.100000001", |log| {
            let entry = (log.len() - 16) / 6;
            log[16 + 2 * entry + 20..16 + 4 * entry].fill(0);
        });
        for _ in 0..2 {
            let opened = open_member(&disk).ok();
            assert_eq!(opened.map(|(_, state)| last_zxid(&state)), expected);
        }
    }
}

/// Returns an Apache member's files, and a log named after 1:2 that holds only transaction 9:1.
fn apache_member_with_misnamed_log(snapshot: Option<&str>) -> MemoryDisk {
    let disk = apache_member(&[&[1, 2, 3], &[4, 5], &[6, 7]]);
    let foreign = apache_member(&[&[91]]);
    let log = foreign.content(Path::new("/version-2/log.900000001"));
    disk.put(Path::new("/version-2/log.100000002"), &log.unwrap());
    if let Some(zxid) = snapshot {
        let empty = disk.content(Path::new("/version-2/snapshot.0")).unwrap();
        disk.put(Path::new(&format!("/version-2/snapshot.{zxid}")), &empty);
    }
    disk
}

#[test]
fn misnamed_log_before_the_snapshot_is_ignored_as_in_apache() {
    let disk = apache_member_with_misnamed_log(Some("100000004"));
    let dir = Path::new("/version-2");
    let recovery = Recovery::scan(&disk, dir, dir, false, &mut Discard).unwrap();
    let warning = recovery.complete().unwrap().report.warnings[0].to_string();
    assert!(warning.contains("log.100000002 is corrupt"), "{warning}");
    for _ in 0..2 {
        assert_eq!(serves(&disk, true), Some(Zxid::new(1, 7)));
    }
}

#[test]
fn misnamed_log_after_the_snapshot_is_refused() {
    let disk = apache_member_with_misnamed_log(None);
    let before = files(&disk, "/version-2/log.");
    let error = open_member(&disk).unwrap_err().to_string();
    assert!(error.contains("log.100000002 is corrupt"), "{error}");
    assert_eq!(files(&disk, "/version-2/log."), before);

    disk.remove(Path::new("/version-2/log.100000002")).unwrap();
    assert_eq!(serves(&disk, true), Some(Zxid::new(1, 7)));
}

/// Unlike in `history_may_end_in_a_file_that_does_not_sort_last`, the file with 2:1 does not start
/// with a repeat. Repeats elsewhere explain nothing.
#[test]
fn later_epoch_in_an_old_log_does_not_hide_the_transactions_after_it() {
    for logs in [
        &[&[1, 2, 3, 21][..], &[4, 5], &[6, 7]][..],
        &[&[1, 2, 21, 3], &[4, 5]],
        &[&[1, 2, 21, 3, 4]],
        &[&[1, 2, 3, 21], &[3, 4, 5]],
        &[&[1, 2, 3, 2, 21], &[4, 5]],
        &[&[1, 2], &[2, 3], &[4, 21], &[5, 6]],
    ] {
        for snapshot in ["0", "100000002"] {
            let disk = apache_member(logs);
            let empty = disk.content(Path::new("/version-2/snapshot.0")).unwrap();
            let path = format!("/version-2/snapshot.{snapshot}");
            disk.put(Path::new(&path), &empty);
            let error = open_member(&disk).unwrap_err();
            assert_matches!(
                error,
                StorageError::ConflictingLogs { .. },
                "{logs:?}, {snapshot}: {error}"
            );
        }
    }
}

/// `log.100000003` was written last, and the snapshot covers all of `log.100000005`.
#[test]
fn older_entries_in_a_later_file_do_not_excuse_damage() {
    let disk = apache_member(&[&[1, 2, 3, 4], &[5], &[3, 4, 5, 21, 22, 23, 24]]);
    let empty = disk.content(Path::new("/version-2/snapshot.0")).unwrap();
    disk.put(Path::new("/version-2/snapshot.200000001"), &empty);
    edit(&disk, "/version-2/log.100000003", |log| {
        let entry = (log.len() - 16) / 7;
        log[16 + 5 * entry + 20] ^= 1;
    });
    let error = open_member(&disk).unwrap_err().to_string();
    assert!(error.contains("log.100000003 is corrupt"), "{error}");
}
