//! The task that runs one member's share of the partitions.
//!
//! Each assigned partition has a [`LeaderSelector`] of its own. That provides the lock, the grace
//! period, and the backoff after a failure.

use std::collections::BTreeMap;
use std::fmt;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use zk_client::{Client, ZPathBuf};

use super::balance::Names;
use super::layout::{Paths, decode};
use super::leader::lead;
use super::partition::Partition;
use crate::cache::{CacheChange, CuratorCache};
use crate::error::{Error, ErrorKind};
use crate::guard::task::Job;
use crate::leader::{LeaderSelector, LeaderSelectorHandle, LeaderState, LeaderTerm};
use crate::nodes::PersistentNode;
use crate::telemetry;

/// The delay before restarting a selector that has stopped, for example because of a conflict.
const RESTART_DELAY: Duration = Duration::from_secs(10);
/// How long a shutdown waits for a lock to be released, after its task has ended.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that a member's tasks share.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) client: Client,
    pub(super) paths: Paths,
    pub(super) id: String,
    pub(super) grace_period: Duration,
    pub(super) partitions: BTreeMap<String, Slot>,
}

/// A partition that this member can run.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) lock: ZPathBuf,
    /// Each running task holds a clone.
    pub(super) tasks: Arc<()>,
}

impl Member {
    /// Follows the member's `share` until `shutdown` is canceled or the client is closed, and then
    /// closes its `nodes`.
    pub(super) async fn run(
        self: Arc<Self>,
        nodes: [PersistentNode; 2],
        share: CuratorCache,
        shutdown: CancellationToken,
        task: Job<Partition>,
    ) -> Result<(), Error> {
        let mut selectors = JoinSet::new();
        let member = Arc::clone(&self);
        let election = self.paths.leader.clone();
        let rebalance = move |term| member.rebalance(term);
        selectors.spawn(Arc::clone(&self).contend(election, shutdown.clone(), rebalance));

        // Dropping an entry stops its partition.
        let mut running = BTreeMap::new();
        let mut changes = share.changes();
        let mut result = loop {
            let change = tokio::select! {
                biased;
                () = shutdown.cancelled() => break Ok(()),
                change = changes.next() => change,
                // A selector reports its own errors.
                Some(stopped) = selectors.join_next() => match stopped {
                    Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
                    _ => continue,
                },
            };
            match change {
                Some(Ok(CacheChange::Stale | CacheChange::Live)) => continue,
                Some(Ok(_)) => {}
                _ => break Err(Error::new(self.paths.root.as_str(), ErrorKind::Closed)),
            }
            let names = match share.get(share.path()) {
                Some(node) => decode(node.path().as_str(), node.data()),
                None => Ok(Names::new()),
            };
            // The leader reports and rewrites an invalid share.
            let Ok(names) = names else { continue };
            running.retain(|name, _| names.contains(name));
            for name in names {
                if let Some(slot) = self.partitions.get(&name)
                    && !running.contains_key(&name)
                {
                    let stop = shutdown.child_token();
                    running.insert(name.clone(), stop.clone().drop_guard());
                    let (member, task) = (Arc::clone(&self), task.clone());
                    let own = move |term| member.own(name, term, task);
                    selectors.spawn(Arc::clone(&self).contend(slot.lock.clone(), stop, own));
                }
            }
        };

        // Leaving at once lets the next owners queue for the locks during the grace period.
        shutdown.cancel();
        let [first, second] = nodes;
        let (first, second, stopped) =
            tokio::join!(first.close(), second.close(), selectors.join_all());
        for step in [first, second].into_iter().chain(stopped) {
            result = result.and(step);
        }
        result
    }

    /// Runs `job` whenever this member holds the lock at `path`, until `stop` is canceled.
    async fn contend<F, E>(
        self: Arc<Self>,
        path: ZPathBuf,
        stop: CancellationToken,
        job: impl FnOnce(LeaderTerm) -> F + Clone + Send + 'static,
    ) -> Result<(), Error>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: fmt::Display + Send + 'static,
    {
        let selector = LeaderSelector::builder(&self.client, &path)
            .id(&self.id)
            .auto_requeue()
            .grace_period(self.grace_period)
            .shutdown_token(stop.clone())
            .build()?;
        loop {
            let handle = selector.spawn(job.clone());
            let result = tokio::select! {
                biased;
                result = handle.stopped() => result,
                result = finish_shutdown(&handle, &stop) => result,
            };
            match result {
                // The selector has reported the error.
                Err(error) if !error.is_closed() && !stop.is_cancelled() => {}
                result => return result,
            }
            if stop
                .run_until_cancelled(sleep(RESTART_DELAY))
                .await
                .is_none()
            {
                return Ok(());
            }
        }
    }

    async fn rebalance(self: Arc<Self>, term: LeaderTerm) -> Result<(), Error> {
        let Some(guard) = term.guard() else {
            return Ok(());
        };
        let lead = lead(&self.client, &self.paths, &guard);
        let result = term.cancellation_token().run_until_cancelled(lead).await;
        result.unwrap_or(Ok(()))
    }

    /// Runs the user's task for one term of owning the partition `name`.
    async fn own(
        self: Arc<Self>,
        name: String,
        term: LeaderTerm,
        task: Job<Partition>,
    ) -> Result<(), String> {
        let cancellation = term.cancellation_token();
        let Some(guard) = term.guard().filter(|_| !cancellation.is_cancelled()) else {
            return Ok(());
        };
        let _running = Arc::clone(&self.partitions[&name].tasks);
        let (path, token) = (self.paths.root.as_path(), guard.fencing_token());
        let activity = telemetry::partitions::task(path, &name, token.get());
        let partition = Partition {
            name: name.clone(),
            guard,
            cancellation: cancellation.clone(),
        };
        let result = match task.call(partition).instrument(activity.span()).await {
            Ok(()) if cancellation.is_cancelled() => Ok(()),
            Ok(()) => Err(format!(
                "partition {name:?}: the task returned before it was canceled"
            )),
            Err(error) => Err(format!("partition {name:?}: {error}")),
        };
        activity.finish(if result.is_ok() { "released" } else { "failed" });
        result
    }
}

/// Once `stop` is canceled and the job has ended, waits briefly for the release. By itself, a
/// selector would spend the rest of the grace period on an unreachable ensemble.
async fn finish_shutdown(
    handle: &LeaderSelectorHandle,
    stop: &CancellationToken,
) -> Result<(), Error> {
    stop.cancelled().await;
    let has_ended =
        |state: &_| !matches!(state, LeaderState::Leading(_) | LeaderState::Suspended(_));
    handle.state_changes().wait_for(has_ended).await;
    handle.shutdown().timeout(RELEASE_TIMEOUT).await
}
