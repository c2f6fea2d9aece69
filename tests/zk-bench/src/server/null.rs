//! The null server, a single-threaded stub that sends canned replies. It is fast enough that a
//! client library is the bottleneck.
//!
//! The server chooses each reply based on the request's opcode, and writes to the socket once per
//! readiness event. There is no data tree: getData returns 1 KiB of filler, setData returns a fixed
//! `Stat`, and create returns the requested path. The server implements just enough of the protocol
//! for the load generator and for client libraries.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::SocketAddr;

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};

use crate::error::{BenchError, BenchResult, Context};
use crate::load::wire::{self, Cursor, op};
use crate::load::workload::DATA_LEN;

const LISTENER: Token = Token(usize::MAX);

struct Connection {
    stream: TcpStream,
    read_buf: Vec<u8>,
    read_len: usize,
    write_buf: Vec<u8>,
    written: usize,
    connected: bool,
    closing: bool,
}

/// Prebuilt reply bodies, plus the zxid and session ID counters.
struct CannedReplies {
    /// The body of a getData reply: the data followed by the `Stat`.
    data: Vec<u8>,
    stat: [u8; wire::STAT_LEN],
    zxid: i64,
    last_session_id: i64,
}

/// Serves clients until the process exits. Calls `on_ready` with the local address once the
/// listener is bound.
pub(crate) fn serve(addr: SocketAddr, on_ready: impl FnOnce(SocketAddr)) -> BenchResult<()> {
    let mut poll = Poll::new().with_context(|| "create a poll instance".into())?;
    let mut listener = TcpListener::bind(addr).with_context(|| format!("listen on {addr}"))?;
    poll.registry()
        .register(&mut listener, LISTENER, Interest::READABLE)
        .with_context(|| "register the listener for polling".into())?;
    on_ready(
        listener
            .local_addr()
            .with_context(|| "get the listener's local address".into())?,
    );
    let mut events = Events::with_capacity(1024);
    let mut conns: BTreeMap<usize, Connection> = BTreeMap::new();
    let mut next_token = 0;
    let mut replies = CannedReplies::new();
    loop {
        match poll.poll(&mut events, None) {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            other => other.with_context(|| "poll".into())?,
        }
        for event in &events {
            if event.token() == LISTENER {
                while let Ok((mut stream, _)) = listener.accept() {
                    stream
                        .set_nodelay(true)
                        .with_context(|| "set TCP_NODELAY".into())?;
                    let interest = Interest::READABLE | Interest::WRITABLE;
                    poll.registry()
                        .register(&mut stream, Token(next_token), interest)
                        .with_context(|| "register a connection for polling".into())?;
                    conns.insert(next_token, Connection::new(stream));
                    next_token += 1;
                }
                continue;
            }
            let token = event.token().0;
            let Some(conn) = conns.get_mut(&token) else {
                continue;
            };
            // A malformed request or a disconnect closes only this connection.
            if !matches!(conn.serve(&mut replies), Ok(true)) {
                conns.remove(&token);
            }
        }
    }
}

impl Connection {
    fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            read_buf: vec![0; 16 * 1024],
            read_len: 0,
            write_buf: Vec::new(),
            written: 0,
            connected: false,
            closing: false,
        }
    }

    /// Reads requests and writes their replies. Returns `false` if the connection should close.
    fn serve(&mut self, replies: &mut CannedReplies) -> BenchResult<bool> {
        let open = self.fill_read_buf()?;
        let mut start = 0;
        while let Some(prefix) = self.read_buf[start..self.read_len].first_chunk::<4>() {
            let len = usize::try_from(i32::from_be_bytes(*prefix))
                .map_err(|_| BenchError::Validation("negative frame length".into()))?;
            if len > 4 << 20 {
                return Err(BenchError::Validation("frame exceeds 4 MiB".into()));
            }
            if self.read_len - start < 4 + len {
                break;
            }
            let frame = &self.read_buf[start + 4..start + 4 + len];
            if self.connected {
                self.closing |= replies.handle_request(frame, &mut self.write_buf)?;
            } else {
                replies.handle_connect(frame, &mut self.write_buf)?;
                self.connected = true;
            }
            start += 4 + len;
        }
        self.read_buf.copy_within(start..self.read_len, 0);
        self.read_len -= start;
        Ok(self.flush()? && open)
    }

    fn fill_read_buf(&mut self) -> BenchResult<bool> {
        loop {
            if self.read_len == self.read_buf.len() {
                self.read_buf.resize(self.read_len * 2, 0);
            }
            let capacity = self.read_buf.len() - self.read_len;
            match self.stream.read(&mut self.read_buf[self.read_len..]) {
                Ok(0) => return Ok(false),
                Ok(len) => {
                    self.read_len += len;
                    if len < capacity {
                        return Ok(true);
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(true),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    return Err(BenchError::Io(
                        "failed to read from the client".into(),
                        error,
                    ));
                }
            }
        }
    }

    fn flush(&mut self) -> BenchResult<bool> {
        while self.written < self.write_buf.len() {
            match self.stream.write(&self.write_buf[self.written..]) {
                Ok(len) => self.written += len,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(true),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    return Err(BenchError::Io(
                        "failed to write to the client".into(),
                        error,
                    ));
                }
            }
        }
        self.write_buf.clear();
        self.written = 0;
        Ok(!self.closing)
    }
}

impl CannedReplies {
    fn new() -> Self {
        let mut stat = [0; wire::STAT_LEN];
        stat[52..56].copy_from_slice(&1024_i32.to_be_bytes());
        let mut data = Vec::new();
        wire::put_buffer(&mut data, &[b'z'; DATA_LEN]);
        data.extend_from_slice(&stat);
        Self {
            data,
            stat,
            zxid: 0,
            last_session_id: 0x0100_0000_0000_0000,
        }
    }

    fn handle_connect(&mut self, frame: &[u8], out: &mut Vec<u8>) -> BenchResult<()> {
        let mut request = Cursor::new(frame);
        request.int()?;
        request.long()?;
        let timeout = request.int()?;
        request.long()?;
        request.nullable_buffer()?;
        // A client that sends the optional read-only flag expects it in the response too.
        let read_only = request.expect_end().is_err();
        self.last_session_id += 1;
        wire::frame(out, |out| {
            wire::put_int(out, 0);
            wire::put_int(out, timeout);
            wire::put_long(out, self.last_session_id);
            wire::put_buffer(out, &[7; 16]);
            if read_only {
                out.push(0);
            }
        });
        Ok(())
    }

    /// Appends the reply to one request. Returns `true` if the request closed the session.
    fn handle_request(&mut self, frame: &[u8], out: &mut Vec<u8>) -> BenchResult<bool> {
        let mut request = Cursor::new(frame);
        let (xid, op) = (request.int()?, request.int()?);
        let is_write = matches!(
            op,
            op::CREATE | op::DELETE | op::SET_DATA | op::CLOSE_SESSION
        );
        self.zxid += i64::from(is_write);
        let start = out.len();
        wire::put_int(out, 0);
        wire::put_int(out, if op == op::PING { -2 } else { xid });
        wire::put_long(out, self.zxid);
        wire::put_int(out, 0);
        match op {
            op::GET_DATA => out.extend_from_slice(&self.data),
            op::SET_DATA | op::EXISTS => out.extend_from_slice(&self.stat),
            op::CREATE => wire::put_buffer(out, request.buffer()?),
            op::DELETE | op::PING | op::CLOSE_SESSION => {}
            _ => out[start + 16..].copy_from_slice(&(-6_i32).to_be_bytes()),
        }
        let len = i32::try_from(out.len() - start - 4).expect("reply length fits in an i32");
        out[start..start + 4].copy_from_slice(&len.to_be_bytes());
        Ok(op == op::CLOSE_SESSION)
    }
}
