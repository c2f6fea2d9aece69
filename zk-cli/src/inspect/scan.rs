//! A breadth-first traversal with fixed limits, which is safe to run on a tree of any size.
//!
//! Unlike the complete traversal behind `zk find`, it prefers shallow nodes and reports what it
//! left out.

use std::collections::VecDeque;

use futures_util::future::join_all;
use zk_client::{Client, Error, ErrorKind};

use super::{child_path, is_no_auth};

/// The maximum number of nodes that a scan lists.
const MAX_NODES: usize = 5_000;
/// The maximum number of children of one node that a scan visits, so that one large node cannot use
/// up [`MAX_NODES`].
const MAX_VISITED_CHILDREN: usize = 1_000;
/// The number of listed names at which a scan stops.
const MAX_NAMES: usize = 500_000;
/// The maximum number of requests in flight.
const BATCH_NODES: usize = 16;

/// The children of a visited node, in no particular order.
#[derive(Debug)]
pub(crate) struct Listing {
    pub(crate) path: String,
    pub(crate) names: Vec<String>,
}

/// How much of the tree a scan has seen, and at what cost.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Coverage {
    pub(crate) nodes: usize,
    pub(crate) names: usize,
    pub(crate) requests: usize,
    /// The number of subtrees that were skipped because of `NoAuth`.
    pub(crate) denied: usize,
    /// Whether a limit kept the scan from visiting some nodes.
    pub(crate) is_truncated: bool,
}

/// A traversal that visits only the children that the caller [selects](Self::descend).
pub(crate) struct Scan<'a> {
    client: &'a Client,
    pending: VecDeque<String>,
    coverage: Coverage,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(client: &'a Client, root: &str) -> Self {
        Self {
            client,
            pending: [root.to_owned()].into(),
            coverage: Coverage::default(),
        }
    }

    /// Lists the next nodes. Returns `None` once the scan is complete or has reached a limit.
    pub(crate) async fn next_batch(&mut self) -> Result<Option<Vec<Listing>>, Error> {
        if self.pending.is_empty() || self.coverage.names >= MAX_NAMES {
            return Ok(None);
        }
        let count = self.pending.len().min(BATCH_NODES);
        let paths: Vec<_> = self.pending.drain(..count).collect();
        let mut requests = Vec::new();
        for path in &paths {
            requests.push(self.client.get_children(path).send());
        }
        let replies = join_all(requests).await;
        self.coverage.nodes += count;
        self.coverage.requests += count;
        let mut listings = Vec::new();
        for (path, reply) in paths.into_iter().zip(replies) {
            match reply {
                Ok(children) => {
                    let names = children.names;
                    self.coverage.names += names.len();
                    listings.push(Listing { path, names });
                }
                Err(error) if error.is_no_node() && path != "/" => {}
                Err(error) if is_no_auth(&error) => self.coverage.denied += 1,
                Err(error) if matches!(error.kind(), ErrorKind::ReplyTooLarge { .. }) => {
                    // The server sent the whole reply, so the scan has cost enough.
                    self.coverage.names += MAX_NAMES;
                    self.coverage.is_truncated = true;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Some(listings))
    }

    /// Adds the children for which `select` returns `true` to the scan, up to the limits.
    pub(crate) fn descend(&mut self, listing: &Listing, select: impl Fn(&str) -> bool) {
        let room = MAX_NODES.saturating_sub(self.coverage.nodes + self.pending.len());
        let mut names = listing.names.iter().filter(|name| select(name));
        let visited = names.by_ref().take(room.min(MAX_VISITED_CHILDREN));
        self.pending
            .extend(visited.map(|name| child_path(&listing.path, name)));
        self.coverage.is_truncated |= names.next().is_some();
    }

    pub(crate) fn coverage(&self) -> Coverage {
        Coverage {
            is_truncated: self.coverage.is_truncated || !self.pending.is_empty(),
            ..self.coverage
        }
    }
}
