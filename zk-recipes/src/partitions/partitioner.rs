//! [`Partitioner`] and its builder.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use zk_client::{Client, IntoPath, local_address};

use super::balance::Names;
use super::layout::{Paths, child, encode, node_name};
use super::member::{Member, Slot};
use super::partition::Partition;
use super::share::Share;
use crate::cache::CuratorCache;
use crate::error::{Error, ErrorKind};
use crate::guard::LossReason;
use crate::guard::task::Job;
use crate::locks::KeyedMutex;
use crate::nodes::PersistentNode;
use crate::operation::Operation;
use crate::znode::{check_limit, check_size};

const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);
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
/// // On SIGTERM:
/// member.shutdown().await?;
/// # Ok(()) }
/// ```
///
/// * No partition has two running owners: each task holds a lock, and is dropped before another
///   member can acquire it. See [`Guard::run`](crate::Guard::run) for the limits of that guarantee.
/// * Shares differ by at most one. A join or leave moves as few partitions as that allows, and does
///   not interrupt the others.
///
/// The member continues until it is shut down or its client is closed, and rejoins after a session
/// expiry. It reports failed tasks and refused requests to [`Client::background_errors`]. Dropping
/// this value starts a [shutdown](Self::shutdown) without waiting for it.
#[derive(Debug)]
#[must_use = "dropping the partitioner shuts it down"]
#[doc(alias("SetPartitioner", "sharding"))]
pub struct Partitioner {
    member: Arc<Member>,
    shutdown: DropGuard,
    task: JoinHandle<Result<(), Error>>,
}

impl Partitioner {
    /// Returns a builder for a member of the group at `path` that can run `partitions`.
    ///
    /// A name can be any string of up to 256 bytes. Repeated names count once.
    ///
    /// Members may list different partitions, for example during a deploy. Each partition then goes
    /// to a member that lists it, so shares can differ by more than one.
    pub fn builder<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        partitions: impl IntoIterator<Item = impl Into<String>>,
    ) -> PartitionerBuilder {
        PartitionerBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            partitions: partitions.into_iter().map(Into::into).collect(),
            id: local_address().to_string(),
            grace_period: DEFAULT_GRACE_PERIOD,
        }
    }

    /// Returns the partitions whose tasks are running on this member, sorted by name.
    pub fn owned(&self) -> Vec<String> {
        let partitions = self.member.partitions.iter();
        let running = partitions.filter(|(_, slot)| Arc::strong_count(&slot.tasks) > 1);
        running.map(|(name, _)| name.clone()).collect()
    }

    /// Reads the share of every member.
    ///
    /// # Errors
    ///
    /// Same as [`Share::read_all`].
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn assignment(&self) -> Operation<'_, Vec<Share>> {
        Share::read_all(&self.member.client, &self.member.paths.root)
    }

    /// Leaves the group, and hands this member's partitions to the others.
    ///
    /// Each task has its [token](Partition::cancellation_token) canceled, and is dropped after the
    /// [grace period](PartitionerBuilder::grace_period). This call returns within three seconds
    /// after the last task has ended, even during an outage.
    ///
    /// # Errors
    ///
    /// The member stops in any case, and no cleanup is needed.
    ///
    /// * [`JobFailed`](crate::error::ElectionError::JobFailed) or
    ///   [`JobPanicked`](crate::error::ElectionError::JobPanicked) if a task fails while it stops.
    /// * [`Request`](ErrorKind::Request) if the server rejects a delete, or does not confirm it in
    ///   time.
    /// * [`Lost`](ErrorKind::Lost) if the session ends during the shutdown.
    /// * [`Closed`](ErrorKind::Closed) if the client was closed first.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The shutdown continues in the background.
    #[doc(alias = "finish")]
    pub async fn shutdown(self) -> Result<(), Error> {
        drop(self.shutdown);
        let path = &self.member.paths.root;
        match self.task.await.map_err(|error| error.try_into_panic()) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_)) => Err(Error::lost(path, LossReason::RuntimeShutdown)),
        }
    }
}

/// A builder for a [`Partitioner`], created by [`Partitioner::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct PartitionerBuilder {
    client: Client,
    path: String,
    partitions: Names,
    id: String,
    grace_period: Duration,
}

impl PartitionerBuilder {
    /// Sets the name of this member in the assignment. Defaults to this host's address.
    ///
    /// The id is only a label. Members with the same id get separate shares.
    #[doc(alias = "identifier")]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = id.into();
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
    /// The task should run until its [token](Partition::cancellation_token) is canceled. If it
    /// fails, panics or returns before then, the member reports that, and restarts it after a
    /// backoff of 250 ms to 10 s.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if the path or the id is malformed.
    /// * [`BadName`](ErrorKind::BadName) if the id contains a slash.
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
        E: fmt::Display + 'static,
    {
        self.start_task(Job::new(task))
    }

    fn start_task(self, task: Job<Partition>) -> Result<Partitioner, Error> {
        let member = Arc::new(self.into_member()?);
        let (client, name) = (&member.client, node_name(&member.id));
        let list = child(member.paths.members.as_path(), &name)?;
        let share = child(member.paths.assignments.as_path(), &name)?;
        let names = check_size(list.as_path(), encode(member.partitions.keys()).into())?;
        let nodes = [
            PersistentNode::start(client, &list, names)?,
            PersistentNode::start(client, &share, encode([]))?,
        ];
        let share = CuratorCache::builder(client, &share).single_node();
        let shutdown = CancellationToken::new();
        let run = Arc::clone(&member).run(nodes, share.start()?, shutdown.clone(), task);
        Ok(Partitioner {
            member,
            shutdown: shutdown.drop_guard(),
            task: tokio::spawn(run),
        })
    }

    fn into_member(self) -> Result<Member, Error> {
        let paths = Paths::new(&self.path)?;
        check_limit(&self.path, self.id.len(), MAX_ID_BYTES)?;
        if self.id.contains('/') {
            return Err(Error::new(self.path, ErrorKind::BadName(self.id)));
        }
        // Only used to turn names into paths.
        let locks = KeyedMutex::new(&self.client, &paths.locks)?;
        let mut partitions = BTreeMap::new();
        for name in self.partitions {
            let lock = locks.key(&name)?.path().to_owned();
            let tasks = Arc::default();
            partitions.insert(name, Slot { lock, tasks });
        }
        Ok(Member {
            client: self.client,
            paths,
            id: self.id,
            grace_period: self.grace_period,
            partitions,
        })
    }
}
