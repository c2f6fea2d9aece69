//! A server with a data directory: the log thread, and the way to it.
//!
//! With `forceSync`, transactions go to the log thread in groups. It writes a group and forces it to the disk; meanwhile the
//! next group collects. If there is none, the thread tells the engine and sends the answers itself, which is the shortest way
//! for a single request. Otherwise it leaves that to the task of [`catch_up`](super::catch_up), and writes the next group at
//! once, so that the disk does not wait. Without `forceSync` there is nothing to wait for, and the thread that handled a
//! request writes its transaction.
//!
//! A disk that fails ends the server. Transactions that were not forced have not been answered.

use std::mem;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use zk_proto::Zxid;

use super::due::Due;
use super::halt::Failure;
use super::journal::Journal;
use super::open::{Opened, compression};
use super::shared::Shared;
use super::snapshots::Snapshots;
use crate::config::ServerConfig;
use crate::pipeline::{Append, Database};
use crate::storage::{DataDir, StorageError, TxnLog};

/// The directory of a running server. Dropped last, since it holds the lock.
#[derive(Debug)]
pub(crate) struct Store {
    snapshots: Arc<Snapshots>,
    queue: Option<Arc<Queue>>,
    thread: Option<JoinHandle<()>>,
    dir: DataDir,
}

impl Opened {
    /// Splits into the parts that belong under the engine's lock and those that belong to the server.
    pub(crate) fn into_parts(
        self,
        config: &ServerConfig,
    ) -> (Database, Box<dyn Journal>, Store, Option<TxnLog>) {
        let dir = self.dir.snap_dir().to_owned();
        let snapshots = Snapshots::new(self.disk, dir, compression(config), self.snapshot_bytes);
        let snapshots = Arc::new(snapshots);
        let due = Due::new(config, self.since_snapshot, Arc::clone(&snapshots));
        let store = |queue| Store {
            snapshots,
            queue,
            thread: None,
            dir: self.dir,
        };
        if config.force_sync {
            let queue = Arc::new(Queue {
                waiting: Mutex::default(),
                due: Mutex::new(Some(due)),
                news: Condvar::new(),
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
                    due,
                }),
                store(None),
                None,
            )
        }
    }
}

impl Store {
    /// Starts what works beside the connections.
    pub(crate) fn start(
        &mut self,
        shared: &Arc<Shared>,
        log: Option<TxnLog>,
    ) -> std::io::Result<()> {
        self.snapshots.start(shared);
        if let (Some(queue), Some(log)) = (self.queue.clone(), log) {
            let due = lock(&queue.due).take();
            let shared = Arc::clone(shared);
            let run = move || {
                let _guard = shared.halt.guard("log thread");
                if let Some(due) = due {
                    run_log(&shared, &queue, log, due);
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
            lock(&queue.waiting).closing = true;
            queue.news.notify_one();
        } else if let Ok(mut locked) = shared.lock() {
            locked.close_journal(shared.faults.is_crashed());
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        self.snapshots.stop();
    }

    /// What `autopurge` does at each interval.
    pub(crate) fn purger(&self, retain: usize) -> impl Fn() + Send + Sync + 'static {
        let log_dir = self.dir.log_dir().to_owned();
        self.snapshots.purger(log_dir, retain, false)
    }
}

/// The transactions that the log thread has to write. The engine limits how many there can be.
#[derive(Debug)]
struct Queue {
    waiting: Mutex<Waiting>,
    /// Until the thread has it.
    due: Mutex<Option<Due>>,
    news: Condvar,
}

impl Queue {
    fn has_more(&self) -> bool {
        !lock(&self.waiting).appends.is_empty()
    }
}

#[derive(Debug, Default)]
struct Waiting {
    appends: Vec<Append>,
    closing: bool,
}

/// See [`Queue`].
#[derive(Debug)]
struct ThreadJournal(Arc<Queue>);

impl Journal for ThreadJournal {
    fn submit(&mut self, group: &mut Vec<Append>) -> Result<Option<Zxid>, Failure> {
        let mut waiting = lock(&self.0.waiting);
        let idle = waiting.appends.is_empty();
        waiting.appends.append(group);
        drop(waiting);
        if idle {
            self.0.news.notify_one();
        }
        Ok(None)
    }

    fn close(&mut self, _crash: bool) {}
}

/// For a log that is not forced.
#[derive(Debug)]
struct InlineJournal {
    log: Option<TxnLog>,
    due: Due,
}

impl Journal for InlineJournal {
    fn submit(&mut self, group: &mut Vec<Append>) -> Result<Option<Zxid>, Failure> {
        let Some(log) = &mut self.log else {
            return Ok(None);
        };
        let last = write_group(log, group).and_then(|last| {
            self.due.count(log, group.len())?;
            Ok(last)
        });
        group.clear();
        last.map_err(|error| Failure::Disk(describe(&error)))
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
const LEFT_TO_OTHERS: usize = 16;

/// Appends and forces a group; says up to where the log is safe.
fn write_group(log: &mut TxnLog, group: &[Append]) -> Result<Option<Zxid>, StorageError> {
    log.append(
        group
            .iter()
            .map(|append| (append.zxid, &append.payload[..])),
    )?;
    log.force()?;
    Ok(group.last().map(|append| append.zxid))
}

fn run_log(shared: &Shared, queue: &Queue, mut log: TxnLog, mut due: Due) {
    log.record_fsyncs(Arc::clone(&shared.metrics.fsync));
    let mut group = Vec::new();
    loop {
        let mut waiting = lock(&queue.waiting);
        while waiting.appends.is_empty() && !waiting.closing {
            waiting = queue
                .news
                .wait(waiting)
                .unwrap_or_else(PoisonError::into_inner);
        }
        mem::swap(&mut group, &mut waiting.appends);
        drop(waiting);
        shared.faults.park_while_frozen(&shared.halt);
        if shared.faults.is_crashed() {
            return;
        }
        if group.is_empty() {
            break;
        }
        let written = write_group(&mut log, &group);
        let counted = written.and_then(|last| due.count(&mut log, group.len()).map(|()| last));
        // It may have been frozen while it wrote.
        shared.faults.park_while_frozen(&shared.halt);
        if shared.faults.is_crashed() {
            return;
        }
        let is_long = group.len() >= LEFT_TO_OTHERS;
        group.clear();
        match counted {
            Ok(Some(last)) if is_long && queue.has_more() => shared.leave_stored(last),
            Ok(Some(last)) => {
                if shared
                    .with_engine(|engine, now| engine.committed(last, now))
                    .is_err()
                {
                    return;
                }
            }
            Ok(None) => {}
            Err(error) => {
                shared.halt.fail(Failure::Disk(describe(&error)));
                return;
            }
        }
    }
    if let Err(error) = log.close() {
        tracing::error!(%error, "cannot end the log cleanly");
    }
}

/// An error and its causes in one line.
pub(crate) fn describe(error: &dyn std::error::Error) -> String {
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
