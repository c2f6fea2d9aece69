//! The background delete queue, and the guards that enqueue a job when an operation is abandoned.
//!
//! The queue is unbounded because `Drop` cannot wait for capacity. It holds at most one job per
//! node that this client created, plus one per guaranteed delete.

use tokio::sync::mpsc;
use uuid::Uuid;
use zk_proto::{ErrorCode, SessionId};

use crate::error::Error;
use crate::ops::ANY_VERSION;
use crate::ops::delete::NodeIdentity;
use crate::view::View;

/// A background delete. Paths are full server paths, except in `DeleteRecursive`.
#[derive(Clone, Debug)]
pub(crate) enum Job {
    /// Deletes a single node.
    Delete {
        path: String,
        /// The expected version, or -1 for any.
        version: i32,
        /// If set, the node may only be deleted in this session.
        pinned_session: Option<SessionId>,
        /// The czxid of the node to delete, or `None` if the name is unique and needs no check.
        identity: Option<NodeIdentity>,
    },
    /// Deletes a node and all of its descendants.
    DeleteRecursive {
        /// The view that issued the delete. Its schemas and pinned session still apply.
        view: Box<View>,
        /// The path, relative to `view`.
        path: String,
        /// The expected version of the top node, or -1 for any.
        version: i32,
        /// The maximum number of nodes deleted per transaction.
        batch: usize,
        /// The czxid of the top node, or `None` if the name is unique and needs no check.
        identity: Option<NodeIdentity>,
    },
    /// Finds and deletes any node left behind by a protected create.
    DeleteProtected {
        parent: String,
        /// The UUID in the node's protection prefix.
        id: Uuid,
    },
}

impl Job {
    /// Creates a job that deletes a uniquely named node, regardless of its version and of the
    /// current session.
    pub(crate) fn delete_unique(path: String) -> Self {
        Self::Delete {
            path,
            version: ANY_VERSION,
            pinned_session: None,
            identity: None,
        }
    }

    pub(crate) fn delete_protected(parent: String, id: Uuid) -> Self {
        Self::DeleteProtected { parent, id }
    }
}

/// An unfinished job. Logs the job if it is dropped, which happens when the client shuts down.
#[derive(Debug)]
pub(crate) struct PendingJob(pub(super) Option<Job>);

impl PendingJob {
    pub(super) fn complete(mut self) {
        self.0 = None;
    }
}

impl Drop for PendingJob {
    fn drop(&mut self) {
        if let Some(job) = self.0.take() {
            tracing::debug!(
                ?job,
                "client closed before a background delete finished; the node remains unless it is \
                 ephemeral"
            );
        }
    }
}

/// The sending half of the worker's queue. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Reaper {
    queue: mpsc::UnboundedSender<PendingJob>,
}

impl Reaper {
    /// Creates the queue and returns it with the receiver for the [worker](super::worker::run).
    pub(crate) fn new() -> (Self, mpsc::UnboundedReceiver<PendingJob>) {
        let (queue, jobs) = mpsc::unbounded_channel();
        (Self { queue }, jobs)
    }

    /// Enqueues a job without blocking. If the client has shut down, the job is only logged.
    pub(crate) fn push(&self, job: Job) {
        drop(self.queue.send(PendingJob(Some(job))));
    }

    /// Returns a guard that enqueues `job` on drop unless it is disarmed first.
    pub(crate) fn cleanup_guard(&self, job: Job) -> CleanupGuard {
        CleanupGuard {
            armed: Some((self.clone(), job)),
        }
    }
}

/// A guard that enqueues its job on drop, to clean up after a failed or canceled operation.
#[derive(Debug)]
#[must_use = "dropping the guard immediately enqueues its cleanup job"]
pub(crate) struct CleanupGuard {
    armed: Option<(Reaper, Job)>,
}

impl CleanupGuard {
    /// Discards the job without running it.
    pub(crate) fn disarm(mut self) {
        self.armed = None;
    }
}

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        if let Some((reaper, job)) = self.armed.take() {
            reaper.push(job);
        }
    }
}

/// Returns whether a background delete should be retried after `error`.
///
/// This includes `NOT_READ_ONLY`, because either the client will move to a read-write server or the
/// server will rejoin the quorum.
pub(crate) fn is_retryable(error: &Error) -> bool {
    error.is_transient() || error.code() == Some(ErrorCode::NOT_READ_ONLY)
}
