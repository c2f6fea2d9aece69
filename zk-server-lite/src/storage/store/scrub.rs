//! Scrubbing: reading the files of a running server, to find damage while the data tree is still
//! there to replace them.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use zk_proto::Zxid;

use super::Files;
use crate::storage::format::{
    HistoryReader, LogReader, StorageError, list_logs, names, snapshot_read,
};

/// Waits after the given number of bytes were read, and returns whether to continue.
type Pace<'a> = &'a mut dyn FnMut(usize) -> bool;

impl Files {
    /// Verifies what a restart would read, and the checksums of all sealed logs. Logs and counts
    /// damage, and returns whether a new snapshot is needed.
    ///
    /// `reported` holds the damaged logs that earlier passes have found.
    pub(crate) fn scrub(&self, reported: &mut BTreeSet<PathBuf>, pace: Pace<'_>) -> bool {
        let generation = *self.rewrite_lock.lock();
        if self.has_pending_cut() {
            return false;
        }
        let mut damage: Vec<_> = self.check_history(pace).err().into_iter().collect();
        let mut logs = list_logs(&*self.disk, self.dir.log_dir()).unwrap_or_default();
        reported.retain(|path| logs.iter().any(|(_, log)| log == path));
        let manifest = self.manifest.get();
        logs.retain(|(first, _)| match manifest.open {
            Some((open, _)) => *first < open,
            None => *first <= manifest.last,
        });
        let mut found = Vec::new();
        for (_, path) in logs
            .into_iter()
            .filter(|(_, path)| !reported.contains(path))
        {
            if let Err(error) = self.check_log(&path, pace) {
                damage.push(error);
                found.push(path);
            }
        }
        // A sync or a purge may have taken files away in the meantime.
        if generation != *self.rewrite_lock.lock() {
            return false;
        }
        damage.retain(|error| match error {
            StorageError::Io { cause, .. } => cause.kind() != ErrorKind::NotFound,
            _ => true,
        });
        reported.extend(found);
        // These rewrite the files if they no longer match.
        damage.extend(self.manifest.update(|_| ()).err());
        damage.extend(self.write_token().err());
        damage.retain(|error| !error.is_disk_full());
        let damage: BTreeSet<_> = damage.iter().map(ToString::to_string).collect();
        for error in &damage {
            self.metrics.damage.fetch_add(1, Ordering::Relaxed);
            tracing::error!(
                error,
                "found damage in the data directory; writing a snapshot, after which a restart \
                 does not need the damaged file. Check the disk"
            );
        }
        !damage.is_empty()
    }

    /// Verifies the newest snapshot and every transaction that has been logged since.
    pub(super) fn check_history(&self, pace: Pace<'_>) -> Result<(), StorageError> {
        let (disk, snap_dir, log_dir) = (&*self.disk, self.dir.snap_dir(), self.dir.log_dir());
        let snapshots = names::list_snapshots(disk, snap_dir)?;
        let Some((zxid, compression, path)) = snapshots.first() else {
            let log = log_dir.to_owned();
            return Err(StorageError::NoSnapshot { log });
        };
        let end = self.last_logged();
        let logs = list_logs(disk, log_dir)?;
        snapshot_read::verify(disk, path, *compression, pace)?;
        let mut history = HistoryReader::new(log_dir, logs, *zxid, self.manifest.get());
        while (history.next_until(disk, end)?).is_some_and(|entry| pace(entry.payload.len())) {}
        Ok(())
    }

    fn check_log(&self, path: &Path, pace: Pace<'_>) -> Result<(), StorageError> {
        if !pace(0) {
            return Ok(());
        }
        let mut reader = LogReader::open(&*self.disk, path)?;
        while (reader.next_entry()?).is_some_and(|entry| pace(entry.payload.len())) {}
        reader.end().map_or(Ok(()), |end| end.check(path))
    }

    pub(super) fn last_logged(&self) -> Zxid {
        Zxid(self.last_logged.load(Ordering::Acquire))
    }
}
