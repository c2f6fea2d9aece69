//! Checks that the data directories and exports of earlier releases open whole.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;
use zk_server_lite::{ZkEnsemble, ZkServer};

use crate::support::{Fixture, Process, words, zk};

fn data(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/0.1.0");
    dir.join(name)
}

fn copy_of(name: &str) -> TempDir {
    let dir = TempDir::new().expect("a directory can be created");
    let mut copy = Command::new("cp");
    copy.arg("-R").arg(data(name).join(".")).arg(dir.path());
    assert!(copy.status().expect("cp runs").success());
    dir
}

/// Returns the path, data and ACL of each node in an export.
fn nodes(export: &str) -> Vec<[Value; 4]> {
    let node = |line| {
        let record: Value = serde_json::from_str(line).expect("the line is JSON");
        ["path", "data", "data_base64", "acl"].map(|key| record[key].clone())
    };
    export.lines().map(node).collect()
}

/// Asserts that the server has the tree of the old export, and that its recipes still work.
#[track_caller]
fn assert_whole(server: SocketAddr) {
    let run = |line: &str| {
        let output = Process::spawn(zk(server, &words(line))).finish();
        output.assert_exit(0, "").stdout_text()
    };
    let expected = std::fs::read_to_string(data("export.jsonl")).expect("the file exists");
    assert_eq!(nodes(&run("export /app")), nodes(&expected));
    assert_eq!(run("atomic-long /app/builds add 1"), "42\n");
    for item in ["f", "g", "h"] {
        run(&format!("queue /app/jobs put {item}"));
    }
    assert_eq!(run("queue /app/jobs take --count 5"), "d\ne\nf\ng\nh\n");
}

#[test]
fn standalone_data_directory_opens_whole() {
    let dir = copy_of("standalone");
    let server = ZkServer::builder().data_dir(dir.path());
    let server = server.start_blocking().unwrap();
    assert_whole(server.addr().unwrap());
}

#[test]
fn data_directories_of_members_open_whole() {
    let dir = copy_of("ensemble");
    let ensemble = ZkEnsemble::builder().data_dir(dir.path());
    let ensemble = ensemble.start_blocking().unwrap();
    let servers = ensemble.connect_string();
    assert_whole(servers.split(',').next().unwrap().parse().unwrap());
}

#[test]
fn exports_import_whole() {
    for file in [data("export.jsonl"), data("../d26ebbdb/export.jsonl")] {
        let fixture = Fixture::start();
        let imported = fixture.zk_ok(&["import", "/app", file.to_str().unwrap()]);
        assert_eq!(imported, "10 created\n");
        assert_whole(fixture.addr);
    }
}
