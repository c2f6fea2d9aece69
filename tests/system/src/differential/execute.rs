//! Runs a history on one server and records what its clients observe.
//!
//! To make traces from different servers comparable, the following details are normalized:
//!
//! * Timestamps.
//! * Session ids, which are renumbered in creation order.
//! * The order of children and identities.
//! * The order of events when a session closes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Decode as _, Reader, Ustring};
use zk_proto::session::{
    AclResponse, ConnectRequest, ConnectResponse, MultiOp, MultiResult, ReplyHeader, Request,
    Response, SessionPassword, WatcherEvent,
};
use zk_proto::{Acl, ErrorCode, OpCode, SessionId, Stat, Xid, Zxid};

use super::step::{Op, PasswordKind, SeenZxid, Step};
use super::{ApacheVersion, Rules};
use testkit::raw::{self, Body, RawConnection, Received};
use testkit::server_launcher::ServerLauncher;
use testkit::wait::WAIT_TIMEOUT;
use tests::server::TestServer;

/// The session timeout that a client requests when it reattaches, or when it opens a session
/// implicitly (without a `Connect` step).
const DEFAULT_SESSION_TIMEOUT_MS: i32 = 800_000;

/// Everything that the clients observed while a history ran, grouped by step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trace {
    /// The observations for each step, grouped by client. If the server timed out, the remaining
    /// steps are missing.
    pub steps: Vec<Vec<Observation>>,
}

impl Trace {
    /// Returns the part of the trace that starts at `step`.
    #[must_use]
    pub fn tail(&self, step: usize) -> Self {
        Self {
            steps: self.steps.get(step..).unwrap_or_default().to_vec(),
        }
    }

    /// Returns a coverage report showing how often each operation produced each result.
    #[must_use]
    pub fn tally(&self) -> String {
        let mut replies: BTreeMap<String, BTreeMap<String, usize>> = BTreeMap::new();
        for observation in self.steps.iter().flatten() {
            let (label, outcome) = match &observation.observed {
                Observed::Reply { op, err, body, .. } => {
                    let name = op.name();
                    let mut outcome = err.name().map_or_else(|| err.0.to_string(), str::to_owned);
                    if *op == OpCode::MULTI && body.contains("Error(") {
                        "rolled back".clone_into(&mut outcome);
                    }
                    (
                        name.map_or_else(|| format!("opcode {}", op.0), str::to_owned),
                        outcome,
                    )
                }
                Observed::Event { kind, .. } => ("event".to_owned(), kind.to_string()),
                Observed::Connected { session: 0, .. } => {
                    ("connect".to_owned(), "expired".to_owned())
                }
                Observed::Connected { .. } => ("connect".to_owned(), "OK".to_owned()),
                Observed::Rejected => ("connect".to_owned(), "rejected".to_owned()),
                Observed::Pong { .. } => continue,
                Observed::Unexpected(_) => ("unexpected".to_owned(), String::new()),
                Observed::Closed => ("closed".to_owned(), String::new()),
                Observed::TimedOut => ("timed out".to_owned(), String::new()),
            };
            *replies
                .entry(label)
                .or_default()
                .entry(outcome)
                .or_default() += 1;
        }
        let lines = replies.iter().map(|(label, outcomes)| {
            let outcomes: Vec<_> = outcomes
                .iter()
                .map(|(outcome, count)| format!("{outcome} {count}"))
                .collect();
            format!("  {label}: {}", outcomes.join(", "))
        });
        lines.collect::<Vec<_>>().join("\n")
    }
}

/// A message or connection event observed by one client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observation {
    /// The client's index.
    pub client: usize,
    /// The message or connection event.
    pub observed: Observed,
}

/// A normalized server message or connection event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Observed {
    /// A connect response.
    Connected {
        /// The session number, assigned in creation order, or 0 if no session was granted.
        session: usize,
        /// The negotiated timeout.
        timeout: i32,
        /// The read-only flag, if present.
        read_only: Option<bool>,
    },
    /// The server closed the connection instead of sending a connect response.
    Rejected,
    /// A reply to a request.
    Reply {
        /// The request's xid.
        xid: i32,
        /// The request's opcode.
        op: OpCode,
        /// The header's zxid.
        zxid: i64,
        /// The header's error code.
        err: ErrorCode,
        /// The normalized body.
        body: String,
    },
    /// A watch event.
    Event {
        /// The header's zxid, or 0 if it is not compared.
        zxid: i64,
        /// The event's type.
        kind: i32,
        /// The keeper state.
        state: i32,
        /// The node's path.
        path: Option<String>,
    },
    /// The reply to the ping sent after each step.
    Pong {
        /// The last zxid that the server had processed.
        zxid: i64,
    },
    /// An unexpected or undecodable frame.
    Unexpected(String),
    /// The server closed the connection.
    Closed,
    /// The server did not respond in time.
    TimedOut,
}

impl Observed {
    /// Returns whether the server closes the connection after this reply.
    fn closes_connection(&self) -> bool {
        match self {
            Self::Reply { op, err, zxid, .. } => match *err {
                ErrorCode::AUTH_FAILED => true,
                ErrorCode::UNIMPLEMENTED => *zxid == -1,
                err => *op == OpCode::CLOSE_SESSION && err == ErrorCode::OK,
            },
            _ => false,
        }
    }
}

impl fmt::Display for Observation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {}: {:?}", self.client, self.observed)
    }
}

/// A request that is awaiting its reply.
struct Pending {
    xid: Xid,
    op: Op,
}

#[derive(Default)]
struct Client {
    connection: Option<RawConnection>,
    session: Option<(SessionId, SessionPassword)>,
    last_xid: i32,
    last_zxid_seen: Zxid,
}

/// A server that can be killed and restarted.
pub trait Restartable {
    /// Returns the client address, which stays the same across restarts.
    fn addr(&self) -> SocketAddr;

    /// Crashes the server and restarts it on the same data.
    ///
    /// # Errors
    /// If the server fails to start.
    fn restart(&mut self) -> Result<(), String>;
}

impl Restartable for ServerLauncher {
    fn addr(&self) -> SocketAddr {
        Self::addr(self)
    }

    fn restart(&mut self) -> Result<(), String> {
        Self::restart(self)
    }
}

impl Restartable for TestServer {
    fn addr(&self) -> SocketAddr {
        Self::addr(self)
    }

    fn restart(&mut self) -> Result<(), String> {
        Self::restart(self);
        Ok(())
    }
}

/// Runs a history against one server and holds the state of its clients.
struct Executor<'a> {
    server: &'a mut dyn Restartable,
    rules: Rules,
    clients: Vec<Client>,
    sessions: BTreeMap<i64, usize>,
}

/// Runs a history with `clients` clients against an empty server.
///
/// # Errors
/// If the server is unreachable or fails to restart.
pub fn execute(
    server: &mut dyn Restartable,
    clients: usize,
    rules: Rules,
    steps: &[Step],
) -> std::io::Result<Trace> {
    let mut executor = Executor {
        server,
        rules,
        clients: std::iter::repeat_with(Client::default)
            .take(clients)
            .collect(),
        sessions: BTreeMap::new(),
    };
    let mut trace = Trace::default();
    for step in steps {
        let mut observations = executor.step(step)?;
        executor.drain_events(&mut observations);
        normalize_order(step, &mut observations);
        let timed_out = observations
            .iter()
            .any(|observation| observation.observed == Observed::TimedOut);
        trace.steps.push(observations);
        if timed_out {
            break;
        }
    }
    Ok(trace)
}

/// Groups observations by client. Also sorts observations whose order the protocol does not
/// specify.
fn normalize_order(step: &Step, observations: &mut [Observation]) {
    observations.sort_by_key(|observation| observation.client);
    let closes = match step {
        Step::Requests { ops, .. } => ops.iter().any(|op| op.code == OpCode::CLOSE_SESSION),
        _ => false,
    };
    if closes {
        // A session's ephemeral nodes are deleted in no particular order.
        for run in observations.chunk_by_mut(|left, right| left.client == right.client) {
            run.sort_by(|left, right| left.observed.cmp(&right.observed));
        }
    }
}

impl Executor<'_> {
    fn step(&mut self, step: &Step) -> std::io::Result<Vec<Observation>> {
        let mut observations = Vec::new();
        match step {
            Step::Connect { client, timeout } => {
                self.disconnect(*client);
                self.open_session(*client, *timeout, &mut observations)?;
            }
            Step::Attach {
                client,
                seen,
                password,
                takeover,
            } => {
                self.attach(*client, *seen, *password, *takeover, &mut observations)?;
            }
            Step::Disconnect { client } => self.disconnect(*client),
            Step::Restart => {
                for client in 0..self.clients.len() {
                    self.disconnect(client);
                }
                self.server.restart().map_err(std::io::Error::other)?;
            }
            Step::Requests { client, ops } => {
                if self.clients[*client].connection.is_none() {
                    self.attach(
                        *client,
                        SeenZxid::Last,
                        PasswordKind::Correct,
                        false,
                        &mut observations,
                    )?;
                }
                if self.clients[*client].connection.is_none() {
                    self.open_session(*client, DEFAULT_SESSION_TIMEOUT_MS, &mut observations)?;
                }
                self.send_requests(*client, ops, &mut observations);
            }
        }
        Ok(observations)
    }

    fn disconnect(&mut self, client: usize) {
        if let Some(connection) = self.clients[client].connection.take() {
            connection.close();
        }
    }

    fn open_session(
        &mut self,
        client: usize,
        timeout: i32,
        observations: &mut Vec<Observation>,
    ) -> std::io::Result<()> {
        self.clients[client] = Client::default();
        let request = ConnectRequest {
            timeout,
            passwd: SessionPassword::zero(),
            read_only: Some(false),
            ..ConnectRequest::default()
        };
        self.handshake(client, &request, observations)
    }

    fn attach(
        &mut self,
        client: usize,
        seen: SeenZxid,
        password: PasswordKind,
        takeover: bool,
        observations: &mut Vec<Observation>,
    ) -> std::io::Result<()> {
        let Some((session_id, passwd)) = self.clients[client].session.clone() else {
            return Ok(());
        };
        // Close the existing connection before sending a wrong password (see
        // `attach-with-wrong-password` in `HAZARDS`).
        let old = self.clients[client].connection.take();
        let old = if takeover && password == PasswordKind::Correct {
            old
        } else {
            if let Some(old) = old {
                old.close();
            }
            None
        };
        let request = ConnectRequest {
            last_zxid_seen: self.resolve_zxid(client, seen),
            timeout: DEFAULT_SESSION_TIMEOUT_MS,
            session_id,
            passwd: match password {
                PasswordKind::Correct => passwd,
                PasswordKind::Wrong => {
                    SessionPassword(Some(Bytes::from_static(&[7; SessionPassword::LENGTH])))
                }
                PasswordKind::Null => SessionPassword(None),
            },
            read_only: Some(false),
            ..ConnectRequest::default()
        };
        self.handshake(client, &request, observations)?;
        if let Some(old) = old {
            if self.clients[client].connection.is_none() {
                // The server rejected the new connection because of its `last_zxid_seen`, so the
                // old connection is still valid.
                self.clients[client].connection = Some(old);
            } else {
                // See `takeover` in `DIFFERENCES`.
                old.close();
            }
        }
        Ok(())
    }

    fn resolve_zxid(&self, client: usize, seen: SeenZxid) -> Zxid {
        match seen {
            SeenZxid::Zero => Zxid(0),
            SeenZxid::Last => self.clients[client].last_zxid_seen,
            SeenZxid::Ahead => Zxid(1 << 40),
        }
    }

    fn handshake(
        &mut self,
        client: usize,
        request: &ConnectRequest,
        observations: &mut Vec<Observation>,
    ) -> std::io::Result<()> {
        let mut connection = RawConnection::open(self.server.addr())?;
        let observed = match connection.connect(request) {
            Ok(Some(response)) => {
                let observed = self.on_connect_response(&response);
                if response.timeout > 0 {
                    let this = &mut self.clients[client];
                    this.session = Some((response.session_id, response.passwd));
                    this.connection = Some(connection);
                }
                observed
            }
            Ok(None) => Observed::Rejected,
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => Observed::TimedOut,
            Err(error) => Observed::Unexpected(error.to_string()),
        };
        observations.push(Observation { client, observed });
        Ok(())
    }

    fn on_connect_response(&mut self, response: &ConnectResponse) -> Observed {
        let next = self.sessions.len() + 1;
        let session = match response.session_id.0 {
            0 => 0,
            id => *self.sessions.entry(id).or_insert(next),
        };
        Observed::Connected {
            session,
            timeout: response.timeout,
            read_only: response.read_only,
        }
    }

    fn send_requests(&mut self, client: usize, ops: &[Op], observations: &mut Vec<Observation>) {
        let mut out = BytesMut::new();
        let mut pending = Vec::new();
        for op in ops {
            let mut op = op.clone();
            if let Some(seen) = op.relative_zxid {
                let zxid = self.resolve_zxid(client, seen);
                match &mut op.body {
                    Request::SetWatches(body) => body.relative_zxid = zxid,
                    Request::SetWatches2(body) => body.relative_zxid = zxid,
                    _ => {}
                }
            }
            let this = &mut self.clients[client];
            this.last_xid += 1;
            let xid = Xid(this.last_xid);
            out.unsplit(raw::request(xid, op.code, &Body(op.bytes())));
            pending.push(Pending { xid, op });
        }
        let Some(connection) = &mut self.clients[client].connection else {
            return;
        };
        // If the server has closed the connection, the next read reports it.
        drop(connection.send_bytes(&out));
        let mut pending = pending.into_iter();
        let mut next = pending.next();
        while next.is_some() {
            if !self.receive(client, &mut next, &mut pending, observations) {
                return;
            }
        }
        // The server closes the connection at some point after this reply. Wait for that now, so
        // that it is recorded as part of this step.
        if observations
            .last()
            .is_some_and(|observation| observation.observed.closes_connection())
        {
            while self.receive(client, &mut None, &mut std::iter::empty(), observations) {}
        }
    }

    /// Receives and records the next message for `client`. Returns `false` if the connection closed
    /// or timed out.
    fn receive(
        &mut self,
        client: usize,
        next: &mut Option<Pending>,
        rest: &mut impl Iterator<Item = Pending>,
        observations: &mut Vec<Observation>,
    ) -> bool {
        let Some(connection) = &mut self.clients[client].connection else {
            return false;
        };
        let (observed, is_open) = match connection.receive(WAIT_TIMEOUT) {
            Received::Closed => {
                self.clients[client].connection = None;
                (Observed::Closed, false)
            }
            Received::TimedOut => (Observed::TimedOut, false),
            Received::Frame(frame) => (self.on_frame(client, &frame, next, rest), true),
        };
        observations.push(Observation { client, observed });
        is_open
    }

    fn on_frame(
        &mut self,
        client: usize,
        frame: &Bytes,
        next: &mut Option<Pending>,
        rest: &mut impl Iterator<Item = Pending>,
    ) -> Observed {
        let mut reader = Reader::new(frame, "reply");
        let Ok(header) = ReplyHeader::decode(&mut reader) else {
            return Observed::Unexpected(format!("{frame:?}"));
        };
        if header.xid == Xid::NOTIFICATION {
            return match WatcherEvent::decode(&mut reader) {
                Ok(event) => Observed::Event {
                    // See `notification-zxid` in `DEVIATIONS_38`.
                    zxid: if self.rules.version == ApacheVersion::V38 {
                        0
                    } else {
                        header.zxid.0
                    },
                    kind: event.event_type.0,
                    state: event.state.0,
                    path: event.path.0.map(std::borrow::Cow::into_owned),
                },
                Err(error) => Observed::Unexpected(format!("undecodable event: {error}")),
            };
        }
        if header.xid == Xid::PING && next.is_none() {
            return Observed::Pong {
                zxid: header.zxid.0,
            };
        }
        let Some(request) = next.take_if(|request| request.xid == header.xid) else {
            return Observed::Unexpected(format!("{header:?} {:?}", reader.rest()));
        };
        *next = rest.next();
        let this = &mut self.clients[client];
        this.last_zxid_seen = this.last_zxid_seen.max(header.zxid);
        let body = if header.err == ErrorCode::OK {
            match Response::decode(request.op.code, &mut reader) {
                Ok(response) => self.normalize_response(&request.op, response),
                Err(error) => format!("{error}: {frame:?}"),
            }
        } else {
            format!("{:?}", reader.rest())
        };
        Observed::Reply {
            xid: header.xid.0,
            op: request.op.code,
            zxid: header.zxid.0,
            err: header.err,
            body,
        }
    }

    /// Pings every connection and records the events that arrive before the reply.
    fn drain_events(&mut self, observations: &mut Vec<Observation>) {
        if observations
            .iter()
            .any(|observation| observation.observed == Observed::TimedOut)
        {
            return;
        }
        let ping = raw::ping();
        for client in &mut self.clients {
            if let Some(connection) = &mut client.connection {
                drop(connection.send_bytes(&ping));
            }
        }
        for client in 0..self.clients.len() {
            let mut replied = self.clients[client].connection.is_none();
            while !replied {
                let index = observations.len();
                if !self.receive(client, &mut None, &mut std::iter::empty(), observations) {
                    break;
                }
                replied = !matches!(observations[index].observed, Observed::Event { .. });
            }
        }
    }

    fn normalize_response(&self, op: &Op, mut response: Response<'_>) -> String {
        match &mut response {
            Response::Create(body) => self.normalize_stat(&mut body.stat),
            Response::Stat(body) => self.normalize_stat(&mut body.stat),
            Response::Data(body) => self.normalize_stat(&mut body.stat),
            Response::Acl(AclResponse { acl, stat }) => {
                self.normalize_stat(stat);
                // See `auth-order` in `DIFFERENCES`.
                let entries = acl.as_deref_mut().unwrap_or_default();
                let same = |left: &Acl, right: &Acl| {
                    left.perms == right.perms && left.id.scheme == right.id.scheme
                };
                for run in entries.chunk_by_mut(same) {
                    run.sort_by(|left, right| left.id.id.cmp(&right.id.id));
                }
                // Format the ids separately, because `Debug` hides the password hashes and they
                // must be compared too.
                let ids: Vec<_> = entries.iter().map(|entry| entry.id.id.clone()).collect();
                return format!("{response:?} {ids:?}");
            }
            Response::Children(body) => sort(&mut body.children),
            Response::Children2(body) => {
                sort(&mut body.children);
                self.normalize_stat(&mut body.stat);
            }
            Response::Ephemerals(body) => sort(&mut body.ephemerals),
            Response::WhoAmI(body) => {
                if let Some(list) = &mut body.client_info {
                    list.sort_by_cached_key(|info| format!("{info:?}"));
                }
            }
            Response::Multi(body) => {
                let requested = match &op.body {
                    Request::Multi(request) => request.ops.as_slice(),
                    _ => &[],
                };
                for (index, result) in body.results.iter_mut().enumerate() {
                    match result {
                        MultiResult::Create2(_, stat)
                        | MultiResult::SetData(stat)
                        | MultiResult::GetData(_, stat) => self.normalize_stat(stat),
                        MultiResult::GetChildren(children) => sort(children),
                        _ => {}
                    }
                    // See `create2-in-multi` in `DEVIATIONS_38`.
                    if self.rules.version == ApacheVersion::V38
                        && matches!(requested.get(index), Some(MultiOp::Create2(_)))
                        && let MultiResult::Create2(path, _) = result
                    {
                        *result = MultiResult::Create(std::mem::take(path));
                    }
                }
            }
            _ => {}
        }
        format!("{response:?}")
    }

    /// Normalizes the timestamps and session id, which always differ between servers.
    fn normalize_stat(&self, stat: &mut Stat) {
        stat.ctime = i64::from(stat.ctime != 0);
        stat.mtime = i64::from(stat.mtime != 0);
        if stat.ephemeral_owner.0 != 0 {
            let number = self.sessions.get(&stat.ephemeral_owner.0).copied();
            stat.ephemeral_owner.0 =
                number.map_or(-1, |number| i64::try_from(number).unwrap_or(-1));
        }
    }
}

fn sort(names: &mut Option<Vec<Ustring<'_>>>) {
    if let Some(names) = names {
        names.sort();
    }
}
