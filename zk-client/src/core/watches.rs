//! The watch registry, which routes events to watchers and tracks the server's watches.
//!
//! The server has one *table* per type of watch. For each connection, a table holds at most one
//! entry per path, no matter how many local watchers there are. The registry removes that entry
//! when the last watcher is dropped, but first waits for any in-flight requests that may set the
//! watch again. One-shot watchers are removed on their first event. All paths are full server-side
//! paths.
//!
//! Servers before 3.9 store only one watch *mode* per entry, and each request overwrites it
//! (client-protocol, 8.2). On those servers, a one-shot watch would cancel a persistent watch, and
//! a recursive watch would suppress all others. The client uses these workarounds regardless of the
//! server version:
//!
//! * It does not request a one-shot watch if a persistent watch already delivers the same events.
//! * To add a persistent watch to a recursively watched path, it sets both watches in one request,
//!   with the recursive watch last.
//! * On a recursively watched path, it infers `NodeChildrenChanged` when a child is created or
//!   deleted. It skips this if the child's event has a zxid, because servers that include a zxid
//!   send both events.
//! * It does not remove a one-shot watch while the path has a persistent watch. After removing a
//!   persistent watch, it restores the path's remaining watches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use zk_proto::Zxid;
use zk_proto::jute::Ustring;
use zk_proto::session::{EventType, KeeperState, SetWatches2, WatcherType};

use super::encode::HEADER_BYTES;
use super::event::{SessionEvent, WatchKind, Watcher, WatcherId};

/// The soft limit on the total size of the paths in one `setWatches` request.
///
/// The last path in a batch may push the total over this limit (client-protocol, 15.4), but never
/// over the request size limit.
pub(crate) const MAX_BATCH_BYTES: usize = 128 * 1024;

/// The size of an empty `setWatches2` request, which consists of the header, a zxid and five list
/// lengths.
const SET_WATCHES_OVERHEAD_BYTES: usize = HEADER_BYTES + 8 + 5 * 4;

/// Returns the size of a `setWatches2` frame that contains only `path`.
pub(crate) fn set_watches_bytes(path: &str) -> usize {
    SET_WATCHES_OVERHEAD_BYTES + encoded_path_bytes(path)
}

fn encoded_path_bytes(path: &str) -> usize {
    4 + path.len()
}

/// The `removeWatches` watcher type for each of the server's watch tables. Use [`table`] to get the
/// index for a watch kind.
const TABLES: [WatcherType; 4] = [
    WatcherType::DATA,
    WatcherType::CHILDREN,
    WatcherType::PERSISTENT,
    WatcherType::PERSISTENT_RECURSIVE,
];

/// The number of entries at the start of [`TABLES`] that are for one-shot watches.
const ONESHOT_TABLES: usize = 2;
const PERSISTENT: usize = 0;
const RECURSIVE: usize = 1;

fn table(kind: WatchKind) -> usize {
    match kind {
        WatchKind::Data | WatchKind::Exists => 0,
        WatchKind::Child => 1,
        WatchKind::Persistent => 2,
        WatchKind::Recursive => 3,
    }
}

#[derive(Debug, Default)]
struct PathWatches {
    watchers: Vec<(WatcherId, WatchKind)>,
    /// The number of in-flight requests that may set a watch on this path.
    in_flight: usize,
    /// Whether the server may hold a data watch (index 0) or a child watch (index 1) that no longer
    /// has a local watcher.
    stale: [bool; 2],
    /// Whether each kind of persistent watch was requested on this connection, indexed by
    /// `PERSISTENT` and `RECURSIVE`.
    persistent_registered: [bool; 2],
}

impl PathWatches {
    fn has_watcher_in(&self, table_index: usize) -> bool {
        self.watchers
            .iter()
            .any(|(_, kind)| table(*kind) == table_index)
    }

    /// Returns one flag each for the persistent and the recursive watch. A flag is set if the
    /// server may still hold that watch even though its last local watcher is gone.
    fn stale_persistent(&self) -> [bool; 2] {
        [PERSISTENT, RECURSIVE].map(|kind| {
            self.persistent_registered[kind] && !self.has_watcher_in(ONESHOT_TABLES + kind)
        })
    }

    fn is_idle(&self) -> bool {
        self.watchers.is_empty()
            && self.in_flight == 0
            && self.stale == [false; 2]
            && self.persistent_registered == [false; 2]
    }

    /// Resets this path's state after a connection loss. Only watches that still have a local
    /// watcher are restored on the next connection.
    fn on_connection_lost(&mut self) {
        self.in_flight = 0;
        self.stale = [false; 2];
        self.persistent_registered =
            [PERSISTENT, RECURSIVE].map(|kind| self.has_watcher_in(ONESHOT_TABLES + kind));
    }
}

/// How to request a watch from the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchStrategy {
    Direct,
    /// Send the request without setting a watch, because an existing persistent watch delivers the
    /// same events.
    CoveredByPersistent,
    /// Set the persistent watch together with the path's existing recursive watch.
    WithRecursive,
}

/// The requests needed to remove a path's unused watches from the server.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Removal {
    pub(crate) types: Vec<WatcherType>,
    /// Whether to restore the path's remaining watches after the removal.
    pub(crate) restore_remaining: bool,
}

/// A watcher id, an event to deliver to that watcher, and whether this is the watcher's last event.
pub(crate) type Delivery = (WatcherId, SessionEvent, bool);

#[derive(Debug, Default)]
pub(crate) struct WatchRegistry {
    nodes: BTreeMap<Arc<str>, PathWatches>,
    next_id: u64,
    /// The number of paths on which the server may hold a recursive watch. If this is zero,
    /// dispatching an event does not need to check the node's ancestors.
    recursive_count: usize,
    /// The zxid up to which every watcher has seen all changes. When watches are restored, the
    /// server fires a watch if its node changed after this zxid.
    relative_zxid: Zxid,
    /// The number of `setWatches` requests in flight.
    ///
    /// While this is nonzero, `relative_zxid` must not advance, because some watchers may not yet
    /// have seen the changes made while the client was disconnected.
    pending_restores: usize,
    /// Whether persistent watchers need a `Gap` event once all watches are restored. Set after a
    /// reconnect.
    gap_pending: bool,
    /// The paths whose non-recursive persistent watchers need a `Gap` event.
    ///
    /// These watchers may have missed changes to the node's children while a recursive watch was
    /// being removed. The event is delivered once their watches are restored.
    gap_paths: BTreeSet<String>,
}

impl WatchRegistry {
    /// Advances `relative_zxid` to the zxid of a reply, unless watches are being restored.
    pub(crate) fn observe_zxid(&mut self, zxid: Zxid) {
        if self.pending_restores == 0 {
            self.relative_zxid = zxid;
        }
    }

    /// Handles a `setWatches` reply and returns any `Gap` events to deliver.
    ///
    /// `Gap` events are held back until the last batch of watches is restored. This ensures that an
    /// application cannot miss a change if it responds to the event by rereading the nodes, even
    /// through another client.
    pub(crate) fn on_set_watches_reply(&mut self) -> Vec<Delivery> {
        self.pending_restores = self.pending_restores.saturating_sub(1);
        if self.pending_restores > 0 {
            return Vec::new();
        }
        let gap_paths = std::mem::take(&mut self.gap_paths);
        if std::mem::take(&mut self.gap_pending) {
            return self.gaps();
        }
        gap_paths
            .iter()
            .flat_map(|path| self.gaps_at(path))
            .collect()
    }

    /// Records that the server refused to remove a persistent or recursive watch on `path`.
    ///
    /// This is expected on servers before 3.9. By this point, the client has already sent the
    /// request that restores the path's remaining watches.
    pub(crate) fn on_remove_rejected(&mut self, path: String) {
        self.gap_paths.insert(path);
    }

    /// Records that a request is about to set a watch on `path`, and returns the strategy to use
    /// for setting that watch.
    pub(crate) fn on_request_sent(&mut self, path: &str, kind: WatchKind) -> WatchStrategy {
        if !self.nodes.contains_key(path) {
            self.nodes.insert(path.into(), PathWatches::default());
        }
        let node = self
            .nodes
            .get_mut(path)
            .expect("the entry was inserted above");
        node.in_flight += 1;
        let [persistent, recursive] = node.persistent_registered;
        match kind {
            WatchKind::Data | WatchKind::Exists if persistent || recursive => {
                WatchStrategy::CoveredByPersistent
            }
            WatchKind::Child if persistent => WatchStrategy::CoveredByPersistent,
            WatchKind::Data | WatchKind::Exists | WatchKind::Child => WatchStrategy::Direct,
            WatchKind::Persistent => {
                node.persistent_registered[PERSISTENT] = true;
                if recursive {
                    WatchStrategy::WithRecursive
                } else {
                    WatchStrategy::Direct
                }
            }
            WatchKind::Recursive => {
                node.persistent_registered[RECURSIVE] = true;
                if !recursive {
                    self.recursive_count += 1;
                }
                WatchStrategy::Direct
            }
        }
    }

    /// Returns whether any in-flight requests may depend on the persistent watch on `path`. Called
    /// when the server rejects that watch.
    pub(crate) fn has_dependent_requests(&self, path: &str) -> bool {
        self.nodes.get(path).is_some_and(|node| node.in_flight > 0)
    }

    /// Handles the reply to a request that sets a watch, and returns the new watcher.
    ///
    /// `kind` is the watch that the server registered, or `None` if the request failed.
    pub(crate) fn on_reply(&mut self, path: &str, kind: Option<WatchKind>) -> Option<Watcher> {
        let (shared_path, _) = self.nodes.get_key_value(path)?;
        let shared_path = Arc::clone(shared_path);
        let node = self.nodes.get_mut(path)?;
        node.in_flight = node.in_flight.saturating_sub(1);
        let watcher = kind.map(|kind| {
            let id = WatcherId(self.next_id);
            self.next_id += 1;
            node.watchers.push((id, kind));
            if kind.is_oneshot() {
                node.stale[table(kind)] = false;
            }
            Watcher {
                id,
                kind,
                path: shared_path,
            }
        });
        if node.is_idle() {
            self.nodes.remove(path);
        }
        watcher
    }

    /// Unregisters a watcher. Does nothing for a one-shot watcher that has already fired.
    pub(crate) fn drop_watcher(&mut self, watcher: &Watcher) {
        let Some(node) = self.nodes.get_mut(&watcher.path) else {
            return;
        };
        let Some(index) = node.watchers.iter().position(|(id, _)| *id == watcher.id) else {
            return;
        };
        let (_, kind) = node.watchers.swap_remove(index);
        if kind.is_oneshot() && !node.has_watcher_in(table(kind)) {
            node.stale[table(kind)] = true;
        }
    }

    /// Returns the watches to remove from the server for `path`, and marks them as removed.
    ///
    /// The result is empty while an in-flight request may set a watch on `path`, because the
    /// removal would reach the server after that request and cancel the new watch.
    pub(crate) fn take_removal(&mut self, path: &str) -> Removal {
        let mut removal = Removal::default();
        let Some(node) = self.nodes.get_mut(path) else {
            return removal;
        };
        if node.in_flight > 0 {
            return removal;
        }
        let unwanted = node.stale_persistent();
        let is_empty = node.watchers.is_empty();
        if unwanted == node.persistent_registered {
            if unwanted == [false; 2] {
                removal.types = std::mem::take(&mut node.stale)
                    .into_iter()
                    .zip(TABLES)
                    .filter(|(is_stale, _)| *is_stale)
                    .map(|(_, watcher_type)| watcher_type)
                    .collect();
            } else {
                // All servers support `ANY`, whereas the persistent types require 3.9.
                removal.types = vec![WatcherType::ANY];
                removal.restore_remaining = !is_empty;
                node.stale = [false; 2];
            }
        } else {
            // Leave stale one-shot watches until they fire. Before 3.9, removing one would also
            // remove the persistent watch.
            removal.types = unwanted
                .into_iter()
                .zip(&TABLES[ONESHOT_TABLES..])
                .filter(|(is_stale, _)| *is_stale)
                .map(|(_, watcher_type)| *watcher_type)
                .collect();
            removal.restore_remaining = !removal.types.is_empty();
        }
        for kind in [PERSISTENT, RECURSIVE] {
            node.persistent_registered[kind] &= !unwanted[kind];
        }
        if unwanted[RECURSIVE] {
            self.recursive_count -= 1;
        }
        if is_empty {
            self.nodes.remove(path);
        }
        removal
    }

    /// Routes an event from the server to its watchers, and removes the one-shot watchers that
    /// receive it.
    pub(crate) fn fire(
        &mut self,
        kind: EventType,
        state: KeeperState,
        path: &str,
        zxid: Option<Zxid>,
    ) -> Vec<Delivery> {
        let mut deliveries = Vec::new();
        let event = || SessionEvent {
            kind,
            state,
            path: path.to_owned(),
            zxid,
        };
        if let Some(node) = self.nodes.get_mut(path) {
            node.watchers.retain(|(id, watch)| {
                let hit = match watch {
                    WatchKind::Data | WatchKind::Exists => kind != EventType::NODE_CHILDREN_CHANGED,
                    WatchKind::Child => {
                        matches!(
                            kind,
                            EventType::NODE_CHILDREN_CHANGED | EventType::NODE_DELETED
                        )
                    }
                    WatchKind::Persistent => true,
                    WatchKind::Recursive => kind != EventType::NODE_CHILDREN_CHANGED,
                };
                let last = hit && watch.is_oneshot();
                if hit {
                    deliveries.push((*id, event(), last));
                }
                !last
            });
            // The server has removed the one-shot watches that fired.
            if kind != EventType::NODE_CHILDREN_CHANGED {
                node.stale[table(WatchKind::Data)] = false;
            }
            if kind == EventType::NODE_CHILDREN_CHANGED || kind == EventType::NODE_DELETED {
                node.stale[table(WatchKind::Child)] = false;
            }
            if node.is_idle() {
                self.nodes.remove(path);
            }
        }
        if self.recursive_count > 0 && kind != EventType::NODE_CHILDREN_CHANGED {
            let mut current = path;
            while let Some(ancestor) = parent(current) {
                if let Some(node) = self.nodes.get(ancestor) {
                    let recursive = node
                        .watchers
                        .iter()
                        .filter(|(_, kind)| *kind == WatchKind::Recursive);
                    deliveries.extend(recursive.map(|(id, _)| (*id, event(), false)));
                }
                current = ancestor;
            }
            if zxid.is_none() && kind != EventType::NODE_DATA_CHANGED {
                self.infer_children_changed(state, path, &mut deliveries);
            }
        }
        deliveries
    }

    /// Synthesizes `NodeChildrenChanged` for the parent of a created or deleted node.
    ///
    /// Servers before 3.9 may omit that event on a recursively watched path. See the module docs.
    fn infer_children_changed(
        &mut self,
        state: KeeperState,
        child: &str,
        deliveries: &mut Vec<Delivery>,
    ) {
        let Some(path) = parent(child) else {
            return;
        };
        let Some(node) = self.nodes.get_mut(path) else {
            return;
        };
        if !node.persistent_registered[RECURSIVE] {
            return;
        }
        node.watchers.retain(|(id, kind)| {
            let last = *kind == WatchKind::Child;
            if last || *kind == WatchKind::Persistent {
                let event = SessionEvent {
                    kind: EventType::NODE_CHILDREN_CHANGED,
                    state,
                    path: path.to_owned(),
                    zxid: None,
                };
                deliveries.push((*id, event, last));
            }
            !last
        });
    }

    /// Resets the tracked server-side watches after a connection loss. The server drops all of a
    /// connection's watches when the connection closes.
    pub(crate) fn on_connection_lost(&mut self) {
        self.recursive_count = 0;
        // All persistent watchers get a `Gap` event on the next connection anyway.
        self.gap_paths.clear();
        self.nodes.retain(|_, node| {
            node.on_connection_lost();
            if node.persistent_registered[RECURSIVE] {
                self.recursive_count += 1;
            }
            !node.watchers.is_empty()
        });
    }

    /// Returns the requests that restore all watches on a new connection. Each request is at most
    /// `max_bytes` long.
    ///
    /// Each request is paired with a flag that is set if it contains persistent watches, which
    /// require ZooKeeper 3.6.
    pub(crate) fn restore_batches(&mut self, max_bytes: usize) -> Vec<(SetWatches2<'_>, bool)> {
        // Forget watchers that were dropped while disconnected. The server has no watches to remove
        // for them.
        self.on_connection_lost();
        let batches = self.build_batches(self.nodes.iter(), max_bytes);
        self.pending_restores = batches.len();
        self.gap_pending = self.pending_restores > 0;
        batches
    }

    /// Returns the requests that restore the watches on `path` on the current connection.
    pub(crate) fn restore_batches_at(
        &mut self,
        path: &str,
        max_bytes: usize,
    ) -> Vec<(SetWatches2<'_>, bool)> {
        let batches = self.build_batches(self.nodes.get_key_value(path).into_iter(), max_bytes);
        self.pending_restores += batches.len();
        batches
    }

    fn build_batches<'a>(
        &self,
        nodes: impl Iterator<Item = (&'a Arc<str>, &'a PathWatches)>,
        max_bytes: usize,
    ) -> Vec<(SetWatches2<'a>, bool)> {
        let mut batches = Vec::new();
        let relative_zxid = self.relative_zxid;
        let mut lists: [Vec<Ustring<'_>>; 5] = Default::default();
        let mut bytes = 0;
        let mut flush = |lists: &mut [Vec<_>; 5], bytes: &mut usize| {
            *bytes = 0;
            if lists.iter().all(Vec::is_empty) {
                return;
            }
            let take_list = |list: &mut Vec<_>| Some(std::mem::take(list));
            let [data, exist, child, persistent_paths, recursive] = lists;
            let persistent = !persistent_paths.is_empty() || !recursive.is_empty();
            batches.push((
                SetWatches2 {
                    relative_zxid,
                    data_watches: take_list(data),
                    exist_watches: take_list(exist),
                    child_watches: take_list(child),
                    persistent_watches: take_list(persistent_paths),
                    persistent_recursive_watches: take_list(recursive),
                },
                persistent,
            ));
        };
        for (path, node) in nodes {
            let kinds = [
                WatchKind::Data,
                WatchKind::Exists,
                WatchKind::Child,
                WatchKind::Persistent,
                WatchKind::Recursive,
            ];
            for (list, kind) in kinds.into_iter().enumerate() {
                if !node.watchers.iter().any(|(_, watched)| *watched == kind) {
                    continue;
                }
                let path_bytes = encoded_path_bytes(path);
                if SET_WATCHES_OVERHEAD_BYTES + bytes + path_bytes > max_bytes {
                    flush(&mut lists, &mut bytes);
                }
                lists[list].push(Ustring::from(&**path));
                bytes += path_bytes;
                if bytes >= MAX_BATCH_BYTES {
                    flush(&mut lists, &mut bytes);
                }
            }
        }
        flush(&mut lists, &mut bytes);
        batches
    }

    /// Returns a `Gap` event for every persistent watcher, to signal that it may have missed
    /// changes.
    pub(crate) fn gaps(&self) -> Vec<Delivery> {
        let mut deliveries = Vec::new();
        for (path, node) in &self.nodes {
            for (id, _) in node.watchers.iter().filter(|(_, kind)| !kind.is_oneshot()) {
                deliveries.push((*id, state_event(KeeperState::SYNC_CONNECTED, path), false));
            }
        }
        deliveries
    }

    /// Returns a `Gap` event for every non-recursive persistent watcher on `path`.
    fn gaps_at(&self, path: &str) -> Vec<Delivery> {
        let watchers = self.nodes.get(path).map(|node| &*node.watchers);
        let persistent = watchers.unwrap_or_default().iter();
        persistent
            .filter(|(_, kind)| *kind == WatchKind::Persistent)
            .map(|(id, _)| (*id, state_event(KeeperState::SYNC_CONNECTED, path), false))
            .collect()
    }

    /// Removes every persistent watcher and returns its final event.
    pub(crate) fn end_persistent(&mut self) -> Vec<Delivery> {
        let mut deliveries = Vec::new();
        for (path, node) in &mut self.nodes {
            for (id, _) in node.watchers.extract_if(.., |(_, kind)| !kind.is_oneshot()) {
                deliveries.push((id, state_event(KeeperState::CLOSED, path), true));
            }
        }
        deliveries
    }

    /// Clears the registry and returns a final event for every watcher.
    pub(crate) fn end_session(&mut self, state: KeeperState) -> Vec<Delivery> {
        let mut deliveries = Vec::new();
        let empty = Self {
            next_id: self.next_id,
            ..Self::default()
        };
        for (path, node) in std::mem::replace(self, empty).nodes {
            for (id, _) in node.watchers {
                deliveries.push((id, state_event(state, &path), true));
            }
        }
        deliveries
    }
}

fn state_event(state: KeeperState, path: &str) -> SessionEvent {
    SessionEvent {
        kind: EventType::NONE,
        state,
        path: path.to_owned(),
        zxid: None,
    }
}

fn parent(path: &str) -> Option<&str> {
    match path.rfind('/')? {
        0 if path.len() > 1 => Some("/"),
        0 => None,
        index => Some(&path[..index]),
    }
}
