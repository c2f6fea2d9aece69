//! Simulated clients.
//!
//! They behave like real applications: they read, write, set watches and own ephemeral nodes. They
//! also switch members (after a failure or at random), close and recreate their sessions, and go
//! silent until a session expires. A [`ClientChecker`] validates everything that each client
//! receives.

mod frames;
mod workload;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fastrand::Rng;
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{ConnectRequest, ConnectResponse, ReplyHeader, WatcherEvent};
use zk_proto::{ErrorCode, SessionId, Xid, Zxid};
use zk_server_lite::state::Time;

pub use self::workload::REGISTER;
use self::workload::{SETUP_PATHS, Workload};
use super::checks::{
    ClientChecker, History, Observation, Read, Reply, ReplyBody, Request, TimelinessChecker,
    Watches, Write,
};
use super::{ClientConnId, World, trace};

/// The all-zero password sent when requesting a new session.
const NO_PASSWORD: Bytes = Bytes::from_static(&[0; 16]);
/// The delay before reconnecting after a connection loss.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// The maximum number of requests that a client pipelines.
const MAX_IN_FLIGHT: usize = 4;
/// The maximum pause between requests, in microseconds.
const MAX_THINK_TIME_US: u64 = 20_000;
/// The longest time that a frame or a TCP FIN can be delayed on an abandoned connection.
const MAX_DELAY: Duration = Duration::from_secs(3);

/// State shared by all clients.
#[derive(Debug, Default)]
pub struct SharedState {
    /// The number of replies received.
    pub replies: u64,
    /// The highest zxid that any client has seen.
    global_zxid: Zxid,
    timeliness: TimelinessChecker,
    /// The number of `SETUP_PATHS` created so far.
    setup_nodes_created: usize,
    /// The counter used to generate unique payloads.
    payload_counter: u64,
}

/// A request awaiting its reply.
#[derive(Debug)]
struct InFlight {
    xid: Xid,
    request: Request,
    global_zxid: Zxid,
    sent_at: Time,
}

/// A simulated client.
#[derive(Debug)]
pub struct Client {
    id: usize,
    rng: Rng,
    workload: Workload,
    checker: ClientChecker,
    conn: Option<ClientConnId>,
    /// The connections that this client has abandoned, each paired with the time when the member
    /// will notice that it is closed.
    abandoned: Vec<(ClientConnId, Time)>,
    /// The member at the other end of `conn`.
    member: usize,
    is_connected: bool,
    /// Whether the client is deliberately staying disconnected.
    is_offline: bool,
    /// The id of the session that the client is using or will resume, or 0 if there is none.
    session: SessionId,
    passwd: Bytes,
    timeout: Duration,
    /// The zxid of the last reply. If its counter is 0, it marks the start of an epoch and implies
    /// that all earlier transactions have been applied.
    last_zxid_seen: Zxid,
    /// The last transaction zxid that the client has seen. Unlike `last_zxid_seen`, it never marks
    /// the start of an epoch.
    last_txn_zxid: Zxid,
    xid: i32,
    watches: Watches,
    read_buf: BytesMut,
    in_flight: VecDeque<InFlight>,
    /// When to reconnect or send the next request.
    next_action_at: Time,
    /// When the client last received data or opened a connection.
    last_recv: Time,
    last_send: Time,
    /// The send time of the last write that was acknowledged.
    last_acked_write_sent_at: Time,
    /// Whether the client issues new requests.
    pub is_busy: bool,
}

impl Client {
    /// Creates a client that connects on its first [`step`](Self::step).
    #[must_use]
    pub fn new(id: usize, seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        Self {
            id,
            workload: Workload::new(rng.fork()),
            checker: ClientChecker::default(),
            conn: None,
            abandoned: Vec::new(),
            member: 0,
            is_connected: false,
            is_offline: false,
            session: SessionId(0),
            passwd: NO_PASSWORD,
            timeout: Duration::from_millis(rng.u64(2000..6000)),
            last_zxid_seen: Zxid(0),
            last_txn_zxid: Zxid(0),
            xid: 0,
            watches: Watches::default(),
            read_buf: BytesMut::new(),
            in_flight: VecDeque::new(),
            next_action_at: Time::default(),
            last_recv: Time::default(),
            last_send: Time::default(),
            last_acked_write_sent_at: Time::default(),
            is_busy: true,
            rng,
        }
    }

    /// Returns whether the client is connected or deliberately offline.
    #[must_use]
    pub fn is_connected_or_offline(&self) -> bool {
        self.is_connected || self.is_offline
    }

    /// Returns whether the client is connected and a write that it sent after `since` has been
    /// acknowledged.
    #[must_use]
    pub fn has_acked_write_since(&self, since: Time) -> bool {
        self.is_connected && self.last_acked_write_sent_at > since
    }

    /// Returns whether the client is connected and has no requests in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.is_connected && self.in_flight.is_empty()
    }

    /// Makes an offline client reconnect on its next step.
    pub fn go_online(&mut self) {
        if self.is_offline {
            self.next_action_at = Time::default();
        }
    }

    /// Processes received frames, then reconnects or sends further requests as needed.
    ///
    /// # Errors
    ///
    /// Returns any violation that can be detected without the history, such as an out-of-order
    /// reply.
    pub fn step(&mut self, world: &mut World, shared: &mut SharedState) -> Result<(), String> {
        let now = world.now();
        for (conn, _) in self.abandoned.extract_if(.., |(_, until)| *until <= now) {
            world.detach(conn);
        }
        let Some(conn) = self.conn else {
            if now >= self.next_action_at {
                self.connect(world, shared);
            }
            return Ok(());
        };
        let (bytes, is_open) = world.receive(conn);
        if !bytes.is_empty() {
            self.last_recv = now;
            self.read_buf.unsplit(bytes);
        }
        let decoder = FrameDecoder::new(1 << 24);
        while let Some(frame) = decoder
            .decode(&mut self.read_buf)
            .map_err(|error| format!("client {}: {error:?}", self.id))?
        {
            self.on_frame(&frame, world, shared)
                .map_err(|reason| format!("client {}: {reason}", self.id))?;
        }
        if !is_open || now.since(self.last_recv) > self.timeout * 2 / 3 {
            self.disconnect(world, RECONNECT_DELAY);
            return Ok(());
        }
        if !self.is_connected {
            return Ok(());
        }
        if now.since(self.last_send) > self.timeout / 3 {
            self.send(world, conn, Xid::PING, Request::Ping, shared);
        }
        while self.is_busy
            && now >= self.next_action_at
            && self.in_flight.len() < MAX_IN_FLIGHT
            && self.keeps_session()
        {
            let Some(path) = SETUP_PATHS.get(shared.setup_nodes_created) else {
                if self.rng.u16(0..1000) < 8 && self.maybe_leave(world, conn, shared) {
                    break;
                }
                let request = self.workload.next_request(&mut shared.payload_counter);
                self.send_request(world, conn, request, shared);
                if self.rng.bool() {
                    self.next_action_at =
                        now + Duration::from_micros(self.rng.u64(0..MAX_THINK_TIME_US));
                }
                continue;
            };
            if self.id > 0 || !self.in_flight.is_empty() {
                break;
            }
            let create =
                workload::create(path, workload::unique_payload(&mut shared.payload_counter));
            self.send_request(world, conn, Request::Write(create), shared);
        }
        Ok(())
    }

    /// Returns `true` unless a closeSession request is in flight.
    fn keeps_session(&self) -> bool {
        let mut in_flight = self.in_flight.iter();
        !in_flight.any(|entry| entry.request == Request::CloseSession)
    }

    fn connect(&mut self, world: &mut World, shared: &mut SharedState) {
        self.is_offline = false;
        self.member = self.rng.usize(0..world.members());
        let conn = world.attach(self.member);
        self.conn = Some(conn);
        self.last_recv = world.now();
        let request = ConnectRequest {
            timeout: i32::try_from(self.timeout.as_millis()).unwrap_or(i32::MAX),
            last_zxid_seen: self.last_zxid_seen,
            session_id: self.session,
            passwd: self.passwd.clone().into(),
            read_only: Some(false),
            ..ConnectRequest::default()
        };
        let (id, member, now) = (self.id, self.member, world.now());
        world.recorder.trace(now, || {
            format!(
                "client {id} connects to {member} with session {}, last zxid seen {}",
                request.session_id,
                trace::format_zxid(request.last_zxid_seen)
            )
        });
        let mut out = BytesMut::new();
        request.encode(&mut out);
        if self.session == SessionId(0) || self.rng.u8(0..8) > 0 {
            return world.send_frame(conn, out.freeze());
        }
        // Pipeline a write after the handshake, as the Java client does with Netty. Delay the
        // handshake and the write so that they arrive after the next connection attempt.
        let delay = self.late_delay();
        world.mark_pipelined(conn);
        world.send_frame_delayed(conn, out.freeze(), delay);
        self.send_late_write(world, conn, delay, shared);
        self.disconnect(world, Duration::ZERO);
    }

    fn late_delay(&mut self) -> Duration {
        MAX_DELAY.mul_f32(self.rng.f32().powi(3)) + Duration::from_millis(1)
    }

    /// Abandons the connection and schedules a reconnect after `reconnect_delay`.
    fn disconnect(&mut self, world: &mut World, reconnect_delay: Duration) {
        if let Some(conn) = self.conn.take() {
            // The FIN may be lost, in which case the member keeps processing frames from this
            // connection.
            let fin_delay = if self.rng.bool() {
                MAX_DELAY
            } else {
                Duration::ZERO
            };
            self.abandoned.push((conn, world.now() + fin_delay));
        }
        self.is_connected = false;
        self.read_buf.clear();
        self.next_action_at = world.now() + reconnect_delay;
        if !self.keeps_session() {
            // The client was closing the session, so abandon it whether or not the close committed.
            self.reset_session();
        }
        let pending = self
            .in_flight
            .drain(..)
            .map(|entry| entry.request)
            .collect();
        self.observe(world, Observation::Disconnected(pending));
    }

    fn reset_session(&mut self) {
        self.session = SessionId(0);
        self.passwd = NO_PASSWORD;
        (self.last_zxid_seen, self.last_txn_zxid) = (Zxid(0), Zxid(0));
        self.watches = Watches::default();
    }

    /// Closes the session or drops the connection in a randomly chosen way. Always returns `true`.
    fn maybe_leave(
        &mut self,
        world: &mut World,
        conn: ClientConnId,
        shared: &mut SharedState,
    ) -> bool {
        match self.rng.u8(0..10) {
            0..3 => self.send_request(world, conn, Request::CloseSession, shared),
            // Reconnect immediately to a random member.
            3..6 => self.disconnect(world, Duration::ZERO),
            // Simulate a process that is killed and restarts with a new session.
            6 => {
                self.disconnect(world, RECONNECT_DELAY);
                self.reset_session();
            }
            7 | 8 => {
                let delay = self.late_delay();
                self.send_late_write(world, conn, delay, shared);
                self.disconnect(world, Duration::ZERO);
            }
            // Go offline, possibly for long enough that the session expires.
            _ => {
                let reconnect_delay = self.timeout.mul_f32(0.5 + self.rng.f32());
                self.disconnect(world, reconnect_delay);
                self.is_offline = true;
            }
        }
        true
    }

    /// Sends a write with a delay, so that it is still in transit when the client reconnects.
    fn send_late_write(
        &mut self,
        world: &mut World,
        conn: ClientConnId,
        delay: Duration,
        shared: &mut SharedState,
    ) {
        let request = Request::Write(Write::Set {
            path: REGISTER.to_owned(),
            data: workload::unique_payload(&mut shared.payload_counter),
            version: -1,
        });
        self.xid += 1;
        let (xid, sent_at) = (Xid(self.xid), world.now());
        let (id, member) = (self.id, self.member);
        world.recorder.trace(sent_at, || {
            let description = trace::request(&request);
            format!("client {id} -> {member}  ({xid}) {description}, delayed by {delay:?}")
        });
        world.send_frame_delayed(conn, frames::encode(xid, &request), delay);
        self.in_flight.push_back(InFlight {
            xid,
            request,
            global_zxid: shared.global_zxid,
            sent_at,
        });
    }

    fn send_request(
        &mut self,
        world: &mut World,
        conn: ClientConnId,
        request: Request,
        shared: &SharedState,
    ) {
        self.xid += 1;
        self.send(world, conn, Xid(self.xid), request, shared);
    }

    fn send(
        &mut self,
        world: &mut World,
        conn: ClientConnId,
        xid: Xid,
        request: Request,
        shared: &SharedState,
    ) {
        let (id, member, sent_at) = (self.id, self.member, world.now());
        world.recorder.trace(sent_at, || {
            format!(
                "client {id} -> {member}  ({xid}) {}",
                trace::request(&request)
            )
        });
        self.last_send = sent_at;
        world.send_frame(conn, frames::encode(xid, &request));
        // Ping replies are not ordered relative to other replies.
        if request != Request::Ping {
            let global_zxid = shared.global_zxid;
            self.in_flight.push_back(InFlight {
                xid,
                request,
                global_zxid,
                sent_at,
            });
        }
    }

    fn observe(&mut self, world: &mut World, observation: Observation) {
        let (id, member) = (self.id, self.member);
        world.recorder.trace(world.now(), || {
            format!(
                "client {id} <- {member}  {}",
                trace::observation(&observation)
            )
        });
        self.checker.observe(observation);
    }

    fn on_frame(
        &mut self,
        frame: &Bytes,
        world: &mut World,
        shared: &mut SharedState,
    ) -> Result<(), String> {
        let mut reader = Reader::new(frame, "Reply");
        let decode_error = |error| format!("failed to decode a reply: {error}");
        if !self.is_connected {
            let response = ConnectResponse::decode(&mut reader).map_err(decode_error)?;
            return self.on_connect_response(&response, world, shared);
        }
        let header = ReplyHeader::decode(&mut reader).map_err(decode_error)?;
        let ReplyHeader { xid, zxid, err } = header;
        if xid == Xid::NOTIFICATION {
            let event = WatcherEvent::decode(&mut reader).map_err(decode_error)?;
            let path = event.path.or_empty().to_owned();
            self.watches.remove_triggered(event.event_type, &path);
            self.observe(world, Observation::Event(zxid, event.event_type, path));
            return Ok(());
        }
        if zxid > Zxid(0) {
            if zxid < self.last_txn_zxid {
                return Err(format!(
                    "I9: reply {header:?} is older than the previously seen zxid {}",
                    self.last_txn_zxid
                ));
            }
            shared.timeliness.check(world.unpaused_time(), zxid)?;
            self.last_zxid_seen = zxid;
            if zxid.counter() > 0 {
                self.last_txn_zxid = zxid;
                shared.timeliness.on_seen(world.unpaused_time(), zxid);
            }
        }
        shared.global_zxid = shared.global_zxid.max(self.last_txn_zxid);
        let entry = match xid {
            Xid::PING => InFlight {
                xid,
                request: Request::Ping,
                global_zxid: Zxid(0),
                sent_at: Time::default(),
            },
            _ => match self.in_flight.pop_front() {
                Some(entry) if entry.xid == xid => entry,
                other => {
                    return Err(format!(
                        "I9: out-of-order reply {header:?}; the oldest request in flight is \
                         {other:?}"
                    ));
                }
            },
        };
        let InFlight {
            request,
            global_zxid,
            sent_at,
            ..
        } = entry;
        shared.replies += 1;
        let body = frames::decode(&request, err, &mut reader).map_err(decode_error)?;
        world
            .recorder
            .expiry
            .on_touch(self.member, self.session, sent_at);
        self.on_reply(&request, err, &body, sent_at, shared);
        let is_close = request == Request::CloseSession;
        let reply = Reply {
            request,
            global_zxid,
            zxid,
            err,
            body,
        };
        self.observe(world, Observation::Reply(Box::new(reply)));
        if is_close {
            self.disconnect(world, RECONNECT_DELAY);
            self.reset_session();
        }
        Ok(())
    }

    fn on_connect_response(
        &mut self,
        response: &ConnectResponse,
        world: &mut World,
        shared: &SharedState,
    ) -> Result<(), String> {
        let (requested, granted) = (self.session, response.session_id);
        if granted == SessionId(0) {
            // The session has expired. The server closes the connection, and the client requests a
            // new session when it reconnects.
            if requested == SessionId(0) {
                return Err("I8: the server rejected a request for a new session".to_owned());
            }
            self.reset_session();
            self.observe(world, Observation::Expired(requested));
            return Ok(());
        }
        if requested != SessionId(0) && requested != granted {
            return Err(format!(
                "I8: requested session {requested}, but the server granted {granted}"
            ));
        }
        self.session = granted;
        self.passwd = Bytes::copy_from_slice(response.passwd.as_bytes());
        self.timeout = Duration::from_millis(u64::from(response.timeout.max(0).unsigned_abs()));
        self.is_connected = true;
        self.observe(world, Observation::Connected(granted));
        if !self.watches.is_empty()
            && let Some(conn) = self.conn
        {
            let request = Request::SetWatches(self.last_zxid_seen, self.watches.clone());
            self.send(world, conn, Xid::SET_WATCHES, request, shared);
        }
        Ok(())
    }

    /// Updates the client's watches and workload state from a reply.
    fn on_reply(
        &mut self,
        request: &Request,
        err: ErrorCode,
        body: &ReplyBody,
        sent_at: Time,
        shared: &mut SharedState,
    ) {
        match (request, err) {
            (
                Request::Write(Write::Create { path, .. }),
                ErrorCode::OK | ErrorCode::NODE_EXISTS,
            ) if SETUP_PATHS.get(shared.setup_nodes_created) == Some(&path.as_str()) => {
                // `NodeExists` counts as success, since the reply to an earlier attempt may have
                // been lost.
                shared.setup_nodes_created += 1;
            }
            (
                Request::Write(Write::Create {
                    is_sequential: true,
                    ..
                }),
                ErrorCode::OK,
            ) => {
                if let ReplyBody::Path(path) = body {
                    self.workload.on_sequential_created(path.clone());
                }
            }
            (Request::Read(read, path, true), err) => {
                let paths = match (read, err) {
                    (Read::Children, ErrorCode::OK) => &mut self.watches.child,
                    (_, ErrorCode::OK) => &mut self.watches.data,
                    (Read::Exists, ErrorCode::NO_NODE) => &mut self.watches.exist,
                    _ => return,
                };
                paths.insert(path.clone());
            }
            (Request::AddWatch(path, is_recursive), ErrorCode::OK) => {
                let paths = match is_recursive {
                    true => &mut self.watches.recursive,
                    false => &mut self.watches.persistent,
                };
                paths.insert(path.clone());
            }
            _ => {}
        }
        let is_processed = ![ErrorCode::SESSION_EXPIRED, ErrorCode::SESSION_MOVED].contains(&err);
        if is_processed && matches!(request, Request::Write(_) | Request::Multi(_)) {
            self.last_acked_write_sent_at = sent_at;
        }
    }

    /// Checks this client's observations against `history`. Observations with a zxid that is not
    /// yet in `history` are checked later.
    ///
    /// # Errors
    ///
    /// Returns the first invariant violation.
    pub fn check(&mut self, history: &History) -> Result<(), String> {
        let result = self.checker.check(history);
        result.map_err(|reason| format!("client {}: {reason}", self.id))
    }

    /// Like [`check`](Self::check), but also requires that all replies and events have arrived.
    /// Call this at the end of the run.
    ///
    /// # Errors
    ///
    /// Returns the first invariant violation, such as a missing watch event.
    pub fn check_final(&mut self, history: &History) -> Result<(), String> {
        let result = self.checker.check_final(history);
        result.map_err(|reason| format!("client {}: {reason}", self.id))
    }
}
