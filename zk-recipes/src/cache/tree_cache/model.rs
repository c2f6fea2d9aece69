//! Model-based tests for the tree cache.
//!
//! The tests check that the cache converges to the server's state under random interleavings of
//! writes, reads, watch events and disconnects.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use futures_util::FutureExt as _;
use proptest::prelude::*;
use zk_client::{EventKind, SessionId, Stat, WatchedEvent, ZPath, ZPathBuf, Zxid};

use super::diff::TreeDiff;
use super::node::CachedNode;
use super::planner::{Found, Read, ReadPlanner, ReadRequest};
use super::tree::Tree;

type Nodes = BTreeMap<String, Stat>;

/// The simulated server denies read access to nodes with this name.
const UNREADABLE_NAME: &str = "x";

#[derive(Clone, Debug)]
enum Step {
    /// The server creates, updates or deletes a node.
    Write { path: usize, kind: u8 },
    /// The client sends the planner's next request.
    SendRequest,
    /// The server processes one request.
    Serve,
    /// The client receives one watch event.
    DeliverEvent,
    /// The client receives one reply, preceded by any events that the server sent before it.
    DeliverReply,
    /// The client requests a sync by calling [`ReadPlanner::mark`], as `TreeCache::sync` does.
    Mark,
    /// The connection drops, and the given writes are applied before the client reconnects.
    Disconnect(Vec<(usize, u8)>),
    /// A subscriber takes a snapshot and retains it.
    Snapshot,
}

fn step() -> impl Strategy<Value = Step> {
    // Bias writes toward shallow paths; otherwise deeper nodes would rarely have a parent.
    let path = || (0..100_usize).prop_map(|number| number * number);
    let write = || (path(), 0..5_u8);
    prop_oneof![
        6 => write().prop_map(|(path, kind)| Step::Write { path, kind }),
        5 => Just(Step::SendRequest),
        5 => Just(Step::Serve),
        5 => Just(Step::DeliverEvent),
        5 => Just(Step::DeliverReply),
        1 => Just(Step::Mark),
        1 => proptest::collection::vec(write(), 0..5).prop_map(Step::Disconnect),
        1 => Just(Step::Snapshot),
    ]
}

/// Returns the paths of a complete binary tree with three levels below `/top`.
fn paths() -> Vec<String> {
    let mut paths = vec!["/top".to_owned()];
    for level in 0..3 {
        let parents: Vec<_> = paths
            .iter()
            .filter(|path| path.matches('/').count() == level + 1)
            .cloned()
            .collect();
        for parent in parents {
            paths.extend(["a", UNREADABLE_NAME].map(|name| format!("{parent}/{name}")));
        }
    }
    paths
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').unwrap().0
}

fn is_unreadable(path: &str) -> bool {
    path.ends_with(UNREADABLE_NAME)
}

struct Server {
    /// Whether watch events carry the zxid of the change.
    events_have_zxid: bool,
    zxid: i64,
    nodes: Nodes,
    /// The watch events sent so far.
    events: Vec<WatchedEvent>,
}

impl Server {
    fn write(&mut self, path: &str, kind: u8, notify: bool) {
        self.zxid += 1;
        let zxid = Zxid(self.zxid);
        let is_top = path == "/top";
        let has_parent = is_top || self.nodes.contains_key(parent(path));
        let has_children = self.nodes.keys().any(|other| parent(other) == path);
        let event = match (self.nodes.get_mut(path), kind) {
            (None, _) if has_parent => {
                let stat = Stat {
                    czxid: zxid,
                    mzxid: zxid,
                    pzxid: zxid,
                    ..Stat::default()
                };
                self.nodes.insert(path.to_owned(), stat);
                EventKind::Created
            }
            (Some(stat), 0 | 1) => {
                stat.mzxid = zxid;
                EventKind::DataChanged
            }
            (Some(_), _) if !has_children => {
                self.nodes.remove(path);
                EventKind::Deleted
            }
            _ => return,
        };
        if let Some(parent_stat) = self
            .nodes
            .get_mut(parent(path))
            .filter(|_| event != EventKind::DataChanged)
        {
            parent_stat.pzxid = zxid;
            parent_stat.num_children += if event == EventKind::Created { 1 } else { -1 };
        }
        if notify && !is_unreadable(path) {
            let mut watched = zk_client::__private::gap_event(ZPathBuf::new(path).unwrap());
            watched.kind = event;
            watched.zxid = self.events_have_zxid.then_some(zxid);
            self.events.push(watched);
        }
    }

    fn read(&self, read: &Read) -> Found {
        let path = read.path();
        match (read, self.nodes.get(path).filter(|_| !is_unreadable(path))) {
            (_, None) => Found::Nothing,
            (Read::Node(_), Some(stat)) => {
                Found::Node(*stat, Bytes::from(stat.mzxid.0.to_string()))
            }
            (Read::Children(_), Some(_)) => {
                let children = self.nodes.keys().filter(|other| parent(other) == path);
                let names = children.map(|child| child[path.len() + 1..].to_owned());
                Found::Children(names.map(Reverse).collect())
            }
        }
    }

    /// Returns the nodes within `depth` that the client is allowed to read.
    fn visible_nodes(&self, depth: usize) -> Nodes {
        let is_visible = |path: &str| {
            let names = path.matches('/').count();
            names <= depth + 1 && !path.split('/').any(|name| name == UNREADABLE_NAME)
        };
        let nodes = self.nodes.iter().filter(|(path, _)| is_visible(path));
        nodes.map(|(path, stat)| (path.clone(), *stat)).collect()
    }
}

struct Model {
    server: Server,
    paths: Vec<String>,
    depth: usize,
    planner: ReadPlanner,
    tree: Tree,
    requests: VecDeque<ReadRequest>,
    /// The replies that have not been delivered yet. Each reply is paired with the number of events
    /// that the server sent before it.
    replies: VecDeque<(Vec<Found>, usize)>,
    delivered_events: usize,
    /// The pending sync requests, as `(mark, nodes, zxid)`. `mark` is the value returned by the
    /// planner. `nodes` and `zxid` record what was visible on the server when the sync was
    /// requested.
    marks: Vec<(u64, Nodes, i64)>,
    /// A snapshot of the tree, along with a list of the nodes that it contained when it was taken.
    snapshot: Option<(Tree, Vec<NodeVersion>)>,
}

impl Model {
    fn new(events_have_zxid: bool, depth: usize, keep_replaced: bool, batch_size: usize) -> Self {
        let server = Server {
            events_have_zxid,
            zxid: 0,
            nodes: Nodes::new(),
            events: Vec::new(),
        };
        let tree = Tree::new(ZPath::new("/top").unwrap());
        let mut planner = ReadPlanner::new(depth, keep_replaced, batch_size);
        planner.rescan(&tree);
        Self {
            server,
            paths: paths(),
            depth,
            planner,
            tree,
            requests: VecDeque::new(),
            replies: VecDeque::new(),
            delivered_events: 0,
            marks: Vec::new(),
            snapshot: None,
        }
    }

    /// Delivers the next watch event. Returns `false` if no event can be delivered.
    ///
    /// Only the server's first `before` events are considered.
    fn deliver_event(&mut self, before: usize) -> bool {
        let Some(event) = self.server.events[..before].get(self.delivered_events) else {
            return false;
        };
        self.planner.on_event(&mut self.tree, event);
        self.delivered_events += 1;
        true
    }

    fn deliver_reply(&mut self) -> bool {
        let Some((reply, before)) = self.replies.pop_front() else {
            return false;
        };
        while self.deliver_event(before) {}
        self.planner.on_reply(&mut self.tree, reply);
        true
    }

    fn serve(&mut self) -> bool {
        let Some(request) = self.requests.pop_front() else {
            return false;
        };
        let reply = match request {
            ReadRequest::Reads(reads) => reads.iter().map(|read| self.server.read(read)).collect(),
            ReadRequest::Sync => Vec::new(),
        };
        self.replies.push_back((reply, self.server.events.len()));
        true
    }

    fn send_request(&mut self) -> bool {
        let request = self.planner.next_request(&self.tree);
        self.requests.extend(request.clone());
        request.is_some()
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Write { path, kind } => {
                self.server
                    .write(&self.paths[path * self.paths.len() / 10_000], kind, true)
            }
            Step::SendRequest => drop(self.send_request()),
            Step::Serve => drop(self.serve()),
            Step::DeliverEvent => drop(self.deliver_event(self.server.events.len())),
            Step::DeliverReply => drop(self.deliver_reply()),
            Step::Mark => {
                let visible = self.server.visible_nodes(self.depth);
                self.marks
                    .push((self.planner.mark(), visible, self.server.zxid));
            }
            Step::Disconnect(writes) => self.disconnect(writes),
            Step::Snapshot => {
                self.check_snapshot();
                self.snapshot = Some((self.tree.clone(), nodes(&self.tree)));
            }
        }
        self.check_marks();
    }

    fn disconnect(&mut self, writes: Vec<(usize, u8)>) {
        self.planner.on_disconnect();
        assert!(!self.planner.is_live());
        for (path, kind) in writes {
            self.server
                .write(&self.paths[path * self.paths.len() / 10_000], kind, false);
        }
        self.requests.clear();
        self.replies.clear();
        self.server.events.clear();
        self.delivered_events = 0;
        self.planner.rescan(&self.tree);
    }

    /// Verifies the cache for each sync request that has completed.
    ///
    /// Every cached node must be at least as recent as it was on the server when the sync was
    /// requested.
    fn check_marks(&mut self) {
        let (planner, tree) = (&self.planner, &self.tree);
        let now = &self.server.nodes;
        self.marks.retain(|(mark, at_mark, zxid)| {
            if !planner.has_reached(*mark) {
                return true;
            }
            for (path, stat) in at_mark {
                match tree.get(path) {
                    Some(entry) => assert!(entry.record.stat().mzxid >= stat.mzxid, "{path}"),
                    None => {
                        let is_gone = now.get(path).is_none_or(|now| now.czxid != stat.czxid);
                        assert!(is_gone, "{path} is missing");
                    }
                }
            }
            for (path, created, _) in nodes(tree) {
                assert!(
                    at_mark.contains_key(&path) || created > *zxid,
                    "{path} is still cached but was deleted before the sync was requested"
                );
            }
            false
        });
    }

    /// Checks that applying the diff to the retained snapshot produces the current tree.
    fn check_snapshot(&mut self) {
        let Some((before, snapshot_nodes)) = self.snapshot.take() else {
            return;
        };
        assert_eq!(
            nodes(&before),
            snapshot_nodes,
            "a retained snapshot must not change"
        );
        let diff = TreeDiff::between(&before, &self.tree).into_ordered();
        let node = |node: &CachedNode| {
            let stat = node.stat();
            (node.path().to_string(), stat.czxid.0, stat.mzxid.0)
        };
        let mut known: BTreeSet<_> = snapshot_nodes.into_iter().collect();
        for (old, new) in diff.now_or_never().unwrap() {
            let Some(new) = &new else {
                let deleted = old.unwrap();
                assert!(known.remove(&node(&deleted)), "{deleted:?}");
                let prefix = format!("{}/", deleted.path());
                assert!(!known.iter().any(|(path, ..)| path.starts_with(&prefix)));
                continue;
            };
            match &old {
                Some(old) => assert!(known.remove(&node(old)) && old.path() == new.path()),
                None => {
                    let path = new.path().to_string();
                    assert!(!known.iter().any(|(known, ..)| *known == path));
                    let parent = parent(&path);
                    assert!(parent.is_empty() || known.iter().any(|(known, ..)| known == parent));
                }
            }
            assert!(known.insert(node(new)));
        }
        assert!(known.into_iter().eq(BTreeSet::from_iter(nodes(&self.tree))));
    }

    /// Delivers all pending requests, replies and events, then checks that the tree matches the
    /// server.
    fn drain_and_check(&mut self) {
        let events = self.server.events.len();
        while self.send_request()
            || self.serve()
            || self.deliver_reply()
            || self.deliver_event(events)
        {}
        self.check_marks();
        assert!(self.marks.is_empty() && self.planner.is_live());
        let visible = self.server.visible_nodes(self.depth).into_iter();
        let visible: Vec<_> = visible
            .map(|(path, stat)| (path, stat.czxid.0, stat.mzxid.0))
            .collect();
        let mut actual = nodes(&self.tree);
        actual.sort();
        assert_eq!(actual, visible);
        assert_eq!(self.tree.len(), visible.len());
        for (_, entry) in self.tree.walk() {
            let mzxid = entry.record.stat().mzxid.0.to_string();
            assert_eq!(entry.record.data(), mzxid.as_bytes());
        }
        self.check_snapshot();
    }
}

/// A version of a node, identified by `(path, czxid, mzxid)`.
type NodeVersion = (String, i64, i64);

fn nodes(tree: &Tree) -> Vec<NodeVersion> {
    let nodes = tree.walk().map(|(prefix, entry)| {
        let stat = entry.record.stat();
        assert_eq!(stat.ephemeral_owner, SessionId(0));
        (
            format!("{prefix}{}", entry.record.name()),
            stat.czxid.0,
            stat.mzxid.0,
        )
    });
    nodes.collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::scaled(200, 1000), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn cache_converges_to_server_state_after_random_operations(
        steps in proptest::collection::vec(step(), 0..150),
        events_have_zxid: bool,
        depth in prop_oneof![Just(usize::MAX - 1), 0..3_usize],
        keep_replaced: bool,
        batch_size in 1..4_usize,
    ) {
        let mut model = Model::new(events_have_zxid, depth, keep_replaced, batch_size);
        for step in steps {
            model.step(step);
        }
        model.drain_and_check();
    }
}
