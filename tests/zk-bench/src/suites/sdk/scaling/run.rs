//! The clients and the measurement of one scenario, and the helpers that the scenarios share.

use std::collections::HashSet;
use std::error::Error;
use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::json;
use testkit::sync::Mutex;
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinSet;
use zk_client::Client;

/// The interval of the timer whose lateness measures executor stalls.
pub(super) const TICK: Duration = Duration::from_millis(2);

pub(super) type RunResult<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// One run of a scenario.
pub(super) struct Run {
    pub(super) root: String,
    /// The recipe's path, a child of `root`.
    pub(super) path: String,
    /// One client per participant.
    pub(super) clients: Vec<Client>,
    pub(super) items: usize,
    /// The queue items or updates that participants have received.
    pub(super) delivered: watch::Sender<HashSet<Vec<u8>>>,
    pub(super) held: AtomicUsize,
    pub(super) contenders_queued: OnceCell<()>,
    pub(super) longest_stall: Mutex<Duration>,
    pub(super) measured_stall: Mutex<Option<Duration>>,
}

impl Run {
    pub(super) fn participants(&self) -> usize {
        self.clients.len()
    }

    /// Starts the measurement.
    pub(super) async fn start(&self) -> RunResult {
        notify_parent("start").await?;
        *self.longest_stall.lock() = Duration::ZERO;
        Ok(())
    }

    /// Waits for a pause in the traffic, which means that all participants are waiting.
    pub(super) async fn settle(&self) -> RunResult {
        notify_parent("settle").await
    }

    /// Ends the measurement once background requests have finished.
    pub(super) async fn stop(&self) -> RunResult {
        notify_parent("stop").await?;
        *self.measured_stall.lock() = Some(*self.longest_stall.lock());
        Ok(())
    }

    /// Spawns `work` for every participant. The returned future yields the results in any order.
    pub(super) fn each<T, F, W>(
        self: &Arc<Self>,
        work: W,
    ) -> impl Future<Output = RunResult<Vec<T>>> + use<T, F, W>
    where
        T: Send + 'static,
        F: Future<Output = RunResult<T>> + Send + 'static,
        W: Fn(Participant) -> F + Send + Sync + 'static,
    {
        let work = Arc::new(work);
        let tasks = self.clients.iter().enumerate().map(|(index, client)| {
            let (work, client, run) = (Arc::clone(&work), client.clone(), Arc::clone(self));
            // Creating all of the futures here would count as one long stall.
            async move { Box::pin(work(Participant { index, client, run })).await }
        });
        join_all(tasks.collect())
    }

    /// Runs a critical section that takes `share` out of `capacity`, and checks that it fits.
    ///
    /// The first holders stay until all other contenders are waiting, so the queue is full.
    pub(super) async fn hold(&self, share: usize, capacity: usize) -> RunResult {
        let held = self.held.fetch_add(share, Ordering::Relaxed) + share;
        check(held <= capacity, "too many concurrent holders")?;
        let queued = self.contenders_queued.get_or_try_init(|| self.settle());
        queued.await?;
        tokio::task::yield_now().await;
        self.held.fetch_sub(share, Ordering::Relaxed);
        Ok(())
    }

    /// Records a queue item or an update, and checks that it was not delivered before.
    pub(super) fn deliver(&self, item: &[u8]) -> RunResult {
        let delivered = &self.delivered;
        let is_new = delivered.send_if_modified(|items| items.insert(item.to_vec()));
        check(is_new, "an item was delivered twice")
    }

    pub(super) async fn wait_delivered(&self, count: usize) -> RunResult {
        let mut delivered = self.delivered.subscribe();
        delivered.wait_for(|items| items.len() >= count).await?;
        Ok(())
    }
}

/// A participant in a [`Run`], to which it dereferences.
pub(super) struct Participant {
    pub(super) index: usize,
    pub(super) client: Client,
    run: Arc<Run>,
}

impl Deref for Participant {
    type Target = Run;

    fn deref(&self) -> &Run {
        &self.run
    }
}

/// Returns the results of `tasks`, or the first error.
pub(super) async fn join_all<T: 'static>(mut tasks: JoinSet<RunResult<T>>) -> RunResult<Vec<T>> {
    let mut results = Vec::new();
    while let Some(result) = tasks.join_next().await {
        results.push(result??);
    }
    Ok(results)
}

pub(super) fn check(condition: bool, failure: &str) -> RunResult {
    condition.then_some(()).ok_or_else(|| failure.into())
}

async fn notify_parent(message: &str) -> RunResult {
    println!("{}", json!(message));
    let acknowledgment = tokio::task::spawn_blocking(read_line).await??;
    check(acknowledgment.is_some(), "the parent process exited")
}

pub(super) fn read_line() -> io::Result<Option<String>> {
    io::stdin().lines().next().transpose()
}
