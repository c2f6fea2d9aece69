//! An in-memory disk for crash consistency tests.
//!
//! The disk tracks which changes have been fsynced. [`MemoryDisk::crash`] simulates a crash, in
//! which each unsynced change is kept, lost or partially written, depending on a random seed. A new
//! file is guaranteed to survive only if its directory was fsynced. Tests can also simulate a full
//! disk or a failed fsync.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};

use super::disk::{Disk, DiskFile};
use crate::sync::Mutex;

/// The sector size in bytes. Each sector is written atomically.
const SECTOR_BYTES: usize = 512;

/// The effect of a simulated crash on unsynced changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashMode {
    /// All unsynced changes are lost, as in a power failure.
    LoseAll,
    /// All unsynced changes are kept, as when the process is killed.
    KeepAll,
    /// Each unsynced write is kept, lost or partially written at random, using the given seed.
    ///
    /// Unsynced directory changes are applied in order up to a randomly chosen point, and the rest
    /// are lost.
    Tear(u64),
}

/// An in-memory disk. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    dirs: BTreeSet<PathBuf>,
    /// The files that cannot be replaced.
    mounts: BTreeSet<PathBuf>,
    /// The current directory entries, including unsynced ones. Each path maps to an index into
    /// `files`.
    names: BTreeMap<PathBuf, usize>,
    /// The directory entries that survive a power failure.
    durable_names: BTreeMap<PathBuf, usize>,
    /// Directory changes that have not been fsynced yet, oldest first.
    name_changes: Vec<NameChange>,
    files: Vec<FileState>,
    syncs_until_failure: Option<u64>,
    /// The number of mutating operations that will succeed before the simulated power failure.
    ops_until_power_off: Option<u64>,
    capacity: Option<u64>,
    /// The number of power failures so far.
    boots: u64,
    sync_count: u64,
    dir_sync_count: u64,
    write_count: u64,
}

#[derive(Debug, Default, Clone)]
struct FileState {
    visible: Vec<u8>,
    durable: Vec<u8>,
    changes: Vec<Change>,
    open_handles: usize,
}

#[derive(Debug, Clone)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    SetSize(usize),
}

#[derive(Debug, Clone)]
struct NameChange {
    dir: PathBuf,
    remove: Option<PathBuf>,
    add: Option<(PathBuf, usize)>,
}

impl MemoryDisk {
    /// Creates an empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes renames onto `path` fail until the next crash, as they do for a bind-mounted file.
    pub fn mount(&self, path: &Path) {
        self.lock().mounts.insert(path.to_owned());
    }

    /// Simulates a crash and returns a new disk that contains the surviving data.
    ///
    /// `self` is unaffected, so a test can simulate many different crashes from the same state.
    #[must_use]
    pub fn crash(&self, crash: CrashMode) -> Self {
        let state = self.lock();
        let mut rng = fastrand::Rng::with_seed(match crash {
            CrashMode::Tear(seed) => seed,
            CrashMode::LoseAll | CrashMode::KeepAll => 0,
        });
        let mut names = state.durable_names.clone();
        let kept = match crash {
            CrashMode::LoseAll => 0,
            CrashMode::KeepAll => state.name_changes.len(),
            CrashMode::Tear(_) => rng.usize(0..=state.name_changes.len()),
        };
        for change in &state.name_changes[..kept] {
            change.apply(&mut names);
        }
        let files = state
            .files
            .iter()
            .map(|file| {
                let mut bytes = file.durable.clone();
                for change in &file.changes {
                    match crash {
                        CrashMode::LoseAll => {}
                        CrashMode::KeepAll => change.apply(&mut bytes, |_| true),
                        CrashMode::Tear(_) => match rng.u8(0..3) {
                            0 => {}
                            1 => change.apply(&mut bytes, |_| true),
                            _ => change.apply(&mut bytes, |_| rng.bool()),
                        },
                    }
                }
                FileState {
                    visible: bytes.clone(),
                    durable: bytes,
                    changes: Vec::new(),
                    open_handles: 0,
                }
            })
            .collect();
        Self {
            state: Arc::new(Mutex::new(State {
                dirs: state.dirs.clone(),
                durable_names: names.clone(),
                names,
                files,
                boots: state.boots + u64::from(crash != CrashMode::KeepAll),
                ..State::default()
            })),
        }
    }

    /// Lets the next `count` file fsyncs succeed, then makes one fail.
    ///
    /// As on Linux, the writes covered by the failed fsync never become durable, even if a later
    /// fsync succeeds.
    pub fn fail_sync_after(&self, count: u64) {
        self.lock().syncs_until_failure = Some(count);
    }

    /// Simulates a power failure after `count` more mutating operations. All later mutating
    /// operations fail.
    ///
    /// Each write, fsync or directory change counts as one operation. Use this to choose the moment
    /// of a crash, then call [`crash`](Self::crash) to get the surviving state.
    pub fn power_off_after(&self, count: u64) {
        self.lock().ops_until_power_off = Some(count);
    }

    /// Limits the total size of all files.
    ///
    /// A write that would exceed the limit writes as many bytes as fit and then returns an error.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity = bytes;
    }

    /// Returns the number of file fsyncs so far.
    #[must_use]
    pub fn sync_count(&self) -> u64 {
        self.lock().sync_count
    }

    /// Returns the number of directory fsyncs so far.
    #[must_use]
    pub fn dir_sync_count(&self) -> u64 {
        self.lock().dir_sync_count
    }

    /// Returns the number of file writes so far.
    #[must_use]
    pub fn write_count(&self) -> u64 {
        self.lock().write_count
    }

    /// Returns the contents of a file, including unsynced writes.
    #[must_use]
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.lock();
        let id = state.names.get(path)?;
        Some(state.files[*id].visible.clone())
    }

    /// Creates a file with the given contents, as if it had been written and fsynced. The parent
    /// directory is created if needed.
    pub fn put(&self, path: &Path, bytes: &[u8]) {
        let mut state = self.lock();
        if let Some(dir) = path.parent() {
            state.dirs.extend(dir.ancestors().map(Path::to_owned));
        }
        let id = state.files.len();
        state.files.push(FileState {
            visible: bytes.to_vec(),
            durable: bytes.to_vec(),
            changes: Vec::new(),
            open_handles: 0,
        });
        state.names.insert(path.to_owned(), id);
        state.durable_names.insert(path.to_owned(), id);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl Change {
    /// Applies the change to `bytes`, skipping sectors for which `is_persisted` returns `false`.
    fn apply(&self, bytes: &mut Vec<u8>, mut is_persisted: impl FnMut(usize) -> bool) {
        match self {
            Self::SetSize(size) => {
                if is_persisted(0) {
                    bytes.resize(*size, 0);
                }
            }
            Self::Write {
                offset,
                bytes: written,
            } => {
                let end = offset + written.len();
                let mut from = *offset;
                while from < end {
                    let to = end.min((from / SECTOR_BYTES + 1) * SECTOR_BYTES);
                    if is_persisted(from / SECTOR_BYTES) {
                        if bytes.len() < to {
                            bytes.resize(to, 0);
                        }
                        bytes[from..to].copy_from_slice(&written[from - offset..to - offset]);
                    }
                    from = to;
                }
            }
        }
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, usize>) {
        if let Some(path) = &self.remove {
            names.remove(path);
        }
        if let Some((path, id)) = &self.add {
            names.insert(path.clone(), *id);
        }
    }
}

impl State {
    fn change_names(
        &mut self,
        path: &Path,
        remove: Option<PathBuf>,
        add: Option<(PathBuf, usize)>,
    ) {
        let change = NameChange {
            dir: path.parent().unwrap_or(path).to_owned(),
            remove,
            add,
        };
        change.apply(&mut self.names);
        self.name_changes.push(change);
    }

    /// Frees deleted files that are no longer open and that cannot reappear after a crash.
    fn reclaim_unlinked(&mut self) {
        let changed = self
            .name_changes
            .iter()
            .filter_map(|change| change.add.as_ref());
        let named = self.names.values().chain(self.durable_names.values());
        let referenced: BTreeSet<usize> =
            named.copied().chain(changed.map(|(_, id)| *id)).collect();
        for (id, file) in self.files.iter_mut().enumerate() {
            if file.open_handles == 0 && !file.visible.is_empty() && !referenced.contains(&id) {
                *file = FileState::default();
            }
        }
    }

    /// Records a mutating operation. Returns an error if the simulated power failure has already
    /// occurred.
    fn count_op(&mut self) -> io::Result<()> {
        match &mut self.ops_until_power_off {
            Some(0) => return Err(io::Error::other("simulated power failure")),
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(())
    }

    fn free_space(&self) -> Option<u64> {
        let used = self.files.iter().map(|file| file.visible.len() as u64);
        (self.capacity).map(|total| total.saturating_sub(used.sum()))
    }

    fn find(&self, path: &Path) -> io::Result<usize> {
        self.names
            .get(path)
            .copied()
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Disk for MemoryDisk {
    fn is_shared(&self) -> bool {
        false
    }

    fn boot_id(&self) -> Option<String> {
        Some(self.lock().boots.to_string())
    }

    fn free_space(&self, _dir: &Path) -> Option<u64> {
        self.lock().free_space()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.lock();
        if !state.dirs.contains(dir) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let paths = state.names.keys().chain(&state.dirs);
        let mut names: Vec<_> = paths
            .filter(|path| path.parent() == Some(dir))
            .filter_map(|path| path.file_name()?.to_str().map(str::to_owned))
            .collect();
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.lock().dirs.extend(dir.ancestors().map(Path::to_owned));
        Ok(())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.lock();
        state.count_op()?;
        // An existing file is truncated in place. Like any other change, the truncation is not
        // durable until the next fsync.
        let id = match state.find(path) {
            Ok(id) => {
                state.files[id].visible.clear();
                state.files[id].changes.push(Change::SetSize(0));
                id
            }
            Err(_) => {
                let id = state.files.len();
                state.files.push(FileState::default());
                state.change_names(path, None, Some((path.to_owned(), id)));
                id
            }
        };
        drop(state);
        Ok(self.open_handle(id))
    }

    fn open(&self, path: &Path, _write: bool) -> io::Result<Arc<dyn DiskFile>> {
        let id = self.lock().find(path)?;
        Ok(self.open_handle(id))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.count_op()?;
        if state.mounts.contains(to) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let id = state.find(from)?;
        state.change_names(from, Some(from.to_owned()), Some((to.to_owned(), id)));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.count_op()?;
        state.find(path)?;
        state.change_names(path, Some(path.to_owned()), None);
        Ok(())
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.lock().dirs.remove(dir);
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.count_op()?;
        state.dir_sync_count += 1;
        let (in_dir, others) = std::mem::take(&mut state.name_changes)
            .into_iter()
            .partition(|change| change.dir == dir);
        let in_dir: Vec<NameChange> = in_dir;
        for change in in_dir {
            change.apply(&mut state.durable_names);
        }
        state.name_changes = others;
        state.reclaim_unlinked();
        Ok(())
    }
}

impl MemoryDisk {
    fn open_handle(&self, id: usize) -> Arc<dyn DiskFile> {
        self.lock().files[id].open_handles += 1;
        Arc::new(MemoryFile {
            disk: self.clone(),
            id,
        })
    }
}

impl Drop for MemoryFile {
    fn drop(&mut self) {
        let mut state = self.disk.lock();
        state.files[self.id].open_handles -= 1;
        state.reclaim_unlinked();
    }
}

/// An open file on a [`MemoryDisk`].
#[derive(Debug)]
struct MemoryFile {
    disk: MemoryDisk,
    id: usize,
}

impl DiskFile for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.disk.lock().files[self.id].visible.len() as u64)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.disk.lock();
        let bytes = &state.files[self.id].visible;
        let from = usize::try_from(offset).map_or(bytes.len(), |offset| offset.min(bytes.len()));
        let count = buf.len().min(bytes.len() - from);
        buf[..count].copy_from_slice(&bytes[from..from + count]);
        Ok(count)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.count_op()?;
        state.write_count += 1;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let growth =
            (offset + bytes.len()).saturating_sub(state.files[self.id].visible.len()) as u64;
        // Overwriting existing bytes needs no extra space.
        let excess = (state.free_space()).map_or(0, |free| growth.saturating_sub(free));
        let accepted_len = bytes.len()
            - usize::try_from(excess).map_or(bytes.len(), |excess| excess.min(bytes.len()));
        let change = Change::Write {
            offset,
            bytes: bytes[..accepted_len].to_vec(),
        };
        let file = &mut state.files[self.id];
        change.apply(&mut file.visible, |_| true);
        file.changes.push(change);
        if excess > 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.count_op()?;
        let change = Change::SetSize(usize::try_from(size).map_err(io::Error::other)?);
        let file = &mut state.files[self.id];
        change.apply(&mut file.visible, |_| true);
        file.changes.push(change);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.count_op()?;
        state.sync_count += 1;
        let fails = match &mut state.syncs_until_failure {
            Some(0) => {
                state.syncs_until_failure = None;
                true
            }
            Some(left) => {
                *left -= 1;
                false
            }
            None => false,
        };
        let file = &mut state.files[self.id];
        let changes = std::mem::take(&mut file.changes);
        if fails {
            return Err(io::Error::other("simulated fsync failure"));
        }
        for change in changes {
            change.apply(&mut file.durable, |_| true);
        }
        Ok(())
    }
}
