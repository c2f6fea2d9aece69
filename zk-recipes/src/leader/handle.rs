//! The handle of a selector that runs on its own task.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::coop;
use tokio_util::sync::{CancellationToken, DropGuard};
use zk_client::ZPathBuf;

use super::candidate::RunWatcher;
use super::{LeaderSelector, LeaderState};
use crate::debug::debug_fields;
use crate::error::{Error, LossReason};
use crate::operation::{Operation, SHUTDOWN_TIMEOUT, task_result};
use crate::session::check_login;
use crate::stream::Changes;

/// A handle to a running selector, returned by [`LeaderSelector::spawn`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::leader::CancellationToken;
/// use zk_recipes::{Error, LeaderSelector};
///
/// let shutdown = CancellationToken::new();
/// let handle = LeaderSelector::builder(&client, "/app/leader")
///     .auto_requeue()
///     .shutdown_token(shutdown.clone())
///     .build()?
///     .spawn(async |term| {
///         term.cancelled().await;
///         Ok::<_, Error>(())
///     });
/// println!("this replica is {}", handle.state());
///
/// shutdown.cancel(); // for example, on SIGTERM
/// handle.stopped().await?;
/// # Ok(()) }
/// ```
///
/// # Dropping
///
/// Clones control the same task. Dropping the last clone starts a graceful
/// [shutdown](Self::shutdown) without waiting for it. Await the shutdown before the process exits,
/// or the job is dropped with the runtime and gets no grace period.
#[derive(Clone)]
#[must_use = "dropping the handle shuts the selector down"]
pub struct LeaderSelectorHandle {
    selector: LeaderSelector,
    watcher: RunWatcher,
    shutdown: Arc<DropGuard>,
    /// The task's result, once it has left the election.
    result: watch::Receiver<Option<Result<Unreleased, Error>>>,
}

debug_fields!(LeaderSelectorHandle, |handle| { selector: handle.selector });

/// The node of a selector's last term, if the server has not confirmed its delete.
pub(super) type Unreleased = Option<ZPathBuf>;

impl LeaderSelectorHandle {
    /// Spawns `run`, which must finish once `shutdown` is canceled.
    pub(super) fn spawn(
        selector: LeaderSelector,
        watcher: RunWatcher,
        shutdown: CancellationToken,
        run: impl Future<Output = Result<Unreleased, Error>> + Send + 'static,
    ) -> Self {
        let (result_tx, result) = watch::channel(None);
        tokio::spawn(async move {
            let result = run.await;
            result_tx.send_replace(Some(result));
        });
        Self {
            selector,
            watcher,
            shutdown: Arc::new(shutdown.drop_guard()),
            result,
        }
    }

    /// Returns the selector, which can list the participants or interrupt the job.
    pub fn selector(&self) -> &LeaderSelector {
        &self.selector
    }

    /// Returns the last known leadership state of this handle's task.
    ///
    /// The state is `Waiting` while an earlier run of the same selector is still in progress, and
    /// stays `Closed` once the task has stopped.
    pub fn state(&self) -> LeaderState {
        self.selector.candidate.run_state(&self.watcher)
    }

    /// Returns `true` if the selector is the leader, and its leadership is not suspended.
    #[doc(alias = "hasLeadership")]
    pub fn is_leading(&self) -> bool {
        self.state().is_leading()
    }

    /// Returns a stream that yields the current state and then every state change, until the
    /// selector stops. The stream does not keep the selector running.
    pub fn state_changes(&self) -> Changes<LeaderState> {
        let run = self.watcher.clone();
        self.selector.candidate.state_changes(Some(run))
    }

    /// Stops the job gracefully, leaves the election and waits until the selector's node has been
    /// deleted.
    ///
    /// This cancels the job's [token](crate::leader::LeaderTerm#cancellation-token). The job is
    /// dropped after the [grace period](crate::leader::LeaderSelectorBuilder::grace_period) or at
    /// the safety deadline, whichever comes first. Leadership is released only after that. If work
    /// that the term has [spawned](crate::leader::LeaderTerm#spawned-work) is still running, this
    /// call returns, and the node is deleted once that work has stopped.
    ///
    /// The default [timeout](Operation::timeout) is the grace period plus three seconds.
    ///
    /// # Errors
    ///
    /// * An [unreachable](Error::is_unreachable) error if no server confirms the delete in time.
    ///   The shutdown continues in the background.
    /// * [`Request`](crate::error::ErrorKind::Request) if the server refuses the delete, which is
    ///   retried in the background.
    /// * An [`is_auth_failed`](Error::is_auth_failed) error if a server has rejected the client's
    ///   credentials. The node can then remain until the session expires.
    /// * The errors of [`stopped`](Self::stopped), which take precedence.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Once the operation has been polled, the shutdown continues in the background.
    #[doc(alias = "close")]
    pub fn shutdown(&self) -> Operation<'_, ()> {
        self.with_shutdown_timeout(async {
            self.shutdown.token().cancel();
            let queue = &self.selector.candidate.queue;
            let Some(node) = self.result().await? else {
                return check_login(&queue.client, queue.path());
            };
            queue.flush_deletes().await;
            // Delete the node once more to learn the result. If the server refused the background
            // delete, it refuses this one too. If that delete succeeded, this one gets `NoNode`.
            match queue.client.delete(&node).unique_name().idempotent().await {
                Err(error) if error.code().is_some() && !error.is_no_node() => {
                    Err(Error::from_write(queue.path(), error))
                }
                _ => check_login(&queue.client, queue.path()),
            }
        })
    }

    fn with_shutdown_timeout<'a, T: Send + 'a>(
        &'a self,
        shutdown: impl Future<Output = Result<T, Error>> + Send + 'a,
    ) -> Operation<'a, T> {
        let queue = &self.selector.candidate.queue;
        let timeout = self
            .selector
            .grace_period()
            .saturating_add(SHUTDOWN_TIMEOUT);
        Operation::detached(&queue.user_client, queue.path.as_str(), shutdown)
            .idempotent()
            .timeout(timeout)
    }

    /// Waits until the selector has stopped, without asking it to.
    ///
    /// A selector stops when it is shut down, when the election fails, or after a term if it does
    /// not requeue. Once a shutdown has started, this waits no longer than
    /// [`shutdown`](Self::shutdown) does. As with [`LeaderSelector::run`], a slow or refused
    /// release never replaces the job's result.
    ///
    /// # Errors
    ///
    /// * [`JobFailed`](crate::error::ElectionError::JobFailed) or
    ///   [`JobPanicked`](crate::error::ElectionError::JobPanicked) if the job failed and the
    ///   selector did not requeue. This includes a job that fails during a shutdown.
    /// * The outer errors of [`LeaderSelector::run`], except that a shutdown is not an error.
    /// * An [unreachable](Error::is_unreachable) error if a selector that is shut down while it
    ///   waits cannot leave the queue in time.
    /// * [`Lost`](crate::error::ErrorKind::Lost) if the tokio runtime that ran the selector has
    ///   shut down.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The selector keeps running.
    #[doc(alias = "join")]
    pub async fn stopped(&self) -> Result<(), Error> {
        self.wait_stopped().await
    }

    fn wait_stopped(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            coop::consume_budget().await;
            let shutdown = self.shutdown.token();
            let result = tokio::select! {
                biased;
                result = self.result() => result,
                () = shutdown.cancelled() => self.with_shutdown_timeout(self.result()).await,
            };
            result.map(|_unreleased| ())
        })
    }

    async fn result(&self) -> Result<Unreleased, Error> {
        match task_result(self.result.clone()).await {
            Some(result) => result,
            // The task was dropped before it could finish.
            None => Err(Error::lost(
                self.selector.path(),
                LossReason::RuntimeShutdown,
            )),
        }
    }
}
