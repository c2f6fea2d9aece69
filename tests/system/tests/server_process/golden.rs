//! Replays traffic captured from Apache ZooKeeper 3.8.0 and 3.9.3 against the engine.
//!
//! The engine's replies and events must match the captured ones byte for byte.
//!
//! The capture contains only selected frames. Between those frames, sessions were opened, other
//! clients created nodes, and one session expired. We inferred this activity from the zxids and
//! Stats in the capture. `Replay::prepare` reproduces it, using the name of the next frame to
//! decide what to do.
//!
//! The engine uses the captured timestamps as its wall clock, and starts from the same session id
//! as the capture. This lets the tests compare zxids, session ids, ephemeral owners and timestamps
//! too.
//!
//! The following are not compared:
//!
//! * Session passwords. Apache derives them from the session id, while our server also uses a
//!   secret key (fault scenario M6).
//! * The order of children, ephemerals and identities ([`ANY_ORDER`]), which Apache returns in hash
//!   table order.
//! * The zxid of events from 3.8.0, which is always -1. Both 3.9 and our server send the
//!   transaction's zxid.
//! * Whether an event arrives before or after the reply to the request that triggered it. The
//!   capture always lists replies first.
//! * The frames in [`KNOWN_DIFFERENCES`] and [`SKIPPED`]. Those lists give the reason for each
//!   frame.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use serde_json::Value;
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode as _, Encode, Reader};
use zk_proto::session::{
    AddWatchMode, AddWatchRequest, ConnectRequest, ConnectResponse, CreateRequest, DeleteRequest,
    MultiResult, PathWatchRequest, ReplyHeader, RequestHeader, Response, SetDataRequest,
};
use zk_proto::{Acl, Id, OpCode, Perms, SessionId, Xid};
use zk_server_lite::engine::{Command, ConnId, Database, Engine, EngineConfig, PeerEvent};
use zk_server_lite::state::Time;

const FRAMES: &str = include_str!("../../../../zk-proto/tests/data/golden-frames.jsonl");

/// Test cases whose replies are compared without regard to order, because Apache returns the names
/// in hash table order.
const ANY_ORDER: &[&str] = &[
    "getChildren/ok",
    "getChildren2/ok",
    "getChildren2/zookeeper",
    "getEphemerals/prefix",
    "getEphemerals/all",
    "multiRead/mixed-results",
    "whoAmI/digest",
    "whoAmI/super",
];

/// Replies that intentionally differ from Apache's, as `("version/frame name", reason)`.
///
/// The tests check that they do differ.
const KNOWN_DIFFERENCES: &[(&str, &str)] = &[
    (
        "3.8.0/multi/all-ops-ok/response",
        "3.8 replies to create2 in a multi as if it were create; 3.9 and our server return the \
         Stat",
    ),
    (
        "3.8.0/create/MARSHALLINGERROR-truncated-body/response",
        "3.8 consumes a zxid for a request that it cannot decode; 3.9 and our server do not",
    ),
];

/// Frames that are not replayed, as `(name prefix, reason)`.
const SKIPPED: &[(&str, &str)] = &[
    (
        "3.9.3/reconfig/ok",
        "captured from an ensemble; this engine is standalone",
    ),
    (
        "3.9.3/deleteContainer/",
        "our server rejects deleteContainer from clients; 3.9 accepts it without checking the \
         session or ACL",
    ),
];

struct CapturedFrame {
    version: &'static str,
    /// The frame's name, without the version prefix.
    name: &'static str,
    /// The test case that the frame belongs to. This is `name` without its final component (such as
    /// `request` or `event0`).
    case: &'static str,
    from_client: bool,
    /// The frame, without its length prefix.
    frame: Bytes,
}

struct Capture {
    rows: Vec<CapturedFrame>,
    /// Transaction timestamps by `(version, zxid)`. Only the timestamps that appear in a captured
    /// `Stat` are known.
    timestamps: BTreeMap<(&'static str, i64), i64>,
}

impl Capture {
    fn load() -> Self {
        let mut capture = Self {
            rows: Vec::new(),
            timestamps: BTreeMap::new(),
        };
        for line in FRAMES.lines() {
            let line: Value = serde_json::from_str(line).unwrap();
            let name: &'static str = line["name"].as_str().unwrap().to_owned().leak();
            let (version, name) = name.split_once('/').unwrap();
            let hex = line["hex"].as_str().unwrap();
            let bytes: Bytes = (8..hex.len())
                .step_by(2)
                .map(|offset| u8::from_str_radix(&hex[offset..offset + 2], 16).unwrap())
                .collect();
            capture.collect_timestamps(version, &line["meaning"]);
            capture.rows.push(CapturedFrame {
                version,
                name,
                case: name.rsplit_once('/').unwrap().0,
                from_client: line["direction"] == "c2s",
                frame: bytes,
            });
        }
        capture
    }

    fn collect_timestamps(&mut self, version: &'static str, decoded: &Value) {
        match decoded {
            Value::Object(fields) => {
                for (zxid, time) in [("czxid", "ctime"), ("mzxid", "mtime")] {
                    if let (Some(zxid), Some(time)) = (fields.get(zxid), fields.get(time)) {
                        let key = (version, zxid.as_i64().unwrap());
                        self.timestamps.insert(key, time.as_i64().unwrap());
                    }
                }
                fields
                    .values()
                    .for_each(|value| self.collect_timestamps(version, value));
            }
            Value::Array(values) => {
                values
                    .iter()
                    .for_each(|value| self.collect_timestamps(version, value));
            }
            _ => {}
        }
    }
}

/// A client connection, with queues of the replies and events that the test has not read yet.
struct Client {
    conn: ConnId,
    session: SessionId,
    passwd: Bytes,
    replies: VecDeque<Bytes>,
    events: VecDeque<Bytes>,
    handshaken: bool,
}

/// An engine and its connected clients.
struct Replay<'a> {
    version: &'static str,
    timestamps: &'a BTreeMap<(&'static str, i64), i64>,
    engine: Engine,
    clients: BTreeMap<&'static str, Client>,
    next_conn: u64,
    unread: BTreeMap<ConnId, BytesMut>,
}

impl<'a> Replay<'a> {
    fn new(version: &'static str, capture: &'a Capture, extended_types: bool) -> Self {
        let config = EngineConfig {
            tick: std::time::Duration::from_millis(500),
            min_session_timeout: 1000,
            max_session_timeout: 40_000,
            // Gives the first session the same id as in the capture.
            session_id_seed: if version == "3.8.0" {
                0x14_242a_0000
            } else {
                0x14_54a3_0000
            },
            extended_types,
            enforce_quota: true,
            // The digest of the credentials `super:secret`.
            super_digest: Some("super:lK75jTNcA+U9vtVEw5vB51mj/w4=".into()),
            secret: Some([3; 32].into()),
            ..EngineConfig::default()
        };
        Self {
            version,
            timestamps: &capture.timestamps,
            engine: Engine::new(config, Database::empty(extended_types), Time::default()),
            clients: BTreeMap::new(),
            next_conn: 0,
            unread: BTreeMap::new(),
        }
    }

    fn zxid(&self) -> i64 {
        self.engine.tree().last_zxid().0
    }

    /// Returns the wall-clock time to use for the next transaction.
    ///
    /// This is the transaction's timestamp in the capture. If the capture has none, the most recent
    /// earlier timestamp is used.
    fn wall_clock(&self) -> i64 {
        let next = self.zxid() + 1;
        let known = self
            .timestamps
            .range((self.version, 0)..=(self.version, next));
        known.last().map_or(0, |(_, time)| *time)
    }

    fn send_frame(&mut self, client_name: &'static str, frame: &Bytes) {
        let conn = self.clients[client_name].conn;
        let wall = self.wall_clock();
        let accepted = self.engine.handle_frame(conn, frame, Time::default(), wall);
        assert!(
            accepted,
            "the engine should accept a frame when no request is in flight"
        );
        self.commit();
    }

    fn commit(&mut self) {
        let mut commands = Vec::new();
        self.engine.take_commands(&mut commands);
        if let Some(Command::Write(ticket, _)) = commands.pop() {
            self.engine
                .on_peer_event(PeerEvent::Persisted(ticket), Time::default(), 0);
        }
        let names: Vec<_> = self.clients.keys().copied().collect();
        for client_name in names {
            self.collect_output(client_name);
        }
    }

    fn collect_output(&mut self, client_name: &'static str) {
        let client = self.clients.get_mut(client_name).unwrap();
        let Some(out) = self.engine.output(client.conn) else {
            return;
        };
        let mut received = out.split();
        let unread = self.unread.entry(client.conn).or_default();
        unread.unsplit(received.split());
        while let Some(frame) = FrameDecoder::new(1 << 20).decode(unread).unwrap() {
            let is_event = client.handshaken && frame[..4] == (-1_i32).to_be_bytes();
            client.handshaken = true;
            if is_event {
                client.events.push_back(frame);
            } else {
                client.replies.push_back(frame);
            }
        }
    }

    fn attach(&mut self, client_name: &'static str) {
        self.next_conn += 1;
        let conn = ConnId(self.next_conn);
        self.engine
            .attach(conn, [127, 0, 0, 1].into(), Time::default());
        let client = Client {
            conn,
            session: SessionId(0),
            passwd: Bytes::from_static(&[0; 16]),
            replies: VecDeque::new(),
            events: VecDeque::new(),
            handshaken: false,
        };
        self.clients.insert(client_name, client);
    }

    /// Opens a session that is not in the capture.
    fn connect(&mut self, client_name: &'static str) {
        self.attach(client_name);
        let request = ConnectRequest {
            timeout: 10_000,
            passwd: Bytes::from_static(&[0; 16]).into(),
            read_only: Some(false),
            ..ConnectRequest::default()
        };
        self.send_frame(client_name, &encoded(&request));
        let frame = self
            .clients
            .get_mut(client_name)
            .unwrap()
            .replies
            .pop_front();
        self.on_connect_response(client_name, &frame.unwrap());
    }

    fn on_connect_response(&mut self, client_name: &'static str, frame: &Bytes) {
        let response = ConnectResponse::decode(&mut Reader::new(frame, "ConnectResponse")).unwrap();
        let client = self.clients.get_mut(client_name).unwrap();
        client.session = response.session_id;
        client.passwd = response.passwd.0.unwrap_or_default();
    }

    /// Sends a request that is not in the capture and asserts that it succeeds.
    fn send_request(&mut self, client_name: &'static str, op: OpCode, body: &impl Encode) {
        let mut out = BytesMut::new();
        let xid = Xid(0x0ead);
        RequestHeader { xid, op }.encode(&mut out);
        body.encode(&mut out);
        self.send_frame(client_name, &out.freeze());
        let reply = self
            .clients
            .get_mut(client_name)
            .unwrap()
            .replies
            .pop_front();
        let reply = reply.unwrap();
        let header = ReplyHeader::decode(&mut Reader::new(&reply, "reply")).unwrap();
        assert_eq!((header.xid, header.err.0), (xid, 0), "{op:?}");
    }

    fn create(&mut self, client_name: &'static str, path: &str, data: &str) {
        self.create_with_acl(client_name, path, data, Acl::open_unsafe());
    }

    fn create_with_acl(&mut self, client_name: &'static str, path: &str, data: &str, acl: Acl) {
        let request = CreateRequest {
            path: path.into(),
            data: Some(Bytes::copy_from_slice(data.as_bytes())),
            acl: Some(vec![acl]),
            flags: 0,
        };
        self.send_request(client_name, OpCode::CREATE, &request);
    }

    fn set(&mut self, path: &str, data: &'static str) {
        let request = SetDataRequest {
            path: path.into(),
            data: Some(Bytes::from_static(data.as_bytes())),
            version: -1,
        };
        self.send_request("actor", OpCode::SET_DATA, &request);
    }

    fn delete(&mut self, path: &str) {
        let request = DeleteRequest {
            path: path.into(),
            version: -1,
        };
        self.send_request("actor", OpCode::DELETE, &request);
    }

    /// Advances the engine to `zxid` by committing filler transactions. They stand in for
    /// transactions that do not appear in the capture.
    fn advance_to_zxid(&mut self, zxid: i64) {
        while self.zxid() < zxid {
            self.connect("filler");
        }
        assert_eq!(self.zxid(), zxid);
    }

    /// Reproduces the requests that were sent before `row` but are missing from the capture, along
    /// with any session changes.
    fn prepare(&mut self, row: &CapturedFrame) {
        let is_38 = row.version == "3.8.0";
        let expire_short_session = |replay: &mut Self| {
            let session = replay.clients["connect/timeout-below-minimum"].session;
            let wall = replay.wall_clock();
            assert!(replay.engine.expire_session(session, wall, Time::default()));
            replay.commit();
        };
        match row.name {
            "connect/reattach/request" => self.connect("filler"),
            "setACL/NONODE/request" if is_38 => expire_short_session(self),
            "addWatch/persistent-recursive/request" if !is_38 => expire_short_session(self),
            "auth/digest-ok/request" => self.connect("bob"),
            "auth/AUTHFAILED/request" => self.connect("bogus"),
            "auth/super/request" => self.connect("super"),
            "watch/getData-set/request" => {
                self.connect("watcher");
                self.connect("actor");
                self.create("actor", "/g/w", "");
            }
            "watch/data-changed/event0" => self.set("/g/w", "1"),
            "watch/children-changed/event0" => self.create("actor", "/g/w/k", ""),
            "watch/created-and-children-changed/event0" => self.create("actor", "/g/w/new", ""),
            "watch/deleted/event0" => {
                let watch = PathWatchRequest {
                    path: "/g/w/new".into(),
                    watch: true,
                };
                self.send_request("watcher", OpCode::GET_DATA, &watch);
                self.delete("/g/w/new");
            }
            "watch/persistent/event0" => self.set("/g/w", "2"),
            "watch/persistent/event1" => self.create("actor", "/g/w/p", ""),
            "watch/persistent-recursive/event0" => self.create("actor", "/g/w2", ""),
            "watch/persistent-recursive/event1" => self.create("actor", "/g/w2/a", ""),
            "watch/persistent-recursive/event2" => self.set("/g/w2/a", "1"),
            "watch/persistent-recursive/event3" => self.delete("/g/w2/a"),
            "watch/persistent-recursive/event4" => self.delete("/g/w2"),
            "setWatches/all-fire/request"
            | "setWatches/missing-nodes/request"
            | "setWatches/up-to-date/request"
            | "setWatches2/ok/request"
            | "unknown-op/UNIMPLEMENTED/request"
            | "create/MARSHALLINGERROR-truncated-body/request" => self.connect(row.case),
            "sasl/server-without-sasl/request" => {
                if is_38 {
                    // 3.8 consumed a zxid for the previous request; see `KNOWN_DIFFERENCES`.
                    self.advance_to_zxid(80);
                }
                self.connect(row.case);
            }
            "reconfig/RECONFIGDISABLED/request" => {
                // These connections had closed by this point, but their sessions were still alive.
                let is_closed = |client_name: &&str| client_name.starts_with("setWatches");
                let closed: Vec<_> = self.clients.keys().copied().filter(is_closed).collect();
                for client_name in closed {
                    let client = self.clients.remove(client_name).unwrap();
                    self.engine.detach(client.conn);
                }
            }
            "quota/create-within/request" => {
                self.create("main", "/zookeeper/quota/gq", "");
                self.create("main", "/gq", "");
                let limits = "count=-1,bytes=-1,byteHardLimit=10,countHardLimit=2";
                let node = "/zookeeper/quota/gq/zookeeper_limits";
                self.create("main", node, limits);
                let node = "/zookeeper/quota/gq/zookeeper_stats";
                self.create("main", node, "count=1,bytes=0");
            }
            "createTTL/UNIMPLEMENTED-extended-types-off/request" => {
                self.advance_to_zxid(28);
                self.connect("off");
            }
            "checkWatches/NOWATCHER-persistent/request" => {
                self.connect("last");
                self.create("last", "/dcg", "");
                self.advance_to_zxid(50);
            }
            "checkWatches/ok-persistent/request"
            | "removeWatches/ok-persistent-recursive/request" => {
                let mode = if row.case.starts_with("checkWatches") {
                    AddWatchMode::PERSISTENT
                } else {
                    AddWatchMode::PERSISTENT_RECURSIVE
                };
                let path = "/dcg".into();
                self.send_request("last", OpCode::ADD_WATCH, &AddWatchRequest { path, mode });
            }
            "exists/NOAUTH/request" => {
                self.advance_to_zxid(51);
                let acl = Acl {
                    perms: Perms::READ,
                    id: Id {
                        scheme: "digest".into(),
                        id: "nobody:x".into(),
                    },
                };
                self.create_with_acl("last", "/dcg/sec", "", acl);
            }
            _ => {}
        }
    }

    /// Returns the name of the client that sends the requests for the given test case.
    fn client_for(case: &'static str) -> &'static str {
        match case {
            "connect/new" => "main",
            "auth/digest-ok"
            | "whoAmI/digest"
            | "create/auth-expansion"
            | "getACL/auth-expanded"
            | "setACL/auth-expansion" => "bob",
            "auth/AUTHFAILED" => "bogus",
            "auth/super" | "whoAmI/super" => "super",
            "unknown-op/UNIMPLEMENTED"
            | "create/MARSHALLINGERROR-truncated-body"
            | "sasl/server-without-sasl" => case,
            "createTTL/UNIMPLEMENTED-extended-types-off" => "off",
            "checkWatches/NOWATCHER-persistent"
            | "checkWatches/ok-persistent"
            | "removeWatches/ok-persistent"
            | "removeWatches/ok-persistent-recursive"
            | "exists/NOAUTH"
            | "check/UNIMPLEMENTED-outside-multi" => "last",
            _ if case.starts_with("connect/") || case.starts_with("setWatches") => case,
            _ if ["watch/", "addWatch/", "checkWatches/", "removeWatches/"]
                .iter()
                .any(|prefix| case.starts_with(prefix)) =>
            {
                "watcher"
            }
            _ => "main",
        }
    }

    fn replay_request(&mut self, row: &CapturedFrame) {
        let client_name = Self::client_for(row.case);
        let mut frame = row.frame.clone();
        if row.case.starts_with("connect/") {
            self.attach(client_name);
            if row.case == "connect/reattach" {
                // The captured session password is not valid on our server, so replace it with the
                // one that our server issued for this session.
                let owner = &self.clients["filler"];
                let mut bytes = BytesMut::from(&frame[..]);
                assert_eq!(bytes[16..24], owner.session.0.to_be_bytes());
                bytes[28..44].copy_from_slice(&owner.passwd);
                frame = bytes.freeze();
            }
        }
        self.send_frame(client_name, &frame);
    }

    /// Returns the frame from our engine that corresponds to a captured reply or event.
    fn next_frame(&mut self, row: &CapturedFrame) -> Option<Bytes> {
        let client_name = Self::client_for(row.case);
        let client = self.clients.get_mut(client_name).unwrap();
        if row.name.contains("/event") {
            return client.events.pop_front();
        }
        let frame = client.replies.pop_front()?;
        if row.case.starts_with("connect/") {
            self.on_connect_response(client_name, &frame);
        }
        Some(frame)
    }

    /// Asserts that no client has received frames that are not in the capture.
    fn assert_drained(&self, before: &str) {
        for (client_name, client) in &self.clients {
            let pending = (client.replies.len(), client.events.len());
            assert_eq!(
                pending,
                (0, 0),
                "{client_name} has unexpected frames before {before}"
            );
        }
    }
}

fn encoded(record: &impl Encode) -> Bytes {
    let mut out = BytesMut::new();
    record.encode(&mut out);
    out.freeze()
}

/// Masks or sorts the parts of a frame that cannot be compared directly.
fn normalize(row: &CapturedFrame, frame: &Bytes) -> Bytes {
    let mut bytes = BytesMut::from(&frame[..]);
    if row.case.starts_with("connect/") {
        bytes[20..36].fill(0);
    } else if row.version == "3.8.0" && row.name.contains("/event") {
        bytes[4..12].fill(0xff);
    } else if ANY_ORDER.contains(&row.case) {
        let op = OpCode(
            (1..=107)
                .find(|op| row.case.split('/').next() == OpCode(*op).java_name())
                .unwrap(),
        );
        let mut reader = Reader::new(frame, "reply");
        bytes.clear();
        ReplyHeader::decode(&mut reader).unwrap().encode(&mut bytes);
        let mut response = Response::decode(op, &mut reader).unwrap();
        match &mut response {
            Response::Children(body) => body.children.as_mut().unwrap().sort(),
            Response::Children2(body) => body.children.as_mut().unwrap().sort(),
            Response::Ephemerals(body) => body.ephemerals.as_mut().unwrap().sort(),
            Response::WhoAmI(body) => {
                let infos = body.client_info.as_mut().unwrap();
                infos.sort_by_key(encoded);
            }
            Response::Multi(body) => {
                for result in &mut body.results {
                    if let MultiResult::GetChildren(children) = result {
                        children.as_mut().unwrap().sort();
                    }
                }
            }
            other => panic!("expected a response with a list to sort, got {other:?}"),
        }
        response.encode(&mut bytes);
    }
    bytes.freeze()
}

/// Counts how many of a capture's server frames matched ours, differed or were skipped.
#[derive(Debug, Default, PartialEq, Eq)]
struct Counts {
    equal: usize,
    /// The number of frames that were expected to differ because they are listed in
    /// [`KNOWN_DIFFERENCES`].
    different: usize,
    /// The number of frames that were not replayed because they are listed in [`SKIPPED`].
    skipped: usize,
}

/// Replays all frames captured from one version.
fn replay_capture(version: &'static str) -> Counts {
    let capture = Capture::load();
    // Most frames were captured from one server (`main`). The rest came from two other servers with
    // a different configuration or history.
    let mut replays: BTreeMap<&str, Replay<'_>> = ["main", "off", "last"]
        .into_iter()
        .map(|server| (server, Replay::new(version, &capture, server != "off")))
        .collect();
    let mut counts = Counts::default();
    let mut mismatches = Vec::new();
    for row in capture.rows.iter().filter(|row| row.version == version) {
        let full_name = format!("{version}/{}", row.name);
        if SKIPPED
            .iter()
            .any(|(prefix, _)| full_name.starts_with(prefix))
        {
            counts.skipped += usize::from(!row.from_client);
            continue;
        }
        let client_name = Replay::client_for(row.case);
        let server = if replays.contains_key(client_name) {
            client_name
        } else {
            "main"
        };
        let replay = replays.get_mut(server).unwrap();
        if row.from_client {
            replay.assert_drained(&full_name);
        }
        replay.prepare(row);
        if row.from_client {
            replay.replay_request(row);
            continue;
        }
        let actual = replay.next_frame(row);
        let normalized = actual.as_ref().map(|frame| normalize(row, frame));
        let same = normalized.as_ref() == Some(&normalize(row, &row.frame));
        let is_known_difference = KNOWN_DIFFERENCES.iter().any(|(name, _)| *name == full_name);
        match (same, is_known_difference) {
            (true, false) => counts.equal += 1,
            (false, true) => counts.different += 1,
            _ => {
                let (java, ours) = (&row.frame[..], actual.as_deref());
                mismatches.push(format!(
                    "{full_name}\n   java {java:02x?}\n   ours {ours:02x?}"
                ));
            }
        }
    }
    assert!(
        mismatches.is_empty(),
        "{} mismatches, {counts:?}:\n{}",
        mismatches.len(),
        mismatches.join("\n")
    );
    replays
        .values()
        .for_each(|replay| replay.assert_drained("the end"));
    counts
}

#[test]
fn replies_match_apache_3_9_3_capture() {
    let expected = Counts {
        equal: 151,
        different: 0,
        skipped: 6,
    };
    assert_eq!(replay_capture("3.9.3"), expected);
}

#[test]
fn replies_match_apache_3_8_0_capture_except_where_3_9_differs() {
    let expected = Counts {
        equal: 144,
        different: 2,
        skipped: 0,
    };
    assert_eq!(replay_capture("3.8.0"), expected);
}
