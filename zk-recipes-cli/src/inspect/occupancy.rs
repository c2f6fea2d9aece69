//! Recognition and reading of work queues and double barriers, for `zk explain`.

use std::time::{Duration, SystemTime};

use futures_util::{StreamExt as _, stream};
use zk_client::{Client, Error, SessionId};
use zk_recipes::DistributedDoubleBarrier;

use super::layout::{self, CLAIMS_SUFFIX, LOCKING_QUEUE_NODES, Layout, READY_NODE, Sample};
use super::scan::Names;
use super::{MAX_ROWS, child_path, if_readable, label};
use crate::failure::Failure;

const MAX_CONCURRENT_READS: usize = 16;

/// The state of a recipe whose children are not lock contenders.
#[derive(Debug)]
pub(crate) enum Occupancy {
    Queue(QueueState),
    DoubleBarrier(BarrierState),
}

#[derive(Debug)]
pub(crate) struct QueueState {
    /// The number of item nodes, including the claimed ones.
    pub(crate) length: usize,
    /// The number of children that are not items.
    pub(crate) strays: usize,
    pub(crate) lock_path: String,
    /// `None` if the lock path is missing or unreadable.
    pub(crate) claims: Option<OwnedNodes>,
}

#[derive(Debug)]
pub(crate) struct BarrierState {
    pub(crate) round: Round,
    pub(crate) members: OwnedNodes,
}

/// The state of a double barrier's current round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Round {
    NotOpen,
    Open,
    /// `ready` exists, but no readable member has entered. Crashed members may have left it behind.
    Unknown,
}

/// The claims of a queue, or the members of a barrier.
#[derive(Debug)]
pub(crate) struct OwnedNodes {
    pub(crate) count: usize,
    /// The readable nodes, up to [`MAX_ROWS`] of them.
    pub(crate) rows: Vec<OwnedNode>,
}

#[derive(Debug)]
pub(crate) struct OwnedNode {
    pub(crate) name: String,
    pub(crate) session: SessionId,
    pub(crate) age: Duration,
    pub(crate) label: String,
}

impl Occupancy {
    /// Reads `path` if its children look like those of a queue or a double barrier.
    pub(crate) async fn read(client: &Client, path: &str) -> Result<Option<Self>, Failure> {
        let names = if_readable(Names::read(client, path).await)?.unwrap_or_default();
        Ok(match recognize(client, path, &names).await? {
            Some(Layout::Queue) => {
                let lock_path = format!("{path}{CLAIMS_SUFFIX}");
                Some(Self::Queue(read_queue(client, &names, lock_path).await?))
            }
            Some(Layout::LockingQueue) => {
                let [items, lock_path] = LOCKING_QUEUE_NODES.map(|name| child_path(path, name));
                let names = Names::read(client, &items).await?;
                Some(Self::Queue(read_queue(client, &names, lock_path).await?))
            }
            Some(Layout::DoubleBarrier) => Some(Self::DoubleBarrier(
                read_barrier(client, path, &names).await?,
            )),
            _ => None,
        })
    }
}

async fn recognize(client: &Client, path: &str, names: &Names) -> Result<Option<Layout>, Error> {
    let Some(name) = layout::sample_name(names) else {
        return Ok(None);
    };
    let node = if_readable(client.get_data(child_path(path, name)).await)?;
    let sample = node.as_ref().map(|node| Sample {
        is_ephemeral: node.stat.ephemeral_owner.0 != 0,
        data: &node.data,
    });
    let is_ephemeral = sample.as_ref().is_some_and(|sample| sample.is_ephemeral);
    // The leases of a kazoo semaphore look the same, but the caller has ruled out every lock.
    let has_kazoo_members = is_ephemeral
        && names.iter().any(layout::is_kazoo_uuid)
        && names
            .iter()
            .all(|name| name == READY_NODE || is_member(name));
    let found = layout::from_sample(path, names, sample);
    Ok(found.or_else(|| has_kazoo_members.then_some(Layout::DoubleBarrier)))
}

fn is_member(name: &str) -> bool {
    layout::is_uuid(name) || layout::is_kazoo_uuid(name)
}

async fn read_queue(
    client: &Client,
    names: &Names,
    lock_path: String,
) -> Result<QueueState, Error> {
    let length = names
        .iter()
        .filter(|name| layout::is_queue_item(name))
        .count();
    let claims = match if_readable(Names::read(client, &lock_path).await)? {
        Some(names) => Some(read_claims(client, &lock_path, &names).await?),
        None => None,
    };
    Ok(QueueState {
        length,
        strays: names.count() - length,
        lock_path,
        claims,
    })
}

async fn read_claims(client: &Client, lock_path: &str, names: &Names) -> Result<OwnedNodes, Error> {
    // A claim is named like its item.
    let claims = names.iter().filter(|name| layout::is_queue_item(name));
    let count = claims.clone().count();
    let reads = stream::iter(claims.take(MAX_ROWS))
        .map(async |name| (name, client.get_data(child_path(lock_path, name)).await));
    let mut reads = reads.buffered(MAX_CONCURRENT_READS);
    let mut rows = Vec::new();
    while let Some((name, node)) = reads.next().await {
        let Some(node) = if_readable(node)? else {
            continue;
        };
        let created = Duration::from_millis(node.stat.ctime.max(0).cast_unsigned());
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        rows.push(OwnedNode {
            name: name.to_owned(),
            session: node.stat.ephemeral_owner,
            age: now.saturating_sub(created),
            label: label(&node.data),
        });
    }
    Ok(OwnedNodes { count, rows })
}

async fn read_barrier(client: &Client, path: &str, names: &Names) -> Result<BarrierState, Failure> {
    // The member count is not stored, and does not affect the listing.
    let barrier = DistributedDoubleBarrier::new(client, path, 1)?;
    let participants = barrier.participants().await?;
    let round = if participants.iter().any(|member| member.is_holder()) {
        Round::Open
    } else if names.contains(READY_NODE) {
        Round::Unknown
    } else {
        Round::NotOpen
    };
    let listed = names.iter().filter(|name| is_member(name)).count();
    let rows = participants.iter().take(MAX_ROWS).map(|member| OwnedNode {
        name: member.path.name().unwrap_or_default().to_owned(),
        session: member.session,
        age: member.age,
        label: label(&member.data),
    });
    let members = OwnedNodes {
        count: listed.max(participants.len()),
        rows: rows.collect(),
    };
    Ok(BarrierState { round, members })
}
