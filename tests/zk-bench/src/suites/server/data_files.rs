//! Observes the snapshots and logs of a running server, and purges the obsolete ones.
//!
//! Relies only on the on-disk formats, so `zk-server` and Apache ZooKeeper are measured alike.
//! Snapshots must not be compressed.

use std::fs::{self, File};
use std::io;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The last bytes of a complete snapshot: the string "/" with its length prefix.
const SNAPSHOT_SEAL: [u8; 5] = [0, 0, 0, 1, b'/'];
/// The resolution of log sizes. No log entry of the benchmark contains this many zeros in a row.
const BLOCK_BYTES: usize = 512;

/// The `version-2` directory of one server.
pub(super) struct DataFiles {
    dir: PathBuf,
    /// The zxid of the newest complete snapshot.
    snapshot_zxid: Option<u64>,
    /// When the snapshot that is being written was first seen.
    snapshot_start: Option<Instant>,
}

/// The result of [`DataFiles::poll`].
pub(super) struct Observation {
    /// The duration of the snapshot that has completed since the previous poll, if any. It is zero
    /// if the snapshot also started after that poll.
    pub(super) completed_snapshot: Option<Duration>,
    /// The log bytes after the start of the newest complete snapshot, which recovery would replay.
    pub(super) replay_bytes: u64,
    /// The size of all files, before the purge.
    pub(super) disk_bytes: u64,
}

impl DataFiles {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            snapshot_zxid: None,
            snapshot_start: None,
        }
    }

    /// Inspects the directory, and deletes the files that recovery no longer needs.
    ///
    /// The servers cannot do this themselves, because `autopurge` runs at most once an hour.
    pub(super) fn poll(&mut self, now: Instant) -> io::Result<Observation> {
        let (mut logs, mut snapshots) = (Vec::new(), Vec::new());
        let (mut disk_bytes, mut is_writing_snapshot) = (0, false);
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let (name, path) = (entry.file_name(), entry.path());
            let name = name.to_string_lossy();
            match entry.metadata() {
                Ok(metadata) => disk_bytes += metadata.len(),
                // The server has renamed a temporary file since it was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            }
            let zxid = |prefix: &str| u64::from_str_radix(name.strip_prefix(prefix)?, 16).ok();
            if let Some(first_zxid) = zxid("log.") {
                logs.push((first_zxid, path));
            } else if let Some(zxid) = zxid("snapshot.")
                && is_sealed(&path)?
            {
                snapshots.push((zxid, path));
            } else if name.contains("snapshot") {
                // Apache writes a snapshot in place, and `zk-server` under a temporary name.
                is_writing_snapshot = true;
            }
        }
        logs.sort_unstable();
        snapshots.sort_unstable();

        let previous = self.snapshot_zxid;
        // A listing can miss a file that is being renamed, so never go back to an older snapshot.
        self.snapshot_zxid = previous.max(snapshots.pop().map(|(zxid, _)| zxid));
        let completed_snapshot = (self.snapshot_zxid > previous)
            .then(|| now - self.snapshot_start.take().unwrap_or(now));
        if is_writing_snapshot {
            self.snapshot_start.get_or_insert(now);
        }

        let replay_from = self.snapshot_zxid.map_or(0, |zxid| zxid + 1);
        let started_before = logs.partition_point(|(first_zxid, _)| *first_zxid < replay_from);
        let (obsolete, needed) = logs.split_at(started_before.saturating_sub(1));
        for (_, path) in snapshots.iter().chain(obsolete) {
            fs::remove_file(path)?;
        }
        Ok(Observation {
            completed_snapshot,
            replay_bytes: replay_bytes(needed, replay_from)?,
            disk_bytes,
        })
    }
}

/// Returns the size of the entries from zxid `from` onward. Only the first log may start earlier.
///
/// Reading that log would disturb the measurement, so its entries are assumed to be of equal size.
/// While it is also the last log, its number of entries is unknown and it counts in full.
fn replay_bytes(logs: &[(u64, PathBuf)], from: u64) -> io::Result<u64> {
    let mut total = 0;
    for (index, (first, path)) in logs.iter().enumerate() {
        let len = written_len(path)?;
        total += match logs.get(index + 1) {
            Some((next, _)) if *first < from => len * (next - from) / (next - first),
            _ => len,
        };
    }
    Ok(total)
}

fn is_sealed(snapshot: &Path) -> io::Result<bool> {
    let mut file = File::open(snapshot)?;
    let Some(offset) = file
        .metadata()?
        .len()
        .checked_sub(SNAPSHOT_SEAL.len() as u64)
    else {
        return Ok(false);
    };
    let mut tail = [0; SNAPSHOT_SEAL.len()];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(&mut tail)?;
    Ok(tail == SNAPSHOT_SEAL)
}

/// Returns the length of a log without its preallocated zeros, rounded up to a block.
fn written_len(log: &Path) -> io::Result<u64> {
    let mut file = File::open(log)?;
    let block_len = BLOCK_BYTES as u64;
    let (mut low, mut high) = (0, file.metadata()?.len().div_ceil(block_len));
    while low < high {
        let middle = low.midpoint(high);
        let mut block = [0; BLOCK_BYTES];
        file.seek(SeekFrom::Start(middle * block_len))?;
        let len = file.read(&mut block)?;
        if block[..len].iter().all(|byte| *byte == 0) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    Ok(low * block_len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_snapshot_shortens_replay_and_allows_a_purge() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name, bytes: &[u8]| fs::write(dir.path().join(name), bytes).unwrap();
        // Each log has 16 entries of one block, followed by preallocated space.
        let log = [vec![1; 16 * BLOCK_BYTES], vec![0; 50_000]].concat();
        for name in ["log.1", "log.11", "log.21"] {
            write(name, &log);
        }
        write("snapshot.0", &SNAPSHOT_SEAL);
        let mut files = DataFiles::new(dir.path().to_owned());
        let start = Instant::now();
        let mut poll = |secs| {
            let seen = files.poll(start + Duration::from_secs(secs)).unwrap();
            let secs = seen.completed_snapshot.map(|duration| duration.as_secs());
            (secs, seen.replay_bytes / BLOCK_BYTES as u64)
        };
        assert_eq!(poll(0), (Some(0), 48));

        write("snapshot.1c", b"incomplete");
        assert_eq!(poll(1), (None, 48));
        write("snapshot.1c", &SNAPSHOT_SEAL);
        assert_eq!(poll(4), (Some(3), 4 + 16));
        let entries = fs::read_dir(dir.path()).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, ["log.11", "log.21", "snapshot.1c"]);

        write("next-snapshot.new", &SNAPSHOT_SEAL);
        assert_eq!(poll(5), (None, 20));
        fs::rename(
            dir.path().join("next-snapshot.new"),
            dir.path().join("snapshot.20"),
        )
        .unwrap();
        assert_eq!(poll(7), (Some(2), 16));
    }
}
