//! Watch registration and triggering.
//!
//! Watch semantics follow ZooKeeper 3.9: a connection's standard, persistent and recursive watches
//! on the same path are independent of each other. ACLs are checked later, when an event is sent.
//!
//! A path can have many watchers, and a connection can watch a million paths, so expensive
//! operations are split into small steps. Each call to [`WatchManager::on_delivered`] handles a
//! single receiver of an event. Each call to [`WatchManager::remove_next_stale`] removes a single
//! watch left by a closed connection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use zk_proto::session::WatcherType;

use super::path_hash::PathHasher;
use super::sharded_map::ShardedMap;
use crate::state::ConnId;

/// The set of watch modes (standard, persistent or recursive) that a connection has registered on a
/// path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchModes(u8);

impl WatchModes {
    /// A one-shot watch.
    pub const STANDARD: Self = Self(1);
    /// A watch that stays registered until it is removed.
    pub const PERSISTENT: Self = Self(2);
    /// A persistent watch on a path and all of its descendants.
    pub const RECURSIVE: Self = Self(4);

    const fn contains(self, mode: Self) -> bool {
        self.0 & mode.0 != 0
    }
}

/// Identifies one of the two watch tables: data watches or child watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableKind {
    /// The table of `exists`, `getData`, persistent and recursive watches.
    Data,
    /// The table of `getChildren` and non-recursive persistent watches.
    Child,
}

/// A connection that should receive a watch event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventReceiver {
    /// The connection to notify.
    pub conn: ConnId,
    /// Whether the connection has no data watches left on the path because this event triggered its
    /// one-shot watch.
    data_consumed: bool,
    /// Whether the connection has no child watches left on the path because this event triggered
    /// its one-shot watch.
    child_consumed: bool,
}

impl EventReceiver {
    /// Creates a receiver for an event that did not remove any of the connection's watches.
    #[must_use]
    pub const fn new(conn: ConnId) -> Self {
        Self {
            conn,
            data_consumed: false,
            child_consumed: false,
        }
    }
}

/// The connections that watch a path, sorted by id.
type Watchers = Vec<(ConnId, WatchModes)>;

/// Maps each path to its watchers. The map is never iterated, so its order does not matter.
#[derive(Debug, Default)]
struct WatchTable {
    hasher: PathHasher,
    shards: ShardedMap<WatchEntry>,
    len: usize,
}

/// A watched path and its watchers.
#[derive(Debug)]
struct WatchEntry {
    /// The hash of `path`, cached so that the table can grow without rehashing paths.
    hash: u64,
    path: Box<str>,
    watchers: Watchers,
}

impl WatchTable {
    fn get(&self, path: &str) -> Option<&Watchers> {
        self.get_hashed(path, self.hasher.hash(path))
    }

    fn get_hashed(&self, path: &str, hash: u64) -> Option<&Watchers> {
        let found = self
            .shards
            .shard(hash)
            .find(hash, |watch| *watch.path == *path);
        found.map(|watch| &watch.watchers)
    }

    fn get_mut(&mut self, path: &str) -> Option<&mut Watchers> {
        let hash = self.hasher.hash(path);
        let shard = self.shards.shard_mut(hash);
        let found = shard.find_mut(hash, |watch| *watch.path == *path);
        found.map(|watch| &mut watch.watchers)
    }

    fn get_or_insert(&mut self, path: &str) -> &mut Watchers {
        let hash = self.hasher.hash(path);
        let shard = self.shards.shard_mut(hash);
        let entry = shard.entry(hash, |watch| *watch.path == *path, |watch| watch.hash);
        let entry = entry.or_insert_with(|| {
            self.len += 1;
            WatchEntry {
                hash,
                path: path.into(),
                watchers: Vec::new(),
            }
        });
        &mut entry.into_mut().watchers
    }

    fn remove(&mut self, path: &str) {
        let hash = self.hasher.hash(path);
        let shard = self.shards.shard_mut(hash);
        if let Ok(entry) = shard.find_entry(hash, |watch| *watch.path == *path) {
            entry.remove();
            self.len -= 1;
        }
    }
}

/// The paths watched by a single connection.
#[derive(Debug, Default)]
struct ConnWatches {
    data: BTreeSet<Box<str>>,
    child: BTreeSet<Box<str>>,
}

impl ConnWatches {
    fn paths_mut(&mut self, table: TableKind) -> &mut BTreeSet<Box<str>> {
        match table {
            TableKind::Data => &mut self.data,
            TableKind::Child => &mut self.child,
        }
    }
}

/// The registry of all watches on a server.
#[derive(Debug, Default)]
pub struct WatchManager {
    data: WatchTable,
    child: WatchTable,
    /// The paths that each connection watches, for cleanup when it closes.
    by_conn: BTreeMap<ConnId, ConnWatches>,
    /// Closed connections whose watches have not been removed from the tables yet. These
    /// connections no longer receive events.
    stale: VecDeque<(ConnId, ConnWatches)>,
    /// The number of recursive watches. If this is 0, there is no need to check ancestor paths when
    /// triggering watches.
    recursive_count: usize,
    counts: WatchCounts,
}

/// Watch statistics.
///
/// The counts are updated as watches change, to avoid scanning the tables while holding the engine
/// lock.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct WatchCounts {
    /// The number of connections with at least one data watch.
    pub conns: usize,
    /// The number of registrations in the data watch table.
    pub data: usize,
    /// The number of registrations in the child watch table.
    pub child: usize,
}

impl WatchCounts {
    fn count_mut(&mut self, table: TableKind) -> &mut usize {
        match table {
            TableKind::Data => &mut self.data,
            TableKind::Child => &mut self.child,
        }
    }
}

impl WatchManager {
    fn table_mut(&mut self, table: TableKind) -> &mut WatchTable {
        match table {
            TableKind::Data => &mut self.data,
            TableKind::Child => &mut self.child,
        }
    }

    /// Registers a watch. Adding the same watch again has no effect.
    pub fn add(&mut self, conn: ConnId, table: TableKind, path: &str, mode: WatchModes) {
        let watchers = self.table_mut(table).get_or_insert(path);
        let index = watchers.binary_search_by_key(&conn, |(conn, _)| *conn);
        let before = match index {
            Ok(index) => {
                let modes = &mut watchers[index].1;
                std::mem::replace(modes, WatchModes(modes.0 | mode.0))
            }
            Err(index) => {
                watchers.insert(index, (conn, mode));
                WatchModes(0)
            }
        };
        self.recursive_count +=
            usize::from(mode == WatchModes::RECURSIVE && !before.contains(mode));
        if before.0 == 0 {
            *self.counts.count_mut(table) += 1;
            let watched = self.by_conn.entry(conn).or_default();
            self.counts.conns += usize::from(table == TableKind::Data && watched.data.is_empty());
            watched.paths_mut(table).insert(path.into());
        }
    }

    /// Registers a persistent watch in both tables, or a recursive watch in the data table only.
    pub fn add_persistent(&mut self, conn: ConnId, path: &str, recursive: bool) {
        if recursive {
            self.add(conn, TableKind::Data, path, WatchModes::RECURSIVE);
        } else {
            self.add(conn, TableKind::Data, path, WatchModes::PERSISTENT);
            self.add(conn, TableKind::Child, path, WatchModes::PERSISTENT);
        }
    }

    /// Returns `true` if no open connection has a watch.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_conn.is_empty()
    }

    /// Returns `true` if there are any recursive watches.
    #[must_use]
    pub fn has_recursive(&self) -> bool {
        self.recursive_count > 0
    }

    /// Triggers the watches for an event at `path`, and appends each connection that must be
    /// notified to the `into` vector.
    ///
    /// Each connection is appended only once, and one-shot watches are removed. Watchers of `path`
    /// itself come first. For the data table, they are followed by the recursive watchers of its
    /// ancestors. Each group is sorted by connection id.
    ///
    /// The caller must pass each receiver to [`on_delivered`](Self::on_delivered) before that
    /// connection registers another watch.
    pub fn trigger(&mut self, table: TableKind, path: &str, into: &mut Vec<EventReceiver>) {
        let start = into.len();
        self.collect_receivers(table, path, into);
        if table == TableKind::Data && self.recursive_count > 0 {
            let mut ancestor_watchers = Vec::new();
            for (ancestor, hash) in self.data.hasher.ancestors(path) {
                let watchers = self.data.get_hashed(ancestor, hash);
                ancestor_watchers.extend(
                    watchers
                        .into_iter()
                        .flatten()
                        .filter(|(_, modes)| modes.contains(WatchModes::RECURSIVE))
                        .map(|(conn, _)| *conn),
                );
            }
            ancestor_watchers.sort_unstable();
            ancestor_watchers.dedup();
            ancestor_watchers.retain(|conn| find_receiver(&into[start..], *conn).is_none());
            into.extend(ancestor_watchers.into_iter().map(EventReceiver::new));
        }
    }

    /// Triggers both the data and child watches of a deleted node, like [`trigger`](Self::trigger).
    ///
    /// A connection that has watches in both tables is appended only once.
    pub fn trigger_deleted(&mut self, path: &str, into: &mut Vec<EventReceiver>) {
        self.trigger(TableKind::Data, path, into);
        if self.child.get(path).is_none() {
            return;
        }
        let mut child_receivers = Vec::new();
        self.collect_receivers(TableKind::Child, path, &mut child_receivers);
        into.sort_by_key(|receiver| receiver.conn);
        let data_receiver_count = into.len();
        for receiver in child_receivers {
            match find_receiver(&into[..data_receiver_count], receiver.conn) {
                Some(index) => into[index].child_consumed = receiver.child_consumed,
                None => into.push(receiver),
            }
        }
    }

    fn collect_receivers(&mut self, table: TableKind, path: &str, into: &mut Vec<EventReceiver>) {
        let watch_table = self.table_mut(table);
        let Some(watchers) = watch_table.get_mut(path) else {
            return;
        };
        let before = watchers.len();
        watchers.retain_mut(|(conn, modes)| {
            modes.0 &= !WatchModes::STANDARD.0;
            into.push(EventReceiver {
                conn: *conn,
                data_consumed: modes.0 == 0 && table == TableKind::Data,
                child_consumed: modes.0 == 0 && table == TableKind::Child,
            });
            modes.0 != 0
        });
        let consumed = before - watchers.len();
        if watchers.is_empty() {
            watch_table.remove(path);
        }
        *self.counts.count_mut(table) -= consumed;
    }

    /// Finishes removing the one-shot watches that `receiver` had on `path`. Call this after
    /// delivering the event.
    pub fn on_delivered(&mut self, receiver: EventReceiver, path: &str) {
        if receiver.data_consumed {
            self.remove_conn_path(receiver.conn, TableKind::Data, path);
        }
        if receiver.child_consumed {
            self.remove_conn_path(receiver.conn, TableKind::Child, path);
        }
    }

    /// Removes `path` from a connection's entry in `by_conn`.
    fn remove_conn_path(&mut self, conn: ConnId, table: TableKind, path: &str) {
        let Some(watched) = self.by_conn.get_mut(&conn) else {
            return;
        };
        if watched.paths_mut(table).remove(path)
            && table == TableKind::Data
            && watched.data.is_empty()
        {
            self.counts.conns -= 1;
        }
        if watched.data.is_empty() && watched.child.is_empty() {
            self.by_conn.remove(&conn);
        }
    }

    /// Removes a closed connection and queues its watches for cleanup.
    ///
    /// Call [`remove_next_stale`](Self::remove_next_stale) to perform the cleanup. The connection
    /// must not register any more watches.
    pub fn remove_conn(&mut self, conn: ConnId) {
        if let Some(watched) = self.by_conn.remove(&conn) {
            self.counts.conns -= usize::from(!watched.data.is_empty());
            self.stale.push_back((conn, watched));
        }
    }

    /// Returns `true` if watches of closed connections are awaiting cleanup.
    #[must_use]
    pub fn has_stale(&self) -> bool {
        !self.stale.is_empty()
    }

    /// Removes one watch left by a closed connection, or discards the connection if it has none
    /// left.
    ///
    /// Returns `false` if there was nothing to clean up.
    pub fn remove_next_stale(&mut self) -> bool {
        let Some((conn, watched)) = self.stale.front_mut() else {
            return false;
        };
        let conn = *conn;
        let (table, path) = match (watched.data.pop_first(), &mut watched.child) {
            (Some(path), _) => (TableKind::Data, path),
            (None, child) => match child.pop_first() {
                Some(path) => (TableKind::Child, path),
                None => {
                    self.stale.pop_front();
                    return true;
                }
            },
        };
        self.unregister(conn, table, &path, u8::MAX);
        true
    }

    /// Removes the given watch modes from a connection's registration on `path`.
    ///
    /// Returns the modes that were actually removed, and a flag that is `true` if no modes remain
    /// and the registration was deleted.
    fn unregister(
        &mut self,
        conn: ConnId,
        table: TableKind,
        path: &str,
        modes: u8,
    ) -> (WatchModes, bool) {
        let watch_table = self.table_mut(table);
        let Some(watchers) = watch_table.get_mut(path) else {
            return (WatchModes(0), false);
        };
        let Ok(index) = watchers.binary_search_by_key(&conn, |(conn, _)| *conn) else {
            return (WatchModes(0), false);
        };
        let removed = WatchModes(watchers[index].1.0 & modes);
        watchers[index].1.0 &= !modes;
        let is_empty = watchers[index].1.0 == 0;
        if is_empty {
            watchers.remove(index);
            if watchers.is_empty() {
                watch_table.remove(path);
            }
            *self.counts.count_mut(table) -= 1;
        }
        self.recursive_count -= usize::from(removed.contains(WatchModes::RECURSIVE));
        (removed, is_empty)
    }

    /// Returns `true` if the connection has a watch of type `kind` on exactly this path.
    #[must_use]
    pub fn contains(&self, conn: ConnId, path: &str, kind: WatcherType) -> bool {
        let has = |watch_table: &WatchTable, modes: u8| {
            watch_table.get(path).is_some_and(|watchers| {
                watchers
                    .binary_search_by_key(&conn, |(conn, _)| *conn)
                    .is_ok_and(|index| watchers[index].1.0 & modes != 0)
            })
        };
        modes_for_type(kind)
            .iter()
            .any(|(table, modes)| match table {
                TableKind::Data => has(&self.data, *modes),
                TableKind::Child => has(&self.child, *modes),
            })
    }

    /// Removes the connection's watches of type `kind` on exactly this path.
    ///
    /// Returns `false` if there were none.
    pub fn remove(&mut self, conn: ConnId, path: &str, kind: WatcherType) -> bool {
        let mut found = false;
        for (table, modes) in modes_for_type(kind) {
            let (removed, is_empty) = self.unregister(conn, *table, path, *modes);
            found |= removed.0 != 0;
            if is_empty {
                self.remove_conn_path(conn, *table, path);
            }
        }
        found
    }

    /// Returns the current watch statistics.
    #[must_use]
    pub fn counts(&self) -> WatchCounts {
        self.counts
    }

    /// Returns the number of distinct paths in the data watch table.
    #[must_use]
    pub fn path_count(&self) -> usize {
        self.data.len
    }

    /// Returns all data watch registrations, ordered by connection and then by path.
    ///
    /// If `last` is given, iteration resumes after that entry.
    pub fn registered(&self, last: Option<(ConnId, &str)>) -> impl Iterator<Item = (ConnId, &str)> {
        let (conn, path) = last.unwrap_or((ConnId(0), ""));
        let rest = self
            .by_conn
            .get(&conn)
            .into_iter()
            .flat_map(move |watched| {
                let after = (Bound::Excluded(path), Bound::Unbounded);
                watched
                    .data
                    .range::<str, _>(after)
                    .map(move |path| (conn, path))
            });
        let others = (Bound::Excluded(conn), Bound::Unbounded);
        let others = self.by_conn.range(others);
        let others =
            others.flat_map(|(conn, watched)| watched.data.iter().map(|path| (*conn, path)));
        rest.chain(others).map(|(conn, path)| (conn, &**path))
    }
}

/// Returns the index of `conn` in `receivers`, which must be sorted by connection id.
fn find_receiver(receivers: &[EventReceiver], conn: ConnId) -> Option<usize> {
    receivers
        .binary_search_by_key(&conn, |receiver| receiver.conn)
        .ok()
}

/// Returns the watch tables that a watcher type applies to, each with a bit mask of the matching
/// modes.
fn modes_for_type(kind: WatcherType) -> &'static [(TableKind, u8)] {
    match kind {
        WatcherType::CHILDREN => &[(TableKind::Child, 1)],
        WatcherType::DATA => &[(TableKind::Data, 1)],
        WatcherType::PERSISTENT => &[(TableKind::Data, 2), (TableKind::Child, 2)],
        WatcherType::PERSISTENT_RECURSIVE => &[(TableKind::Data, 4)],
        WatcherType::ANY => &[(TableKind::Data, 7), (TableKind::Child, 7)],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fired(watches: &mut WatchManager, table: TableKind, path: &str) -> Vec<u64> {
        let mut into = Vec::new();
        watches.trigger(table, path, &mut into);
        let notified = into.iter().map(|receiver| {
            watches.on_delivered(*receiver, path);
            receiver.conn.0
        });
        notified.collect()
    }

    #[test]
    fn one_shot_watch_fires_once_but_persistent_watch_keeps_firing() {
        let mut watches = WatchManager::default();
        watches.add(ConnId(1), TableKind::Data, "/a", WatchModes::STANDARD);
        watches.add(ConnId(1), TableKind::Data, "/a", WatchModes::STANDARD);
        watches.add_persistent(ConnId(2), "/a", false);
        watches.add(ConnId(2), TableKind::Data, "/a", WatchModes::STANDARD);
        assert_eq!(fired(&mut watches, TableKind::Data, "/a"), [1, 2]);
        assert_eq!(fired(&mut watches, TableKind::Data, "/a"), [2]);
        assert_eq!(fired(&mut watches, TableKind::Child, "/a"), [2]);
        watches.remove_conn(ConnId(2));
        // The connection is removed immediately, even though its watches still await cleanup.
        assert!(watches.is_empty() && watches.has_stale());
        while watches.remove_next_stale() {}
        assert!(!watches.has_stale());
        assert_eq!(watches.counts(), WatchCounts::default());
        assert_eq!((watches.data.len, watches.child.len), (0, 0));
    }

    #[test]
    fn recursive_watch_fires_for_all_descendants() {
        let mut watches = WatchManager::default();
        watches.add_persistent(ConnId(1), "/", true);
        watches.add_persistent(ConnId(2), "/a", true);
        watches.add_persistent(ConnId(3), "/a/b", true);
        assert_eq!(fired(&mut watches, TableKind::Data, "/a/b"), [3, 1, 2]);
        watches.add_persistent(ConnId(3), "/a", true);
        assert_eq!(fired(&mut watches, TableKind::Data, "/a/b"), [3, 1, 2]);
        assert_eq!(fired(&mut watches, TableKind::Data, "/a/b/c"), [1, 2, 3]);
        assert_eq!(fired(&mut watches, TableKind::Data, "/ab"), [1]);
        assert_eq!(fired(&mut watches, TableKind::Data, "/"), [1]);
        assert_eq!(fired(&mut watches, TableKind::Child, "/a"), [0_u64; 0]);
    }

    /// Hashing each ancestor separately would make this test take minutes.
    #[test]
    fn ancestor_lookup_is_linear_in_path_depth() {
        let mut watches = WatchManager::default();
        let path = "/a".repeat(500_000);
        watches.add_persistent(ConnId(1), "/", true);
        watches.add_persistent(ConnId(2), &path[..path.len() - 2], true);
        assert_eq!(fired(&mut watches, TableKind::Data, &path), [1, 2]);
        let mut quotas = super::super::quota::Quotas::default();
        quotas.insert("/a/a");
        assert_eq!(quotas.covering(&path), Some("/a/a"));
    }

    #[test]
    fn watch_is_removed_only_if_watcher_type_matches() {
        let mut watches = WatchManager::default();
        watches.add_persistent(ConnId(1), "/a", false);
        assert!(!watches.remove(ConnId(1), "/a", WatcherType::DATA));
        assert!(watches.contains(ConnId(1), "/a", WatcherType::PERSISTENT));
        assert!(watches.contains(ConnId(1), "/a", WatcherType::ANY));
        assert!(watches.remove(ConnId(1), "/a", WatcherType::PERSISTENT));
        assert!(!watches.remove(ConnId(1), "/a", WatcherType::ANY));
        watches.add_persistent(ConnId(1), "/a", true);
        assert!(watches.remove(ConnId(1), "/a", WatcherType::ANY));
        assert_eq!(watches.recursive_count, 0);
        assert!(watches.is_empty());
    }
}
