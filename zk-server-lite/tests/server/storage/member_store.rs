//! Tests for crash recovery and log reads in the store of an ensemble member.
//!
//! After a crash at any point, the disk must contain a prefix of the requested writes and nothing
//! else.

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use testkit::wait::wait_until;
use zk_proto::Zxid;
use zk_server_lite::ServerConfig;
use zk_server_lite::engine::{Engine, EngineConfig, Work};
use zk_server_lite::state::Time;
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::format::{Disk, StorageError, log_bytes_after};
use zk_server_lite::storage::store::Store;
use zk_zab::{Epoch, RecoveredState, Txn, Write};

use super::damage::{START_SYNC, open_member};
use super::support::{create, stage};

/// The recovered state: accepted epoch, current epoch, last zxid and `may_have_lost_log` flag.
type State = (u32, u32, Zxid, bool);

fn open(disk: &MemoryDisk) -> Result<(Store, State), StorageError> {
    open_with(disk, 0)
}

fn open_with(disk: &MemoryDisk, preallocate: u64) -> Result<(Store, State), StorageError> {
    let mut config = ServerConfig::default();
    (config.pre_alloc_kb, config.extended_types) = (preallocate / 1024, true);
    let (store, database, recovered) =
        Store::open_member(Arc::new(disk.clone()), Path::new("/"), &config)?;
    let RecoveredState {
        base_zxid: base,
        txns,
        ..
    } = &recovered;
    let last = txns.last().map_or(*base, |txn| txn.zxid);
    assert_eq!(
        database.tree.last_zxid(),
        last,
        "the tree must be at the log's last zxid"
    );
    let epochs = (recovered.accepted_epoch.0, recovered.current_epoch.0);
    Ok((
        store,
        (epochs.0, epochs.1, last, recovered.may_have_lost_log),
    ))
}

/// Returns an empty tree, serialized as the leader would send it in a SNAP sync.
///
/// The result is a snapshot file with the header, checksums and digest removed.
pub(super) fn empty_snapshot() -> Bytes {
    let disk = MemoryDisk::new();
    open(&disk).unwrap();
    let file = disk.content(Path::new("/version-2/snapshot.0")).unwrap();
    let snapshot = Bytes::from(file).slice(16..);
    let snapshot = snapshot.slice(..snapshot.len() - 46);
    assert!(snapshot.ends_with(b"\0\0\0\x01/"));
    snapshot
}

/// Returns the disk writes that a member makes while following three leaders in turn.
///
/// Each write is paired with the expected state after that write.
fn writes() -> Vec<(Write, State)> {
    let at = Zxid::new;
    let append = |epoch, counter| append(epoch, counter, "");
    vec![
        (Write::MayHaveLostLog(true), (0, 0, at(0, 0), true)),
        (Write::AcceptedEpoch(Epoch(1)), (1, 0, at(0, 0), true)),
        (Write::CurrentEpoch(Epoch(1)), (1, 1, at(0, 0), true)),
        (append(1, 1), (1, 1, at(1, 1), true)),
        (append(1, 2), (1, 1, at(1, 2), true)),
        (Write::MayHaveLostLog(false), (1, 1, at(1, 2), false)),
        (Write::AcceptedEpoch(Epoch(2)), (2, 1, at(1, 2), false)),
        (Write::CurrentEpoch(Epoch(2)), (2, 2, at(1, 2), false)),
        (append(2, 1), (2, 2, at(2, 1), false)),
        (append(2, 2), (2, 2, at(2, 2), false)),
        (Write::Truncate(at(2, 1)), (2, 2, at(2, 1), false)),
        (Write::AcceptedEpoch(Epoch(5)), (5, 2, at(2, 1), false)),
        (
            Write::InstallSnapshot(at(4, 7), "100000002".parse().unwrap()),
            (5, 4, at(4, 7), false),
        ),
        (append(4, 8), (5, 4, at(4, 8), false)),
        (Write::CurrentEpoch(Epoch(5)), (5, 5, at(4, 8), false)),
        (append(5, 1), (5, 5, at(5, 1), false)),
    ]
}

/// Applies the writes from [`writes`] in order until one fails, and returns the number that
/// succeeded.
fn write_all(disk: &MemoryDisk, snapshot: &Bytes) -> usize {
    let Ok((mut store, _)) = open(disk) else {
        return 0;
    };
    if stage(&mut store, snapshot).is_err() {
        return 0;
    }
    let writes = writes().into_iter();
    writes
        .take_while(|(write, _)| store.write([write.clone()]).is_ok())
        .count()
}

#[test]
#[ignore = "slow: repeats a scenario for every case"]
fn member_recovers_after_crash_at_any_write_step() {
    let (writes, snapshot) = (writes(), empty_snapshot());
    let (mut steps, mut done) = (0, 0);
    while done < writes.len() {
        let disk = MemoryDisk::new();
        // Initialize the directory first. Another test covers crashes during the first start.
        open(&disk).unwrap();
        disk.power_off_after(steps);
        done = write_all(&disk, &snapshot);
        let crashes = [
            CrashMode::LoseAll,
            CrashMode::KeepAll,
            CrashMode::Tear(steps),
            CrashMode::Tear(!steps),
        ];
        for crash in crashes {
            let mut crashed = disk.crash(crash);
            // The member may also crash repeatedly during recovery.
            for restart_steps in 0..12 {
                crashed.power_off_after(restart_steps);
                drop(open(&crashed));
                crashed = crashed.crash(crash);
            }
            let (_, state) = open(&crashed)
                .unwrap_or_else(|error| panic!("{crash:?} after {steps} steps: {error}"));
            let before = done
                .checked_sub(1)
                .map_or((0, 0, Zxid(0), true), |index| writes[index].1);
            let after = writes.get(done).map(|(_, state)| *state);
            assert!(
                state == before || Some(state) == after,
                "{crash:?} after {steps} steps: got {state:?}, expected {before:?} or {after:?}"
            );
        }
        steps += 1;
    }
    assert!(steps > 50, "each write should take several disk operations");
}

#[test]
fn store_accepts_writes_after_rebuild() {
    const PREALLOCATE_BYTES: u64 = 1 << 16;
    let disk = MemoryDisk::new();
    let (mut store, _) = open_with(&disk, PREALLOCATE_BYTES).unwrap();
    let append = |counter| {
        let zxid = Zxid::new(1, counter);
        let bytes = create(zxid.0, &format!("/{counter}"), b"data");
        Write::Append(Txn { zxid, bytes })
    };
    store.write(begin_epoch(1)).unwrap();
    store.write([append(1), append(2)]).unwrap();
    store.write([Write::Truncate(Zxid::new(1, 1))]).unwrap();
    wait_until("the next log segment is preallocated", || {
        let spare = disk.content(Path::new("/version-2/next-log.spare"));
        spare.is_some_and(|spare| spare.len() as u64 == PREALLOCATE_BYTES)
    });
    let database = store.rebuild().unwrap();
    assert_eq!(database.tree.last_zxid(), Zxid::new(1, 1));
    store.write([append(2)]).unwrap();
    store.close().unwrap();
    let (_, (_, _, last, _)) = open(&disk).unwrap();
    assert_eq!(last, Zxid::new(1, 2));
}

/// The engine cannot stop a snapshot whose last chunk it has already encoded, so the store must.
/// Otherwise recovery would restore the truncated transactions from that snapshot.
#[test]
fn truncation_cancels_snapshot_whose_last_chunk_is_not_written_yet() {
    let limit = Work {
        items: 1000,
        bytes: 1 << 20,
    };
    // The sessions, the ACLs and the nodes take one chunk each.
    let (last_chunk, kept) = (2, Zxid::new(1, 1));
    for is_truncated in [false, true] {
        let disk = MemoryDisk::new();
        let (mut store, _) = open(&disk).unwrap();
        let first_epoch = writes().into_iter().take(6).map(|(write, _)| write);
        store.write(first_epoch).unwrap();
        let database = store.rebuild().unwrap();
        let engine = Engine::new(EngineConfig::default(), database, Time::default());

        let mut job = store.start_snapshot().unwrap().unwrap();
        for chunk in 0..=last_chunk {
            assert!(job.encode(&engine, limit));
            if is_truncated && chunk == last_chunk {
                store.write([Write::Truncate(kept)]).unwrap();
            }
            assert_eq!(job.write(), chunk < last_chunk);
        }
        drop((job, store));

        let snapshot = disk.content(Path::new("/version-2/snapshot.100000002"));
        assert_eq!(snapshot.is_some(), !is_truncated);
        let (_, (_, _, last, _)) = open(&disk).unwrap();
        assert_eq!(last == kept, is_truncated);
    }
}

/// The leader should send a snapshot if that is smaller than the log. Otherwise, a learner with no
/// data would have to buffer the entire log in memory and apply it one transaction at a time.
#[test]
fn h6_long_log_is_not_read_when_snapshot_is_smaller() {
    let disk = MemoryDisk::new();
    let (mut store, _) = open(&disk).unwrap();
    let at = |counter| Zxid::new(1, counter);
    store.write(begin_epoch(1)).unwrap();
    let data = vec![7; 1 << 20];
    for counter in 1..=20 {
        let bytes = create(at(counter).0, &format!("/{counter}"), &data);
        let zxid = at(counter);
        store.write([Write::Append(Txn { zxid, bytes })]).unwrap();
        if counter == 10 {
            // Reopening the store starts a new log file.
            store.close().unwrap();
            store = open(&disk).unwrap().0;
        }
    }
    let mut first = |last, allow_snapshot| {
        let read = store.read_log(last, allow_snapshot);
        read.map(|(base, txns)| (base, txns[0].zxid))
    };
    assert_eq!(first(at(1), true), None);
    // Once the learner has received part of the log, the leader can no longer switch to a snapshot.
    assert_eq!(first(at(1), false), Some((at(1), at(2))));
    assert_eq!(first(at(5), false), Some((at(5), at(6))));
    // Only log files that start after the learner's last zxid count toward the log size. There are
    // no such files here.
    assert_eq!(first(at(11), true), Some((at(11), at(12))));
}

/// The leader reads the log in chunks. Each learner's chunk must start where its previous chunk
/// ended, even if the leader reads the log for other learners in between.
#[test]
fn read_log_continues_where_previous_chunk_ended() {
    let disk = MemoryDisk::new();
    let (mut store, _) = open(&disk).unwrap();
    let at = |counter| Zxid::new(1, counter);
    store.write(begin_epoch(1)).unwrap();
    let data = vec![7; 300_000];
    let mut written = 0;
    let mut write = |store: &mut Store, count| {
        for _ in 0..count {
            written += 1;
            let zxid = at(written);
            let bytes = create(zxid.0, &format!("/{written}"), &data);
            store.write([Write::Append(Txn { zxid, bytes })]).unwrap();
        }
    };
    write(&mut store, 20);
    store.close().unwrap();
    store = open(&disk).unwrap().0;
    write(&mut store, 10);
    let (mut last, mut read) = (at(1), Vec::new());
    while let Some((base, txns)) = store.read_log(last, false) {
        assert_eq!(base, last);
        last = txns.last().unwrap().zxid;
        read.extend(txns.into_iter().map(|txn| txn.zxid));
        if read.len() % 3 == 0 {
            store.read_log(at(2), false).unwrap();
        }
        if read.len() == 28 {
            // Grow the newest file after the reader has already opened it.
            write(&mut store, 10);
        }
    }
    let expected: Vec<_> = (2..=written).map(at).collect();
    assert_eq!(read, expected);
}

/// Returns a store whose log spans three epochs. Each epoch has two transactions in a separate log
/// file.
pub(super) fn three_epochs(disk: &MemoryDisk) -> Store {
    let (mut store, _) = open(disk).unwrap();
    for epoch in 1..=3 {
        store.write(begin_epoch(epoch)).unwrap();
        store
            .write([append(epoch, 1, ""), append(epoch, 2, "")])
            .unwrap();
        store.close().unwrap();
        store = open(disk).unwrap().0;
    }
    store
}

pub(super) fn begin_epoch(epoch: u32) -> [Write; 2] {
    [Write::AcceptedEpoch, Write::CurrentEpoch].map(|write| write(Epoch(epoch)))
}

pub(super) fn append(epoch: u32, counter: u32, name: &str) -> Write {
    let zxid = Zxid::new(epoch, counter);
    let bytes = create(zxid.0, &format!("/{epoch}-{counter}{name}"), b"data");
    Write::Append(Txn { zxid, bytes })
}

pub(super) fn log_path(epoch: u32) -> PathBuf {
    format!("/version-2/log.{:x}", Zxid::new(epoch, 1).0).into()
}

fn zxids_of((base, txns): (Zxid, Vec<Txn>)) -> (Zxid, Vec<Zxid>) {
    (base, txns.into_iter().map(|txn| txn.zxid).collect())
}

/// The store must detect that log files were purged. It cannot rely on gaps between zxids, because
/// the first transaction of an epoch can follow any transaction of an earlier epoch.
#[test]
fn h6_purged_log_is_not_treated_as_complete() {
    let disk = MemoryDisk::new();
    let mut store = three_epochs(&disk);
    let at = Zxid::new;
    let read = store.read_log(at(1, 2), false).map(zxids_of);
    let rest = vec![at(2, 1), at(2, 2), at(3, 1), at(3, 2)];
    assert_eq!(read, Some((at(1, 2), rest)));
    for epoch in 1..=2 {
        disk.remove(&log_path(epoch)).unwrap();
    }
    for last in [Zxid(0), at(1, 1), at(1, 2), at(2, 2)] {
        assert_eq!(store.read_log(last, false), None, "{last}");
    }
    let read = store.read_log(at(3, 1), false).map(zxids_of);
    assert_eq!(read, Some((at(3, 1), vec![at(3, 2)])));
}

#[test]
fn repeated_zxid_with_another_transaction_is_damage() {
    for counter in [1, 2] {
        let disk = MemoryDisk::new();
        let (mut store, _) = open(&disk).unwrap();
        store.write(begin_epoch(1)).unwrap();
        store.write([Write::MayHaveLostLog(false)]).unwrap();
        let appends = [
            append(1, 1, ""),
            append(1, 2, ""),
            append(1, counter, "-again"),
        ];
        store.write(appends).unwrap();
        assert_eq!(open(&disk).unwrap().1, (1, 1, Zxid::new(1, 2), true));
    }
}

#[test]
fn log_size_excludes_preallocated_zeros() {
    let disk = MemoryDisk::new();
    drop(three_epochs(&disk));
    let length = |last| log_bytes_after(&disk, Path::new("/version-2"), last).unwrap();
    let before = length(Zxid::new(1, 1));
    assert!(before > 0);
    let mut newest = disk.content(&log_path(3)).unwrap();
    newest.resize(1 << 20, 0);
    disk.put(&log_path(3), &newest);
    assert_eq!(length(Zxid::new(1, 1)), before);
}

/// The member may have been started before, and may restart again before it has a leader.
#[test]
fn initialize_file_allows_voting_across_restarts() {
    let disk = MemoryDisk::new();
    let consent = || open_member(&disk).unwrap().1.consent;
    assert_eq!(consent(), None);
    disk.put(Path::new("/initialize"), b"");
    assert_eq!(consent(), Some(Epoch(0)));
    assert_eq!(disk.content(Path::new("/initialize")), None);
    assert_eq!(consent(), Some(Epoch(0)));
}

#[test]
fn member_recovery_respects_log_dir_and_trust_empty_settings() {
    let disk = MemoryDisk::new();
    let mut config = ServerConfig::default();
    (config.data_log_dir, config.pre_alloc_kb) = (Some("/logs".into()), 0);
    let open = |config: &ServerConfig| {
        Store::open_member(Arc::new(disk.clone()), Path::new("/data"), config)
    };
    let (mut store, ..) = open(&config).unwrap();
    store
        .write([
            Write::AcceptedEpoch(Epoch(1)),
            Write::CurrentEpoch(Epoch(1)),
            append(1, 1, "a"),
            Write::MayHaveLostLog(false),
        ])
        .unwrap();
    store.close().unwrap();
    assert_eq!(
        disk.list(Path::new("/logs/version-2")).unwrap(),
        ["log.100000001", "txnLogToken", "txnLogWatermark"]
    );

    disk.remove(Path::new("/data/version-2/snapshot.0"))
        .unwrap();
    disk.remove(Path::new("/data/version-2/txnLogState"))
        .unwrap();
    disk.remove(Path::new("/logs/version-2/txnLogToken"))
        .unwrap();
    let error = open(&config).unwrap_err().to_string();
    assert!(error.contains("no snapshot found"), "{error}");
    // Recovery writes a snapshot, so `snapshot.trust.empty` is needed only once.
    for trust_empty in [true, false] {
        config.trust_empty = trust_empty;
        let (_, database, recovered) = open(&config).unwrap();
        assert_eq!(database.tree.last_zxid(), Zxid::new(1, 1));
        assert!(recovered.may_have_lost_log, "the log may lack its start");
    }
}

const SNAP_DIR: &str = "/data/version-2";
const LOG_DIR: &str = "/logs/version-2";

/// Opens a member that has a separate `dataLogDir`. Returns its last zxid and whether it may have
/// lost its log.
fn open_split(disk: &MemoryDisk) -> Result<(Store, (Zxid, bool)), StorageError> {
    let mut config = ServerConfig::default();
    (config.data_log_dir, config.pre_alloc_kb) = (Some("/logs".into()), 0);
    let (store, database, recovered) =
        Store::open_member(Arc::new(disk.clone()), Path::new("/data"), &config)?;
    let state = (database.tree.last_zxid(), recovered.may_have_lost_log);
    Ok((store, state))
}

/// Returns the disk of a synced member that has logged 1:1 and 1:2 in separate files.
fn synced_member() -> MemoryDisk {
    let disk = MemoryDisk::new();
    let first = vec![
        Write::AcceptedEpoch(Epoch(1)),
        Write::CurrentEpoch(Epoch(1)),
        Write::MayHaveLostLog(false),
        append(1, 1, ""),
    ];
    for writes in [first, vec![append(1, 2, "")]] {
        open_split(&disk).unwrap().0.write(writes).unwrap();
    }
    disk
}

fn remove_files(disk: &MemoryDisk, dir: &str, prefix: &str) {
    let dir = Path::new(dir);
    for name in disk.list(dir).unwrap() {
        if name.starts_with(prefix) {
            disk.remove(&dir.join(name)).unwrap();
        }
    }
    disk.sync_dir(dir).unwrap();
}

/// Asserts that the member recovers `expected`, wherever its first start is interrupted.
fn assert_recovers_despite_crashes(disk: &MemoryDisk, expected: (Zxid, bool)) {
    for steps in 0.. {
        let interrupted = disk.crash(CrashMode::KeepAll);
        interrupted.power_off_after(steps);
        let is_done = open_split(&interrupted).is_ok();
        for crash in [CrashMode::LoseAll, CrashMode::KeepAll] {
            let (_, state) = open_split(&interrupted.crash(crash)).unwrap();
            assert_eq!(state, expected, "{crash:?} after {steps} steps");
        }
        if is_done {
            return;
        }
    }
}

#[test]
fn partial_loss_of_the_directories_is_detected() {
    for (dir, prefix, last_zxid) in [
        (LOG_DIR, "", Zxid(0)),
        (SNAP_DIR, "", Zxid(0)),
        (LOG_DIR, "log.100000002", Zxid::new(1, 1)),
    ] {
        let disk = synced_member();
        remove_files(&disk, dir, prefix);
        assert_recovers_despite_crashes(&disk, (last_zxid, true));
    }
}

#[test]
fn log_directory_of_another_member_is_kept_but_not_replayed() {
    let (disk, other) = (synced_member(), synced_member());
    for name in other.list(Path::new(LOG_DIR)).unwrap() {
        let path = Path::new(LOG_DIR).join(name);
        disk.put(&path, &other.content(&path).unwrap());
    }
    assert_recovers_despite_crashes(&disk, (Zxid(0), true));
    open_split(&disk).unwrap().0.write([START_SYNC]).unwrap();
    let displaced = Path::new("/logs").join(&disk.list(Path::new("/logs")).unwrap()[0]);
    assert_eq!(disk.list(&displaced).unwrap().len(), 2);
}

/// Apache ZooKeeper writes neither file, and a backup or a moved log may lack either.
#[test]
fn directories_without_the_detection_files_are_trusted() {
    for dirs in [&[SNAP_DIR][..], &[LOG_DIR], &[SNAP_DIR, LOG_DIR]] {
        let disk = synced_member();
        for dir in dirs {
            remove_files(&disk, dir, "txnLog");
        }
        assert_recovers_despite_crashes(&disk, (Zxid::new(1, 2), false));
        open_split(&disk).unwrap();
        remove_files(&disk, LOG_DIR, "");
        assert_eq!(open_split(&disk).unwrap().1, (Zxid(0), true));
    }
}

#[test]
fn log_that_a_sync_removed_is_not_reported_as_lost() {
    let at = Zxid::new;
    let snap = || Write::InstallSnapshot(at(1, 7), "100000002".parse().unwrap());
    for (writes, last_zxid) in [
        (vec![snap()], at(1, 7)),
        (vec![Write::Truncate(at(1, 1))], at(1, 1)),
        (vec![Write::Truncate(Zxid(0))], Zxid(0)),
        (
            vec![snap(), Write::Truncate(Zxid(0)), append(1, 1, "")],
            at(1, 1),
        ),
    ] {
        let disk = synced_member();
        let (mut store, _) = open_split(&disk).unwrap();
        stage(&mut store, &empty_snapshot()).unwrap();
        store.write(writes).unwrap();
        assert_recovers_despite_crashes(&disk, (last_zxid, false));
    }
}

#[test]
fn truncation_fails_instead_of_cutting_at_an_earlier_corrupt_entry() {
    for (corrupt, target) in [(1, 2), (2, 2), (2, 3)] {
        let disk = MemoryDisk::new();
        let (mut store, _) = open(&disk).unwrap();
        store.write(begin_epoch(1)).unwrap();
        let appends = (1..=target).map(|counter| append(1, counter, "x"));
        store.write(appends).unwrap();
        let mut log = disk.content(&log_path(1)).unwrap();
        let path = format!("/1-{corrupt}x");
        let offset = log.windows(path.len()).position(|it| it == path.as_bytes());
        log[offset.unwrap()] ^= 1;
        disk.put(&log_path(1), &log);
        let result = store.write([Write::Truncate(Zxid::new(1, target))]);
        assert_matches!(result, Err(StorageError::Corrupt { .. }));
        assert_eq!(disk.content(&log_path(1)), Some(log));
    }
}

/// Nothing in the files shows that a power failure took the last writes away.
#[test]
fn member_without_force_sync_abstains_only_after_a_crash_and_a_reboot() {
    for (is_clean, is_rebooted) in [(false, false), (false, true), (true, true)] {
        let (disk, mut config) = (MemoryDisk::new(), ServerConfig::default());
        config.force_sync = false;
        let opened = Store::open_member(Arc::new(disk.clone()), Path::new("/"), &config);
        let mut store = opened.unwrap().0;
        let writes = writes().into_iter().take(6);
        store.write(writes.map(|(write, _)| write)).unwrap();
        if is_clean {
            store.close().unwrap();
        }
        // The setting may have been corrected in the meantime.
        let mut disk = disk.crash(CrashMode::KeepAll);
        if is_rebooted {
            disk = disk.crash(CrashMode::LoseAll);
        }
        let (_, state) = open(&disk).unwrap();
        assert_eq!(state, (1, 1, Zxid::new(1, 2), !is_clean && is_rebooted));
    }
}
