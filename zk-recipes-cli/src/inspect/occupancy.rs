//! Recognition and reading of work queues and double barriers, for `zk explain` and `zk ui`.

use std::pin::pin;
use std::time::{Duration, SystemTime};

use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use zk_client::{Client, Error, NodeData, SessionId};
use zk_recipes::DistributedDoubleBarrier;

use super::layout::{self, KAZOO_SEMAPHORE_SUFFIX, Layout, READY_NODE, Sample};
use super::scan::Names;
use super::{MAX_ROWS, Usage, child_path, if_readable, label};
use crate::failure::Failure;

/// Each reply may take a megabyte.
const MAX_CONCURRENT_READS: usize = 16;
/// The size above which a node's data is not fetched to recognize a recipe.
const MAX_SAMPLE_BYTES: i32 = 64 << 10;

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

impl Round {
    pub(crate) fn is_open(self) -> Option<bool> {
        (self != Self::Unknown).then_some(self == Self::Open)
    }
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

impl OwnedNode {
    pub(crate) fn new(name: &str, node: &NodeData) -> Self {
        let created = Duration::from_millis(node.stat.ctime.max(0).cast_unsigned());
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Self {
            name: name.to_owned(),
            session: node.stat.ephemeral_owner,
            age: now.saturating_sub(created),
            label: label(&node.data),
        }
    }
}

impl Occupancy {
    /// Reads `path` if its children look like those of a queue or a double barrier.
    pub(crate) async fn read(client: &Client, path: &str) -> Result<Option<Self>, Failure> {
        let names = if_readable(Names::read(client, path).await)?.unwrap_or_default();
        let layout = recognize(client, path, &names, &mut Usage::default()).await?;
        Ok(match layout {
            Some(layout @ (Layout::Queue | Layout::LockingQueue)) => {
                let [items, lock_path] = layout::queue_paths(path, layout);
                let names = if items == path {
                    names
                } else {
                    Names::read(client, &items).await?
                };
                Some(Self::Queue(read_queue(client, &names, lock_path).await?))
            }
            Some(Layout::DoubleBarrier) => Some(Self::DoubleBarrier(
                read_barrier(client, path, &names).await?,
            )),
            _ => None,
        })
    }
}

/// Recognizes a queue, a double barrier or a service from one of the children `names` of `path`.
pub(crate) async fn recognize(
    client: &Client,
    path: &str,
    names: &Names,
    usage: &mut Usage,
) -> Result<Option<Layout>, Error> {
    let Some(name) = layout::sample_name(names) else {
        return Ok(None);
    };
    let child = child_path(path, name);
    usage.requests += 1;
    let stat = if_readable(client.exists(&child).await)?.flatten();
    // Only the data tells a service instance from a barrier's member, however large it is.
    let node = match stat.map_or(0, |stat| stat.data_length) {
        0 => None,
        length if length > MAX_SAMPLE_BYTES && !layout::is_barrier_member(name) => None,
        _ => if_readable(client.get_data(&child).await)?,
    };
    usage.requests += usize::from(node.is_some());
    let data = node.map(|node| node.data).unwrap_or_default();
    usage.bytes += data.len();
    let sample = stat.map(|stat| Sample {
        is_ephemeral: stat.ephemeral_owner.0 != 0,
        data: &data,
    });
    let layout = layout::from_sample(path, names, sample);
    // The leases of a kazoo semaphore look like the members of its double barrier.
    if layout == Some(Layout::DoubleBarrier) && layout::is_kazoo_uuid(name) {
        usage.requests += 1;
        let lock = client.exists(format!("{path}{KAZOO_SEMAPHORE_SUFFIX}"));
        // Only a node that exists can be unreadable.
        if if_readable(lock.await)? != Some(None) {
            return Ok(None);
        }
    }
    Ok(layout)
}

/// Reads the children `names` of `parent` in order. One that is gone or unreadable is `None`.
pub(crate) fn read_children<'a>(
    client: &'a Client,
    parent: &'a str,
    names: impl Iterator<Item = &'a str>,
) -> impl Stream<Item = Result<(&'a str, Option<NodeData>), Error>> {
    let reads = stream::iter(names).map(async move |name| {
        let node = client.get_data(child_path(parent, name)).await;
        Ok((name, if_readable(node)?))
    });
    reads.buffered(MAX_CONCURRENT_READS)
}

async fn read_queue(
    client: &Client,
    names: &Names,
    lock_path: String,
) -> Result<QueueState, Error> {
    let length = layout::queue_items(names).count();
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
    let claims = layout::queue_items(names);
    let count = claims.clone().count();
    let mut reads = pin!(read_children(client, lock_path, claims.take(MAX_ROWS)));
    let mut rows = Vec::new();
    while let Some((name, node)) = reads.try_next().await? {
        rows.extend(node.map(|node| OwnedNode::new(name, &node)));
    }
    Ok(OwnedNodes { count, rows })
}

/// Reads the double barrier at `path`, whose children are `names`.
pub(crate) async fn read_barrier(
    client: &Client,
    path: &str,
    names: &Names,
) -> Result<BarrierState, Failure> {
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
    let listed = names
        .iter()
        .filter(|name| layout::is_barrier_member(name))
        .count();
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
