//! Tests for starting a server on an existing data directory.
//!
//! Covers snapshots that are ahead of the log, nodes that are dropped at startup, zxid limits and
//! snapshot scheduling.

use std::assert_matches;
use std::path::PathBuf;

use bytes::Bytes;
use testkit::raw::{self, RawConnection};
use testkit::wait::wait_until;
use zk_proto::{ErrorCode, OpCode};
use zk_server_lite::engine::Database;
use zk_server_lite::storage::format::{RealDisk, Recovery, StorageError};
use zk_server_lite::{ServerConfig, StartError, ZkServer};

use crate::fixture::Server;
use crate::modes::{Mode, in_every_mode};
use crate::request;
use crate::wire::Calls;

in_every_mode! {
    zxids_are_not_reused_after_recovering_from_fuzzy_snapshot_without_log,
    frequently_restarted_server_still_takes_snapshots #[ignore = "slow"],
    snapshot_of_large_tree_is_delayed_until_log_reaches_snapshot_size #[ignore = "slow"],
    server_recovers_same_state_from_snapshots_taken_under_load #[ignore = "slow"],
}

/// A temporary data directory that is reused across server restarts.
struct DataDirectory(tempfile::TempDir, Mode);

impl DataDirectory {
    fn new(mode: Mode) -> Self {
        Self(tempfile::tempdir().unwrap(), mode)
    }

    fn try_start(&self, configure: impl FnOnce(&mut ServerConfig)) -> Result<Server, StartError> {
        let builder = ZkServer::builder()
            .data_dir(self.0.path())
            .configure(|config| config.pre_alloc_kb = 0)
            .configure(configure);
        self.1.try_start(builder)
    }

    fn start(&self) -> (Server, RawConnection) {
        self.start_with(|_| ())
    }

    fn start_with(&self, configure: impl FnOnce(&mut ServerConfig)) -> (Server, RawConnection) {
        let server = self.try_start(configure).unwrap();
        let client = server.client();
        (server, client)
    }

    /// Returns the zxid and path of every file whose name starts with `prefix`, sorted by zxid.
    fn files(&self, prefix: &str) -> Vec<(i64, PathBuf)> {
        let entries = std::fs::read_dir(self.0.path().join("version-2")).unwrap();
        let files = entries.filter_map(|entry| {
            let path = entry.unwrap().path();
            let zxid = path.file_name()?.to_str()?.strip_prefix(prefix)?;
            Some((i64::from_str_radix(zxid, 16).ok()?, path))
        });
        let mut files: Vec<_> = files.collect();
        files.sort_unstable();
        files
    }

    /// Simulates a fuzzy snapshot whose transaction log has been lost.
    ///
    /// Deletes every log and snapshot except the newest snapshot. That snapshot is then renamed so
    /// that it appears to have started earlier, at `zxid`.
    fn keep_only_newest_snapshot_as(&self, zxid: i64) {
        let snapshots = self.files("snapshot.");
        let (newest, others) = snapshots.split_last().unwrap();
        assert!(newest.0 > zxid);
        let path = newest.1.with_file_name(format!("snapshot.{zxid:x}"));
        for (_, path) in others.iter().chain(&self.files("log.")) {
            std::fs::remove_file(path).unwrap();
        }
        // With `forceSync=no`, the manifest does not know about the lost log either.
        std::fs::remove_file(path.with_file_name("txnLogState")).unwrap();
        std::fs::rename(&newest.1, path).unwrap();
    }
}

fn zxids_are_not_reused_after_recovering_from_fuzzy_snapshot_without_log(mode: Mode) {
    let dir = DataDirectory::new(mode);
    let (server, mut client) = dir.start_with(|config| config.snap_count = 2);
    let mut created = 0;
    wait_until("a snapshot contains ten nodes", || {
        client.create_ok(&format!("/n{created}"), b"old", 0);
        created += 1;
        dir.files("snapshot.").last().unwrap().0 > mode.zxid(11).0
    });
    drop(server);
    let snapshot_zxid = dir.files("snapshot.").last().unwrap().0;
    dir.keep_only_newest_snapshot_as(mode.zxid(2).0);

    let (server, mut client) = dir.start();
    let mut newest = snapshot_zxid;
    for number in 0..10 {
        let set = request::set_data(&format!("/n{number}"), Some(Bytes::from_static(b"new")), 0);
        let reply = client.call(OpCode::SET_DATA, &set).unwrap();
        assert_eq!(reply.header.err, ErrorCode::OK);
        assert!(
            reply.header.zxid.0 > newest,
            "the zxid in {:?} should be greater than {newest:#x}",
            reply.header
        );
        newest = reply.header.zxid.0;
    }
    let assert_all_updated = |client: &mut RawConnection| {
        for number in 0..10 {
            assert_eq!(&client.get(&format!("/n{number}")).unwrap()[..], b"new");
        }
    };
    assert_all_updated(&mut client);
    drop(server);
    // The log must have no zxid gap, either now or after another restart.
    for _ in 0..2 {
        let (_server, mut client) = dir.start();
        assert_all_updated(&mut client);
        assert_eq!(client.set("/n0", b"new"), ErrorCode::OK);
    }
}

/// Without `extendedTypesEnabled`, a TTL node looks like an ephemeral node of an expired session.
/// Apache ZooKeeper deletes it.
#[test]
fn ttl_node_survives_standalone_start_without_extended_types() {
    let dir = DataDirectory::new(Mode::Standalone);
    let (server, mut client) = dir.start_with(|config| config.extended_types = true);
    let ttl = request::create_ttl("/ttl", 5, 1_000_000);
    client.ok(OpCode::CREATE_TTL, &ttl);
    drop(server);
    let (_server, mut client) = dir.start();
    assert!(client.get("/ttl").is_some());
}

/// A standalone server does not use epochs, so its zxid counter simply overflows into the upper 32
/// bits.
#[test]
fn standalone_zxid_continues_past_32_bit_counter_overflow() {
    let dir = DataDirectory::new(Mode::Standalone);
    drop(dir.start());
    let snapshot = dir.files("snapshot.").pop().unwrap().1;
    std::fs::rename(&snapshot, snapshot.with_file_name("snapshot.fffffffa")).unwrap();
    let names: Vec<_> = (0..10).map(|number| format!("/n{number}")).collect();
    let (server, mut client) = dir.start();
    let mut last = 0;
    for name in &names {
        let reply = client
            .call(OpCode::CREATE, &raw::create(name, b"", 0))
            .unwrap();
        assert_eq!(reply.header.err, ErrorCode::OK);
        last = reply.header.zxid.0;
    }
    assert_eq!(last, 0x1_0000_0005);
    drop(server);
    let (_server, mut client) = dir.start();
    for name in &names {
        assert!(client.get(name).is_some(), "{name}");
    }
}

/// Standalone only, because members start a new epoch instead.
#[test]
fn startup_fails_when_zxids_are_exhausted() {
    let dir = DataDirectory::new(Mode::Standalone);
    drop(dir.start());
    let snapshot = dir.files("snapshot.").pop().unwrap().1;
    std::fs::rename(
        &snapshot,
        snapshot.with_file_name("snapshot.7fffffffffffffff"),
    )
    .unwrap();
    let error = dir.try_start(|_| ()).unwrap_err();
    assert_matches!(
        error,
        StartError::Storage(StorageError::ZxidExhausted { last, .. }) if last.0 == i64::MAX,
        "{error}"
    );
}

/// Writes from earlier runs must count toward the snapshot threshold. Otherwise, with only a few
/// writes per run, the log and the startup time would grow without bound.
fn frequently_restarted_server_still_takes_snapshots(mode: Mode) {
    let by_count = |config: &mut ServerConfig| config.snap_count = 60;
    let by_size = |config: &mut ServerConfig| config.snap_size_limit_kb = 60;
    for configure in [by_count, by_size] {
        let dir = DataDirectory::new(mode);
        // The 40 runs together write enough to trigger a snapshot, but each run writes less than a
        // tenth of that amount.
        for run in 0..40 {
            let (server, mut client) = dir.start_with(configure);
            let name = format!("/n{run}");
            client.create_ok(&name, &[7; 2000], 0);
            drop(server);
        }
        let (_server, mut client) = dir.start_with(configure);
        assert_eq!(client.set("/n0", b""), ErrorCode::OK);
        wait_until("a snapshot is written", || {
            dir.files("snapshot.").last().unwrap().0 > 0
        });
    }
}

/// The server postpones a snapshot of a large tree until the log is as large as the previous
/// snapshot. Otherwise, a write-heavy server would spend most of its I/O on snapshots.
fn snapshot_of_large_tree_is_delayed_until_log_reaches_snapshot_size(mode: Mode) {
    let dir = DataDirectory::new(mode);
    let by_count = |config: &mut ServerConfig| config.snap_count = 10;
    let (server, mut client) = dir.start_with(by_count);
    for number in 0..4 {
        let path = format!("/large{number}");
        client.create_ok(&path, &[7; 700_000], 0);
    }
    client.create_ok("/small", b"", 0);
    wait_until("a snapshot contains all the large nodes", || {
        assert_eq!(client.set("/small", b""), ErrorCode::OK);
        // The last large node is transaction 5. A snapshot is named after the last applied
        // transaction, which may trail the log.
        dir.files("snapshot.").last().unwrap().0 >= mode.zxid(5).0
    });
    drop(server);

    // The delay also applies after a restart. Every snapshot starts a new log file, so the number
    // of log files shows whether a snapshot was started.
    let (_server, mut client) = dir.start_with(by_count);
    let (snapshots, logs) = (dir.files("snapshot."), dir.files("log.").len());
    for _ in 0..100 {
        assert_eq!(client.set("/small", b""), ErrorCode::OK);
    }
    assert!(dir.files("log.").len() <= logs + 1);
    wait_until("the next snapshot is written", || {
        assert_eq!(client.set("/large0", &[8; 700_000]), ErrorCode::OK);
        dir.files("snapshot.").len() > snapshots.len()
    });
}

/// A fuzzy snapshot records the digest that the tree had when the snapshot finished. Replaying the
/// log on top of the snapshot must reproduce that digest.
fn server_recovers_same_state_from_snapshots_taken_under_load(mode: Mode) {
    let dir = DataDirectory::new(mode);
    let (server, _) = dir.start_with(|config| config.snap_count = 100);
    let address = server.addr().unwrap();
    std::thread::scope(|scope| {
        for worker in 0..4 {
            scope.spawn(move || {
                let (mut client, _) = RawConnection::session(address, 10_000).unwrap();
                // Create enough nodes that a snapshot takes several batches.
                for number in 0..200 {
                    client.create(&format!("/{worker}-{number}"), b"", 0);
                }
                for number in 0..300 {
                    // Repeatedly create, update and delete the same few paths.
                    let path = format!("/{}", (number * 7 + worker) % 20);
                    match number % 3 {
                        0 => client.create(&path, b"x", number / 3 % 2),
                        1 => client.set(&path, path.as_bytes()),
                        _ => client.delete(&path),
                    };
                }
            });
        }
    });
    drop(server);
    let snapshots = dir.files("snapshot.");
    assert!(snapshots.len() > 3, "{snapshots:?}");
    let logs = dir.0.path().join("version-2");
    let mut states = Vec::new();
    for (_, snapshot) in snapshots {
        let snapshot_dir = tempfile::tempdir().unwrap();
        std::fs::copy(
            &snapshot,
            snapshot_dir.path().join(snapshot.file_name().unwrap()),
        )
        .unwrap();
        let mut database = Database::for_restore(true);
        Recovery::scan(&RealDisk, snapshot_dir.path(), &logs, false, &mut database)
            .and_then(Recovery::complete)
            .unwrap();
        assert_eq!(database.digest_mismatch(), None, "{}", snapshot.display());
        states.push((database.tree.digest(), database.sessions));
    }
    assert!(states.iter().all(|state| *state == states[0]));
}
