//! Discovery of recipes and deadlocks in the data tree, for `zk explain` and `zk ui`.
//!
//! [`layout`] and [`deadlock`] hold the rules and perform no I/O. [`scan`] walks the tree in
//! small steps, and this module applies the rules to what it finds. Nothing here sets a watch.

pub(crate) mod coverage;
pub(crate) mod deadlock;
pub(crate) mod layout;
pub(crate) mod occupancy;
pub(crate) mod scan;
pub(crate) mod status;

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;
use zk_client::{Client, Error};
use zk_recipes::inspect::{Contenders, Participant, RecipeKind};

use crate::failure::Failure;
use coverage::{Coverage, is_too_large};
use deadlock::{Cycle, WaitGraph};
use layout::KAZOO_SEMAPHORE_SUFFIX;
use scan::Scan;

/// The memory that reading a participant takes, besides three copies of its lock's path.
const PARTICIPANT_BYTES: usize = 600;
/// The memory that reading one lock may take.
pub(crate) const MAX_LOCK_BYTES: usize = 32 << 20;
/// Locks up to this size, which is a few participants, are read concurrently.
const SMALL_LOCK_BYTES: usize = 8 << 10;
/// The maximum number of participants per recipe, and of other children, that `explain` lists.
pub(crate) const MAX_ROWS: usize = 1_000;
/// The maximum length of the node data that labels a participant.
const MAX_LABEL_BYTES: usize = 200;

/// The load that some reads put on the ensemble.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) requests: usize,
    /// The size of the node data that was read.
    pub(crate) bytes: usize,
}

/// The result of [`read_lock`].
pub(crate) enum LockRead {
    Read(Contenders),
    /// The lock was not read, because it has this many nodes.
    TooLarge(usize),
}

/// Reads the lock at `path`, unless its participants would take more than about `max_bytes`.
pub(crate) async fn read_lock(
    client: &Client,
    path: &str,
    max_bytes: usize,
) -> Result<LockRead, zk_recipes::Error> {
    let lock = path.trim_suffix(KAZOO_SEMAPHORE_SUFFIX);
    let [locks, leases] = ["locks", "leases"].map(|name| child_path(lock, name));
    let kazoo = format!("{lock}{KAZOO_SEMAPHORE_SUFFIX}");
    let stats =
        join_all([lock, &locks, &leases, &kazoo].map(|path| client.exists(path).send())).await;
    // Reading the lock reports any error that matters.
    let stats = stats.into_iter().filter_map(|stat| stat.ok().flatten());
    let nodes: usize = stats
        .map(|stat| stat.num_children.unsigned_abs() as usize)
        .sum();
    let bytes = nodes * (PARTICIPANT_BYTES + 3 * path.len());
    if bytes > max_bytes {
        return Ok(LockRead::TooLarge(nodes));
    }
    let _turn = if bytes > SMALL_LOCK_BYTES {
        Some(scan::listing_turn().await)
    } else {
        None
    };
    Contenders::read(client, path).await.map(LockRead::Read)
}

/// Reads the lock at `path` into `graph`, or counts it as skipped.
async fn add_lock(
    client: &Client,
    path: &str,
    graph: &mut WaitGraph,
    coverage: &mut Coverage,
) -> Result<(), Failure> {
    // Jobs and groups wait for their locks in background tasks, which block no holder.
    if let Some((root, layout)) = layout::possible_owner(path)
        && status::recognize(client, &root).await? == Some(layout)
    {
        return Ok(());
    }
    match read_lock(client, path, MAX_LOCK_BYTES).await {
        Ok(LockRead::Read(lock)) => graph.add(&lock, coverage),
        Ok(LockRead::TooLarge(_)) => coverage.too_large += 1,
        Err(error) => match error.client_error() {
            Some(error) if is_too_large(error) => coverage.too_large += 1,
            Some(error) if error.is_no_auth() => coverage.denied.add_in_lock(path),
            Some(error) => return Err(error.clone().into()),
            None => return Err(error.into()),
        },
    }
    Ok(())
}

/// Returns the waits of `first` that lead to a cycle, if [`WaitGraph::cycles`] selects any.
///
/// The locks were read at different times, so a cycle may never have existed as a whole. The locks
/// of a cycle are therefore read again, and only waits that appear in both reads count.
pub(crate) async fn confirm_waits(
    client: &Client,
    first: &WaitGraph,
    path: Option<&str>,
    coverage: &mut Coverage,
) -> Result<WaitGraph, Failure> {
    let mut second = WaitGraph::default();
    if first.cycles(path).is_empty() {
        return Ok(second);
    }
    for path in first.suspects() {
        add_lock(client, path, &mut second, coverage).await?;
    }
    second.intersect(first);
    Ok(second)
}

/// The result of checking whether a lock's holders are deadlocked.
#[derive(Debug)]
pub(crate) struct DeadlockCheck {
    pub(crate) cycles: Vec<Cycle>,
    pub(crate) coverage: Coverage,
    /// The chroot to which the scan was confined.
    pub(crate) chroot: Option<String>,
}

/// A search outward from a lock for a cycle that blocks one of its holders.
///
/// ZooKeeper cannot list the nodes of another session, so ruling out a cycle takes a full scan. The
/// scan limits its load by sending one request at a time.
pub(crate) struct DeadlockSearch {
    focus: String,
    scan: Scan,
    graph: WaitGraph,
}

impl DeadlockSearch {
    pub(crate) fn new(lock: &Contenders) -> Self {
        let focus = lock.path.to_string();
        let (mut scan, mut graph) = (Scan::around(&focus), WaitGraph::default());
        graph.add(lock, &mut scan.coverage);
        Self { focus, scan, graph }
    }

    /// Scans until it finds a deadlock, has visited every node or runs out of time.
    pub(crate) async fn run(
        self,
        client: &Client,
        timeout: Duration,
        on_progress: impl Fn(usize),
    ) -> Result<DeadlockCheck, Failure> {
        let Self {
            focus,
            mut scan,
            mut graph,
        } = self;
        let (start, focus, mut cycles) = (Instant::now(), focus.as_str(), None);
        // An uncertain cycle may hide a real one.
        let is_found =
            |cycles: &Option<Vec<Cycle>>| cycles.iter().flatten().any(|cycle| !cycle.is_uncertain);
        while !is_found(&cycles) && !scan.coverage.is_finished && start.elapsed() < timeout {
            let listings = scan.next_batch(client).await?;
            on_progress(listings.len());
            let locks = listings.into_iter().filter_map(|one| {
                let is_contended = layout::may_have_waiters(&one.path, &one.names);
                is_contended.then(|| layout::find_lock(&one.path, &one.names))?
            });
            let locks = layout::consolidate(&locks.collect());
            for (path, _) in locks.iter().filter(|(path, _)| path != focus) {
                if start.elapsed() >= timeout {
                    scan.coverage.is_finished = false;
                    break;
                }
                add_lock(client, path, &mut graph, &mut scan.coverage).await?;
            }
            if !locks.is_empty() || cycles.is_none() {
                let waits = confirm_waits(client, &graph, Some(focus), &mut scan.coverage).await?;
                cycles = Some(waits.cycles(Some(focus)));
            }
        }
        Ok(DeadlockCheck {
            cycles: cycles.unwrap_or_default(),
            coverage: scan.coverage,
            chroot: None,
        })
    }
}

/// Returns the start of a node's data as text.
pub(crate) fn label(data: &[u8]) -> String {
    match data.split_at_checked(MAX_LABEL_BYTES) {
        Some((start, [_, ..])) => format!("{}…", String::from_utf8_lossy(start)),
        _ => String::from_utf8_lossy(data).into_owned(),
    }
}

pub(crate) fn participant_label(participant: &Participant) -> String {
    match participant.data_length {
        _ if !participant.has_metadata() => "unreadable (NoAuth)".to_owned(),
        bytes @ 1.. if participant.data.is_empty() => format!("{bytes} bytes, not read"),
        _ => label(&participant.data),
    }
}

/// Returns whether `participant` wants a read lock of `zk-recipes`, Curator or kazoo.
pub(crate) fn is_reader(participant: &Participant) -> bool {
    let name = participant.path.name().unwrap_or_default();
    name.contains("__READ__") || name.contains("__rlock__")
}

/// Returns whether the participants in `queue` are the readers and writers of a read-write lock.
pub(crate) fn is_shared(kind: RecipeKind, queue: &[Participant]) -> bool {
    kind == RecipeKind::ReadWriteLock || queue.iter().any(is_reader)
}

/// Converts `NoNode` and `NoAuth` to `None`.
pub(crate) fn if_readable<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_no_node() || error.is_no_auth() => Ok(None),
        result => result.map(Some),
    }
}

pub(crate) fn child_path(parent: &str, name: &str) -> String {
    format!("{}/{name}", parent.trim_end_matches('/'))
}
