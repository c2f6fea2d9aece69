//! The quota commands `setquota`, `listquota` and `delquota`.
//!
//! Servers read quotas from nodes under `/zookeeper/quota`. That path is relative to the ensemble's
//! real root, even if the connect string has a chroot.

use clap::builder::RangedI64ValueParser;
use clap::{ArgGroup, Args};
use zk_client::__private::ClientExt as _;
use zk_client::{Client, ErrorCode};
use zk_proto::quota::{LIMITS_NODE, QUOTA_ROOT, STATS_NODE, StatsTrack, quota_node_path};

use crate::failure::{Failure, FailureKind};
use crate::output::{Output, view};
use crate::session::Session;

/// The subtree reserved for ZooKeeper's own nodes.
const SYSTEM_PATH: &str = "/zookeeper";
/// The maximum number of attempts to update a quota when other clients modify it concurrently.
const MAX_UPDATE_ATTEMPTS: usize = 10;

/// Limit the node count or data size of a subtree
///
/// Servers only log a warning when a soft limit (-n, -b) is exceeded. They enforce hard limits (-N,
/// -B) if they are configured with enforceQuota=true.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    group = limit_group().required(true),
    after_help = "Example: zk setquota -n 1000 /app"
)]
pub(crate) struct SetQuota {
    /// Soft limit on the number of nodes, including the subtree's root
    #[arg(short = 'n', allow_negative_numbers = true, value_parser = limit_parser())]
    nodes: Option<i64>,
    /// Soft limit on the total data size, in bytes
    #[arg(short = 'b', allow_negative_numbers = true, value_parser = limit_parser())]
    bytes: Option<i64>,
    /// Hard limit on the number of nodes, including the subtree's root
    #[arg(short = 'N', value_name = "NODES", allow_negative_numbers = true, value_parser = limit_parser())]
    hard_nodes: Option<i64>,
    /// Hard limit on the total data size, in bytes
    #[arg(short = 'B', value_name = "BYTES", allow_negative_numbers = true, value_parser = limit_parser())]
    hard_bytes: Option<i64>,
    /// Root of the subtree
    path: String,
}

/// Returns the clap argument group that makes the four limit options mutually exclusive.
fn limit_group() -> ArgGroup {
    ArgGroup::new("limit").args(["nodes", "bytes", "hard_nodes", "hard_bytes"])
}

fn limit_parser() -> RangedI64ValueParser {
    clap::value_parser!(i64).range(1..)
}

impl SetQuota {
    pub(crate) async fn run(self, session: &Session) -> Result<(), Failure> {
        let target = QuotaTarget::new(session, &self.path).await?;
        let client = target.client;
        if session.client()?.exists(&self.path).await?.is_none() {
            return Err(Failure::no_node(&self.path));
        }
        if let Some(other) = target.find_conflicting_quota().await? {
            let message = format!(
                "{}: {other} already has a quota, and quotas cannot be nested; use `delquota` to \
                 remove it first",
                self.path
            );
            return Err(Failure::new(message).with_kind(FailureKind::Refusal));
        }
        let set = |limits: StatsTrack| StatsTrack {
            count: self.nodes.unwrap_or(limits.count),
            bytes: self.bytes.unwrap_or(limits.bytes),
            count_hard: self.hard_nodes.unwrap_or(limits.count_hard),
            bytes_hard: self.hard_bytes.unwrap_or(limits.bytes_hard),
        };
        target.update(set, true).await?;
        // Creating the stats node makes the server compute the current usage.
        let usage = client.create(
            target.quota_node_path(STATS_NODE),
            StatsTrack::format_usage(0, 0),
        );
        match usage.idempotent().await {
            Err(error) if !error.is_node_exists() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// Show the quota and current usage of a subtree
///
/// Prints one line for nodes and one for bytes, with these tab-separated fields: "nodes" or
/// "bytes", current usage, soft limit and hard limit. A limit that is not set is shown as "-".
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk listquota /app")]
pub(crate) struct ListQuota {
    /// Root of the subtree
    path: String,
}

impl ListQuota {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let target = QuotaTarget::new(session, &self.path).await?;
        let Some((limits, _)) = target.read(LIMITS_NODE).await? else {
            return Err(target.no_quota_failure().await?);
        };
        let used = target.read(STATS_NODE).await?;
        let used = used.map_or(StatsTrack::NONE, |(used, _)| used);
        let path = &self.path;
        Ok(output.print(&view::Quota { path, limits, used })?)
    }
}

/// Remove a subtree's quota, or one of its limits
#[derive(Debug, Args)]
#[command(group = limit_group(), after_help = "Example: zk delquota /app")]
pub(crate) struct DelQuota {
    /// Remove only the soft limit on nodes
    #[arg(short = 'n')]
    nodes: bool,
    /// Remove only the soft limit on bytes
    #[arg(short = 'b')]
    bytes: bool,
    /// Remove only the hard limit on nodes
    #[arg(short = 'N')]
    hard_nodes: bool,
    /// Remove only the hard limit on bytes
    #[arg(short = 'B')]
    hard_bytes: bool,
    /// Root of the subtree
    path: String,
}

impl DelQuota {
    pub(crate) async fn run(self, session: &Session) -> Result<(), Failure> {
        let target = QuotaTarget::new(session, &self.path).await?;
        if target.read(LIMITS_NODE).await?.is_none() {
            return Err(target.no_quota_failure().await?);
        }
        let limit_unless = |is_removed: bool, limit: i64| if is_removed { -1 } else { limit };
        if self.nodes || self.bytes || self.hard_nodes || self.hard_bytes {
            let remove = |limits: StatsTrack| StatsTrack {
                count: limit_unless(self.nodes, limits.count),
                bytes: limit_unless(self.bytes, limits.bytes),
                count_hard: limit_unless(self.hard_nodes, limits.count_hard),
                bytes_hard: limit_unless(self.hard_bytes, limits.bytes_hard),
            };
            return target.update(remove, false).await;
        }
        target.remove().await
    }
}

/// The node that a quota applies to.
struct QuotaTarget<'a> {
    /// The path as given by the user, relative to the chroot.
    path: &'a str,
    /// The path including the chroot.
    full_path: String,
    client: &'a Client,
}

impl<'a> QuotaTarget<'a> {
    async fn new(session: &'a Session, path: &'a str) -> Result<Self, Failure> {
        let chroot = session.chroot()?.unwrap_or_default();
        let full_path = format!("{chroot}{}", path.trim_end_matches('/'));
        if full_path.is_empty()
            || full_path == SYSTEM_PATH
            || full_path.starts_with(&format!("{SYSTEM_PATH}/"))
        {
            let message = format!(
                "{path}: quotas are not supported on the root node or in {SYSTEM_PATH}; choose \
                 another node"
            );
            return Err(Failure::usage(message));
        }
        // Quotas are read through another session, whose replies could overtake the usual check.
        session.client()?.check_chroot().await?;
        let client = session.root_client()?;
        Ok(Self {
            path,
            full_path,
            client,
        })
    }

    fn quota_node_path(&self, name: &str) -> String {
        quota_node_path(&self.full_path, name)
    }

    /// Reads the quota node called `name`, which is either the limits node or the stats node.
    ///
    /// Returns its contents and version, or `None` if it does not exist.
    async fn read(&self, name: &str) -> Result<Option<(StatsTrack, i32)>, Failure> {
        match self.client.get_data(self.quota_node_path(name)).await {
            Ok(node) => Ok(Some((StatsTrack::parse(&node.data), node.stat.version))),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Applies `update` to the quota limits, retrying on concurrent modification.
    ///
    /// If the node has no quota, this method fails unless `create_if_missing` is set.
    async fn update(
        &self,
        update: impl Fn(StatsTrack) -> StatsTrack,
        create_if_missing: bool,
    ) -> Result<(), Failure> {
        let node = self.quota_node_path(LIMITS_NODE);
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let written = match self.read(LIMITS_NODE).await? {
                Some((limits, version)) => {
                    let text = update(limits).to_string();
                    self.client
                        .set_data(&node, text)
                        .version(version)
                        .await
                        .map(drop)
                }
                None if create_if_missing => {
                    let text = update(StatsTrack::NONE).to_string();
                    self.client
                        .create(&node, text)
                        .with_parents()
                        .await
                        .map(drop)
                }
                None => return Err(self.no_quota_failure().await?),
            };
            match written {
                Ok(()) => return Ok(()),
                // Lost a race with another client, so read the limits again.
                Err(error)
                    if error.is_node_exists()
                        || error.is_no_node()
                        || error.code() == Some(ErrorCode::BAD_VERSION) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let message =
            "failed to update the quota because other clients keep modifying it; try again later";
        Err(Failure::new(format!("{}: {message}", self.path)))
    }

    /// Deletes the quota's limits and stats nodes. Also deletes their ancestors in the quota tree
    /// if those become empty.
    async fn remove(&self) -> Result<(), Failure> {
        for name in [LIMITS_NODE, STATS_NODE] {
            self.client
                .delete(self.quota_node_path(name))
                .idempotent()
                .await?;
        }
        let paths = std::iter::once(self.full_path.as_str()).chain(ancestors(&self.full_path));
        for path in paths {
            match self
                .client
                .delete(format!("{QUOTA_ROOT}{path}"))
                .idempotent()
                .await
            {
                // Other quotas still exist below this node.
                Err(error) if error.is_not_empty() => break,
                removed => removed?,
            }
        }
        Ok(())
    }

    /// Returns the path of an ancestor or descendant that has a quota, if any.
    async fn find_conflicting_quota(&self) -> Result<Option<String>, Failure> {
        if let Some(ancestor) = self.find_ancestor_quota().await? {
            return Ok(Some(ancestor));
        }
        let mut pending = vec![self.full_path.clone()];
        while let Some(path) = pending.pop() {
            let names = match self
                .client
                .get_children(format!("{QUOTA_ROOT}{path}"))
                .await
            {
                Ok(children) => children.names,
                Err(error) if error.is_no_node() => continue,
                Err(error) => return Err(error.into()),
            };
            if path != self.full_path && names.iter().any(|name| name == LIMITS_NODE) {
                return Ok(Some(path));
            }
            let children = names
                .iter()
                .filter(|name| ![LIMITS_NODE, STATS_NODE].contains(&name.as_str()));
            pending.extend(children.map(|name| format!("{path}/{name}")));
        }
        Ok(None)
    }

    async fn find_ancestor_quota(&self) -> Result<Option<String>, Failure> {
        for path in ancestors(&self.full_path) {
            if self
                .client
                .exists(quota_node_path(path, LIMITS_NODE))
                .await?
                .is_some()
            {
                return Ok(Some(path.to_owned()));
            }
        }
        Ok(None)
    }

    async fn no_quota_failure(&self) -> Result<Failure, Failure> {
        let failure = Failure::new(format!(
            "{}: the node has no quota; use `setquota` to set one",
            self.path
        ))
        .with_kind(FailureKind::Refusal);
        Ok(match self.find_ancestor_quota().await? {
            Some(ancestor) => failure.with_note(format!(
                "it counts toward the quota of its ancestor {ancestor}"
            )),
            None => failure,
        })
    }
}

/// Returns the ancestors of `path`, nearest first, excluding the root.
fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    let ends = path.rmatch_indices('/').map(|(index, _)| index);
    ends.filter(|index| *index > 0).map(|index| &path[..index])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ancestors_exclude_root() {
        let paths = |path| ancestors(path).collect::<Vec<_>>();
        assert_eq!(paths("/a/b/c"), ["/a/b", "/a"]);
        assert!(paths("/a").is_empty());
    }
}
