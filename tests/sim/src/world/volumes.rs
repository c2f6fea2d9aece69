//! Loss and replacement of the files on a member's disk.

use std::path::Path;
use std::sync::Arc;

use fastrand::Rng;
use zk_proto::Zxid;
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::format::{Disk, VERSION_DIR};
use zk_server_lite::storage::store::repair;
use zk_zab::{Epoch, Write};

use super::World;
use crate::DATA_DIR;
use crate::member::RunningMember;

/// The files that a member loses.
///
/// A snapshot that covers the whole history goes too, or the loss of a log would be harmless.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    Everything,
    /// The files that belong in `dataDir`.
    DataDir,
    /// The files that belong in `dataLogDir`.
    LogDir,
    /// The log with the last durable transaction.
    NewestLog,
}

impl Loss {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        [
            Self::Everything,
            Self::DataDir,
            Self::LogDir,
            Self::NewestLog,
        ][rng.usize(..4)]
    }
}

/// Returns the zxid in a file name that starts with `prefix`.
fn zxid_in(name: &str, prefix: &str) -> Option<Zxid> {
    let hex = name.strip_prefix(prefix)?.split('.').next()?;
    i64::from_str_radix(hex, 16).ok().map(Zxid)
}

/// Returns the `currentEpoch` on `disk`, or the staged one if that is higher.
pub(super) fn stored_epoch(disk: &MemoryDisk) -> u32 {
    let read = |name| {
        let bytes = disk.content(&Path::new(DATA_DIR).join(VERSION_DIR).join(name))?;
        String::from_utf8(bytes).ok()?.parse().ok()
    };
    let highest: Option<u32> = read("currentEpoch").max(read("currentEpoch.tmp"));
    highest.unwrap_or(0)
}

/// Returns whether the manifest on `disk` lets the member vote.
pub(super) fn is_marked_intact(disk: &MemoryDisk) -> bool {
    let manifest = disk.content(&Path::new(DATA_DIR).join(VERSION_DIR).join("txnLogState"));
    manifest.is_some_and(|it| !String::from_utf8_lossy(&it).contains("lost="))
}

impl World {
    /// Returns whether every member, running or not, is durably marked as having its whole log.
    pub(crate) fn are_all_disks_intact(&self) -> bool {
        self.hosts
            .iter()
            .all(|host| is_marked_intact(&host.disk.crash(CrashMode::LoseAll)))
    }

    /// Crashes `member` and deletes some of its files.
    pub(crate) fn lose(&mut self, member: usize, loss: Loss) {
        self.crash(member, CrashMode::KeepAll);
        let disk = self.hosts[member].disk.crash(CrashMode::KeepAll);
        let last_zxid = Some(self.recorder.logs.durable_zxid(member));
        self.wipe(member);
        let dir = Path::new(DATA_DIR).join(VERSION_DIR);
        let names = disk.list(&dir).unwrap_or_default();
        let logs = names.iter().map(|name| zxid_in(name, "log."));
        let newest_log = logs.filter(|first| *first <= last_zxid).max().flatten();
        // A member without a log has nothing to lose but its snapshots.
        if loss == Loss::Everything || newest_log.is_none() {
            return;
        }
        for name in &names {
            let (log, snapshot) = (zxid_in(name, "log."), zxid_in(name, "snapshot."));
            let is_in_log_dir =
                log.is_some() || ["txnLogToken", "txnLogWatermark"].contains(&&**name);
            let is_kept = match loss {
                Loss::Everything => false,
                Loss::DataDir => is_in_log_dir,
                Loss::LogDir => !is_in_log_dir && snapshot < last_zxid,
                Loss::NewestLog => log < newest_log && snapshot < last_zxid,
            };
            let path = dir.join(name);
            if let Some(content) = disk.content(&path).filter(|_| is_kept) {
                self.hosts[member].disk.put(&path, &content);
            }
        }
        self.recorder.logs.on_partial_loss(member);
        (self.recorder).trace(self.now, || format!("member {member} lost only {loss:?}"));
    }

    /// Crashes `member` and gives it the disk of another installation with a much later epoch.
    pub(crate) fn mount_foreign_volume(&mut self, member: usize) {
        self.wipe(member);
        let disk = Arc::new(self.hosts[member].disk.clone());
        let (mut store, ..) = RunningMember::open(disk).expect("an empty disk can be opened");
        let id = format!("{:x}", self.rng.u64(..)).parse();
        let writes = [
            Write::AcceptedEpoch(Epoch(50)),
            Write::CurrentEpoch(Epoch(50)),
            Write::MayHaveLostLog(false),
            Write::EnsembleId(id.expect("an id is a hexadecimal number")),
        ];
        store.write(writes).expect("the new disk has no faults");
        self.recorder.logs.on_foreign_volume(member);
        (self.recorder).trace(self.now, || {
            format!("member {member} gets a foreign volume")
        });
    }

    /// Returns a handle to the disk of `member`.
    pub(crate) fn disk(&self, member: usize) -> MemoryDisk {
        self.hosts[member].disk.clone()
    }

    /// Stops `member` and closes its log cleanly.
    pub(crate) fn stop(&mut self, member: usize) {
        if let Some(running) = &mut self.hosts[member].running {
            let (spare, ..) =
                RunningMember::open(Arc::new(MemoryDisk::new())).expect("it is empty");
            let store = std::mem::replace(&mut running.store, spare);
            store.close().expect("the disk has no faults");
        }
        self.crash(member, CrashMode::KeepAll);
    }

    /// Authorizes a stopped member to vote with the data that it has.
    pub(crate) fn repair(&mut self, member: usize) {
        repair(&self.hosts[member].disk, Path::new(DATA_DIR), None, true)
            .expect("it has no faults");
        // The member cuts its history to what it has verified.
        self.recorder.logs.on_partial_loss(member);
    }
}
