//! A test disk that can fail or stall specific operations on specific kinds of files.
//!
//! Storage and crash simulation are delegated to [`MemoryDisk`].

use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::format::{Disk, DiskFile};

use testkit::wait::WAIT_TIMEOUT;

/// The kind of file that a fault applies to. It is derived from the file name when the file is
/// opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    Log,
    Snapshot,
    /// The file that stores the session secret.
    Secret,
}

impl FileKind {
    fn from_path(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?;
        if name.starts_with("log.") || name.starts_with("next-log.") {
            Some(Self::Log)
        } else if name.starts_with("snapshot.") || name.starts_with("next-snapshot.") {
            Some(Self::Snapshot)
        } else if name.contains("secret") {
            Some(Self::Secret)
        } else {
            None
        }
    }
}

/// A file operation that can be made to fail or stall.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileOp {
    Create,
    /// A write to a file. If the write fails, only the first half of the data is stored.
    Write,
    /// An fsync of a file. As on Linux, a failed fsync permanently discards the pending writes,
    /// even if a later fsync succeeds.
    Fsync,
    Rename,
    Remove,
}

#[derive(Debug)]
struct FailureRule {
    kind: FileKind,
    op: FileOp,
    error: io::ErrorKind,
    /// The number of failures left to inject.
    times: usize,
}

#[derive(Debug, Default)]
struct FaultState {
    failure_rules: Vec<FailureRule>,
    stall_on: Option<(FileKind, FileOp)>,
    /// The number of matching operations to let through before stalling.
    skip: usize,
    /// The number of operations that are currently stalled.
    stalled: usize,
    /// The number of blocked operations that are allowed to resume. Later operations still stall.
    permits: usize,
    failure_count: usize,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<FaultState>,
    changed: Condvar,
}

/// An in-memory disk whose operations fail or stall on demand. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub(crate) struct FailingDisk {
    pub(crate) memory: MemoryDisk,
    shared: Arc<Shared>,
}

impl FailingDisk {
    /// Makes the next `times` matching operations fail with `error`.
    pub(crate) fn fail(&self, kind: FileKind, op: FileOp, error: io::ErrorKind, times: usize) {
        self.shared.state().failure_rules.push(FailureRule {
            kind,
            op,
            error,
            times,
        });
    }

    pub(crate) fn clear_failures(&self) {
        self.shared.state().failure_rules.clear();
    }

    /// Stalls matching operations until [`resume`](Self::resume) is called.
    pub(crate) fn stall(&self, kind: FileKind, op: FileOp) {
        self.stall_after(0, kind, op);
    }

    /// Like [`stall`](Self::stall), but lets the first `skip` matching operations through.
    pub(crate) fn stall_after(&self, skip: usize, kind: FileKind, op: FileOp) {
        let mut state = self.shared.state();
        state.stall_on = Some((kind, op));
        state.skip = skip;
    }

    /// Resumes the currently stalled operations. From now on, only operations that match `kind` and
    /// `op` are stalled.
    pub(crate) fn switch_stall(&self, kind: FileKind, op: FileOp) {
        self.stall(kind, op);
        self.shared.changed.notify_all();
    }

    /// Resumes the currently stalled operation, and stalls the next operation that matches `kind`
    /// and `op`.
    pub(crate) fn stall_next(&self, kind: FileKind, op: FileOp) {
        let mut state = self.shared.state();
        state.permits = state.stalled;
        state.stall_on = Some((kind, op));
        self.shared.changed.notify_all();
    }

    pub(crate) fn resume(&self) {
        self.shared.state().stall_on = None;
        self.shared.changed.notify_all();
    }

    /// Blocks until an operation is stalled.
    pub(crate) fn wait_until_stalled(&self) {
        let state = self.shared.state();
        let waited = self
            .shared
            .changed
            .wait_timeout_while(state, WAIT_TIMEOUT, |state| state.stalled == 0)
            .unwrap();
        assert!(
            !waited.1.timed_out(),
            "timed out waiting for a disk operation to stall"
        );
    }

    /// Returns the number of failures injected so far.
    pub(crate) fn failure_count(&self) -> usize {
        self.shared.state().failure_count
    }

    /// Simulates a crash and returns a new disk that contains the data that survived.
    ///
    /// The new disk has no injected faults.
    pub(crate) fn crash(&self, crash: CrashMode) -> Self {
        Self {
            memory: self.memory.crash(crash),
            shared: Arc::default(),
        }
    }

    fn wrap(&self, path: &Path, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(FailingFile {
            disk: self.clone(),
            kind: FileKind::from_path(path),
            file,
        })
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, FaultState> {
        self.state.lock().unwrap()
    }

    /// Blocks while the operation is stalled, then returns the injected error, if any.
    fn check(&self, kind: Option<FileKind>, op: FileOp) -> io::Result<()> {
        let Some(kind) = kind else { return Ok(()) };
        let mut state = self.state();
        if state.stall_on == Some((kind, op)) && state.skip > 0 {
            state.skip -= 1;
        } else if state.stall_on == Some((kind, op)) {
            state.stalled += 1;
            self.changed.notify_all();
            // Use a timeout so that the test does not hang if it fails before resuming the disk.
            state = self
                .changed
                .wait_timeout_while(state, WAIT_TIMEOUT, |state| {
                    state.stall_on == Some((kind, op)) && state.permits == 0
                })
                .unwrap()
                .0;
            state.stalled -= 1;
            state.permits = state.permits.saturating_sub(1);
        }
        let rule = state
            .failure_rules
            .iter_mut()
            .find(|rule| (rule.kind, rule.op) == (kind, op) && rule.times > 0);
        let Some(rule) = rule else { return Ok(()) };
        rule.times -= 1;
        let error = rule.error;
        state.failure_count += 1;
        Err(error.into())
    }
}

impl Disk for FailingDisk {
    fn is_shared(&self) -> bool {
        true
    }

    fn boot_id(&self) -> Option<String> {
        self.memory.boot_id()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.memory.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.memory.create_dir(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.shared
            .check(FileKind::from_path(path), FileOp::Create)?;
        Ok(self.wrap(path, self.memory.create(path)?))
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(path, self.memory.open(path, write)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.shared
            .check(FileKind::from_path(from), FileOp::Rename)?;
        self.memory.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.shared
            .check(FileKind::from_path(path), FileOp::Remove)?;
        self.memory.remove(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.memory.remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.memory.sync_dir(dir)
    }
}

#[derive(Debug)]
struct FailingFile {
    disk: FailingDisk,
    kind: Option<FileKind>,
    file: Arc<dyn DiskFile>,
}

impl DiskFile for FailingFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if let Err(error) = self.disk.shared.check(self.kind, FileOp::Write) {
            self.file.write_at(&bytes[..bytes.len() / 2], offset)?;
            return Err(error);
        }
        self.file.write_at(bytes, offset)
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.file.set_size(size)
    }

    fn sync(&self) -> io::Result<()> {
        if let Err(error) = self.disk.shared.check(self.kind, FileOp::Fsync) {
            self.disk.memory.fail_sync_after(0);
            // Make the underlying fsync fail too, so that it discards the pending writes.
            let _ = self.file.sync();
            return Err(error);
        }
        self.file.sync()
    }
}
