//! The destination of the engine's disk commands: the log thread's queue, or the store itself.
//!
//! The log thread performs group commit: it writes and fsyncs one batch while the next accumulates.
//! A standalone server without fsyncs has nothing to wait for, so the thread that handles a request
//! completes its write.
//!
//! A disk error shuts the server down. No acknowledged write is lost, because a transaction is
//! acknowledged only after it has been persisted.

use std::collections::VecDeque;
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;
use zk_zab::Ticket;

use super::hooks::Hooks;
use super::inbox::Inbox;
use super::shutdown::{Failure, Shutdown, ShuttingDown};
use crate::engine::{Command, PeerEvent};
use crate::storage::store::{Job, SnapshotJob, Store};
use crate::sync::{Condvar, Mutex};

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
    /// The waker of the task that replaces the log thread on paused time.
    task: Option<Waker>,
    is_closed: bool,
    /// When the running write started.
    busy_since: Option<Instant>,
}

/// A store, and the channel that hands its snapshots to the snapshot thread.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(super) store: Store,
    pub(super) jobs: VecDeque<Job>,
    snapshots: Sender<SnapshotJob>,
}

impl Worker {
    /// Returns a worker, and the receiver to pass to the snapshot thread.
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

    pub(super) fn run_next(
        &mut self,
        shutdown: &Shutdown,
    ) -> Result<Option<PeerEvent>, ShuttingDown> {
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
            shutdown.fail(Failure::Disk(error.to_string()));
            ShuttingDown
        })
    }

    pub(super) fn close(self, hooks: &Hooks) {
        if !hooks.is_crashed()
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
        commands: &mut Vec<Command>,
        inbox: Option<&Inbox>,
        shutdown: &Shutdown,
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
                    if let Some(PeerEvent::Persisted(ticket)) = worker.run_next(shutdown)? {
                        persisted = Some(ticket);
                    }
                }
                *slot = Some(worker);
            }
            Self::Thread(_) => self.push(jobs.inspect(|job| {
                if let Some(inbox) = inbox {
                    inbox.on_write_queued(job.log_bytes());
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
        if !state.jobs.is_empty()
            && let Some(task) = state.task.take()
        {
            task.wake();
        }
        // A notification costs a system call even if no thread is waiting.
        let should_wake = !state.jobs.is_empty() && std::mem::take(&mut state.is_sleeping);
        drop(state);
        if should_wake {
            queue.not_empty.notify_one();
        }
    }

    pub(super) fn queue(&self) -> &JobQueue {
        let Self::Thread(queue) = self else {
            unreachable!("only a threaded log writer has a log thread");
        };
        queue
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
    pub(crate) fn close(&self, hooks: &Hooks) {
        match self {
            Self::InMemory => {}
            Self::Inline(worker) => {
                if let Some(worker) = worker.lock().take() {
                    worker.close(hooks);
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
    /// Returns `Ready` if a job is queued.
    pub(super) fn poll_ready(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if state.jobs.is_empty() {
            state.task = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Adds the queued jobs to `jobs`, waiting until there is one. Returns `false` once the queue
    /// is closed and empty.
    pub(super) fn refill(&self, jobs: &mut VecDeque<Job>) -> bool {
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
    pub(super) fn on_job_done(&self) -> (Option<Duration>, bool) {
        let mut state = self.state.lock();
        let elapsed = state.busy_since.take().map(|start| start.elapsed());
        (elapsed, !state.jobs.is_empty())
    }
}
