//! Tests for recovery from truncated files, flipped bits and torn writes.
//!
//! Recovery must either restore an exact prefix of the history with a warning, or fail. It must
//! never return wrong data or silently skip transactions.

use std::assert_matches;
use std::path::Path;

use zk_proto::Zxid;
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::format::{
    Compression, Corruption, Disk, LogReader, RecoveryWarning, StorageError,
};

use super::support::{
    Model, Node, create, empty_disk, initial_model, initialized_disk, open_log, recover_model,
    write_snapshot,
};

/// Returns a disk that contains an initial snapshot and a log with `count` create transactions, all
/// fsynced.
fn disk_with_log(count: i64) -> MemoryDisk {
    let disk = initialized_disk();
    let mut log = open_log(&disk, 0);
    for zxid in 1..=count {
        let payload = create(
            zxid,
            &format!("/n{zxid}"),
            format!("data {zxid}").as_bytes(),
        );
        log.append([(Zxid(zxid), &payload[..])]).unwrap();
        log.fsync().unwrap();
    }
    log.close().unwrap();
    disk
}

/// Returns the expected model after `count` create transactions.
fn nodes_after(count: i64) -> Model {
    recover_model(&disk_with_log(count)).unwrap().1
}

fn entry_offsets(disk: &MemoryDisk, path: &Path) -> Vec<u64> {
    let mut reader = LogReader::open(disk, path).unwrap();
    let mut offsets = Vec::new();
    while let Some(entry) = reader.next_entry().unwrap() {
        offsets.push(entry.offset);
    }
    offsets
}

#[test]
fn fs_d2_earlier_entries_are_recovered_if_log_is_truncated_at_any_byte() {
    let path = Path::new("/log/log.1");
    let original = disk_with_log(6);
    let bytes = original.content(path).unwrap();
    let starts = entry_offsets(&original, path);
    let expected: Vec<_> = (0..=6).map(nodes_after).collect();
    for padding in [0, 600] {
        let lengths = usize::try_from(starts[3]).unwrap()..bytes.len();
        for len in lengths.step_by(testkit::scaled(5, 1)) {
            let disk = initialized_disk();
            let mut torn = bytes[..len].to_vec();
            // Cover both a file that grows on append and a preallocated, zero-filled one.
            torn.resize(len + padding, 0);
            disk.put(path, &torn);
            let (recovered, model) =
                recover_model(&disk).unwrap_or_else(|error| panic!("truncated at {len}: {error}"));
            // An entry is complete if the file extends to the start of the next one.
            let kept = starts
                .iter()
                .skip(1)
                .filter(|start| **start <= len as u64)
                .count();
            assert_eq!(recovered.last_zxid, Zxid(kept as i64), "truncated at {len}");
            assert_eq!(model.nodes, expected[kept].nodes, "truncated at {len}");
            // After another append, the log must not contain any part of the torn entry.
            let mut log = open_log(&disk, 0);
            let next = kept as i64 + 1;
            let payload = create(next, "/after", b"x");
            log.append([(Zxid(next), &payload[..])]).unwrap();
            log.fsync().unwrap();
            let (again, model) = recover_model(&disk).unwrap();
            assert_eq!(again.last_zxid, Zxid(next));
            assert!(
                again.warnings.is_empty(),
                "truncated at {len}: {:?}",
                again.warnings
            );
            assert!(model.nodes.contains_key("/after"));
        }
    }
}

#[test]
fn fs_d4_bit_flip_fails_recovery_without_a_watermark() {
    let path = Path::new("/log/log.1");
    let original = disk_with_log(4);
    let bytes = original.content(path).unwrap();
    let (_, intact) = recover_model(&original).unwrap();
    let last = entry_offsets(&original, path)[3];
    for bit in 0..bytes.len() * 8 {
        let disk = initialized_disk();
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        disk.put(path, &flipped);
        let byte = (bit / 8) as u64;
        match recover_model(&disk) {
            Err(StorageError::Corrupt { file, offset, .. }) => {
                assert_eq!(file, path);
                assert!(
                    offset <= byte,
                    "bit {bit}: corruption reported at offset {offset}"
                );
            }
            // The header's version and dbid fields are never read.
            Ok((_, model)) if (4..16).contains(&byte) => assert_eq!(model, intact),
            // Every entry is still there.
            Ok((recovered, model)) if byte < 4 => {
                assert_matches!(recovered.warnings[..], [RecoveryWarning::CorruptLog { .. }]);
                assert_eq!(model, intact);
            }
            // As in Apache ZooKeeper, only a watermark tells these from a torn write.
            Ok((recovered, _))
                if (last + 8..last + 12).contains(&byte) || bit / 8 + 1 == bytes.len() =>
            {
                assert_eq!(recovered.last_zxid, Zxid(3));
            }
            other => panic!("bit {bit}: {other:?}"),
        }
    }
}

/// A damaged length must not hide the entries that it claims as its own payload.
#[test]
fn fs_d4_burst_of_garbage_in_log_fails_recovery() {
    let (original, path) = (disk_with_log(4), Path::new("/log/log.1"));
    let bytes = original.content(path).unwrap();
    let last = entry_offsets(&original, path)[3] as usize;
    for len in [2, 8, 40] {
        for start in 16..last - len {
            let (disk, mut damaged) = (initialized_disk(), bytes.clone());
            damaged[start..start + len]
                .iter_mut()
                .for_each(|it| *it ^= 0x11);
            disk.put(path, &damaged);
            let result = recover_model(&disk);
            assert_matches!(
                result,
                Err(StorageError::Corrupt { .. }),
                "{len} at {start}"
            );
        }
    }
}

#[test]
fn fs_d5_corrupt_newest_snapshot_never_yields_wrong_data() {
    for compression in [Compression::None, Compression::Gzip, Compression::Snappy] {
        let disk = disk_with_log(4);
        let (_, intact) = recover_model(&disk).unwrap();
        let path = write_snapshot(&disk, 4, compression, &intact, true).unwrap();
        let bytes = disk.content(&path).unwrap();
        let mut fell_back = 0;
        let truncations = (0..bytes.len()).map(|len| bytes[..len].to_vec());
        let flips = (0..bytes.len() * 8).map(|bit| {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped
        });
        // A stride of 7 still covers all eight bit positions within a byte.
        let stride = testkit::scaled(7, 1);
        for (case, corrupted) in truncations.chain(flips).enumerate().step_by(stride) {
            disk.put(&path, &corrupted);
            let (recovered, model) = recover_model(&disk)
                .unwrap_or_else(|error| panic!("{compression:?} {case}: {error}"));
            assert_eq!(model.nodes, intact.nodes, "{compression:?} case {case}");
            assert_eq!(recovered.last_zxid, Zxid(4));
            fell_back += usize::from(recovered.snapshot == Some(Zxid(0)));
        }
        // Some gzip header bits are ignored, and truncating an unread trailer is harmless. All
        // other corruption must be detected.
        assert!(
            fell_back >= bytes.len() * 8 / stride,
            "{compression:?}: {fell_back} of {}",
            bytes.len() * 9 / stride
        );
        // With no older snapshot to fall back to, recovery must fail rather than start empty.
        disk.put(&path, &bytes[..bytes.len() - 1]);
        disk.remove(Path::new("/snap/snapshot.0")).unwrap();
        let error = recover_model(&disk);
        if compression != Compression::Gzip || error.is_err() {
            assert_matches!(error.unwrap_err(), StorageError::NoValidSnapshot { .. });
        }
    }
}

/// Buffering the rest of the file would end in [`Corruption::Truncated`] instead.
#[test]
fn long_snapshot_record_is_buffered_only_if_the_checksum_matches() {
    let mut model = initial_model();
    let data = Some(vec![7; 6 << 20].into());
    let node = Node {
        data,
        ..Node::default()
    };
    model.nodes.insert("/large".to_owned(), node);
    let disk = empty_disk();
    let path = write_snapshot(&disk, 0, Compression::None, &model, false).unwrap();
    assert!(recover_model(&disk).unwrap().1.nodes == model.nodes);

    let mut bytes = disk.content(&path).unwrap();
    let name = bytes.windows(6).position(|it| it == b"/large").unwrap();
    bytes[name + 6] ^= 0x40;
    disk.put(&path, &bytes);
    let error = recover_model(&disk).unwrap_err();
    let StorageError::NoValidSnapshot { cause, .. } = error else {
        panic!("{error}");
    };
    let corruption = Corruption::ChecksumMismatch.to_string();
    assert!(cause.to_string().ends_with(&corruption), "{cause}");
}

#[test]
fn fs_d6_missing_log_file_is_reported_as_zxid_gap() {
    let disk = disk_with_log(3);
    let mut log = open_log(&disk, 0);
    for zxid in 4..=9 {
        let payload = create(zxid, &format!("/n{zxid}"), b"x");
        log.append([(Zxid(zxid), &payload[..])]).unwrap();
        if zxid == 6 {
            log.roll().unwrap();
        }
    }
    log.fsync().unwrap();
    assert_eq!(recover_model(&disk).unwrap().0.last_zxid, Zxid(9));
    for (missing, previous, found) in [("log.1", 0, 4), ("log.4", 3, 7)] {
        let disk = disk.crash(CrashMode::KeepAll);
        disk.remove(&Path::new("/log").join(missing)).unwrap();
        let error = recover_model(&disk).unwrap_err();
        assert_matches!(
            error,
            StorageError::ZxidGap { previous: p, found: f, .. }
                if p == Zxid(previous) && f == Zxid(found),
            "{missing}: {error}"
        );
    }
}

#[test]
fn fs_d1_fsynced_transactions_survive_power_loss() {
    for preallocate in [0, 1 << 16] {
        for seed in 0..testkit::scaled(20, 80) {
            let mut random = fastrand::Rng::with_seed(seed);
            let longest = if seed % 2 == 0 { 900 } else { 60 };
            let disk = initialized_disk();
            let mut log = open_log(&disk, preallocate);
            let (mut next, mut durable) = (1, 0);
            for _ in 0..random.i64(1..12) {
                let group: Vec<_> = (0..random.i64(1..20))
                    .map(|index| {
                        let data = vec![random.u8(1..); random.usize(0..longest)];
                        (
                            Zxid(next + index),
                            create(next + index, &format!("/n{}", next + index), &data),
                        )
                    })
                    .collect();
                next += group.len() as i64;
                log.append(group.iter().map(|(zxid, payload)| (*zxid, &payload[..])))
                    .unwrap();
                if random.u8(0..4) > 0 {
                    log.fsync().unwrap();
                    durable = next - 1;
                }
                if random.u8(0..6) == 0 {
                    log.roll().unwrap();
                    durable = next - 1;
                }
            }
            for crash in [
                CrashMode::LoseAll,
                CrashMode::KeepAll,
                CrashMode::Tear(seed),
            ] {
                let crashed = disk.crash(crash);
                // This log has no watermark, so a lost sector may count as damage.
                if let Err(StorageError::Corrupt { file, offset, .. }) = recover_model(&crashed) {
                    assert_eq!(crash, CrashMode::Tear(seed));
                    crashed.put(&file, &crashed.content(&file).unwrap()[..offset as usize]);
                }
                let (recovered, model) = recover_model(&crashed)
                    .unwrap_or_else(|error| panic!("seed {seed} {crash:?} {preallocate}: {error}"));
                let last = recovered.last_zxid.0;
                assert!(
                    (durable..next).contains(&last),
                    "seed {seed} {crash:?}: {last} of {durable}..{next}"
                );
                assert_eq!(
                    model.zxids.len() as i64,
                    last,
                    "seed {seed}: the recovered history has a gap"
                );
                // The repairs made by the first recovery must survive a second crash.
                let again = recover_model(&crashed.crash(CrashMode::Tear(seed + 1))).unwrap();
                assert_eq!(again.0.last_zxid, recovered.last_zxid);
            }
        }
    }
}

/// Returns a disk whose log has one complete transaction followed by a torn one.
///
/// The second transaction creates a node that contains `data`. The `tear` closure damages the
/// encoded log entry of that transaction.
fn disk_with_torn_entry(data: &[u8], tear: impl FnOnce(&mut Vec<u8>)) -> MemoryDisk {
    let disk = disk_with_log(1);
    let mut log = open_log(&disk, 0);
    log.append([(Zxid(2), &create(2, "/n2", data)[..])])
        .unwrap();
    drop(log);
    // Skip the file header.
    let mut entry = disk.content(Path::new("/log/log.2")).unwrap()[16..].to_vec();
    disk.remove(Path::new("/log/log.2")).unwrap();
    tear(&mut entry);
    let path = Path::new("/log/log.1");
    let mut bytes = disk.content(path).unwrap();
    bytes.extend(entry);
    disk.put(path, &bytes);
    disk
}

/// Node data can contain arbitrary bytes, including bytes that look like valid log entries.
/// Recovery must not mistake them for real entries.
#[test]
fn fs_d2_fake_entries_in_a_torn_write_are_never_replayed() {
    let template = disk_with_torn_entry(b"", |_| ());
    let imitated = template.content(Path::new("/log/log.1")).unwrap();
    // Fill the node data with transaction 1, followed by entries that would be valid as the next
    // entries of this log.
    let mut data = imitated[16..110].to_vec();
    for zxid in 2..40 {
        let other = initialized_disk();
        let mut log = open_log(&other, 0);
        let payload = create(zxid, "/evil", &[b'B'; 50]);
        log.append([(Zxid(zxid), &payload[..])]).unwrap();
        drop(log);
        let path = format!("/log/log.{zxid:x}");
        data.extend(&other.content(Path::new(&path)).unwrap()[16..]);
    }
    let length = disk_with_torn_entry(&data, |_| ())
        .content(Path::new("/log/log.1"))
        .unwrap()
        .len()
        - 110;
    assert_eq!(
        recover_model(&disk_with_torn_entry(&data, |_| ()))
            .unwrap()
            .0
            .last_zxid,
        Zxid(2)
    );
    // Either the file ends inside the entry, or it was preallocated and the entry's last sectors
    // were never written.
    for kept in (length - 2000..length).step_by(37) {
        for padding in [0, 5000] {
            let disk = disk_with_torn_entry(&data, |entry| {
                entry.truncate(kept);
                entry.resize(kept + padding, 0);
            });
            let result = recover_model(&disk);
            assert_matches!(result, Err(StorageError::Corrupt { offset: 110, .. }));
        }
    }
}

/// If the first sector of a torn entry is lost, the entry's length is unknown. Recovery must then
/// scan the entire entry, looking for the start of a later valid entry. That scan would take
/// quadratic time if it fully verified everything that looks like an entry header.
#[test]
fn torn_entry_full_of_fake_headers_does_not_slow_recovery() {
    let mut data = Vec::new();
    while data.len() < 1 << 20 {
        data.extend([0, 0, 0, 0, b'B', b'B', b'B', b'B']);
        data.extend(600_003_u32.to_be_bytes());
        data.extend([b'B'; 4]);
    }
    let disk = disk_with_torn_entry(&data, |entry| entry[..1024].fill(0));
    let result = recover_model(&disk);
    assert_matches!(result, Err(StorageError::Corrupt { .. }));
}
