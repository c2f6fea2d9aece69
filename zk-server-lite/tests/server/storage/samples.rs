//! Recovery tests that use sample data directories written by Apache ZooKeeper 3.8.0.
//!
//! Some of the samples were corrupted by hand. Each sample must be recovered or rejected as
//! described in `docs/reference/disk-formats.md`. The tests also recompute and verify every tree
//! digest.

use std::assert_matches;
use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::txn::{Txn, TxnHeader, encode_txn};
use zk_proto::{ErrorCode, OpCode, SessionId, Xid, Zxid};
use zk_server_lite::storage::format::memory::MemoryDisk;
use zk_server_lite::storage::format::{
    Corruption, Disk, EpochFiles, LogOptions, LogReader, RecoveryReport, RecoveryWarning,
    StorageError,
};

use super::damage::{last_zxid, open_member};
use super::support::{
    Model, create, initialized_disk, load_sample, open_log, recover_model, recover_with, truncate,
};

fn load(sample: &str) -> MemoryDisk {
    let dir = format!("{sample}/version-2");
    load_sample(&dir, &dir)
}

fn open(sample: &str) -> (RecoveryReport, Model) {
    let disk = load(sample);
    let (recovered, model) =
        recover_model(&disk).unwrap_or_else(|error| panic!("{sample}: {error}"));
    assert_eq!(model.digest_mismatches, [], "{sample}");
    assert!(recovered.snapshot.is_some());
    (recovered, model)
}

#[test]
fn uncompressed_gzip_and_snappy_snapshots_are_loaded() {
    for sample in ["standalone-plain", "standalone-gz", "standalone-snappy"] {
        let (recovered, model) = open(sample);
        assert_eq!(recovered.snapshot, Some(Zxid(0x13)), "{sample}");
        assert_eq!(recovered.last_zxid, Zxid(0x13), "{sample}");
        assert_eq!(recovered.replayed, 0);
        assert_eq!(model.nodes.len(), 16, "{sample}");
        assert_eq!(model.sessions.len(), 1, "{sample}");
        assert_eq!(
            model.nodes["/null"].data, None,
            "null data must stay distinct from empty data"
        );
        assert_eq!(
            model.digests_checked, 1,
            "{sample}: the snapshot's digest must match its nodes"
        );
    }
}

#[test]
fn full_log_replay_matches_snapshot() {
    let (_, from_snapshot) = open("standalone-plain");
    let disk = load("standalone-plain");
    Disk::remove(&disk, Path::new("/snap/snapshot.13")).unwrap();
    let (recovered, replayed) = recover_model(&disk).unwrap();
    assert_eq!(recovered.snapshot, Some(Zxid(0)));
    assert_eq!(recovered.replayed, 0x13);
    assert_eq!(replayed.digest_mismatches, []);
    assert!(
        replayed.digests_checked >= 15,
        "every successful transaction has a digest"
    );
    assert_eq!(replayed.digest(), from_snapshot.digest());
    assert_eq!(replayed.sessions, from_snapshot.sessions);
}

#[test]
fn fs_d3_torn_last_entry_is_dropped_as_in_java() {
    for sample in ["torn-cut", "torn-zeroed", "no-eor"] {
        let (recovered, _) = open(sample);
        assert_eq!(recovered.last_zxid, Zxid(0x18), "{sample}");
        assert_eq!(recovered.replayed, 5, "{sample}");
        assert_matches!(
            recovered.warnings[..],
            [RecoveryWarning::TornTail { .. }],
            "{sample}"
        );
    }
}

#[test]
fn torn_tail_is_displaced() {
    let disk = load("no-eor");
    assert_eq!(recover_model(&disk).unwrap().0.warnings.len(), 1);
    let (again, _) = recover_model(&disk).unwrap();
    assert_eq!(again.last_zxid, Zxid(0x18));
    assert!(again.warnings.is_empty());
    assert!(disk.list(Path::new("/")).unwrap()[0].starts_with("displaced-"));
}

#[test]
fn recovery_error_includes_file_and_offset_after_bit_flip_mid_log() {
    let disk = load("crc-flip");
    let error = recover_model(&disk).unwrap_err();
    let StorageError::Corrupt {
        file,
        offset,
        corruption: Corruption::TornEntry { next },
    } = error
    else {
        panic!("{error}");
    };
    assert_eq!(file, Path::new("/log/log.14"));
    assert!(offset > 16 && next > offset, "{offset} {next}");
}

/// A follower logged 2:f to 2:15 again after 2:17, and its next leader never had 2:16 or 2:17.
#[test]
fn member_on_entries_that_apache_logged_twice_votes_and_asks_for_a_snapshot() {
    let (sample, disk) = (load("repeats"), MemoryDisk::new());
    for name in ["snapshot.0", "log.100000001"] {
        let dir = if name.starts_with("log.") {
            "/log"
        } else {
            "/snap"
        };
        let bytes = sample.content(&Path::new(dir).join(name)).unwrap();
        disk.put(&Path::new("/version-2").join(name), &bytes);
    }
    let state = open_member(&disk).unwrap().1;
    assert_eq!(last_zxid(&state), Zxid::new(3, 6));
    assert!(state.needs_snapshot && !state.may_have_lost_log);
}

#[test]
fn empty_last_log_is_removed() {
    let disk = load("empty-last-log");
    let (recovered, model) = recover_model(&disk).unwrap();
    assert_eq!(recovered.last_zxid, Zxid(0x19));
    assert_eq!(model.digest_mismatches, []);
    assert_matches!(
        &recovered.warnings[..],
        [RecoveryWarning::MissingHeader { file }] if file.ends_with("log.1a")
    );
    assert_eq!(disk.content(Path::new("/log/log.1a")), None);
}

#[test]
fn recovery_falls_back_to_older_snapshot_if_newest_is_truncated() {
    let (recovered, model) = open("bad-snapshot");
    assert_eq!(recovered.snapshot, Some(Zxid(0)));
    assert_eq!(recovered.last_zxid, Zxid(0x19));
    assert_eq!(recovered.replayed, 0x19);
    assert_eq!(model.resets, 2);
    assert_matches!(
        recovered.warnings[..],
        [RecoveryWarning::CorruptSnapshot { .. }]
    );
}

#[test]
fn fallback_to_older_snapshot_fails_when_log_is_incomplete() {
    let disk = load("bad-snapshot");
    Disk::remove(&disk, Path::new("/log/log.14")).unwrap();
    let log_bytes = disk.content(Path::new("/log/log.1")).unwrap();
    // Drop the last transactions so that the log ends before the corrupt snapshot's zxid.
    let mut reader = LogReader::open(&disk, Path::new("/log/log.1")).unwrap();
    let mut len = 0;
    while let Some(entry) = reader.next_entry().unwrap() {
        if entry.zxid == Zxid(0x12) {
            len = usize::try_from(entry.offset).unwrap();
        }
    }
    disk.put(Path::new("/log/log.1"), &log_bytes[..len]);
    let error = recover_model(&disk).unwrap_err();
    assert_matches!(
        error,
        StorageError::CannotFallBack {
            corrupt: Zxid(0x13),
            fallback: Zxid(0),
            ..
        },
        "{error}"
    );
}

#[test]
fn recovery_fails_when_all_snapshots_are_corrupt() {
    let disk = load("bad-snapshot");
    let snapshot = disk.content(Path::new("/snap/snapshot.0")).unwrap();
    disk.put(Path::new("/snap/snapshot.0"), &snapshot[..100]);
    let error = recover_model(&disk).unwrap_err();
    assert_matches!(
        error,
        StorageError::NoValidSnapshot { count: 2, .. },
        "{error}"
    );
}

#[test]
fn fs_d6_log_without_snapshot_is_recovered_only_if_trust_empty_is_set() {
    let disk = load("standalone-plain");
    for name in ["snapshot.0", "snapshot.13"] {
        Disk::remove(&disk, &Path::new("/snap").join(name)).unwrap();
    }
    assert_matches!(
        recover_model(&disk).unwrap_err(),
        StorageError::NoSnapshot { .. }
    );
    let (recovered, model) = recover_with(&disk, true).unwrap();
    assert_eq!(
        (recovered.snapshot, recovered.last_zxid),
        (None, Zxid(0x13))
    );
    assert_eq!(
        model.digest_mismatches,
        [],
        "the initial nodes must match Apache ZooKeeper's"
    );
}

#[test]
fn recovery_accepts_minimal_data_dir_from_another_implementation() {
    let (recovered, model) = open("foreign-minimal");
    assert_eq!(recovered.last_zxid, Zxid(4));
    assert_eq!(model.nodes["/x"].data, None);
    assert_eq!(
        model.nodes["/t"].stat.ephemeral_owner.cast_unsigned() >> 56,
        0xff
    );
}

#[test]
fn recovery_restores_epochs_from_member_data_dirs() {
    let expected = [
        ("node1", 0x4_0000_0002, 0x5_0000_0001, 5),
        ("node2", 0x3_0000_0005, 0, 0),
        ("node3", 0x2_0000_024a, 0, 0),
        ("node4", 0x3_0000_0000, 0, 0),
    ];
    for (node, snapshot, last, epoch) in expected {
        let disk = load_sample(
            &format!("ensemble/{node}/data/version-2"),
            &format!("ensemble/{node}/log/version-2"),
        );
        let (recovered, model) =
            recover_model(&disk).unwrap_or_else(|error| panic!("{node}: {error}"));
        assert_eq!(recovered.snapshot, Some(Zxid(snapshot)), "{node}");
        assert_eq!(model.digest_mismatches, [], "{node}");
        assert!(model.digests_checked > 0, "{node}");
        assert!(
            recovered.warnings.is_empty(),
            "{node}: {:?}",
            recovered.warnings
        );
        let epochs = EpochFiles::open(
            Arc::new(disk),
            Path::new("/snap"),
            recovered.last_zxid,
            || panic!("{node} is damaged"),
        )
        .unwrap_or_else(|error| panic!("{node}: {error}"));
        assert!(epochs.current() <= epochs.accepted());
        assert!(recovered.last_zxid.epoch() <= epochs.current(), "{node}");
        if last != 0 {
            assert_eq!(recovered.last_zxid, Zxid(last), "{node}");
            assert_eq!(epochs.current(), epoch, "{node}");
        }
    }
}

#[test]
fn log_truncation_produces_same_bytes_as_apache() {
    let disk = load_sample(
        "ensemble/node2/data/version-2",
        "ensemble/node2-before-trunc/version-2",
    );
    truncate(&disk, Zxid(0x2_0000_024a)).unwrap();
    let java = load_sample(
        "ensemble/node2/data/version-2",
        "ensemble/node2/log/version-2",
    );
    let path = Path::new("/log/log.200000001");
    let ours = disk.content(path).unwrap();
    assert_eq!(ours.len(), 44950);
    assert!(
        ours == java.content(path).unwrap(),
        "the truncated log differs from the one written by Apache ZooKeeper"
    );
}

/// When Apache ZooKeeper 3.9 cannot decode a request, it logs an error transaction with the same
/// zxid as the previous transaction.
#[test]
fn recovery_accepts_repeated_zxid_but_rejects_decreasing_zxid() {
    let error = |zxid| {
        let header = TxnHeader {
            client_id: SessionId(1),
            cxid: Xid(1),
            zxid: Zxid(zxid),
            time: 0,
            op: OpCode::ERROR,
        };
        let mut payload = BytesMut::new();
        encode_txn(
            &header,
            &Txn::Error(ErrorCode::MARSHALLING_ERROR),
            None,
            &mut payload,
        );
        payload
    };
    for (zxid, is_valid) in [(2, true), (1, false)] {
        let disk = initialized_disk();
        let mut log = open_log(&disk, LogOptions::default().preallocate);
        let (one, two) = (create(1, "/a", b""), create(2, "/b", b""));
        let (again, three) = (error(zxid), create(3, "/c", b""));
        let entries = [(1, &one[..]), (2, &two), (zxid, &again), (3, &three)];
        log.append(entries.map(|(zxid, payload)| (Zxid(zxid), payload)))
            .unwrap();
        log.close().unwrap();
        match recover_model(&disk) {
            Ok((recovered, _)) => assert!(is_valid && recovered.last_zxid == Zxid(3)),
            Err(error) => assert!(!is_valid, "{error}"),
        }
    }
}
