//! Simulated power loss and disk-full errors for a child process. Linux only.
//!
//! [`LossyDisk`] compiles `tests/testkit/c/lossy_disk.c` into a library and preloads it into the process.
//! The library journals every change that has not been fsynced. Once the process has exited,
//! [`LossyDisk::power_loss`] rolls those changes back.
//!
//! The durability rules match those of the server's in-memory disk. Written data becomes durable
//! when the file is fsynced. A create, rename or unlink becomes durable when the directory is
//! fsynced. Unsynced changes survive the exit of the process, as they survive SIGKILL on a real
//! disk, but a later power loss can still discard them.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The size of a disk sector. Writes to a single sector are atomic.
const SECTOR_BYTES: u64 = 512;

/// The effect of a power loss on changes that were not fsynced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// All unsynced changes are lost.
    All,
    /// A random subset of the unsynced changes survives. The value is the random seed.
    ///
    /// Changes to the same sector or directory are persisted in order: if one is lost, all later
    /// ones are lost too.
    Some(u64),
}

/// A simulated disk, used by one process at a time.
#[derive(Debug)]
pub struct LossyDisk {
    library: PathBuf,
    root: PathBuf,
    journal_dir: PathBuf,
}

/// The journal entry for one change to a file's contents.
#[derive(Debug)]
struct UndoRecord {
    offset: u64,
    length: u64,
    /// The file size before the change.
    size: u64,
    /// The bytes that were overwritten. There are fewer than `length` of them if the change
    /// extended the file.
    bytes: Vec<u8>,
}

impl LossyDisk {
    /// Creates a simulated disk that tracks writes to all files under `directory`.
    ///
    /// The process must access these files by absolute path. `journal_dir` must be outside
    /// `directory`, on the same file system, and not shared with another disk.
    ///
    /// # Errors
    /// If `journal_dir` cannot be created or the preload library fails to compile.
    pub fn new(directory: &Path, journal_dir: &Path) -> Result<Self, String> {
        if !cfg!(target_os = "linux") {
            return Err("LossyDisk is only supported on Linux".to_owned());
        }
        let created = fs::create_dir_all(journal_dir);
        created.map_err(|error| format!("failed to create {}: {error}", journal_dir.display()))?;
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("c/lossy_disk.c");
        let library = journal_dir.join("library.so");
        let mut cc = Command::new("cc");
        cc.args([
            "-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror", "-o",
        ]);
        let output = cc.arg(&library).arg(&source).output();
        let output =
            output.map_err(|error| format!("failed to run the C compiler `cc`: {error}"))?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(format!("failed to compile {}: {stderr}", source.display()));
        }
        Ok(Self {
            library,
            root: directory.join(""),
            journal_dir: journal_dir.to_owned(),
        })
    }

    /// Configures `command` so that its process uses this simulated disk.
    ///
    /// # Errors
    /// If the journal cannot be read or repaired.
    pub fn attach(&self, command: &mut Command) -> io::Result<()> {
        // The previous process may have been killed while writing a journal record. In that case it
        // never made the corresponding change, so discard the partial record.
        for (path, _) in self.journal_files("bytes-")? {
            let (_, valid_len) = parse_undo_records(&fs::read(&path)?);
            File::options()
                .write(true)
                .open(&path)?
                .set_len(valid_len)?;
        }
        for (path, _) in self.journal_files("names-")? {
            let text = fs::read(&path)?;
            let valid_len = text.iter().rposition(|byte| *byte == b'\n');
            let valid_len = valid_len.map_or(0, |end| end as u64 + 1);
            File::options()
                .write(true)
                .open(&path)?
                .set_len(valid_len)?;
        }
        command.env("LD_PRELOAD", &self.library);
        command.env("LOSSY_DISK_BELOW", &self.root);
        command.env("LOSSY_DISK_NOTES", &self.journal_dir);
        Ok(())
    }

    /// Sets whether the disk is full. Files cannot grow while the disk is full.
    ///
    /// # Errors
    /// If the marker file cannot be created or removed.
    pub fn set_full(&self, is_full: bool) -> io::Result<()> {
        let path = self.journal_dir.join("full");
        match is_full {
            true => fs::write(path, ""),
            false => remove_if_exists(&path),
        }
    }

    /// Simulates a power loss by rolling back unsynced changes. The process must have exited.
    ///
    /// # Errors
    /// If the rollback fails, or if no process has loaded the preload library, for example because
    /// the binary is statically linked.
    pub fn power_loss(&self, loss: Loss) -> io::Result<()> {
        if !self.journal_dir.join("loaded-0").exists() {
            let message =
                "no process loaded the LossyDisk preload library; is the binary statically linked?";
            return Err(io::Error::other(message));
        }
        let mut rng = match loss {
            Loss::All => None,
            Loss::Some(seed) => Some(fastrand::Rng::with_seed(seed)),
        };
        let mut files = HashMap::new();
        index_by_inode(&self.root, &mut files)?;
        index_by_inode(&self.journal_dir, &mut files)?;
        for (journal, inode) in self.journal_files("bytes-")? {
            let (changes, _) = parse_undo_records(&fs::read(&journal)?);
            if let Some(path) = files.get(&inode) {
                let file = File::options().write(true).open(path)?;
                undo(&file, &changes, rng.as_mut())?;
            }
            remove_if_exists(&journal)?;
        }
        for (journal, _) in self.journal_files("names-")? {
            let text = fs::read_to_string(&journal)?;
            let complete_lines = text.rfind('\n').map_or("", |end| &text[..end]);
            let changes: Vec<_> = complete_lines.lines().collect();
            let kept = rng.as_mut().map_or(0, |rng| rng.usize(..=changes.len()));
            for change in changes[kept..].iter().rev() {
                self.undo_dir_change(change)?;
            }
            remove_if_exists(&journal)?;
        }
        for (lost, _) in self.journal_files("lost-")? {
            remove_if_exists(&lost)?;
        }
        Ok(())
    }

    /// Returns the journal files whose names start with `kind`.
    ///
    /// The map's values are the inode numbers of the tracked files or directories.
    fn journal_files(&self, kind: &str) -> io::Result<BTreeMap<PathBuf, u64>> {
        let mut journals = BTreeMap::new();
        for entry in fs::read_dir(&self.journal_dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let inode = name.to_str().and_then(|name| name.strip_prefix(kind));
            if let Some(inode) = inode.and_then(|inode| inode.parse().ok()) {
                journals.insert(entry.path(), inode);
            }
        }
        Ok(journals)
    }

    /// Reverts a create, unlink or rename.
    ///
    /// Changes are journaled before they are made, so the last change in the journal may not have
    /// been applied.
    fn undo_dir_change(&self, change: &str) -> io::Result<()> {
        let restore = |inode: &str, path: &str| {
            let lost = self.journal_dir.join(format!("lost-{inode}"));
            if lost.exists() {
                // Remove the destination first, because `rename` does nothing if both paths are
                // hard links to the same file.
                remove_if_exists(Path::new(path))?;
                fs::rename(lost, path)?;
            }
            Ok(())
        };
        match *change.split('\t').collect::<Vec<_>>() {
            ["+", path] => remove_if_exists(Path::new(path)),
            ["-", inode, path] => restore(inode, path),
            [">", inode, from, to] => {
                if !Path::new(from).exists() {
                    fs::rename(to, from)?;
                }
                restore(inode, to)
            }
            _ => Err(io::Error::other(format!(
                "invalid directory journal entry: {change}"
            ))),
        }
    }
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Recursively adds the files under `directory` to `files`, keyed by inode.
fn index_by_inode(directory: &Path, files: &mut HashMap<u64, PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let (path, metadata) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?)))?;
        match metadata.is_dir() {
            true => index_by_inode(&path, files)?,
            false => drop(files.insert(crate::sys::inode(&metadata), path)),
        }
    }
    Ok(())
}

/// Parses the undo records in a journal, ignoring a truncated record at the end.
///
/// Returns the records, oldest first, and their total length in bytes.
fn parse_undo_records(journal: &[u8]) -> (Vec<UndoRecord>, u64) {
    let (mut changes, mut rest) = (Vec::new(), journal);
    while let Some((head, tail)) = rest.split_first_chunk::<24>() {
        let read_u64 = |pos: usize| {
            let bytes = head[pos..pos + 8].try_into();
            u64::from_ne_bytes(bytes.expect("slice is 8 bytes long"))
        };
        let (offset, length, size) = (read_u64(0), read_u64(8), read_u64(16));
        let overwritten_len = length.min(size.saturating_sub(offset)) as usize;
        let Some((bytes, tail)) = tail.split_at_checked(overwritten_len) else {
            break;
        };
        let bytes = bytes.to_vec();
        changes.push(UndoRecord {
            offset,
            length,
            size,
            bytes,
        });
        rest = tail;
    }
    (changes, (journal.len() - rest.len()) as u64)
}

/// Rolls back a random subset of `changes`, or all of them if `rng` is `None`.
fn undo(
    mut file: &File,
    changes: &[UndoRecord],
    rng: Option<&mut fastrand::Rng>,
) -> io::Result<()> {
    let mut sectors = BTreeMap::new();
    let mut persisted_changes: Box<dyn FnMut(u64) -> usize> = match rng {
        None => Box::new(|_| 0),
        Some(rng) => {
            let (is_torn, persisted_count) = (rng.bool(), rng.usize(..=changes.len()));
            Box::new(move |sector| match is_torn {
                true => *sectors
                    .entry(sector)
                    .or_insert_with(|| rng.usize(..=changes.len())),
                false => persisted_count,
            })
        }
    };
    // The file size is persisted independently of the data, so treat it as an extra sector.
    let size = changes
        .get(persisted_changes(u64::MAX))
        .map(|change| change.size);
    for (index, change) in changes.iter().enumerate().rev() {
        let (mut from, end) = (change.offset, change.offset + change.length);
        while from < end {
            let to = end.min((from / SECTOR_BYTES + 1) * SECTOR_BYTES);
            if persisted_changes(from / SECTOR_BYTES) <= index {
                let mut old = vec![0; (to - from) as usize];
                let start = change.bytes.len().min((from - change.offset) as usize);
                let kept = old.len().min(change.bytes.len() - start);
                old[..kept].copy_from_slice(&change.bytes[start..start + kept]);
                file.seek(SeekFrom::Start(from))?;
                file.write_all(&old)?;
            }
            from = to;
        }
    }
    size.map_or(Ok(()), |size| file.set_len(size))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a file with two overlapping writes applied. Returns the file and the undo records
    /// for both writes.
    ///
    /// The original contents are 600 bytes of `0x01`. The first write uses `0x02` bytes, and the
    /// second uses `0x03` bytes.
    fn overwritten_file() -> (tempfile::NamedTempFile, Vec<UndoRecord>) {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().write_all(&[3; 2000]).unwrap();
        let first = UndoRecord {
            offset: 500,
            length: 1000,
            size: 600,
            bytes: vec![1; 100],
        };
        let second = UndoRecord {
            offset: 0,
            length: 2000,
            size: 1500,
            bytes: [vec![1; 500], vec![2; 1000]].concat(),
        };
        (file, vec![first, second])
    }

    #[test]
    fn power_loss_can_undo_all_unsynced_writes() {
        let (file, changes) = overwritten_file();
        undo(file.as_file(), &changes, None).unwrap();
        assert_eq!(fs::read(file.path()).unwrap(), [1; 600]);
    }

    #[test]
    fn partial_undo_can_leave_a_sector_at_any_of_its_versions() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..1000 {
            let (file, changes) = overwritten_file();
            let mut rng = fastrand::Rng::with_seed(seed);
            undo(file.as_file(), &changes, Some(&mut rng)).unwrap();
            let bytes = fs::read(file.path()).unwrap();
            assert!([600, 1500, 2000].contains(&bytes.len()));
            for (index, sector) in bytes.chunks(SECTOR_BYTES as usize).enumerate() {
                let mut byte_runs = sector.to_vec();
                byte_runs.dedup();
                seen.insert((index, byte_runs));
            }
        }
        // Across all seeds, the first sector should end up in each of its three possible states:
        // the original data, the result of the first write, and the result of the second write.
        let first = seen.iter().filter(|(at, _)| *at == 0).count();
        assert_eq!(first, 3, "{seen:?}");
    }

    #[test]
    fn truncated_undo_record_is_ignored() {
        let head = [0_u64, 5, 5].map(u64::to_ne_bytes).concat();
        let record = [&head[..], b"other"].concat();
        let (changes, valid_len) = parse_undo_records(&[&record[..], &record[..28]].concat());
        assert_eq!((changes.len(), valid_len), (1, record.len() as u64));
        assert_eq!(changes[0].bytes, b"other");
    }
}
