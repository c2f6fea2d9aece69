//! Which events a client is due (I10). A server keeps the same in its own way; here it is plain sets, and the changes of the [`History`].

use std::collections::BTreeSet;

use zk_proto::Zxid;
use zk_proto::session::EventType;

use super::history::{Change, ChangeKind, History, parent};

/// An event: what has happened, and where.
pub type Event = (EventType, String);

/// What one client watches.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Watches {
    /// Nodes that were there, until they change.
    pub data: BTreeSet<String>,
    /// Nodes that were not there, until they are.
    pub exist: BTreeSet<String>,
    /// Lists of children, until they change.
    pub child: BTreeSet<String>,
    /// Nodes and their lists, for good.
    pub persistent: BTreeSet<String>,
    /// Nodes and all below them, for good.
    pub recursive: BTreeSet<String>,
}

impl Watches {
    /// Whether it is nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let [data, exist, child] = [&self.data, &self.exist, &self.child];
        let no_one_shot = data.is_empty() && exist.is_empty() && child.is_empty();
        no_one_shot && self.persistent.is_empty() && self.recursive.is_empty()
    }

    /// An event has come: it uses up what waited for it.
    pub fn remove_triggered(&mut self, kind: EventType, path: &str) {
        if kind != EventType::NODE_CHILDREN_CHANGED {
            self.data.remove(path);
            self.exist.remove(path);
        }
        if [EventType::NODE_CHILDREN_CHANGED, EventType::NODE_DELETED].contains(&kind) {
            self.child.remove(path);
        }
    }

    /// The events that a change is due, in their order.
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

    /// A client that has seen everything up to `since` watches the same at another connection, where `now` is reached. Returns what it has
    /// missed; what waits for that waits no more. Nobody is told what persistent watches have missed.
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
