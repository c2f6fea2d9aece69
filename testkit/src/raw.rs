//! A connection that sends and receives exactly what the test says.
//!
//! It blocks, with a deadline for every read. It answers nothing by itself, so a test can send what a correct client never
//! would, and it never reads ahead, so a test may use the socket directly at any time. Whatever can fail because of the server
//! or the network returns an error; the short forms for nodes ([`RawConnection::create`] and its like) are for servers that must
//! answer, and panic.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::{Decode as _, Encode, Reader};
use zk_proto::session::{
    ConnectRequest, ConnectResponse, CreateRequest, DeleteRequest, GetDataResponse, Password,
    PathWatchRequest, ReplyHeader, Request, RequestHeader, SetDataRequest,
};
use zk_proto::{Acl, ErrorCode, OpCode, SessionId, Xid, Zxid};

use crate::wait::{WAIT_TIMEOUT, wait_until};

/// Reply frames are not limited by servers; this only stops a broken one.
const MAX_FRAME_BYTES: usize = 64 << 20;

/// How long a connection must be quiet to be called silent.
const QUIET_PERIOD: Duration = Duration::from_millis(50);

/// What came next on the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Received {
    /// A whole frame, without its length.
    Frame(Bytes),
    /// The peer closed or reset the connection.
    Closed,
    /// Nothing came before the deadline.
    TimedOut,
}

/// A reply's header, and what came behind it.
#[derive(Debug, Clone)]
pub struct Reply {
    /// Which request it answers, and how.
    pub header: ReplyHeader,
    /// The rest of the frame.
    pub body: Bytes,
}

/// One TCP connection.
#[derive(Debug)]
pub struct RawConnection {
    /// The socket.
    pub stream: TcpStream,
    /// What has come of the next frame, with its length.
    partial: Vec<u8>,
    last_xid: i32,
}

impl RawConnection {
    /// Connects and sends nothing.
    ///
    /// # Errors
    /// When nobody listens.
    pub fn open(addr: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&addr, WAIT_TIMEOUT)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream,
            partial: Vec::new(),
            last_xid: 0,
        })
    }

    /// Connects and opens a new session.
    ///
    /// # Errors
    /// When the server cannot be reached, or does not answer with a session.
    pub fn session(addr: SocketAddr, timeout_ms: i32) -> io::Result<(Self, ConnectResponse)> {
        let mut connection = Self::open(addr)?;
        match connection.attach(timeout_ms, SessionId(0), Password::zero().as_bytes())? {
            Some(session) => Ok((connection, session)),
            None => Err(io::Error::other("the server gives no session")),
        }
    }

    /// Asks for the session with this id, or for a new one if that is 0; `None` when the server refuses it.
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    pub fn attach(
        &mut self,
        timeout_ms: i32,
        session_id: SessionId,
        passwd: &[u8],
    ) -> io::Result<Option<ConnectResponse>> {
        // A server that refuses may have closed already; what it said before is still to be read.
        drop(self.send_attach(timeout_ms, session_id, passwd));
        self.recv_attach()
    }

    /// Asks as [`attach`](Self::attach) does, and does not wait.
    ///
    /// # Errors
    /// When the connection is gone.
    pub fn send_attach(
        &mut self,
        timeout_ms: i32,
        session_id: SessionId,
        passwd: &[u8],
    ) -> io::Result<()> {
        self.send_bytes(&frame(&ConnectRequest {
            protocol_version: 0,
            last_zxid_seen: Zxid(0),
            timeout: timeout_ms,
            session_id,
            passwd: Bytes::copy_from_slice(passwd).into(),
            read_only: Some(false),
        }))
    }

    /// The answer to [`send_attach`](Self::send_attach); `None` when the server refuses the session.
    ///
    /// # Errors
    /// When nothing comes in time, or what comes is no connect response.
    pub fn recv_attach(&mut self) -> io::Result<Option<ConnectResponse>> {
        let response = self.connect_response()?;
        Ok(response.filter(|response| response.timeout > 0))
    }

    /// Sends a connect request and reads its answer; `None` when the server closed without one.
    ///
    /// # Errors
    /// When nothing comes in time, or what comes is no connect response.
    pub fn connect(&mut self, request: &ConnectRequest) -> io::Result<Option<ConnectResponse>> {
        // A server that refuses may have closed already; what it said before is still to be read.
        drop(self.send_bytes(&frame(request)));
        self.connect_response()
    }

    fn connect_response(&mut self) -> io::Result<Option<ConnectResponse>> {
        match self.receive(WAIT_TIMEOUT) {
            Received::Closed => Ok(None),
            Received::TimedOut => Err(io::Error::new(ErrorKind::TimedOut, "no connect response")),
            Received::Frame(frame) => {
                ConnectResponse::decode(&mut Reader::new(&frame, "ConnectResponse"))
                    .map(Some)
                    .map_err(io::Error::other)
            }
        }
    }

    /// Sends bytes as they are.
    ///
    /// # Errors
    /// When the connection is gone.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Sends one request and does not wait; returns its xid, one more than the last.
    ///
    /// # Errors
    /// When the connection is gone.
    pub fn send(&mut self, op: OpCode, body: &impl Encode) -> io::Result<Xid> {
        self.last_xid += 1;
        let xid = Xid(self.last_xid);
        self.send_bytes(&request(xid, op, body))?;
        Ok(xid)
    }

    /// Sends one request and reads until its reply, passing over events.
    ///
    /// # Errors
    /// When the connection ends, nothing comes in time, or another request is answered.
    pub fn call(&mut self, op: OpCode, body: &impl Encode) -> io::Result<Reply> {
        let xid = self.send(op, body)?;
        self.reply_to(xid)
    }

    /// Reads until the reply to a request that was [sent](Self::send), passing over events. Requests are answered in their order.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub fn reply_to(&mut self, xid: Xid) -> io::Result<Reply> {
        loop {
            let reply = match self.receive(WAIT_TIMEOUT) {
                Received::Frame(frame) => Reply::decode(&frame).map_err(io::Error::other)?,
                Received::Closed => {
                    let message = "closed before the reply";
                    return Err(io::Error::new(ErrorKind::ConnectionReset, message));
                }
                Received::TimedOut => return Err(io::Error::new(ErrorKind::TimedOut, "no reply")),
            };
            if reply.header.xid == xid {
                return Ok(reply);
            }
            if reply.header.xid != Xid::NOTIFICATION {
                let message = format!("{:?} was asked, {:?} is answered", xid, reply.header);
                return Err(io::Error::other(message));
            }
        }
    }

    /// Reads what comes next.
    pub fn receive(&mut self, timeout: Duration) -> Received {
        let deadline = Instant::now() + timeout;
        loop {
            // Never more than this frame: what follows is for whoever reads the socket next.
            let needed = match self.partial.first_chunk() {
                None => 4,
                Some(length) => match u32::from_be_bytes(*length) as usize {
                    length @ 0..=MAX_FRAME_BYTES => 4 + length,
                    // A length that no frame can have is the end of what can be understood.
                    _ => return Received::Closed,
                },
            };
            let filled = self.partial.len();
            if filled == needed {
                let frame = std::mem::take(&mut self.partial);
                return Received::Frame(Bytes::from(frame).slice(4..));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Received::TimedOut;
            }
            if self.stream.set_read_timeout(Some(left)).is_err() {
                return Received::Closed;
            }
            self.partial.resize(needed, 0);
            let read = self.stream.read(&mut self.partial[filled..]);
            self.partial.truncate(filled + *read.as_ref().unwrap_or(&0));
            match read {
                Ok(0) => return Received::Closed,
                Ok(_) => {}
                Err(error) => match error.kind() {
                    ErrorKind::WouldBlock | ErrorKind::TimedOut => return Received::TimedOut,
                    ErrorKind::Interrupted => {}
                    _ => return Received::Closed,
                },
            }
        }
    }

    /// The next reply or event; `None` when the server has ended the connection.
    ///
    /// # Panics
    /// When nothing comes, or something else.
    #[track_caller]
    pub fn reply(&mut self) -> Option<Reply> {
        match self.receive(WAIT_TIMEOUT) {
            Received::Frame(frame) => Some(Reply::decode(&frame).expect("a reply")),
            Received::Closed => None,
            Received::TimedOut => panic!("no reply within {WAIT_TIMEOUT:?}"),
        }
    }

    /// Whether nothing comes for a moment, nor the end of the connection.
    ///
    /// # Errors
    /// When the socket is broken.
    pub fn is_silent(&self) -> io::Result<bool> {
        self.stream.set_read_timeout(Some(QUIET_PERIOD))?;
        let peeked = self.stream.peek(&mut [0]);
        self.stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock))
    }

    /// Reads until the server ends the connection.
    ///
    /// # Panics
    /// When it does not.
    #[track_caller]
    pub fn expect_closed(&mut self) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut rest = [0; 4096];
        self.stream
            .set_read_timeout(Some(WAIT_TIMEOUT))
            .expect("a socket");
        while Instant::now() < deadline {
            match self.stream.read(&mut rest) {
                Ok(0) => return,
                Ok(_) => {}
                Err(error) if is_disconnect(&error) => return,
                Err(error) => panic!("still open: {error}"),
            }
        }
        panic!("still open, and the server says more and more");
    }

    /// Closes the connection without a word.
    pub fn close(self) {
        // The peer may have closed it first.
        drop(self.stream.shutdown(Shutdown::Both));
    }

    #[track_caller]
    fn expect_reply(&mut self, op: OpCode, body: &impl Encode) -> Reply {
        match self.call(op, body) {
            Ok(reply) => reply,
            Err(error) => panic!("{op:?}: {error}"),
        }
    }

    /// Creates a node that everybody may use.
    ///
    /// # Panics
    /// When the server does not answer.
    #[track_caller]
    pub fn create(&mut self, path: &str, data: &[u8], flags: i32) -> ErrorCode {
        let body = create(path, data, flags);
        self.expect_reply(OpCode::CREATE, &body).header.err
    }

    /// Sets the data of a node, whatever its version.
    ///
    /// # Panics
    /// When the server does not answer.
    #[track_caller]
    pub fn set(&mut self, path: &str, data: &[u8]) -> ErrorCode {
        let body = SetDataRequest {
            path: path.into(),
            data: Some(Bytes::copy_from_slice(data)),
            version: -1,
        };
        self.expect_reply(OpCode::SET_DATA, &body).header.err
    }

    /// Deletes a node, whatever its version.
    ///
    /// # Panics
    /// When the server does not answer.
    #[track_caller]
    pub fn delete(&mut self, path: &str) -> ErrorCode {
        let body = DeleteRequest {
            path: path.into(),
            version: -1,
        };
        self.expect_reply(OpCode::DELETE, &body).header.err
    }

    /// The data of a node; `None` when there is no such node.
    ///
    /// # Panics
    /// When the server does not answer, or with another error.
    #[track_caller]
    pub fn get(&mut self, path: &str) -> Option<Bytes> {
        let reply = self.expect_reply(OpCode::GET_DATA, &read(path, false));
        match reply.header.err {
            ErrorCode::OK => {
                let mut reader = Reader::new(&reply.body, "GetDataResponse");
                let response = GetDataResponse::decode(&mut reader).expect("a node");
                Some(response.data.unwrap_or_default())
            }
            ErrorCode::NO_NODE => None,
            other => panic!("getData {path}: {other:?}"),
        }
    }

    /// Asks whether a node is there, and watches it if told to.
    ///
    /// # Panics
    /// When the server does not answer.
    #[track_caller]
    pub fn exists(&mut self, path: &str, watch: bool) -> ErrorCode {
        self.expect_reply(OpCode::EXISTS, &read(path, watch))
            .header
            .err
    }

    /// Sends a ping and takes its answer.
    ///
    /// # Panics
    /// When something else comes, or nothing.
    #[track_caller]
    pub fn ping(&mut self) {
        self.send_bytes(&ping()).expect("a connection");
        assert_eq!(self.reply().expect("an answer").header.xid, Xid::PING);
    }
}

impl Reply {
    /// Splits a frame into its header and body.
    ///
    /// # Errors
    /// If the frame is shorter than a header.
    pub fn decode(frame: &Bytes) -> Result<Self, zk_proto::DecodeError> {
        let mut reader = Reader::new(frame, "Reply");
        let header = ReplyHeader::decode(&mut reader)?;
        let body = reader.rest();
        Ok(Self { header, body })
    }
}

fn is_disconnect(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
    )
}

/// A record with its length before it.
#[must_use]
pub fn frame(record: &impl Encode) -> BytesMut {
    let mut out = BytesMut::new();
    let mark = begin_frame(&mut out);
    record.encode(&mut out);
    end_frame(&mut out, mark);
    out
}

/// A whole request, with its length.
#[must_use]
pub fn request(xid: Xid, op: OpCode, body: &impl Encode) -> BytesMut {
    let mut out = BytesMut::new();
    let mark = begin_frame(&mut out);
    RequestHeader { xid, op }.encode(&mut out);
    body.encode(&mut out);
    end_frame(&mut out, mark);
    out
}

/// A whole ping.
#[must_use]
pub fn ping() -> BytesMut {
    request(Xid::PING, OpCode::PING, &Request::Empty)
}

/// The body of a request for a node that everybody may use.
#[must_use]
pub fn create<'a>(path: &'a str, data: &[u8], flags: i32) -> CreateRequest<'a> {
    CreateRequest {
        path: path.into(),
        data: Some(Bytes::copy_from_slice(data)),
        acl: Some(vec![Acl::open_unsafe()]),
        flags,
    }
}

/// The body of a read.
#[must_use]
pub fn read(path: &str, watch: bool) -> PathWatchRequest<'_> {
    PathWatchRequest {
        path: path.into(),
        watch,
    }
}

/// The body of a request given as bytes, for what no record can express.
#[derive(Debug, Clone)]
pub struct Body<T>(pub T);

impl<T: AsRef<[u8]>> Encode for Body<T> {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(self.0.as_ref());
    }
}

/// Takes a session over from another connection and closes it, as Curator's tests do. Returns once
/// the server has confirmed that the session is gone.
///
/// # Errors
/// If the server is unreachable, or does not reply.
///
/// # Panics
/// If the server keeps dropping the connection.
pub fn kill_session(addr: SocketAddr, session_id: SessionId, passwd: &[u8]) -> io::Result<()> {
    let try_close = || {
        let mut connection = RawConnection::open(addr)?;
        connection.send_attach(10_000, session_id, passwd)?;
        Ok(match connection.connect_response()? {
            None => false,
            Some(response) if response.timeout <= 0 => true,
            Some(_) => {
                let reply = connection.call(OpCode::CLOSE_SESSION, &Request::Empty)?;
                reply.header.err == ErrorCode::OK
            }
        })
    };
    // The client reconnects at once and can take its session back at any point, even before the
    // connect response. The server then drops this connection or replies `SessionMoved`.
    let mut result = Ok(false);
    wait_until("the session is closed", || {
        result = try_close();
        result
            .as_ref()
            .map_or_else(|error| !is_disconnect(error), |closed| *closed)
    });
    result.map(drop)
}

/// What a server says to a four-letter word; nothing if it turns the connection away, which resets it when the word was
/// already under way.
///
/// # Errors
/// When the server cannot be reached, or does not finish its answer.
pub fn four_letter(addr: SocketAddr, command: &str) -> io::Result<String> {
    four_letter_with_timeout(addr, command, WAIT_TIMEOUT)
}

/// As [`four_letter`], with another limit for each step.
fn four_letter_with_timeout(
    addr: SocketAddr,
    command: &str,
    timeout: Duration,
) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&addr, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(command.as_bytes())?;
    let mut reply = String::new();
    match stream.read_to_string(&mut reply) {
        Err(error) if !is_disconnect(&error) => Err(error),
        _ => Ok(reply),
    }
}

/// Whether the server at `addr` serves clients now. One that is starting may accept a connection and never answer, so this does
/// not wait for long.
pub(crate) fn is_serving(addr: SocketAddr) -> bool {
    four_letter_with_timeout(addr, "srvr", Duration::from_secs(2))
        .is_ok_and(|reply| reply.contains("Mode: "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::FakeServer;
    use crate::proxy::{Direction, Proxy};
    use crate::wait::blocking;

    #[tokio::test]
    async fn kill_session_retries_after_dropped_handshake() {
        let fake = FakeServer::start().await;
        let proxy = Proxy::start(fake.addr).await.unwrap();
        let direct = fake.addr;
        let (_owner, session) = blocking(move || RawConnection::session(direct, 10_000))
            .await
            .unwrap();
        proxy.disconnect_after_bytes(Direction::ToClient, 0);
        let addr = proxy.addr();
        blocking(move || kill_session(addr, session.session_id, session.passwd.as_bytes()))
            .await
            .unwrap();
        assert_eq!(fake.request_count(OpCode::CLOSE_SESSION), 1);
    }
}
