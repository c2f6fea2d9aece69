//! The children of a path with their data, kept equal to what the server has.
//!
//! One persistent recursive watch says which children to read again. After a lost connection, and in a new session, all are read
//! again and compared with what was known, so that no change is missed. This file does not know what the children stand for.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, Waker};

use zk_client::{Client, Error, ErrorKind, EventKind, NodeData, WatchedEvent};
use zk_proto::{ZPath, ZPathBuf};

use super::attempt_error::AttemptError;
use super::persistent_watch::{ManagedWatch, WatchScope};

/// How many children are read in one request: with data as long as servers take, the answer is still one that clients take.
const MAX_BATCH_NODES: usize = 32;

/// By name.
pub(crate) type ChildMap = BTreeMap<String, NodeData>;

/// Reads all children; there are none where the path is missing.
///
/// # Cancellation
///
/// Safe.
pub(crate) async fn read_children(client: &Client, path: ZPath<'_>) -> Result<ChildMap, Error> {
    read_all(client, path, Error::is_no_node).await
}

/// The same, without those that this client may not read, or cannot decompress.
///
/// # Cancellation
///
/// Safe.
#[cfg(feature = "discovery")]
pub(crate) async fn read_readable_children(
    client: &Client,
    path: ZPath<'_>,
) -> Result<ChildMap, Error> {
    let should_skip = |error: &Error| {
        let is_unreadable = error.code() == Some(zk_client::ErrorCode::NO_AUTH)
            || matches!(error.kind(), ErrorKind::BadGzip(_));
        if is_unreadable {
            tracing::warn!(%error, "it is left out");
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

/// Those of them that are there.
async fn read_named(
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
            // One at a time: each of them may be short enough.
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

/// The path of a child.
pub(crate) fn child_path(parent: ZPath<'_>, name: &str) -> String {
    let parent = if parent.is_root() {
        ""
    } else {
        parent.as_str()
    };
    format!("{parent}/{name}")
}

/// Follows the children of a path.
#[derive(Debug)]
pub(crate) struct ChildrenCache {
    client: Client,
    watch: ManagedWatch,
    /// What was read last; `None` before the first time.
    cached: Option<ChildMap>,
    /// Everything is to be read again.
    all_stale: bool,
    /// These children are.
    stale: BTreeSet<String>,
}

/// What is different from the last time.
#[derive(Debug, Default)]
pub(crate) struct ChildrenDiff {
    pub(crate) added: Vec<String>,
    /// With other data, or deleted and made again.
    pub(crate) changed: Vec<String>,
    /// As they were.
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
    /// Nothing is sent yet. `client` must be one that waits for a connection.
    pub(crate) fn new(client: Client, path: ZPathBuf) -> Self {
        Self {
            watch: ManagedWatch::new(client.clone(), WatchScope::recursive(path)),
            client,
            cached: None,
            // The first event is a gap.
            all_stale: false,
            stale: BTreeSet::new(),
        }
    }

    pub(crate) fn path(&self) -> ZPath<'_> {
        self.watch.path()
    }

    /// What was read last.
    pub(crate) fn cached(&self) -> impl Iterator<Item = (&String, &NodeData)> {
        self.cached.iter().flatten()
    }

    /// Waits until there is a difference. The first time returns as soon as the children are read, with or without any.
    ///
    /// # Cancellation
    ///
    /// Safe.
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

    /// Reads what is stale.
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

    /// Notes all that has come already: it is answered by one read.
    fn drain_events(&mut self) -> Result<(), AttemptError> {
        let mut cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(event)) = self.watch.poll_next(&mut cx) {
            self.on_event(event?);
        }
        Ok(())
    }

    /// Notes what an event makes stale.
    fn on_event(&mut self, event: WatchedEvent) {
        if event.kind == EventKind::Gap {
            self.all_stale = true;
            return;
        }
        // Events of the path itself and of what is further below change no child.
        let prefix = child_path(self.path(), "");
        let name = event.path.as_str().strip_prefix(&prefix);
        if let Some(name) = name.filter(|name| !name.is_empty() && !name.contains('/')) {
            self.stale.insert(name.to_owned());
        }
    }
}
