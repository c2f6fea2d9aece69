//! Writes snapshots while the server works.
//!
//! A thread of its own takes the engine's lock for a small piece of the tree at a time. If a snapshot fails, the server goes
//! on, because the log has everything.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::Instant;

use bytes::BytesMut;
use zk_proto::Zxid;
use zk_proto::jute::put_count;

use super::disk::error_chain;
use super::open::put_sessions;
use super::shared::Shared;
use super::shutdown::ShuttingDown;
use crate::pipeline::{Engine, Work};
use crate::storage::{Compression, Disk, SnapshotWriter, StorageError, purge};

/// How much of the tree is copied before the lock is released in between. It takes some tens of microseconds. A single node
/// can be larger.
pub(super) const CHUNK_LIMIT: Work = Work {
    items: 400,
    bytes: 128 << 10,
};

/// Whether a snapshot was begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartOutcome {
    Started,
    /// It failed, and is tried again when the next is due.
    Failed,
    /// One is being written, or the server is not there yet or any more.
    Deferred,
}

/// Writes snapshots, one at a time.
#[derive(Debug)]
pub(crate) struct Snapshotter {
    pub(super) disk: Arc<dyn Disk>,
    dir: PathBuf,
    compression: Compression,
    shared: OnceLock<Weak<Shared>>,
    running: AtomicBool,
    /// The unpacked length of the last one. 0 when it failed, so that the next does not wait long.
    last_bytes: AtomicU64,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// Held while one is written, while old files are removed, and while a member of an ensemble cuts or replaces its files.
    files_lock: Mutex<()>,
}

impl Snapshotter {
    /// Writes into `dir`, once there is a server. `last_bytes` is the length of the snapshot that is there.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        compression: Compression,
        last_bytes: u64,
    ) -> Self {
        Self {
            disk,
            dir,
            compression,
            shared: OnceLock::new(),
            running: AtomicBool::new(false),
            last_bytes: AtomicU64::new(last_bytes),
            thread: Mutex::default(),
            files_lock: Mutex::default(),
        }
    }

    /// Says whose state it is.
    pub(crate) fn attach(&self, shared: &Arc<Shared>) {
        // Set once, here.
        let _ = self.shared.set(Arc::downgrade(shared));
    }

    /// Waits for the thread, which ends with the server.
    pub(crate) fn join(&self) {
        if let Some(thread) = lock(&self.thread).take() {
            let _ = thread.join();
        }
    }

    /// Waits until none is written, and keeps others from beginning.
    pub(crate) fn lock_files(&self) -> MutexGuard<'_, ()> {
        lock(&self.files_lock)
    }

    /// What `autopurge` does at each interval. `may_truncate`: whether the log may be cut meanwhile, as members do, so that a snapshot is gone which is kept here
    /// in place of an older one.
    pub(crate) fn purger(
        self: &Arc<Self>,
        log_dir: PathBuf,
        retain: usize,
        may_truncate: bool,
    ) -> impl Fn() + Send + Sync + 'static {
        let this = Arc::clone(self);
        move || {
            // A server that stands alone goes on with its snapshots, however long this takes.
            let _files = may_truncate.then(|| this.lock_files());
            match purge(&*this.disk, &this.dir, &log_dir, retain) {
                Ok(removed) => {
                    tracing::info!(files = removed.len(), "purged old snapshots and logs");
                }
                Err(error) => tracing::warn!(%error, "cannot purge old snapshots and logs"),
            }
        }
    }

    /// The unpacked length of the last one.
    pub(super) fn last_bytes(&self) -> u64 {
        self.last_bytes.load(Ordering::Acquire)
    }

    /// Starts one unless one is running.
    pub(super) fn try_start(self: &Arc<Self>) -> StartOutcome {
        let Some(shared) = self.shared.get().and_then(Weak::upgrade) else {
            return StartOutcome::Deferred;
        };
        if self.running.swap(true, Ordering::AcqRel) {
            return StartOutcome::Deferred;
        }
        let (this, server) = (Arc::clone(self), Arc::clone(&shared));
        let run = move || {
            let shared = server;
            let _guard = shared.shutdown.panic_guard("snapshot thread");
            let start = Instant::now();
            match this.write(&shared) {
                Ok(Some(zxid)) => {
                    shared.metrics.snapshot.add(start.elapsed());
                    tracing::info!(%zxid, took_ms = start.elapsed().as_millis() as u64, "wrote a snapshot");
                }
                Ok(None) => {}
                Err(error) => {
                    this.last_bytes.store(0, Ordering::Release);
                    shared.metrics.record_snapshot_error();
                    tracing::error!(
                        error = error_chain(&error),
                        "cannot write a snapshot; the log has everything"
                    );
                }
            }
            this.running.store(false, Ordering::Release);
        };
        match std::thread::Builder::new()
            .name("zk-snapshot".to_owned())
            .spawn(run)
        {
            Ok(thread) => {
                // The one before is done, or this one had not been begun.
                *lock(&self.thread) = Some(thread);
                StartOutcome::Started
            }
            Err(error) => {
                shared.metrics.record_snapshot_error();
                tracing::error!(%error, "cannot start a thread to write a snapshot; the log has everything");
                self.running.store(false, Ordering::Release);
                StartOutcome::Failed
            }
        }
    }

    /// None when the server stops meanwhile.
    fn write(&self, shared: &Shared) -> Result<Option<Zxid>, StorageError> {
        match self.write_chunks(shared) {
            Ok(zxid) => Ok(Some(zxid)),
            Err(AbortReason::ShuttingDown | AbortReason::StateReplaced) => Ok(None),
            Err(AbortReason::Failed(error)) => Err(error),
        }
    }

    /// Writes the tables of sessions and access lists, and then the nodes. The tables are collected in memory, because their
    /// lengths are written first.
    fn write_chunks(&self, shared: &Shared) -> Result<Zxid, AbortReason> {
        let _files = self.lock_files();
        let generation = read_engine(shared, None, Engine::state_generation)?;
        let generation = Some(generation);
        // Room for a piece: what is made under the lock is not made by asking for memory.
        let mut out = BytesMut::with_capacity(2 * CHUNK_LIMIT.bytes as usize);
        // First of all: what the snapshot holds may be newer than its name, not older.
        let mut cursor = read_engine(shared, generation, |engine| engine.tree().start_snapshot())?;
        let mut writer = SnapshotWriter::create(
            Arc::clone(&self.disk),
            &self.dir,
            cursor.zxid,
            self.compression,
        )?;
        let sessions = shared.sessions()?;
        let mut tables = BytesMut::new();
        put_sessions(&sessions, &mut tables);
        let mut acls = BytesMut::new();
        let mut done = false;
        while !done {
            done = read_engine(shared, generation, |engine| {
                engine
                    .tree()
                    .snapshot_acls(&mut cursor, CHUNK_LIMIT, &mut out)
            })?;
            acls.extend_from_slice(&out);
            out.clear();
        }
        put_count(&mut tables, cursor.acl_count());
        writer.write(&tables)?;
        writer.write(&acls)?;
        let mut digest = None;
        while digest.is_none() {
            let start = Instant::now();
            digest = read_engine(shared, generation, |engine| {
                (engine.tree())
                    .snapshot_nodes(&mut cursor, CHUNK_LIMIT, &mut out)
                    .then(|| engine.snapshot_digest())
            })?;
            writer.write(&out)?;
            out.clear();
            // The thread works for a quarter of the time at most. Writes would be slower otherwise, because under load one
            // snapshot follows the other.
            std::thread::park_timeout(start.elapsed() * 3);
        }
        let bytes = writer.bytes_written();
        writer.finish(digest.flatten())?;
        self.last_bytes.store(bytes, Ordering::Release);
        Ok(cursor.zxid)
    }
}

/// Why there is no snapshot.
enum AbortReason {
    /// The server stops.
    ShuttingDown,
    /// The server has another state now, or is about to.
    StateReplaced,
    Failed(StorageError),
}

impl From<ShuttingDown> for AbortReason {
    fn from(ShuttingDown: ShuttingDown) -> Self {
        Self::ShuttingDown
    }
}

impl From<StorageError> for AbortReason {
    fn from(error: StorageError) -> Self {
        Self::Failed(error)
    }
}

/// Takes the engine's lock for one look, unless the server stops, gets another state, or has another one than when it was replaced so often.
fn read_engine<T>(
    shared: &Shared,
    generation: Option<u64>,
    f: impl FnOnce(&Engine) -> T,
) -> Result<T, AbortReason> {
    if shared.shutdown.token().is_cancelled() {
        return Err(AbortReason::ShuttingDown);
    }
    let engine = &shared.lock()?.engine;
    if engine.is_state_being_replaced()
        || generation.is_some_and(|expected| expected != engine.state_generation())
    {
        return Err(AbortReason::StateReplaced);
    }
    Ok(f(engine))
}

/// These locks guard plain values that no panic leaves half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
