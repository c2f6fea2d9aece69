//! The queue of background deletes, and the tickets that fill it if an operation does not end well.
//!
//! It is unbounded: it holds at most one job for each node that this client created and one for each guaranteed delete it
//! began, and `Drop` has nobody to push back on.

use tokio::sync::mpsc;
use uuid::Uuid;
use zk_proto::{ErrorCode, SessionId};

use crate::error::Error;
use crate::ops::ANY_VERSION;
use crate::ops::delete::NodeIdentity;
use crate::view::View;

/// Something that must be gone. Paths are the server's, without regard to any view, unless the job has one.
#[derive(Clone, Debug)]
pub(crate) enum Job {
    /// Delete this node at this version (-1: any).
    Delete {
        /// The node.
        path: String,
        /// Its version.
        version: i32,
        /// The only session in which it may be deleted; any if none is given.
        pinned_session: Option<SessionId>,
        /// Which node at the path to delete; `None` if the name is unique.
        identity: Option<NodeIdentity>,
    },
    /// Delete this node with all below it.
    DeleteRecursive {
        /// The view that was asked: its schemas say what may be deleted, and it may be one of a single session.
        view: Box<View>,
        /// The node, as the view shows it.
        path: String,
        /// Its version.
        version: i32,
        /// How many nodes one transaction deletes.
        batch: usize,
        /// Which node at the path to delete; `None` if the name is unique.
        identity: Option<NodeIdentity>,
    },
    /// Find the node that a protected create with this UUID may have made, and delete it.
    DeleteProtected {
        /// Where it would be.
        parent: String,
        /// What its name begins with.
        id: Uuid,
    },
}

impl Job {
    /// Deletes a node with a unique name, at any version and in any session.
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

/// A job that is neither done nor refused. Dropped so, it is named: its client has ended.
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
                "a background delete ends with its client: the node stays unless it is ephemeral"
            );
        }
    }
}

/// The way into the worker's queue. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Reaper {
    queue: mpsc::UnboundedSender<PendingJob>,
}

impl Reaper {
    /// The queue and its other end, for the [worker](super::worker::run).
    pub(crate) fn new() -> (Self, mpsc::UnboundedReceiver<PendingJob>) {
        let (queue, jobs) = mpsc::unbounded_channel();
        (Self { queue }, jobs)
    }

    /// Leaves a job to the worker. Never blocks. After the client's end it is only logged: the session is over.
    pub(crate) fn push(&self, job: Job) {
        drop(self.queue.send(PendingJob(Some(job))));
    }

    /// A job that is left to the worker unless it is disarmed first.
    pub(crate) fn cleanup_guard(&self, job: Job) -> CleanupGuard {
        CleanupGuard {
            armed: Some((self.clone(), job)),
        }
    }
}

/// A job that becomes the worker's when this value is dropped: the safety line of an operation under way.
#[derive(Debug)]
#[must_use = "a ticket that is dropped at once hands its job to the worker"]
pub(crate) struct CleanupGuard {
    armed: Option<(Reaper, Job)>,
}

impl CleanupGuard {
    /// The job turned out to be unnecessary.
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

/// Whether another attempt may do better: a server that takes no writes now is left for one that does, or joins its ensemble.
pub(crate) fn is_retryable(error: &Error) -> bool {
    error.is_transient() || error.code() == Some(ErrorCode::NOT_READ_ONLY)
}
