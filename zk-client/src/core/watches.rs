//! The registry of watches: who is told what, what the server must be asked to remember again after a reconnect, and what
//! it can forget.
//!
//! The server keeps one entry for each path, table and connection however many watchers there are here; so watchers are
//! counted by path, and the server's entry is removed with the last of them, unless a request on the wire may just be
//! setting it anew. One-shot watchers leave with their first event. Paths are the server's. It must not know requests.
//!
//! Servers before 3.9 have one *mode* for each path, table and connection, and the last request decides it (client-protocol,
//! 8.2): a one-shot watch would end a persistent one, and a recursive one would silence all others. So, on all servers,
//!
//! * a one-shot watch is not asked for where a persistent one tells the same: that one carries it;
//! * a persistent watch that joins a recursive one is set together with it, the recursive one last;
//! * where a recursive watch is, a change of the list of children is concluded from the child's own event, unless the server is
//!   one that tells both: such a server also tells the zxid;
//! * a one-shot watch is not removed beside a persistent one, and when a persistent one goes, what stays is set again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use zk_proto::Zxid;
use zk_proto::jute::Ustring;
use zk_proto::session::{EventType, KeeperState, SetWatches2, WatcherType};

use super::event::{SessionEvent, WatchKind, Watcher, WatcherId};
use super::inflight::HEADER_BYTES;

/// Paths of one setWatches request may sum up to this; the last one may overshoot (client-protocol, 15.4), as far as a frame may
/// be long.
pub(crate) const MAX_BATCH_BYTES: usize = 128 * 1024;

/// What a setWatches2 request has besides its paths: the header, a zxid, five lists.
const SET_WATCHES_OVERHEAD_BYTES: usize = HEADER_BYTES + 8 + 5 * 4;

/// How long the frame is that sets a watch at `path` again, and nothing else.
pub(crate) fn set_watches_bytes(path: &str) -> usize {
    SET_WATCHES_OVERHEAD_BYTES + encoded_path_bytes(path)
}

/// How much of a list a path takes.
fn encoded_path_bytes(path: &str) -> usize {
    4 + path.len()
}

/// What the server calls the kinds, for removal.
const TABLES: [WatcherType; 4] = [
    WatcherType::DATA,
    WatcherType::CHILDREN,
    WatcherType::PERSISTENT,
    WatcherType::PERSISTENT_RECURSIVE,
];

/// The tables of one-shot watches come first.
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
    /// Requests on the wire that may set a watch here.
    in_flight: usize,
    /// By table of one-shot watches: the server may hold one that nobody here wants.
    stale: [bool; 2],
    /// Persistent and recursive: the server was asked for one on this connection.
    persistent_registered: [bool; 2],
}

impl PathWatches {
    fn has_watcher_in(&self, table_index: usize) -> bool {
        self.watchers
            .iter()
            .any(|(_, kind)| table(*kind) == table_index)
    }

    /// Persistent and recursive: the server may hold one that nobody here wants.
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

    /// On the next connection the server knows what it is told again, and nothing else.
    fn on_connection_lost(&mut self) {
        self.in_flight = 0;
        self.stale = [false; 2];
        self.persistent_registered =
            [PERSISTENT, RECURSIVE].map(|kind| self.has_watcher_in(ONESHOT_TABLES + kind));
    }
}

/// How a watch is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchStrategy {
    Direct,
    /// Not at all: a persistent watch tells the same.
    CoveredByPersistent,
    /// Together with the recursive watch that is there.
    WithRecursive,
}

/// What the server is told when watchers have left a path.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Removal {
    pub(crate) types: Vec<WatcherType>,
    /// What is left at the path is to be set again after that.
    pub(crate) restore_remaining: bool,
}

/// One event for one watcher.
pub(crate) type Delivery = (WatcherId, SessionEvent, bool);

#[derive(Debug, Default)]
pub(crate) struct WatchRegistry {
    nodes: BTreeMap<Arc<str>, PathWatches>,
    next_id: u64,
    /// At how many paths the server may hold a recursive watch: without any, ancestors need no look.
    recursive_count: usize,
    /// Up to this change every watch has been told: servers compare with it what they are asked to watch again.
    relative_zxid: Zxid,
    /// Requests that set watches again and are not answered. Until all are, some watches have not been told of what
    /// happened while there was no connection, whatever zxid the others' answers show.
    pending_restores: usize,
    /// They are those of a new connection.
    gap_pending: bool,
    /// Where persistent watches that are not recursive were not told of the list of children since a recursive one went. They are
    /// told of the gap when the server has taken them again.
    gap_paths: BTreeSet<String>,
}

impl WatchRegistry {
    /// The server has answered something after this change.
    pub(crate) fn observe_zxid(&mut self, zxid: Zxid) {
        if self.pending_restores == 0 {
            self.relative_zxid = zxid;
        }
    }

    /// A request that sets watches again was answered. After the last one of a new connection persistent watchers are told of the
    /// gap: whoever looks at the nodes then, with whatever client, misses nothing.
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

    /// The server has refused to remove one kind of persistent watch at `path`, as those before 3.9 do. What stays there is being
    /// set again.
    pub(crate) fn on_remove_rejected(&mut self, path: String) {
        self.gap_paths.insert(path);
    }

    /// A request that is to set a watch at `path` goes on the wire.
    pub(crate) fn on_request_sent(&mut self, path: &str, kind: WatchKind) -> WatchStrategy {
        if !self.nodes.contains_key(path) {
            self.nodes.insert(path.into(), PathWatches::default());
        }
        let node = self.nodes.get_mut(path).expect("it was just put there");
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
                match recursive {
                    true => WatchStrategy::WithRecursive,
                    false => WatchStrategy::Direct,
                }
            }
            WatchKind::Recursive => {
                node.persistent_registered[RECURSIVE] = true;
                self.recursive_count += usize::from(!recursive);
                WatchStrategy::Direct
            }
        }
    }

    /// Whether requests on the wire rely on a persistent watch at `path` that the server has just refused.
    pub(crate) fn has_dependent_requests(&self, path: &str) -> bool {
        self.nodes.get(path).is_some_and(|node| node.in_flight > 0)
    }

    /// Such a request was answered; `kind` is what the server has now registered, if anything.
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

    /// A watcher gives up. Its event may have been faster.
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

    /// What the server can forget at `path` now; each is said once. Nothing while a request on the wire may set it anew:
    /// the removal would come after it.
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
                let stale = std::mem::take(&mut node.stale).into_iter().zip(TABLES);
                removal.types = stale.filter(|(stale, _)| *stale).map(|it| it.1).collect();
            } else {
                // The types of persistent watches are known to servers since 3.9 only; this one to all.
                removal.types = vec![WatcherType::ANY];
                removal.restore_remaining = !is_empty;
                node.stale = [false; 2];
            }
        } else {
            // Before 3.9 the removal of a one-shot watch would take the persistent one with it: it is left to its event.
            let types = unwanted.into_iter().zip(&TABLES[ONESHOT_TABLES..]);
            removal.types = types
                .filter(|(is_stale, _)| *is_stale)
                .map(|it| *it.1)
                .collect();
            removal.restore_remaining = !removal.types.is_empty();
        }
        for kind in [PERSISTENT, RECURSIVE] {
            node.persistent_registered[kind] &= !unwanted[kind];
        }
        self.recursive_count -= usize::from(unwanted[RECURSIVE]);
        if is_empty {
            self.nodes.remove(path);
        }
        removal
    }

    /// Who is told of an event that the server sent.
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
            // The server has dropped what fired.
            if kind != EventType::NODE_CHILDREN_CHANGED {
                node.stale[0] = false;
            }
            if kind == EventType::NODE_CHILDREN_CHANGED || kind == EventType::NODE_DELETED {
                node.stale[1] = false;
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

    /// Tells of the list in which a child came or went, where the server may not: see the top of this file.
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

    /// The connection is gone, and with it everything the server remembered.
    pub(crate) fn on_connection_lost(&mut self) {
        self.recursive_count = 0;
        // Everybody is told of a gap on the next one.
        self.gap_paths.clear();
        self.nodes.retain(|_, node| {
            node.on_connection_lost();
            self.recursive_count += usize::from(node.persistent_registered[RECURSIVE]);
            !node.watchers.is_empty()
        });
    }

    /// What must be set on a new connection, in requests of at most so many bytes; `true` stands for a batch with persistent
    /// watches, which servers before 3.6 do not know.
    pub(crate) fn restore_batches(&mut self, max_bytes: usize) -> Vec<(SetWatches2<'_>, bool)> {
        // Who gave up while there was no connection leaves nothing at the server.
        self.on_connection_lost();
        let batches = self.build_batches(self.nodes.iter(), max_bytes);
        self.pending_restores = batches.len();
        self.gap_pending = self.pending_restores > 0;
        batches
    }

    /// The same at one path, on the same connection.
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
            let persistent = !lists[3].is_empty() || !lists[4].is_empty();
            let take_list = |list: &mut Vec<_>| Some(std::mem::take(list));
            let [data, exist, child, persistent_paths, recursive] = lists;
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

    /// The item that tells persistent watchers that changes may have gone by.
    pub(crate) fn gaps(&self) -> Vec<Delivery> {
        let mut deliveries = Vec::new();
        for (path, node) in &self.nodes {
            for (id, _) in node.watchers.iter().filter(|(_, kind)| !kind.is_oneshot()) {
                deliveries.push((*id, state_event(KeeperState::SYNC_CONNECTED, path), false));
            }
        }
        deliveries
    }

    /// The same for the persistent watchers of one path that are not recursive.
    fn gaps_at(&self, path: &str) -> Vec<Delivery> {
        let watchers = self.nodes.get(path).map(|node| &*node.watchers);
        let persistent = watchers.unwrap_or_default().iter();
        persistent
            .filter(|(_, kind)| *kind == WatchKind::Persistent)
            .map(|(id, _)| (*id, state_event(KeeperState::SYNC_CONNECTED, path), false))
            .collect()
    }

    /// The session is over: everybody is told, once, and forgotten.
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
