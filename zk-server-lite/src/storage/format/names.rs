//! Formatting, parsing and listing of the file names in a data directory.
//!
//! Apache ZooKeeper treats every `log.<hex>` as a log and every `snapshot.<hex>[.anything]` as a
//! snapshot, so our temporary files use a different prefix. Any temporary files found at startup
//! were left by a crash and are removed.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use zk_proto::Zxid;

use super::compression::Compression;
use super::disk::Disk;
use super::error::StorageError;

/// The name of the subdirectory that holds the data files. The number is the on-disk format
/// version.
pub const VERSION_DIR: &str = "version-2";
/// The temporary file name of a preallocated log segment that is not in use yet.
pub(crate) const SPARE_LOG: &str = "next-log.spare";
/// The temporary name of a new log file, used until its first entry has been fsynced.
pub(crate) const TEMP_LOG: &str = "next-log.new";
/// The temporary file name of a snapshot that is still being written.
pub(crate) const TEMP_SNAPSHOT: &str = "next-snapshot.new";
/// The prefix of a snapshot from the leader or a backup that has not been installed yet.
pub(crate) const STAGED_SNAPSHOT: &str = "next-snapshot.staged-";

/// Returns whether `name` is a temporary file that a crash can leave behind.
pub(crate) fn is_temp(name: &str) -> bool {
    [SPARE_LOG, TEMP_LOG, TEMP_SNAPSHOT].contains(&name) || name.starts_with(STAGED_SNAPSHOT)
}

/// Returns the name of the log file that starts with `first_zxid`.
pub(crate) fn log(first_zxid: Zxid) -> String {
    format!("log.{:x}", first_zxid.0)
}

/// Returns the file name of a snapshot started at `zxid`.
pub(crate) fn snapshot(zxid: Zxid, compression: Compression) -> String {
    format!("snapshot.{:x}{}", zxid.0, compression.extension())
}

/// Parses a log file name and returns the log's first zxid.
pub(crate) fn parse_log(name: &str) -> Option<Zxid> {
    parse_hex(name.strip_prefix("log.")?)
}

/// Parses a snapshot file name and returns the snapshot's zxid and compression method.
///
/// Names like `snapshot.5.tmp` are rejected. Apache ZooKeeper writes such a file during a SNAP
/// sync, and it may be incomplete.
pub(crate) fn parse_snapshot(name: &str) -> Option<(Zxid, Compression)> {
    let mut parts = name.split('.');
    if parts.next() != Some("snapshot") {
        return None;
    }
    let zxid = parts.next().and_then(parse_hex)?;
    let compression = Compression::from_extension(parts.next())?;
    parts.next().is_none().then_some((zxid, compression))
}

/// Returns the first zxid and the path of each log file, oldest first.
pub(crate) fn list_logs(disk: &dyn Disk, dir: &Path) -> Result<Vec<(Zxid, PathBuf)>, StorageError> {
    let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
    let parse = |name: &String| Some((parse_log(name)?, dir.join(name)));
    let mut logs: Vec<_> = names.iter().filter_map(parse).collect();
    logs.sort_unstable();
    Ok(logs)
}

/// Returns the zxid, the compression method and the path of each snapshot, newest first.
pub(crate) fn list_snapshots(
    disk: &dyn Disk,
    dir: &Path,
) -> Result<Vec<(Zxid, Compression, PathBuf)>, StorageError> {
    let mut snapshots = Vec::new();
    for name in disk.list(dir).map_err(StorageError::io("list", dir))? {
        if let Some((zxid, compression)) = parse_snapshot(&name) {
            snapshots.push((zxid, compression, dir.join(name)));
        }
    }
    snapshots.sort_by_key(|(zxid, ..)| Reverse(*zxid));
    Ok(snapshots)
}

/// Parses a hexadecimal zxid, accepting uppercase and leading zeros like Apache ZooKeeper.
fn parse_hex(text: &str) -> Option<Zxid> {
    (!text.starts_with('+'))
        .then(|| i64::from_str_radix(text, 16).ok())
        .flatten()
        .filter(|zxid| *zxid >= 0)
        .map(Zxid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_and_snapshot_names_round_trip() {
        assert_eq!(log(Zxid(0x1a)), "log.1a");
        assert_eq!(parse_log("log.1a"), Some(Zxid(0x1a)));
        assert_eq!(
            parse_snapshot("snapshot.13.gz"),
            Some((Zxid(0x13), Compression::Gzip))
        );
        for compression in [Compression::None, Compression::Gzip, Compression::Snappy] {
            let name = snapshot(Zxid(0x3_0000_0005), compression);
            assert_eq!(
                parse_snapshot(&name),
                Some((Zxid(0x3_0000_0005), compression))
            );
        }
    }

    #[test]
    fn unrelated_file_names_are_ignored() {
        for name in [
            "log",
            "log.",
            "log.xyz",
            "log.1.fixed",
            "log.-1",
            "log.+1",
            "logs.1",
            "acceptedEpoch",
        ] {
            assert_eq!(parse_log(name), None, "{name}");
        }
        for name in [
            "snapshot",
            "snapshot.",
            "snapshot.5.tmp",
            "snapshot.5.gz.tmp",
            "snap.5",
        ] {
            assert_eq!(parse_snapshot(name), None, "{name}");
        }
        // Apache ZooKeeper would treat a name that starts with `log.` or `snapshot.` as one of its
        // own files.
        for name in [SPARE_LOG, TEMP_LOG, TEMP_SNAPSHOT, STAGED_SNAPSHOT] {
            assert!(
                !name.starts_with("log.") && !name.starts_with("snapshot."),
                "{name}"
            );
        }
    }
}
