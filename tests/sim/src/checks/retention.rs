//! Checks that startup, truncation and SNAP destroy no transaction and no snapshot (I20).

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use zk_proto::Zxid;
use zk_server_lite::storage::format::memory::MemoryDisk;
use zk_server_lite::storage::format::{Disk, LogReader, VERSION_DIR};
use zk_zab::EpochEnds;

use crate::DATA_DIR;

/// Everything that can be read from a member's disk, including its displaced files.
#[derive(Debug, Default)]
pub struct DiskContents {
    txns: BTreeSet<(Zxid, Bytes)>,
    snapshots: BTreeSet<(String, Vec<u8>)>,
}

impl DiskContents {
    /// Reads every log and snapshot on `disk`.
    #[must_use]
    pub fn read(disk: &MemoryDisk) -> Self {
        let (root, mut contents) = (Path::new(DATA_DIR), Self::default());
        let mut dirs = disk.list(root).unwrap_or_default();
        dirs.retain(|name| name.starts_with("displaced-"));
        dirs.push(VERSION_DIR.to_owned());
        for dir in dirs.into_iter().map(|name| root.join(name)) {
            for name in disk.list(&dir).unwrap_or_default() {
                let path = dir.join(&name);
                if name.starts_with("log.") {
                    contents.read_log(disk, &path);
                } else if name.starts_with("snapshot.") && name != "snapshot.0" {
                    let bytes = disk.content(&path).unwrap_or_default();
                    contents.snapshots.insert((name, bytes));
                }
            }
        }
        contents
    }

    fn read_log(&mut self, disk: &MemoryDisk, path: &Path) {
        let Ok(mut reader) = LogReader::open(disk, path) else {
            return;
        };
        loop {
            match reader.next_entry() {
                Ok(Some(entry)) => drop(self.txns.insert((entry.zxid, entry.payload))),
                Ok(None) if reader.skip_damage() => {}
                _ => return,
            }
        }
    }

    /// Forgets the history that a snapshot with these `ends` is about to replace and contains.
    pub fn forget_shared(&mut self, ends: &EpochEnds) {
        let zxid = |name: &str| i64::from_str_radix(&name["snapshot.".len()..], 16).map(Zxid);
        let snapshots = self
            .snapshots
            .iter()
            .filter_map(|(name, _)| zxid(name).ok());
        let zxids = self.txns.iter().map(|(zxid, _)| *zxid).chain(snapshots);
        let shared = zxids
            .map(|it| ends.shared_with(it))
            .max()
            .unwrap_or_default();
        self.txns.retain(|(zxid, _)| *zxid > shared);
        (self.snapshots).retain(|(name, _)| zxid(name).is_ok_and(|zxid| zxid > shared));
    }

    /// Checks that `disk` still has these contents.
    ///
    /// # Errors
    ///
    /// Fails if a transaction or a snapshot is gone.
    pub fn check_retained(&self, member: usize, disk: &MemoryDisk) -> Result<(), String> {
        let now = Self::read(disk);
        let txn = self.txns.difference(&now.txns).map(|it| it.0.to_string());
        let snapshot = self.snapshots.difference(&now.snapshots);
        match txn.chain(snapshot.map(|it| it.0.clone())).next() {
            Some(lost) => Err(format!("I20: member {member} destroyed its copy of {lost}")),
            None => Ok(()),
        }
    }
}
