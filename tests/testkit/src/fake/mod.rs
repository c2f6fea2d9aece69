//! A minimal in-memory ZooKeeper server with fault injection, for client tests.
//!
//! It speaks the client protocol over TCP and supports sessions and watches. Its data tree
//! implements only the features that the client tests need. Other tests use real servers. Faults
//! are one-shot rules, such as "execute the next create, then close the connection before
//! replying".

#![expect(clippy::unwrap_used, reason = "a broken test server should panic")]

mod tree;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc};
use zk_proto::frame::{FrameDecoder, begin_frame, end_frame};
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{
    AddWatchMode, ConnectRequest, ConnectResponse, EphemeralsResponse, ErrorResponse, EventType,
    KeeperState, MultiOp, MultiResponse, MultiResult, Password, PathResponse, ReplyHeader, Request,
    RequestHeader, TotalResponse, WatcherEvent, WhoAmIResponse,
};
use zk_proto::{ErrorCode, OpCode, SessionId, Xid, Zxid};

use crate::proxy::{DUPLEX_BYTES, Proxy};
use tree::Event;
pub use tree::{Node, Tree};

/// A one-shot fault, triggered by the next request with a given opcode.
pub enum Fault {
    /// Closes the connection without executing the request.
    DisconnectBefore,
    /// Executes the request, then closes the connection without replying.
    DisconnectAfter,
    /// Executes the request, then expires the session and closes the connection without replying.
    ///
    /// The session's ephemeral nodes remain until [`FakeServer::reap_ephemerals`] is called.
    ExpireAfter,
    /// Modifies the tree, then executes the request.
    MutateBefore(Box<dyn FnOnce(&mut Tree) + Send>),
    /// Discards the request and keeps the connection open.
    NoReply,
}

#[derive(Debug)]
struct State {
    tree: Tree,
    /// The ids of the sessions that are still open.
    sessions: BTreeSet<i64>,
    next_session: i64,
    faults: VecDeque<(OpCode, Fault)>,
    /// If set, all requests with this opcode fail with this error code.
    rejected: Option<(OpCode, ErrorCode)>,
    close_after_handshake: bool,
    handshakes: usize,
    read_only: bool,
    pings_only: bool,
    requests: Vec<(OpCode, String)>,
    connections: BTreeMap<u64, Connection>,
    next_connection: u64,
    accepting: bool,
}

#[derive(Debug)]
struct Connection {
    session: i64,
    out: mpsc::UnboundedSender<Option<Bytes>>,
    data_watches: BTreeSet<String>,
    child_watches: BTreeSet<String>,
    persistent_watches: BTreeSet<String>,
    recursive_watches: BTreeSet<String>,
}

/// A handle to the fake server.
///
/// Clones refer to the same server, which runs until its tokio runtime shuts down.
#[derive(Clone, Debug)]
pub struct FakeServer {
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
    /// The address that clients connect to.
    pub addr: SocketAddr,
}

impl FakeServer {
    /// Starts an empty server on a free port.
    ///
    /// # Panics
    /// If no port is available.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let fake = Self {
            state: Arc::new(Mutex::new(State {
                tree: Tree::default(),
                sessions: BTreeSet::new(),
                next_session: 0x0100_0000_0000_0001,
                faults: VecDeque::new(),
                rejected: None,
                close_after_handshake: false,
                handshakes: 0,
                read_only: false,
                pings_only: false,
                requests: Vec::new(),
                connections: BTreeMap::new(),
                next_connection: 0,
                accepting: true,
            })),
            changed: Arc::default(),
            addr: listener.local_addr().unwrap(),
        };
        let server = fake.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let accepting = server.state.lock().unwrap().accepting;
                if accepting && socket.set_nodelay(true).is_ok() {
                    tokio::spawn(server.clone().serve(socket));
                }
            }
        });
        fake
    }

    /// Returns an in-memory proxy to this server. The proxy can be used while tokio's clock is
    /// paused.
    #[must_use]
    pub fn proxy(&self) -> Proxy {
        let server = self.clone();
        Proxy::in_memory(move || {
            let (client, stream) = tokio::io::duplex(DUPLEX_BYTES);
            if server.state.lock().unwrap().accepting {
                tokio::spawn(server.clone().serve(stream));
            }
            client
        })
    }

    /// Queues a fault for the next request with opcode `op`.
    ///
    /// If several faults are queued for the same opcode, each request triggers the next one.
    pub fn inject_fault(&self, op: OpCode, fault: Fault) {
        self.state.lock().unwrap().faults.push_back((op, fault));
    }

    /// Makes all requests with the given opcode fail with the given error code. Pass `None` to stop
    /// rejecting requests.
    pub fn set_rejected(&self, rejected: Option<(OpCode, ErrorCode)>) {
        self.state.lock().unwrap().rejected = rejected;
    }

    /// Sets whether the server closes each connection right after the handshake.
    pub fn set_close_after_handshake(&self, close_after_handshake: bool) {
        self.state.lock().unwrap().close_after_handshake = close_after_handshake;
    }

    /// Sets whether the server is in read-only mode, as if partitioned from its ensemble.
    ///
    /// In this mode it accepts only clients that allow read-only connections.
    pub fn read_only(&self, read_only: bool) {
        self.state.lock().unwrap().read_only = read_only;
    }

    /// Sets whether the server replies only to pings. Other requests are recorded and discarded.
    pub fn pings_only(&self, pings_only: bool) {
        self.state.lock().unwrap().pings_only = pings_only;
    }

    /// Returns the number of connect responses sent so far.
    #[must_use]
    pub fn handshakes(&self) -> usize {
        self.state.lock().unwrap().handshakes
    }

    /// Removes the injected faults that have not been triggered yet.
    pub fn clear_faults(&self) {
        self.state.lock().unwrap().faults.clear();
    }

    /// Runs `f` on the tree without sending watch events.
    ///
    /// If `f` changes the tree, the resulting events are sent on the next request or the next call
    /// to [`update_tree`](Self::update_tree).
    pub fn tree<T>(&self, f: impl FnOnce(&mut Tree) -> T) -> T {
        f(&mut self.state.lock().unwrap().tree)
    }

    /// Modifies the tree and triggers watches, as a write from another client would.
    pub fn update_tree<T>(&self, update: impl FnOnce(&mut Tree) -> T) -> T {
        let mut state = self.state.lock().unwrap();
        let result = update(&mut state.tree);
        state.send_events();
        self.changed.notify_waiters();
        result
    }

    /// Returns the sorted names of a node's children.
    #[must_use]
    pub fn children(&self, parent: &str) -> Vec<String> {
        self.tree(|tree| tree.children(parent))
    }

    /// Returns the number of requests received with opcode `op`.
    #[must_use]
    pub fn request_count(&self, op: OpCode) -> usize {
        self.state
            .lock()
            .unwrap()
            .requests
            .iter()
            .filter(|(logged, _)| *logged == op)
            .count()
    }

    /// Returns the opcode and path of each request received so far, excluding pings.
    #[must_use]
    pub fn requests(&self) -> Vec<(OpCode, String)> {
        self.state.lock().unwrap().requests.clone()
    }

    /// Returns the number of watches registered on `path`, excluding watches on its ancestors and
    /// descendants.
    #[must_use]
    pub fn watches(&self, path: &str) -> usize {
        let state = self.state.lock().unwrap();
        let sets = state.connections.values().flat_map(|c| {
            [
                &c.data_watches,
                &c.child_watches,
                &c.persistent_watches,
                &c.recursive_watches,
            ]
        });
        sets.filter(|set| set.contains(path)).count()
    }

    /// Closes all connections without expiring their sessions.
    pub fn disconnect_all(&self) {
        let mut state = self.state.lock().unwrap();
        for connection in state.connections.values() {
            let _ = connection.out.send(None);
        }
        state.connections.clear();
    }

    /// Sets whether the server accepts new connections.
    pub fn set_accepting(&self, accepting: bool) {
        self.state.lock().unwrap().accepting = accepting;
    }

    /// Expires all sessions, deletes their ephemeral nodes and closes all connections.
    pub fn expire_all(&self) {
        let mut state = self.state.lock().unwrap();
        for session in std::mem::take(&mut state.sessions) {
            state.tree.close_session(session);
        }
        state.send_events();
        drop(state);
        self.disconnect_all();
        self.changed.notify_waiters();
    }

    /// Deletes the ephemeral nodes of expired sessions.
    pub fn reap_ephemerals(&self) {
        let mut state = self.state.lock().unwrap();
        let live = state.sessions.clone();
        state.tree.reap_ephemerals(&live);
        state.send_events();
        drop(state);
        self.changed.notify_waiters();
    }

    /// Waits until `condition` returns `true`.
    ///
    /// # Panics
    /// If the condition is not met within ten seconds. The panic message includes `what`.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn wait_until(&self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
        loop {
            let changed = self.changed.notified();
            if condition(self) {
                return;
            }
            let next_poll = tokio::time::Instant::now() + Duration::from_millis(20);
            assert!(
                next_poll < deadline,
                "condition not met in time: {what}; requests received: {:?}",
                self.requests()
            );
            let _ = tokio::time::timeout_at(next_poll, changed).await;
        }
    }

    /// Serves a single client connection on `stream`.
    ///
    /// # Panics
    /// If a request cannot be decoded.
    ///
    /// # Cancellation
    /// Dropping the future stops serving the connection.
    pub async fn serve(self, stream: impl AsyncRead + AsyncWrite + Send + 'static) {
        let (mut read, mut write) = tokio::io::split(stream);
        let (out, mut outgoing) = mpsc::unbounded_channel::<Option<Bytes>>();
        let writer = tokio::spawn(async move {
            while let Some(Some(frame)) = outgoing.recv().await {
                if write.write_all(&frame).await.is_err() {
                    return;
                }
            }
            let _ = write.shutdown().await;
        });
        let frames = FrameDecoder::new(1 << 20);
        let mut buffer = BytesMut::new();
        let mut connection = None;
        'socket: loop {
            tokio::select! {
                read = read.read_buf(&mut buffer) => if !matches!(read, Ok(1..)) { break },
                () = out.closed() => break,
            }
            if connection.is_none() && buffer.starts_with(b"isro") {
                let read_only = self.state.lock().unwrap().read_only;
                let reply: &'static [u8] = if read_only { b"ro" } else { b"rw" };
                let _ = out.send(Some(Bytes::from_static(reply)));
                break;
            }
            while let Ok(Some(frame)) = frames.decode(&mut buffer) {
                let keep = match connection {
                    None => match self.on_connect_request(&frame, &out) {
                        Some(id) => {
                            connection = Some(id);
                            true
                        }
                        None => false,
                    },
                    Some(id) => self.on_request(id, &frame),
                };
                self.changed.notify_waiters();
                if !keep {
                    break 'socket;
                }
            }
        }
        if let Some(id) = connection {
            self.state.lock().unwrap().connections.remove(&id);
        }
        let _ = out.send(None);
        drop(out);
        let _ = writer.await;
    }

    fn on_connect_request(
        &self,
        frame: &Bytes,
        out: &mpsc::UnboundedSender<Option<Bytes>>,
    ) -> Option<u64> {
        let mut state = self.state.lock().unwrap();
        let request = ConnectRequest::decode(&mut Reader::new(frame, "ConnectRequest")).unwrap();
        if state.read_only && request.read_only != Some(true) {
            return None;
        }
        let session = match request.session_id.0 {
            0 => {
                let id = state.next_session;
                state.next_session += 1;
                state.sessions.insert(id);
                id
            }
            id if state.sessions.contains(&id) => id,
            _ => 0,
        };
        let response = ConnectResponse {
            protocol_version: 0,
            timeout: if session == 0 { 0 } else { request.timeout },
            session_id: SessionId(session),
            passwd: Password::zero(),
            read_only: request.read_only.map(|_| state.read_only),
        };
        let _ = out.send(Some(framed(|out| response.encode(out))));
        state.handshakes += 1;
        if session == 0 || state.close_after_handshake {
            return None;
        }
        let id = state.next_connection;
        state.next_connection += 1;
        let connection = Connection {
            session,
            out: out.clone(),
            data_watches: BTreeSet::new(),
            child_watches: BTreeSet::new(),
            persistent_watches: BTreeSet::new(),
            recursive_watches: BTreeSet::new(),
        };
        state.connections.insert(id, connection);
        Some(id)
    }

    /// Handles one request. Returns `false` if the connection must be closed.
    fn on_request(&self, id: u64, frame: &Bytes) -> bool {
        let mut state = self.state.lock().unwrap();
        let state = &mut *state;
        let Some(session) = state
            .connections
            .get(&id)
            .map(|connection| connection.session)
        else {
            return false;
        };
        let mut reader = Reader::new(frame, "Request");
        let header = RequestHeader::decode(&mut reader).unwrap();
        let request = Request::decode(header.op, &mut reader).unwrap();
        if header.op != OpCode::PING {
            state.requests.push((header.op, path_of(&request)));
        }
        if state.pings_only && header.op != OpCode::PING {
            return true;
        }
        let fault = state
            .faults
            .iter()
            .position(|(op, _)| *op == header.op)
            .and_then(|index| state.faults.remove(index));
        match fault {
            Some((_, Fault::DisconnectBefore)) => return false,
            Some((_, Fault::NoReply)) => return true,
            Some((_, Fault::MutateBefore(mutate))) => {
                mutate(&mut state.tree);
                state.send_events();
            }
            Some((_, fault @ (Fault::DisconnectAfter | Fault::ExpireAfter))) => {
                let _ = state.execute(id, session, header.op, request);
                state.send_events();
                if matches!(fault, Fault::ExpireAfter) {
                    state.sessions.remove(&session);
                }
                return false;
            }
            None => {}
        }
        let reply = match state.rejected {
            Some((op, code)) if op == header.op => Err(code),
            _ => state.execute(id, session, header.op, request),
        };
        state.send_events();
        let (err, body) = match reply {
            Ok(body) => (ErrorCode::OK, body),
            Err(code) => (code, Bytes::new()),
        };
        let reply_header = ReplyHeader {
            xid: header.xid,
            zxid: state.tree.zxid,
            err,
        };
        let frame = framed(|out| {
            reply_header.encode(out);
            out.extend_from_slice(&body);
        });
        if let Some(connection) = state.connections.get(&id) {
            let _ = connection.out.send(Some(frame));
        }
        header.op != OpCode::CLOSE_SESSION
    }
}

impl std::fmt::Debug for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::DisconnectBefore => "DisconnectBefore",
            Self::DisconnectAfter => "DisconnectAfter",
            Self::ExpireAfter => "ExpireAfter",
            Self::MutateBefore(_) => "MutateBefore",
            Self::NoReply => "NoReply",
        })
    }
}

fn framed(fill: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    let mark = begin_frame(&mut out);
    fill(&mut out);
    end_frame(&mut out, mark);
    out.freeze()
}

fn encoded(record: &impl Encode) -> Bytes {
    let mut out = BytesMut::new();
    record.encode(&mut out);
    out.freeze()
}

fn path_of(request: &Request<'_>) -> String {
    match request {
        Request::Create(r) => r.path.or_empty(),
        Request::CreateTtl(r) => r.path.or_empty(),
        Request::Delete(r) => r.path.or_empty(),
        Request::PathWatch(r) => r.path.or_empty(),
        Request::Path(r) => r.path.or_empty(),
        Request::SetData(r) => r.path.or_empty(),
        Request::AddWatch(r) => r.path.or_empty(),
        Request::WatcherType(r) => r.path.or_empty(),
        _ => "",
    }
    .to_owned()
}

impl State {
    fn execute(
        &mut self,
        id: u64,
        session: i64,
        op: OpCode,
        request: Request<'_>,
    ) -> Result<Bytes, ErrorCode> {
        match request {
            Request::Multi(multi) => {
                let results = if op == OpCode::MULTI {
                    self.multi(session, &multi.ops)
                } else {
                    self.multi_read(&multi.ops)
                };
                Ok(encoded(&MultiResponse { results }))
            }
            Request::PathWatch(read) => {
                let path = read.path.or_empty();
                let reply = self.tree.read(op, path);
                let Some(connection) = self.connections.get_mut(&id).filter(|_| read.watch) else {
                    return reply;
                };
                match (op, &reply) {
                    (OpCode::EXISTS, _) | (OpCode::GET_DATA, Ok(_)) => {
                        connection.data_watches.insert(path.to_owned())
                    }
                    (OpCode::GET_CHILDREN | OpCode::GET_CHILDREN2, Ok(_)) => {
                        connection.child_watches.insert(path.to_owned())
                    }
                    _ => false,
                };
                reply
            }
            Request::Path(read) => match op {
                OpCode::SYNC => Ok(encoded(&PathResponse { path: read.path })),
                OpCode::GET_ACL => self.tree.acl(read.path.or_empty()),
                OpCode::GET_EPHEMERALS => {
                    let paths = self.tree.ephemerals(session, read.path.or_empty());
                    Ok(encoded(&EphemeralsResponse {
                        ephemerals: Some(paths.into_iter().map(Into::into).collect()),
                    }))
                }
                OpCode::GET_ALL_CHILDREN_NUMBER => {
                    let total_number = self.tree.descendant_count(read.path.or_empty())?;
                    Ok(encoded(&TotalResponse { total_number }))
                }
                _ => Err(ErrorCode::UNIMPLEMENTED),
            },
            Request::AddWatch(add) => {
                let connection = self
                    .connections
                    .get_mut(&id)
                    .ok_or(ErrorCode::SESSION_EXPIRED)?;
                let path = add.path.or_empty().to_owned();
                match add.mode {
                    AddWatchMode::PERSISTENT => connection.persistent_watches.insert(path),
                    _ => connection.recursive_watches.insert(path),
                };
                Ok(encoded(&ErrorResponse { err: ErrorCode::OK }))
            }
            Request::WatcherType(watch) => {
                let connection = self
                    .connections
                    .get_mut(&id)
                    .ok_or(ErrorCode::SESSION_EXPIRED)?;
                let path = watch.path.or_empty();
                let sets = match watch.watcher_type.0 {
                    1 => vec![&mut connection.child_watches],
                    2 => vec![&mut connection.data_watches],
                    4 => vec![&mut connection.persistent_watches],
                    5 => vec![&mut connection.recursive_watches],
                    _ => vec![
                        &mut connection.child_watches,
                        &mut connection.data_watches,
                        &mut connection.persistent_watches,
                        &mut connection.recursive_watches,
                    ],
                };
                let mut found = false;
                for set in sets {
                    found |= if op == OpCode::REMOVE_WATCHES {
                        set.remove(path)
                    } else {
                        set.contains(path)
                    };
                }
                if found {
                    Ok(Bytes::new())
                } else {
                    Err(ErrorCode::NO_WATCHER)
                }
            }
            Request::SetWatches(watches) => {
                let none = || None;
                self.set_watches(
                    id,
                    watches.relative_zxid,
                    [
                        watches.data_watches,
                        watches.exist_watches,
                        watches.child_watches,
                        none(),
                        none(),
                    ],
                );
                Ok(Bytes::new())
            }
            Request::SetWatches2(watches) => {
                self.set_watches(
                    id,
                    watches.relative_zxid,
                    [
                        watches.data_watches,
                        watches.exist_watches,
                        watches.child_watches,
                        watches.persistent_watches,
                        watches.persistent_recursive_watches,
                    ],
                );
                Ok(Bytes::new())
            }
            Request::Empty if op == OpCode::CLOSE_SESSION => {
                self.sessions.remove(&session);
                self.tree.close_session(session);
                Ok(Bytes::new())
            }
            Request::Empty if op == OpCode::WHO_AM_I => Ok(encoded(&WhoAmIResponse {
                client_info: Some(Vec::new()),
            })),
            Request::Empty | Request::Auth(_) => Ok(Bytes::new()),
            other => self.tree.write(session, op, &other),
        }
    }

    fn multi(&mut self, session: i64, ops: &[MultiOp<'_>]) -> Vec<MultiResult<'static>> {
        let before = self.tree.clone();
        let mut results = Vec::new();
        self.tree.begin_multi();
        for (index, op) in ops.iter().enumerate() {
            match self.tree.multi_op(session, op) {
                Ok(result) => results.push(result),
                Err(code) => {
                    let zxid = self.tree.zxid;
                    self.tree = before;
                    self.tree.zxid = zxid;
                    return (0..ops.len())
                        .map(|position| match position.cmp(&index) {
                            std::cmp::Ordering::Less => MultiResult::Error(ErrorCode::OK),
                            std::cmp::Ordering::Equal => MultiResult::Error(code),
                            std::cmp::Ordering::Greater => {
                                MultiResult::Error(ErrorCode::RUNTIME_INCONSISTENCY)
                            }
                        })
                        .collect();
                }
            }
        }
        self.tree.commit_multi();
        results
    }

    fn multi_read(&mut self, ops: &[MultiOp<'_>]) -> Vec<MultiResult<'static>> {
        ops.iter()
            .map(|op| self.tree.multi_read(op).unwrap_or_else(MultiResult::Error))
            .collect()
    }

    fn set_watches(
        &mut self,
        id: u64,
        relative_zxid: Zxid,
        lists: [Option<Vec<zk_proto::jute::Ustring<'_>>>; 5],
    ) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        let mut events = Vec::new();
        for (list, paths) in lists.into_iter().enumerate() {
            for path in paths.unwrap_or_default() {
                let path = path.or_empty().to_owned();
                let node = self.tree.stat(&path);
                let event = match (list, node) {
                    (0 | 2, None) => Some(EventType::NODE_DELETED),
                    (0, Some(stat)) if stat.mzxid > relative_zxid => {
                        Some(EventType::NODE_DATA_CHANGED)
                    }
                    (1, Some(_)) => Some(EventType::NODE_CREATED),
                    (2, Some(stat)) if stat.pzxid > relative_zxid => {
                        Some(EventType::NODE_CHILDREN_CHANGED)
                    }
                    _ => None,
                };
                match (event, list) {
                    (Some(event), _) => events.push((event, path)),
                    (None, 0 | 1) => drop(connection.data_watches.insert(path)),
                    (None, 2) => drop(connection.child_watches.insert(path)),
                    (None, 3) => drop(connection.persistent_watches.insert(path)),
                    (None, _) => drop(connection.recursive_watches.insert(path)),
                }
            }
        }
        for (event, path) in events {
            let _ = connection
                .out
                .send(Some(notification(event, &path, Zxid(-1))));
        }
    }

    /// Sends the tree's queued events to the connections that have a matching watch.
    fn send_events(&mut self) {
        let zxid = self.tree.zxid;
        for Event { kind, path } in self.tree.take_events() {
            let parent = tree::parent(&path).to_owned();
            for connection in self.connections.values_mut() {
                let send = |kind, path: &str| {
                    drop(connection.out.send(Some(notification(kind, path, zxid))));
                };
                let recursive = connection
                    .recursive_watches
                    .iter()
                    .any(|root| tree::is_at_or_below(&path, root));
                let mut at_node = connection.data_watches.remove(&path)
                    | connection.persistent_watches.contains(&path)
                    | recursive;
                if kind == EventType::NODE_DELETED {
                    at_node |= connection.child_watches.remove(&path);
                }
                if at_node {
                    send(kind, &path);
                }
                if kind != EventType::NODE_DATA_CHANGED
                    && (connection.child_watches.remove(&parent)
                        | connection.persistent_watches.contains(&parent))
                {
                    send(EventType::NODE_CHILDREN_CHANGED, &parent);
                }
            }
        }
    }
}

/// Encodes a watch event. The header carries the zxid of the change, as in ZooKeeper 3.9 and later.
fn notification(event_type: EventType, path: &str, zxid: Zxid) -> Bytes {
    framed(|out| {
        ReplyHeader {
            xid: Xid::NOTIFICATION,
            zxid,
            err: ErrorCode::OK,
        }
        .encode(out);
        WatcherEvent {
            event_type,
            state: KeeperState::SYNC_CONNECTED,
            path: path.into(),
        }
        .encode(out);
    })
}
