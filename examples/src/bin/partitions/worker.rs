//! A worker that shares numbered partitions with others, so that each partition is worked on by one
//! of them at a time.
//!
//! Four parts, each of which guarantees one thing:
//!
//! * The **group**: every worker learns who is there. But the workers do not learn it at the same
//!   moment.
//! * [`owner`], a pure function of the members' ids: workers who know of the same members agree on
//!   who works on what, without a word to each other. While they know of different ones, two may
//!   take a partition for theirs, or nobody does.
//! * The **lock** of each partition: whoever takes a partition for his waits until the last owner
//!   has released it, or until the session of the last owner has ended. So two are never at work on
//!   one partition, whatever they know of the group.
//! * The **fencing token**: what the work writes to can refuse a worker that was paused for longer
//!   than its session, see [`FencingToken`].

use std::collections::BTreeSet;
use std::time::Duration;

use examples::follow;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use zk_client::Client;
use zk_recipes::{FencingToken, GroupMember, InterProcessMutex};

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// All workers must know the same number.
pub(crate) const PARTITIONS: usize = 6;
/// How long the partitions of a worker rest at most after it was killed, but for one tick of the
/// server.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
const WORKERS: &str = "/examples/partitions/workers";

pub(crate) fn lock_path(partition: usize) -> String {
    format!("/examples/partitions/locks/{partition}")
}

/// Whose a partition is. `None` if there are no workers.
///
/// The partitions are dealt out like cards: nobody has two more than another one. Many change hands
/// when a worker comes or goes; where that is expensive, take a function that moves fewer, such as
/// rendezvous hashing. Everything else remains as it is.
pub(crate) fn owner(partition: usize, workers: &BTreeSet<String>) -> Option<&str> {
    let turn = partition.checked_rem(workers.len())?;
    workers.iter().nth(turn).map(String::as_str)
}

/// Works on what is this worker's, until SIGTERM.
pub(crate) async fn run(name: &str, hosts: &str) -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    let client = Client::builder(hosts)?
        .session_timeout(SESSION_TIMEOUT)
        .connect()
        .await?;
    let member = GroupMember::join(&client, WORKERS, name, client.default_data())?;
    let (sender, workers) = watch::channel(BTreeSet::new());
    let mut partitions = JoinSet::new();
    for partition in 0..PARTITIONS {
        let lock = InterProcessMutex::new(&client, lock_path(partition))?;
        partitions.spawn(attend(partition, name.to_owned(), lock, workers.clone()));
    }
    let ended = tokio::select! {
        _ = terminate.recv() => Ok(()),
        ended = follow::workers(&client, WORKERS, &sender) => ended.map_err(Failure::from),
        Some(ended) = partitions.join_next() => ended.map_err(Failure::from).flatten(),
    };
    // No work may be left when the end of the session releases the locks.
    partitions.shutdown().await;
    member.leave().await?;
    client.close().await?;
    ended
}

/// Works on one partition whenever it is this worker's. Returns only an error.
async fn attend(
    partition: usize,
    name: String,
    lock: InterProcessMutex,
    mut workers: watch::Receiver<BTreeSet<String>>,
) -> Result<(), Failure> {
    let is_mine = |workers: &BTreeSet<String>| owner(partition, workers) == Some(&name);
    loop {
        drop(workers.wait_for(is_mine).await?);
        tokio::select! {
            // Drops the wait for the lock; or the work, and after that the guard, which releases
            // the lock.
            other = async { workers.wait_for(|now| !is_mine(now)).await.map(drop) } => other?,
            refused = work_under(&lock, partition, &name) => return refused,
        }
    }
}

async fn work_under(lock: &InterProcessMutex, partition: usize, name: &str) -> Result<(), Failure> {
    loop {
        let guard = lock.acquire().await?;
        // `run` drops the work before another worker can have the lock. Then this one waits for it
        // again.
        if let Err(stopped) = guard
            .run(work(partition, name, guard.fencing_token()))
            .await
        {
            eprintln!("{name} {stopped}");
        }
    }
}

/// The work, which goes on until it is dropped.
async fn work(partition: usize, name: &str, token: FencingToken) {
    println!("{name} begins {partition} with token {token}");
    let _end = End { partition, name };
    std::future::pending().await
}

/// Says that the work has ended, when it is dropped.
struct End<'w> {
    partition: usize,
    name: &'w str,
}

impl Drop for End<'_> {
    fn drop(&mut self) {
        println!("{} ends {}", self.name, self.partition);
    }
}
