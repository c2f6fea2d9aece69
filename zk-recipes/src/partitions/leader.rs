//! The elected member's task, which keeps the assignment balanced.
//!
//! Every round starts from what is stored, so a new leader needs no handover, and a partly written
//! or edited assignment is repaired. Exclusion never depends on this task.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::stream::select_all;
use futures_util::{FutureExt as _, StreamExt as _};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};
use zk_client::__private::ClientExt as _;
use zk_client::{Client, CreateMode};

use super::balance::Names;
use super::layout::{
    Live, Members, Paths, Report, Shares, decode, encode, member_id, parse_duplicate, split_member,
};
use super::plan::{next_deadline, plan};
use crate::cache::{CachedNode, CuratorCache};
use crate::error::Error;
use crate::guard::Guard;
use crate::telemetry;
use crate::telemetry::partitions::GroupLevels;
use crate::znode::{MAX_DATA_BYTES, child_path};

/// The size at which a transaction is split. It is half of the server's default request limit.
const MAX_BATCH_BYTES: usize = 512 * 1024;
/// An allowance for the rest of a write, such as its ACL.
const WRITE_OVERHEAD_BYTES: usize = 256;
/// A share can have thousands of partitions. The status lists all of them.
const MAX_LOGGED_NAMES: usize = 100;

/// A change to a share's node.
struct Write {
    path: String,
    /// `None` to create the node.
    version: Option<i32>,
    /// Empty to delete the node.
    data: Vec<u8>,
    gained: usize,
}

/// The nodes that a round starts from.
struct Nodes {
    members: Vec<CachedNode>,
    /// The other children of the members' parent.
    duplicates: Vec<CachedNode>,
    shares: Vec<CachedNode>,
    set: Option<CachedNode>,
}

/// Rebalances after every change, until the client is closed or a request fails.
pub(super) async fn lead(client: &Client, paths: &Paths, guard: &Guard) -> Result<(), Error> {
    let cache = |path| CuratorCache::builder(client, path).max_depth(1).start();
    let members = cache(&paths.members)?;
    let shares = cache(&paths.assignments)?;
    let set = cache(&paths.set)?;
    let mut changes = select_all([&members, &shares, &set].map(CuratorCache::changes));
    let mut levels = telemetry::partitions::group_levels(paths.root.as_path());
    // Deadlines outlast a leader, so they use the ensemble's clock, which only a write reveals.
    let stat = client.set_data(&paths.leader, "").idempotent().await?;
    let start_ms = stat.mtime.max(0).cast_unsigned();
    let started = Instant::now();
    loop {
        tokio::try_join!(
            members.sync_without_commit(),
            shares.sync_without_commit(),
            set.sync_without_commit()
        )?;
        // The snapshots below include these changes.
        while let Some(Some(_)) = changes.next().now_or_never() {}
        let (members, duplicates) = members
            .children(&paths.members)
            .into_iter()
            .partition(|node| member_id(node.name()).is_some());
        let mut nodes = Nodes {
            members,
            duplicates,
            shares: shares.children(&paths.assignments),
            set: set.get(&paths.set),
        };
        nodes.shares.retain(|node| member_id(node.name()).is_some());
        let now = start_ms + started.elapsed().as_millis() as u64;
        let (writes, deadline) = round(client, paths, &nodes, now, &mut levels);
        let commit = async {
            if !writes.is_empty() && shares.get(&paths.assignments).is_none() {
                let parent = client.create(&paths.assignments, "");
                parent.mode(CreateMode::Container).await?;
            }
            commit(client, paths, guard, writes).await
        };
        match commit.await {
            // Another client has changed a node, which also changes the cache.
            Err(error)
                if error.is_no_node() || error.is_bad_version() || error.is_node_exists() => {}
            result => result?,
        }
        // If a stream ends or fails, so does the next sync.
        let wait = deadline.map_or(Duration::MAX, |deadline| {
            Duration::from_millis(deadline - now)
        });
        drop(timeout(wait, changes.next()).await);
    }
}

/// Returns the shares that must change, and the time of the next round.
fn round(
    client: &Client,
    paths: &Paths,
    nodes: &Nodes,
    now: u64,
    levels: &mut GroupLevels,
) -> (Vec<Write>, Option<u64>) {
    let share =
        |node: &CachedNode| Some((node.name().to_owned(), parse(client, node, node.data())?));
    let old: Shares = nodes.shares.iter().filter_map(share).collect();
    // While the stored set is invalid, no partition is added or removed.
    let assigned = || {
        old.values()
            .flat_map(|share| share.partitions.clone())
            .collect()
    };
    let set = nodes
        .set
        .as_ref()
        .map(|node| parse(client, node, node.data()).unwrap_or_else(assigned));
    let mut lists = BTreeMap::<_, Option<Names>>::new();
    if set.is_none() {
        for node in &nodes.members {
            let (_, list) = split_member(node.data());
            lists
                .entry(list)
                .or_insert_with(|| parse(client, node, list));
        }
    }
    let duplicates: Vec<_> = nodes
        .duplicates
        .iter()
        .filter_map(|node| parse_duplicate(node.name()))
        .collect();
    let nothing = Names::new();
    let members: Members<'_> = nodes
        .members
        .iter()
        .filter_map(|node| {
            let (report, list) = split_member(node.data());
            let list_bytes = nodes
                .set
                .as_ref()
                .map_or(list.len(), |set| set.data().len());
            let report: Report = parse(client, node, report)?;
            let duplicates = duplicates.iter().filter(|(name, _)| name == node.name());
            let live = Live {
                offered: match (&set, report.uses_stored_set) {
                    (Some(set), true) => set,
                    (None, false) => lists[list].as_ref()?,
                    _ => &nothing,
                },
                report,
                duplicates: duplicates.map(|(_, incarnation)| *incarnation).collect(),
                room: MAX_DATA_BYTES.saturating_sub(list_bytes),
            };
            Some((node.name(), live))
        })
        .collect();
    let new = plan(&members, &old, set.as_ref(), now);
    let assigned = new.values().map(|share| share.partitions.len()).sum();
    let expected = set.as_ref().map_or(assigned, Names::len);
    let failing: usize = members
        .values()
        .map(|member| member.report.failing.len())
        .sum();
    let crash_loops = new
        .values()
        .filter(|share| share.is_in_crash_loop())
        .count();
    levels.expected.set(expected as u64);
    levels.failing.set(failing as u64);
    levels.crash_loops.set(crash_loops as u64);
    log_crash_loops(paths, &old, &new);

    let versions: BTreeMap<_, _> = nodes
        .shares
        .iter()
        .map(|node| (node.name(), node.stat().version))
        .collect();
    let changed = new.keys().filter(|id| old.get(*id) != new.get(*id));
    let removed = versions.keys().copied().filter(|id| !new.contains_key(*id));
    let writes = changed.map(String::as_str).chain(removed).map(|id| {
        let names = new.get(id).into_iter().flat_map(|share| &share.partitions);
        let is_gained = |name: &&String| {
            old.get(id)
                .is_none_or(|share| !share.partitions.contains(*name))
        };
        Write {
            path: child_path(paths.assignments.as_path(), id),
            version: versions.get(id).copied(),
            data: new.get(id).map(encode).unwrap_or_default(),
            gained: names.filter(is_gained).count(),
        }
    });
    (writes.collect(), next_deadline(&new, now))
}

/// Logs the crash loops that start or end between the `old` and the `new` shares.
fn log_crash_loops(paths: &Paths, old: &Shares, new: &Shares) {
    let path = &paths.root;
    for (name, old_share) in old {
        let member = member_id(name);
        let crashing = new.get(name).filter(|share| share.is_in_crash_loop());
        match crashing {
            Some(share) if !old_share.is_in_crash_loop() => tracing::warn!(
                %path,
                member,
                partitions = abbreviate(&share.partitions),
                "a member is in a crash loop; its partitions make little progress until it is \
                 fixed or stopped"
            ),
            None if old_share.is_in_crash_loop() => {
                tracing::info!(%path, member, "a member is no longer in a crash loop");
            }
            _ => {}
        }
    }
}

/// Formats `names` for a log line.
pub(super) fn abbreviate(names: &Names) -> String {
    let first: Vec<&str> = names
        .iter()
        .take(MAX_LOGGED_NAMES)
        .map(String::as_str)
        .collect();
    let list = first.join(", ");
    match names.len() - first.len() {
        0 => list,
        omitted => format!("{list} and {omitted} more"),
    }
}

fn parse<T: DeserializeOwned>(client: &Client, node: &CachedNode, data: &[u8]) -> Option<T> {
    let report = |error| client.report_background_error("ignoring an invalid node", error);
    decode(node.path().as_str(), data).map_err(report).ok()
}

/// Commits `writes`, in a single transaction if they fit.
async fn commit(
    client: &Client,
    paths: &Paths,
    guard: &Guard,
    writes: Vec<Write>,
) -> Result<(), zk_client::Error> {
    let overhead = client.root().as_str().len() + WRITE_OVERHEAD_BYTES;
    let mut writes = writes.into_iter().peekable();
    while writes.peek().is_some() {
        let mut multi = guard.fenced_multi();
        let mut bytes = 0;
        let mut moves = 0;
        let size = |write: &Write| overhead + write.path.len() + write.data.len();
        while let Some(write) =
            writes.next_if(|write| bytes == 0 || bytes + size(write) < MAX_BATCH_BYTES)
        {
            bytes += size(&write);
            moves += write.gained;
            match write.version {
                None => {
                    multi.create(write.path, write.data);
                }
                Some(version) if write.data.is_empty() => {
                    multi.delete(write.path).version(version);
                }
                Some(version) => {
                    multi.set_data(write.path, write.data).version(version);
                }
            }
        }
        multi.commit().await?;
        if moves > 0 {
            tracing::info!(path = %paths.root, moves, "reassigned partitions");
        }
        telemetry::partitions::count_moves(paths.root.as_path(), moves);
    }
    Ok(())
}
