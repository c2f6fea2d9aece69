//! The worker that finishes background deletes: one task for each session's client, and how users give it a node.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use zk_proto::ZPath;

use super::queue::{Job, PendingJob, is_retryable};
use crate::client::{Client, WeakClient};
use crate::error::{Error, ErrorKind};
use crate::ops::delete::NodeIdentity;
use crate::ops::{ANY_VERSION, join, protected};
use crate::view::View;

/// How many jobs are under way at once.
const MAX_CONCURRENT_JOBS: usize = 32;
/// The wait after a failure that may pass without a change of the connection's state (a moved session, a throttled
/// server). Doubles up to the longest.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// After this long without an answer the attempt is dropped and begun anew: an attempt holds the client, and a client
/// that everybody else let go must end.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

impl Client {
    /// Leaves a node to the client's background worker, which deletes it, any version, through lost connections until it
    /// is gone, the server refuses for good, or the client is closed. For `Drop`: never blocks, never fails, needs no
    /// runtime. The worker's queue is unbounded, so give it only nodes that you created.
    ///
    /// The worker deletes the node that it finds on its first attempt, and spares any later one.
    /// For an ephemeral node whose path other clients reuse, call this on a view
    /// [of its session](Self::with_session): the worker then stops when that session ends.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/config", "on").await?;
    /// client.delete_in_background(zk_client::zpath!("/config"));
    /// # Ok(()) }
    /// ```
    pub fn delete_in_background(&self, path: ZPath<'_>) {
        let path = self
            .view()
            .server_path(path.as_str().into(), false)
            .into_owned();
        self.reaper().push(Job::Delete {
            path,
            version: ANY_VERSION,
            pinned_session: self.view().pinned_session(),
            identity: Some(NodeIdentity::default()),
        });
    }

    /// Like [`delete_in_background`](Self::delete_in_background), for a node with a
    /// [unique name](crate::Delete::unique_name). It is deleted without being read first, and
    /// in any session, even if this view is bound to one.
    pub fn delete_unique_in_background(&self, path: ZPath<'_>) {
        let path = self
            .view()
            .server_path(path.as_str().into(), false)
            .into_owned();
        self.reaper().push(Job::delete_unique(path));
    }
}

/// The worker. Ends when the last handle of the client is gone, or the client is closed.
///
/// Holds no strong handle of the client while it waits: it must not keep alive what it serves.
pub(crate) async fn run(mut jobs: mpsc::UnboundedReceiver<PendingJob>, client: WeakClient) {
    let mut running = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(finished) = running.join_next() => {
                if let Err(error) = finished {
                    tracing::error!(%error, "a background delete ended abnormally");
                }
            }
            job = jobs.recv(), if running.len() < MAX_CONCURRENT_JOBS => match job {
                Some(job) => drop(running.spawn(run_job(job, client.clone()))),
                None => return,
            },
        }
    }
}

/// Repeats one job until it is settled.
async fn run_job(pending: PendingJob, client: WeakClient) {
    let mut failures = 0u32;
    while let Some(job) = &pending.0 {
        let mut states = match client.upgrade() {
            Some(client) => client.state_changes(),
            None => return,
        };
        // Without a strong handle: a client that was let go while disconnected must not be held by its own worker.
        if states
            .wait_for(|state| state.is_connected())
            .await
            .is_none()
        {
            return;
        }
        let Some(strong) = client.upgrade() else {
            return;
        };
        let bare = strong.bare_view();
        let attempt = attempt(&bare, job);
        let result = match job {
            // It takes as long as there are nodes, and would never come to an end if it began anew all the time.
            Job::DeleteRecursive { .. } => tokio::select! {
                biased;
                result = attempt => Some(result),
                _ = states.wait_for(|state| !state.is_connected()) => None,
            },
            _ => tokio::time::timeout(ATTEMPT_TIMEOUT, attempt).await.ok(),
        };
        match result {
            Some(Ok(())) => return pending.complete(),
            Some(Err(error)) if !is_retryable(&error) => {
                strong.report_background_error("a background delete is given up", error);
                return pending.complete();
            }
            Some(Err(error)) => {
                tracing::debug!(?job, %error, "a background delete will be repeated");
            }
            None => tracing::debug!(
                ?job,
                "a background delete had no answer and will be repeated"
            ),
        }
        drop((bare, strong));
        // The first repetition goes out with the next connection; the others must not hammer a server that refuses.
        if failures > 0 {
            let backoff = MIN_BACKOFF
                .saturating_mul(1 << failures.min(10))
                .min(MAX_BACKOFF);
            tokio::time::sleep(backoff).await;
        }
        failures = failures.saturating_add(1);
    }
}

/// One attempt. Success is a node that is not there, or that must not be deleted any more.
async fn attempt(client: &Client, job: &Job) -> Result<(), Error> {
    match job {
        Job::Delete {
            path,
            version,
            pinned_session,
            identity,
        } => {
            let pinned = pinned_session.map(|session| client.with_session(session));
            let delete = pinned.as_ref().unwrap_or(client).delete(path);
            let deleted = delete
                .version(*version)
                .for_job(identity.as_ref())
                .send()
                .await;
            ignore_pinned_expiry(deleted, pinned.is_some())
        }
        Job::DeleteRecursive {
            view,
            path,
            version,
            batch,
            identity,
        } => {
            let client = client.with_view(View::clone(view));
            let delete = client.delete(path).with_children().batch(*batch);
            let deleted = delete
                .version(*version)
                .for_job(identity.as_ref())
                .send()
                .await;
            ignore_pinned_expiry(deleted, view.pinned_session().is_some())
        }
        Job::DeleteProtected { parent, id } => {
            // A create that the session's former server still passed on is committed before this sync is answered.
            client.sync(parent).await?;
            let children = match client.get_children(parent).send().await {
                Ok(children) => children.names,
                Err(error) if error.is_no_node() => return Ok(()),
                Err(error) => return Err(error),
            };
            let prefix = protected::prefix(*id);
            for name in children.iter().filter(|name| name.starts_with(&prefix)) {
                client.delete(join(parent, name)).quietly().send().await?;
            }
            Ok(())
        }
    }
}

/// What was to happen in one session or not at all is settled when that is over.
fn ignore_pinned_expiry(deleted: Result<(), Error>, is_pinned: bool) -> Result<(), Error> {
    match deleted {
        Err(error) if is_pinned && matches!(error.kind(), ErrorKind::SessionExpired) => Ok(()),
        deleted => deleted,
    }
}
