//! The state machine that schedules reads to keep a cached tree in sync with the server.
//!
//! [`ReadPlanner`] performs no I/O. The caller passes watch events to
//! [`on_event`](ReadPlanner::on_event), sends the requests returned by
//! [`next_request`](ReadPlanner::next_request), and passes the replies to
//! [`on_reply`](ReadPlanner::on_reply). Both events and replies update the tree. The caller must
//! guarantee that:
//!
//! * Requests are processed in order, and replies are delivered in order. Each reply is therefore
//!   newer than everything in the tree. If a listing omits a cached child, that child has been
//!   deleted.
//! * Events that the client received before a reply are delivered before that reply.
//!
//! A reply can still be older than an event. If a node is written while a read is in flight, the
//! reply may be stale. The node is then read again, unless the reply's zxid shows that it includes
//! the write. If the node is deleted while a read is in flight, the reply is discarded.
//!
//! A transaction that replaces a node produces a deletion event followed by a creation event. If
//! [`keep_replaced`](super::CacheScope::keep_replaced) is set, a deletion triggers a read instead
//! of removing the node. The node therefore stays in the cache between the two events.
//!
//! A *scan* reads the whole subtree, starting at its root. It runs at startup and whenever watch
//! events may have been missed. Existing entries stay cached until the scan reaches them. A node is
//! cached only if its parent is cached and the client is allowed to read it.
//!
//! To track when the tree has caught up, the planner groups reads into numbered *rounds*. The scan
//! is round 0. A follow-up read belongs to the same round as the read that caused it.
//! [`mark`](ReadPlanner::mark) queues a sync request. The reply to that request ends the current
//! round, and reads for later events belong to the next round. Once that round and all earlier
//! rounds are complete, the tree reflects every change made before `mark` was called. Later changes
//! do not delay this.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use zk_client::{EventKind, Stat, WatchedEvent, Zxid};

use super::record::Record;
use super::tree::{Tree, child_path};

/// The maximum number of node reads in flight.
const MAX_NODES_IN_FLIGHT: usize = 512;
/// The expected size of the node data in flight. The session's other requests, including its
/// heartbeats, wait behind this much.
const MAX_BYTES_IN_FLIGHT: u64 = 1 << 20;
/// The expected size of node data at which a request is full.
const MAX_BATCH_BYTES: u64 = 128 << 10;

const SCAN_ROUND: u64 = 0;

/// A request for the caller to send to the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReadRequest {
    /// Read the data and metadata of each path.
    Nodes(Vec<String>),
    /// List the children of the path.
    Children(String),
    /// Send a `sync` request. Its reply arrives after the watch events for all changes committed so
    /// far.
    Sync,
}

/// The reply to a [`ReadRequest`]. Nodes are listed in request order.
#[derive(Clone, Debug)]
pub(crate) enum ReadReply {
    Nodes(Vec<Option<(Stat, Bytes)>>),
    Children(Option<Vec<String>>),
    Sync,
}

#[derive(Debug)]
pub(crate) struct ReadPlanner {
    /// The maximum depth below the root node.
    max_depth: usize,
    /// Whether a deleted node at `max_depth` stays cached until it has been read again.
    keep_replaced: bool,
    /// The maximum number of nodes per request.
    batch_size: usize,
    /// Reads triggered by watch events, and their follow-up reads. These take priority over the
    /// scan.
    event_queue: VecDeque<Task>,
    /// The reads in `event_queue`, used to avoid queueing duplicates. Each value is the number of
    /// the earliest round of reads that needs the result.
    queued: BTreeMap<Read, u64>,
    scan_queue: VecDeque<Task>,
    /// The sync requests that [`mark`](Self::mark) has queued but that have not been sent yet.
    unsent_marks: VecDeque<u64>,
    in_flight: VecDeque<InFlight>,
    sizes: SizeEstimates,
    /// The number of queued or in-flight operations, keyed by round number. The module docs explain
    /// rounds.
    outstanding: BTreeMap<u64, usize>,
    /// The number of the current round of reads. Reads triggered by new watch events belong to this
    /// round.
    round: u64,
    /// The number of the last round of reads that must complete before the tree is up to date. This
    /// is `None` if no watch is active.
    live_after: Option<u64>,
}

/// The number and total size of the nodes read so far, by depth. Directories are usually empty, so
/// one depth says nothing about the next.
#[derive(Debug, Default)]
struct SizeEstimates(BTreeMap<usize, (u64, u64)>);

impl SizeEstimates {
    fn record(&mut self, path: &str, stat: &Stat) {
        let (count, bytes) = self.0.entry(path.matches('/').count()).or_default();
        *count += 1;
        *bytes += u64::try_from(stat.data_length).unwrap_or_default();
    }

    /// Returns the mean size, plus a margin that acts as a slow start: it allows one read in
    /// flight, and two more for each node that has been read.
    fn expected_bytes(&self, path: &str) -> u64 {
        let seen = self.0.get(&path.matches('/').count());
        let (count, bytes) = seen.copied().unwrap_or_default();
        (2 * bytes + MAX_BYTES_IN_FLIGHT) / (2 * count + 1)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Read {
    Node(String),
    Children(String),
}

#[derive(Debug)]
enum Task {
    Single(Read, u64),
    /// Read each of the named children of the given parent.
    EachChild(String, std::vec::IntoIter<String>, u64),
}

#[derive(Debug)]
enum InFlight {
    Nodes(Vec<NodeRead>),
    Children(String, u64),
    Sync(u64),
}

/// An in-flight node read. It also records the effect of any watch events that arrive before the
/// reply.
#[derive(Debug)]
struct NodeRead {
    path: String,
    round: u64,
    expected_bytes: u64,
    /// Whether the node was deleted while the read was in flight.
    is_deleted: bool,
    /// Records whether the node was created or written while the read was in flight.
    ///
    /// Contains the zxid of the latest write (or `UNKNOWN_ZXID`) and the round number of the first
    /// write. A later deletion resets this to `None`.
    written: Option<(Zxid, u64)>,
    /// Whether a watch event for one of the node's children arrived before the node itself was
    /// cached.
    has_child: bool,
}

/// The zxid used for watch events that do not include one. It is greater than any real zxid, so the
/// node is always read again.
const UNKNOWN_ZXID: Zxid = Zxid(i64::MAX);

impl ReadPlanner {
    /// Creates a planner that stays idle until the first [`rescan`](Self::rescan).
    pub(crate) fn new(max_depth: usize, keep_replaced: bool, batch_size: usize) -> Self {
        Self {
            max_depth,
            keep_replaced,
            batch_size,
            event_queue: VecDeque::new(),
            queued: BTreeMap::new(),
            scan_queue: VecDeque::new(),
            unsent_marks: VecDeque::new(),
            in_flight: VecDeque::new(),
            sizes: SizeEstimates::default(),
            outstanding: BTreeMap::new(),
            round: SCAN_ROUND + 1,
            live_after: None,
        }
    }

    /// Discards all queued and in-flight reads and starts a new scan.
    ///
    /// Call this after a `Gap` event.
    pub(crate) fn rescan(&mut self, tree: &Tree) {
        self.event_queue.clear();
        self.queued.clear();
        self.scan_queue.clear();
        self.unsent_marks.clear();
        self.in_flight.clear();
        self.outstanding.clear();
        self.live_after = Some(SCAN_ROUND);
        self.enqueue(Read::Node(tree.path()), SCAN_ROUND);
    }

    /// Records a connection loss. The tree no longer counts as up to date, since watch events
    /// cannot arrive.
    pub(crate) fn on_disconnect(&mut self) {
        self.live_after = None;
    }

    /// Returns `true` if the tree matches the server, apart from changes still in flight.
    pub(crate) fn is_live(&self) -> bool {
        self.live_after
            .is_some_and(|round| self.is_round_complete(round))
    }

    /// Queues a sync request and returns a number (the *mark*) that identifies the request.
    ///
    /// Pass the mark to `has_reached` to check whether the tree reflects every change made before
    /// this call.
    pub(crate) fn mark(&mut self) -> u64 {
        let requests = self.in_flight.iter();
        let request = requests.filter(|request| matches!(request, InFlight::Sync(_)));
        let round = self.round + (request.count() + self.unsent_marks.len()) as u64;
        *self.outstanding.entry(round).or_default() += 1;
        self.unsent_marks.push_back(round);
        round
    }

    /// Returns `true` if the sync identified by `mark` has completed and the tree is up to date.
    ///
    /// The tree then reflects every change made before the sync was requested.
    pub(crate) fn has_reached(&self, mark: u64) -> bool {
        self.is_live() && self.is_round_complete(mark)
    }

    fn is_round_complete(&self, round: u64) -> bool {
        self.outstanding.range(..=round).next().is_none()
    }

    fn enqueue(&mut self, read: Read, round: u64) {
        if round == SCAN_ROUND {
            self.scan_queue.push_back(Task::Single(read, round));
        } else if self
            .queued
            .get(&read)
            .is_none_or(|queued_round| *queued_round > round)
        {
            self.queued.insert(read.clone(), round);
            self.event_queue.push_back(Task::Single(read, round));
        } else {
            return;
        }
        *self.outstanding.entry(round).or_default() += 1;
    }

    fn complete_one(&mut self, round: u64) {
        if let Some(count) = self.outstanding.get_mut(&round) {
            *count -= 1;
            if *count == 0 {
                self.outstanding.remove(&round);
            }
        }
    }

    /// Returns the next request to send, or `None` if nothing is queued or too many requests are in
    /// flight.
    pub(crate) fn next_request(&mut self) -> Option<ReadRequest> {
        let bytes_in_flight = self.in_flight.iter().map(|request| match request {
            InFlight::Nodes(reads) => reads.iter().map(|read| read.expected_bytes).sum(),
            _ => 0,
        });
        if self.in_flight.len() >= MAX_NODES_IN_FLIGHT / self.batch_size
            || bytes_in_flight.sum::<u64>() >= MAX_BYTES_IN_FLIGHT
        {
            return None;
        }
        if let Some(mark) = self.unsent_marks.pop_front() {
            self.in_flight.push_back(InFlight::Sync(mark));
            return Some(ReadRequest::Sync);
        }
        let (mut node_reads, mut batch_bytes) = (Vec::new(), 0);
        while node_reads.len() < self.batch_size && batch_bytes < MAX_BATCH_BYTES {
            let tasks = match self.event_queue.is_empty() {
                true => &mut self.scan_queue,
                false => &mut self.event_queue,
            };
            let (path, round) = match tasks.front_mut() {
                None => break,
                Some(Task::EachChild(parent, names, round)) => match names.next() {
                    Some(name) => (child_path(parent, &name), *round),
                    None => {
                        tasks.pop_front();
                        continue;
                    }
                },
                Some(Task::Single(Read::Children(_), _)) if !node_reads.is_empty() => break,
                Some(Task::Single(read, round)) => {
                    self.queued.remove(read);
                    let (read, round) = (read.clone(), *round);
                    tasks.pop_front();
                    match read {
                        Read::Node(path) => (path, round),
                        Read::Children(path) => {
                            self.in_flight
                                .push_back(InFlight::Children(path.clone(), round));
                            return Some(ReadRequest::Children(path));
                        }
                    }
                }
            };
            let expected_bytes = self.sizes.expected_bytes(&path);
            batch_bytes += expected_bytes;
            node_reads.push(NodeRead {
                path,
                round,
                expected_bytes,
                is_deleted: false,
                written: None,
                has_child: false,
            });
        }
        if node_reads.is_empty() {
            return None;
        }
        let paths = node_reads
            .iter()
            .map(|node_read| node_read.path.clone())
            .collect();
        self.in_flight.push_back(InFlight::Nodes(node_reads));
        Some(ReadRequest::Nodes(paths))
    }

    /// Handles a watch event. Returns `true` if the tree changed.
    pub(crate) fn on_event(&mut self, tree: &mut Tree, event: &WatchedEvent) -> bool {
        let path = event.path.as_str();
        let Some(depth) = tree.components(path).map(Iterator::count) else {
            return false;
        };
        if depth > self.max_depth {
            return false;
        }
        // `keep_replaced` applies only to nodes at the maximum depth, because they have no cached
        // descendants to remove.
        let is_kept = self.keep_replaced && depth > 0 && depth == self.max_depth;
        match event.kind {
            EventKind::Deleted if !is_kept => {
                for node_read in in_flight_reads(&mut self.in_flight, path) {
                    (node_read.is_deleted, node_read.written) = (true, None);
                }
                return tree.remove(path);
            }
            EventKind::Created | EventKind::DataChanged | EventKind::Deleted => {
                let mut is_in_flight = false;
                for node_read in in_flight_reads(&mut self.in_flight, path) {
                    let first = node_read.written.map_or(self.round, |(_, round)| round);
                    node_read.written = Some((event.zxid.unwrap_or(UNKNOWN_ZXID), first));
                    is_in_flight = true;
                }
                let parent = tree
                    .parent(path)
                    .filter(|parent| tree.get(parent).is_none());
                match parent {
                    _ if is_in_flight => {}
                    None => {
                        // If the updated node is not cached, a pending read would have discovered
                        // the node and its subtree. Add the new read to the earliest incomplete
                        // round, so that the round does not complete until the node is cached.
                        let is_undiscovered =
                            event.kind == EventKind::DataChanged && tree.get(path).is_none();
                        let earliest = self.outstanding.keys().next().filter(|_| is_undiscovered);
                        let round = earliest.map_or(self.round, |round| self.round.min(*round));
                        self.enqueue(Read::Node(path.to_owned()), round);
                    }
                    // The parent is not cached yet. The child will be discovered once the parent
                    // has been read.
                    Some(parent) => {
                        for node_read in in_flight_reads(&mut self.in_flight, parent) {
                            node_read.has_child = true;
                        }
                    }
                }
            }
            // A recursive watch reports each child itself, and no other cache holds children.
            EventKind::ChildrenChanged => {}
            // These are not node changes. The caller handles them separately.
            EventKind::Gap | EventKind::Closed => {}
        }
        false
    }

    /// Handles the reply to the oldest in-flight request. Returns `true` if the tree changed.
    pub(crate) fn on_reply(&mut self, tree: &mut Tree, reply: ReadReply) -> bool {
        match (self.in_flight.pop_front(), reply) {
            (Some(InFlight::Nodes(node_reads)), ReadReply::Nodes(found)) => {
                let mut has_changed = false;
                for (node_read, found) in node_reads.into_iter().zip(found) {
                    if let Some((stat, _)) = &found {
                        self.sizes.record(&node_read.path, stat);
                    }
                    let round = node_read.round;
                    has_changed |= self.apply_node(tree, node_read, found);
                    self.complete_one(round);
                }
                has_changed
            }
            (Some(InFlight::Children(path, round)), ReadReply::Children(found)) => {
                let has_changed = self.apply_children(tree, path, round, found);
                self.complete_one(round);
                has_changed
            }
            (Some(InFlight::Sync(round)), ReadReply::Sync) => {
                self.round = round + 1;
                self.complete_one(round);
                false
            }
            (request, reply) => unreachable!("reply {reply:?} does not match request {request:?}"),
        }
    }

    fn apply_node(
        &mut self,
        tree: &mut Tree,
        node_read: NodeRead,
        found: Option<(Stat, Bytes)>,
    ) -> bool {
        let mut is_newer = false;
        if let Some((zxid, round)) = node_read.written {
            let stat = found.as_ref().map(|(stat, _)| stat);
            is_newer = stat.is_some_and(|stat| stat.mzxid >= zxid);
            if !is_newer {
                self.enqueue(Read::Node(node_read.path.clone()), round);
            }
        }
        if node_read.is_deleted && !is_newer {
            return false;
        }
        let Some((stat, data)) = found else {
            return tree.remove(&node_read.path);
        };
        let NodeRead {
            path,
            round,
            has_child,
            ..
        } = node_read;
        let cached = tree.get(&path).map(|entry| entry.record.stat());
        let mut has_changed = cached != Some(stat);
        if has_changed {
            tree.set(&path, |name| Record::new(name, &stat, &data));
        }
        let is_new = cached.is_none_or(|cached| cached.czxid != stat.czxid);
        let depth = tree.components(&path).map_or(0, Iterator::count);
        if depth < self.max_depth && (is_new || round == SCAN_ROUND) {
            if stat.num_children > 0 || has_child {
                self.enqueue(Read::Children(path), round);
            } else {
                has_changed |= remove_unlisted(tree, &path, &[]);
            }
        }
        has_changed
    }

    fn apply_children(
        &mut self,
        tree: &mut Tree,
        path: String,
        round: u64,
        found: Option<Vec<String>>,
    ) -> bool {
        let Some(mut names) = found else {
            return tree.remove(&path);
        };
        if tree.get(&path).is_none() {
            return false;
        }
        names.sort_unstable();
        let has_changed = remove_unlisted(tree, &path, &names);
        if round != SCAN_ROUND {
            let cached = tree.get(&path).and_then(|entry| entry.children.as_ref());
            names.retain(|name| cached.is_none_or(|cached| cached.get(name).is_none()));
        }
        if !names.is_empty() {
            *self.outstanding.entry(round).or_default() += names.len();
            let task = Task::EachChild(path, names.into_iter(), round);
            match round {
                SCAN_ROUND => self.scan_queue.push_back(task),
                _ => self.event_queue.push_back(task),
            }
        }
        has_changed
    }
}

/// Returns the in-flight node reads for `path`.
fn in_flight_reads<'a>(
    in_flight: &'a mut VecDeque<InFlight>,
    path: &str,
) -> impl Iterator<Item = &'a mut NodeRead> {
    let node_reads = in_flight.iter_mut().flat_map(|request| match request {
        InFlight::Nodes(node_reads) => &mut node_reads[..],
        _ => &mut [],
    });
    node_reads.filter(move |node_read| node_read.path == path)
}

/// Removes the cached children of `path` that are not in the sorted list `names`. Returns `true` if
/// any were removed.
fn remove_unlisted(tree: &mut Tree, path: &str, names: &[String]) -> bool {
    let dir = tree.get(path).and_then(|entry| entry.children.as_ref());
    let gone = dir.map_or_else(Vec::new, |dir| dir.missing_in(names));
    for name in &gone {
        tree.remove(&child_path(path, name));
    }
    !gone.is_empty()
}

#[cfg(test)]
mod tests {
    use zk_client::ZPath;

    use super::*;

    /// Steps through a complete scan. The randomized tests are in the `model` module.
    #[test]
    fn curator_153_load_completes_if_child_is_deleted_before_it_is_read() {
        let mut tree = Tree::new(ZPath::new("/top").unwrap());
        let mut planner = ReadPlanner::new(usize::MAX, false, 10);
        planner.sizes.0.insert(2, (1_000, 0));
        planner.rescan(&tree);
        let node = |num_children| {
            let stat = Stat {
                num_children,
                ..Stat::default()
            };
            Some((stat, Bytes::new()))
        };
        let paths = |paths: &[&str]| {
            let paths = paths.iter().map(|path| (*path).to_owned());
            Some(ReadRequest::Nodes(paths.collect()))
        };
        assert_eq!(planner.next_request(), paths(&["/top"]));
        assert!(planner.on_reply(&mut tree, ReadReply::Nodes(vec![node(2)])));
        assert_eq!(
            planner.next_request(),
            Some(ReadRequest::Children("/top".into()))
        );
        let names = vec!["b".to_owned(), "a".to_owned()];
        planner.on_reply(&mut tree, ReadReply::Children(Some(names)));
        assert_eq!(planner.next_request(), paths(&["/top/a", "/top/b"]));
        assert!(!planner.is_live());
        planner.on_reply(&mut tree, ReadReply::Nodes(vec![None, node(0)]));
        assert!(planner.is_live() && planner.next_request().is_none());
        assert_eq!(tree.len(), 2);
        assert!(tree.get("/top/b").is_some());
    }

    /// After a restart, a process replaces the node from its previous run in a single transaction.
    /// This produces a deletion event and a creation event.
    #[test]
    fn replaced_node_stays_cached_if_keep_replaced_is_set() {
        let node = |zxid| {
            let stat = Stat {
                czxid: Zxid(zxid),
                mzxid: Zxid(zxid),
                ..Stat::default()
            };
            Some((stat, Bytes::new()))
        };
        let event = |kind| {
            let mut event = WatchedEvent::gap(ZPath::new("/top/a").unwrap().into());
            event.kind = kind;
            event
        };
        for keep_replaced in [false, true] {
            let mut tree = Tree::new(ZPath::new("/top").unwrap());
            tree.set("/top", |name| Record::new(name, &Stat::default(), b""));
            let mut planner = ReadPlanner::new(1, keep_replaced, 10);
            for (kind, zxid) in [(EventKind::Created, 1), (EventKind::Deleted, 2)] {
                planner.on_event(&mut tree, &event(kind));
                let exists = tree.get("/top/a").is_some();
                assert_eq!(exists, kind == EventKind::Deleted && keep_replaced);
                if kind == EventKind::Deleted {
                    planner.on_event(&mut tree, &event(EventKind::Created));
                }
                assert!(planner.next_request().is_some());
                assert!(planner.on_reply(&mut tree, ReadReply::Nodes(vec![node(zxid)])));
                let found = tree.get("/top/a").unwrap().record.stat();
                assert_eq!(found.czxid, Zxid(zxid));
            }
        }
    }
}
