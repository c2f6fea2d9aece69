//! [`Partitioner`] and its builder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use zk_client::__private::protected;
use zk_client::{Client, IntoPath, local_address};

use super::balance::Names;
use super::health::Failing;
use super::layout::{Paths, Report, STATIC, encode_list};
use super::member::Member;
use super::partition::Partition;
use super::status::GroupStatus;
use crate::cache::CuratorCache;
use crate::debug::debug_fields;
#[cfg(doc)]
use crate::error::PartitionError;
use crate::error::{Error, ErrorKind, LossReason};
use crate::job::Job;
use crate::nodes::PersistentNode;
use crate::operation::recipe_task::RecipeTask;
use crate::operation::{Operation, task_result};
use crate::sync::Mutex;
use crate::znode::{check_limit, join_path};

const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long a member must run its tasks to count as having stayed up.
const MIN_UPTIME: Duration = Duration::from_secs(60);
/// Added to [`MIN_UPTIME`]. It can take a session timeout to get a predecessor's locks, and another
/// to see a crash.
const MIN_UPTIME_SESSION_TIMEOUTS: u32 = 2;
const MAX_ID_BYTES: usize = 256;

/// One member of a group that divides named partitions among itself.
///
/// The member runs a task for each partition that it owns.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::partitions::Partitioner;
///
/// let shards = (0..16).map(|n| format!("shard-{n}"));
/// let member = Partitioner::builder(&client, "/consumers", shards)
///     .id("web-3")
///     .start(async |partition| {
///         println!("own {} with token {}", partition.name(), partition.fencing_token());
///         partition.cancellation_token().cancelled().await;
///         Ok::<_, std::io::Error>(())
///     })?;
/// member.wait_joined().await?;
/// // On SIGTERM:
/// member.shutdown().await?;
/// # Ok(()) }
/// ```
///
/// * No partition has two running owners: each task holds a lock, and is dropped before another
///   member can acquire it. See [`Guard::run`](crate::Guard::run) for the limits of that guarantee.
/// * Shares differ by at most one. A join or leave moves as few partitions as that allows, and does
///   not interrupt the others.
/// * A partition whose task keeps failing moves to another member, on top of that member's share.
/// * A member in a [crash loop](super::MemberState::CrashLoop) is reported, and keeps its share.
///
/// The member continues until it is shut down or its client is closed, and rejoins after a session
/// expiry. It reports failed tasks and refused requests to [`Client::background_errors`]. Dropping
/// this value starts a [shutdown](Self::shutdown) without waiting for it. On an unsupported
/// server, the member stops at once, and `shutdown` returns the reason.
#[must_use = "dropping the partitioner shuts it down"]
#[doc(alias("SetPartitioner", "sharding"))]
pub struct Partitioner {
    member: Arc<Member>,
    joined: watch::Receiver<Option<Result<(), Error>>>,
    task: RecipeTask,
}

debug_fields!(Partitioner, |partitioner| { path: partitioner.task.path });

impl Partitioner {
    /// Returns a builder for a member of the group at `path` that can run `partitions`.
    ///
    /// A name can be any string of up to 256 bytes. Repeated names count once.
    ///
    /// Members may list different partitions, for example during a deploy. Each partition then goes
    /// to a member that lists it, so shares can differ by more than one. If the group has a
    /// [stored set](Self::builder_with_stored_set), the member [fails to join](Self::wait_joined).
    pub fn builder<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        partitions: impl IntoIterator<Item = impl Into<String>>,
    ) -> PartitionerBuilder {
        PartitionerBuilder {
            partitions: Some(partitions.into_iter().map(Into::into).collect()),
            ..Self::builder_with_stored_set(client, path)
        }
    }

    /// Returns a builder for a member of the group at `path`, whose partitions are those in its
    /// [`PartitionSet`](super::PartitionSet).
    ///
    /// If that set has not been created, the member [fails to join](Self::wait_joined).
    pub fn builder_with_stored_set<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
    ) -> PartitionerBuilder {
        PartitionerBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            partitions: None,
            id: None,
            rebalance_delay: Duration::ZERO,
            grace_period: DEFAULT_GRACE_PERIOD,
        }
    }

    /// Waits until the group has assigned this member a share, which may be empty.
    ///
    /// Call this at startup, so that a misconfigured deploy fails on its first process.
    ///
    /// # Errors
    ///
    /// * [`HasStoredSet`](PartitionError::HasStoredSet) or
    ///   [`NoStoredSet`](PartitionError::NoStoredSet) if the group has the other source of
    ///   partitions, or [`DuplicateId`](PartitionError::DuplicateId). The member runs no partitions
    ///   until the cause is gone, and also reports it as a background error and in the status.
    /// * [`ShutDown`](PartitionError::ShutDown) or [`Closed`](ErrorKind::Closed) if the member has
    ///   stopped.
    /// * [`Request`](ErrorKind::Request) if the server rejects the member's node or is unsupported.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn wait_joined(&self) -> Result<(), Error> {
        let lost = || Err(Error::lost(&self.task.path, LossReason::RuntimeShutdown));
        task_result(self.joined.clone()).await.unwrap_or_else(lost)
    }

    /// Returns the partitions whose tasks are running on this member, sorted by name.
    pub fn owned(&self) -> Vec<String> {
        let tasks = self.member.tasks.lock();
        let running = tasks.iter().filter(|(_, task)| task.strong_count() > 0);
        running.map(|(name, _)| name.clone()).collect()
    }

    /// Reads the share of every member, and which partitions are failing or have no owner.
    ///
    /// # Errors
    ///
    /// Same as [`GroupStatus::read`].
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn status(&self) -> Operation<'_, GroupStatus> {
        GroupStatus::read(&self.member.client, &self.member.paths.root)
    }

    /// Leaves the group, and hands this member's partitions to the others after its [rebalance
    /// delay](PartitionerBuilder::rebalance_delay).
    ///
    /// Each task has its [token](Partition::cancellation_token) canceled, and is dropped after the
    /// [grace period](PartitionerBuilder::grace_period). This call returns within four seconds
    /// after the last task has ended, even during an outage.
    ///
    /// # Errors
    ///
    /// The member stops in any case, and no cleanup is needed.
    ///
    /// * [`TaskFailed`](PartitionError::TaskFailed) if a task fails while it stops.
    /// * [`Request`](ErrorKind::Request) if the server rejects a delete, or does not confirm it in
    ///   time.
    /// * [`Lost`](ErrorKind::Lost) if the session ends during the shutdown.
    /// * [`Closed`](ErrorKind::Closed) if the client was closed first.
    /// * An [`is_auth_failed`](Error::is_auth_failed) error if a server has rejected the client's
    ///   credentials. Its nodes can then remain until the session expires.
    /// * An [unreachable](Error::is_unreachable) error if the [`Operation`] gives up first.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Once the operation has been polled, the shutdown continues in the background.
    #[doc(alias = "finish")]
    pub fn shutdown(&self) -> Operation<'_, ()> {
        self.task.shutdown()
    }

    /// Waits until the member has stopped, without asking it to.
    ///
    /// Wait for this beside your shutdown signal, so that the process does not stay up with a
    /// member that can no longer work.
    ///
    /// # Errors
    ///
    /// * An [`is_auth_failed`](Error::is_auth_failed) error if a server rejects the client's
    ///   credentials.
    /// * [`Request`](ErrorKind::Request) if the server is unsupported, or the client's
    ///   [pinned](Client::with_session) session has ended.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * After a [shutdown](Self::shutdown), the errors of that method.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The member keeps running.
    pub async fn stopped(&self) -> Result<(), Error> {
        self.task.stopped().await
    }
}

/// A builder for a [`Partitioner`], created by [`Partitioner::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct PartitionerBuilder {
    client: Client,
    path: String,
    /// `None` for the stored set.
    partitions: Option<Names>,
    id: Option<String>,
    rebalance_delay: Duration,
    grace_period: Duration,
}

impl PartitionerBuilder {
    /// Sets the identity of this member, which must be unique in the group and should survive a
    /// restart.
    ///
    /// An id has one share, which the most recently started member with that id inherits. An older
    /// one that is still running reports itself as a [duplicate](super::Share::duplicates), and
    /// stands by until the newer one has left.
    ///
    /// Without an id, every start is a new member that is labeled with this host's address. In a
    /// crash loop, each of them keeps a share until its session expires.
    #[doc(alias("identifier", "group.instance.id"))]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Sets how long this member's share waits for its next incarnation, after a shutdown or a
    /// session expiry. Defaults to zero, and requires an [id](Self::id).
    ///
    /// A restart within the delay moves no partitions. They have no owner meanwhile.
    pub fn rebalance_delay(mut self, delay: Duration) -> Self {
        self.rebalance_delay = delay;
        self
    }

    /// Sets how long a task may keep running after its [token](Partition::cancellation_token) is
    /// canceled. Defaults to ten seconds.
    ///
    /// The next owner starts as soon as the task returns. Use zero for a task that ignores its
    /// token.
    pub fn grace_period(mut self, grace_period: Duration) -> Self {
        self.grace_period = grace_period;
        self
    }

    /// Joins the group in the background, and returns immediately.
    ///
    /// Whenever the member gains a partition, it calls a new clone of `task` on a new tokio task.
    /// The task should run until the member cancels its [token](Partition::cancellation_token). If
    /// it fails, panics or returns before then, the member reports that, and restarts it after a
    /// backoff of 250 ms to 10 s. After at least three failures in a row, over at least ten
    /// seconds, the partition is [failing](super::Share::failing) and moves to another member.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if the path or the id is malformed.
    /// * [`BadName`](ErrorKind::BadName) if the id contains a slash.
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if there is a rebalance delay but no id.
    /// * [`TooLarge`](ErrorKind::TooLarge) if the id or a name is longer than 256 bytes, or the
    ///   names do not fit in one node.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    pub fn start<T, F, E>(self, task: T) -> Result<Partitioner, Error>
    where
        T: FnOnce(Partition) -> F + Clone + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        self.start_task(Job::new(task))
    }

    fn start_task(self, task: Job<Partition>) -> Result<Partitioner, Error> {
        let member = Arc::new(self.into_member()?);
        let client = &member.client;
        let node = join_path(&member.paths.members, &member.name)?;
        let share = join_path(&member.paths.assignments, &member.name)?;
        let data = member.report.encode(&BTreeMap::new(), &member.list);
        let node = PersistentNode::builder(client, &node)
            .data(data)
            .take_over()
            .start()?;
        let share = CuratorCache::builder(client, &share).single_node();
        let shutdown = CancellationToken::new();
        let (sender, joined) = watch::channel(None);
        let run = Arc::clone(&member).run(node, share.start()?, sender, shutdown.clone(), task);
        let task = RecipeTask::spawn(client.clone(), member.paths.root.clone(), shutdown, run);
        Ok(Partitioner {
            member,
            joined,
            task,
        })
    }

    fn into_member(self) -> Result<Member, Error> {
        let paths = Paths::new(&self.path)?;
        let incarnation = protected::random_id().to_string();
        let name = match self.id {
            Some(id) if id.contains('/') => {
                return Err(Error::new(self.path, ErrorKind::BadName(id)));
            }
            Some(id) => {
                check_limit(&self.path, id.len(), MAX_ID_BYTES)?;
                format!("{id}@{STATIC}")
            }
            None if self.rebalance_delay.is_zero() => format!("{}@{incarnation}", local_address()),
            None => {
                let reason =
                    "rebalance_delay requires an id that the member keeps when it restarts";
                return Err(Error::new(self.path, ErrorKind::InvalidArgument(reason)));
            }
        };
        let millis = |duration: Duration| duration.as_millis().try_into().unwrap_or(u64::MAX);
        let min_uptime = MIN_UPTIME + self.client.session_timeout() * MIN_UPTIME_SESSION_TIMEOUTS;
        let uses_stored_set = self.partitions.is_none();
        Ok(Member {
            list: encode_list(&self.path, &self.partitions.unwrap_or_default())?,
            client: self.client,
            paths,
            name,
            grace_period: self.grace_period,
            report: Report {
                incarnation,
                rebalance_delay_ms: millis(self.rebalance_delay),
                min_uptime_ms: millis(min_uptime),
                uses_stored_set,
                ..Report::default()
            },
            failing: Failing::default(),
            tasks: Mutex::default(),
        })
    }
}
