//! `LossyDisk`: what is left of a process's files when the power is cut, and a disk that is full. Linux only.
//!
//! A library of C, `testkit/c/lossy_disk.c`, is compiled and preloaded into the process. It notes what is changed and not forced. While the process
//! does not run, [`LossyDisk::power_loss`] undoes that. The rules are those of the server's disk in memory: written bytes are safe when their file was forced,
//! and a new, changed or removed name when its directory was. Without a cut everything stays, as after SIGKILL, and can still be lost by a later one.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The unit that arrives on the disk whole or not at all.
const SECTOR_BYTES: u64 = 512;

/// What a power cut does to changes that were not forced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// All are lost.
    All,
    /// Some have reached the disk, as this seed decides: each sector has the changes up to some time, and names are as they were at one moment.
    Some(u64),
}

/// A disk below one process at a time.
#[derive(Debug)]
pub struct LossyDisk {
    library: PathBuf,
    root: PathBuf,
    journal_dir: PathBuf,
}

/// A change of a file, as it is noted.
#[derive(Debug)]
struct UndoRecord {
    offset: u64,
    length: u64,
    /// That of the file before.
    size: u64,
    /// What was there of it.
    bytes: Vec<u8>,
}

impl LossyDisk {
    /// A disk with all files below `directory`, which the process has to name by absolute paths. `notes` is a directory outside of it, on the same file
    /// system, and for this disk alone.
    ///
    /// # Errors
    /// When `notes` cannot be made, or the library cannot be compiled.
    pub fn new(directory: &Path, journal_dir: &Path) -> Result<Self, String> {
        if !cfg!(target_os = "linux") {
            return Err("a library is preloaded so on Linux alone".to_owned());
        }
        let created = fs::create_dir_all(journal_dir);
        created.map_err(|error| format!("{}: {error}", journal_dir.display()))?;
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("c/lossy_disk.c");
        let library = journal_dir.join("library.so");
        let mut cc = Command::new("cc");
        cc.args([
            "-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror", "-o",
        ]);
        let output = cc.arg(&library).arg(&source).output();
        let output =
            output.map_err(|error| format!("`cc`, a compiler for C, does not run: {error}"))?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(format!("cc {}: {stderr}", source.display()));
        }
        Ok(Self {
            library,
            root: directory.join(""),
            journal_dir: journal_dir.to_owned(),
        })
    }

    /// Lets a process that is about to start use this disk.
    ///
    /// # Errors
    /// When the notes cannot be read.
    pub fn attach(&self, command: &mut Command) -> io::Result<()> {
        // The last process may have been killed while it wrote a note. It has not made that change.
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

    /// Whether files can no longer grow.
    ///
    /// # Errors
    /// When the process cannot be told.
    pub fn set_full(&self, is_full: bool) -> io::Result<()> {
        let path = self.journal_dir.join("full");
        match is_full {
            true => fs::write(path, ""),
            false => remove_if_exists(&path),
        }
    }

    /// Cuts the power. The process must have ended.
    ///
    /// # Errors
    /// When files cannot be changed, or no process has ever used the disk: its program may be linked statically.
    pub fn power_loss(&self, loss: Loss) -> io::Result<()> {
        if !self.journal_dir.join("loaded-0").exists() {
            let message = "the process has not loaded the library that notes what is lost";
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

    /// The notes of one kind, each with the inode that it is about.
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

    /// Each change was noted before it was made, so that the last one may not have been.
    fn undo_dir_change(&self, change: &str) -> io::Result<()> {
        let restore = |inode: &str, path: &str| {
            let lost = self.journal_dir.join(format!("lost-{inode}"));
            if lost.exists() {
                // It can have both names, and then it would keep them.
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
            _ => Err(io::Error::other(format!("no note of a name: {change}"))),
        }
    }
}

/// Removes a file that may not be there.
fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// All files below a directory, by their inodes.
fn index_by_inode(directory: &Path, files: &mut HashMap<u64, PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let (path, metadata) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?)))?;
        match metadata.is_dir() {
            true => index_by_inode(&path, files)?,
            false => drop(files.insert(metadata.ino(), path)),
        }
    }
    Ok(())
}

/// The changes of a file in their order, and the length of the notes that are whole.
fn parse_undo_records(journal: &[u8]) -> (Vec<UndoRecord>, u64) {
    let (mut changes, mut rest) = (Vec::new(), journal);
    while let Some((head, tail)) = rest.split_first_chunk::<24>() {
        let read_u64 = |pos: usize| {
            let bytes = head[pos..pos + 8].try_into();
            u64::from_ne_bytes(bytes.expect("eight bytes"))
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

/// Leaves of these changes what has reached the disk; without `rng` nothing has.
fn undo(file: &File, changes: &[UndoRecord], rng: Option<&mut fastrand::Rng>) -> io::Result<()> {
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
    // The size arrives like a sector.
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
                file.write_all_at(&old, from)?;
            }
            from = to;
        }
    }
    size.map_or(Ok(()), |size| file.set_len(size))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file with `0` written twice over, which had 600 bytes before.
    fn overwritten_file() -> (tempfile::NamedTempFile, Vec<UndoRecord>) {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().write_all_at(&[3; 2000], 0).unwrap();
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
    fn total_loss_undoes_all_writes() {
        let (file, changes) = overwritten_file();
        undo(file.as_file(), &changes, None).unwrap();
        assert_eq!(fs::read(file.path()).unwrap(), [1; 600]);
    }

    #[test]
    fn partial_loss_leaves_each_sector_at_some_past_state() {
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
        // The first sector: before, after the first change, after the second.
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
