//! The elected member's task, which keeps the assignment balanced.
//!
//! Every round starts from what is stored, so a new leader needs no handover, and a partly written
//! or edited assignment is repaired. Exclusion never depends on this task.

use std::collections::BTreeMap;

use futures_util::FutureExt as _;
use zk_client::{Client, ZPathBuf};

use super::balance::{Member, Names, balance};
use super::layout::{Paths, decode, encode, member_id};
use crate::cache::{CachedNode, CuratorCache};
use crate::error::Error;
use crate::guard::Guard;
use crate::telemetry;

/// The size at which a transaction is split. It is half of the server's default request limit.
const MAX_BATCH_BYTES: usize = 512 * 1024;
/// An upper bound on the size of a write, apart from its path and data.
const WRITE_OVERHEAD_BYTES: usize = 32;

/// A member's new share.
struct Write {
    path: ZPathBuf,
    version: i32,
    data: Vec<u8>,
    gained: usize,
}

/// Rebalances after every change, until the client is closed or a request fails.
pub(super) async fn lead(client: &Client, paths: &Paths, guard: &Guard) -> Result<(), Error> {
    let cache = |path| CuratorCache::builder(client, path).max_depth(1).start();
    let (members, shares) = (cache(&paths.members)?, cache(&paths.assignments)?);
    let (mut member_changes, mut share_changes) = (members.changes(), shares.changes());
    loop {
        tokio::try_join!(members.sync(), shares.sync())?;
        // The snapshots below include these changes.
        while let Some(Some(_)) = member_changes.next().now_or_never() {}
        while let Some(Some(_)) = share_changes.next().now_or_never() {}
        let members = members.children(&paths.members);
        let writes = plan(client, &members, &shares.children(&paths.assignments));
        match commit(client, paths, guard, writes).await {
            // A member has left or its node was replaced, which also changes the cache.
            Err(error) if error.is_no_node() || error.is_bad_version() => {}
            result => result?,
        }
        // If a stream ends or fails, so does the next sync.
        tokio::select! {
            _ = member_changes.next() => {}
            _ = share_changes.next() => {}
        }
    }
}

/// Returns the shares that must change. A member takes part once both of its nodes exist.
fn plan(client: &Client, members: &[CachedNode], shares: &[CachedNode]) -> Vec<Write> {
    let parse = |node: &CachedNode| {
        let report = |error| client.report_background_error("ignoring an invalid node", error);
        decode(node.path().as_str(), node.data())
            .map_err(report)
            .ok()
    };
    let shares: BTreeMap<_, _> = shares.iter().map(|node| (node.name(), node)).collect();
    // Members rarely disagree, so each distinct list is parsed once.
    let mut lists = BTreeMap::new();
    let mut current = Vec::new();
    for member in members {
        if member_id(member.name()).is_some()
            && let Some(&share) = shares.get(member.name())
        {
            lists.entry(member.data()).or_insert_with(|| parse(member));
            current.push((member.data(), share, parse(share).unwrap_or_default()));
        }
    }
    let nothing = Names::new();
    let members = current.iter().map(|(list, _, assigned)| Member {
        offered: lists[list].as_ref().unwrap_or(&nothing),
        assigned,
    });
    let balanced = balance(&members.collect::<Vec<_>>());
    let writes = current.iter().zip(balanced);
    let writes = writes.filter_map(|((_, node, old), new)| {
        let gained = new.iter().filter(|name| !old.contains(**name)).count();
        let data = encode(new);
        (data != node.data()).then(|| Write {
            path: node.path().to_owned(),
            version: node.stat().version,
            data,
            gained,
        })
    });
    writes.collect()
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
        let (mut multi, mut bytes, mut moves) = (guard.fenced_multi(), 0, 0);
        let size = |write: &Write| overhead + write.path.as_str().len() + write.data.len();
        while let Some(write) =
            writes.next_if(|it| bytes == 0 || bytes + size(it) < MAX_BATCH_BYTES)
        {
            bytes += size(&write);
            moves += write.gained;
            multi
                .set_data(write.path, write.data)
                .version(write.version);
        }
        multi.commit().await?;
        tracing::info!(path = %paths.root, moves, "reassigned partitions");
        telemetry::partitions::count_moves(paths.root.as_path(), moves);
    }
    Ok(())
}
