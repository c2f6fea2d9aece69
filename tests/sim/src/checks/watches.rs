//! A reference model of watches (I10).
//!
//! It derives the events that a client should receive from the changes in the [`History`], using
//! plain sets of paths instead of the server's watch tables.

use std::collections::BTreeSet;

use zk_proto::Zxid;
use zk_proto::session::EventType;

use super::history::{Change, ChangeKind, History, parent};

/// A watch event's type and path.
pub type Event = (EventType, String);

/// The paths that a client is watching, grouped by watch type.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Watches {
    /// One-shot watches on existing nodes.
    pub data: BTreeSet<String>,
    /// One-shot watches on nodes that do not exist yet.
    pub exist: BTreeSet<String>,
    /// One-shot watches on a node's children.
    pub child: BTreeSet<String>,
    /// Persistent, non-recursive watches. Each fires when its node is created, changed or deleted,
    /// and when a child is added or removed.
    pub persistent: BTreeSet<String>,
    /// Persistent recursive watches on a subtree.
    pub recursive: BTreeSet<String>,
}

impl Watches {
    /// Returns whether there are no watches.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let [data, exist, child] = [&self.data, &self.exist, &self.child];
        let no_one_shot = data.is_empty() && exist.is_empty() && child.is_empty();
        no_one_shot && self.persistent.is_empty() && self.recursive.is_empty()
    }

    /// Removes the one-shot watches that are triggered by an event of type `kind` on `path`.
    pub fn remove_triggered(&mut self, kind: EventType, path: &str) {
        if kind != EventType::NODE_CHILDREN_CHANGED {
            self.data.remove(path);
            self.exist.remove(path);
        }
        if [EventType::NODE_CHILDREN_CHANGED, EventType::NODE_DELETED].contains(&kind) {
            self.child.remove(path);
        }
    }

    /// Fires the watches triggered by `change`, and appends the resulting events to `events` in
    /// delivery order.
    pub fn trigger(&mut self, change: &Change, events: &mut Vec<Event>) {
        if self.is_empty() {
            return;
        }
        let path = &*change.path;
        let kind = match change.kind {
            ChangeKind::Created => EventType::NODE_CREATED,
            ChangeKind::Deleted => EventType::NODE_DELETED,
            ChangeKind::DataChanged => EventType::NODE_DATA_CHANGED,
        };
        let is_below = |root: &String| {
            let rest = path.strip_prefix(root.as_str());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let is_watched = self.data.contains(path)
            || self.exist.contains(path)
            || self.persistent.contains(path)
            || change.kind == ChangeKind::Deleted && self.child.contains(path)
            || self.recursive.iter().any(is_below);
        if is_watched {
            self.remove_triggered(kind, path);
            events.push((kind, path.to_owned()));
        }
        let parent_path = parent(path);
        let changes_children = change.kind != ChangeKind::DataChanged;
        if changes_children
            && (self.child.remove(parent_path) || self.persistent.contains(parent_path))
        {
            events.push((EventType::NODE_CHILDREN_CHANGED, parent_path.to_owned()));
        }
    }

    /// Models a `setWatches` request. `since` is the last zxid that the client saw, and `now` is
    /// the current zxid of the member that it reconnects to.
    ///
    /// Returns the events that the client missed, and removes the one-shot watches that fired.
    /// Missed events are not replayed for persistent watches.
    pub fn restore(&mut self, history: &History, since: Zxid, now: Zxid) -> Vec<Event> {
        let mut missed = Vec::new();
        for path in &self.data {
            match history.node(path, now) {
                None => missed.push((EventType::NODE_DELETED, path.clone())),
                Some(node) if node.mzxid > since => {
                    missed.push((EventType::NODE_DATA_CHANGED, path.clone()));
                }
                Some(_) => {}
            }
        }
        for path in &self.exist {
            if history.node(path, now).is_some() {
                missed.push((EventType::NODE_CREATED, path.clone()));
            }
        }
        for path in &self.child {
            if history.node(path, now).is_none() {
                missed.push((EventType::NODE_DELETED, path.clone()));
            } else if history.children(path, now).pzxid > since {
                missed.push((EventType::NODE_CHILDREN_CHANGED, path.clone()));
            }
        }
        for (kind, path) in &missed {
            self.remove_triggered(*kind, path);
        }
        missed
    }
}
