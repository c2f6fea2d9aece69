//! The response to a damaged or altered history: keep the verified prefix, and displace the rest.
//!
//! A member does this by itself, because the others have its history. Wherever writes may be lost
//! for good, the operator must accept that. `zk repair` only records the consent, as an empty file
//! that names the last zxid to keep. The next start does the work, because only the server knows
//! whether it is standalone, and its files keep their owner that way.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use zk_proto::Zxid;
use zk_zab::Epoch;

use super::Store;
use crate::engine::{Database, SKIPPED_EPOCHS};
use crate::storage::format::{
    Disk, EpochFiles, Loss, Recovery, StorageError, VERSION_DIR, list_files, member_files,
    read_value, remove_files, write_checksummed,
};

const CONSENT_PREFIX: &str = "repair-keep-";
/// The epoch to which the last repair skipped. It is outside `version-2`, which a restore replaces.
const SKIPPED_TO_FILE: &str = "repair-epoch";

/// What the operator accepts with a repair.
#[derive(Debug)]
#[non_exhaustive]
pub struct Repair {
    /// The damage that was found, if any. A member that is waiting has already displaced it.
    pub damage: Option<StorageError>,
    /// The transactions that are given up.
    pub loss: Loss,
    /// Whether the files are an ensemble member's.
    pub is_member: bool,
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
        .find(|it| disk.list(it).is_err())
    {
        return Err(StorageError::WrongPath {
            path: parent(dir).to_owned(),
            expected: "a dataDir or dataLogDir with a readable version-2 directory",
        });
    }
    // Like the server, this may need the tree's digest to tell where the history ends.
    let recovery = Recovery::scan(disk, &snap_dir, &log_dir, false, &mut Database::empty(true))?;
    let loss = recovery.loss()?;
    if apply {
        let path = consent_path(&snap_dir, loss.last_good_zxid);
        let created = disk.create(&path).and_then(|_| disk.sync_dir(data_dir));
        created.map_err(StorageError::io("create", &path))?;
    }
    Ok(Repair {
        damage: recovery.damage,
        loss,
        is_member: !member_files(disk, &snap_dir)?.is_empty(),
    })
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
    match is_member && consents(disk, &dirs[0])?.is_empty() {
        true => Err(member_refusal([&dirs[0], &dirs[1]])),
        false => Ok(()),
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
        match text
            .chars()
            .all(|it| it.is_alphanumeric() || "/._-".contains(it))
        {
            true => text,
            false => format!("'{}'", text.replace('\'', r"'\''")),
        }
    });
    match data_dir == log_dir {
        true => format!("zk repair --apply {data_dir}"),
        false => format!("zk repair --apply {data_dir} --log-dir {log_dir}"),
    }
}

fn consent_path(snap_dir: &Path, last_zxid: Zxid) -> PathBuf {
    parent(snap_dir).join(format!("{CONSENT_PREFIX}{:x}", last_zxid.0))
}

fn consents(disk: &dyn Disk, snap_dir: &Path) -> Result<Vec<PathBuf>, StorageError> {
    list_files(disk, parent(snap_dir), |name| {
        name.starts_with(CONSENT_PREFIX)
    })
}

pub(super) fn parent(dir: &Path) -> &Path {
    dir.parent().unwrap_or(dir)
}

impl Store {
    /// Returns whether the operator has accepted the history that ends at `last_zxid`.
    pub(super) fn has_consent(&self, last_zxid: Zxid) -> Result<bool, StorageError> {
        let consents = consents(self.disk(), self.snap_dir())?;
        let has_consent = consents.contains(&consent_path(self.snap_dir(), last_zxid));
        if has_consent {
            tracing::warn!(
                "accepting the history up to zxid {last_zxid}, as `zk repair` requested"
            );
        } else if let Some(path) = consents.first() {
            tracing::warn!(
                path = %path.display(),
                "ignoring a repair, because the history now ends at zxid {last_zxid}; either it has \
                 changed since, or `zk repair` was given other directories"
            );
        }
        Ok(has_consent)
    }

    /// Returns the epoch to continue in after a loss. Clients may have seen the zxids given up.
    pub(super) fn skip_epochs(&self) -> Result<Epoch, StorageError> {
        let (disk, manifest) = (self.disk(), self.files.manifest.get());
        let path = parent(self.snap_dir()).join(SKIPPED_TO_FILE);
        let known = manifest.last.max(manifest.lost.unwrap_or_default()).epoch();
        let known = known.max(EpochFiles::highest(disk, self.snap_dir()));
        let known = known.max(read_value(disk, &path, "an epoch")?.unwrap_or(0));
        let epoch = known.saturating_add(SKIPPED_EPOCHS).min(Epoch::MAX.0);
        write_checksummed(disk, &path, epoch).map(|()| Epoch(epoch))
    }

    /// Removes every consent. This is the last step of a start, so that a crash repeats the repair.
    pub(super) fn clear_consents(&self) -> Result<(), StorageError> {
        let consents = consents(self.disk(), self.snap_dir())?;
        remove_files(self.disk(), parent(self.snap_dir()), &consents)
    }

    /// Cuts a damaged history to its verified prefix, and records the loss in the manifest.
    pub(super) fn cut_to_prefix(
        &self,
        recovery: &Recovery<'_>,
        damage: &StorageError,
        is_member: bool,
    ) -> Result<(), StorageError> {
        let (report, loss) = (&recovery.report, recovery.loss()?);
        tracing::error!(
            error = %damage,
            "the data directory is damaged; keeping the history up to zxid {}, and moving any files \
             after it to displaced-*",
            loss.last_good_zxid
        );
        self.files.metrics.damage.fetch_add(1, Ordering::Relaxed);
        // With `forceSync=no`, the operator has accepted in advance that others lack them too.
        let logged = match self.log_options.force_sync || !is_member {
            true => loss.last_known_zxid,
            false => loss.last_good_zxid,
        };
        let mut manifest = recovery.manifest.clone();
        self.assign_token(&mut manifest)?;
        // Record the loss before removing the evidence.
        manifest.lost = manifest.lost.max(Some(logged));
        self.files.manifest.update(|stored| *stored = manifest)?;
        let last_file = match recovery.is_unrelated {
            true => Zxid(0),
            false => recovery.last_file(),
        };
        self.displace(report.last_zxid, last_file, |zxid| {
            Some(zxid) > report.snapshot
        })?;
        if report.snapshot.is_none() && report.last_zxid > Zxid(0) {
            self.write_snapshot(&Database::empty(self.extended_types))?;
        }
        self.files.write_token()
    }
}
