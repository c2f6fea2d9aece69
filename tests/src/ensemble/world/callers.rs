//! The connections of clients.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use zk_server_lite::pipeline::ConnId;

use super::{At, Event, World};

/// A client's connection to a member, by a number that is used once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Conn(pub u64);

/// All of them.
#[derive(Debug, Default)]
pub(super) struct Callers {
    lines: BTreeMap<Conn, Line>,
    last: u64,
}

#[derive(Debug)]
struct Line {
    at: At,
    life: u64,
    conn: ConnId,
    /// Frames that the member has not taken yet.
    waiting: VecDeque<Bytes>,
    received: BytesMut,
    is_open: bool,
}

impl Callers {
    /// The member at which a connection ends.
    pub(super) fn place_of(&self, conn: Conn) -> Option<At> {
        Some(self.lines.get(&conn)?.at)
    }

    /// A member is gone.
    pub(super) fn lose(&mut self, at: At) {
        for line in self.lines.values_mut().filter(|line| line.at == at) {
            line.is_open = false;
        }
    }
}

impl World {
    /// Connects a client to a member. The connection is closed if nobody is there.
    pub fn attach(&mut self, at: usize) -> Conn {
        self.callers.last += 1;
        let conn = Conn(self.callers.last);
        let (now, life) = (self.now, self.places[at].life);
        let inner = self.running(at, life).map(|running| {
            let inner = running.next_conn();
            running.engine.attach(inner, [127, 0, 0, 1].into(), now);
            inner
        });
        let line = Line {
            at,
            life,
            conn: inner.unwrap_or(ConnId(0)),
            waiting: VecDeque::new(),
            received: BytesMut::new(),
            is_open: inner.is_some(),
        };
        self.callers.lines.insert(conn, line);
        conn
    }

    /// A client sends a frame. It arrives a little later.
    pub fn send_frame(&mut self, conn: Conn, frame: Bytes) {
        self.send_frame_late(conn, frame, Duration::from_micros(100));
    }

    /// Sends a frame that the network delays. Later frames must not have a shorter delay.
    pub fn send_frame_late(&mut self, conn: Conn, frame: Bytes, delay: Duration) {
        self.schedule(delay, Event::Frame(conn, frame));
    }

    /// Closes every client connection.
    pub fn detach_all(&mut self) {
        while let Some((&conn, _)) = self.callers.lines.first_key_value() {
            self.detach(conn);
        }
    }

    /// What has arrived at a client since the last call, and whether its connection is open.
    pub fn receive(&mut self, conn: Conn) -> (BytesMut, bool) {
        match self.callers.lines.get_mut(&conn) {
            Some(line) => (line.received.split(), line.is_open),
            None => (BytesMut::new(), false),
        }
    }

    /// A client ends its connection.
    pub fn detach(&mut self, conn: Conn) {
        if let Some(line) = self.callers.lines.remove(&conn)
            && line.is_open
            && let Some(running) = self.running(line.at, line.life)
        {
            running.engine.detach(line.conn);
            self.drain(line.at);
        }
    }

    /// A client's frame has arrived.
    pub(super) fn frame(&mut self, conn: Conn, frame: Bytes) {
        if let Some(line) = self.callers.lines.get_mut(&conn) {
            line.waiting.push_back(frame);
            let at = line.at;
            self.offer(conn);
            self.drain(at);
        }
    }

    /// Offers a client's frames to its member, which may leave them for later.
    fn offer(&mut self, conn: Conn) {
        let (now, wall_ms) = (self.now, self.wall_ms());
        let Some(line) = self.callers.lines.get_mut(&conn) else {
            return;
        };
        let place = &mut self.places[line.at];
        let running = place.running.as_mut();
        let Some(running) = running.filter(|_| place.life == line.life) else {
            return;
        };
        while let Some(frame) = line.waiting.front()
            && running.engine.handle_frame(line.conn, frame, now, wall_ms)
        {
            line.waiting.pop_front();
        }
    }

    /// Takes what an engine has for a client.
    pub(super) fn collect(&mut self, at: At, life: u64, inner: ConnId) {
        let is_it = |line: &Line| (line.at, line.life, line.conn) == (at, life, inner);
        let mut lines = self.callers.lines.iter_mut();
        let Some((conn, line)) = lines.find(|(_, line)| is_it(line)) else {
            return;
        };
        let conn = *conn;
        let place = &mut self.places[at];
        let Some(running) = &mut place.running else {
            return;
        };
        if let Some(out) = running.engine.output(inner) {
            line.received.unsplit(out.split());
        }
        if running.engine.wants_close(inner).is_some() {
            line.is_open = false;
            running.engine.detach(inner);
            return;
        }
        self.offer(conn);
    }
}
