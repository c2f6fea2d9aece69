//! Random histories of a server, its watches and the connection to it, against what the server has in the end.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use proptest::prelude::*;
use zk_client::{EventKind, SessionId, Stat, WatchedEvent, ZPath, ZPathBuf, Zxid};

use super::difference::Difference;
use super::node::CachedNode;
use super::reading::{Answer, Question, Reading, Watching};
use super::tree::Tree;

/// Nodes by path.
type Nodes = BTreeMap<String, Stat>;

/// This client may not read nodes of this name.
const SECRET: &str = "x";

#[derive(Clone, Debug)]
enum Step {
    /// Creates, writes or deletes a node.
    Write { path: usize, kind: u8 },
    /// Sends the next question.
    Ask,
    /// The server answers one.
    Serve,
    /// An event arrives.
    Hear,
    /// An answer arrives, behind the events that the server sent before.
    Answer,
    /// Marks what is known to have happened.
    Mark,
    /// The connection is lost. So many writes happen before the next one.
    Lose(Vec<(usize, u8)>),
    /// Somebody looks at the tree, and keeps that.
    Look,
}

fn step() -> impl Strategy<Value = Step> {
    // Those further up are written more often, or there would be little below them.
    let path = || (0..100_usize).prop_map(|number| number * number);
    let write = || (path(), 0..5_u8);
    prop_oneof![
        6 => write().prop_map(|(path, kind)| Step::Write { path, kind }),
        5 => Just(Step::Ask),
        5 => Just(Step::Serve),
        5 => Just(Step::Hear),
        5 => Just(Step::Answer),
        1 => Just(Step::Mark),
        1 => proptest::collection::vec(write(), 0..5).prop_map(Step::Lose),
        1 => Just(Step::Look),
    ]
}

/// The top, and three levels of two names.
fn paths() -> Vec<String> {
    let mut paths = vec!["/top".to_owned()];
    for level in 0..3 {
        let above: Vec<_> = paths
            .iter()
            .filter(|path| path.matches('/').count() == level + 1)
            .cloned()
            .collect();
        for parent in above {
            paths.extend(["a", SECRET].map(|name| format!("{parent}/{name}")));
        }
    }
    paths
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').unwrap().0
}

fn is_secret(path: &str) -> bool {
    path.ends_with(SECRET)
}

/// A watch that tells once: of data or of children, known to the client with this answer.
type Watch = (String, bool, usize);

struct Server {
    watching: Watching,
    /// Whether events name their transaction.
    tells_zxids: bool,
    zxid: i64,
    nodes: Nodes,
    watches: Vec<Watch>,
    /// Events, and the number of the answer with which their watch is known.
    events: Vec<(WatchedEvent, usize)>,
}

impl Server {
    fn write(&mut self, path: &str, kind: u8, is_heard: bool) {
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
        if let Some(above) = self
            .nodes
            .get_mut(parent(path))
            .filter(|_| event != EventKind::DataChanged)
        {
            above.pzxid = zxid;
            above.num_children += if event == EventKind::Created { 1 } else { -1 };
        }
        if !is_heard {
            return;
        }
        let told = |path: &str, kind| {
            let mut event = WatchedEvent::gap(ZPathBuf::new(path).unwrap());
            event.kind = kind;
            event.zxid = self.tells_zxids.then_some(zxid);
            event
        };
        if self.watching == Watching::Lasting {
            if !is_secret(path) {
                self.events.push((told(path, event), 0));
            }
            return;
        }
        let events = &mut self.events;
        self.watches.retain(|(watched, of_children, known)| {
            let kind = match of_children {
                false if watched == path => event,
                true if watched == path && event == EventKind::Deleted => event,
                true if watched == parent(path) && event != EventKind::DataChanged => {
                    EventKind::ChildrenChanged
                }
                _ => return true,
            };
            events.push((told(watched, kind), *known));
            false
        });
    }

    /// `number` is that of the answer.
    fn read(&mut self, question: &Question, number: usize) -> Answer {
        let mut watch = |path: &str, of_children| {
            if self.watching == Watching::Oneshot {
                self.watches.push((path.to_owned(), of_children, number));
            }
        };
        let readable = |path: &String| self.nodes.get(path).copied().filter(|_| !is_secret(path));
        match question {
            Question::Sync => Answer::Sync,
            Question::Nodes(paths) => Answer::Nodes(
                paths
                    .iter()
                    .map(|path| {
                        let stat = readable(path);
                        // Where the topmost node is missing somebody waits for it.
                        if stat.is_some() || path == "/top" {
                            watch(path, false);
                        }
                        stat.map(|stat| (stat, Bytes::from(stat.mzxid.0.to_string())))
                    })
                    .collect(),
            ),
            Question::Children(path) => Answer::Children(readable(path).map(|_| {
                watch(path, true);
                let below = self.nodes.keys().filter(|other| parent(other) == path);
                // In no order.
                let names = below.rev().map(|below| below[path.len() + 1..].to_owned());
                names.collect()
            })),
        }
    }

    /// What the client can know of.
    fn seen(&self, depth: usize) -> Nodes {
        let is_seen = |path: &str| {
            let names = path.matches('/').count();
            names <= depth + 1 && !path.split('/').any(|name| name == SECRET)
        };
        let nodes = self.nodes.iter().filter(|(path, _)| is_seen(path));
        nodes.map(|(path, stat)| (path.clone(), *stat)).collect()
    }
}

struct World {
    server: Server,
    paths: Vec<String>,
    depth: usize,
    reading: Reading,
    tree: Tree,
    questions: VecDeque<Question>,
    /// With the number of events that the server sent before.
    answers: VecDeque<(Answer, usize)>,
    /// How many questions the server has answered, and how many of the answers have arrived.
    served: usize,
    answered: usize,
    heard: BTreeSet<usize>,
    /// Marks, with what the server had, and its last transaction.
    marks: Vec<(u64, Nodes, i64)>,
    /// What somebody has kept, and what that was.
    kept: Option<(Tree, Vec<Known>)>,
}

impl World {
    fn new(
        watching: Watching,
        tells_zxids: bool,
        depth: usize,
        keeps_replaced: bool,
        batch: usize,
    ) -> Self {
        let server = Server {
            watching,
            tells_zxids,
            zxid: 0,
            nodes: Nodes::new(),
            watches: Vec::new(),
            events: Vec::new(),
        };
        let tree = Tree::new(ZPath::new("/top").unwrap());
        let mut reading = Reading::new(depth, keeps_replaced, batch);
        reading.start_over(&tree, watching);
        Self {
            server,
            paths: paths(),
            depth,
            reading,
            tree,
            questions: VecDeque::new(),
            answers: VecDeque::new(),
            served: 0,
            answered: 0,
            heard: BTreeSet::new(),
            marks: Vec::new(),
            kept: None,
        }
    }

    /// Takes the first event that can be heard, of the first so many; says whether there was one.
    fn hear(&mut self, before: usize) -> bool {
        let events = self.server.events[..before].iter().enumerate();
        let mut events =
            events.filter(|(at, (_, known))| !self.heard.contains(at) && *known <= self.answered);
        let Some((at, (event, _))) = events.next() else {
            return false;
        };
        self.reading.event(&mut self.tree, event);
        self.heard.insert(at);
        true
    }

    fn answer(&mut self) -> bool {
        let Some((answer, before)) = self.answers.pop_front() else {
            return false;
        };
        while self.hear(before) {}
        self.reading.answer(&mut self.tree, answer);
        self.answered += 1;
        true
    }

    fn serve(&mut self) -> bool {
        let Some(question) = self.questions.pop_front() else {
            return false;
        };
        self.served += 1;
        let answer = self.server.read(&question, self.served);
        self.answers.push_back((answer, self.server.events.len()));
        true
    }

    fn ask(&mut self) -> bool {
        let question = self.reading.next();
        self.questions.extend(question.clone());
        question.is_some()
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Write { path, kind } => {
                self.server
                    .write(&self.paths[path * self.paths.len() / 10_000], kind, true)
            }
            Step::Ask => drop(self.ask()),
            Step::Serve => drop(self.serve()),
            Step::Hear => drop(self.hear(self.server.events.len())),
            Step::Answer => drop(self.answer()),
            Step::Mark => {
                let seen = self.server.seen(self.depth);
                self.marks
                    .push((self.reading.mark(), seen, self.server.zxid));
            }
            Step::Lose(writes) => self.lose(writes),
            Step::Look => {
                self.look();
                self.kept = Some((self.tree.clone(), nodes(&self.tree)));
            }
        }
        self.check_marks();
    }

    fn lose(&mut self, writes: Vec<(usize, u8)>) {
        self.reading.lost();
        assert!(!self.reading.is_live());
        let is_told = self.server.watching == Watching::Oneshot;
        for (path, kind) in writes {
            self.server
                .write(&self.paths[path * self.paths.len() / 10_000], kind, is_told);
        }
        if is_told {
            // The client asks again what has no answer. Its watches are set again, and those whose nodes have changed tell so first.
            self.reading.resumed();
            return;
        }
        self.questions.clear();
        self.answers.clear();
        self.server.events.clear();
        self.heard.clear();
        self.reading.start_over(&self.tree, self.server.watching);
    }

    /// When a mark is reached nothing is older than it was then.
    fn check_marks(&mut self) {
        let (reading, tree) = (&self.reading, &self.tree);
        let now = &self.server.nodes;
        self.marks.retain(|(mark, then, zxid)| {
            if !reading.has_reached(*mark) {
                return true;
            }
            for (path, stat) in then {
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
                    then.contains_key(&path) || created > *zxid,
                    "{path} was gone"
                );
            }
            false
        });
    }

    /// What is different from the last time leads from there to here.
    fn look(&mut self) {
        let Some((before, kept)) = self.kept.take() else {
            return;
        };
        assert_eq!(nodes(&before), kept, "what somebody has kept never changes");
        let difference = Difference::between(&before, &self.tree);
        let node = |node: &CachedNode| {
            let stat = node.stat();
            (node.path().to_string(), stat.czxid.0, stat.mzxid.0)
        };
        let mut known: BTreeSet<_> = kept.into_iter().collect();
        for deleted in &difference.deleted {
            assert!(known.remove(&node(deleted)), "{deleted:?}");
            let below = format!("{}/", deleted.path());
            assert!(!known.iter().any(|(path, ..)| path.starts_with(&below)));
        }
        for (old, new) in &difference.set {
            match old {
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

    /// Lets everything arrive. Then the tree is the server's.
    fn settle(&mut self) {
        let events = self.server.events.len();
        while self.ask() || self.serve() || self.answer() || self.hear(events) {}
        self.check_marks();
        assert!(self.marks.is_empty() && self.reading.is_live());
        let seen = self.server.seen(self.depth).into_iter();
        let seen: Vec<_> = seen
            .map(|(path, stat)| (path, stat.czxid.0, stat.mzxid.0))
            .collect();
        let mut found = nodes(&self.tree);
        found.sort();
        assert_eq!(found, seen);
        assert_eq!(self.tree.len(), seen.len());
        for (_, entry) in self.tree.walk() {
            let written = entry.record.stat().mzxid.0.to_string();
            assert_eq!(entry.record.data(), written.as_bytes());
        }
        self.look();
    }
}

/// Path, czxid and mzxid.
type Known = (String, i64, i64);

fn nodes(tree: &Tree) -> Vec<Known> {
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
    fn a_mirror_ends_equal_to_the_server_whatever_happens(
        steps in proptest::collection::vec(step(), 0..150),
        is_oneshot: bool,
        tells_zxids: bool,
        depth in prop_oneof![Just(usize::MAX - 1), 0..3_usize],
        keeps_replaced: bool,
        batch in 1..4_usize,
    ) {
        let watching = if is_oneshot { Watching::Oneshot } else { Watching::Lasting };
        let mut world = World::new(watching, tells_zxids, depth, keeps_replaced, batch);
        for step in steps {
            world.step(step);
        }
        world.settle();
    }
}
