//! A low-level blocking client that gives tests full control over the wire protocol.
//!
//! The connection sends nothing automatically and validates nothing, so tests can violate the
//! protocol. It never reads ahead, so tests can use the socket directly at any time. Every read has
//! a timeout.
//!
//! Low-level methods return server and network failures as errors. Convenience methods such as
//! [`RawConnection::create`] expect a reply and panic without one.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::{Decode as _, Encode, Reader};
use zk_proto::session::{
    ConnectRequest, ConnectResponse, CreateRequest, DeleteRequest, GetDataResponse,
    PathWatchRequest, ReplyHeader, Request, RequestHeader, SessionPassword, SetDataRequest,
};
use zk_proto::{Acl, ErrorCode, OpCode, SessionId, Xid, Zxid};

use crate::wait::{WAIT_TIMEOUT, wait_until};

/// The largest frame that the connection accepts. Servers do not limit the size of replies, so this
/// only guards against a corrupt length prefix.
const MAX_FRAME_BYTES: usize = 64 << 20;

/// How long [`RawConnection::is_silent`] waits for data.
const QUIET_PERIOD: Duration = Duration::from_millis(50);

/// The result of [`RawConnection::receive`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Received {
    /// A complete frame, without its length prefix.
    Frame(Bytes),
    /// The peer closed or reset the connection.
    Closed,
    /// No complete frame arrived before the timeout.
    TimedOut,
}

/// A reply or watch event, with its body still encoded.
#[derive(Debug, Clone)]
pub struct Reply {
    /// The xid, zxid and error code.
    pub header: ReplyHeader,
    /// The rest of the frame.
    pub body: Bytes,
}

/// A blocking TCP connection to a server.
#[derive(Debug)]
pub struct RawConnection {
    /// The underlying socket.
    pub stream: TcpStream,
    /// The partially received frame, including its length prefix.
    partial: Vec<u8>,
    last_xid: i32,
}

impl RawConnection {
    /// Opens a TCP connection without sending a handshake.
    ///
    /// # Errors
    /// If the connection cannot be established.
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
    /// If the server is unreachable or does not grant a session.
    pub fn session(addr: SocketAddr, timeout_ms: i32) -> io::Result<(Self, ConnectResponse)> {
        let mut connection = Self::open(addr)?;
        match connection.attach(timeout_ms, SessionId(0), SessionPassword::zero().as_bytes())? {
            Some(session) => Ok((connection, session)),
            None => Err(io::Error::other("server refused to create a session")),
        }
    }

    /// Resumes the given session, or opens a new one if `session_id` is 0.
    ///
    /// Returns `None` if the server refuses the session.
    ///
    /// # Errors
    /// Same as [`connect`](Self::connect).
    pub fn attach(
        &mut self,
        timeout_ms: i32,
        session_id: SessionId,
        passwd: &[u8],
    ) -> io::Result<Option<ConnectResponse>> {
        // Ignore write errors: even if the server has closed the connection, its response may still
        // be waiting to be read.
        drop(self.send_attach(timeout_ms, session_id, passwd));
        self.recv_attach()
    }

    /// Like [`attach`](Self::attach), but only sends the connect request and does not wait for the
    /// response.
    ///
    /// # Errors
    /// If the connection is closed.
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

    /// Reads the response to [`send_attach`](Self::send_attach).
    ///
    /// Returns `None` if the server refuses the session.
    ///
    /// # Errors
    /// If the read times out or the frame is not a valid connect response.
    pub fn recv_attach(&mut self) -> io::Result<Option<ConnectResponse>> {
        let response = self.connect_response()?;
        Ok(response.filter(|response| response.timeout > 0))
    }

    /// Sends a connect request and reads the response.
    ///
    /// Returns `None` if the server closes the connection without responding.
    ///
    /// # Errors
    /// If the read times out or the frame is not a valid connect response.
    pub fn connect(&mut self, request: &ConnectRequest) -> io::Result<Option<ConnectResponse>> {
        // Ignore write errors: even if the server has closed the connection, its response may still
        // be waiting to be read.
        drop(self.send_bytes(&frame(request)));
        self.connect_response()
    }

    fn connect_response(&mut self) -> io::Result<Option<ConnectResponse>> {
        match self.receive(WAIT_TIMEOUT) {
            Received::Closed => Ok(None),
            Received::TimedOut => Err(io::Error::new(
                ErrorKind::TimedOut,
                "timed out waiting for the connect response",
            )),
            Received::Frame(frame) => {
                ConnectResponse::decode(&mut Reader::new(&frame, "ConnectResponse"))
                    .map(Some)
                    .map_err(io::Error::other)
            }
        }
    }

    /// Writes `bytes` to the socket without framing.
    ///
    /// # Errors
    /// If the connection is closed.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Sends a request without waiting for the reply, and returns its xid. Xids are sequential.
    ///
    /// # Errors
    /// If the connection is closed.
    pub fn send(&mut self, op: OpCode, body: &impl Encode) -> io::Result<Xid> {
        self.last_xid += 1;
        let xid = Xid(self.last_xid);
        self.send_bytes(&request(xid, op, body))?;
        Ok(xid)
    }

    /// Sends a request and waits for its reply, skipping watch events.
    ///
    /// # Errors
    /// If the connection closes, the read times out, or the next reply has a different xid.
    pub fn call(&mut self, op: OpCode, body: &impl Encode) -> io::Result<Reply> {
        let xid = self.send(op, body)?;
        self.reply_to(xid)
    }

    /// Waits for the reply to a request made with [`send`](Self::send), skipping watch events.
    ///
    /// Replies must be read in request order.
    ///
    /// # Errors
    /// Same as [`call`](Self::call).
    pub fn reply_to(&mut self, xid: Xid) -> io::Result<Reply> {
        loop {
            let reply = match self.receive(WAIT_TIMEOUT) {
                Received::Frame(frame) => Reply::decode(&frame).map_err(io::Error::other)?,
                Received::Closed => {
                    let message = "connection closed before the reply arrived";
                    return Err(io::Error::new(ErrorKind::ConnectionReset, message));
                }
                Received::TimedOut => {
                    return Err(io::Error::new(
                        ErrorKind::TimedOut,
                        "timed out waiting for a reply",
                    ));
                }
            };
            if reply.header.xid == xid {
                return Ok(reply);
            }
            if reply.header.xid != Xid::NOTIFICATION {
                let message = format!("expected a reply to {:?}, got {:?}", xid, reply.header);
                return Err(io::Error::other(message));
            }
        }
    }

    /// Waits up to `timeout` for the next frame.
    pub fn receive(&mut self, timeout: Duration) -> Received {
        let deadline = Instant::now() + timeout;
        loop {
            // Never read past this frame, because the test may use the socket directly afterwards.
            let needed = match self.partial.first_chunk() {
                None => 4,
                Some(length) => match u32::from_be_bytes(*length) as usize {
                    length @ 0..=MAX_FRAME_BYTES => 4 + length,
                    // The stream cannot be resynchronized after an invalid length.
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

    /// Returns the next reply or watch event, or `None` if the server has closed the connection.
    ///
    /// # Panics
    /// If the read times out or the frame has no valid reply header.
    #[track_caller]
    pub fn reply(&mut self) -> Option<Reply> {
        match self.receive(WAIT_TIMEOUT) {
            Received::Frame(frame) => {
                Some(Reply::decode(&frame).expect("frame starts with a reply header"))
            }
            Received::Closed => None,
            Received::TimedOut => panic!("no reply within {WAIT_TIMEOUT:?}"),
        }
    }

    /// Waits briefly and returns `true` if no data has arrived and the connection is still open.
    ///
    /// # Errors
    /// If the read timeout cannot be set.
    pub fn is_silent(&self) -> io::Result<bool> {
        self.stream.set_read_timeout(Some(QUIET_PERIOD))?;
        let peeked = loop {
            match self.stream.peek(&mut [0]) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => break result,
            }
        };
        self.stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock))
    }

    /// Discards incoming data until the server closes the connection.
    ///
    /// # Panics
    /// If the connection is still open after [`WAIT_TIMEOUT`].
    #[track_caller]
    pub fn expect_closed(&mut self) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut rest = [0; 4096];
        self.stream
            .set_read_timeout(Some(WAIT_TIMEOUT))
            .expect("failed to set the read timeout");
        while Instant::now() < deadline {
            match self.stream.read(&mut rest) {
                Ok(0) => return,
                Ok(_) => {}
                Err(error) if is_disconnect(&error) => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => panic!("server did not close the connection: {error}"),
            }
        }
        panic!("server kept sending data instead of closing the connection");
    }

    /// Sends the end of the stream, but keeps receiving.
    pub fn close_write(&self) {
        // Ignore errors: the peer may have closed the connection already.
        drop(self.stream.shutdown(Shutdown::Write));
    }

    /// Closes the connection without closing the session.
    pub fn close(self) {
        // Ignore errors: the peer may have closed the connection already.
        drop(self.stream.shutdown(Shutdown::Both));
    }

    #[track_caller]
    fn expect_reply(&mut self, op: OpCode, body: &impl Encode) -> Reply {
        match self.call(op, body) {
            Ok(reply) => reply,
            Err(error) => panic!("{op:?} failed: {error}"),
        }
    }

    /// Creates a node with the open ACL and returns the reply's error code.
    ///
    /// # Panics
    /// If the server does not reply.
    #[track_caller]
    pub fn create(&mut self, path: &str, data: &[u8], flags: i32) -> ErrorCode {
        let body = create(path, data, flags);
        self.expect_reply(OpCode::CREATE, &body).header.err
    }

    /// Sets a node's data regardless of its version and returns the reply's error code.
    ///
    /// # Panics
    /// If the server does not reply.
    #[track_caller]
    pub fn set(&mut self, path: &str, data: &[u8]) -> ErrorCode {
        let body = SetDataRequest {
            path: path.into(),
            data: Some(Bytes::copy_from_slice(data)),
            version: -1,
        };
        self.expect_reply(OpCode::SET_DATA, &body).header.err
    }

    /// Deletes a node regardless of its version and returns the reply's error code.
    ///
    /// # Panics
    /// If the server does not reply.
    #[track_caller]
    pub fn delete(&mut self, path: &str) -> ErrorCode {
        let body = DeleteRequest {
            path: path.into(),
            version: -1,
        };
        self.expect_reply(OpCode::DELETE, &body).header.err
    }

    /// Returns a node's data, or `None` if the node does not exist.
    ///
    /// # Panics
    /// If the server does not reply, or returns an error other than `NoNode`.
    #[track_caller]
    pub fn get(&mut self, path: &str) -> Option<Bytes> {
        let reply = self.expect_reply(OpCode::GET_DATA, &read(path, false));
        match reply.header.err {
            ErrorCode::OK => {
                let mut reader = Reader::new(&reply.body, "GetDataResponse");
                let response =
                    GetDataResponse::decode(&mut reader).expect("reply body is a GetDataResponse");
                Some(response.data.unwrap_or_default())
            }
            ErrorCode::NO_NODE => None,
            other => panic!("getData {path} failed: {other:?}"),
        }
    }

    /// Sends an `exists` request, optionally setting a watch, and returns the reply's error code.
    ///
    /// # Panics
    /// If the server does not reply.
    #[track_caller]
    pub fn exists(&mut self, path: &str, watch: bool) -> ErrorCode {
        self.expect_reply(OpCode::EXISTS, &read(path, watch))
            .header
            .err
    }

    /// Sends a ping and waits for its reply.
    ///
    /// # Panics
    /// If no frame arrives, or the next one is not the ping reply.
    #[track_caller]
    pub fn ping(&mut self) {
        self.send_bytes(&ping()).expect("failed to send a ping");
        assert_eq!(
            self.reply().expect("connection is open").header.xid,
            Xid::PING
        );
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

/// Encodes a record as a length-prefixed frame.
#[must_use]
pub fn frame(record: &impl Encode) -> BytesMut {
    let mut out = BytesMut::new();
    let mark = begin_frame(&mut out);
    record.encode(&mut out);
    end_frame(&mut out, mark);
    out
}

/// Encodes a request header and body as a length-prefixed frame.
#[must_use]
pub fn request(xid: Xid, op: OpCode, body: &impl Encode) -> BytesMut {
    let mut out = BytesMut::new();
    let mark = begin_frame(&mut out);
    RequestHeader { xid, op }.encode(&mut out);
    body.encode(&mut out);
    end_frame(&mut out, mark);
    out
}

/// Encodes a ping request as a length-prefixed frame.
#[must_use]
pub fn ping() -> BytesMut {
    request(Xid::PING, OpCode::PING, &Request::Empty)
}

/// Returns the body of a create request with the open ACL.
#[must_use]
pub fn create<'a>(path: &'a str, data: &[u8], flags: i32) -> CreateRequest<'a> {
    CreateRequest {
        path: path.into(),
        data: Some(Bytes::copy_from_slice(data)),
        acl: Some(vec![Acl::open_unsafe()]),
        flags,
    }
}

/// Returns the body of an `exists`, `getData` or `getChildren` request.
#[must_use]
pub fn read(path: &str, watch: bool) -> PathWatchRequest<'_> {
    PathWatchRequest {
        path: path.into(),
        watch,
    }
}

/// A request body that is written as raw bytes. Use it for payloads that the record types cannot
/// represent.
#[derive(Debug, Clone)]
pub struct Body<T>(pub T);

impl<T: AsRef<[u8]>> Encode for Body<T> {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(self.0.as_ref());
    }
}

/// Kills a client's session by resuming it on a new connection and then closing the session.
/// Curator's tests use the same technique.
///
/// Returns once the server has confirmed that the session is gone.
///
/// # Errors
/// If the server is unreachable or does not reply.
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
    // The client that owns the session reconnects immediately. It can take the session back at any
    // time, even before we receive the connect response. The server then drops our connection or
    // replies with `SessionMoved`, so keep retrying.
    let mut result = Ok(false);
    wait_until("the session is closed", || {
        result = try_close();
        result
            .as_ref()
            .map_or_else(|error| !is_disconnect(error), |closed| *closed)
    });
    result.map(drop)
}

/// Sends a four-letter word and returns the server's response.
///
/// The response is empty if the server rejects the connection. A connection reset also counts as a
/// rejection. A reset occurs if the server closes the connection while the command is in flight.
///
/// # Errors
/// If the server is unreachable or does not finish its response in time.
pub fn four_letter(addr: SocketAddr, command: &str) -> io::Result<String> {
    four_letter_with_timeout(addr, command, WAIT_TIMEOUT)
}

/// Like [`four_letter`], but with a custom timeout. The timeout applies to the connection attempt
/// and to each read.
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

/// Returns whether the server at `addr` is serving clients.
///
/// Uses a short timeout, because a server that is starting up may accept a connection and never
/// respond.
pub(crate) fn is_serving(addr: SocketAddr) -> bool {
    four_letter_with_timeout(addr, "srvr", Duration::from_secs(2))
        .is_ok_and(|reply| reply.contains("Mode: "))
}
