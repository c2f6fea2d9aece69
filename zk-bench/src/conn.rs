//! One nonblocking connection of the load generator. It reads once and writes once for each readiness event.
//!
//! It knows frames and the handshake, and no operation. Buffers are reused; a received frame is a slice of the receive
//! buffer.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream as StdStream};
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};

use crate::error::{BenchError, BenchResult, Context, ensure};
use crate::wire;

/// One read takes at most this much: 4 connections x 64 outstanding x 1 KiB fits.
const LARGE_BUFFER_BYTES: usize = 256 * 1024;

/// Ports of one source address before the next is used: sessions that come and go would run out of them otherwise.
const CONNS_PER_SOURCE_ADDR: u32 = 10_000;

/// Connections opened before their answers are awaited: Apache ZooKeeper's listener holds 50 that are not accepted yet.
const CONNECT_BATCH_SIZE: usize = 32;

/// A connection with its two buffers.
pub(crate) struct Conn {
    stream: TcpStream,
    read_buf: Vec<u8>,
    /// Frames before this offset were handed out.
    start: usize,
    /// Bytes before this offset are from the peer.
    end: usize,
    /// Requests to send; whole frames.
    pub(crate) out: Vec<u8>,
    sent: usize,
    closed: bool,
}

impl Conn {
    fn new(stream: StdStream, read_size: usize) -> BenchResult<Self> {
        stream
            .set_nodelay(true)
            .with_context(|| "set TCP_NODELAY".into())?;
        stream
            .set_nonblocking(true)
            .with_context(|| "make a socket nonblocking".into())?;
        Ok(Self {
            stream: TcpStream::from_std(stream),
            read_buf: vec![0; read_size],
            start: 0,
            end: 0,
            out: Vec::new(),
            sent: 0,
            closed: false,
        })
    }

    /// Reads what is there. After it, [`Self::next_frame`] until `None`.
    ///
    /// A read that did not fill the buffer emptied the socket; the poll reports what arrives later.
    fn fill(&mut self) -> BenchResult<()> {
        if self.start > 0 {
            self.read_buf.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        loop {
            if self.end == self.read_buf.len() {
                self.read_buf.resize(self.end * 2, 0);
            }
            let spare = self.read_buf.len() - self.end;
            match self.stream.read(&mut self.read_buf[self.end..]) {
                Ok(0) => {
                    self.closed = true;
                    return Ok(());
                }
                Ok(len) => {
                    self.end += len;
                    if len < spare {
                        return Ok(());
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::ConnectionReset => {
                    self.closed = true;
                    return Ok(());
                }
                Err(error) => {
                    return Err(BenchError::Io(
                        "could not read from the server".into(),
                        error,
                    ));
                }
            }
        }
    }

    /// The bounds of the next whole frame in `read_buf`, without its length prefix.
    fn next_frame(&mut self) -> BenchResult<Option<(usize, usize)>> {
        let buffered = &self.read_buf[self.start..self.end];
        let Some(prefix) = buffered.first_chunk::<4>() else {
            return Ok(None);
        };
        let len = i32::from_be_bytes(*prefix);
        let len = usize::try_from(len)
            .map_err(|_| BenchError::Validation(format!("a frame has the length {len}")))?;
        if buffered.len() < 4 + len {
            return Ok(None);
        }
        let bounds = (self.start + 4, self.start + 4 + len);
        self.start = bounds.1;
        Ok(Some(bounds))
    }

    /// Sends what is queued as far as the socket takes it.
    pub(crate) fn flush(&mut self) -> BenchResult<()> {
        while self.sent < self.out.len() {
            match self.stream.write(&self.out[self.sent..]) {
                Ok(len) => self.sent += len,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    return Err(BenchError::Io(
                        "could not write to the server".into(),
                        error,
                    ));
                }
            }
        }
        self.out.clear();
        self.sent = 0;
        Ok(())
    }
}

/// What a [`ConnPool`] found on one of its connections.
pub(crate) enum ConnEvent<'a> {
    /// A whole frame.
    Frame(&'a [u8]),
    /// The server closed the connection; every frame before was handed out.
    Closed,
}

/// All connections of one workload with the poll that watches them, on the caller's thread.
pub(crate) struct ConnPool {
    poll: Poll,
    events: Events,
    conns: Vec<Option<Conn>>,
    opened: u32,
}

impl ConnPool {
    pub(crate) fn new() -> BenchResult<Self> {
        Ok(Self {
            poll: Poll::new().with_context(|| "create a poll".into())?,
            events: Events::with_capacity(1024),
            conns: Vec::new(),
            opened: 0,
        })
    }

    /// Opens `count` sessions, [`CONNECT_BATCH_SIZE`] at a time, and returns when all were confirmed.
    pub(crate) fn open_sessions(
        &mut self,
        addr: SocketAddr,
        count: usize,
        buffer: BufferSize,
    ) -> BenchResult<Vec<i64>> {
        let mut sessions = vec![0; count];
        let first = self.conns.len();
        let mut established = 0;
        while established < count {
            let batch = (count - established).min(CONNECT_BATCH_SIZE);
            for _ in 0..batch {
                self.connect(addr, buffer)?;
            }
            let mut remaining = batch;
            self.poll_until(
                "sessions to be confirmed",
                |remaining: &mut usize, conn, event, _| {
                    let ConnEvent::Frame(frame) = event else {
                        return Err(BenchError::Validation(
                            "a new connection was closed without an answer".into(),
                        ));
                    };
                    sessions[conn - first] = wire::parse_connect_response(frame)?.0;
                    *remaining -= 1;
                    Ok(*remaining == 0)
                },
                &mut remaining,
            )?;
            established += batch;
        }
        Ok(sessions)
    }

    /// Starts one connection with a connect request under way; its slot number.
    pub(crate) fn connect(&mut self, addr: SocketAddr, buffer: BufferSize) -> BenchResult<usize> {
        let slot = self.conns.len();
        self.conns.push(None);
        self.reconnect(slot, addr, buffer)?;
        Ok(slot)
    }

    /// Like [`Self::connect`], in a slot whose connection was closed.
    pub(crate) fn reconnect(
        &mut self,
        slot: usize,
        addr: SocketAddr,
        buffer: BufferSize,
    ) -> BenchResult<()> {
        let source = self.opened / CONNS_PER_SOURCE_ADDR;
        self.opened += 1;
        let mut conn = Conn::new(connect_socket(addr, source)?, buffer.bytes())?;
        conn.out
            .extend_from_slice(&wire::connect(SESSION_TIMEOUT_MS));
        self.poll
            .registry()
            .register(
                &mut conn.stream,
                Token(slot),
                Interest::READABLE | Interest::WRITABLE,
            )
            .with_context(|| "watch a socket".into())?;
        conn.flush()?;
        self.conns[slot] = Some(conn);
        Ok(())
    }

    /// Queues for one connection; [`Self::flush`] sends.
    pub(crate) fn out(&mut self, conn: usize) -> &mut Vec<u8> {
        &mut self.conns[conn]
            .as_mut()
            .expect("callers use open slots")
            .out
    }

    pub(crate) fn flush(&mut self, conn: usize) -> BenchResult<()> {
        self.conns[conn]
            .as_mut()
            .expect("callers use open slots")
            .flush()
    }

    /// Drops the connection in a slot.
    pub(crate) fn close(&mut self, conn: usize) {
        self.conns[conn] = None;
    }

    /// Waits for one readiness round and hands everything found to `on_event`, which may append requests to the buffer of the
    /// same connection; they are sent once per connection and round. Returns whether anything happened.
    pub(crate) fn poll_once(
        &mut self,
        timeout: Duration,
        mut on_event: impl FnMut(usize, ConnEvent<'_>, &mut Vec<u8>) -> BenchResult<()>,
    ) -> BenchResult<bool> {
        match self.poll.poll(&mut self.events, Some(timeout)) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(false),
            other => other.with_context(|| "poll".into())?,
        }
        let mut had_events = false;
        for event in &self.events {
            let slot = event.token().0;
            let Some(conn) = self.conns[slot].as_mut() else {
                continue;
            };
            had_events = true;
            if event.is_readable() || event.is_read_closed() || event.is_error() {
                conn.fill()?;
                while let Some((from, to)) = conn.next_frame()? {
                    on_event(
                        slot,
                        ConnEvent::Frame(&conn.read_buf[from..to]),
                        &mut conn.out,
                    )?;
                }
                if conn.closed {
                    on_event(slot, ConnEvent::Closed, &mut conn.out)?;
                    self.conns[slot] = None;
                    continue;
                }
            }
            conn.flush()?;
        }
        Ok(had_events)
    }

    /// Rounds until `on_event` says `true`, with the [`REPLY_TIMEOUT`] of a server that hangs.
    pub(crate) fn poll_until<S>(
        &mut self,
        what: &str,
        mut on_event: impl FnMut(&mut S, usize, ConnEvent<'_>, &mut Vec<u8>) -> BenchResult<bool>,
        state: &mut S,
    ) -> BenchResult<()> {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        let mut done = false;
        while !done {
            self.poll_once(Duration::from_millis(200), |conn, conn_event, out| {
                done |= on_event(state, conn, conn_event, out)?;
                Ok(())
            })?;
            if !done && Instant::now() > deadline {
                return Err(BenchError::TimedOut(format!(
                    "waited {REPLY_TIMEOUT:?} for {what}"
                )));
            }
        }
        Ok(())
    }
}

/// How much a connection reads at once.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BufferSize {
    /// For few connections with much traffic.
    Large,
    /// For thousands of connections.
    Small,
}

impl BufferSize {
    fn bytes(self) -> usize {
        match self {
            Self::Large => LARGE_BUFFER_BYTES,
            Self::Small => 1024,
        }
    }
}

/// What every session asks for.
pub(crate) const SESSION_TIMEOUT_MS: i32 = 40_000;

/// How long a reply may take before the run fails.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// A connected socket. On loopback the source address moves on with `source`, since one has only some 28,000 ports and
/// each closed connection holds its own for a minute.
fn connect_socket(addr: SocketAddr, source: u32) -> BenchResult<StdStream> {
    use socket2::{Domain, Socket, Type};
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None)
        .with_context(|| "create a socket".into())?;
    if let IpAddr::V4(ip) = addr.ip()
        && ip.is_loopback()
        && source > 0
    {
        let [_, _, third, fourth] = source.to_be_bytes();
        let from = SocketAddr::from((Ipv4Addr::new(127, 1, third, fourth), 0));
        socket
            .bind(&from.into())
            .with_context(|| format!("use the source address {from}"))?;
    }
    socket
        .connect(&addr.into())
        .with_context(|| format!("connect to {addr}"))?;
    Ok(socket.into())
}

/// A blocking connection for preparing, probing and checking: one request, one reply.
pub(crate) struct BlockingConn {
    stream: StdStream,
    /// The session's id and password.
    pub(crate) session: (i64, [u8; 16]),
    xid: i32,
    /// Leaves that [`Self::remove_tree`] found and deletes next.
    pending_deletes: Vec<String>,
}

impl BlockingConn {
    /// A new session.
    pub(crate) fn open(addr: SocketAddr) -> BenchResult<Self> {
        Self::try_open(addr, REPLY_TIMEOUT)
            .map_err(|error| BenchError::Io(format!("could not open a session at {addr}"), error))
    }

    /// A new session, or the reason why the server does not serve yet.
    pub(crate) fn try_open(addr: SocketAddr, timeout: Duration) -> std::io::Result<Self> {
        let stream = StdStream::connect_timeout(&addr, timeout)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut conn = Self {
            stream,
            session: (0, [0; 16]),
            xid: 0,
            pending_deletes: Vec::new(),
        };
        conn.stream.write_all(&wire::connect(SESSION_TIMEOUT_MS))?;
        let frame = conn.recv_frame()?;
        conn.session = wire::parse_connect_response(&frame).map_err(std::io::Error::other)?;
        conn.stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(conn)
    }

    fn recv_frame(&mut self) -> std::io::Result<Vec<u8>> {
        let mut prefix = [0; 4];
        self.stream.read_exact(&mut prefix)?;
        let len = u64::from(u32::from_be_bytes(prefix));
        let mut frame = Vec::new();
        // Grows by what arrives, not by what was announced.
        (&mut self.stream).take(len).read_to_end(&mut frame)?;
        if frame.len() as u64 != len {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(frame)
    }

    /// Sends one request and returns error code and body of its reply.
    pub(crate) fn call(&mut self, request: Vec<u8>) -> BenchResult<(i32, Vec<u8>)> {
        let xid = self.send(request)?;
        self.recv_reply(xid)
    }

    /// Sends one request; its xid, for the [reply](Self::recv_reply).
    pub(crate) fn send(&mut self, mut request: Vec<u8>) -> BenchResult<i32> {
        self.xid += 1;
        wire::set_xid(&mut request, self.xid);
        self.stream
            .write_all(&request)
            .with_context(|| "send a request".into())?;
        Ok(self.xid)
    }

    /// Waits for a notification: its type and path. Nothing else may be due.
    pub(crate) fn recv_notification(&mut self) -> BenchResult<(i32, String)> {
        let frame = self
            .recv_frame()
            .with_context(|| "receive a notification".into())?;
        let mut cursor = wire::Cursor::new(&frame);
        let xid = cursor.header()?.xid;
        ensure!(
            xid == wire::XID_NOTIFICATION,
            "a reply to {xid} where a notification is due"
        );
        let (kind, path) = wire::parse_watch_event(&mut cursor)?;
        Ok((kind, String::from_utf8_lossy(path).into_owned()))
    }

    /// Error code and body of the reply that is due.
    pub(crate) fn recv_reply(&mut self, xid: i32) -> BenchResult<(i32, Vec<u8>)> {
        let frame = self
            .recv_frame()
            .with_context(|| "receive a reply".into())?;
        let header = wire::Cursor::new(&frame).header()?;
        ensure!(
            header.xid == xid,
            "a reply has the xid {} where {xid} is due",
            header.xid
        );
        Ok((header.err, frame[16..].to_vec()))
    }

    /// Sends all requests at once and demands that each succeeds.
    pub(crate) fn call_all(
        &mut self,
        requests: impl IntoIterator<Item = Vec<u8>>,
    ) -> BenchResult<()> {
        let mut pending = requests.into_iter().peekable();
        while pending.peek().is_some() {
            let mut out = Vec::new();
            let first = self.xid + 1;
            for request in pending.by_ref().take(256) {
                self.xid += 1;
                wire::put_request(&mut out, &request, self.xid);
            }
            self.stream
                .write_all(&out)
                .with_context(|| "send requests".into())?;
            for xid in first..=self.xid {
                let (err, _) = self.recv_reply(xid)?;
                ensure!(err == 0, "a request that should succeed failed with {err}");
            }
        }
        Ok(())
    }

    /// The names of a node's children, in the server's order.
    pub(crate) fn children(&mut self, path: &str) -> BenchResult<Vec<String>> {
        let (err, body) = self.call(wire::get_children(path))?;
        ensure!(err == 0, "getChildren({path}) failed with {err}");
        let mut cursor = wire::Cursor::new(&body);
        let count = cursor.int()?;
        let mut names = Vec::new();
        for _ in 0..count {
            names.push(String::from_utf8_lossy(cursor.buffer()?).into_owned());
        }
        cursor.expect_end()?;
        Ok(names)
    }

    /// Deletes a node with everything below it, where nothing is deeper than `levels` below. Leaves are not asked for
    /// children, so that a million of them cost no round trip each.
    pub(crate) fn remove_tree(&mut self, path: &str, levels: usize) -> BenchResult<()> {
        if levels > 0 {
            for name in self.children(path)? {
                if levels > 1 {
                    self.remove_tree(&format!("{path}/{name}"), levels - 1)?;
                } else {
                    self.pending_deletes.push(format!("{path}/{name}"));
                }
            }
        }
        let pending_deletes = std::mem::take(&mut self.pending_deletes);
        self.call_all(
            pending_deletes
                .into_iter()
                .chain([path.to_owned()])
                .map(|path| wire::delete(&path)),
        )
    }

    /// Ends the session.
    pub(crate) fn close(mut self) -> BenchResult<()> {
        let (err, _) = self.call(wire::close_session())?;
        ensure!(err == 0, "closeSession failed with {err}");
        Ok(())
    }
}
