//! Clients of a simulated ensemble. They do what services do: write, read and watch, hold ephemeral nodes, move to another member when theirs is
//! gone or because they like to, end their session and begin another one, or are silent until it expires. Whatever they are told goes to their
//! [`Witness`], which judges it.

mod frames;
mod wishes;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fastrand::Rng;
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{ConnectRequest, ConnectResponse, ReplyHeader, WatcherEvent};
use zk_proto::{ErrorCode, SessionId, Xid, Zxid};
use zk_server_lite::time::Time;

pub use self::wishes::REGISTER;
use self::wishes::{NEEDED, Wishes};
use super::checks::{
    Answer, Asked, Got, History, Read, Timeliness, Told, Watching, Witness, Write,
};
use super::{Conn, World, words};

/// What the password of no session is.
const NO_PASSWORD: Bytes = Bytes::from_static(&[0; 16]);
/// After a connection was lost.
const PAUSE: Duration = Duration::from_millis(20);
/// Requests that a client has on their way.
const WINDOW: usize = 4;
/// How long a client thinks before it asks again, at most.
const THINKS_US: u64 = 20_000;
/// The longest delay of a frame, or of a FIN, on an abandoned connection.
const MAX_DELAY: Duration = Duration::from_secs(3);

/// What all clients together know.
#[derive(Debug, Default)]
pub struct Book {
    /// How many requests were answered.
    pub answers: u64,
    /// The newest transaction that anybody has seen.
    newest: Zxid,
    timeliness: Timeliness,
    /// How many of the nodes are there that everybody needs.
    prepared: usize,
    /// How many data were written.
    written: u64,
}

/// What is on its way.
#[derive(Debug)]
struct Sent {
    xid: Xid,
    asked: Asked,
    newest: Zxid,
    since: Time,
}

/// One client.
#[derive(Debug)]
pub struct Client {
    name: usize,
    rng: Rng,
    wishes: Wishes,
    witness: Witness,
    conn: Option<Conn>,
    /// Connections that this client has given up, and when their members will notice.
    abandoned: Vec<(Conn, Time)>,
    /// The member of the connection.
    at: usize,
    is_connected: bool,
    /// Whether it stays away because it wants to.
    is_away: bool,
    /// The one that it has, or wants to go on with.
    session: SessionId,
    passwd: Bytes,
    timeout: Duration,
    /// What the last answer has shown. With the number 0 it is the beginning of an epoch, and all before.
    seen: Zxid,
    /// The last transaction that it has seen.
    newest: Zxid,
    xid: i32,
    watching: Watching,
    unread: BytesMut,
    sent: VecDeque<Sent>,
    /// When to connect again, or to ask.
    waits: Time,
    /// When it was answered last, or connected.
    heard: Time,
    /// When it has sent something last.
    said: Time,
    /// When the newest write was sent that was answered.
    served: Time,
    /// Whether it asks for more.
    pub is_busy: bool,
}

impl Client {
    /// Connects soon.
    #[must_use]
    pub fn new(name: usize, seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        Self {
            name,
            wishes: Wishes::new(rng.fork()),
            witness: Witness::default(),
            conn: None,
            abandoned: Vec::new(),
            at: 0,
            is_connected: false,
            is_away: false,
            session: SessionId(0),
            passwd: NO_PASSWORD,
            timeout: Duration::from_millis(rng.u64(2000..6000)),
            seen: Zxid(0),
            newest: Zxid(0),
            xid: 0,
            watching: Watching::default(),
            unread: BytesMut::new(),
            sent: VecDeque::new(),
            waits: Time::default(),
            heard: Time::default(),
            said: Time::default(),
            served: Time::default(),
            is_busy: true,
            rng,
        }
    }

    /// Whether it has a session and a connection, or wants none now.
    #[must_use]
    pub fn is_content(&self) -> bool {
        self.is_connected || self.is_away
    }

    /// Whether a write was answered that it has sent since then.
    #[must_use]
    pub fn is_served(&self, since: Time) -> bool {
        self.is_connected && self.served > since
    }

    /// Whether it waits for nothing.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.is_connected && self.sent.is_empty()
    }

    /// It has been away for long enough.
    pub fn come_back(&mut self) {
        if self.is_away {
            self.waits = Time::default();
        }
    }

    /// Takes what has arrived, and asks for more.
    ///
    /// # Errors
    /// What it was told and must not have been, as far as that is known at once.
    pub fn step(&mut self, world: &mut World, book: &mut Book) -> Result<(), String> {
        let now = world.now();
        for (conn, _) in self.abandoned.extract_if(.., |(_, until)| *until <= now) {
            world.detach(conn);
        }
        let Some(conn) = self.conn else {
            if now >= self.waits {
                self.connect(world, book);
            }
            return Ok(());
        };
        let (bytes, is_open) = world.receive(conn);
        if !bytes.is_empty() {
            self.heard = now;
            self.unread.unsplit(bytes);
        }
        let frames = FrameDecoder::new(1 << 24);
        while let Some(frame) = frames
            .decode(&mut self.unread)
            .map_err(|error| format!("client {}: {error:?}", self.name))?
        {
            self.take(&frame, world, book)
                .map_err(|wrong| format!("client {}: {wrong}", self.name))?;
        }
        if !is_open || now.since(self.heard) > self.timeout * 2 / 3 {
            self.lose(world, PAUSE);
            return Ok(());
        }
        if !self.is_connected {
            return Ok(());
        }
        if now.since(self.said) > self.timeout / 3 {
            self.send(world, conn, Xid::PING, Asked::Ping, book);
        }
        while self.is_busy && now >= self.waits && self.sent.len() < WINDOW && self.is_staying() {
            let Some(path) = NEEDED.get(book.prepared) else {
                if self.rng.u16(0..1000) < 8 && self.leave(world, conn, book) {
                    break;
                }
                let asked = self.wishes.next(&mut book.written);
                self.ask(world, conn, asked, book);
                if self.rng.bool() {
                    self.waits = now + Duration::from_micros(self.rng.u64(0..THINKS_US));
                }
                continue;
            };
            if self.name > 0 || !self.sent.is_empty() {
                break;
            }
            let needed = wishes::create(path, wishes::data(&mut book.written));
            self.ask(world, conn, Asked::Write(needed), book);
        }
        Ok(())
    }

    /// Whether its session is not to end.
    fn is_staying(&self) -> bool {
        let mut sent = self.sent.iter();
        !sent.any(|sent| sent.asked == Asked::Close)
    }

    fn connect(&mut self, world: &mut World, book: &mut Book) {
        self.is_away = false;
        self.at = self.rng.usize(0..world.members());
        let conn = world.attach(self.at);
        self.conn = Some(conn);
        self.heard = world.now();
        let request = ConnectRequest {
            timeout: i32::try_from(self.timeout.as_millis()).unwrap_or(i32::MAX),
            last_zxid_seen: self.seen,
            session_id: self.session,
            passwd: self.passwd.clone().into(),
            read_only: Some(false),
            ..ConnectRequest::default()
        };
        let (name, at, now) = (self.name, self.at, world.now());
        world.record.note(now, || {
            format!(
                "client {name} connects to {at} with session {}, and has seen {}",
                request.session_id,
                words::at(request.last_zxid_seen)
            )
        });
        let mut out = BytesMut::new();
        request.encode(&mut out);
        if self.session == SessionId(0) || self.rng.u8(0..8) > 0 {
            return world.send_frame(conn, out.freeze());
        }
        // Like the Java client on Netty, pipeline a write. Both arrive after the next attempt.
        let delay = self.late_delay();
        world.send_frame_late(conn, out.freeze(), delay);
        self.send_late_write(world, conn, delay, book);
        self.lose(world, Duration::ZERO);
    }

    fn late_delay(&mut self) -> Duration {
        MAX_DELAY.mul_f32(self.rng.f32().powi(3)) + Duration::from_millis(1)
    }

    /// Its connection is gone, and it connects again after that time.
    fn lose(&mut self, world: &mut World, pause: Duration) {
        if let Some(conn) = self.conn.take() {
            // The FIN may be lost, so that the member still processes what it has received.
            let unnoticed = if self.rng.bool() {
                MAX_DELAY
            } else {
                Duration::ZERO
            };
            self.abandoned.push((conn, world.now() + unnoticed));
        }
        self.is_connected = false;
        self.unread.clear();
        self.waits = world.now() + pause;
        if !self.is_staying() {
            // Whatever became of it: nobody wants it any more.
            self.forget_session();
        }
        let unanswered = self.sent.drain(..).map(|sent| sent.asked).collect();
        self.hear(world, Told::Lost(unanswered));
    }

    fn forget_session(&mut self) {
        self.session = SessionId(0);
        self.passwd = NO_PASSWORD;
        (self.seen, self.newest) = (Zxid(0), Zxid(0));
        self.watching = Watching::default();
    }

    /// Ends its session or its connection. False if it stays.
    fn leave(&mut self, world: &mut World, conn: Conn, book: &mut Book) -> bool {
        match self.rng.u8(0..10) {
            0..3 => self.ask(world, conn, Asked::Close, book),
            // To another member.
            3..6 => self.lose(world, Duration::ZERO),
            // As a process that is killed, and starts again.
            6 => {
                self.lose(world, PAUSE);
                self.forget_session();
            }
            7 | 8 => {
                let delay = self.late_delay();
                self.send_late_write(world, conn, delay, book);
                self.lose(world, Duration::ZERO);
            }
            // Perhaps for so long that the session expires.
            _ => {
                let pause = self.timeout.mul_f32(0.5 + self.rng.f32());
                self.lose(world, pause);
                self.is_away = true;
            }
        }
        true
    }

    /// Sends a write that is still in the network when the client reconnects.
    fn send_late_write(&mut self, world: &mut World, conn: Conn, delay: Duration, book: &mut Book) {
        let asked = Asked::Write(Write::Set {
            path: REGISTER.to_owned(),
            data: wishes::data(&mut book.written),
            version: -1,
        });
        self.xid += 1;
        let (xid, since) = (Xid(self.xid), world.now());
        let (name, at) = (self.name, self.at);
        world.record.note(since, || {
            let request = words::asked(&asked);
            format!("client {name} -> {at}  ({xid}) {request}, delayed by {delay:?}")
        });
        world.send_frame_late(conn, frames::encode(xid, &asked), delay);
        self.sent.push_back(Sent {
            xid,
            asked,
            newest: book.newest,
            since,
        });
    }

    fn ask(&mut self, world: &mut World, conn: Conn, asked: Asked, book: &Book) {
        self.xid += 1;
        self.send(world, conn, Xid(self.xid), asked, book);
    }

    fn send(&mut self, world: &mut World, conn: Conn, xid: Xid, asked: Asked, book: &Book) {
        let (name, at, since) = (self.name, self.at, world.now());
        world.record.note(since, || {
            format!("client {name} -> {at}  ({xid}) {}", words::asked(&asked))
        });
        self.said = since;
        world.send_frame(conn, frames::encode(xid, &asked));
        // Pings have no place in the order of requests.
        if asked != Asked::Ping {
            let newest = book.newest;
            self.sent.push_back(Sent {
                xid,
                asked,
                newest,
                since,
            });
        }
    }

    fn hear(&mut self, world: &mut World, told: Told) {
        let (name, at) = (self.name, self.at);
        world.record.note(world.now(), || {
            format!("client {name} <- {at}  {}", words::told(&told))
        });
        self.witness.hear(told);
    }

    fn take(&mut self, frame: &Bytes, world: &mut World, book: &mut Book) -> Result<(), String> {
        let mut reader = Reader::new(frame, "Answer");
        let unreadable = |error| format!("an answer cannot be read: {error}");
        if !self.is_connected {
            let response = ConnectResponse::decode(&mut reader).map_err(unreadable)?;
            return self.begin(&response, world, book);
        }
        let header = ReplyHeader::decode(&mut reader).map_err(unreadable)?;
        let ReplyHeader { xid, zxid, err } = header;
        if xid == Xid::NOTIFICATION {
            let event = WatcherEvent::decode(&mut reader).map_err(unreadable)?;
            let path = event.path.or_empty().to_owned();
            self.watching.used_up(event.event_type, &path);
            self.hear(world, Told::Event(zxid, event.event_type, path));
            return Ok(());
        }
        if zxid > Zxid(0) {
            if zxid < self.newest {
                return Err(format!("I9: {header:?} is older than {}", self.newest));
            }
            book.timeliness.check(world.unpaused_time(), zxid)?;
            self.seen = zxid;
            if zxid.counter() > 0 {
                self.newest = zxid;
                book.timeliness.seen(world.unpaused_time(), zxid);
            }
        }
        book.newest = book.newest.max(self.newest);
        let sent = match xid {
            Xid::PING => Sent {
                xid,
                asked: Asked::Ping,
                newest: Zxid(0),
                since: Time::default(),
            },
            _ => match self.sent.pop_front() {
                Some(sent) if sent.xid == xid => sent,
                other => return Err(format!("I9: {header:?} comes, and next is {other:?}")),
            },
        };
        let Sent {
            asked,
            newest,
            since,
            ..
        } = sent;
        book.answers += 1;
        let got = frames::decode(&asked, err, &mut reader).map_err(unreadable)?;
        world.record.lives.hears(self.at, self.session, since);
        self.learn(&asked, err, &got, since, book);
        let is_over = asked == Asked::Close;
        let answer = Answer {
            asked,
            newest,
            zxid,
            err,
            got,
        };
        self.hear(world, Told::Answer(Box::new(answer)));
        if is_over {
            self.lose(world, PAUSE);
            self.forget_session();
        }
        Ok(())
    }

    /// A member has answered the handshake.
    fn begin(
        &mut self,
        response: &ConnectResponse,
        world: &mut World,
        book: &Book,
    ) -> Result<(), String> {
        let (wanted, given) = (self.session, response.session_id);
        if given == SessionId(0) {
            // The connection ends, and the next one begins a new session.
            if wanted == SessionId(0) {
                return Err("I8: no session was given".to_owned());
            }
            self.forget_session();
            self.hear(world, Told::Expired(wanted));
            return Ok(());
        }
        if wanted != SessionId(0) && wanted != given {
            return Err(format!("I8: {wanted} was asked for, and {given} given"));
        }
        self.session = given;
        self.passwd = Bytes::copy_from_slice(response.passwd.as_bytes());
        self.timeout = Duration::from_millis(u64::from(response.timeout.max(0).unsigned_abs()));
        self.is_connected = true;
        self.hear(world, Told::Session(given));
        if !self.watching.is_empty()
            && let Some(conn) = self.conn
        {
            let asked = Asked::Resume(self.seen, self.watching.clone());
            self.send(world, conn, Xid::SET_WATCHES, asked, book);
        }
        Ok(())
    }

    /// What it remembers of an answer.
    fn learn(&mut self, asked: &Asked, err: ErrorCode, got: &Got, since: Time, book: &mut Book) {
        match (asked, err) {
            (Asked::Write(Write::Create { path, .. }), ErrorCode::OK | ErrorCode::NODE_EXISTS)
                if NEEDED.get(book.prepared) == Some(&path.as_str()) =>
            {
                // The answer to the first attempt may have been lost.
                book.prepared += 1;
            }
            (
                Asked::Write(Write::Create {
                    is_numbered: true, ..
                }),
                ErrorCode::OK,
            ) => {
                if let Got::Path(path) = got {
                    self.wishes.lined_up(path.clone());
                }
            }
            (Asked::Read(read, path, true), err) => {
                let watches = match (read, err) {
                    (Read::Children, ErrorCode::OK) => &mut self.watching.children,
                    (_, ErrorCode::OK) => &mut self.watching.data,
                    (Read::Exists, ErrorCode::NO_NODE) => &mut self.watching.absent,
                    _ => return,
                };
                watches.insert(path.clone());
            }
            (Asked::Watch(path, is_recursive), ErrorCode::OK) => {
                let watches = match is_recursive {
                    true => &mut self.watching.recursive,
                    false => &mut self.watching.persistent,
                };
                watches.insert(path.clone());
            }
            _ => {}
        }
        let is_done = ![ErrorCode::SESSION_EXPIRED, ErrorCode::SESSION_MOVED].contains(&err);
        if is_done && matches!(asked, Asked::Write(_) | Asked::Multi(_)) {
            self.served = since;
        }
    }

    /// Judges what it was told, as far as that can be judged by now.
    ///
    /// # Errors
    /// What it must not have been told.
    pub fn judge(&mut self, history: &History) -> Result<(), String> {
        let verdict = self.witness.judge(history);
        verdict.map_err(|wrong| format!("client {}: {wrong}", self.name))
    }

    /// As [`judge`](Self::judge), when nothing more will happen.
    ///
    /// # Errors
    /// What it must not have been told, or should have been.
    pub fn end(&mut self, history: &History) -> Result<(), String> {
        let verdict = self.witness.end(history);
        verdict.map_err(|wrong| format!("client {}: {wrong}", self.name))
    }
}
