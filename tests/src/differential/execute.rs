//! Executes a history on one server, and records what its clients saw in a form that can be compared.
//!
//! Before that, what ZooKeeper does not specify is made equal: times, session ids (they are numbered in order of
//! creation), the order of children and of identities, and the order of the events when a session is closed.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Decode as _, Reader, Ustring};
use zk_proto::session::{
    AclResponse, ConnectRequest, ConnectResponse, MultiOp, MultiResult, Password, ReplyHeader,
    Request, Response, WatcherEvent,
};
use zk_proto::{Acl, ErrorCode, OpCode, SessionId, Stat, Xid, Zxid};

use super::step::{Op, Pass, Seen, Step};
use super::{Peer, Rules};
use testkit::many_servers::ManyServers;
use testkit::raw::{self, Body, RawConnection, Received};
use testkit::wait::PATIENCE;

/// The timeout of a session that a client opens because it has none.
const USUAL_TIMEOUT: i32 = 800_000;

/// What all clients saw, step by step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record {
    /// For each step, what came to each client, client by client. Shorter than the history when the server fell silent.
    pub steps: Vec<Vec<Sight>>,
}

impl Record {
    /// The record from one step on.
    #[must_use]
    pub fn tail(&self, step: usize) -> Self {
        Self {
            steps: self.steps.get(step..).unwrap_or_default().to_vec(),
        }
    }

    /// How often each operation ended how: what a history covers.
    #[must_use]
    pub fn tally(&self) -> String {
        let mut replies: BTreeMap<String, BTreeMap<String, usize>> = BTreeMap::new();
        for sight in self.steps.iter().flatten() {
            let (what, how) = match &sight.what {
                What::Reply { op, err, body, .. } => {
                    let name = op.name();
                    let mut how = err.name().map_or_else(|| err.0.to_string(), str::to_owned);
                    if *op == OpCode::MULTI && body.contains("Error(") {
                        "rolled back".clone_into(&mut how);
                    }
                    (
                        name.map_or_else(|| format!("opcode {}", op.0), str::to_owned),
                        how,
                    )
                }
                What::Event { kind, .. } => ("event".to_owned(), kind.to_string()),
                What::Connected { session: 0, .. } => ("connect".to_owned(), "refused".to_owned()),
                What::Connected { .. } => ("connect".to_owned(), "OK".to_owned()),
                What::TurnedAway => ("connect".to_owned(), "turned away".to_owned()),
                What::Pong { .. } => continue,
                What::Odd(_) => ("odd".to_owned(), String::new()),
                What::Closed => ("closed".to_owned(), String::new()),
                What::Silence => ("silence".to_owned(), String::new()),
            };
            *replies.entry(what).or_default().entry(how).or_default() += 1;
        }
        let lines = replies.iter().map(|(what, how)| {
            let how: Vec<_> = how
                .iter()
                .map(|(how, count)| format!("{how} {count}"))
                .collect();
            format!("  {what}: {}", how.join(", "))
        });
        lines.collect::<Vec<_>>().join("\n")
    }
}

/// One thing that came to one client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sight {
    /// Which client.
    pub client: usize,
    /// What came.
    pub what: What,
}

/// What can come to a client.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum What {
    /// An answer to a connect request, with the session's number.
    Connected {
        /// Sessions are numbered in order of creation; 0 is none.
        session: usize,
        /// The negotiated timeout.
        timeout: i32,
        /// The read-only byte, if there was one.
        read_only: Option<bool>,
    },
    /// The connect request was answered by closing.
    TurnedAway,
    /// A reply.
    Reply {
        /// The request's number.
        xid: i32,
        /// The operation that was asked for.
        op: OpCode,
        /// The header's zxid.
        zxid: i64,
        /// How it ended.
        err: ErrorCode,
        /// The body, made comparable.
        body: String,
    },
    /// A watch event.
    Event {
        /// The header's zxid; 0 where it is not compared.
        zxid: i64,
        /// The event's type.
        kind: i32,
        /// The state beside it.
        state: i32,
        /// Where.
        path: Option<String>,
    },
    /// The answer to the ping behind a step.
    Pong {
        /// The last transaction that the server had processed.
        zxid: i64,
    },
    /// A frame that was not expected, or cannot be read.
    Odd(String),
    /// The server closed the connection.
    Closed,
    /// The server should have said something and did not.
    Silence,
}

impl What {
    /// Whether the server closes the connection behind this reply.
    fn ends_the_connection(&self) -> bool {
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

impl fmt::Display for Sight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {}: {:?}", self.client, self.what)
    }
}

/// A request that waits for its reply.
struct Pending {
    xid: Xid,
    op: Op,
}

/// One client.
#[derive(Default)]
struct Client {
    connection: Option<RawConnection>,
    session: Option<(SessionId, Password)>,
    last_xid: i32,
    seen: Zxid,
}

/// A server that can be killed and started again.
pub trait Stage {
    /// Where it listens; the same after a restart.
    fn addr(&self) -> SocketAddr;

    /// Ends it as a crash would and starts it again on its data.
    ///
    /// # Errors
    /// When it does not come up.
    fn restart(&mut self) -> Result<(), String>;
}

impl Stage for ManyServers {
    fn addr(&self) -> SocketAddr {
        Self::addr(self)
    }

    fn restart(&mut self) -> Result<(), String> {
        Self::restart(self)
    }
}

/// One server with its clients.
struct Player<'a> {
    stage: &'a mut dyn Stage,
    rules: Rules,
    clients: Vec<Client>,
    sessions: BTreeMap<i64, usize>,
}

/// Lets a server, which must be empty, play a history with so many clients.
///
/// # Errors
/// When the server cannot be reached at all, or does not come up again.
pub fn play(
    stage: &mut dyn Stage,
    clients: usize,
    rules: Rules,
    steps: &[Step],
) -> std::io::Result<Record> {
    let mut player = Player {
        stage,
        rules,
        clients: std::iter::repeat_with(Client::default)
            .take(clients)
            .collect(),
        sessions: BTreeMap::new(),
    };
    let mut record = Record::default();
    for step in steps {
        let mut sights = player.step(step)?;
        player.collect(&mut sights);
        settle(step, &mut sights);
        let silent = sights.iter().any(|sight| sight.what == What::Silence);
        record.steps.push(sights);
        if silent {
            break;
        }
    }
    Ok(record)
}

/// Groups by client, and sorts what has no order.
fn settle(step: &Step, sights: &mut [Sight]) {
    sights.sort_by_key(|sight| sight.client);
    let closes = match step {
        Step::Requests { ops, .. } => ops.iter().any(|op| op.code == OpCode::CLOSE_SESSION),
        _ => false,
    };
    if closes {
        // The nodes of a session go in no particular order.
        for run in sights.chunk_by_mut(|left, right| left.client == right.client) {
            run.sort_by(|left, right| left.what.cmp(&right.what));
        }
    }
}

impl Player<'_> {
    fn step(&mut self, step: &Step) -> std::io::Result<Vec<Sight>> {
        let mut sights = Vec::new();
        match step {
            Step::Connect { client, timeout } => {
                self.hang_up(*client);
                self.open(*client, *timeout, &mut sights)?;
            }
            Step::Attach {
                client,
                seen,
                password,
                takeover,
            } => {
                self.attach(*client, *seen, *password, *takeover, &mut sights)?;
            }
            Step::HangUp { client } => self.hang_up(*client),
            Step::Restart => {
                for client in 0..self.clients.len() {
                    self.hang_up(client);
                }
                self.stage.restart().map_err(std::io::Error::other)?;
            }
            Step::Requests { client, ops } => {
                if self.clients[*client].connection.is_none() {
                    self.attach(*client, Seen::Last, Pass::Right, false, &mut sights)?;
                }
                if self.clients[*client].connection.is_none() {
                    self.open(*client, USUAL_TIMEOUT, &mut sights)?;
                }
                self.requests(*client, ops, &mut sights);
            }
        }
        Ok(sights)
    }

    fn hang_up(&mut self, client: usize) {
        if let Some(connection) = self.clients[client].connection.take() {
            connection.hang_up();
        }
    }

    fn open(
        &mut self,
        client: usize,
        timeout: i32,
        sights: &mut Vec<Sight>,
    ) -> std::io::Result<()> {
        self.clients[client] = Client::default();
        let request = ConnectRequest {
            timeout,
            passwd: Password::zero(),
            read_only: Some(false),
            ..ConnectRequest::default()
        };
        self.shake_hands(client, &request, sights)
    }

    fn attach(
        &mut self,
        client: usize,
        seen: Seen,
        password: Pass,
        takeover: bool,
        sights: &mut Vec<Sight>,
    ) -> std::io::Result<()> {
        let Some((session_id, own)) = self.clients[client].session.clone() else {
            return Ok(());
        };
        // hazard attach-with-wrong-password: only without a rightful connection.
        let old = self.clients[client].connection.take();
        let old = if takeover && password == Pass::Right {
            old
        } else {
            if let Some(old) = old {
                old.hang_up();
            }
            None
        };
        let request = ConnectRequest {
            last_zxid_seen: self.resolve(client, seen),
            timeout: USUAL_TIMEOUT,
            session_id,
            passwd: match password {
                Pass::Right => own,
                Pass::Wrong => Password(Some(Bytes::from_static(&[7; Password::LENGTH]))),
                Pass::Null => Password(None),
            },
            read_only: Some(false),
            ..ConnectRequest::default()
        };
        self.shake_hands(client, &request, sights)?;
        if let Some(old) = old {
            if self.clients[client].connection.is_none() {
                // Turned away for its zxid: the old one lives on.
                self.clients[client].connection = Some(old);
            } else {
                // takeover
                old.hang_up();
            }
        }
        Ok(())
    }

    fn resolve(&self, client: usize, seen: Seen) -> Zxid {
        match seen {
            Seen::Nothing => Zxid(0),
            Seen::Last => self.clients[client].seen,
            Seen::Ahead => Zxid(1 << 40),
        }
    }

    fn shake_hands(
        &mut self,
        client: usize,
        request: &ConnectRequest,
        sights: &mut Vec<Sight>,
    ) -> std::io::Result<()> {
        let mut connection = RawConnection::open(self.stage.addr())?;
        let what = match connection.connect(request) {
            Ok(Some(response)) => {
                let what = self.connected(&response);
                if response.timeout > 0 {
                    let this = &mut self.clients[client];
                    this.session = Some((response.session_id, response.passwd));
                    this.connection = Some(connection);
                }
                what
            }
            Ok(None) => What::TurnedAway,
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => What::Silence,
            Err(error) => What::Odd(error.to_string()),
        };
        sights.push(Sight { client, what });
        Ok(())
    }

    fn connected(&mut self, response: &ConnectResponse) -> What {
        let next = self.sessions.len() + 1;
        let session = match response.session_id.0 {
            0 => 0,
            id => *self.sessions.entry(id).or_insert(next),
        };
        What::Connected {
            session,
            timeout: response.timeout,
            read_only: response.read_only,
        }
    }

    fn requests(&mut self, client: usize, ops: &[Op], sights: &mut Vec<Sight>) {
        let mut out = BytesMut::new();
        let mut pending = Vec::new();
        for op in ops {
            let mut op = op.clone();
            if let Some(seen) = op.relative {
                let zxid = self.resolve(client, seen);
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
        // A server that closed says so when it is read.
        drop(connection.send_bytes(&out));
        let mut pending = pending.into_iter();
        let mut next = pending.next();
        while next.is_some() {
            if !self.receive(client, &mut next, &mut pending, sights) {
                return;
            }
        }
        // The end of a connection is no part of the reply before it: it comes when it comes.
        if sights
            .last()
            .is_some_and(|sight| sight.what.ends_the_connection())
        {
            while self.receive(client, &mut None, &mut std::iter::empty(), sights) {}
        }
    }

    /// Reads one thing; false when the connection has ended or fell silent.
    fn receive(
        &mut self,
        client: usize,
        next: &mut Option<Pending>,
        rest: &mut impl Iterator<Item = Pending>,
        sights: &mut Vec<Sight>,
    ) -> bool {
        let Some(connection) = &mut self.clients[client].connection else {
            return false;
        };
        let (what, go_on) = match connection.receive(PATIENCE) {
            Received::Closed => {
                self.clients[client].connection = None;
                (What::Closed, false)
            }
            Received::Silence => (What::Silence, false),
            Received::Frame(frame) => (self.frame(client, &frame, next, rest), true),
        };
        sights.push(Sight { client, what });
        go_on
    }

    fn frame(
        &mut self,
        client: usize,
        frame: &Bytes,
        next: &mut Option<Pending>,
        rest: &mut impl Iterator<Item = Pending>,
    ) -> What {
        let mut reader = Reader::new(frame, "reply");
        let Ok(header) = ReplyHeader::decode(&mut reader) else {
            return What::Odd(format!("{frame:?}"));
        };
        if header.xid == Xid::NOTIFICATION {
            return match WatcherEvent::decode(&mut reader) {
                Ok(event) => What::Event {
                    // notification-zxid
                    zxid: if self.rules.peer == Peer::V38 {
                        0
                    } else {
                        header.zxid.0
                    },
                    kind: event.event_type.0,
                    state: event.state.0,
                    path: event.path.0.map(std::borrow::Cow::into_owned),
                },
                Err(error) => What::Odd(format!("event: {error}")),
            };
        }
        if header.xid == Xid::PING && next.is_none() {
            return What::Pong {
                zxid: header.zxid.0,
            };
        }
        let Some(asked) = next.take_if(|asked| asked.xid == header.xid) else {
            return What::Odd(format!("{header:?} {:?}", reader.rest()));
        };
        *next = rest.next();
        let this = &mut self.clients[client];
        this.seen = this.seen.max(header.zxid);
        let body = if header.err == ErrorCode::OK {
            match Response::decode(asked.op.code, &mut reader) {
                Ok(response) => self.comparable(&asked.op, response),
                Err(error) => format!("{error}: {frame:?}"),
            }
        } else {
            format!("{:?}", reader.rest())
        };
        What::Reply {
            xid: header.xid.0,
            op: asked.op.code,
            zxid: header.zxid.0,
            err: header.err,
            body,
        }
    }

    /// Asks every connection whether something is on its way.
    fn collect(&mut self, sights: &mut Vec<Sight>) {
        if sights.iter().any(|sight| sight.what == What::Silence) {
            return;
        }
        let ping = raw::ping();
        for client in &mut self.clients {
            if let Some(connection) = &mut client.connection {
                drop(connection.send_bytes(&ping));
            }
        }
        for client in 0..self.clients.len() {
            let mut answered = self.clients[client].connection.is_none();
            while !answered {
                let at = sights.len();
                if !self.receive(client, &mut None, &mut std::iter::empty(), sights) {
                    break;
                }
                answered = !matches!(sights[at].what, What::Event { .. });
            }
        }
    }

    fn comparable(&self, op: &Op, mut response: Response<'_>) -> String {
        match &mut response {
            Response::Create(body) => self.level(&mut body.stat),
            Response::Stat(body) => self.level(&mut body.stat),
            Response::Data(body) => self.level(&mut body.stat),
            Response::Acl(AclResponse { acl, stat }) => {
                self.level(stat);
                // auth-order
                let entries = acl.as_deref_mut().unwrap_or_default();
                let same = |left: &Acl, right: &Acl| {
                    left.perms == right.perms && left.id.scheme == right.id.scheme
                };
                for run in entries.chunk_by_mut(same) {
                    run.sort_by(|left, right| left.id.id.cmp(&right.id.id));
                }
                // `Debug` hides the hashes, which have to be compared too.
                let ids: Vec<_> = entries.iter().map(|entry| entry.id.id.clone()).collect();
                return format!("{response:?} {ids:?}");
            }
            Response::Children(body) => sort(&mut body.children),
            Response::Children2(body) => {
                sort(&mut body.children);
                self.level(&mut body.stat);
            }
            Response::Ephemerals(body) => sort(&mut body.ephemerals),
            Response::WhoAmI(body) => {
                if let Some(list) = &mut body.client_info {
                    list.sort_by_cached_key(|info| format!("{info:?}"));
                }
            }
            Response::Multi(body) => {
                let asked = match &op.body {
                    Request::Multi(request) => request.ops.as_slice(),
                    _ => &[],
                };
                for (at, result) in body.results.iter_mut().enumerate() {
                    match result {
                        MultiResult::Create2(_, stat)
                        | MultiResult::SetData(stat)
                        | MultiResult::GetData(_, stat) => self.level(stat),
                        MultiResult::GetChildren(children) => sort(children),
                        _ => {}
                    }
                    // create2-in-multi
                    if self.rules.peer == Peer::V38
                        && matches!(asked.get(at), Some(MultiOp::Create2(_)))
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

    /// Takes out of a Stat what two servers cannot have in common.
    fn level(&self, stat: &mut Stat) {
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
