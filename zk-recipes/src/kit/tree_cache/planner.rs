//! Which nodes are read, and when, so that a tree becomes equal to the server's and stays so.
//!
//! [`ReadPlanner`] does no I/O. What watches tell goes into [`on_event`](ReadPlanner::on_event), what is to be read comes out of
//! [`next_request`](ReadPlanner::next_request), and the answers go into [`on_reply`](ReadPlanner::on_reply). Both change the tree. Whoever calls it sees to two things:
//!
//! * The server answers the questions in their order, and the answers come in that order. So what is in the tree was read before whatever
//!   an answer says: a child that a list does not have is gone.
//! * Events that a client has received before an answer come first.
//!
//! Then only events can be newer than an answer. If a node was written since it was asked for, the answer may be older than that, unless its
//! zxid says otherwise: the node is read again. If it was deleted, the answer counts for nothing.
//!
//! Whoever replaces a node in one transaction is told of as a deletion and a creation. If the mirror [keeps replaced
//! nodes](super::Scope::keep_replaced), a deletion removes nothing, and is a reason to read the node: then nobody misses it in between.
//!
//! A *scan* reads the topmost node and goes down from there, at the start and after each gap in what the watches tell. What is known stays
//! until the scan has come to it. A node is in the tree if its parent is, and if this client may read it.
//!
//! Each read belongs to a *round*, and so does all that follows from it. A scan is round 0. A mark ends a round for what events tell, when
//! the server has answered it. When all rounds up to a mark are over, the tree has everything that had happened when the mark was set,
//! however much came since.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use zk_client::{EventKind, Stat, WatchedEvent, Zxid};

use super::record::Record;
use super::tree::{Tree, child_path};

/// How many nodes are asked for and not answered.
const MAX_NODES_IN_FLIGHT: usize = 512;
/// After answers with more bytes than this, one request is under way at a time.
const LARGE_REPLY_BYTES: usize = 1 << 20;

const SCAN_ROUND: u64 = 0;

/// How the server tells of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchMode {
    /// One watch tells of all nodes.
    Persistent,
    /// Each read leaves a watch, which tells of one change.
    Oneshot,
}

/// What is to be read next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReadRequest {
    /// Data and metadata of each of these.
    Nodes(Vec<String>),
    /// The names of the children of this one.
    Children(String),
    /// Nothing, but the answer has to come behind everything that has happened until now.
    Sync,
}

/// What was read, in the order in which it was asked for.
#[derive(Clone, Debug)]
pub(crate) enum ReadReply {
    Nodes(Vec<Option<(Stat, Bytes)>>),
    Children(Option<Vec<String>>),
    Sync,
}

#[derive(Debug)]
pub(crate) struct ReadPlanner {
    mode: WatchMode,
    /// How far below the topmost node.
    max_depth: usize,
    /// Whether a node at that depth stays until it was read again, when it was deleted.
    keep_replaced: bool,
    /// How many nodes are read at once.
    batch_size: usize,
    /// What events have told of, and what follows from that.
    event_queue: VecDeque<Task>,
    /// What is in `event_queue`, with the earliest round that needs it.
    queued: BTreeMap<Read, u64>,
    scan_queue: VecDeque<Task>,
    /// Marks that were not asked for.
    unsent_marks: VecDeque<u64>,
    in_flight: VecDeque<InFlight>,
    /// Bytes of data in the last answer.
    last_reply_bytes: usize,
    /// How much is not answered yet, by round.
    outstanding: BTreeMap<u64, usize>,
    /// Of what events tell now.
    round: u64,
    /// The tree is equal to the server's when this round is over; `None` while nothing tells of changes.
    live_after: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Read {
    Node(String),
    Children(String),
}

#[derive(Debug)]
enum Task {
    Single(Read, u64),
    /// These children of a path.
    EachChild(String, std::vec::IntoIter<String>, u64),
}

#[derive(Debug)]
enum InFlight {
    Nodes(Vec<NodeRead>),
    Children(String, u64),
    Sync(u64),
}

/// A node that was asked for, and what events have told of it since.
#[derive(Debug)]
struct NodeRead {
    path: String,
    round: u64,
    /// It was deleted.
    is_deleted: bool,
    /// It was created or written, after that: by this transaction last, or by one of which nothing is known; first in this round.
    written: Option<(Zxid, u64)>,
    /// A child came while nothing was known of the node itself.
    has_child: bool,
}

/// Of which no answer can be known to be newer.
const UNKNOWN_ZXID: Zxid = Zxid(i64::MAX);

impl ReadPlanner {
    /// Reads nothing before the first [`rescan`](Self::rescan).
    pub(crate) fn new(max_depth: usize, keep_replaced: bool, batch_size: usize) -> Self {
        Self {
            mode: WatchMode::Persistent,
            max_depth,
            keep_replaced,
            batch_size,
            event_queue: VecDeque::new(),
            queued: BTreeMap::new(),
            scan_queue: VecDeque::new(),
            unsent_marks: VecDeque::new(),
            in_flight: VecDeque::new(),
            last_reply_bytes: 0,
            outstanding: BTreeMap::new(),
            round: SCAN_ROUND + 1,
            live_after: None,
        }
    }

    /// Reads everything again: what was asked for does not count. To be called after a gap, and when the watches are others.
    pub(crate) fn rescan(&mut self, tree: &Tree, mode: WatchMode) {
        self.mode = mode;
        self.event_queue.clear();
        self.queued.clear();
        self.scan_queue.clear();
        self.unsent_marks.clear();
        self.in_flight.clear();
        self.outstanding.clear();
        self.live_after = Some(SCAN_ROUND);
        self.enqueue(Read::Node(tree.path()), SCAN_ROUND);
    }

    /// The connection is lost: nobody tells of changes.
    pub(crate) fn on_disconnect(&mut self) {
        self.live_after = None;
    }

    /// The connection is back, and one-shot watches make good for what they have missed before anything else is answered.
    pub(crate) fn on_reconnect(&mut self) {
        self.live_after = Some(self.mark());
    }

    /// Whether the tree is equal to the server's, but for changes that are on their way.
    pub(crate) fn is_live(&self) -> bool {
        self.live_after
            .is_some_and(|round| self.is_round_complete(round))
    }

    /// Marks what has happened until now.
    pub(crate) fn mark(&mut self) -> u64 {
        let requests = self.in_flight.iter();
        let request = requests.filter(|request| matches!(request, InFlight::Sync(_)));
        let round = self.round + (request.count() + self.unsent_marks.len()) as u64;
        *self.outstanding.entry(round).or_default() += 1;
        self.unsent_marks.push_back(round);
        round
    }

    /// Whether the tree has everything up to this mark.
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

    /// What to read next; `None` if there is nothing, or if too much is not answered yet.
    pub(crate) fn next_request(&mut self) -> Option<ReadRequest> {
        let max_in_flight = match self.last_reply_bytes > LARGE_REPLY_BYTES {
            true => 1,
            false => MAX_NODES_IN_FLIGHT / self.batch_size,
        };
        if self.in_flight.len() >= max_in_flight {
            return None;
        }
        if let Some(mark) = self.unsent_marks.pop_front() {
            self.in_flight.push_back(InFlight::Sync(mark));
            return Some(ReadRequest::Sync);
        }
        let mut node_reads = Vec::new();
        while node_reads.len() < self.batch_size {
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
            node_reads.push(NodeRead {
                path,
                round,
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

    /// What a watch tells of a node. Returns whether the tree has changed.
    pub(crate) fn on_event(&mut self, tree: &mut Tree, event: &WatchedEvent) -> bool {
        let path = event.path.as_str();
        let Some(depth) = tree.components(path).map(Iterator::count) else {
            return false;
        };
        if depth > self.max_depth {
            return false;
        }
        // Nothing is below it that would have to go, too.
        let is_kept = self.keep_replaced && depth > 0 && depth == self.max_depth;
        match event.kind {
            EventKind::Deleted if !is_kept => {
                for node_read in in_flight_reads(&mut self.in_flight, path) {
                    (node_read.is_deleted, node_read.written) = (true, None);
                }
                if depth == 0 && self.mode == WatchMode::Oneshot {
                    // Nobody else would tell of the next one.
                    self.enqueue(Read::Node(path.to_owned()), self.round);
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
                        // One that was there before, and is not known: somebody is about to find it, with all below it.
                        let is_undiscovered =
                            event.kind == EventKind::DataChanged && tree.get(path).is_none();
                        let earliest = self.outstanding.keys().next().filter(|_| is_undiscovered);
                        let round = earliest.map_or(self.round, |round| self.round.min(*round));
                        self.enqueue(Read::Node(path.to_owned()), round);
                    }
                    // Whoever reads the parent later finds its child.
                    Some(parent) => {
                        for node_read in in_flight_reads(&mut self.in_flight, parent) {
                            node_read.has_child = true;
                        }
                    }
                }
            }
            EventKind::ChildrenChanged if depth < self.max_depth && tree.get(path).is_some() => {
                self.enqueue(Read::Children(path.to_owned()), self.round);
            }
            // Whoever comes to know a node lists its children.
            EventKind::ChildrenChanged => {}
            // These are no changes of nodes: whoever hears of them says so in other ways.
            EventKind::Gap | EventKind::Closed => {}
        }
        false
    }

    /// The answer to the question that was asked first of those that have none. Returns whether the tree has changed.
    pub(crate) fn on_reply(&mut self, tree: &mut Tree, reply: ReadReply) -> bool {
        match (self.in_flight.pop_front(), reply) {
            (Some(InFlight::Nodes(node_reads)), ReadReply::Nodes(found)) => {
                let data = found.iter().flatten().map(|(_, data)| data.len());
                self.last_reply_bytes = data.sum();
                let mut has_changed = false;
                for (node_read, found) in node_reads.into_iter().zip(found) {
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
            (request, reply) => unreachable!("{reply:?} does not answer {request:?}"),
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
            if stat.num_children > 0 || has_child || self.mode == WatchMode::Oneshot {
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

/// What is under way of this path.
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

/// Removes the children that a list does not have.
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

    /// Random histories are in `model`; this is how one reads.
    #[test]
    fn curator_153_child_deleted_before_read_does_not_block_load() {
        let mut tree = Tree::new(ZPath::new("/top").unwrap());
        let mut planner = ReadPlanner::new(usize::MAX, false, 10);
        planner.rescan(&tree, WatchMode::Persistent);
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

    /// A process that is started again takes the place of the one before in one transaction, of which there are two events.
    #[test]
    fn replaced_node_stays_cached_with_keep_replaced() {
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
