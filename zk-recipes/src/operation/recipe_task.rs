//! The task of a recipe that runs until it is shut down.

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use zk_client::{Client, Outcome, ZPathBuf};

use super::{Operation, task_result};
use crate::error::{Error, ErrorKind, LossReason};
use crate::job::panic_message;

/// A handle to a recipe's task. Dropping it starts a shutdown.
#[derive(Debug)]
pub(crate) struct RecipeTask {
    pub(crate) client: Client,
    pub(crate) path: ZPathBuf,
    shutdown: DropGuard,
    result: watch::Receiver<Option<Result<(), Error>>>,
}

impl RecipeTask {
    /// Spawns `run`, which must finish in bounded time once `shutdown` is canceled.
    pub(crate) fn spawn(
        client: Client,
        path: ZPathBuf,
        shutdown: CancellationToken,
        run: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> Self {
        let (sender, result) = watch::channel(None);
        let task = tokio::spawn(run);
        let task_path = path.clone();
        tokio::spawn(async move {
            sender.send_replace(match task.await {
                Err(error) if error.is_panic() => {
                    let kind = ErrorKind::TaskPanicked(panic_message(&*error.into_panic()).into());
                    Some(Err(
                        Error::new(task_path, kind).with_outcome(Outcome::Unknown)
                    ))
                }
                result => result.ok(),
            });
        });
        let shutdown = shutdown.drop_guard();
        Self {
            client,
            path,
            shutdown,
            result,
        }
    }

    /// Stops the task and returns its result.
    pub(crate) fn shutdown(&self) -> Operation<'_, ()> {
        Operation::detached(&self.client, self.path.as_str(), async {
            self.shutdown.token().cancel();
            self.stopped().await
        })
        .idempotent()
    }

    /// Waits until the task has ended, and returns its result.
    pub(crate) fn stopped(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async {
            let lost = || Err(Error::lost(&self.path, LossReason::RuntimeShutdown));
            task_result(self.result.clone()).await.unwrap_or_else(lost)
        })
    }
}
