//! Simulated connections between clients and members.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use zk_server_lite::engine::ConnId;

use super::{Event, MemberIndex, World};

/// The id of a client connection. Ids are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientConnId(pub u64);

#[derive(Debug, Default)]
pub(super) struct ClientConns {
    conns: BTreeMap<ClientConnId, ConnState>,
    last_id: u64,
}

#[derive(Debug)]
struct ConnState {
    member: MemberIndex,
    incarnation: u64,
    engine_conn: ConnId,
    /// Frames that have arrived but that the engine has not accepted yet.
    pending_frames: VecDeque<Bytes>,
    received: BytesMut,
    is_open: bool,
}

impl ClientConns {
    pub(super) fn member_of(&self, conn: ClientConnId) -> Option<MemberIndex> {
        Some(self.conns.get(&conn)?.member)
    }

    pub(super) fn close_all_to(&mut self, member: MemberIndex) {
        for state in self
            .conns
            .values_mut()
            .filter(|state| state.member == member)
        {
            state.is_open = false;
        }
    }
}

impl World {
    /// Opens a client connection to `member`. If the member is stopped, the connection starts out
    /// closed.
    pub fn attach(&mut self, member: usize) -> ClientConnId {
        self.client_conns.last_id += 1;
        let conn = ClientConnId(self.client_conns.last_id);
        let (now, incarnation) = (self.now, self.hosts[member].incarnation);
        let engine_conn = self.running(member, incarnation).map(|running| {
            let engine_conn = running.next_conn_id();
            running
                .engine
                .attach(engine_conn, [127, 0, 0, 1].into(), now);
            engine_conn
        });
        let state = ConnState {
            member,
            incarnation,
            engine_conn: engine_conn.unwrap_or(ConnId(0)),
            pending_frames: VecDeque::new(),
            received: BytesMut::new(),
            is_open: engine_conn.is_some(),
        };
        self.client_conns.conns.insert(conn, state);
        conn
    }

    /// Sends a frame from the client, which arrives after a short delay.
    pub fn send_frame(&mut self, conn: ClientConnId, frame: Bytes) {
        self.send_frame_delayed(conn, frame, Duration::from_micros(100));
    }

    /// Sends a frame that arrives after `delay`. To preserve ordering, later frames must be delayed
    /// at least as long.
    pub fn send_frame_delayed(&mut self, conn: ClientConnId, frame: Bytes, delay: Duration) {
        self.schedule(delay, Event::Frame(conn, frame));
    }

    /// Makes the handshake on `conn` arrive together with the start of the next frame.
    pub fn mark_pipelined(&mut self, conn: ClientConnId) {
        if let Some(state) = self.client_conns.conns.get(&conn) {
            let engine_conn = state.engine_conn;
            if let Some(running) = self.running(state.member, state.incarnation) {
                running.engine.mark_pipelined(engine_conn);
            }
        }
    }

    /// Closes every client connection.
    pub fn detach_all(&mut self) {
        while let Some((&conn, _)) = self.client_conns.conns.first_key_value() {
            self.detach(conn);
        }
    }

    /// Returns the bytes that the client has received since the last call, and whether the
    /// connection is still open.
    pub fn receive(&mut self, conn: ClientConnId) -> (BytesMut, bool) {
        match self.client_conns.conns.get_mut(&conn) {
            Some(state) => (state.received.split(), state.is_open),
            None => (BytesMut::new(), false),
        }
    }

    /// Closes a connection from the client side.
    pub fn detach(&mut self, conn: ClientConnId) {
        if let Some(state) = self.client_conns.conns.remove(&conn)
            && state.is_open
            && let Some(running) = self.running(state.member, state.incarnation)
        {
            running.engine.detach(state.engine_conn);
            self.drain(state.member);
        }
    }

    pub(super) fn on_client_frame(&mut self, conn: ClientConnId, frame: Bytes) {
        if let Some(state) = self.client_conns.conns.get_mut(&conn) {
            state.pending_frames.push_back(frame);
            let member = state.member;
            self.deliver_frames(conn);
            self.drain(member);
        }
    }

    /// Delivers queued frames to the engine until it applies backpressure.
    fn deliver_frames(&mut self, conn: ClientConnId) {
        let (now, wall_ms) = (self.now, self.wall_ms());
        let Some(state) = self.client_conns.conns.get_mut(&conn) else {
            return;
        };
        let host = &mut self.hosts[state.member];
        let running = host.running.as_mut();
        let Some(running) = running.filter(|_| host.incarnation == state.incarnation) else {
            return;
        };
        while let Some(frame) = state.pending_frames.front()
            && running
                .engine
                .handle_frame(state.engine_conn, frame, now, wall_ms)
        {
            state.pending_frames.pop_front();
        }
    }

    /// Moves the engine's output for a connection into the client's receive buffer.
    pub(super) fn collect_output(
        &mut self,
        member: MemberIndex,
        incarnation: u64,
        engine_conn: ConnId,
    ) {
        let is_match = |state: &ConnState| {
            (state.member, state.incarnation, state.engine_conn)
                == (member, incarnation, engine_conn)
        };
        let mut conns = self.client_conns.conns.iter_mut();
        let Some((conn, state)) = conns.find(|(_, state)| is_match(state)) else {
            return;
        };
        let conn = *conn;
        let host = &mut self.hosts[member];
        let Some(running) = &mut host.running else {
            return;
        };
        if let Some(out) = running.engine.output(engine_conn) {
            state.received.unsplit(out.split());
        }
        if running.engine.close_reason(engine_conn).is_some() {
            state.is_open = false;
            running.engine.detach(engine_conn);
            return;
        }
        self.deliver_frames(conn);
    }
}
