//! Tests for what a repair keeps, what a consent covers, and which sessions a rollback revokes.

use std::assert_matches;
use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::txn::{Txn, TxnHeader, decode_txn, encode_txn};
use zk_proto::{OpCode, SessionId, Xid, Zxid};
use zk_server_lite::engine::Database;
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::format::{Disk, LogReader, Restore as _, StorageError};
use zk_server_lite::storage::store::{Repair, Store, repair};
use zk_zab::{Epoch, Write};

use super::damage::{
    LOG, START_SYNC, accept, config, displaced_txns, edit, files, flip_last_entry, interruptions,
    last_zxid, log_creates, open_member, open_standalone, open_store,
};
use super::member_store::{begin_epoch, log_path};
use super::support::create;

/// The epoch whose transactions create nodes that the digest does not cover.
const SYSTEM_EPOCH: u32 = 7;

/// Returns a stopped member with one log per `(epoch, number of transactions)`.
fn member(epochs: &[(u32, u32)], has_digests: bool) -> MemoryDisk {
    let (disk, mut database) = (MemoryDisk::new(), Database::empty(false));
    for &(epoch, count) in epochs {
        let mut store = open_store(&disk, true);
        store.write(begin_epoch(epoch)).unwrap();
        store.write([Write::MayHaveLostLog(false)]).unwrap();
        for zxid in (1..=count).map(|counter| Zxid::new(epoch, counter)) {
            let parent = if epoch == SYSTEM_EPOCH {
                "/zookeeper/quota"
            } else {
                ""
            };
            let plain = create(zxid.0, &format!("{parent}/{zxid}"), b"");
            let (header, txn, _) = decode_txn(&plain).unwrap();
            database.replay(&header, &txn, None);
            let mut bytes = BytesMut::new();
            encode_txn(
                &header,
                &txn,
                database.digest().filter(|_| has_digests),
                &mut bytes,
            );
            store
                .write([Write::Append(zk_zab::Txn {
                    zxid,
                    bytes: bytes.freeze(),
                })])
                .unwrap();
        }
        store.close().unwrap();
    }
    disk
}

/// Replaces the files whose names contain `pattern` with those of `source`.
fn replace(disk: &MemoryDisk, pattern: &str, source: &MemoryDisk) {
    let matching = |disk| {
        let all = files(disk, "version-2").into_iter();
        all.filter(|(path, _)| path.to_string_lossy().contains(pattern))
    };
    matching(disk).for_each(|(path, _)| disk.remove(&path).unwrap());
    disk.sync_dir(Path::new("/version-2")).unwrap();
    matching(source).for_each(|(path, bytes)| disk.put(&path, &bytes));
}

fn report(disk: &MemoryDisk) -> Repair {
    repair(disk, Path::new("/"), None, false).unwrap()
}

/// Checks that the member moves no file by itself, and that a repair keeps the history up to `kept`.
#[track_caller]
fn assert_repair_keeps(disk: &MemoryDisk, kept: Zxid) {
    let unstarted = disk.crash(CrashMode::KeepAll);
    for _ in 0..2 {
        let (store, state) = open_member(disk).unwrap();
        assert!(state.may_have_lost_log && state.last_known_zxid >= last_zxid(&state));
        store.close().unwrap();
        assert!(files(disk, "displaced-").is_empty());
    }
    for disk in [disk, &unstarted] {
        assert_eq!(accept(disk).last_good_zxid, kept);
        for disk in interruptions(disk, |disk| open_member(disk).is_ok()) {
            let (mut store, state) = open_member(&disk).unwrap();
            assert_eq!((last_zxid(&state), state.consent.is_some()), (kept, true));
            assert_eq!(store.rebuild().unwrap().tree.last_zxid(), kept);
        }
    }
}

#[test]
#[ignore = "slow: repairs several data directories"]
fn repair_keeps_the_logs_that_replaced_ours() {
    for (ours, theirs, has_digests) in [
        (&[(1, 2), (2, 2)][..], &[(1, 2), (3, 2)][..], true),
        (&[(1, 2), (2, 2)], &[(1, 2), (3, 2)], false),
        (&[(1, 2), (2, 2)], &[(3, 2)], true),
        // The epoch files went back too.
        (&[(1, 4), (2, 5), (5, 1)], &[(1, 2), (2, 1), (3, 2)], true),
    ] {
        let (disk, apache) = (member(ours, true), member(theirs, has_digests));
        replace(&disk, "log.", &apache);
        replace(&disk, "Epoch", &apache);
        assert_repair_keeps(&disk, Zxid::new(3, 2));
    }
}

#[test]
fn neither_a_power_failure_without_fsyncs_nor_an_initialize_file_gives_up_a_replaced_log() {
    let (disk, mut config) = (member(&[(1, 2), (2, 2)], true), config());
    config.force_sync = false;
    let open = |disk: &MemoryDisk| {
        Store::open_member(Arc::new(disk.clone()), Path::new("/"), &config).unwrap()
    };
    log_session(&mut open(&disk).0, Zxid::new(2, 3), 1);
    let (disk, apache) = (
        disk.crash(CrashMode::LoseAll),
        member(&[(1, 2), (3, 2)], true),
    );
    replace(&disk, "log.", &apache);
    replace(&disk, "Epoch", &apache);
    assert_eq!(open(&disk).2.last_known_zxid, Zxid::new(3, 2));
    disk.put(Path::new("/initialize"), b"");
    assert_eq!(last_zxid(&open(&disk).2), Zxid::new(3, 2));
}

#[test]
fn repair_without_the_log_directory_cuts_nothing_but_revokes_the_sessions() {
    let (disk, mut config) = (MemoryDisk::new(), config());
    config.data_log_dir = Some("/logs".into());
    let open = || Store::open_standalone(Arc::new(disk.clone()), Path::new("/"), &config).unwrap();
    log_session(&mut open().0, Zxid(1), 1);
    assert!(!report(&disk).has_logs);
    accept(&disk);
    assert_eq!(revoked(&open().1), [true]);
}

#[test]
#[ignore = "slow: repairs several data directories"]
fn repair_replays_nothing_past_a_lost_epoch() {
    for has_digests in [false, true] {
        for lost in [2, SYSTEM_EPOCH] {
            let disk = member(&[(1, 2), (lost, 2), (8, 2)], has_digests);
            disk.remove(&log_path(lost)).unwrap();
            assert_repair_keeps(&disk, Zxid::new(1, 2));
        }

        let disk = member(&[(1, 2), (2, 2)], has_digests);
        disk.remove(&log_path(1)).unwrap();
        replace(&disk, "snapshot.", &MemoryDisk::new());
        assert_repair_keeps(&disk, Zxid(0));
    }
}

#[test]
fn repair_keeps_a_complete_log_without_its_snapshot_or_token() {
    for (pattern, source) in [
        ("snapshot.", MemoryDisk::new()),
        ("Token", member(&[(1, 1)], true)),
    ] {
        let disk = member(&[(2, 2)], true);
        replace(&disk, pattern, &source);
        assert_repair_keeps(&disk, Zxid::new(2, 2));
    }
}

#[test]
fn member_displaces_intact_logs_once_it_has_a_leader() {
    let disk = member(&[(1, 2), (2, 2), (3, 2)], true);
    disk.remove(&log_path(2)).unwrap();
    let mut store = open_store(&disk, true);
    store.write([Write::AcceptedEpoch(Epoch(4))]).unwrap();
    assert_eq!(displaced_txns(&disk), 0);
    store.write([START_SYNC]).unwrap();
    assert_eq!(displaced_txns(&disk), 2);
}

#[test]
fn member_is_intact_again_once_its_logs_are_mounted() {
    let disk = member(&[(1, 2)], true);
    let original = disk.crash(CrashMode::KeepAll);
    replace(&disk, "log.", &MemoryDisk::new());
    open_store(&disk, true).close().unwrap();
    replace(&disk, "log.", &original);
    assert!(!open_member(&disk).unwrap().1.may_have_lost_log);
}

#[test]
fn repair_reports_a_snapshot_that_has_a_write_from_after_the_cut() {
    let disk = member(&[(1, 2), (2, 2)], true);
    assert!(!report(&disk).is_snapshot_ahead);
    let later = disk.crash(CrashMode::KeepAll);
    accept(&later);
    open_standalone(&later).unwrap();
    let snapshot = later
        .content(Path::new("/version-2/snapshot.3ea00000000"))
        .unwrap();
    disk.put(Path::new("/version-2/snapshot.100000001"), &snapshot);
    disk.remove(&log_path(2)).unwrap();
    assert!(report(&disk).is_snapshot_ahead);
}

#[test]
fn printed_command_works_with_trust_empty() {
    for (epoch, is_member) in [(0, false), (1, false), (1, true), (2, true)] {
        let (disk, mut config) = (MemoryDisk::new(), config());
        config.trust_empty = true;
        replace(&disk, "log.", &member(&[(epoch, 3)], false));
        edit(&disk, log_path(epoch), |log| flip_last_entry(log));
        let open = || {
            let (disk, dir) = (Arc::new(disk.clone()), Path::new("/"));
            match is_member {
                true => Store::open_member(disk, dir, &config).map(|it| it.1),
                false => Store::open_standalone(disk, dir, &config).map(|it| it.1),
            }
        };
        assert_matches!(open(), Err(StorageError::Refused { .. }));
        assert_eq!(accept(&disk).last_good_zxid, Zxid::new(epoch, 2));
        for _ in 0..2 {
            assert_eq!(open().unwrap().tree.node_count(), 4 + 2);
        }
    }
}

#[test]
fn consent_does_not_cover_a_later_loss_that_leaves_the_same_history() {
    for is_member in [false, true] {
        let disk = MemoryDisk::new();
        let mut store = open_store(&disk, is_member);
        accept(&disk);
        log_creates(&mut store, 100, 10);
        disk.remove(Path::new(LOG)).unwrap();
        match is_member {
            true => assert_eq!(open_member(&disk).unwrap().1.consent, None),
            false => drop(open_standalone(&disk).unwrap_err()),
        }
    }
}

#[test]
fn member_keeps_its_consent_until_it_syncs_or_finds_new_damage() {
    let disk = member(&[(1, 2)], true);
    let consent = |disk: &MemoryDisk| open_member(disk).unwrap().1.consent;
    accept(&disk);
    assert_eq!([consent(&disk), consent(&disk)], [Some(Epoch(1001)); 2]);
    let synced = disk.crash(CrashMode::KeepAll);
    let writes = [false, true].map(Write::MayHaveLostLog);
    open_store(&synced, true).write(writes).unwrap();
    disk.remove(&log_path(1)).unwrap();
    assert_eq!([consent(&synced), consent(&disk)], [None; 2]);
}

#[test]
fn repair_of_an_old_backup_skips_past_the_rollback_of_another_member() {
    let disk = member(&[(1, 2), (1002, 2)], true);
    replace(&disk, "", &member(&[(1, 2)], true));
    accept(&disk);
    assert_eq!(open_member(&disk).unwrap().1.consent, Some(Epoch(2002)));
}

#[test]
fn repair_is_needed_only_if_the_server_would_not_come_back() {
    let disk = member(&[(1, 2)], true);
    assert!(!report(&disk).is_needed() && !report(&disk).may_have_lost_writes);
    disk.put(Path::new("/version-2/acceptedEpoch"), b"?");
    assert!(report(&disk).is_needed());
}

#[test]
fn server_that_is_writing_needs_no_repair() {
    for force_sync in [false, true] {
        let (disk, mut config) = (MemoryDisk::new(), config());
        (config.force_sync, config.txn_log_size_limit_kb) = (force_sync, 16);
        let opened = Store::open_standalone(Arc::new(disk.clone()), Path::new("/"), &config);
        let writer = std::thread::spawn(|| log_creates(&mut opened.unwrap().0, 2000, 10));
        while !writer.is_finished() {
            let report = report(&disk);
            assert!(!report.is_needed(), "{report:?}");
        }
        writer.join().unwrap();
    }
}

#[test]
fn entries_that_fill_preallocated_space_during_a_read_are_not_damage() {
    let (disk, path) = (member(&[(1, 3)], false), log_path(1));
    let (log, file) = (
        disk.content(&path).unwrap(),
        disk.open(&path, true).unwrap(),
    );
    file.write_at(&vec![0; log.len() - 16], 16).unwrap();
    let mut reader = LogReader::open(&disk, &path).unwrap();
    file.write_at(&log, 0).unwrap();
    assert_eq!(
        std::iter::from_fn(|| reader.next_entry().unwrap()).count(),
        3
    );
}

fn log_session(store: &mut Store, zxid: Zxid, id: i64) {
    let header = TxnHeader {
        client_id: SessionId(id),
        cxid: Xid(0),
        zxid,
        time: 0,
        op: OpCode::CREATE_SESSION,
    };
    let mut bytes = BytesMut::new();
    encode_txn(
        &header,
        &Txn::CreateSession { timeout: 5000 },
        None,
        &mut bytes,
    );
    store
        .write([Write::Append(zk_zab::Txn {
            zxid,
            bytes: bytes.freeze(),
        })])
        .unwrap();
}

/// Returns whether each session is revoked.
fn revoked(database: &Database) -> Vec<bool> {
    let sessions = &database.sessions;
    assert!(sessions.values().all(|timeout| *timeout == 5000));
    sessions.keys().map(|id| sessions.is_revoked(*id)).collect()
}

#[test]
fn standalone_server_revokes_its_sessions_after_a_repair_or_a_power_failure_without_fsyncs() {
    for force_sync in [false, true] {
        let (disk, mut config) = (MemoryDisk::new(), config());
        config.force_sync = force_sync;
        let open = |disk: &MemoryDisk| {
            Store::open_standalone(Arc::new(disk.clone()), Path::new("/"), &config)
        };
        log_session(&mut open(&disk).unwrap().0, Zxid(1), 1);
        assert_eq!(revoked(&open(&disk).unwrap().1), [false], "after a kill");
        if force_sync {
            accept(&disk);
        }
        for disk in interruptions(&disk.crash(CrashMode::LoseAll), |disk| open(disk).is_ok()) {
            let (mut store, database, _) = open(&disk).unwrap();
            assert_eq!(revoked(&database), [true]);
            log_session(&mut store, Zxid(database.tree.last_zxid().0 + 1), 2);
            assert_eq!(revoked(&open(&disk).unwrap().1), [true, false]);
        }
    }
}

#[test]
fn l6_epoch_skip_in_the_log_revokes_the_earlier_sessions() {
    let mut store = open_store(&MemoryDisk::new(), true);
    for epoch in [1, 1001, 2000, 2001] {
        store.write(begin_epoch(epoch)).unwrap();
        log_session(&mut store, Zxid::new(epoch, 1), epoch.into());
    }
    assert_eq!(
        revoked(&store.rebuild().unwrap()),
        [true, false, false, false]
    );
}
