//! The files with which a member detects that it has lost part of its history (disk-formats, 7.1).
//!
//! A missing log proves nothing by itself, because a member has none after a SNAP sync. The
//! snapshot directory therefore records which log file must exist, and both directories hold the
//! same random token. A directory without these files, such as one written by Apache ZooKeeper, is
//! trusted.

use std::io;
use std::path::Path;
use std::str::FromStr;

use zk_proto::Zxid;

use super::disk::{Disk, read_value, write_value};
use super::error::StorageError;
use super::layout::DataDir;
use super::names;
use super::names::list_logs;

const STATE_FILE: &str = "txnLogState";
const TOKEN_FILE: &str = "txnLogToken";

/// What the snapshot directory records about the log directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogState {
    token: u64,
    /// The first zxid of a log file that exists unless a later one does, or 0 if none has to.
    pub(crate) newest_log: Zxid,
    /// Whether the member may have lost transactions that it acknowledged.
    pub(crate) is_lost: bool,
}

impl LogState {
    /// Checks the two directories against each other, and records the result. Call this before
    /// recovery, because it renames logs that do not belong to the snapshots.
    pub(crate) fn open(disk: &dyn Disk, dir: &DataDir, token: u64) -> Result<Self, StorageError> {
        let (snap_dir, log_dir) = (dir.snap_dir(), dir.log_dir());
        let stored = read_value::<Self>(disk, &snap_dir.join(STATE_FILE), "three numbers")?;
        let log_token = read_value(disk, &log_dir.join(TOKEN_FILE), "a number")?;
        let listed = disk
            .list(snap_dir)
            .map_err(StorageError::io("list", snap_dir))?;
        let snapshots = listed.iter().filter_map(|name| names::parse_snapshot(name));
        let snapshot = snapshots.map(|(zxid, _)| zxid).max();
        let mut state = stored.unwrap_or_else(|| Self {
            token: log_token.filter(|_| snapshot.is_some()).unwrap_or(token),
            newest_log: Zxid(0),
            is_lost: false,
        });
        let is_unrelated = log_token.is_some_and(|token| token != state.token);
        let mut logs = list_logs(disk, log_dir)?;
        let unrelated = logs.split_off(if is_unrelated { 0 } else { logs.len() });
        let newest_log = logs.last().map_or(Zxid(0), |(zxid, _)| *zxid);
        let is_missing = newest_log < state.newest_log;
        if is_missing || is_unrelated {
            tracing::error!(
                path = %log_dir.display(),
                "transaction logs are missing or do not belong to the snapshots; check dataDir and \
                 dataLogDir. Unrelated logs are kept as unrelated-*. This server now counts as one \
                 that has lost its data"
            );
        }
        // Every server writes `snapshot.0` at its first start, so that file alone is no history.
        let has_snapshot = snapshot.is_some_and(|zxid| zxid > Zxid(0) || stored.is_some());
        state.is_lost |= is_missing || is_unrelated || !has_snapshot && logs.is_empty();
        state.newest_log = newest_log;
        // Record a loss before removing the evidence. Even an unchanged state may not be durable
        // yet.
        state.store(disk, dir)?;
        for (zxid, path) in unrelated {
            let name = format!("unrelated-{}-{}", log_token.unwrap_or(0), names::log(zxid));
            let renamed = disk.rename(&path, &log_dir.join(name));
            let renamed = renamed.and_then(|()| disk.sync_dir(log_dir));
            renamed.map_err(StorageError::io("rename", &path))?;
        }
        write_value(disk, &log_dir.join(TOKEN_FILE), state.token)?;
        Ok(state)
    }

    /// Logs a warning if [`open`](Self::open) would find the log missing. Changes no file.
    pub(super) fn warn_if_log_is_missing(disk: &dyn Disk, snap_dir: &Path, log_dir: &Path) {
        // Startup reports unreadable files.
        let stored = read_value::<Self>(disk, &snap_dir.join(STATE_FILE), "three numbers");
        let logs = list_logs(disk, log_dir).unwrap_or_default();
        let newest_log = logs.last().map_or(Zxid(0), |(zxid, _)| *zxid);
        if matches!(stored, Ok(Some(state)) if newest_log < state.newest_log) {
            tracing::warn!(
                path = %log_dir.display(),
                "transaction logs are missing; check dataDir and dataLogDir"
            );
        }
    }

    /// Consumes the `initialize` file, with which the operator lets the member vote with the data
    /// that it has (disk-formats, 8.3).
    pub(crate) fn apply_initialize_file(
        &mut self,
        disk: &dyn Disk,
        dir: &DataDir,
    ) -> Result<(), StorageError> {
        for parent in [dir.snap_dir(), dir.log_dir()]
            .into_iter()
            .filter_map(Path::parent)
        {
            let path = parent.join("initialize");
            match disk.open(&path, false) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.map_err(StorageError::io("open", &path))?,
            };
            tracing::info!(path = %path.display(), "this server may vote with the data that it has");
            self.is_lost = false;
            self.store(disk, dir)?;
            let removed = disk.remove(&path).and_then(|()| disk.sync_dir(parent));
            removed.map_err(StorageError::io("remove", &path))?;
        }
        Ok(())
    }

    pub(crate) fn store(self, disk: &dyn Disk, dir: &DataDir) -> Result<(), StorageError> {
        // A constant length lets the file be overwritten in place.
        let text = format!(
            "{} {:019} {}",
            self.token,
            self.newest_log.0,
            u8::from(self.is_lost)
        );
        write_value(disk, &dir.snap_dir().join(STATE_FILE), text)
    }
}

impl FromStr for LogState {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut fields = text.split(' ');
        let mut next = || fields.next().unwrap_or_default();
        Ok(Self {
            token: next().parse()?,
            newest_log: Zxid(next().parse()?),
            is_lost: next().parse::<u8>()? != 0,
        })
    }
}
