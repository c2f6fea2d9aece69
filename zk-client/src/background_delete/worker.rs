//! The worker task that runs background deletes, and the `Client` method that enqueues jobs for it.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use uuid::Uuid;
use zk_proto::{ZPath, ZPathBuf};

use super::queue::{Cleanup, Job, PendingJob, Progress, closes_connection, is_retryable};
use crate::__private::ClientExt as _;
use crate::client::{Client, WeakClient};
use crate::error::{Error, ErrorKind};
use crate::ops::{ANY_VERSION, commit_noop, join, protected};
use crate::retry::{BoundedExponentialBackoff, RetryPolicy as _};
use crate::view::View;

/// Initial delay of the exponential backoff between attempts. The backoff is for errors that occur
/// while the client stays connected, such as throttling or a moved session.
const BASE_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Timeout after which an attempt is dropped and restarted.
///
/// An attempt holds a strong reference to the client, so without a timeout it could keep the client
/// alive after all other handles have been dropped.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum time to wait for a [late write](super#late-writes).
///
/// A client cannot read `syncLimit`. It is usually 10 s, and short session timeouts are common.
const MIN_LATE_WRITE_DELAY: Duration = Duration::from_secs(30);

impl Client {
    /// Deletes a node in the background, regardless of its version.
    ///
    /// This method never blocks, never fails and needs no runtime, so it can be called from `Drop`.
    /// The client's worker retries across reconnects until the node is gone, the server returns a
    /// permanent error, or the client is closed. The worker's queue is unbounded, so use this
    /// method only for nodes that you created.
    ///
    /// The worker deletes the node that exists at the time of its first attempt. If the node is
    /// recreated after that, the new node is not deleted.
    ///
    /// If the node is ephemeral and other clients reuse its path, call this method on a view that
    /// is [pinned to the node's session](Self::with_session). The worker then also retries a delete
    /// that the server refuses, and stops when that session ends.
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
        self.delete_node_in_background(path, None, ANY_VERSION);
    }

    /// Runs `job` once the writes that are lost by now can no longer
    /// [commit late](super#late-writes).
    pub(crate) fn run_after_late_writes(&self, job: Job) {
        let delay = self.session_timeout().max(MIN_LATE_WRITE_DELAY);
        self.delete_queue().push_delayed(job, delay);
    }
}

/// Runs the worker until the client is closed or its last handle is dropped.
///
/// While idle, the worker holds only a weak reference so that it does not keep the client alive.
///
/// Jobs never wait for each other. With a limit on concurrency, the application could abandon nodes
/// faster than the worker deletes them, and a dropped lock would wait behind that backlog.
pub(crate) async fn run(mut jobs: mpsc::UnboundedReceiver<PendingJob>, client: WeakClient) {
    let mut running = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(finished) = running.join_next() => {
                // A task is canceled only when the runtime shuts down.
                if let Err(error) = finished && error.is_panic() {
                    tracing::error!(%error, "background delete task panicked");
                }
            }
            job = jobs.recv() => match job {
                Some(job) => {
                    running.spawn(run_job(job, client.clone()));
                }
                None => return,
            },
        }
    }
}

/// Retries a job until the job succeeds, the job fails permanently, or the client shuts down.
async fn run_job(mut pending: PendingJob, client: WeakClient) {
    if let Some(delay) = pending.delay {
        tokio::time::sleep(delay).await;
    }
    let backoff = BoundedExponentialBackoff::new(BASE_BACKOFF, MAX_BACKOFF, u32::MAX);
    let mut failures = 0u32;
    let mut refusals = 0u32;
    let mut refused_in = None;
    while let Some(job) = &pending.job {
        let Some((mut states, strong)) = client.connected().await else {
            return;
        };
        let bare = strong.bare_view();
        let on_submitted = async {
            // The other jobs that have a ticket must first search for their node.
            if let (Job::Delete { .. }, Some(ticket)) = (job, &pending.ticket)
                && failures == 0
            {
                ticket.set_progress(Progress::Submitted);
            }
        };
        let attempt = async { tokio::join!(biased; attempt(&bare, job), on_submitted).0 };
        let result = match job {
            // Do not use a timeout here. Deleting a large subtree can take arbitrarily long, so
            // every attempt could time out.
            Job::DeleteRecursive { .. } => tokio::select! {
                biased;
                result = attempt => Some(result),
                _ = states.wait_for(|state| !state.is_connected()) => None,
            },
            _ => tokio::time::timeout(ATTEMPT_TIMEOUT, attempt).await.ok(),
        };
        match result {
            Some(Ok(())) => return pending.complete(),
            // As between attempts, dropping the job logs that it was abandoned.
            Some(Err(error)) if matches!(error.kind(), ErrorKind::Closed) => return,
            Some(Err(error)) if !is_retryable(&error) || closes_connection(&error) => {
                // An ephemeral node ends with its session, but the server may keep refusing.
                let session = strong.session_id();
                let may_block_others = job.deletes_own_node()
                    && !error.is_bad_version()
                    && !error.is_not_empty()
                    && *refused_in.get_or_insert(session) == session;
                if !may_block_others && !closes_connection(&error) {
                    strong.report_background_error("background delete failed permanently", error);
                    return pending.complete();
                }
                pending.ticket = None;
                refusals = refusals.saturating_add(1);
                if refusals.is_power_of_two() {
                    strong.report_background_error("background delete failed; retrying", error);
                }
            }
            Some(Err(error)) => {
                tracing::debug!(?job, %error, "background delete failed; retrying");
            }
            None => tracing::debug!(
                ?job,
                "background delete timed out or lost its connection; retrying"
            ),
        }
        drop((bare, strong));
        // From now on, a create waits until the delete is done, or it could queue behind the node.
        if let Some(ticket) = &pending.ticket {
            ticket.set_progress(Progress::Queued);
        }
        // The first retry is sent as soon as the client is connected. Later ones back off to avoid
        // hammering the server.
        if failures > 0 {
            let delay = backoff.delay(failures, Duration::ZERO);
            tokio::time::sleep(delay.unwrap_or(MAX_BACKOFF)).await;
        }
        failures = failures.saturating_add(1);
    }
}

/// Makes one attempt to run `job`. Returns `Ok` if the node is gone or should no longer be deleted.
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
            let deleted = delete.for_job(*version, identity.as_ref()).send().await;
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
            let deleted = delete.for_job(*version, identity.as_ref()).send().await;
            ignore_pinned_expiry(deleted, view.pinned_session.is_some())
        }
        Job::DeleteProtected {
            parent,
            id,
            ephemeral,
        } => {
            // The create may have gone through another server, so this one may not have the node.
            commit_noop(client, parent).await?;
            let is_missing = match ephemeral {
                // Listing the parent would make canceling a queue of waiters quadratic.
                Some(create) if create.session == client.session_id() => {
                    let pinned = client.with_session(create.session);
                    delete_ephemerals(&pinned, parent, *id).await?.is_empty()
                }
                _ => delete_children(client, parent, *id).await? == 0,
            };
            let was_lost = ephemeral.is_some_and(|create| create.loss_count != client.loss_count());
            if is_missing && was_lost {
                client.run_after_late_writes(Job::DeleteLate {
                    parent: parent.clone(),
                    id: *id,
                });
            }
            Ok(())
        }
        Job::DeleteLate { parent, id } => {
            // The node of an earlier session ends with that session, so it needs no search.
            commit_noop(client, parent).await?;
            for path in delete_ephemerals(client, parent, *id).await? {
                tracing::warn!(
                    %path,
                    session_id = %client.session_id(),
                    "deleted an unused ephemeral node whose create committed late, after a \
                     reconnect; it may have blocked a lock or an election until now"
                );
            }
            Ok(())
        }
        Job::CleanUp(Cleanup { view, run }) => {
            let result = run(client.with_view(View::clone(view))).await;
            ignore_pinned_expiry(result, view.pinned_session.is_some())
        }
        Job::TouchContainer(ancestors) => match touch_container(client, ancestors).await {
            Err(error) if is_retryable(&error) => Err(error),
            // The container is gone, or the caller's create was refused too.
            _ => Ok(()),
        },
    }
}

async fn touch_container(client: &Client, ancestors: &[String]) -> Result<(), Error> {
    // The creates may have gone through another server, so this one may not have the nodes.
    commit_noop(client, "/").await?;
    for path in ancestors.iter().rev() {
        match client.exists(path).send().await {
            Ok(None) => continue,
            Ok(Some(stat)) if stat.cversion != 0 => break,
            Err(error) if !error.is_no_auth() => return Err(error),
            _ => {}
        }
        let prefix = protected::prefix(protected::random_id());
        let child = join(path, &format!("{prefix}touch"));
        let mut multi = client.multi();
        multi.create(&child, "");
        multi.delete(&child);
        multi.commit().await?;
        break;
    }
    Ok(())
}

/// Deletes the session's ephemeral children of `parent` that have the protection UUID `id`, and
/// returns their paths.
async fn delete_ephemerals(
    client: &Client,
    parent: &str,
    id: Uuid,
) -> Result<Vec<ZPathBuf>, Error> {
    let prefix = join(parent, &protected::prefix(id));
    let paths = client.ephemerals_with_prefix(&prefix).await?;
    for path in &paths {
        client.delete(path).unique_name().quietly().send().await?;
    }
    Ok(paths)
}

/// Deletes all children of `parent` that have the protection UUID `id`, and returns their number.
async fn delete_children(client: &Client, parent: &str, id: Uuid) -> Result<usize, Error> {
    let mut names = match client.get_children(parent).send().await {
        Ok(children) => children.names,
        Err(error) if error.is_no_node() => return Ok(0),
        Err(error) => return Err(error),
    };
    let prefix = protected::prefix(id);
    names.retain(|name| name.starts_with(&prefix));
    for name in &names {
        client.delete(join(parent, name)).quietly().send().await?;
    }
    Ok(names.len())
}

/// Treats a `SessionExpired` error as success if the job was pinned to a session.
fn ignore_pinned_expiry(deleted: Result<(), Error>, is_pinned: bool) -> Result<(), Error> {
    match deleted {
        Err(error) if is_pinned && matches!(error.kind(), ErrorKind::SessionExpired) => Ok(()),
        deleted => deleted,
    }
}
