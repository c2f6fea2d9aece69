//! Tests that a watch fires exactly once when connections drop between `setWatches` batches.
//!
//! The tests run against a model server that implements only one-shot watches
//! (client-protocol, 8.6).

use std::collections::{BTreeSet, VecDeque};

use proptest::prelude::*;
use zk_proto::session::SetWatches;

use super::*;

const PATHS: usize = 7;
/// A request size limit that allows two paths per `setWatches` request. Restoring seven watches
/// therefore takes four requests.
const MAX_REQUEST_BYTES: usize = 50;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Another client changes a node.
    Change(usize),
    /// The application reads and watches a node, unless it is already watching it.
    Watch(usize),
    /// The server handles up to this many requests.
    Serve(usize),
    /// The client receives up to this many frames.
    Deliver(usize),
    /// The connection drops, losing everything in flight, and the client reconnects immediately.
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
    /// The zxid of each node's last change.
    changed: [i64; PATHS],
    /// The nodes on which the server holds a watch for this connection.
    registered: BTreeSet<usize>,
    requests: VecDeque<Request>,
    frames: VecDeque<BytesMut>,
    /// The in-flight reads, as `(caller, node, zxid)`. The zxid identifies the node's last change
    /// at the time of the read, and is `None` until the server has handled the read.
    reads: Vec<(u32, usize, Option<i64>)>,
    /// For each watched node, the zxid of its last change at the time the watch was set.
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
            OpCode::PING => {}
            other => panic!("{other:?}"),
        }
        let reply = reply(request.xid, self.zxid, ErrorCode::OK);
        self.frames.push_back(reply);
    }

    /// Updates the simulated application's state from the core's replies and events.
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
                    let seen = self.watched[node]
                        .take()
                        .expect("a watch fires at most once");
                    assert!(
                        last && self.changed[node] > seen,
                        "the watch fired without a change, or was not one-shot"
                    );
                    self.fired += 1;
                }
                _ => {}
            }
        }
    }

    /// Delivers everything in flight, then asserts that no watch missed a change.
    fn run_until_idle(&mut self) {
        while !self.requests.is_empty() || !self.frames.is_empty() {
            self.step(Step::Serve(1));
            self.step(Step::Deliver(1));
        }
        for (node, seen) in self.watched.iter().enumerate() {
            let lost = seen.filter(|seen| self.changed[node] > *seen);
            assert_eq!(lost, None, "the watch on {} missed a change", path(node));
        }
    }
}

#[test]
fn fs_c8_no_event_is_lost_if_connection_drops_while_restoring_watches() {
    // Restoring all watches takes four `setWatches` requests. The server replies to `first` of them
    // before the first disconnect, and to `second` of them before the second disconnect.
    for (first, second) in (0..=4).flat_map(|first| (0..=4).map(move |second| (first, second))) {
        let mut model = Model::new();
        (0..PATHS).for_each(|node| model.step(Step::Watch(node)));
        model.run_until_idle();
        model.step(Step::DropConnection);
        assert_eq!(model.requests.len(), 4);
        for replies in [first, second] {
            // Change every node, including those whose watch is not restored on this connection.
            (0..PATHS).for_each(|node| model.step(Step::Change(node)));
            model.step(Step::Serve(replies));
            model.step(Step::Deliver(usize::MAX));
            model.step(Step::DropConnection);
        }
        model.run_until_idle();
        assert_eq!(
            model.fired, PATHS,
            "disconnected after {first} and {second} replies"
        );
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
