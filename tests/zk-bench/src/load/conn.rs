//! Blocking and nonblocking connections for the load generator.
//!
//! Each time its socket becomes ready, a nonblocking connection performs one read and one write.
//! The connection handles message framing and the session handshake, and leaves the rest of the
//! protocol to the workload. It reuses its buffers, and returns received frames as slices of the
//! read buffer.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream as StdStream};
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};

use crate::error::{BenchError, BenchResult, Context, ensure};
use crate::load::wire;

/// Initial read buffer size. It has room for about 256 replies of 1 KiB each.
const READ_BUFFER_BYTES: usize = 256 * 1024;

/// Maximum number of concurrent handshakes. Kept below Apache ZooKeeper's listen backlog of 50.
const CONNECT_BATCH_SIZE: usize = 32;

/// A nonblocking connection with its read and write buffers.
pub(crate) struct Conn {
    stream: TcpStream,
    read_buf: Vec<u8>,
    /// Offset of the first unconsumed byte in `read_buf`.
    start: usize,
    /// End of the received data in `read_buf`.
    end: usize,
    /// Complete request frames waiting to be sent.
    pub(crate) out: Vec<u8>,
    sent: usize,
    closed: bool,
}

impl Conn {
    fn new(stream: StdStream) -> BenchResult<Self> {
        stream
            .set_nodelay(true)
            .with_context(|| "set TCP_NODELAY".into())?;
        stream
            .set_nonblocking(true)
            .with_context(|| "make a socket nonblocking".into())?;
        Ok(Self {
            stream: TcpStream::from_std(stream),
            read_buf: vec![0; READ_BUFFER_BYTES],
            start: 0,
            end: 0,
            out: Vec::new(),
            sent: 0,
            closed: false,
        })
    }

    /// Reads all available data into the read buffer. The caller must then call
    /// [`Self::next_frame`] until it returns `None`.
    ///
    /// Reading stops after a short read, which means that the socket has been drained. If more data
    /// arrives, the poller reports a new event.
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
                        "failed to read from the server".into(),
                        error,
                    ));
                }
            }
        }
    }

    /// Consumes the next complete frame and returns its bounds in `read_buf`, excluding the length
    /// prefix.
    fn next_frame(&mut self) -> BenchResult<Option<(usize, usize)>> {
        let buffered = &self.read_buf[self.start..self.end];
        let Some(prefix) = buffered.first_chunk::<4>() else {
            return Ok(None);
        };
        let len = i32::from_be_bytes(*prefix);
        let len = usize::try_from(len)
            .map_err(|_| BenchError::Validation(format!("invalid frame length {len}")))?;
        if buffered.len() < 4 + len {
            return Ok(None);
        }
        let bounds = (self.start + 4, self.start + 4 + len);
        self.start = bounds.1;
        Ok(Some(bounds))
    }

    /// Writes queued requests until all are sent or the socket would block.
    pub(crate) fn flush(&mut self) -> BenchResult<()> {
        while self.sent < self.out.len() {
            match self.stream.write(&self.out[self.sent..]) {
                Ok(len) => self.sent += len,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    return Err(BenchError::Io(
                        "failed to write to the server".into(),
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

/// The set of connections used by a workload. The connections are polled on the caller's thread.
pub(crate) struct ConnPool {
    poll: Poll,
    events: Events,
    conns: Vec<Conn>,
}

impl ConnPool {
    pub(crate) fn new() -> BenchResult<Self> {
        Ok(Self {
            poll: Poll::new().with_context(|| "create a poller".into())?,
            events: Events::with_capacity(1024),
            conns: Vec::new(),
        })
    }

    /// Opens `count` sessions in batches of [`CONNECT_BATCH_SIZE`], and waits until all are
    /// established.
    pub(crate) fn open_sessions(&mut self, addr: SocketAddr, count: usize) -> BenchResult<()> {
        for opened in (0..count).step_by(CONNECT_BATCH_SIZE) {
            let mut remaining = (count - opened).min(CONNECT_BATCH_SIZE);
            for _ in 0..remaining {
                self.connect(addr)?;
            }
            let deadline = Instant::now() + REPLY_TIMEOUT;
            while remaining > 0 {
                if Instant::now() > deadline {
                    return Err(BenchError::TimedOut("opening sessions".into()));
                }
                self.poll_once(Duration::from_millis(200), |_, frame, _| {
                    remaining -= 1;
                    wire::check_connect_response(frame)
                })?;
            }
        }
        Ok(())
    }

    /// Opens a connection in the next slot and sends the connect request, without waiting for the
    /// reply.
    fn connect(&mut self, addr: SocketAddr) -> BenchResult<()> {
        let stream = StdStream::connect(addr).with_context(|| format!("connect to {addr}"))?;
        let mut conn = Conn::new(stream)?;
        conn.out
            .extend_from_slice(&wire::connect(SESSION_TIMEOUT_MS));
        self.poll
            .registry()
            .register(
                &mut conn.stream,
                Token(self.conns.len()),
                Interest::READABLE | Interest::WRITABLE,
            )
            .with_context(|| "register a socket with the poller".into())?;
        conn.flush()?;
        self.conns.push(conn);
        Ok(())
    }

    /// Returns a connection's write buffer. Call [`Self::flush`] to send its contents.
    pub(crate) fn out(&mut self, conn: usize) -> &mut Vec<u8> {
        &mut self.conns[conn].out
    }

    pub(crate) fn flush(&mut self, conn: usize) -> BenchResult<()> {
        self.conns[conn].flush()
    }

    /// Polls once and passes each frame to `on_frame`. Returns whether any connection was ready,
    /// and fails if the server has closed one.
    ///
    /// The callback may append requests to the connection's write buffer, which is flushed once per
    /// poll.
    pub(crate) fn poll_once(
        &mut self,
        timeout: Duration,
        mut on_frame: impl FnMut(usize, &[u8], &mut Vec<u8>) -> BenchResult<()>,
    ) -> BenchResult<bool> {
        match self.poll.poll(&mut self.events, Some(timeout)) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(false),
            other => other.with_context(|| "poll".into())?,
        }
        for event in &self.events {
            let slot = event.token().0;
            let conn = &mut self.conns[slot];
            if event.is_readable() || event.is_read_closed() || event.is_error() {
                conn.fill()?;
                while let Some((from, to)) = conn.next_frame()? {
                    on_frame(slot, &conn.read_buf[from..to], &mut conn.out)?;
                }
                ensure!(!conn.closed, "the server closed a connection");
            }
            conn.flush()?;
        }
        Ok(!self.events.is_empty())
    }
}

/// The session timeout that the load generator requests for every session.
pub(crate) const SESSION_TIMEOUT_MS: i32 = 40_000;

/// How long to wait for a reply before failing the run.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// A blocking connection, used to set up workloads and check server readiness.
pub(crate) struct BlockingConn {
    stream: StdStream,
    xid: i32,
}

impl BlockingConn {
    /// Opens a new session.
    pub(crate) fn open(addr: SocketAddr) -> BenchResult<Self> {
        Self::try_open(addr, REPLY_TIMEOUT)
            .map_err(|error| BenchError::Io(format!("failed to open a session on {addr}"), error))
    }

    /// Opens a new session, using `timeout` as the connect and read timeout. Used to check whether
    /// a server is ready.
    pub(crate) fn try_open(addr: SocketAddr, timeout: Duration) -> std::io::Result<Self> {
        let stream = StdStream::connect_timeout(&addr, timeout)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut conn = Self { stream, xid: 0 };
        conn.stream.write_all(&wire::connect(SESSION_TIMEOUT_MS))?;
        let frame = conn.recv_frame()?;
        wire::check_connect_response(&frame).map_err(std::io::Error::other)?;
        conn.stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(conn)
    }

    fn recv_frame(&mut self) -> std::io::Result<Vec<u8>> {
        let mut prefix = [0; 4];
        self.stream.read_exact(&mut prefix)?;
        let len = u64::from(u32::from_be_bytes(prefix));
        let mut frame = Vec::new();
        // Grow the buffer as data arrives instead of trusting the length prefix.
        (&mut self.stream).take(len).read_to_end(&mut frame)?;
        if frame.len() as u64 != len {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(frame)
    }

    /// Sends a request and returns the error code and body of its reply.
    pub(crate) fn call(&mut self, mut request: Vec<u8>) -> BenchResult<(i32, Vec<u8>)> {
        self.xid += 1;
        wire::set_xid(&mut request, self.xid);
        let sent = self.stream.write_all(&request);
        sent.with_context(|| "send a request".into())?;
        self.recv_reply(self.xid)
    }

    /// Receives the next reply and returns its error code and body. Fails if the reply's xid is not
    /// `xid`.
    fn recv_reply(&mut self, xid: i32) -> BenchResult<(i32, Vec<u8>)> {
        let frame = self
            .recv_frame()
            .with_context(|| "receive a reply".into())?;
        let header = wire::Cursor::new(&frame).header()?;
        ensure!(
            header.xid == xid,
            "expected a reply with xid {xid}, got xid {}",
            header.xid
        );
        Ok((header.err, frame[16..].to_vec()))
    }

    /// Sends all requests in a pipeline and waits for the replies. Returns an error if any request
    /// fails.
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
                ensure!(
                    err == 0,
                    "request failed unexpectedly with error code {err}"
                );
            }
        }
        Ok(())
    }

    /// Closes the session.
    pub(crate) fn close(mut self) -> BenchResult<()> {
        let (err, _) = self.call(wire::close_session())?;
        ensure!(err == 0, "closeSession failed with error code {err}");
        Ok(())
    }
}
