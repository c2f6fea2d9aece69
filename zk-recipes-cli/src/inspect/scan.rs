//! A resumable traversal with bounded memory, which is safe to run on a tree of any size.
//!
//! Unlike the traversal behind `zk find`, it visits small subtrees before large ones, whatever
//! their depth. Locks usually live in a small subtree next to the bulk of the data.

use std::collections::BTreeMap;

use tokio::sync::{Mutex, MutexGuard};
use zk_client::{Client, Error, ErrorCode, ErrorKind};

use super::child_path;
use super::coverage::{Coverage, is_too_large};

/// The limits on the nodes listed per request, and on the total length of their paths. By
/// default, a server refuses more nodes.
const MAX_BATCH_NODES: usize = 1_000;
const MAX_BATCH_BYTES: usize = 128 << 10;
/// The size of a reply above which the next batch is smaller.
const TARGET_REPLY_BYTES: usize = 256 << 10;
/// The size of the unvisited names above which a large node is listed again when its turn comes.
const RELIST_BYTES: usize = 1 << 20;
const MIN_RELISTED_BYTES: usize = 1 << 10;
/// The size of the unvisited names above which the scan finishes subtrees before it starts others.
const DEPTH_FIRST_BYTES: usize = 2 << 20;
/// The size of the unvisited names above which the scan skips subtrees.
const MAX_PENDING_BYTES: usize = 10 << 20;

/// Waits until no other listing is being decoded.
///
/// A decoded listing can take over ten times the size of its reply.
pub(super) async fn listing_turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::const_new(());
    TURN.lock().await
}

/// Child names in one allocation, each followed by a slash.
#[derive(Debug, Default)]
pub(crate) struct Names {
    text: String,
    count: usize,
}

impl Names {
    pub(crate) fn new(names: &[String]) -> Self {
        let mut text = String::with_capacity(names.iter().map(|name| name.len() + 1).sum());
        text.extend(names.iter().flat_map(|name| [name, "/"]));
        let count = names.len();
        Self { text, count }
    }

    /// Lists the children of `path` in sorted order.
    pub(crate) async fn read(client: &Client, path: &str) -> Result<Self, Error> {
        let _turn = listing_turn().await;
        let mut names = client.get_children(path).await?.names;
        names.sort_unstable();
        Ok(Self::new(&names))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> + Clone {
        self.text.split_terminator('/')
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.iter().any(|other| other == name)
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn bytes(&self) -> usize {
        self.text.len()
    }
}

/// The children of a visited node.
#[derive(Debug)]
pub(crate) struct Listing {
    pub(crate) path: String,
    pub(crate) names: Names,
}

/// The number of nodes that would be at a node's depth if all subtrees branched like its ancestors.
type Weight = u64;

struct Node {
    path: String,
    weight: Weight,
    /// Whether the node was visited before. If so, `weight` applies to its children.
    is_relisted: bool,
}

impl Node {
    fn new(path: String, weight: Weight) -> Self {
        Self {
            path,
            weight,
            is_relisted: false,
        }
    }
}

/// The children of a node that are still to be visited.
struct Pending {
    parent: String,
    /// Empty if the names were dropped to save memory.
    names: String,
    offset: usize,
}

impl Pending {
    fn bytes(&self) -> usize {
        2 * size_of::<Self>() + self.parent.len() + self.names.len()
    }
}

pub(crate) struct Scan {
    /// The node around which the scan starts.
    focus: String,
    /// The ancestors of `focus` that are still to be visited end at or before this offset.
    next_ancestor: Option<usize>,
    /// The nodes to list next, last first.
    ready: Vec<Node>,
    /// Ordered by the weight of the children, and then by the time of discovery.
    pending: BTreeMap<(Weight, usize), Pending>,
    pending_bytes: usize,
    discovered: usize,
    batch_nodes: usize,
    has_multi_read: bool,
    pub(crate) coverage: Coverage,
}

impl Scan {
    /// Creates a scan of the subtree at `root`.
    pub(crate) fn new(root: &str) -> Self {
        Self {
            focus: String::new(),
            next_ancestor: None,
            ready: vec![Node::new(root.to_owned(), 1)],
            pending: BTreeMap::new(),
            pending_bytes: 0,
            discovered: 0,
            batch_nodes: 16,
            has_multi_read: true,
            coverage: Coverage::default(),
        }
    }

    /// Creates a scan of the whole tree that starts at `focus` and at each of its ancestors.
    pub(crate) fn around(focus: &str) -> Self {
        Self {
            focus: focus.to_owned(),
            next_ancestor: (focus != "/").then_some(focus.len()),
            ..Self::new("/")
        }
    }

    /// Lists the next nodes with one request. After an error, the scan can be resumed.
    ///
    /// # Cancellation
    ///
    /// Not cancel safe. The scan must be dropped too.
    pub(crate) async fn next_batch(&mut self, client: &Client) -> Result<Vec<Listing>, Error> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < self.batch_nodes
            && let Some(node) = self.next_node(batch.is_empty())
        {
            bytes += if node.is_relisted {
                MAX_BATCH_BYTES
            } else {
                node.path.len()
            };
            if bytes > MAX_BATCH_BYTES && !batch.is_empty() {
                self.ready.push(node);
                break;
            }
            batch.push(node);
        }
        let mut coverage = self.coverage.clone();
        let replies = match list(client, &batch, &mut coverage).await {
            Ok(replies) => replies,
            Err(error) => {
                let nodes = batch.len();
                self.ready.extend(batch.into_iter().rev());
                match error.kind() {
                    ErrorKind::Server(ErrorCode::UNIMPLEMENTED) if nodes > 1 => {
                        (self.has_multi_read, self.batch_nodes) = (false, 1);
                    }
                    _ if nodes > 1 && is_too_large(&error) => self.batch_nodes = 1,
                    _ => return Err(error),
                }
                return Ok(Vec::new());
            }
        };
        self.coverage = coverage;
        let bytes: usize = replies.iter().flatten().map(Names::bytes).sum();
        if bytes > TARGET_REPLY_BYTES {
            self.batch_nodes = (batch.len() * TARGET_REPLY_BYTES / bytes).max(1);
        } else if self.has_multi_read && replies.iter().any(Option::is_some) {
            self.batch_nodes = (2 * self.batch_nodes).min(MAX_BATCH_NODES);
        }
        let mut listings = Vec::new();
        for (node, names) in batch.into_iter().zip(replies) {
            self.coverage.nodes += usize::from(!node.is_relisted);
            let Some(names) = names else { continue };
            self.add_children(&node, &names);
            if !node.is_relisted {
                listings.push(Listing {
                    path: node.path,
                    names,
                });
            }
        }
        self.coverage.is_finished =
            self.ready.is_empty() && self.pending.is_empty() && self.next_ancestor.is_none();
        Ok(listings)
    }

    fn add_children(&mut self, parent: &Node, names: &Names) {
        if names.count == 0 {
            return;
        }
        if self.pending_bytes > MAX_PENDING_BYTES {
            self.coverage.too_large += 1;
            return;
        }
        let keeps_names = parent.is_relisted
            || names.bytes() < MIN_RELISTED_BYTES
            || self.pending_bytes + names.bytes() < RELIST_BYTES;
        let pending = Pending {
            parent: parent.path.clone(),
            names: if keeps_names {
                names.text.clone()
            } else {
                String::new()
            },
            offset: 0,
        };
        let branches = if parent.is_relisted { 1 } else { names.count };
        let weight = parent.weight.saturating_mul(branches as Weight);
        self.pending_bytes += pending.bytes();
        self.discovered += 1;
        self.pending.insert((weight, self.discovered), pending);
    }

    /// Returns the next node of a batch. A relisted node is large, so it gets a batch of its own.
    fn next_node(&mut self, is_first: bool) -> Option<Node> {
        if let Some(end) = self.next_ancestor {
            let path = &self.focus[..end];
            self.next_ancestor = path.rfind('/').filter(|end| *end > 0);
            return Some(Node::new(path.to_owned(), 1));
        }
        loop {
            let mut entry = if self.pending_bytes > DEPTH_FIRST_BYTES {
                self.pending.last_entry()?
            } else if self.ready.is_empty() {
                self.pending.first_entry()?
            } else {
                return self.ready.pop();
            };
            let (weight, pending) = (entry.key().0, entry.get_mut());
            if pending.names.is_empty() {
                if !is_first {
                    return None;
                }
                self.pending_bytes -= pending.bytes();
                return Some(Node {
                    path: entry.remove().parent,
                    weight,
                    is_relisted: true,
                });
            }
            let (name, rest) = pending.names[pending.offset..].split_once('/')?;
            let path = child_path(&pending.parent, name);
            pending.offset += name.len() + 1;
            if rest.is_empty() {
                self.pending_bytes -= entry.remove().bytes();
            }
            let below = self.focus.strip_prefix(&path);
            if !below.is_some_and(|below| below.is_empty() || below.starts_with('/')) {
                return Some(Node::new(path, weight));
            }
        }
    }
}

/// Lists the nodes of `batch`. A node that is gone or was skipped has no names.
async fn list(
    client: &Client,
    batch: &[Node],
    coverage: &mut Coverage,
) -> Result<Vec<Option<Names>>, Error> {
    let replies = if let [Node { path, .. }] = batch {
        let _turn = listing_turn().await;
        let children = client.get_children(path).await;
        vec![children.map(|children| Names::new(&children.names))]
    } else {
        let mut reads = client.multi_read();
        let handles = batch.iter().map(|node| reads.get_children(&node.path));
        let handles: Vec<_> = handles.collect();
        let _turn = listing_turn().await;
        let results = reads.commit().await?;
        let names = |handle| results.get(handle).map(|names: &Vec<_>| Names::new(names));
        handles.into_iter().map(names).collect()
    };
    let replies = batch.iter().zip(replies);
    let replies = replies.map(|(node, reply)| match reply {
        Ok(names) => Ok(Some(names)),
        Err(error) if error.is_no_node() && node.path != "/" => Ok(None),
        Err(error) => coverage.skip_subtree(&node.path, error).map(|()| None),
    });
    replies.collect()
}
