//! Watches that are set again in several requests, over connections that die anywhere between them: each change fires a
//! watch once. The other side is a model of what a server does with one-shot watches (client-protocol, 8.6).

use std::collections::{BTreeSet, VecDeque};

use proptest::prelude::*;
use zk_proto::session::SetWatches;

use super::*;

const PATHS: usize = 7;
/// Room for two paths beside what every setWatches has: seven watches take four requests.
const MAX_REQUEST_BYTES: usize = 50;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Somebody changes a node.
    Change(usize),
    /// The user reads and watches a node, if there is no watch of it.
    Watch(usize),
    /// The server handles so many of the requests that it has.
    Serve(usize),
    /// So many of the frames that the server wrote arrive.
    Deliver(usize),
    /// The connection dies with all that is on it; the next one stands at once.
    DropConnection,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0..PATHS).prop_map(Step::Change),
        3 => (0..PATHS).prop_map(Step::Watch),
        4 => (1..4usize).prop_map(Step::Serve),
        4 => (1..4usize).prop_map(Step::Deliver),
        2 => Just(Step::DropConnection),
    ]
}

struct Model {
    script: Script,
    zxid: i64,
    /// When each node was changed last.
    changed: [i64; PATHS],
    /// What the server has registered for the connection.
    registered: BTreeSet<usize>,
    requests: VecDeque<Request>,
    frames: VecDeque<BytesMut>,
    /// The callers of reads under way, with the node and what the read showed of it.
    reads: Vec<(u32, usize, Option<i64>)>,
    /// By node: the watch that the user has, as what its read showed.
    watched: [Option<i64>; PATHS],
    fired: usize,
}

fn path(node: usize) -> String {
    format!("/{node}")
}

fn node(path: &str) -> usize {
    path[1..].parse().unwrap()
}

impl Model {
    fn new() -> Self {
        let config = Config {
            max_request_bytes: MAX_REQUEST_BYTES,
            ..config(1)
        };
        Self {
            script: Script::connected(config),
            zxid: 1,
            changed: [1; PATHS],
            registered: BTreeSet::new(),
            requests: VecDeque::new(),
            frames: VecDeque::new(),
            reads: Vec::new(),
            watched: [None; PATHS],
            fired: 0,
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Change(node) => {
                self.zxid += 1;
                self.changed[node] = self.zxid;
                if self.registered.remove(&node) {
                    self.fire(node);
                }
            }
            Step::Watch(node) => {
                let reading = self.reads.iter().any(|(_, read, _)| *read == node);
                if self.watched[node].is_none() && !reading {
                    let watch = Some(WatchKind::Data);
                    let caller = self.script.submit(OpCode::GET_DATA, &path(node), watch);
                    self.reads.push((caller, node, None));
                }
            }
            Step::Serve(count) => {
                let count = count.min(self.requests.len());
                for request in self.requests.drain(..count).collect::<Vec<_>>() {
                    self.serve(&request);
                }
            }
            Step::Deliver(count) => {
                let count = count.min(self.frames.len());
                for frame in self.frames.drain(..count) {
                    self.script.receive(&frame);
                }
            }
            Step::DropConnection => {
                self.requests.clear();
                self.frames.clear();
                self.registered.clear();
                self.script.disconnect();
                let request = self.script.attach(SESSION);
                assert!(request.last_zxid_seen.0 <= self.zxid);
            }
        }
        self.requests.extend(self.script.sent());
        self.process_outputs();
    }

    fn fire(&mut self, node: usize) {
        let event = event(EventType::NODE_DATA_CHANGED, &path(node));
        self.frames.push_back(event);
    }

    fn serve(&mut self, request: &Request) {
        match request.op {
            OpCode::GET_DATA => {
                let mut reader = Reader::new(&request.body, "PathWatchRequest");
                let read = PathWatchRequest::decode(&mut reader).unwrap();
                let node = node(read.path.or_empty());
                self.registered.insert(node);
                let mut reads = self.reads.iter_mut();
                reads.find(|(_, read, _)| *read == node).unwrap().2 = Some(self.changed[node]);
            }
            OpCode::SET_WATCHES => {
                assert!(8 + request.body.len() <= MAX_REQUEST_BYTES);
                let mut reader = Reader::new(&request.body, "SetWatches");
                let set_watches = SetWatches::decode(&mut reader).unwrap();
                for path in set_watches.data_watches.unwrap() {
                    let node = node(path.or_empty());
                    if self.changed[node] > set_watches.relative_zxid.0 {
                        self.fire(node);
                    } else {
                        self.registered.insert(node);
                    }
                }
            }
            other => panic!("{other:?}"),
        }
        let reply = reply(request.xid, self.zxid, ErrorCode::OK);
        self.frames.push_back(reply);
    }

    /// What the user is told.
    fn process_outputs(&mut self) {
        for output in std::mem::take(&mut self.script.log) {
            match output {
                Output::Reply(Caller(caller, _), result) => {
                    let index = self.reads.iter().position(|read| read.0 == caller);
                    let (_, node, seen) = self.reads.swap_remove(index.unwrap());
                    if result.is_ok() {
                        self.watched[node] = seen;
                    }
                }
                Output::Event { event, last, .. } => {
                    let node = node(&event.path);
                    let seen = self.watched[node].take().expect("it fires once");
                    assert!(last && self.changed[node] > seen, "nothing has changed");
                    self.fired += 1;
                }
                _ => {}
            }
        }
    }

    /// Lets all arrive that is on its way; then every change has been told.
    fn run_until_idle(&mut self) {
        while !self.requests.is_empty() || !self.frames.is_empty() {
            self.step(Step::Serve(1));
            self.step(Step::Deliver(1));
        }
        for (node, seen) in self.watched.iter().enumerate() {
            let lost = seen.filter(|seen| self.changed[node] > *seen);
            assert_eq!(lost, None, "a change of {} was told to nobody", path(node));
        }
    }
}

#[test]
fn fs_c8_disconnect_between_set_watches_batches_loses_no_event() {
    // As many answers of the four arrive on the first connection, and on the second.
    for (first, second) in (0..=4).flat_map(|first| (0..=4).map(move |second| (first, second))) {
        let mut model = Model::new();
        (0..PATHS).for_each(|node| model.step(Step::Watch(node)));
        model.run_until_idle();
        model.step(Step::DropConnection);
        assert_eq!(model.requests.len(), 4);
        for replies in [first, second] {
            // The last of them was not changed while anybody looked.
            (0..PATHS).for_each(|node| model.step(Step::Change(node)));
            model.step(Step::Serve(replies));
            model.step(Step::Deliver(usize::MAX));
            model.step(Step::DropConnection);
        }
        model.run_until_idle();
        assert_eq!(model.fired, PATHS, "cut after {first} and {second} answers");
    }
}

proptest! {
    #[test]
    fn fs_c8_watch_fires_exactly_once_under_random_disconnects(
        steps in proptest::collection::vec(step(), 0..120),
    ) {
        let mut model = Model::new();
        for step in steps {
            model.step(step);
        }
        model.run_until_idle();
        model.step(Step::DropConnection);
        model.run_until_idle();
    }
}
