//! A disk in memory that fails or stands still when asked to, by kind of file and of call.
//!
//! What it holds, and what a power cut leaves of it, is [`MemoryDisk`]'s business.

use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use zk_server_lite::storage::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::{Disk, DiskFile};

use testkit::wait::WAIT_TIMEOUT;

/// What a file is for, by its name when it is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    Log,
    Snapshot,
    /// The session secret.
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

/// What is done to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileOp {
    Create,
    /// Half of the bytes arrive.
    Write,
    /// What it covers is lost for good, though the next one succeeds: as on Linux.
    Fsync,
    Rename,
    Remove,
}

#[derive(Debug)]
struct FailureRule {
    kind: FileKind,
    op: FileOp,
    error: io::ErrorKind,
    /// How many calls fail; then the disk works again.
    times: usize,
}

#[derive(Debug, Default)]
struct FaultState {
    failure_rules: Vec<FailureRule>,
    stall_on: Option<(FileKind, FileOp)>,
    /// Calls of that kind that still pass.
    skip: usize,
    /// Calls that stand still now.
    stalled: usize,
    /// How many of them go on all the same.
    permits: usize,
    failure_count: usize,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<FaultState>,
    changed: Condvar,
}

/// See the [module page](self). Clones are the same disk.
#[derive(Debug, Clone, Default)]
pub(crate) struct FailingDisk {
    pub(crate) memory: MemoryDisk,
    shared: Arc<Shared>,
}

impl FailingDisk {
    /// The next so many calls of this kind fail.
    pub(crate) fn fail(&self, kind: FileKind, op: FileOp, error: io::ErrorKind, times: usize) {
        self.shared.state().failure_rules.push(FailureRule {
            kind,
            op,
            error,
            times,
        });
    }

    /// The disk works again.
    pub(crate) fn clear_failures(&self) {
        self.shared.state().failure_rules.clear();
    }

    /// Calls of this kind stand still until [`resume`](Self::resume).
    pub(crate) fn stall(&self, kind: FileKind, op: FileOp) {
        self.stall_after(0, kind, op);
    }

    /// As [`stall`](Self::stall), after so many have passed.
    pub(crate) fn stall_after(&self, skip: usize, kind: FileKind, op: FileOp) {
        let mut state = self.shared.state();
        state.stall_on = Some((kind, op));
        state.skip = skip;
    }

    /// Lets the calls go on that stand still, and holds those of another kind.
    pub(crate) fn switch_stall(&self, kind: FileKind, op: FileOp) {
        self.stall(kind, op);
        self.shared.changed.notify_all();
    }

    /// Lets the one call go on that stands still, and holds the next of its kind.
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

    /// Waits until a call stands still.
    pub(crate) fn wait_until_stalled(&self) {
        let state = self.shared.state();
        let waited = self
            .shared
            .changed
            .wait_timeout_while(state, WAIT_TIMEOUT, |state| state.stalled == 0)
            .unwrap();
        assert!(!waited.1.timed_out(), "nothing reached the disk");
    }

    /// How many calls failed.
    pub(crate) fn failure_count(&self) -> usize {
        self.shared.state().failure_count
    }

    /// What a crash leaves, on a disk that works.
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

    /// Stands still if it is to; then says whether to fail.
    fn check(&self, kind: Option<FileKind>, op: FileOp) -> io::Result<()> {
        let Some(kind) = kind else { return Ok(()) };
        let mut state = self.state();
        if state.stall_on == Some((kind, op)) && state.skip > 0 {
            state.skip -= 1;
        } else if state.stall_on == Some((kind, op)) {
            state.stalled += 1;
            self.changed.notify_all();
            // Not for ever: a test that failed meanwhile has to end too.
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
            // Drops what it covered.
            let _ = self.file.sync();
            return Err(error);
        }
        self.file.sync()
    }
}
