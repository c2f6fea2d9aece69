//! Recognition and reading of scheduled jobs and partitioned groups.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::de::IgnoredAny;
use serde_json::Value;
use zk_client::{Client, Error};
use zk_recipes::jobs::JobStatus;
use zk_recipes::partitions::GroupStatus;

use super::layout::{Layout, is_uuid};
use super::scan::Names;
use super::{child_path, if_readable};
use crate::failure::{Failure, is_read_only};

/// The children by which a job and a group are recognized.
pub(crate) const LAYOUT_CHILDREN: [&str; 3] = ["control", "assignments", "partition-set"];
/// Nodes that exceed these limits belong to something else, and are not read.
const MAX_CONTROL_BYTES: i32 = 4 << 10;
const MAX_SHARES: i32 = 10_000;
const MAX_CONCURRENT_READS: usize = 16;

/// The status of a recipe that is built from several locks and nodes.
#[derive(Debug)]
pub(crate) enum Status {
    Job(Box<JobStatus>),
    Partitions(GroupStatus),
}

impl Status {
    pub(crate) async fn read(client: &Client, path: &str, layout: Layout) -> Result<Self, Failure> {
        // A recipe would wait for a read-write server, and so hold up a scan at every job or group.
        // The client's own sync fails at once.
        if is_read_only(client) {
            client.sync(path).await?;
        }
        if layout == Layout::Partitions {
            return Ok(Self::Partitions(GroupStatus::read(client, path).await?));
        }
        match JobStatus::read(client, path).await? {
            Some(status) => Ok(Self::Job(status.into())),
            None => Err(Failure::new(format!(
                "{path}: no job has a status here; check the path, or start a replica"
            ))),
        }
    }
}

/// Returns the layout of `path` if it is a job or a group.
pub(crate) async fn recognize(client: &Client, path: &str) -> Result<Option<Layout>, Error> {
    let [control, shares, set] = LAYOUT_CHILDREN.map(|name| child_path(path, name));
    if let Some(Some(stat)) = if_readable(client.exists(&control).await)?
        && stat.data_length <= MAX_CONTROL_BYTES
        && let Some(node) = if_readable(client.get_data(&control).await)?
        && let Ok(data) = serde_json::from_slice::<Value>(&node.data)
        && ["paused_since", "requests"]
            .iter()
            .all(|key| data.get(key).is_some())
    {
        return Ok(Some(Layout::Job));
    }
    if let Some(Some(stat)) = if_readable(client.exists(&shares).await)?
        && stat.num_children <= MAX_SHARES
        && let Some(names) = if_readable(Names::read(client, &shares).await)?
        && let mut members = names.iter().filter_map(|name| name.rsplit_once('@'))
        && members.any(|(_, suffix)| suffix == "static" || is_uuid(suffix))
    {
        return Ok(Some(Layout::Partitions));
    }
    if let Some(Some(stat)) = if_readable(client.exists(&set).await)?
        && stat.num_children == 0
        && let Some(node) = if_readable(client.get_data(&set).await)?
        && serde_json::from_slice::<Vec<IgnoredAny>>(&node.data).is_ok()
    {
        return Ok(Some(Layout::Partitions));
    }
    Ok(None)
}

/// Reads the jobs and groups among the children `names` of `path`, and removes them from `names`.
pub(crate) async fn read_children(
    client: &Client,
    path: &str,
    names: &mut Vec<String>,
) -> Result<Vec<(String, Result<Status, Failure>)>, Error> {
    let layouts =
        stream::iter(&*names).map(async |name| recognize(client, &child_path(path, name)).await);
    let layouts: Vec<_> = layouts.buffered(MAX_CONCURRENT_READS).try_collect().await?;
    let mut recipes = Vec::new();
    for (name, layout) in std::mem::take(names).into_iter().zip(layouts) {
        let child = child_path(path, &name);
        match layout {
            Some(layout) => {
                recipes.push((child.clone(), Status::read(client, &child, layout).await))
            }
            None => names.push(name),
        }
    }
    Ok(recipes)
}
