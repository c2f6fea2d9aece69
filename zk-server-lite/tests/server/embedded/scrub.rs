//! Tests for the background check of logs and snapshots.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use testkit::wait::wait_until;
use zk_server_lite::ZkServer;

use crate::fixture::{Server, mntr};
use crate::modes::{Mode, in_every_mode};
use crate::wire::Calls;

in_every_mode! {
    damage_is_reported_and_replaced_by_a_snapshot,
    scrub_finds_no_damage_during_writes_and_snapshots,
}

fn start(mode: Mode, dir: &Path, snap_count: u32) -> Server {
    let builder = ZkServer::builder().data_dir(dir).configure(|config| {
        (config.snap_count, config.pre_alloc_kb) = (snap_count, 64);
        config.scrub_interval = Duration::from_millis(5);
    });
    mode.try_start(builder).unwrap()
}

fn newest(dir: &Path, prefix: &str) -> PathBuf {
    let files = fs::read_dir(dir.join("version-2")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let names = names.filter(|name| name.starts_with(prefix));
    let name = names.max_by_key(|name| (name.len(), name.clone()));
    dir.join("version-2").join(name.unwrap())
}

/// Flips a bit of `marker` in place, and returns whether the file has it.
fn corrupt(path: &Path, marker: &[u8]) -> bool {
    let mut bytes = fs::read(path).unwrap();
    let Some(offset) = bytes.windows(marker.len()).position(|it| it == marker) else {
        return false;
    };
    bytes[offset] ^= 1;
    let mut file = fs::OpenOptions::new().write(true).open(path).unwrap();
    std::io::Write::write_all(&mut file, &bytes[..=offset]).unwrap();
    true
}

fn damage_is_reported_and_replaced_by_a_snapshot(mode: Mode) {
    let dir = tempfile::tempdir().unwrap();
    let server = start(mode, dir.path(), 100_000);
    let mut client = server.client();
    client.create_ok("/kept", b"precious", 0);
    let is_replaced = |count| {
        let snapshot = fs::read(newest(dir.path(), "snapshot.")).unwrap();
        mntr(server.addr().unwrap(), "storage_damage_count") >= count
            && snapshot.windows(8).any(|it| it == b"precious")
    };
    for (count, prefix) in [(1, "log."), (2, "snapshot.")] {
        wait_until("the file has the node", || {
            corrupt(&newest(dir.path(), prefix), b"precious")
        });
        wait_until("a snapshot replaces the file", || is_replaced(count));
    }
    let server = server.crash().restart();
    assert!(server.client().get("/kept").is_some());
    let (set, name) = (dir.path().join("set"), format!("displaced-{}", u32::MAX));
    fs::create_dir(&set).unwrap();
    fs::write(set.join("log.1"), b"123").unwrap();
    let before = mntr(server.addr().unwrap(), "displaced_bytes");
    fs::rename(set, dir.path().join(name)).unwrap();
    wait_until("the displaced file is measured", || {
        mntr(server.addr().unwrap(), "displaced_bytes") == before + 3
    });
}

fn scrub_finds_no_damage_during_writes_and_snapshots(mode: Mode) {
    let dir = tempfile::tempdir().unwrap();
    let server = start(mode, dir.path(), 40);
    let mut client = server.client();
    for number in 0..testkit::scaled(200, 2000) {
        client.create_ok(&format!("/n{number}"), &[7; 3000], 0);
    }
    assert_eq!(mntr(server.addr().unwrap(), "storage_damage_count"), 0);
}
