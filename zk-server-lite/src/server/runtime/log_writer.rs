//! The log thread and the snapshot thread, which execute the engine's disk commands.
//!
//! The log thread performs group commit: it writes and fsyncs one batch while the next accumulates.
//! A standalone server without fsyncs has nothing to wait for, so the thread that handles a request
//! completes its write.
//!
//! A disk error shuts the server down. No acknowledged write is lost, because a transaction is
//! acknowledged only after it has been persisted.

use std::collections::VecDeque;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use zk_zab::Ticket;

use super::clock::wall_ms;
use super::disk_watchdog::{MAX_BULK_TIME, MAX_WRITE_TIME};
use super::shared::Shared;
use super::shutdown::{Failure, ShuttingDown};
use crate::engine::{Command, PeerEvent};
use crate::storage::store::{CHUNK_LIMIT, Job, SnapshotJob, Store, next_batch};
use crate::sync::{Condvar, Mutex};

/// The minimum batch size for handing replies off to the backlog task, so that the log thread can
/// keep the disk busy. For smaller batches, waking the task costs more than sending the replies.
const MIN_HANDOFF_BATCH_TXNS: usize = 16;

/// The destination of the engine's disk commands.
#[derive(Debug)]
pub(crate) enum LogWriter {
    /// There is no data directory, so every write completes immediately.
    InMemory,
    /// Writes run under the engine lock. `None` once the log is closed.
    Inline(Box<Mutex<Option<Worker>>>),
    /// Jobs wait for the log thread.
    Thread(JobQueue),
}

/// The log thread's queue. The engine limits its length.
#[derive(Debug, Default)]
pub(crate) struct JobQueue {
    state: Mutex<QueueState>,
    not_empty: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    jobs: VecDeque<Job>,
    /// Whether the log thread is asleep and has not yet been woken.
    is_sleeping: bool,
    is_closed: bool,
    /// When the running write started.
    busy_since: Option<Instant>,
}

/// A store, and the channel that hands its snapshots to the snapshot thread.
#[derive(Debug)]
pub(crate) struct Worker {
    store: Store,
    jobs: VecDeque<Job>,
    snapshots: Sender<SnapshotJob>,
}

impl Worker {
    /// Returns a worker, and the receiver to pass to [`run_snapshot_thread`].
    pub(crate) fn new(store: Store) -> (Self, Receiver<SnapshotJob>) {
        let (snapshots, receiver) = mpsc::channel();
        let jobs = VecDeque::new();
        (
            Self {
                store,
                jobs,
                snapshots,
            },
            receiver,
        )
    }

    fn run_next(&mut self, shared: &Shared) -> Result<Option<PeerEvent>, ShuttingDown> {
        let result = self.store.run_next(&mut self.jobs).and_then(|event| {
            if self.store.is_snapshot_due()
                && let Some(job) = self.store.start_snapshot()?
            {
                // The snapshot thread exits only during shutdown.
                let _ = self.snapshots.send(job);
            }
            Ok(event)
        });
        result.map_err(|error| {
            shared.shutdown.fail(Failure::Disk(error.chain()));
            ShuttingDown
        })
    }

    fn close(self, shared: &Shared) {
        if !shared.hooks.is_crashed()
            && let Err(error) = self.store.close()
        {
            tracing::error!(%error, "failed to close the transaction log");
        }
    }
}

impl LogWriter {
    /// Takes the disk commands out of `commands`, and returns the last ticket if they have already
    /// completed. The caller must hold the engine lock, which keeps the commands in order.
    pub(super) fn submit(
        &self,
        shared: &Shared,
        commands: &mut Vec<Command>,
    ) -> Result<Option<Ticket>, ShuttingDown> {
        let is_job =
            |command: &mut Command| matches!(command, Command::Write(..) | Command::Rebuild);
        let jobs = commands
            .extract_if(.., is_job)
            .map(|command| match command {
                Command::Write(ticket, write) => Job::Write(ticket, write),
                _ => Job::Rebuild,
            });
        let mut persisted = None;
        match self {
            Self::InMemory => {
                if let Some(Job::Write(ticket, _)) = jobs.last() {
                    persisted = Some(ticket);
                }
            }
            Self::Inline(worker) => {
                let mut slot = worker.lock();
                // After an error, the worker is not put back.
                let Some(mut worker) = slot.take() else {
                    return Ok(None);
                };
                worker.jobs.extend(jobs);
                while !worker.jobs.is_empty() {
                    if let Some(PeerEvent::Persisted(ticket)) = worker.run_next(shared)? {
                        persisted = Some(ticket);
                    }
                }
                *slot = Some(worker);
            }
            Self::Thread(_) => self.push(jobs.inspect(|job| {
                if let Some(quorum) = &shared.quorum {
                    quorum.inbox.on_write_queued(job.log_bytes());
                }
            })),
        }
        Ok(persisted)
    }

    /// Queues jobs. Without a log thread, they run before the next submitted command.
    pub(crate) fn push(&self, jobs: impl IntoIterator<Item = Job>) {
        let queue = match self {
            Self::InMemory => return,
            Self::Inline(worker) => {
                if let Some(worker) = &mut *worker.lock() {
                    worker.jobs.extend(jobs);
                }
                return;
            }
            Self::Thread(queue) => queue,
        };
        let mut state = queue.state.lock();
        state.jobs.extend(jobs);
        // A notification costs a system call even if no thread is waiting.
        let should_wake = !state.jobs.is_empty() && std::mem::take(&mut state.is_sleeping);
        drop(state);
        if should_wake {
            queue.not_empty.notify_one();
        }
    }

    /// Returns whether every submitted job has completed.
    pub(super) fn is_idle(&self) -> bool {
        match self {
            Self::Thread(queue) => queue.state.lock().is_sleeping,
            _ => true,
        }
    }

    /// Returns how long the log thread has been waiting for the disk.
    pub(super) fn busy_time(&self) -> Option<Duration> {
        match self {
            Self::Thread(queue) => Some(queue.state.lock().busy_since?.elapsed()),
            _ => None,
        }
    }

    /// Closes the log, which also stops the log and snapshot threads.
    ///
    /// Submitted transactions are fsynced and acknowledged first, unless the server has crashed.
    pub(crate) fn close(&self, shared: &Shared) {
        match self {
            Self::InMemory => {}
            Self::Inline(worker) => {
                if let Some(worker) = worker.lock().take() {
                    worker.close(shared);
                }
            }
            Self::Thread(queue) => {
                queue.state.lock().is_closed = true;
                queue.not_empty.notify_one();
            }
        }
    }
}

impl JobQueue {
    /// Adds the queued jobs to `jobs`, waiting until there is one. Returns `false` once the queue
    /// is closed and empty.
    fn refill(&self, jobs: &mut VecDeque<Job>) -> bool {
        let mut state = self.state.lock();
        while jobs.is_empty() && state.jobs.is_empty() && !state.is_closed {
            state.is_sleeping = true;
            state = self.not_empty.wait(state);
        }
        state.is_sleeping = false;
        jobs.append(&mut state.jobs);
        // A rebuild takes as long as startup, even on a fast disk.
        state.busy_since = matches!(jobs.front(), Some(Job::Write(..))).then(Instant::now);
        !jobs.is_empty()
    }

    /// Returns how long the job took, and whether more jobs have been queued since it started.
    fn on_job_done(&self) -> (Option<Duration>, bool) {
        let mut state = self.state.lock();
        let elapsed = state.busy_since.take().map(|start| start.elapsed());
        (elapsed, !state.jobs.is_empty())
    }
}

impl Shared {
    /// Logs a warning if the disk has been busy with one job for too long.
    pub(super) fn warn_if_disk_is_slow(&self, busy_time: Option<Duration>) {
        const MESSAGE: &str = "slow fsync: the transaction log is delaying writes; check the disk, or move dataLogDir to a dedicated one";
        if let Some(elapsed) = busy_time.filter(|time| *time > self.config.fsync_warning_threshold)
            && self.log_limiter.should_log(MESSAGE, self.clock.now())
        {
            tracing::warn!(elapsed_ms = elapsed.as_millis() as u64, "{MESSAGE}");
        }
    }
}

/// Runs the queued jobs until the log is closed.
pub(crate) fn run_log_thread(shared: &Shared, mut worker: Worker) -> Result<(), ShuttingDown> {
    let LogWriter::Thread(queue) = &shared.log else {
        unreachable!("only a threaded log writer has a log thread");
    };
    while queue.refill(&mut worker.jobs) {
        shared.hooks.checkpoint(&shared.shutdown)?;
        let (count, bytes, _) = next_batch(&worker.jobs);
        let is_bulk = worker.jobs.iter().take(count.max(1)).any(Job::is_bulk);
        let limit = if is_bulk {
            MAX_BULK_TIME
        } else {
            MAX_WRITE_TIME
        };
        let watch = shared.disk_watchdog.watch(limit);
        let event = worker.run_next(shared)?;
        drop(watch);
        let (elapsed, has_more) = queue.on_job_done();
        shared.warn_if_disk_is_slow(elapsed);
        if let Some(quorum) = &shared.quorum {
            quorum.inbox.on_write_persisted(bytes);
        }
        shared.hooks.checkpoint(&shared.shutdown)?;
        match event {
            Some(PeerEvent::Persisted(ticket)) if has_more && count >= MIN_HANDOFF_BATCH_TXNS => {
                shared.defer_persisted(ticket);
            }
            Some(event) => {
                shared.with_engine(|engine, now| engine.on_peer_event(event, now, wall_ms()))?
            }
            None => {}
        }
    }
    worker.close(shared);
    Ok(())
}

/// Writes snapshots until the log is closed, taking the engine lock for one chunk at a time.
pub(crate) fn run_snapshot_thread(
    shared: &Shared,
    jobs: Receiver<SnapshotJob>,
) -> Result<(), ShuttingDown> {
    for mut job in jobs {
        while !shared.shutdown.token().is_cancelled() {
            let start = Instant::now();
            let is_valid = job.encode(&shared.lock()?.engine, CHUNK_LIMIT);
            let watch = shared.disk_watchdog.watch(MAX_WRITE_TIME);
            if !is_valid || !job.write() {
                break;
            }
            drop(watch);
            // Stay busy at most 25% of the time, so that snapshots do not slow down writes.
            if !job.is_behind_log() {
                std::thread::park_timeout(start.elapsed() * 3);
            }
        }
    }
    Ok(())
}
