//! Streaming pre-order traversal of a subtree, with siblings sorted by name.
//!
//! The traversal supports trees of any size, because it only stores prefetched nodes and the paths
//! that it has yet to fetch. Nodes that are deleted during the traversal are skipped.

use futures_util::future::join_all;
use zk_client::{Client, Stat};

use crate::failure::Failure;

/// Maximum number of requests in flight.
pub(super) const MAX_CONCURRENT_REQUESTS: usize = 256;
/// Maximum number of nodes per batch. This also limits concurrent reads in callers that fetch the
/// data of a whole batch at once.
pub(super) const MAX_BATCH_NODES: usize = 64;
/// The maximum total data size of a batch. A node that exceeds this limit is returned in a batch of
/// its own.
pub(super) const MAX_BATCH_BYTES: usize = 4 << 20;
/// The subtree reserved for ZooKeeper's internal nodes. Its contents differ between ensembles.
const SYSTEM_PATH: &str = "/zookeeper";

/// A node visited by a [`Walk`].
#[derive(Debug)]
pub(super) struct Node {
    pub(super) path: String,
    /// The node's depth relative to the root of the subtree. The root has depth 0.
    pub(super) depth: usize,
    pub(super) stat: Stat,
}

impl Node {
    pub(super) fn is_ephemeral(&self) -> bool {
        self.stat.ephemeral_owner.0 != 0
    }

    pub(super) fn data_len(&self) -> usize {
        usize::try_from(self.stat.data_length).unwrap_or_default()
    }
}

/// A node that the walk has not yielded yet.
enum Pending {
    Unfetched { path: String, depth: usize },
    Fetched(Node),
}

/// A subtree traversal that fetches nodes on demand.
pub(super) struct Walk<'a> {
    client: &'a Client,
    max_depth: usize,
    excluded_path: Option<&'static str>,
    skips_unreadable: bool,
    /// Whether any node was skipped for lack of read permission.
    pub(super) has_skipped: bool,
    /// A stack of the nodes that remain to be visited. The next node is on top.
    stack: Vec<Pending>,
}

impl<'a> Walk<'a> {
    pub(super) fn new(client: &'a Client, root: &str) -> Self {
        let path = root.to_owned();
        Self {
            client,
            max_depth: usize::MAX,
            excluded_path: None,
            skips_unreadable: false,
            has_skipped: false,
            stack: vec![Pending::Unfetched { path, depth: 0 }],
        }
    }

    /// Limits the walk to `max_depth` levels below the root.
    pub(super) fn max_depth(mut self, max_depth: Option<usize>) -> Self {
        self.max_depth = max_depth.unwrap_or(usize::MAX);
        self
    }

    /// Skips the `/zookeeper` subtree. Has no effect under a chroot, where `/zookeeper` is an
    /// ordinary node.
    pub(super) fn skip_system_nodes(mut self, chroot: Option<&str>) -> Self {
        self.excluded_path = chroot.is_none().then_some(SYSTEM_PATH);
        self
    }

    /// Makes the traversal skip unreadable subtrees instead of failing. Each `NoAuth` error is
    /// reported on stderr.
    pub(super) fn skip_unreadable(mut self) -> Self {
        self.skips_unreadable = true;
        self
    }

    /// Returns the next node, or `None` when the walk is complete.
    pub(super) async fn next(&mut self) -> Result<Option<Node>, Failure> {
        loop {
            match self.stack.pop() {
                None => return Ok(None),
                Some(Pending::Fetched(node)) => return Ok(Some(node)),
                Some(unfetched) => {
                    self.stack.push(unfetched);
                    self.fetch_more().await?;
                }
            }
        }
    }

    /// Returns the next node and any prefetched nodes that follow it, up to the batch limits.
    ///
    /// Returns an empty batch when the walk is complete.
    pub(super) async fn next_batch(&mut self) -> Result<Vec<Node>, Failure> {
        let mut batch: Vec<_> = self.next().await?.into_iter().collect();
        let mut bytes: usize = batch.iter().map(Node::data_len).sum();
        while batch.len() < MAX_BATCH_NODES
            && let Some(Pending::Fetched(node)) = self.stack.last()
            && bytes + node.data_len() <= MAX_BATCH_BYTES
            && let Some(Pending::Fetched(node)) = self.stack.pop()
        {
            bytes += node.data_len();
            batch.push(node);
        }
        Ok(batch)
    }

    /// Skips the descendants of the last visited node. `depth` must be that node's depth.
    pub(super) fn skip_subtree(&mut self, depth: usize) {
        let is_descendant = |entry: &Pending| match entry {
            Pending::Unfetched {
                depth: entry_depth, ..
            }
            | Pending::Fetched(Node {
                depth: entry_depth, ..
            }) => *entry_depth > depth,
        };
        while self.stack.last().is_some_and(is_descendant) {
            self.stack.pop();
        }
    }

    /// Fetches the next pending paths with pipelined requests, and pushes their children on the
    /// stack.
    async fn fetch_more(&mut self) -> Result<(), Failure> {
        let (mut entries, mut paths) = (Vec::new(), Vec::new());
        while paths.len() < MAX_CONCURRENT_REQUESTS
            && let Some(entry) = self.stack.pop()
        {
            if let Pending::Unfetched { path, .. } = &entry {
                paths.push(path.clone());
            }
            entries.push(entry);
        }
        let requests = paths
            .iter()
            .map(|path| self.client.get_children(path).send());
        let mut replies = join_all(requests).await.into_iter();
        let mut skipped = Vec::new();
        while let Some(entry) = entries.pop() {
            let Pending::Unfetched { path, depth } = entry else {
                self.stack.push(entry);
                continue;
            };
            let mut children = match replies
                .next_back()
                .expect("there is one reply per unfetched path")
            {
                Ok(children) => children,
                Err(error) if error.is_no_node() && depth > 0 => continue,
                Err(error) if self.skips_unreadable && error.is_no_auth() => {
                    skipped.push(Failure::from(error));
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            if depth < self.max_depth {
                children
                    .names
                    .sort_unstable_by(|left, right| right.cmp(left));
                let parent = path.trim_end_matches('/');
                let names = children.names.into_iter();
                let children = names.map(|name| format!("{parent}/{name}"));
                let children = children.filter(|child| Some(&**child) != self.excluded_path);
                let depth = depth + 1;
                self.stack
                    .extend(children.map(|path| Pending::Unfetched { path, depth }));
            }
            self.stack.push(Pending::Fetched(Node {
                path,
                depth,
                stat: children.stat,
            }));
        }
        self.has_skipped |= !skipped.is_empty();
        for failure in skipped.iter().rev() {
            failure.report();
        }
        Ok(())
    }
}
