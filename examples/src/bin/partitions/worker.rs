//! A worker that processes its share of a fixed set of partitions.
//!
//! * The **group** lists the live workers. Workers see membership changes at different times.
//! * [`owner`] maps partitions to workers. Workers that see the same member list compute the same
//!   assignment, so they do not need to communicate. While their member lists differ, a partition
//!   may be claimed by two workers or by none.
//! * Each partition has a **lock**, which makes the new owner wait until the previous owner
//!   releases it or loses its session.
//! * The [`FencingToken`] lets the storage system reject writes from a worker that was paused for
//!   longer than its session timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use examples::follow;
use examples::sys::shutdown_signal;
use tokio::sync::watch;
use tokio::task::JoinSet;
use zk_client::Client;
use zk_recipes::InterProcessMutex;
use zk_recipes::guard::FencingToken;
use zk_recipes::nodes::GroupMember;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The number of partitions, which must be the same for all workers.
pub(crate) const PARTITIONS: usize = 6;
/// The session timeout of each worker. If a worker crashes, its partitions are not processed until
/// its session expires, which takes up to this timeout plus one server tick.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
const WORKERS: &str = "/examples/partitions/workers";

pub(crate) fn lock_path(partition: usize) -> String {
    format!("/examples/partitions/locks/{partition}")
}

/// Returns the owner of a partition, or `None` if there are no workers.
///
/// Partitions are assigned round-robin. This spreads them evenly, but each membership change
/// reassigns many of them. If reassignment is expensive, use rendezvous hashing instead.
pub(crate) fn owner(partition: usize, workers: &BTreeSet<String>) -> Option<&str> {
    let index = partition.checked_rem(workers.len())?;
    workers.iter().nth(index).map(String::as_str)
}

/// Processes this worker's partitions until the process receives SIGTERM or SIGINT.
pub(crate) async fn run(name: &str, hosts: &str) -> Result<(), BoxError> {
    let shutdown = shutdown_signal()?;
    let client = Client::builder(hosts)?
        .session_timeout(SESSION_TIMEOUT)
        .connect()
        .await?;
    let member = GroupMember::join(&client, WORKERS, name, client.default_data())?;
    let (sender, workers) = watch::channel(BTreeSet::new());
    let mut partitions = JoinSet::new();
    for partition in 0..PARTITIONS {
        let lock = InterProcessMutex::new(&client, lock_path(partition))?;
        partitions.spawn(manage_partition(
            partition,
            name.to_owned(),
            lock,
            workers.clone(),
        ));
    }
    let result = tokio::select! {
        () = shutdown => Ok(()),
        result = follow::workers(&client, WORKERS, &sender) => result.map_err(BoxError::from),
        Some(result) = partitions.join_next() => result.map_err(BoxError::from).flatten(),
    };
    // Stop all work first, because closing the session releases the locks.
    partitions.shutdown().await;
    member.leave().await?;
    client.close().await?;
    result
}

/// Processes a partition whenever this worker owns it. Returns only on error.
async fn manage_partition(
    partition: usize,
    name: String,
    lock: InterProcessMutex,
    mut workers: watch::Receiver<BTreeSet<String>>,
) -> Result<(), BoxError> {
    let is_mine = |workers: &BTreeSet<String>| owner(partition, workers) == Some(&name);
    loop {
        drop(workers.wait_for(is_mine).await?);
        tokio::select! {
            // The partition was reassigned. Stop waiting for the lock or, if it is already held,
            // cancel the work and then release the lock.
            result = async { workers.wait_for(|now| !is_mine(now)).await.map(drop) } => result?,
            result = work_with_lock(&lock, partition, &name) => return result,
        }
    }
}

async fn work_with_lock(
    lock: &InterProcessMutex,
    partition: usize,
    name: &str,
) -> Result<(), BoxError> {
    loop {
        let guard = lock.acquire().await?;
        // `run` cancels the work before another worker can acquire the lock.
        if let Err(error) = guard
            .run(work(partition, name, guard.fencing_token()))
            .await
        {
            eprintln!("{name} was interrupted: {error}");
        }
    }
}

/// Simulates work that runs until it is canceled.
async fn work(partition: usize, name: &str, token: FencingToken) {
    println!("{name} starts {partition} with token {token}");
    let _report = ReportStop { partition, name };
    std::future::pending().await
}

/// A guard that prints `<name> stops <partition>` when dropped.
struct ReportStop<'w> {
    partition: usize,
    name: &'w str,
}

impl Drop for ReportStop<'_> {
    fn drop(&mut self) {
        println!("{} stops {}", self.name, self.partition);
    }
}
