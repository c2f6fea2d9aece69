//! Tests that the engine can load data directories written by Apache ZooKeeper.
//!
//! After every transaction, the tests use the digests stored in the snapshots and logs to verify
//! that the tree matches Apache ZooKeeper's.

use std::path::{Path, PathBuf};

use zk_proto::Zxid;
use zk_server_lite::engine::{Database, Engine, EngineConfig};
use zk_server_lite::state::Time;
use zk_server_lite::storage::format::{RealDisk, Recovery, RecoveryReport};

fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/data")
        .join(name)
        .join("version-2")
}

fn load(directory: &Path) -> (RecoveryReport, Database) {
    load_from(directory, directory)
}

fn load_from(directory: &Path, logs: &Path) -> (RecoveryReport, Database) {
    let mut database = Database::for_restore(true);
    let recovered = Recovery::scan(&RealDisk, directory, logs, false, &mut database)
        .and_then(Recovery::complete)
        .map(|it| it.report)
        .unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    assert_eq!(database.digest_mismatch(), None, "{}", directory.display());
    assert_eq!(database.tree.last_zxid(), recovered.last_zxid);
    (recovered, database)
}

#[test]
fn java_data_directories_load_with_matching_digests() {
    for name in [
        "standalone-plain",
        "standalone-gz",
        "standalone-snappy",
        "torn-cut",
        "torn-zeroed",
        "no-eor",
        "foreign-minimal",
        "ensemble/node1",
        "ensemble/node2",
        "ensemble/node3",
        "ensemble/node4",
    ] {
        let (recovered, database) = if name.starts_with("ensemble") {
            load_from(
                &sample(&format!("{name}/data")),
                &sample(&format!("{name}/log")),
            )
        } else {
            load(&sample(name))
        };
        assert!(recovered.last_zxid > Zxid(0), "{name}");
        // At startup, the engine deletes orphaned ephemeral nodes. It makes no other change without
        // a transaction.
        let nodes = database.tree.node_count();
        let orphans: usize = database
            .tree
            .all_ephemerals()
            .filter(|(session, _)| !database.sessions.contains_key(session))
            .map(|(_, paths)| paths.len())
            .sum();
        let engine = Engine::new(EngineConfig::default(), database, Time::default());
        assert_eq!(engine.tree().node_count(), nodes - orphans, "{name}");
    }
}

#[test]
fn full_log_replay_matches_newest_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let from = sample("standalone-plain");
    let mut newest = (Zxid(0), PathBuf::new());
    for entry in std::fs::read_dir(&from).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let to = directory.path().join(&name);
        std::fs::copy(entry.path(), &to).unwrap();
        if let Some(zxid) = name.strip_prefix("snapshot.") {
            newest = newest.max((Zxid(i64::from_str_radix(zxid, 16).unwrap()), to));
        }
    }
    let (_, from_snapshot) = load(directory.path());
    std::fs::remove_file(&newest.1).unwrap();
    let (recovered, replayed) = load(directory.path());
    assert!(recovered.replayed > 10);
    assert_eq!(replayed.tree.digest(), from_snapshot.tree.digest());
    assert_eq!(replayed.sessions, from_snapshot.sessions);
}
