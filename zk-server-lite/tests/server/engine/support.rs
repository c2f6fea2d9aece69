//! A single-threaded harness that drives the engine without sockets, disks or a real clock.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::quorum::ServerId;
use zk_proto::session::{
    ConnectRequest, ConnectResponse, MultiResult, ReplyHeader, Request, Response, WatcherEvent,
};
use zk_proto::txn::decode_txn;
use zk_proto::{ErrorCode, OpCode, SessionId, Xid, Zxid};
use zk_server_lite::engine::{
    CloseReason, Command, ConnId, Database, Engine, EngineConfig, PeerEvent, Work,
};
use zk_server_lite::state::Time;
use zk_zab::{Epoch, Member, QuorumConfig, QuorumConnId, RecoveredState, Ticket, Timeouts, Write};

use crate::modes::Mode;

/// The wall-clock time at the start of every test, in milliseconds since the Unix epoch.
pub(crate) const START_WALL_MS: i64 = 1_700_000_000_000;

/// A test harness that runs an engine with an in-memory log and a manually advanced clock.
pub(crate) struct Harness {
    pub(crate) engine: Engine,
    pub(crate) now_ms: u64,
    pub(crate) log: Vec<zk_zab::Txn>,
    /// The commands that the engine has issued in ensemble mode, excluding disk writes.
    pub(crate) commands: Vec<Command>,
    last_conn_id: u64,
    /// Frames that the engine has not accepted yet.
    pending_frames: BTreeMap<ConnId, VecDeque<Bytes>>,
    /// The ticket of each transaction in `log`.
    tickets: BTreeMap<Zxid, Ticket>,
    /// The last write that [`take_writes`](Self::take_writes) has not returned yet.
    last_write: Option<Ticket>,
    /// The length of `log` when `take_writes` last returned.
    taken: usize,
    partner: Option<Box<Partner>>,
    /// The work of each engine call that has handled a message from the partner.
    pub(crate) message_work: Vec<Work>,
}

/// The other voter of a two-member ensemble.
///
/// It has no clients and persists its writes at once. A quorum needs both members, so the test
/// still decides when transactions commit.
struct Partner {
    harness: Harness,
    id: ServerId,
    /// The ids of the quorum connection at the engine under test and at the partner.
    conn_ids: Option<(QuorumConnId, QuorumConnId)>,
}

/// The server id of a member under test.
const OWN_ID: ServerId = ServerId(1);

/// A message received by a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Received {
    Event(i32, String, Zxid),
    Reply(ReplyHeader, Bytes),
}

/// The client side of a connection.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) conn: ConnId,
    pub(crate) session: SessionId,
    pub(crate) passwd: Bytes,
    pub(crate) timeout: i32,
    xid: i32,
    unread: BytesMut,
}

pub(crate) fn config() -> EngineConfig {
    EngineConfig {
        tick: std::time::Duration::from_millis(100),
        min_session_timeout: 200,
        max_session_timeout: 10_000,
        extended_types: true,
        session_id_seed: 77,
        secret: Some([7; 32].into()),
        ..EngineConfig::default()
    }
}

impl Harness {
    pub(crate) fn new(config: EngineConfig) -> Self {
        let database = Database::empty(config.extended_types);
        Self::with_database(config, database)
    }

    pub(crate) fn with_database(config: EngineConfig, database: Database) -> Self {
        Self::from_engine(Engine::new(config, database, Time::default()))
    }

    /// Creates an engine without data that serves clients in the given mode.
    pub(crate) fn start(mode: Mode, config: EngineConfig) -> Self {
        let extended_types = config.extended_types;
        Self::restart(mode, config, || Database::empty(extended_types))
    }

    /// Like [`start`](Self::start), but every member has the data that `recover` returns.
    pub(crate) fn restart(
        mode: Mode,
        config: EngineConfig,
        recover: impl Fn() -> Database,
    ) -> Self {
        // The higher server id wins an election between members with the same history.
        let id = match mode {
            Mode::Standalone => return Self::with_database(config, recover()),
            Mode::Leader => ServerId(0),
            Mode::Follower => ServerId(2),
        };
        let [mut harness, partner] = [(OWN_ID, id), (id, OWN_ID)].map(|(own, other)| {
            let mut harness = Self::join(config.clone(), own, &[own, other], recover());
            harness.deliver(PeerEvent::ElectionConnectionChanged(other, true));
            harness
        });
        harness.partner = Some(Box::new(Partner {
            harness: partner,
            id,
            conn_ids: None,
        }));
        harness.commit();
        assert!(harness.engine.is_serving());
        assert_eq!(harness.engine.mode(), mode.name());
        harness
    }

    /// Like [`start`](Self::start), with the default [`config`] as changed by `configure`.
    pub(crate) fn start_with(mode: Mode, configure: impl FnOnce(&mut EngineConfig)) -> Self {
        let mut config = config();
        configure(&mut config);
        Self::start(mode, config)
    }

    /// Creates the leader of a single-member ensemble.
    pub(crate) fn leader(config: EngineConfig) -> Self {
        let mut harness = Self::member(config, ServerId(1));
        harness.commit();
        assert!(
            harness.engine.is_serving(),
            "the only voter should elect itself"
        );
        harness
    }

    /// Creates a member of an ensemble in which server 1 is the only voter.
    pub(crate) fn member(config: EngineConfig, id: ServerId) -> Self {
        let database = Database::empty(config.extended_types);
        Self::join(config, id, &[ServerId(1)], database)
    }

    pub(crate) fn join(
        config: EngineConfig,
        id: ServerId,
        voters: &[ServerId],
        database: Database,
    ) -> Self {
        // A test that stalls the log must not cause an election.
        let timeouts = Timeouts::new(config.tick, 1000, 1000);
        let last_zxid = database.tree.last_zxid();
        let member = Member::start(
            std::time::Duration::ZERO,
            id,
            QuorumConfig::majority(voters.iter().copied()).into(),
            timeouts,
            RecoveredState {
                accepted_epoch: Epoch::of(last_zxid),
                current_epoch: Epoch::of(last_zxid),
                base_zxid: last_zxid,
                log_start: last_zxid,
                ..RecoveredState::default()
            },
        );
        Self::from_engine(Engine::join_quorum(
            config,
            database,
            member,
            Time::default(),
        ))
    }

    fn from_engine(engine: Engine) -> Self {
        Self {
            engine,
            now_ms: 0,
            log: Vec::new(),
            commands: Vec::new(),
            last_conn_id: 0,
            pending_frames: BTreeMap::new(),
            tickets: BTreeMap::new(),
            last_write: None,
            taken: 0,
            partner: None,
            message_work: Vec::new(),
        }
    }

    pub(crate) fn now(&self) -> Time {
        Time::from_millis(self.now_ms)
    }

    pub(crate) fn wall(&self) -> i64 {
        START_WALL_MS + self.now_ms as i64
    }

    /// Advances the clock, fires the timers and commits the resulting transactions.
    pub(crate) fn advance(&mut self, ms: u64) {
        self.skip(ms);
        self.tick();
        self.commit();
    }

    /// Advances the clock without firing session or container timers. Members keep exchanging
    /// pings.
    pub(crate) fn skip(&mut self, ms: u64) {
        let end_ms = self.now_ms + ms;
        while let Some(partner) = &mut self.partner
            && self.now_ms < end_ms
        {
            self.now_ms = end_ms.min(self.now_ms + 25);
            partner.harness.now_ms = self.now_ms;
            let (now, wall) = (partner.harness.now(), partner.harness.wall());
            partner.harness.engine.tick_quorum(now, wall);
            self.engine.tick_quorum(now, wall);
            self.exchange_messages();
        }
        self.now_ms = end_ms;
    }

    /// Fires the session and container timers that are due.
    pub(crate) fn tick(&mut self) {
        self.engine.tick(self.now(), self.wall());
        if let Some(partner) = &mut self.partner {
            partner.harness.tick();
        }
    }

    /// Returns when [`tick`](Self::tick) should next be called.
    pub(crate) fn next_deadline(&self) -> Time {
        let of_partner = || self.partner.as_ref()?.harness.engine.next_deadline();
        let deadline = self.engine.next_deadline().or_else(of_partner);
        deadline.expect("a leader or standalone server always has a timer")
    }

    /// Persists all writes and runs pending work until the engine is idle.
    pub(crate) fn commit(&mut self) {
        loop {
            if self.has_writes() {
                self.fsync();
            } else if self.engine.has_pending() {
                self.engine.run_pending(self.now(), self.wall());
            } else if !self.offer_frames() {
                return;
            }
        }
    }

    /// Drains the pending disk writes and returns the ticket of the last one.
    ///
    /// The engine considers the writes to be in flight until the caller sends a `Persisted` event
    /// with that ticket.
    pub(crate) fn take_writes(&mut self) -> Option<Ticket> {
        self.exchange_messages();
        self.taken = self.log.len();
        self.last_write.take()
    }

    /// Returns whether [`fsync`](Self::fsync) has anything to persist.
    pub(crate) fn has_writes(&mut self) -> bool {
        self.exchange_messages();
        self.last_write.is_some()
    }

    /// Collects the engine's commands, and delivers messages until both members are silent.
    fn exchange_messages(&mut self) {
        loop {
            let mut commands = Vec::new();
            self.engine.take_commands(&mut commands);
            for command in commands {
                let Command::Write(ticket, write) = command else {
                    self.commands.push(command);
                    continue;
                };
                self.last_write = Some(ticket);
                if let Write::Append(txn) = write {
                    self.tickets.insert(txn.zxid, ticket);
                    self.log.push(txn);
                }
            }
            let Some(mut partner) = self.partner.take() else {
                return;
            };
            partner.harness.commit();
            let is_silent = self.commands.is_empty() && partner.harness.commands.is_empty();
            let conn_ids = partner.conn_ids;
            let conn_ids = self.send_to(&mut partner.harness, OWN_ID, conn_ids);
            let swap = |(first, second)| (second, first);
            let conn_ids = partner
                .harness
                .send_to(self, partner.id, conn_ids.map(swap));
            partner.conn_ids = conn_ids.map(swap);
            self.partner = Some(partner);
            if is_silent {
                return;
            }
        }
    }

    /// Delivers the queued messages of member `id` to `peer`. Takes and returns the ids of their
    /// connection, with this member's first.
    fn send_to(
        &mut self,
        peer: &mut Self,
        id: ServerId,
        mut conn_ids: Option<(QuorumConnId, QuorumConnId)>,
    ) -> Option<(QuorumConnId, QuorumConnId)> {
        for command in std::mem::take(&mut self.commands) {
            match command {
                Command::SendVote(_, vote) => peer.deliver(PeerEvent::Vote(id, vote)),
                Command::Connect(own_end, _) => {
                    let peer_end = peer.engine.next_quorum_conn_id().unwrap();
                    conn_ids = Some((own_end, peer_end));
                    peer.deliver(PeerEvent::QuorumConnected(peer_end));
                    self.deliver(PeerEvent::QuorumConnected(own_end));
                }
                Command::Send(_, message) => {
                    peer.deliver(PeerEvent::Message(conn_ids.unwrap().1, message));
                }
                Command::RoleChanged(_) | Command::SetMembership(_) => {}
                command => panic!("unexpected command in a healthy ensemble: {command:?}"),
            }
        }
        conn_ids
    }

    pub(crate) fn deliver(&mut self, event: PeerEvent) {
        let before = self.engine.work();
        self.engine.on_peer_event(event, self.now(), self.wall());
        self.message_work.push(self.engine.work().since(before));
    }

    /// Drains the pending writes and returns their transactions, without reporting them as durable.
    pub(crate) fn take_appends(&mut self) -> Vec<zk_zab::Txn> {
        let taken = self.taken;
        self.take_writes();
        self.log[taken..].to_vec()
    }

    /// Notifies the engine that the transactions up to `zxid` are durable.
    pub(crate) fn persist_up_to(&mut self, zxid: Zxid) {
        self.persist(self.tickets[&zxid]);
    }

    /// Logs the pending transactions and reports them as durable.
    pub(crate) fn fsync(&mut self) {
        if let Some(ticket) = self.take_writes() {
            self.persist(ticket);
        }
    }

    fn persist(&mut self, ticket: Ticket) {
        self.engine
            .on_peer_event(PeerEvent::Persisted(ticket), self.now(), self.wall());
        self.exchange_messages();
    }

    pub(crate) fn attach(&mut self) -> Client {
        self.last_conn_id += 1;
        let conn = ConnId(self.last_conn_id);
        self.engine.attach(conn, [127, 0, 0, 1].into(), self.now());
        Client {
            conn,
            session: SessionId(0),
            passwd: Bytes::from_static(&[0; 16]),
            timeout: 0,
            xid: 0,
            unread: BytesMut::new(),
        }
    }

    /// Opens a connection that has the credentials of `old` and has not sent its handshake yet.
    pub(crate) fn reattach(&mut self, old: &Client) -> Client {
        let mut client = self.attach();
        (client.session, client.passwd) = (old.session, old.passwd.clone());
        client
    }

    pub(crate) fn connect(&mut self) -> Client {
        self.connect_with_timeout(5000)
    }

    pub(crate) fn connect_with_timeout(&mut self, timeout: i32) -> Client {
        let mut client = self.attach();
        let response = self
            .handshake(&mut client, timeout, Zxid(0))
            .expect("the server should reply to the handshake");
        assert!(response.timeout > 0);
        client
    }

    /// Sends a connect request for the client's session. Returns `None` if the server does not
    /// reply.
    pub(crate) fn handshake(
        &mut self,
        client: &mut Client,
        timeout: i32,
        last_zxid: Zxid,
    ) -> Option<ConnectResponse> {
        let request = ConnectRequest {
            timeout,
            last_zxid_seen: last_zxid,
            session_id: client.session,
            passwd: client.passwd.clone().into(),
            read_only: Some(false),
            ..ConnectRequest::default()
        };
        self.send_frame(client, encode(&request));
        self.commit();
        self.connect_response(client)
    }

    /// Reads the connect response, if it has arrived, and stores its session in `client`.
    pub(crate) fn connect_response(&mut self, client: &mut Client) -> Option<ConnectResponse> {
        let frame = self.next_frame(client)?;
        let response = ConnectResponse::decode(&mut Reader::new(&frame, "test"))
            .expect("the connect response should decode");
        client.session = response.session_id;
        client.timeout = response.timeout;
        client.passwd = Bytes::copy_from_slice(response.passwd.as_bytes());
        Some(response)
    }

    /// Passes a frame to the engine, as the server's I/O driver would.
    ///
    /// If the engine does not accept the frame, the frame is queued. Later frames on the same
    /// connection are queued behind it.
    pub(crate) fn send_frame(&mut self, client: &Client, frame: Bytes) {
        self.pending_frames
            .entry(client.conn)
            .or_default()
            .push_back(frame);
        self.offer_frames();
    }

    /// Retries the queued frames and returns whether the engine accepted any.
    pub(crate) fn offer_frames(&mut self) -> bool {
        let (now, wall) = (self.now(), self.wall());
        let mut accepted = false;
        self.pending_frames.retain(|conn, frames| {
            while let Some(frame) = frames.front()
                && self.engine.handle_frame(*conn, frame, now, wall)
            {
                frames.pop_front();
                accepted = true;
            }
            !frames.is_empty()
        });
        accepted
    }

    /// Sends a request without waiting for the reply or persisting the log.
    pub(crate) fn send(&mut self, client: &mut Client, op: OpCode, body: &impl Encode) -> Xid {
        client.xid += 1;
        self.send_frame(client, frame(client.xid, op, body));
        Xid(client.xid)
    }

    pub(crate) fn next_frame(&mut self, client: &mut Client) -> Option<Bytes> {
        while let Some(out) = self.engine.output(client.conn)
            && !out.is_empty()
        {
            client.unread.unsplit(out.split());
            self.offer_frames();
        }
        FrameDecoder::new(1 << 24)
            .decode(&mut client.unread)
            .expect("the server should send valid frames")
    }

    /// Drains the replies and events that the client has received.
    pub(crate) fn received(&mut self, client: &mut Client) -> Vec<Received> {
        let mut all = Vec::new();
        while let Some(frame) = self.next_frame(client) {
            let mut reader = Reader::new(&frame, "test");
            let header = ReplyHeader::decode(&mut reader).expect("the reply header should decode");
            if header.xid == Xid::NOTIFICATION {
                let event =
                    WatcherEvent::decode(&mut reader).expect("the watch event should decode");
                all.push(Received::Event(
                    event.event_type.0,
                    event.path.or_empty().to_owned(),
                    header.zxid,
                ));
            } else {
                all.push(Received::Reply(header, reader.rest()));
            }
        }
        all
    }

    /// Sends a request and runs the engine until it replies.
    ///
    /// Returns any watch events that arrived before the reply, along with the reply's header and
    /// body.
    pub(crate) fn call(
        &mut self,
        client: &mut Client,
        op: OpCode,
        body: &impl Encode,
    ) -> (Vec<(i32, String)>, ReplyHeader, Bytes) {
        let xid = self.send(client, op, body);
        self.commit();
        let mut events = Vec::new();
        for received in self.received(client) {
            match received {
                Received::Event(kind, path, _) => events.push((kind, path)),
                Received::Reply(header, body) => {
                    assert!(
                        header.xid == xid || header.xid.0 < 0,
                        "{header:?} for {xid}"
                    );
                    return (events, header, body);
                }
            }
        }
        panic!(
            "no reply to {op:?}, close reason: {:?}",
            self.engine.close_reason(client.conn)
        );
    }

    /// Sends a request, runs the engine until it replies, and returns the reply's error code.
    pub(crate) fn code(
        &mut self,
        client: &mut Client,
        op: OpCode,
        body: &impl Encode,
    ) -> ErrorCode {
        self.call(client, op, body).1.err
    }

    /// Like [`code`](Self::code), but asserts that the request succeeds.
    #[track_caller]
    pub(crate) fn ok(&mut self, client: &mut Client, op: OpCode, body: &impl Encode) {
        assert_eq!(self.code(client, op, body), ErrorCode::OK, "{op:?}");
    }

    /// Creates a node with an open ACL, and asserts that this succeeds.
    #[track_caller]
    pub(crate) fn create(&mut self, client: &mut Client, path: &str, data: &str, flags: i32) {
        let code = self.code(client, OpCode::CREATE, &create(path, data, flags));
        assert_eq!(code, ErrorCode::OK, "{path:.100}");
    }

    /// Sends a request that creates an empty node, without waiting for the reply.
    pub(crate) fn send_create(&mut self, client: &mut Client, path: &str, flags: i32) -> Xid {
        self.send(client, OpCode::CREATE, &create(path, "", flags))
    }

    /// Drains the client's replies. Panics if the client has received an event.
    #[track_caller]
    pub(crate) fn replies(&mut self, client: &mut Client) -> Vec<(ReplyHeader, Bytes)> {
        let reply = |received| match received {
            Received::Reply(header, body) => (header, body),
            event @ Received::Event(..) => panic!("unexpected {event:?}"),
        };
        self.received(client).into_iter().map(reply).collect()
    }

    /// Like [`replies`](Self::replies), but returns only the error codes.
    #[track_caller]
    pub(crate) fn codes(&mut self, client: &mut Client) -> Vec<ErrorCode> {
        let replies = self.replies(client).into_iter();
        replies.map(|(header, _)| header.err).collect()
    }

    /// Forces a session to expire, and asserts that it existed.
    #[track_caller]
    pub(crate) fn expire(&mut self, client: &Client) {
        let (now, wall) = (self.now(), self.wall());
        assert!(self.engine.expire_session(client.session, wall, now));
    }

    pub(crate) fn close_reason(&self, client: &Client) -> Option<CloseReason> {
        self.engine.close_reason(client.conn)
    }
}

/// Decodes a reply body and passes it to `read`.
pub(crate) fn response<T>(op: OpCode, body: &Bytes, read: impl FnOnce(Response<'_>) -> T) -> T {
    read(Response::decode(op, &mut Reader::new(body, "test")).expect("the body decodes"))
}

/// Decodes the reply to a `multi` or `multiRead`, and passes its results to `read`.
pub(crate) fn multi_results<T>(
    op: OpCode,
    body: &Bytes,
    read: impl FnOnce(&[MultiResult<'_>]) -> T,
) -> T {
    response(op, body, |reply| match reply {
        Response::Multi(reply) => read(&reply.results),
        other => panic!("{other:?}"),
    })
}

/// Returns the path in the reply to a create request.
pub(crate) fn created_path(op: OpCode, body: &Bytes) -> String {
    response(op, body, |reply| match reply {
        Response::Path(reply) => reply.path.or_empty().to_owned(),
        Response::Create(reply) => reply.path.or_empty().to_owned(),
        other => panic!("{other:?}"),
    })
}

pub(crate) fn encode(record: &impl Encode) -> Bytes {
    testkit::raw::frame(record).freeze().slice(4..)
}

/// Returns a request as the engine receives it, without the length prefix.
pub(crate) fn frame(xid: i32, op: OpCode, body: &impl Encode) -> Bytes {
    let frame = testkit::raw::request(Xid(xid), op, body);
    frame.freeze().slice(4..)
}

/// Returns the database that results from replaying all of `log`.
pub(crate) fn replay_log(log: &[zk_zab::Txn]) -> Database {
    let mut database = Database::empty(true);
    for append in log {
        let (header, txn, digest) = decode_txn(&append.bytes).unwrap();
        database.replay(&header, &txn, digest);
    }
    database
}

/// A pre-encoded request body, for requests that cannot be built from the protocol types.
pub(crate) struct Raw(pub(crate) Vec<u8>);

impl Encode for Raw {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(&self.0);
    }
}

/// Returns a create request with an open ACL.
pub(crate) fn create(path: &str, data: &str, flags: i32) -> Request<'static> {
    Request::Create(zk_proto::session::CreateRequest {
        path: path.to_owned().into(),
        data: Some(Bytes::copy_from_slice(data.as_bytes())),
        acl: Some(vec![zk_proto::Acl::open_unsafe()]),
        flags,
    })
}
