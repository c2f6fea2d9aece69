//! Per-connection forwarding and fault injection.

use std::sync::MutexGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::Instant;
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode as _, Encode as _, Reader};
use zk_proto::session::{
    ConnectRequest, ConnectResponse, QUORUM_HEARTBEAT, ReplyHeader, RequestHeader, SessionPassword,
};
use zk_proto::{ErrorCode, OpCode, Xid};

use super::{Control, Direction, HEARTBEAT, RequestFate, Shared};
use crate::raw::{self, Body};
use crate::sync::Mutex;

/// The maximum frame size. If a length prefix exceeds it, the proxy forwards the data without
/// decoding it.
///
/// This is larger than any frame in a test, but smaller than any four-letter word interpreted as a
/// length prefix.
const MAX_FRAME_BYTES: usize = 64 << 20;
const CHUNK_BYTES: usize = 64 << 10;
const THROTTLED_SEGMENT_BYTES: usize = 4 << 10;
/// The maximum number of chunks buffered in each direction before the sender sees backpressure.
const MAX_CHUNKS_IN_FLIGHT: usize = 256;

const ADDED_IN_3_6: [OpCode; 5] = [
    OpCode::ADD_WATCH,
    OpCode::SET_WATCHES2,
    OpCode::MULTI_READ,
    OpCode::GET_EPHEMERALS,
    OpCode::GET_ALL_CHILDREN_NUMBER,
];
const UNKNOWN_OP: OpCode = OpCode(12_345);
/// The xid of a deferred request. No client in a test counts this far.
const DEFERRED_XID: Xid = Xid(i32::MAX);

/// The opcodes that a read-only server rejects, as in ZooKeeper's `ReadOnlyRequestProcessor`.
const WRITES: [OpCode; 10] = [
    OpCode::SYNC,
    OpCode::CREATE,
    OpCode::CREATE2,
    OpCode::CREATE_TTL,
    OpCode::CREATE_CONTAINER,
    OpCode::DELETE,
    OpCode::SET_DATA,
    OpCode::SET_ACL,
    OpCode::MULTI,
    OpCode::CHECK,
];

/// One end of a relayed connection.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Configures the stream to send RST instead of FIN when it is dropped. Does nothing for
    /// in-memory streams.
    fn reset_on_drop(&self) {}
}

impl Stream for DuplexStream {}

impl Stream for TcpStream {
    fn reset_on_drop(&self) {
        // Fails only if the connection is already closed.
        drop(self.set_zero_linger());
    }
}

/// What to do with a frame.
enum Verdict {
    /// Forward these bytes, which include the length prefix.
    Forward(BytesMut),
    /// Forward these bytes, and then close the connection.
    ForwardLast(BytesMut),
    Drop,
    Close,
}

/// What to do with the reply to a request that triggered a fault.
enum ReplyFault {
    Drop,
    Close,
    CloseAfter,
    Reject(ErrorCode),
    /// Report success, with this body.
    Succeed(Bytes),
}

pub(super) struct Connection<'a> {
    shared: &'a Shared,
    /// The connection's sequence number. Connections are numbered from 1 in the order they are
    /// accepted.
    number: usize,
    generation: u64,
    read_only: bool,
    close_after_handshake: bool,
    reply_faults: Mutex<Vec<(Xid, ReplyFault)>>,
    /// Whether a write in either direction has failed.
    write_failed: AtomicBool,
}

impl<'a> Connection<'a> {
    pub(super) fn new(shared: &'a Shared, number: usize, control: &Control) -> Self {
        Self {
            shared,
            number,
            generation: control.generation,
            read_only: control.read_only,
            close_after_handshake: control.close_after_handshake,
            reply_faults: Mutex::default(),
            write_failed: AtomicBool::new(false),
        }
    }

    /// Relays data between `client` and `server` until one of them disconnects or a fault closes
    /// the connection.
    pub(super) async fn relay(&self, mut client: impl Stream, mut server: impl Stream) {
        let (from_client, to_client) = tokio::io::split(&mut client);
        let (from_server, to_server) = tokio::io::split(&mut server);
        let is_closed = |now: &Control| now.generation != self.generation;
        let was_closed = tokio::select! {
            biased;
            () = self.shared.wait_for(is_closed) => true,
            () = self.pump(Direction::ToServer, from_client, to_server) => false,
            () = self.pump(Direction::ToClient, from_server, to_client) => false,
        };
        if was_closed && self.shared.control.borrow().reset {
            client.reset_on_drop();
            server.reset_on_drop();
        }
    }

    /// Forwards data in one direction.
    ///
    /// Reads and writes run concurrently, so an injected delay adds latency without limiting
    /// throughput.
    async fn pump(
        &self,
        direction: Direction,
        mut from: impl AsyncRead + Unpin,
        to: impl AsyncWrite + Unpin,
    ) {
        let (sender, chunks) = mpsc::channel(MAX_CHUNKS_IN_FLIGHT);
        let read = async {
            let mut buffer = vec![0; CHUNK_BYTES];
            loop {
                // EOF and read errors are sent as an empty chunk, so they are delayed just like
                // data.
                let count = from.read(&mut buffer).await.unwrap_or(0);
                let chunk = (Instant::now(), Bytes::copy_from_slice(&buffer[..count]));
                sender
                    .send(chunk)
                    .await
                    .expect("the receiver outlives the read loop");
                if count == 0 {
                    return std::future::pending().await;
                }
            }
        };
        tokio::select! {
            biased;
            () = read => {}
            () = self.write(direction, chunks, to) => {}
        }
    }

    async fn write(
        &self,
        direction: Direction,
        mut chunks: mpsc::Receiver<(Instant, Bytes)>,
        mut to: impl AsyncWrite + Unpin,
    ) {
        let decoder = FrameDecoder::new(MAX_FRAME_BYTES);
        let (mut framed, mut is_handshake) = (self.shared.framed, true);
        let mut buffer = BytesMut::new();
        while let Some((sent, chunk)) = chunks.recv().await {
            let hide_client_close = self.shared.control.borrow().hide_client_close;
            if chunk.is_empty() {
                if hide_client_close && direction == Direction::ToServer {
                    return std::future::pending().await;
                }
                return self.wait_for_arrival(direction, sent).await;
            }
            buffer.extend_from_slice(&chunk);
            while !buffer.is_empty() {
                let verdict = match framed.then(|| decoder.decode(&mut buffer)) {
                    Some(Ok(None)) => break,
                    Some(Ok(Some(frame))) => {
                        self.inspect(direction, std::mem::take(&mut is_handshake), &frame)
                    }
                    Some(Err(_)) | None => {
                        framed = false;
                        Verdict::Forward(buffer.split())
                    }
                };
                let is_last = matches!(verdict, Verdict::ForwardLast(_))
                    || (direction == Direction::ToClient && self.close_after_handshake);
                let bytes = match verdict {
                    Verdict::Forward(bytes) | Verdict::ForwardLast(bytes) => bytes,
                    Verdict::Drop => continue,
                    Verdict::Close => return,
                };
                self.wait_for_arrival(direction, sent).await;
                let allowed = self.spend_budget(direction, bytes.len());
                if self.send(&mut to, &bytes[..allowed]).await.is_err() && !hide_client_close {
                    // The destination has closed its socket, but data that it sent earlier may
                    // still be in flight. The pump for the opposite direction forwards that data
                    // and then closes the connection, unless it has failed as well.
                    if self.write_failed.swap(true, Ordering::Relaxed) {
                        return;
                    }
                    return std::future::pending().await;
                }
                if allowed < bytes.len() || is_last {
                    return;
                }
            }
        }
    }

    /// Writes `bytes` no faster than the bandwidth limit allows.
    async fn send(&self, to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
        let Some(bytes_per_second) = self.shared.control.borrow().bytes_per_second else {
            return to.write_all(bytes).await;
        };
        let mut due = Instant::now();
        for segment in bytes.chunks(THROTTLED_SEGMENT_BYTES) {
            due += Duration::from_secs(segment.len() as u64) / bytes_per_second;
            tokio::time::sleep_until(due).await;
            to.write_all(segment).await?;
        }
        Ok(())
    }

    async fn wait_for_arrival(&self, direction: Direction, sent: Instant) {
        let side = direction as usize;
        let delay = self.shared.control.borrow().delay[side];
        if !delay.is_zero() {
            tokio::time::sleep_until(sent + delay).await;
        }
        let is_open = |now: &Control| {
            !now.blackholed && !now.stalled[side] && self.number > now.stalled_up_to
        };
        self.shared.wait_for(is_open).await;
    }

    /// Returns how many of the next `length` bytes may be forwarded before a fault triggers. If the
    /// result is less than `length`, the caller must close the connection.
    fn spend_budget(&self, direction: Direction, length: usize) -> usize {
        let mut faults = self.shared.faults();
        if direction == Direction::ToClient
            && let Some(left) = faults.frames_left
        {
            faults.frames_left = left.checked_sub(1);
            if left == 0 {
                return 0;
            }
        }
        let budget = &mut faults.bytes_left[direction as usize];
        let Some(left) = *budget else {
            return length;
        };
        *budget = left.checked_sub(length);
        left.min(length)
    }

    /// Applies faults to a frame. Malformed frames are forwarded, because some tests send them on
    /// purpose.
    fn inspect(&self, direction: Direction, is_handshake: bool, frame: &Bytes) -> Verdict {
        let verdict = match (direction, is_handshake) {
            (Direction::ToServer, true) => self.on_connect_request(frame),
            (Direction::ToClient, true) => self.on_connect_response(frame),
            (Direction::ToServer, false) => self.on_request(frame),
            (Direction::ToClient, false) => self.on_reply(frame),
        };
        verdict.unwrap_or_else(|| Verdict::Forward(raw::frame(&Body(frame))))
    }

    fn on_connect_request(&self, frame: &Bytes) -> Option<Verdict> {
        self.shared.faults().handshakes += 1;
        let control = self.shared.control.borrow();
        if control.session_timeout.is_none() && !control.expired {
            return None;
        }
        let mut request = ConnectRequest::decode(&mut Reader::new(frame, "ConnectRequest")).ok()?;
        if let Some(timeout) = control.session_timeout {
            request.timeout = i32::try_from(timeout.as_millis())
                .expect("session timeout in milliseconds fits in an i32");
        }
        if control.expired {
            // A server reports a wrong password as an expired session.
            request.passwd = SessionPassword::zero();
        }
        Some(Verdict::Forward(raw::frame(&request)))
    }

    fn on_connect_response(&self, frame: &Bytes) -> Option<Verdict> {
        let keeper = self.shared.control.borrow().keeper;
        if !self.read_only && !keeper {
            return None;
        }
        let mut reader = Reader::new(frame, "ConnectResponse");
        let mut response = ConnectResponse::decode(&mut reader).ok()?;
        response.read_only = self.read_only.then_some(true);
        if keeper {
            response.passwd = SessionPassword::zero();
        }
        Some(Verdict::Forward(raw::frame(&response)))
    }

    fn on_request(&self, frame: &Bytes) -> Option<Verdict> {
        let mut reader = Reader::new(frame, "RequestHeader");
        let RequestHeader { xid, op } = RequestHeader::decode(&mut reader).ok()?;
        let body = frame.slice(reader.position()..);
        let is_heartbeat = op == OpCode::MULTI && body == QUORUM_HEARTBEAT;
        let op = if is_heartbeat { HEARTBEAT } else { op };
        let mut faults = self.shared.faults();
        faults.requests.push(op);
        if faults.stall_at.contains(&op) && faults.stall_after > 0 {
            faults.stall_after -= 1;
        } else if faults.stall_at.contains(&op) {
            faults.stall_at.clear();
            let stall =
                |control: &mut Control| control.stalled[Direction::ToServer as usize] = true;
            self.shared.control.send_modify(stall);
        }
        if let Some(index) = faults
            .drop_replies
            .iter()
            .position(|(other, _)| *other == op)
        {
            let fault = match faults.drop_replies.remove(index) {
                (_, true) => ReplyFault::Close,
                (_, false) => ReplyFault::Drop,
            };
            self.reply_faults().push((xid, fault));
        }
        if faults.disconnect_after_reply == Some(op) {
            faults.disconnect_after_reply = None;
            self.reply_faults().push((xid, ReplyFault::CloseAfter));
        }
        let mut triggered = None;
        for (index, (other, nth, _)) in faults.disconnect_at.iter_mut().enumerate() {
            if *other == op {
                *nth = nth.saturating_sub(1);
                if *nth == 0 {
                    triggered = Some(index);
                }
            }
        }
        match triggered.map(|index| faults.disconnect_at.remove(index).2) {
            Some(RequestFate::Withheld) => return Some(Verdict::Close),
            // Close the connection when the reply arrives, because only the reply proves that the
            // server has applied the request.
            Some(RequestFate::Delivered) => self.reply_faults().push((xid, ReplyFault::Close)),
            Some(RequestFate::Deferred) => {
                faults.deferred = Some((op, body));
                return Some(Verdict::Close);
            }
            Some(RequestFate::Late) => {
                faults.late.push_back((op, body));
                return Some(Verdict::Close);
            }
            None => {}
        }
        let control = self.shared.control.borrow();
        if control.discard.is_some_and(|matches| matches(op)) {
            return Some(Verdict::Drop);
        }
        // Keeper needs no feature flag for `closeSession`, `create` to `multi`, and `auth`.
        if control.keeper && !is_heartbeat && !matches!(op.0, -11 | 1..=14 | 100) {
            return Some(Verdict::Close);
        }
        let rejection = match &control.reject {
            Some((ops, code)) if ops.contains(&op) => Some(*code),
            _ => (self.read_only && WRITES.contains(&op)).then_some(ErrorCode::NOT_READ_ONLY),
        };
        let replacement = if let Some(code) = rejection {
            // Forward a harmless read instead of the request, and later replace its reply with the
            // error. This keeps the replies in request order.
            self.reply_faults().push((xid, ReplyFault::Reject(code)));
            raw::request(xid, OpCode::EXISTS, &raw::read("/", false))
        } else if control.pre_3_6 && ADDED_IN_3_6.contains(&op) {
            raw::request(xid, UNKNOWN_OP, &Body(&body))
        } else if control.stale_sync && op == OpCode::SYNC {
            // The reply to a sync repeats the request's body.
            self.reply_faults().push((xid, ReplyFault::Succeed(body)));
            raw::request(xid, OpCode::EXISTS, &raw::read("/", false))
        } else if op != OpCode::SYNC
            && WRITES.contains(&op)
            && let Some((deferred_op, deferred_body)) = faults.deferred.take()
        {
            self.reply_faults().push((DEFERRED_XID, ReplyFault::Drop));
            let mut both = raw::request(DEFERRED_XID, deferred_op, &Body(&deferred_body));
            both.extend_from_slice(&raw::frame(&Body(frame)));
            both
        } else {
            return None;
        };
        Some(Verdict::Forward(replacement))
    }

    fn on_reply(&self, frame: &Bytes) -> Option<Verdict> {
        let mut faults = self.shared.faults();
        faults.largest_reply = faults.largest_reply.max(frame.len());
        drop(faults);
        let mut header = ReplyHeader::decode(&mut Reader::new(frame, "ReplyHeader")).ok()?;
        let mut faults = self.reply_faults();
        let index = faults.iter().position(|(xid, _)| *xid == header.xid)?;
        Some(match faults.remove(index).1 {
            ReplyFault::Drop => Verdict::Drop,
            ReplyFault::Close => Verdict::Close,
            ReplyFault::CloseAfter => Verdict::ForwardLast(raw::frame(&Body(frame))),
            ReplyFault::Succeed(body) => {
                header.err = ErrorCode::OK;
                let mut reply = BytesMut::new();
                header.encode(&mut reply);
                reply.extend_from_slice(&body);
                Verdict::Forward(raw::frame(&Body(&reply)))
            }
            ReplyFault::Reject(code) => {
                header.err = code;
                Verdict::Forward(raw::frame(&header))
            }
        })
    }

    fn reply_faults(&self) -> MutexGuard<'_, Vec<(Xid, ReplyFault)>> {
        self.reply_faults.lock()
    }
}
