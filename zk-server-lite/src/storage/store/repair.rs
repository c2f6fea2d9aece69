//! The response to a damaged history: keep the verified prefix, and displace the rest.
//!
//! A member does this by itself, because the others have its history. For a standalone server, only
//! the operator can accept the loss.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use zk_proto::Zxid;

use super::Store;
use crate::config::ServerConfig;
use crate::storage::format::{Discard, Disk, Loss, Recovery, StorageError};

impl Store {
    /// Cuts a damaged history to its verified prefix. Returns `None` if there is no damage.
    ///
    /// # Errors
    ///
    /// Returns an error if a server is using the directory, a file cannot be read or moved, or the
    /// damage has another remedy.
    pub fn repair(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        config: &ServerConfig,
    ) -> Result<Option<Loss>, StorageError> {
        let store = Self::lock(disk, data_dir, config)?;
        let recovery = store.files.scan(store.trust_empty, &mut Discard)?;
        match &recovery.damage {
            None => return Ok(None),
            Some(damage) if recovery.other_remedy().is_some() => {
                return Err(store.refusal(&recovery, damage));
            }
            Some(_) => {}
        }
        let loss = recovery.loss()?;
        store.cut_to_prefix(&recovery, loss.last_known_zxid)?;
        Ok(Some(loss))
    }

    /// Repairs a member's directory, so that it abstains and resyncs.
    pub(super) fn repair_member(
        &self,
        recovery: &Recovery<'_>,
        damage: &StorageError,
    ) -> Result<(), StorageError> {
        let loss = recovery.loss()?;
        tracing::error!(
            error = damage.chain(),
            "the data directory is damaged; this member keeps its history up to zxid {}, moves the \
             rest to displaced-*, and does not vote until it has synced with a leader",
            loss.last_good_zxid
        );
        self.files.metrics.damage.fetch_add(1, Ordering::Relaxed);
        // With `forceSync=no`, the operator has accepted such losses in advance.
        let logged = match self.log_options.force_sync {
            true => loss.last_known_zxid,
            false => loss.last_good_zxid,
        };
        self.cut_to_prefix(recovery, logged)
    }

    /// Returns the error with which the server refuses to start on damaged files.
    pub(super) fn refusal(&self, recovery: &Recovery<'_>, damage: &StorageError) -> StorageError {
        let [data_dir, log_dir] =
            [self.snap_dir(), self.log_dir()].map(|dir| dir.parent().unwrap_or(dir).display());
        let dirs = match self.snap_dir() == self.log_dir() {
            true => data_dir.to_string(),
            false => format!("{data_dir} --log-dir {log_dir}"),
        };
        let repair =
            format!("Restore a backup, or run `zk repair {dirs}` to see what a repair would lose");
        StorageError::Damaged {
            cause: Box::new(damage.clone()),
            remedy: recovery.other_remedy().unwrap_or(repair),
        }
    }

    fn cut_to_prefix(&self, recovery: &Recovery<'_>, logged: Zxid) -> Result<(), StorageError> {
        let mut manifest = recovery.manifest.clone();
        self.assign_token(&mut manifest)?;
        // Record the loss before removing the evidence.
        manifest.lost = manifest.lost.max(Some(logged));
        self.files.manifest.update(|stored| *stored = manifest)?;
        let report = &recovery.report;
        let kept_log = match recovery.is_unrelated {
            true => Zxid(0),
            false => report.last_zxid,
        };
        self.displace(report.last_zxid, kept_log, |zxid| {
            Some(zxid) > report.snapshot
        })?;
        self.files.write_token()
    }
}
