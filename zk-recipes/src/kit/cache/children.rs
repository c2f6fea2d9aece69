//! A cache of a node's children and their data.
//!
//! The cache uses a single persistent recursive watch to detect which children have changed. After
//! a reconnect or a session change, it re-reads all children and compares them with the cached
//! copies, so no change is missed. Node data is treated as opaque bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, Waker};

use zk_client::{Client, Error, ErrorKind, EventKind, NodeData, WatchedEvent};
use zk_proto::{ZPath, ZPathBuf};

use crate::kit::cache::persistent_watch::{ManagedWatch, WatchScope};
use crate::kit::session::attempt_error::AttemptError;

/// The maximum number of children to read in one multi-read request.
///
/// This keeps the reply within the client's size limit, even if every node has the maximum data
/// size.
pub(crate) const MAX_BATCH_NODES: usize = 32;

/// Child nodes, keyed by name.
pub(crate) type ChildMap = BTreeMap<String, NodeData>;

/// Reads all children of `path` with their data. Returns an empty map if `path` does not exist.
///
/// # Cancellation
///
/// Cancel safe.
pub(crate) async fn read_children(client: &Client, path: ZPath<'_>) -> Result<ChildMap, Error> {
    read_all(client, path, Error::is_no_node).await
}

/// Like [`read_children`], but skips children that fail with `NoAuth`, cannot be decompressed or
/// exceed the reply size limit.
///
/// # Cancellation
///
/// Cancel safe.
pub(crate) async fn read_readable_children(
    client: &Client,
    path: ZPath<'_>,
) -> Result<ChildMap, Error> {
    let should_skip = |error: &Error| {
        let is_unreadable = error.code() == Some(zk_client::ErrorCode::NO_AUTH)
            || matches!(
                error.kind(),
                ErrorKind::BadGzip(_) | ErrorKind::ReplyTooLarge { .. }
            );
        if is_unreadable {
            tracing::warn!(%error, "skipping unreadable child node");
        }
        is_unreadable || error.is_no_node()
    };
    read_all(client, path, should_skip).await
}

async fn read_all(
    client: &Client,
    path: ZPath<'_>,
    should_skip: impl Fn(&Error) -> bool,
) -> Result<ChildMap, Error> {
    let names = match client.get_children(path).send().await {
        Ok(children) => children.names,
        Err(error) if error.is_no_node() => Vec::new(),
        Err(error) => return Err(error),
    };
    read_named(client, path, names, should_skip).await
}

/// Reads the children listed in `names`, in batches.
///
/// If a read fails and `should_skip` returns `true` for the error, that child is omitted from the
/// result.
pub(crate) async fn read_named(
    client: &Client,
    path: ZPath<'_>,
    names: impl IntoIterator<Item = String>,
    should_skip: impl Fn(&Error) -> bool,
) -> Result<ChildMap, Error> {
    let mut found = ChildMap::new();
    let mut names = names.into_iter().peekable();
    while names.peek().is_some() {
        let mut reads = client.multi_read();
        let batch: Vec<_> = names
            .by_ref()
            .take(MAX_BATCH_NODES)
            .map(|name| (reads.get_data(child_path(path, &name)), name))
            .collect();
        let results = match reads.commit().await {
            // The reply exceeded the size limit, so read the children one at a time.
            Err(error) if matches!(error.kind(), ErrorKind::ReplyTooLarge { .. }) => None,
            results => Some(results?),
        };
        for (read, name) in batch {
            let node = match &results {
                Some(results) => results.get(read).cloned(),
                None => client.get_data(child_path(path, &name)).await,
            };
            match node {
                Ok(node) => drop(found.insert(name, node)),
                Err(error) if should_skip(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(found)
}

pub(crate) fn child_path(parent: ZPath<'_>, name: &str) -> String {
    let parent = if parent.is_root() {
        ""
    } else {
        parent.as_str()
    };
    format!("{parent}/{name}")
}

/// A cache of a node's children, kept up to date by a watch.
#[derive(Debug)]
pub(crate) struct ChildrenCache {
    client: Client,
    watch: ManagedWatch,
    /// The cached children, or `None` before the first read.
    cached: Option<ChildMap>,
    /// Whether all children must be re-read.
    all_stale: bool,
    /// The names of the children that must be re-read.
    stale: BTreeSet<String>,
}

/// The changes to the children since the previous read.
#[derive(Debug, Default)]
pub(crate) struct ChildrenDiff {
    pub(crate) added: Vec<String>,
    /// Children that were modified, or deleted and re-created.
    pub(crate) changed: Vec<String>,
    /// Deleted children, with their last known data.
    pub(crate) removed: ChildMap,
}

impl ChildrenDiff {
    fn between(before: &ChildMap, after: &ChildMap) -> Self {
        let mut diff = Self::default();
        for (name, node) in after {
            match before.get(name).map(|before| before.stat.mzxid) {
                None => diff.added.push(name.clone()),
                Some(mzxid) if mzxid != node.stat.mzxid => diff.changed.push(name.clone()),
                Some(_) => {}
            }
        }
        let removed = before.iter().filter(|(name, _)| !after.contains_key(*name));
        diff.removed = removed
            .map(|(name, node)| (name.clone(), node.clone()))
            .collect();
        diff
    }

    fn is_empty(&self) -> bool {
        self.added.is_empty() && self.changed.is_empty() && self.removed.is_empty()
    }
}

impl ChildrenCache {
    /// Creates the cache without sending any requests.
    ///
    /// `client` must be configured to retry requests indefinitely on connection loss.
    pub(crate) fn new(client: Client, path: ZPathBuf) -> Self {
        Self {
            watch: ManagedWatch::new(client.clone(), WatchScope::recursive(path)),
            client,
            cached: None,
            // The watch's first event is a `Gap`, which triggers the initial read.
            all_stale: false,
            stale: BTreeSet::new(),
        }
    }

    pub(crate) fn path(&self) -> ZPath<'_> {
        self.watch.path()
    }

    /// Returns the children as of the last read.
    pub(crate) fn cached(&self) -> impl Iterator<Item = (&String, &NodeData)> {
        self.cached.iter().flatten()
    }

    /// Waits for the children to change.
    ///
    /// The first call returns after the initial read, even if there are no children.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<ChildrenDiff, AttemptError> {
        loop {
            if !self.all_stale && self.stale.is_empty() {
                let event = std::future::poll_fn(|cx| self.watch.poll_next(cx)).await;
                self.on_event(event.ok_or(AttemptError::Closed)??);
            }
            self.drain_events()?;
            if !self.all_stale && self.stale.is_empty() {
                continue;
            }
            match self.refresh().await {
                Ok(Some(diff)) => return Ok(diff),
                Ok(None) => {}
                Err(error) if error.is_transient() => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Re-reads the stale children. Returns `None` if nothing changed since the previous read.
    async fn refresh(&mut self) -> Result<Option<ChildrenDiff>, Error> {
        let (client, path) = (&self.client, self.watch.path());
        let after = match &self.cached {
            Some(cached) if !self.all_stale => {
                let read =
                    read_named(client, path, self.stale.iter().cloned(), Error::is_no_node).await?;
                let unchanged = cached
                    .iter()
                    .filter(|(name, _)| !self.stale.contains(*name))
                    .map(|(name, node)| (name.clone(), node.clone()));
                unchanged.chain(read).collect()
            }
            _ => read_children(client, path).await?,
        };
        self.all_stale = false;
        self.stale.clear();
        let is_first = self.cached.is_none();
        let before = self.cached.take().unwrap_or_default();
        let diff = ChildrenDiff::between(&before, &after);
        self.cached = Some(after);
        Ok((is_first || !diff.is_empty()).then_some(diff))
    }

    /// Processes all buffered watch events, so that they can be handled with a single refresh.
    fn drain_events(&mut self) -> Result<(), AttemptError> {
        let mut cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(event)) = self.watch.poll_next(&mut cx) {
            self.on_event(event?);
        }
        Ok(())
    }

    /// Marks the children affected by `event` as stale.
    fn on_event(&mut self, event: WatchedEvent) {
        if event.kind == EventKind::Gap {
            self.all_stale = true;
            return;
        }
        // Ignore events for the parent itself and for deeper descendants.
        let prefix = child_path(self.path(), "");
        let name = event.path.as_str().strip_prefix(&prefix);
        if let Some(name) = name.filter(|name| !name.is_empty() && !name.contains('/')) {
            self.stale.insert(name.to_owned());
        }
    }
}
