//! Scenarios for lost and foreign data directories, which also run with Apache ZooKeeper members.

use std::path::{Path, PathBuf};

use testkit::apache::Distribution;
use testkit::wait::{WAIT_TIMEOUT, eventually};
use zk_client::Client;

use crate::mixed::{Kind, MixedEnsemble};

/// Creates `path` through `member`.
///
/// # Panics
/// If the request fails.
pub async fn create(ensemble: &MixedEnsemble, member: usize, path: &str) {
    let client = Client::connect(ensemble.addr(member)).await;
    let client = client.expect("the client should connect");
    client
        .create(path, "")
        .await
        .expect("create should succeed");
}

/// Returns the top-level nodes that `member` serves after a sync, except `zookeeper`.
///
/// # Panics
/// If a request fails.
pub async fn nodes(ensemble: &MixedEnsemble, member: usize) -> Vec<String> {
    let client = Client::connect(ensemble.addr(member)).await;
    let client = client.expect("the client should connect");
    client.sync("/").await.expect("sync should succeed");
    let children = client.get_children("/").await;
    let mut names = children.expect("getChildren should succeed").names;
    names.retain(|name| name != "zookeeper");
    names.sort();
    names
}

/// Waits until a member process has logged `text` since its last start.
pub async fn wait_for_log(ensemble: &MixedEnsemble, member: usize, text: &str) {
    let is_logged = async || ensemble.log(member).contains(text).then_some(());
    eventually(text, WAIT_TIMEOUT, is_logged).await;
}

/// Returns the names and contents of the files in `dir/version-2`, except the spare log segment.
///
/// # Panics
/// If a file cannot be read.
#[must_use]
pub fn data_files(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let entries = std::fs::read_dir(dir.join("version-2")).expect("the directory should exist");
    let files = entries.flatten().filter_map(|entry| {
        let name = entry.file_name().into_string().ok();
        let name = name.filter(|name| !name.starts_with("next-"))?;
        let bytes = std::fs::read(entry.path()).expect("the file should be readable");
        Some((name, bytes))
    });
    let mut files: Vec<_> = files.collect();
    files.sort();
    files
}

/// Checks that `dir/version-2` still has `files`, apart from the manifest, which a start updates.
///
/// # Panics
/// If any other file differs.
pub fn assert_unchanged(dir: &Path, files: &[(String, Vec<u8>)]) {
    let is_data = |file: &&(String, Vec<u8>)| file.0 != "txnLogState";
    let found = data_files(dir);
    assert!(
        found
            .iter()
            .filter(is_data)
            .eq(files.iter().filter(is_data)),
        "files changed"
    );
}

/// Replaces `dir/version-2` with `files`.
///
/// # Panics
/// If a file cannot be written.
pub fn restore(dir: &Path, files: &[(String, Vec<u8>)]) {
    let dir = dir.join("version-2");
    if dir.exists() {
        std::fs::remove_dir_all(&dir).expect("the old files should be removable");
    }
    std::fs::create_dir(&dir).expect("the directory should be writable");
    for (name, bytes) in files {
        std::fs::write(dir.join(name), bytes).expect("the directory should be writable");
    }
}

/// Returns the files of a member of another installation, which has the node `/foreign` and has
/// reached epoch 50.
pub async fn foreign_volume() -> Vec<(String, Vec<u8>)> {
    let mut other = MixedEnsemble::prepare("standaloneEnabled=false\n", None, 1, 0);
    let epochs = ["acceptedEpoch", "currentEpoch"].map(|name| (name.into(), b"49".to_vec()));
    restore(&other.data_dir(0), &epochs);
    other.start_member(0, Kind::Process).await;
    other.wait_all_serving().await;
    create(&other, 0, "/foreign").await;
    other.kill(0).await;
    data_files(&other.data_dir(0))
}

/// Checks that member 0, given another installation's volume, keeps it and disturbs no other
/// member, and that it rejoins once the volume is removed.
///
/// Member 0 and the last member must be [`Kind::Process`].
///
/// # Panics
/// If the guarantee is violated.
pub async fn foreign_volume_stays_out(apache: Option<&Distribution>, kinds: &[Kind]) {
    let volume = foreign_volume().await;
    let leader = kinds.len() - 1;
    // The ensemble's first leader must run `zk-server`, so that it assigns an id.
    let mut ensemble = MixedEnsemble::prepare("", apache, kinds.len(), 0);
    for member in (0..=leader).rev() {
        ensemble.start_member(member, kinds[member]).await;
    }
    assert_eq!(ensemble.wait_all_serving().await, leader);
    create(&ensemble, 0, "/ours").await;
    let epoch_file = ensemble.data_dir(leader).join("version-2/acceptedEpoch");
    let epoch = || std::fs::read(&epoch_file).expect("the leader should have an epoch");
    let epoch_before = epoch();

    ensemble.kill(0).await;
    restore(&ensemble.data_dir(0), &volume);
    ensemble.start_member(0, kinds[0]).await;
    for member in [0, leader] {
        wait_for_log(&ensemble, member, "its data belongs to ensemble").await;
    }
    for member in 1..=leader {
        assert_eq!(nodes(&ensemble, member).await, ["ours"]);
    }
    assert_eq!(ensemble.mode(0).await, None);
    ensemble.kill(0).await;
    assert_unchanged(&ensemble.data_dir(0), &volume);

    ensemble.wipe(0);
    ensemble.start_member(0, kinds[0]).await;
    ensemble.wait_all_serving().await;
    assert_eq!(nodes(&ensemble, 0).await, ["ours"]);
    assert_eq!(epoch(), epoch_before, "the leader was unseated");
}

/// What happens to the log file that has a given node.
#[derive(Debug, Clone, Copy)]
pub enum Damage {
    /// A bit of the node's transaction flips.
    Flip,
    /// The file ends before that transaction.
    Cut,
    /// The file is removed.
    Remove,
}

/// Waits until `member` has logged the creation of `path`, and returns the file and the offset.
async fn find_logged(ensemble: &MixedEnsemble, member: usize, path: &str) -> (PathBuf, usize) {
    let dir = ensemble.data_dir(member).join("version-2");
    let find = async || {
        let files = std::fs::read_dir(&dir).ok()?.flatten();
        let mut logs = files.filter(|it| it.file_name().to_string_lossy().starts_with("log."));
        logs.find_map(|log| {
            let bytes = std::fs::read(log.path()).ok()?;
            let mut windows = bytes.windows(path.len());
            Some((log.path(), windows.position(|it| it == path.as_bytes())?))
        })
    };
    eventually("the node is logged", WAIT_TIMEOUT, find).await
}

/// Checks that damage to the middle one of a member's three logs loses no node, although that
/// member would win the election. The other two members are of kind `others`.
///
/// # Panics
/// If the guarantee is violated.
pub async fn damaged_member_resyncs(apache: Option<&Distribution>, others: Kind, damage: Damage) {
    let (kinds, victim) = ([others, others, Kind::Process], 2);
    let mut ensemble = MixedEnsemble::prepare("preAllocSize=64\n", apache, 3, 0);
    let names = ["epoch-1", "epoch-2", "epoch-3"];
    for member in 0..victim {
        ensemble.start_member(member, others).await;
    }
    for name in names {
        ensemble.start_member(victim, kinds[victim]).await;
        ensemble.wait_all_serving().await;
        create(&ensemble, victim, &format!("/{name}")).await;
        find_logged(&ensemble, victim, name).await;
        ensemble.kill(victim).await;
    }
    for member in 0..victim {
        ensemble.kill(member).await;
    }
    let (log, offset) = find_logged(&ensemble, victim, names[1]).await;
    let mut bytes = std::fs::read(&log).expect("the log should be readable");
    match damage {
        Damage::Flip => bytes[offset] ^= 1,
        Damage::Cut => bytes.truncate(offset),
        Damage::Remove => bytes.clear(),
    }
    let damaged = match bytes.is_empty() {
        true => std::fs::remove_file(log),
        false => std::fs::write(log, bytes),
    };
    damaged.expect("the log should be writable");
    for member in (0..3).rev() {
        ensemble.start_member(member, kinds[member]).await;
    }
    assert_ne!(ensemble.wait_all_serving().await, victim, "{damage:?}");
    for member in 0..3 {
        assert_eq!(nodes(&ensemble, member).await, names, "{damage:?}");
    }
    wait_for_log(&ensemble, victim, "the data directory is damaged").await;
}
