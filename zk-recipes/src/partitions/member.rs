//! The task that runs one member's share of the partitions.
//!
//! Each assigned partition has a [`LeaderSelector`] of its own. That provides the lock, the grace
//! period, and the backoff after a failure.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use zk_client::__private::ClientExt as _;
use zk_client::{Client, ZPathBuf, local_address};

use super::health::{Failing, Health};
use super::layout::{
    Assignment, Paths, Report, decode, duplicate_name, encode, is_anonymous, member_id,
};
use super::leader::{abbreviate, lead};
use super::partition::Partition;
use crate::cache::{CacheChange, CuratorCache};
use crate::error::{ElectionError, Error, ErrorKind, PartitionError};
use crate::guard::LossReason;
use crate::job::{BoxError, Job};
use crate::leader::job::is_job_failure;
use crate::leader::wording::Wording;
use crate::leader::{LeaderSelector, LeaderSelectorHandle, LeaderState, LeaderTerm};
use crate::locks::keyed::escape;
use crate::nodes::{NodeState, PersistentNode};
use crate::session::with_unlimited_retry;
use crate::sync::Mutex;
use crate::telemetry;
use crate::znode::{child_path, join_path, read_readable_children};

/// The delay before restarting a selector that has stopped, for example because of a conflict.
const RESTART_DELAY: Duration = Duration::from_secs(10);
/// How long a shutdown waits for a lock to be released, after its task has ended.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RECORD_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time between two reports of failing partitions.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

const NO_PARTITIONS: &str = "this member runs no partitions";

const PARTITION: Wording = Wording {
    role: "the partition",
    ended: "term as the partition's owner ended",
    job: "task",
    closed: "it was reassigned or removed, or the member is shutting down",
    job_failed: "restarting a partition after a delay",
    join_failed: "failed to lock a partition; retrying after a delay",
    release_failed: "failed to release a partition; retrying in the background",
    stopped: "a partition has stopped",
    map_error: task_error,
};

const COORDINATOR: Wording = Wording {
    role: "the coordinator role",
    ended: "term as coordinator ended",
    closed: "the member is shutting down",
    job_failed: "failed to assign partitions; retrying after a delay",
    release_failed: "failed to give up the coordinator role; retrying in the background",
    join_failed: Wording::ELECTION.join_failed,
    stopped: "the coordinator has stopped",
    ..PARTITION
};

/// Publishes the result of `wait_joined`.
pub(super) type Joined = watch::Sender<Option<Result<(), Error>>>;

/// The state that a member's tasks share.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) client: Client,
    pub(super) paths: Paths,
    /// The name of the member's nodes.
    pub(super) name: String,
    pub(super) grace_period: Duration,
    pub(super) report: Report,
    /// The encoded list of the partitions that it can run.
    pub(super) list: Vec<u8>,
    pub(super) failing: Failing,
    /// A reference is alive while the partition's task is running.
    pub(super) tasks: Mutex<BTreeMap<String, Weak<()>>>,
}

impl Member {
    /// Follows the member's `share` until `shutdown` is canceled or the client is closed, and then
    /// closes its `node`.
    pub(super) async fn run(
        self: Arc<Self>,
        node: PersistentNode,
        share: CuratorCache,
        joined: Joined,
        shutdown: CancellationToken,
        task: Job<Partition>,
    ) -> Result<(), Error> {
        let mut selectors = JoinSet::new();
        selectors.spawn(Arc::clone(&self).run_for_leader(shutdown.clone()));
        let result = tokio::select! {
            biased;
            () = shutdown.cancelled() => Ok(()),
            error = self.follow(&share, &joined, &mut selectors, &shutdown, task) => Err(error),
            never = self.report_failures(&node) => match never {},
            never = self.watch_node(&node, &joined) => match never {},
        };
        let shut_down = Err(self.error(PartitionError::ShutDown));
        joined.send_replace(Some(result.clone().and(shut_down)));

        // Leaving at once lets the next owners queue for the locks during the grace period.
        shutdown.cancel();
        let stopped = async {
            let mut result = Ok(());
            while let Some(stopped) = selectors.join_next().await {
                // A task's own failure takes precedence over a failed cleanup.
                result = match self.task_result(stopped) {
                    Err(error) if is_job_failure(&error) => Err(error),
                    stopped => result.and(stopped),
                };
            }
            result
        };
        let leave = async {
            // Without the record, this counts as one crash, which is not yet reported.
            if let Ok(Err(error)) =
                timeout(RECORD_SHUTDOWN_TIMEOUT, self.record_shutdown(&share)).await
            {
                tracing::debug!(%error, "failed to record a member's shutdown");
            }
            node.close().await
        };
        let (left, stopped) = tokio::join!(leave, stopped);
        result.and(stopped).and(left).map_err(task_error)
    }

    fn error(&self, error: PartitionError) -> Error {
        Error::new(self.paths.root.as_str(), ErrorKind::Partition(error))
    }

    /// Tells the leader that this incarnation has not crashed.
    async fn record_shutdown(&self, cache: &CuratorCache) -> Result<(), Error> {
        if is_anonymous(&self.name) {
            return Ok(());
        }
        let path = cache.path();
        if cache.get(path).is_none() {
            cache.sync_without_commit().await?;
        }
        while let Some(node) = cache.get(path) {
            let mut share: Assignment = decode(path.as_str(), node.data())?;
            // The leader may have yet to see this incarnation replace the previous one.
            share
                .shut_down
                .retain(|incarnation| *incarnation == share.incarnation);
            share.shut_down.push(self.report.incarnation.clone());
            let write = self.client.set_data(path, encode(&share));
            match write.version(node.stat().version).await {
                Err(error) if error.is_bad_version() => cache.sync_without_commit().await?,
                result => return Ok(result.map(drop)?),
            }
        }
        Ok(())
    }

    /// Returns the result of one of the member's tasks, or resumes its panic.
    fn task_result(&self, task: Result<Result<(), Error>, JoinError>) -> Result<(), Error> {
        task.unwrap_or_else(|error| match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            Err(_) => Err(Error::lost(&self.paths.root, LossReason::RuntimeShutdown)),
        })
    }

    /// Runs a selector for each partition in `share`, until the client is closed or the server
    /// turns out to be unsupported.
    async fn follow(
        self: &Arc<Self>,
        share: &CuratorCache,
        joined: &Joined,
        selectors: &mut JoinSet<Result<(), Error>>,
        shutdown: &CancellationToken,
        task: Job<Partition>,
    ) -> Error {
        // Dropping an entry stops its partition.
        let mut running = BTreeMap::new();
        let mut changes = share.changes();
        let mut was_in_crash_loop = false;
        loop {
            let change = tokio::select! {
                biased;
                change = changes.next() => change,
                Some(stopped) = selectors.join_next() => {
                    // A selector reports its own errors.
                    drop(self.task_result(stopped));
                    continue;
                }
            };
            match change {
                Some(Ok(CacheChange::Stale | CacheChange::Live)) => continue,
                Some(Ok(_)) => {}
                // The cache waits for a missing chroot, and so does the member's node.
                Some(Err(error)) if error.is_no_node() => continue,
                Some(Err(error)) if !error.is_final() => return error,
                _ => return Error::closed(&self.client, &self.paths.root),
            }
            let node = share.get(share.path());
            let share =
                match node.map(|node| decode::<Assignment>(node.path().as_str(), node.data())) {
                    Some(Ok(share)) if share.incarnation == self.report.incarnation => {
                        self.on_assigned(&share, joined);
                        share
                    }
                    // The leader reports and rewrites an invalid share.
                    Some(Err(_)) => continue,
                    _ => Assignment::default(),
                };
            if share.is_in_crash_loop() && !was_in_crash_loop {
                tracing::warn!(
                    path = %self.paths.root,
                    id = member_id(&self.name),
                    partitions = abbreviate(&share.partitions),
                    "this member is in a crash loop; its partitions make little progress until it \
                     is fixed or stopped"
                );
            }
            was_in_crash_loop = share.is_in_crash_loop();
            running.retain(|name, _| share.partitions.contains(name));
            self.tasks.lock().retain(|_, task| task.strong_count() > 0);
            for name in share.partitions {
                running.entry(name).or_insert_with_key(|name| {
                    let lock = self.paths.locks.join(&escape(name.as_bytes()));
                    let lock = lock.expect("an escaped key is a valid node name");
                    let has_failed = share.loans.contains_key(name);
                    let health =
                        Arc::new(Health::new(name.clone(), self.failing.clone(), has_failed));
                    let member = Arc::clone(self);
                    let task = task.clone();
                    let stop = shutdown.child_token();
                    let own = move |term| member.own(health, term, task);
                    selectors.spawn(Arc::clone(self).contend(lock, &PARTITION, stop.clone(), own));
                    stop.drop_guard()
                });
            }
        }
    }

    fn on_assigned(&self, share: &Assignment, joined: &Joined) {
        let result = match (share.has_wrong_source, self.report.uses_stored_set) {
            (false, _) => Ok(()),
            (true, true) => Err(self.error(PartitionError::NoStoredSet)),
            (true, false) => Err(self.error(PartitionError::HasStoredSet)),
        };
        let previous = joined.send_replace(Some(result.clone()));
        if let (Err(error), None | Some(Ok(()))) = (result, previous) {
            error.report(&self.client, NO_PARTITIONS);
        }
    }

    /// Fails the join if the member's `node` is refused, and registers this process as a duplicate
    /// while another one has that node.
    ///
    /// Only this process can tell a duplicate from a restart, by being alive.
    async fn watch_node(&self, node: &PersistentNode, joined: &Joined) -> ! {
        let mut states = node.state_changes();
        let mut duplicate = None;
        let id = member_id(&self.name).unwrap_or_default();
        let name = duplicate_name(id, &self.report.incarnation);
        let path = child_path(self.paths.members.as_path(), &name);
        while let Some(state) = states.next().await {
            match state {
                NodeState::TakenOver if duplicate.is_none() => {
                    let process = format!("{} pid {}", local_address(), std::process::id());
                    let node = PersistentNode::start(&self.client, &path, process);
                    duplicate = Some(node.expect("the id is valid in a node name"));
                    let error = self.error(PartitionError::DuplicateId { id: id.to_owned() });
                    joined.send_replace(Some(Err(error.clone())));
                    error.report(&self.client, NO_PARTITIONS);
                }
                NodeState::Refused(error) if joined.borrow().is_none() => {
                    joined.send_replace(Some(Err(error)));
                }
                NodeState::Present(_) => duplicate = None,
                _ => {}
            }
        }
        std::future::pending().await
    }

    /// Keeps the failing partitions in the member's `node` up to date.
    async fn report_failures(&self, node: &PersistentNode) -> ! {
        let mut failing = self.failing.subscribe();
        loop {
            failing.changed().await.expect("the member has a sender");
            let data = self.report.encode(&failing.borrow_and_update(), &self.list);
            let mut delay = REPORT_INTERVAL;
            if let Err(error) = node.set_data(data).await
                && !error.is_final()
            {
                self.client.report_background_error(
                    "failed to report failing partitions; retrying",
                    error,
                );
                failing.mark_changed();
                delay = RESTART_DELAY;
            }
            sleep(delay).await;
        }
    }

    async fn run_for_leader(self: Arc<Self>, stop: CancellationToken) -> Result<(), Error> {
        if !is_anonymous(&self.name)
            && let Some(Err(error)) = stop.run_until_cancelled(self.evict_predecessors()).await
            && !error.is_final()
        {
            let context = "failed to remove an earlier incarnation from the election";
            self.client.report_background_error(context, error);
        }
        let member = Arc::clone(&self);
        let election = self.paths.leader.clone();
        self.contend(election, &COORDINATOR, stop, move |term| {
            member.rebalance(term)
        })
        .await
    }

    /// Removes earlier incarnations from the election, because a dead leader would stall the group
    /// until its session expires. This is safe for a live one too, whose writes are fenced.
    async fn evict_predecessors(&self) -> Result<(), Error> {
        let client = with_unlimited_retry(&self.client);
        let election = &self.paths.leader;
        for (name, node) in read_readable_children(&client, election.as_path()).await? {
            if node.data == self.name && node.stat.ephemeral_owner != client.session_id() {
                client.delete_unique_in_background(join_path(election, &name)?.as_path());
            }
        }
        Ok(())
    }

    /// Runs `job` whenever this member holds the lock at `path`, until `stop` is canceled.
    async fn contend<F, E>(
        self: Arc<Self>,
        path: ZPathBuf,
        wording: &'static Wording,
        stop: CancellationToken,
        job: impl FnOnce(LeaderTerm) -> F + Clone + Send + 'static,
    ) -> Result<(), Error>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        let selector = LeaderSelector::builder(&self.client, &path)
            .id(&self.name)
            .wording(wording)
            .auto_requeue()
            .grace_period(self.grace_period)
            .shutdown_token(stop.clone())
            .build()?;
        loop {
            let handle = selector.spawn(job.clone());
            let result = tokio::select! {
                biased;
                Err(error) = handle.stopped() => Err(error),
                result = finish_shutdown(&handle, &stop) => result,
            };
            match result {
                // The selector has reported the error.
                Err(error) if !error.is_final() && !stop.is_cancelled() => {}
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

    /// Runs the user's task for one term of owning a partition.
    async fn own(
        self: Arc<Self>,
        health: Arc<Health>,
        term: LeaderTerm,
        task: Job<Partition>,
    ) -> Result<(), String> {
        let cancellation = term.cancellation_token();
        let Some(guard) = term.guard().filter(|_| !cancellation.is_cancelled()) else {
            return Ok(());
        };
        let name = &health.name;
        let running = Arc::new(());
        self.tasks
            .lock()
            .insert(name.clone(), Arc::downgrade(&running));
        let path = self.paths.root.as_path();
        let token = guard.fencing_token();
        let activity = telemetry::partitions::task(path, name, token.get());
        let partition = Partition {
            name: name.clone(),
            guard,
            // A task that cancels its own token, as to stop a helper, must not hide its failure.
            cancellation: cancellation.child_token(),
        };
        let task = async {
            task.call(partition).instrument(activity.span()).await?;
            if cancellation.is_cancelled() {
                return Ok(());
            }
            Err("the task returned before it was canceled".to_owned())
        };
        let result = health.observe(task, cancellation).await;
        activity.finish(if result.is_ok() { "released" } else { "failed" });
        result.map_err(|message| format!("partition {name:?}: {message}"))
    }
}

/// Converts the failure of a selector's job.
fn task_error(error: Error) -> Error {
    let message = match error.kind() {
        ErrorKind::Election(ElectionError::JobFailed { message }) => message.clone(),
        ErrorKind::Election(ElectionError::JobPanicked { message }) => {
            format!("panicked: {message}")
        }
        _ => return error,
    };
    error.with_kind(ErrorKind::Partition(PartitionError::TaskFailed { message }))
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
