//! `Walk`: a node and all below it, each before its children, and the children of a node in the order of their names.
//!
//! So that trees of any size can be walked, only what lies ahead is kept: names that are not read yet, and the nodes that were read with
//! them. Nodes that vanish meanwhile are left out.

use futures_util::future::join_all;
use zk_client::{Client, Error, ErrorCode, Stat};

use crate::failure::Failure;

/// How many nodes are asked for at the same time.
const MAX_CONCURRENT_REQUESTS: usize = 256;
/// Whoever wants the data of all nodes of a batch asks for so many at the same time.
pub(super) const MAX_BATCH_NODES: usize = 64;
/// How many bytes of data the nodes of a batch have together, unless there is only one.
pub(super) const MAX_BATCH_BYTES: usize = 4 << 20;
/// ZooKeeper's own nodes, which are another ensemble's own, too.
const SYSTEM_PATH: &str = "/zookeeper";

/// A node that was reached.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) path: String,
    /// How many levels it is below the topmost one.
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

/// What was not reached yet.
enum Pending {
    Unfetched { path: String, depth: usize },
    Fetched(Node),
}

/// A tree that is read as it is walked.
pub(super) struct Walk<'a> {
    client: &'a Client,
    max_depth: usize,
    excluded_path: Option<&'static str>,
    skips_unreadable: bool,
    /// Whether a node was left out because it may not be read.
    pub(super) has_skipped: bool,
    /// The next one is the last.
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

    /// Only so many levels below the topmost node.
    pub(super) fn max_depth(mut self, max_depth: Option<usize>) -> Self {
        self.max_depth = max_depth.unwrap_or(usize::MAX);
        self
    }

    /// Leaves out the nodes of ZooKeeper itself. Behind a chroot a node of that name is one like the others.
    pub(super) fn skip_system_nodes(mut self, chroot: Option<&str>) -> Self {
        self.excluded_path = chroot.is_none().then_some(SYSTEM_PATH);
        self
    }

    /// Leaves out nodes that may not be read, with all below them, and tells each on standard error. Without this the walk ends there.
    pub(super) fn skip_unreadable(mut self) -> Self {
        self.skips_unreadable = true;
        self
    }

    /// The next node; nothing at the end.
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

    /// The next node, and those behind it that are there already, up to what can be read in one go; nothing at the end.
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

    /// Goes on behind all that is below the node that was reached last, which is so many levels deep.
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

    /// Reads the nodes that come next, so that the first one is read, or gone.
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
            let mut children = match replies.next_back().expect("one for each name") {
                Ok(children) => children,
                Err(error) if error.is_no_node() && depth > 0 => continue,
                Err(error) if self.skips_unreadable && is_no_auth(&error) => {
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

fn is_no_auth(error: &Error) -> bool {
    error.code() == Some(ErrorCode::NO_AUTH)
}
