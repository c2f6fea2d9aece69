//! What tests of caches share: the truth, which another client reads, and a reader that applies all it is told.

use std::collections::BTreeMap;

use testkit::wait::with_timeout;
use zk_client::Client;
use zk_recipes::{CacheChange, CacheChanges, CacheSnapshot, CachedNode};

/// Nodes by path: what created them, what wrote them last, and their data.
pub type Nodes = BTreeMap<String, (i64, i64, Vec<u8>)>;

fn node_state(node: &CachedNode) -> (i64, i64, Vec<u8>) {
    let stat = node.stat();
    (stat.czxid.0, stat.mzxid.0, node.data().to_vec())
}

/// What the server has at `root` and below, read node by node.
///
/// # Panics
/// When the server cannot be asked.
pub async fn server_nodes(client: &Client, root: &str) -> Nodes {
    client.sync(root).await.expect("an answer");
    let (mut nodes, mut pending) = (Nodes::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        let node = match client.get_data(&path).await {
            Ok(node) => node,
            Err(error) if error.is_no_node() => continue,
            Err(error) => panic!("{error}"),
        };
        let children = client.get_children(&path).await.expect("an answer");
        let names = children.names.into_iter();
        pending.extend(names.map(|name| format!("{path}/{name}")));
        let stat = node.stat;
        nodes.insert(path, (stat.czxid.0, stat.mzxid.0, node.data.to_vec()));
    }
    nodes
}

/// What a snapshot has.
#[must_use]
pub fn snapshot_nodes(snapshot: &CacheSnapshot) -> Nodes {
    let nodes = snapshot.iter();
    nodes
        .map(|node| (node.path().to_string(), node_state(&node)))
        .collect()
}

/// Somebody who knows only what a stream has told him.
#[derive(Debug)]
pub struct ChangeReplayer {
    changes: CacheChanges,
    /// What he knows.
    pub nodes: Nodes,
    /// Whether that is all, as he was told.
    pub is_live: bool,
    /// What he was told, in words.
    pub events: Vec<String>,
}

impl ChangeReplayer {
    /// Reads a stream from its beginning.
    #[must_use]
    pub fn new(changes: CacheChanges) -> Self {
        Self {
            changes,
            nodes: Nodes::new(),
            is_live: false,
            events: Vec::new(),
        }
    }

    /// Applies the next change.
    ///
    /// # Panics
    /// When it does not fit what is known, or when there is none in time.
    pub async fn apply_next(&mut self) {
        let change = with_timeout(self.changes.next()).await;
        let change = change.expect("a change").expect("no error");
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
                assert!(std::mem::take(&mut self.is_live), "it is said once");
                "stale".to_owned()
            }
            CacheChange::Live => {
                assert!(
                    !std::mem::replace(&mut self.is_live, true),
                    "it is said once"
                );
                "live".to_owned()
            }
        });
    }

    /// Reads until everything was told; returns what was said.
    pub async fn wait_live(&mut self) -> Vec<String> {
        while !self.is_live {
            self.apply_next().await;
        }
        std::mem::take(&mut self.events)
    }

    /// Reads until he knows these.
    pub async fn wait_for_nodes(&mut self, nodes: &Nodes) -> Vec<String> {
        while self.nodes != *nodes || !self.is_live {
            self.apply_next().await;
        }
        std::mem::take(&mut self.events)
    }
}
