//! The response to a damaged or altered history: keep the verified prefix, and displace the rest.
//!
//! A member does this by itself once it has a leader, which has the history. Wherever writes may be
//! lost for good, the operator must accept that. `zk repair` only records the consent, as an empty
//! file that is named after the state of the files. The next start does the work, because only the
//! server knows whether it is standalone, and its files keep their owner that way.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use zk_proto::Zxid;
use zk_zab::Epoch;

use super::{Files, Store};
use crate::engine::Database;
use crate::storage::format::{
    Disk, EpochFiles, Loss, Recovery, StorageError, VERSION_DIR, list_files, member_files,
    read_value, remove_files, write_checksummed,
};

const CONSENT_PREFIX: &str = "repair-keep-";
/// The epoch to which the last rollback skipped. It is outside `version-2`, which a restore replaces.
const SKIPPED_TO_FILE: &str = "repair-epoch";

/// What the operator accepts with a repair.
#[derive(Debug)]
#[non_exhaustive]
pub struct Repair {
    /// The damage that was found, if any.
    pub damage: Option<StorageError>,
    /// The transactions that are given up.
    pub loss: Loss,
    /// Whether the files are an ensemble member's.
    pub is_member: bool,
    /// Whether the server may have lost writes that the files do not show, as a wiped member has.
    pub may_have_lost_writes: bool,
    /// Whether the fuzzy snapshot may hold parts of transactions after the end of the log.
    pub is_snapshot_ahead: bool,
    /// Whether there is any transaction log. If not, the server may have another `dataLogDir`.
    pub has_logs: bool,
}

impl Repair {
    /// Returns whether the files are known to be damaged, or to lack transactions.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        self.damage.is_some() || self.loss.last_known_zxid > self.loss.last_good_zxid
    }

    /// Reads the `version-2` directories `dirs` as a repair does. Also returns the path of the
    /// consent for exactly this history and this loss.
    fn plan<'a>(
        disk: &'a dyn Disk,
        dirs: [&'a Path; 2],
        database: &mut Database,
    ) -> Result<(Self, Recovery<'a>, PathBuf), StorageError> {
        let recovery = Recovery::scan_accepted(disk, dirs, database)?;
        let (loss, manifest) = (recovery.loss()?, &recovery.manifest);
        let epoch_damage = match EpochFiles::read_accepted(disk, dirs[0], loss.last_good_zxid) {
            Err(error @ StorageError::Io { .. }) => return Err(error),
            read => read.err(),
        };
        let may_have_lost_writes = manifest.lost.is_some() && manifest.consent.is_none()
            || manifest.may_have_lost_unsynced(disk);
        let state = [
            manifest.token,
            database.tree.digest(),
            loss.last_known_zxid.0.cast_unsigned(),
            loss.readable_txns,
            recovery.damage.is_some().into(),
            epoch_damage.is_some().into(),
            may_have_lost_writes.into(),
        ];
        let state = crc32fast::hash(state.map(u64::to_be_bytes).as_flattened());
        let consent = consent_path(dirs[0], loss.last_good_zxid, &format!("{state:08x}"));
        let repair = Self {
            damage: recovery.damage.clone().or(epoch_damage),
            loss,
            is_member: !member_files(disk, dirs[0])?.is_empty(),
            may_have_lost_writes,
            is_snapshot_ahead: !database.is_consistent(),
            has_logs: recovery.has_logs(),
        };
        Ok((repair, recovery, consent))
    }
}

/// Reports what accepting the files as they are gives up. With `apply`, the next start accepts them,
/// unless the history has changed by then.
///
/// # Errors
///
/// Returns an error if `data_dir` is not a `dataDir`, or a file cannot be read or created.
pub fn repair(
    disk: &dyn Disk,
    data_dir: &Path,
    data_log_dir: Option<&Path>,
    apply: bool,
) -> Result<Repair, StorageError> {
    let snap_dir = data_dir.join(VERSION_DIR);
    let log_dir = data_log_dir.unwrap_or(data_dir).join(VERSION_DIR);
    if let Some(dir) = [&snap_dir, &log_dir]
        .into_iter()
        .find(|dir| disk.list(dir).is_err())
    {
        return Err(StorageError::WrongPath {
            path: parent(dir).to_owned(),
            expected: "a dataDir or dataLogDir with a readable version-2 directory",
        });
    }
    let (repair, _, path) = Repair::plan(disk, [&snap_dir, &log_dir], &mut Database::empty(true))?;
    if apply {
        let created = disk.create(&path).and_then(|_| disk.sync_dir(data_dir));
        created.map_err(StorageError::io("create", &path))?;
    }
    Ok(repair)
}

/// Fails if a standalone server is given a member's directory, and no repair is pending.
///
/// It would log its own transactions in the ensemble's epoch, and could later win an election with
/// them.
pub(crate) fn check_not_member(
    disk: &dyn Disk,
    data_dir: &Path,
    data_log_dir: Option<&Path>,
) -> Result<(), StorageError> {
    let dirs = [data_dir, data_log_dir.unwrap_or(data_dir)].map(|dir| dir.join(VERSION_DIR));
    // Startup reports a directory that cannot be read.
    let is_member = member_files(disk, &dirs[0]).is_ok_and(|files| !files.is_empty());
    if is_member && consents(disk, &dirs[0])?.is_empty() {
        Err(member_refusal([&dirs[0], &dirs[1]]))
    } else {
        Ok(())
    }
}

pub(super) fn member_refusal(dirs: [&Path; 2]) -> StorageError {
    let dir = dirs[0].to_owned();
    let advice = "Restore the server.N lines. To leave the ensemble for good";
    refusal(dirs, StorageError::MemberDirectory { dir }, advice)
}

/// Returns the error with which the server refuses to start on the `version-2` directories `dirs`.
pub(super) fn refusal(dirs: [&Path; 2], cause: StorageError, advice: &str) -> StorageError {
    StorageError::Refused {
        cause: Box::new(cause),
        remedy: format!(
            "{advice}, run `{}` and start the server again. Without --apply, it only shows what \
             is given up",
            repair_command(dirs)
        ),
    }
}

/// Returns the command that accepts the files, quoted for a POSIX shell.
pub(super) fn repair_command(dirs: [&Path; 2]) -> String {
    let [data_dir, log_dir] = dirs.map(|dir| {
        let dir = std::path::absolute(parent(dir)).unwrap_or_else(|_| parent(dir).to_owned());
        let text = dir.display().to_string();
        if text
            .chars()
            .all(|ch| ch.is_alphanumeric() || "/._-".contains(ch))
        {
            text
        } else {
            format!("'{}'", text.replace('\'', r"'\''"))
        }
    });
    if data_dir == log_dir {
        format!("zk repair --apply {data_dir}")
    } else {
        format!("zk repair --apply {data_dir} --log-dir {log_dir}")
    }
}

fn consent_path(snap_dir: &Path, last_zxid: Zxid, state: &str) -> PathBuf {
    parent(snap_dir).join(format!("{CONSENT_PREFIX}{:x}-{state}", last_zxid.0))
}

fn consents(disk: &dyn Disk, snap_dir: &Path) -> Result<Vec<PathBuf>, StorageError> {
    list_files(disk, parent(snap_dir), |name| {
        name.starts_with(CONSENT_PREFIX)
    })
}

pub(super) fn parent(dir: &Path) -> &Path {
    dir.parent().unwrap_or(dir)
}

impl Files {
    /// Recovers the files into `database` if the operator has accepted them in their present state.
    pub(super) fn scan_with_consent(
        &self,
        database: &mut Database,
    ) -> Result<Option<Recovery<'_>>, StorageError> {
        let (disk, snap_dir) = (&*self.disk, self.dir.snap_dir());
        let consents = consents(disk, snap_dir)?;
        let Some(first) = consents.first() else {
            return Ok(None);
        };
        let (_, recovery, consent) = Repair::plan(disk, [snap_dir, self.dir.log_dir()], database)?;
        let last_zxid = recovery.report.last_zxid;
        // The repair itself changes the files, and must continue after a crash.
        let started = consent_path(snap_dir, last_zxid, "started");
        if consents.contains(&consent) {
            let renamed = disk.rename(&consent, &started);
            let renamed = renamed.and_then(|()| disk.sync_dir(parent(snap_dir)));
            renamed.map_err(StorageError::io("rename", &consent))?;
        } else if !consents.contains(&started) {
            tracing::warn!(
                path = %first.display(),
                "ignoring a repair, because the files have changed since, or `zk repair` was given \
                 other directories"
            );
            return Ok(None);
        }
        tracing::warn!("accepting the history up to zxid {last_zxid}, as `zk repair` requested");
        Ok(Some(recovery))
    }

    /// Returns whether the operator has accepted these snapshots, but forgot `--log-dir`. That
    /// allows no cut, but may be the only sign of a rollback.
    pub(super) fn has_consent_without_log(
        &self,
        database: &mut Database,
    ) -> Result<bool, StorageError> {
        let (disk, snap_dir) = (&*self.disk, self.dir.snap_dir());
        let consents = consents(disk, snap_dir)?;
        if consents.is_empty() || snap_dir == self.dir.log_dir() {
            return Ok(false);
        }
        let (.., consent) = Repair::plan(disk, [snap_dir; 2], database)?;
        Ok(consents.contains(&consent))
    }
}

impl Store {
    /// Returns the epoch to continue in after a loss. Clients may have seen the zxids given up.
    pub(super) fn skip_epochs(&self) -> Result<Epoch, StorageError> {
        let (disk, manifest) = (self.disk(), self.files.manifest.get());
        let path = parent(self.snap_dir()).join(SKIPPED_TO_FILE);
        let expected = "a number; write the highest epoch that this server has had to it";
        let known = manifest.last.max(manifest.lost.unwrap_or_default()).epoch();
        let known = known.max(EpochFiles::highest(disk, self.snap_dir()));
        let known = known.max(read_value(disk, &path, expected)?.unwrap_or(0));
        let epoch = Epoch(known).after_rollback().min(Epoch::MAX);
        write_checksummed(disk, &path, epoch).map(|()| epoch)
    }

    /// Keeps the recorded epoch within one skip of the server's, whichever member skipped, so that
    /// a repair of an older backup reuses no zxid.
    pub(super) fn record_skip(&self, from: Epoch, to: Epoch) -> Result<(), StorageError> {
        if to.0 / Epoch::ROLLBACK_SKIP <= from.0 / Epoch::ROLLBACK_SKIP {
            return Ok(());
        }
        let path = parent(self.snap_dir()).join(SKIPPED_TO_FILE);
        let recorded = match read_value(self.disk(), &path, "an epoch") {
            Err(StorageError::Malformed { .. }) => None,
            read => read?,
        };
        write_checksummed(self.disk(), &path, to.0.max(recorded.unwrap_or(0)))
    }

    /// Removes every consent. This is the last step of a start, so that a crash repeats the repair.
    pub(super) fn clear_consents(&self) -> Result<(), StorageError> {
        let consents = consents(self.disk(), self.snap_dir())?;
        remove_files(self.disk(), parent(self.snap_dir()), &consents)
    }

    /// Records any damage in the manifest of `recovery`, for [`cut_to_prefix`](Self::cut_to_prefix).
    pub(super) fn plan_cut(
        &self,
        recovery: &mut Recovery<'_>,
        is_member: bool,
    ) -> Result<(), StorageError> {
        let Some(damage) = &recovery.damage else {
            return Ok(());
        };
        let loss = recovery.loss()?;
        tracing::error!(
            error = %damage,
            "the data directory is damaged or was changed; keeping the history up to zxid {}. Any \
             files after it move to displaced-* before this server serves",
            loss.last_good_zxid
        );
        self.files.metrics.damage.fetch_add(1, Ordering::Relaxed);
        // With `forceSync=no`, the operator has accepted in advance that the members may all lose
        // the ends of their logs.
        let is_expected =
            is_member && !self.log_options.force_sync && !recovery.may_be_replaced()?;
        recovery.manifest.mark_lost(if is_expected {
            loss.last_good_zxid
        } else {
            loss.last_known_zxid
        });
        *self.files.pending_cut.lock() = Some(recovery.cut());
        Ok(())
    }

    /// Cuts a damaged history to its verified prefix. The log must be closed.
    pub(super) fn cut_to_prefix(&self) -> Result<(), StorageError> {
        let Some(cut) = self.files.pending_cut.lock().take() else {
            return Ok(());
        };
        // This stores the loss in the manifest before it removes the evidence.
        self.displace(cut.last_zxid, cut.last_file, |zxid| {
            cut.corrupt_snapshots.contains(&zxid)
        })?;
        if !cut.has_snapshot {
            self.write_snapshot(&Database::empty(self.extended_types))?;
        }
        self.files
            .manifest
            .update(|manifest| manifest.unsynced = None)?;
        self.files.write_token()?;
        self.open_watermark()
    }
}
