//! Helpers that compare a cache and its change stream with the server's data tree.

use std::collections::BTreeMap;

use testkit::wait::with_timeout;
use zk_client::Client;
use zk_recipes::Error;
use zk_recipes::cache::{CacheChange, CacheSnapshot, CachedNode};
use zk_recipes::stream::Changes;

/// The `czxid`, `mzxid` and data of each node, keyed by path.
pub type Nodes = BTreeMap<String, (i64, i64, Vec<u8>)>;

fn node_state(node: &CachedNode) -> (i64, i64, Vec<u8>) {
    let stat = node.stat();
    (stat.czxid.0, stat.mzxid.0, node.data().to_vec())
}

/// Reads the subtree at `root` from the server, one node at a time.
///
/// # Panics
/// If a request fails.
pub async fn server_nodes(client: &Client, root: &str) -> Nodes {
    client.sync(root).await.expect("sync should succeed");
    let (mut nodes, mut pending) = (Nodes::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        let node = match client.get_data(&path).await {
            Ok(node) => node,
            Err(error) if error.is_no_node() => continue,
            Err(error) => panic!("{error}"),
        };
        let children = client
            .get_children(&path)
            .await
            .expect("get_children should succeed");
        let names = children.names.into_iter();
        pending.extend(names.map(|name| format!("{path}/{name}")));
        let stat = node.stat;
        nodes.insert(path, (stat.czxid.0, stat.mzxid.0, node.data.to_vec()));
    }
    nodes
}

/// Returns the nodes in a cache snapshot.
#[must_use]
pub fn snapshot_nodes(snapshot: &CacheSnapshot) -> Nodes {
    let nodes = snapshot.iter();
    nodes
        .map(|node| (node.path().to_string(), node_state(&node)))
        .collect()
}

/// Reconstructs a cache's contents by replaying its change stream.
#[derive(Debug)]
pub struct ChangeReplayer {
    changes: Changes<Result<CacheChange, Error>>,
    /// The cache contents after all changes applied so far.
    pub nodes: Nodes,
    /// Whether the cache is live. A `Live` change sets this flag, and a `Stale` change clears it.
    pub is_live: bool,
    /// A log of the applied changes. Entries look like `+ /a` (created), `= /a` (changed), `- /a`
    /// (deleted), `stale` or `live`.
    pub events: Vec<String>,
}

impl ChangeReplayer {
    /// Creates an empty replayer. `changes` must be a new stream that has not been read from.
    #[must_use]
    pub fn new(changes: Changes<Result<CacheChange, Error>>) -> Self {
        Self {
            changes,
            nodes: Nodes::new(),
            is_live: false,
            events: Vec::new(),
        }
    }

    /// Waits for the next change and applies it.
    ///
    /// # Panics
    /// If the change is inconsistent with earlier ones, or on timeout.
    pub async fn apply_next(&mut self) {
        let change = with_timeout(self.changes.next()).await;
        let change = change
            .expect("the change stream should not end")
            .expect("the cache should not fail");
        let path = |node: &CachedNode| node.path().to_string();
        self.events.push(match &change {
            CacheChange::Created(node) => {
                let before = self.nodes.insert(path(node), node_state(node));
                assert_eq!(before, None, "{change:?}");
                format!("+ {}", path(node))
            }
            CacheChange::Changed { old, new } => {
                assert_eq!(path(old), path(new));
                let before = self.nodes.insert(path(new), node_state(new));
                assert_eq!(before, Some(node_state(old)), "{change:?}");
                format!("= {}", path(new))
            }
            CacheChange::Deleted(node) => {
                assert_eq!(self.nodes.remove(&path(node)), Some(node_state(node)));
                format!("- {}", path(node))
            }
            CacheChange::Stale => {
                assert!(self.is_live, "received Stale while the cache was not live");
                self.is_live = false;
                "stale".to_owned()
            }
            CacheChange::Live => {
                assert!(!self.is_live, "received Live while the cache was live");
                self.is_live = true;
                "live".to_owned()
            }
            _ => panic!("unexpected {change:?}"),
        });
    }

    /// Applies changes until the cache is live, then drains and returns the recorded events.
    pub async fn wait_live(&mut self) -> Vec<String> {
        while !self.is_live {
            self.apply_next().await;
        }
        std::mem::take(&mut self.events)
    }

    /// Applies changes until the cache is live and matches `nodes`, then drains and returns the
    /// recorded events.
    pub async fn wait_for_nodes(&mut self, nodes: &Nodes) -> Vec<String> {
        while self.nodes != *nodes || !self.is_live {
            self.apply_next().await;
        }
        std::mem::take(&mut self.events)
    }

    /// Like [`wait_for_nodes`](Self::wait_for_nodes), for the server's current subtree at `root`.
    pub async fn catch_up(&mut self, client: &Client, root: &str) -> Vec<String> {
        self.wait_for_nodes(&server_nodes(client, root).await).await
    }
}
