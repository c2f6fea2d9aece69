//! A server with a data directory: the log thread, and the way to it.
//!
//! With `forceSync`, transactions go to the log thread in groups. It writes a group and forces it to the disk; meanwhile the
//! next group collects. If there is none, the thread tells the engine and sends the answers itself, which is the shortest way
//! for a single request. Otherwise it leaves that to the task of [`backlog`](super::backlog), and writes the next group at
//! once, so that the disk does not wait. Without `forceSync` there is nothing to wait for, and the thread that handled a
//! request writes its transaction.
//!
//! A disk that fails ends the server. Transactions that were not forced have not been answered.

use std::mem;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use zk_proto::Zxid;

use super::journal::Journal;
use super::open::{OpenedDataDir, compression};
use super::shared::Shared;
use super::shutdown::Failure;
use super::snapshot_policy::SnapshotPolicy;
use super::snapshotter::Snapshotter;
use crate::config::ServerConfig;
use crate::pipeline::{Append, Database};
use crate::storage::{DataDir, StorageError, TxnLog};

/// The directory of a running server. Dropped last, since it holds the lock.
#[derive(Debug)]
pub(crate) struct StandaloneStore {
    snapshots: Arc<Snapshotter>,
    queue: Option<Arc<LogQueue>>,
    thread: Option<JoinHandle<()>>,
    dir: DataDir,
}

impl OpenedDataDir {
    /// Splits into the parts that belong under the engine's lock and those that belong to the server.
    pub(crate) fn into_parts(
        self,
        config: &ServerConfig,
    ) -> (Database, Box<dyn Journal>, StandaloneStore, Option<TxnLog>) {
        let dir = self.dir.snap_dir().to_owned();
        let snapshots = Snapshotter::new(self.disk, dir, compression(config), self.snapshot_bytes);
        let snapshots = Arc::new(snapshots);
        let snapshot_policy =
            SnapshotPolicy::new(config, self.since_snapshot, Arc::clone(&snapshots));
        let store = |queue| StandaloneStore {
            snapshots,
            queue,
            thread: None,
            dir: self.dir,
        };
        if config.force_sync {
            let queue = Arc::new(LogQueue {
                state: Mutex::default(),
                snapshot_policy: Mutex::new(Some(snapshot_policy)),
                not_empty: Condvar::new(),
            });
            (
                self.database,
                Box::new(ThreadJournal(Arc::clone(&queue))),
                store(Some(queue)),
                Some(self.log),
            )
        } else {
            (
                self.database,
                Box::new(InlineJournal {
                    log: Some(self.log),
                    snapshot_policy,
                }),
                store(None),
                None,
            )
        }
    }
}

impl StandaloneStore {
    /// Starts what works beside the connections.
    pub(crate) fn start(
        &mut self,
        shared: &Arc<Shared>,
        log: Option<TxnLog>,
    ) -> std::io::Result<()> {
        self.snapshots.attach(shared);
        if let (Some(queue), Some(log)) = (self.queue.clone(), log) {
            let snapshot_policy = lock(&queue.snapshot_policy).take();
            let shared = Arc::clone(shared);
            let run = move || {
                let _guard = shared.shutdown.panic_guard("log thread");
                if let Some(snapshot_policy) = snapshot_policy {
                    run_log_thread(&shared, &queue, log, snapshot_policy);
                }
            };
            self.thread = Some(
                std::thread::Builder::new()
                    .name("zk-log".to_owned())
                    .spawn(run)?,
            );
        }
        Ok(())
    }

    /// Ends the threads: what was submitted is forced and answered, unless the server crashes.
    pub(crate) fn stop(&mut self, shared: &Shared) {
        if let Some(queue) = &self.queue {
            lock(&queue.state).is_closing = true;
            queue.not_empty.notify_one();
        } else if let Ok(mut locked) = shared.lock() {
            locked.close_journal(shared.faults.is_crashed());
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        self.snapshots.join();
    }

    /// What `autopurge` does at each interval.
    pub(crate) fn purger(&self, retain: usize) -> impl Fn() + Send + Sync + 'static {
        let log_dir = self.dir.log_dir().to_owned();
        self.snapshots.purger(log_dir, retain, false)
    }
}

/// The transactions that the log thread has to write. The engine limits how many there can be.
#[derive(Debug)]
struct LogQueue {
    state: Mutex<LogQueueState>,
    /// Until the thread has it.
    snapshot_policy: Mutex<Option<SnapshotPolicy>>,
    not_empty: Condvar,
}

impl LogQueue {
    fn has_pending(&self) -> bool {
        !lock(&self.state).appends.is_empty()
    }
}

#[derive(Debug, Default)]
struct LogQueueState {
    appends: Vec<Append>,
    is_closing: bool,
}

/// See [`LogQueue`].
#[derive(Debug)]
struct ThreadJournal(Arc<LogQueue>);

impl Journal for ThreadJournal {
    fn submit(&mut self, batch: &mut Vec<Append>) -> Result<Option<Zxid>, Failure> {
        let mut state = lock(&self.0.state);
        let was_empty = state.appends.is_empty();
        state.appends.append(batch);
        drop(state);
        if was_empty {
            self.0.not_empty.notify_one();
        }
        Ok(None)
    }

    fn close(&mut self, _crash: bool) {}
}

/// For a log that is not forced.
#[derive(Debug)]
struct InlineJournal {
    log: Option<TxnLog>,
    snapshot_policy: SnapshotPolicy,
}

impl Journal for InlineJournal {
    fn submit(&mut self, batch: &mut Vec<Append>) -> Result<Option<Zxid>, Failure> {
        let Some(log) = &mut self.log else {
            return Ok(None);
        };
        let last = write_batch(log, batch).and_then(|last| {
            self.snapshot_policy.on_appended(log, batch.len())?;
            Ok(last)
        });
        batch.clear();
        last.map_err(|error| Failure::Disk(error_chain(&error)))
    }

    fn close(&mut self, crash: bool) {
        if let Some(log) = self.log.take()
            && !crash
            && let Err(error) = log.close()
        {
            tracing::error!(%error, "cannot end the log cleanly");
        }
    }
}

/// From so many transactions on, another thread answers them while the next ones are written. To wake it takes longer than to answer a few.
const MIN_HANDOFF_BATCH_TXNS: usize = 16;

/// Appends and forces a group; says up to where the log is safe.
fn write_batch(log: &mut TxnLog, batch: &[Append]) -> Result<Option<Zxid>, StorageError> {
    log.append(
        batch
            .iter()
            .map(|append| (append.zxid, &append.payload[..])),
    )?;
    log.fsync()?;
    Ok(batch.last().map(|append| append.zxid))
}

fn run_log_thread(
    shared: &Shared,
    queue: &LogQueue,
    mut log: TxnLog,
    mut snapshot_policy: SnapshotPolicy,
) {
    log.record_fsyncs(Arc::clone(&shared.metrics.fsync));
    let mut batch = Vec::new();
    loop {
        let mut state = lock(&queue.state);
        while state.appends.is_empty() && !state.is_closing {
            state = queue
                .not_empty
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
        }
        mem::swap(&mut batch, &mut state.appends);
        drop(state);
        shared.faults.park_while_paused(&shared.shutdown);
        if shared.faults.is_crashed() {
            return;
        }
        if batch.is_empty() {
            break;
        }
        let written = write_batch(&mut log, &batch);
        let result = written.and_then(|last| {
            snapshot_policy
                .on_appended(&mut log, batch.len())
                .map(|()| last)
        });
        // It may have been frozen while it wrote.
        shared.faults.park_while_paused(&shared.shutdown);
        if shared.faults.is_crashed() {
            return;
        }
        let is_large = batch.len() >= MIN_HANDOFF_BATCH_TXNS;
        batch.clear();
        match result {
            Ok(Some(last)) if is_large && queue.has_pending() => shared.defer_durable_zxid(last),
            Ok(Some(last)) => {
                if shared
                    .with_engine(|engine, now| engine.on_persisted(last, now))
                    .is_err()
                {
                    return;
                }
            }
            Ok(None) => {}
            Err(error) => {
                shared.shutdown.fail(Failure::Disk(error_chain(&error)));
                return;
            }
        }
    }
    if let Err(error) = log.close() {
        tracing::error!(%error, "cannot end the log cleanly");
    }
}

/// An error and its causes in one line.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

/// These locks guard plain values that no panic leaves half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
