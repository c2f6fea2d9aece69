//! Encoding of the connect request and decoding of its response.

use bytes::{Bytes, BytesMut};
use zk_proto::frame::{FrameDecoder, begin_frame, end_frame};
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{ConnectRequest, ConnectResponse, ReplyHeader, SessionPassword};
use zk_proto::{DecodeError, ErrorCode, SessionId, Zxid};

/// A session's id and password.
///
/// Together they grant full access to the session, so `Debug` shows only the id.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) password: SessionPassword,
}

impl Session {
    /// Returns whether ClickHouse Keeper issued this session. Keeper cannot resume a session, so it
    /// sends a password of zeros where ZooKeeper sends 16 pseudorandom bytes.
    pub(crate) fn is_on_keeper(&self) -> bool {
        self.password == SessionPassword::zero()
    }
}

/// The contents of a successful connect response.
#[derive(Debug)]
pub(crate) struct Attached {
    pub(crate) session: Session,
    pub(crate) timeout_ms: u64,
    pub(crate) read_only: bool,
}

/// The server's response to a connect request.
#[derive(Debug)]
pub(crate) enum HandshakeResult {
    /// The server accepted the handshake, and the session is established on this connection.
    Attached(Attached),
    /// The requested session has expired, was closed or never existed. The response does not
    /// distinguish these cases.
    Expired { read_only: bool },
    /// ClickHouse Keeper is not serving. The other fields of its response are meaningless.
    KeeperRefused,
    /// A read-only server cannot create a session (client-protocol, 2.6).
    NoLocalSessions,
}

/// Keeper's `KEEPER_PROTOCOL_VERSION_CONNECTION_REJECT`.
const KEEPER_REFUSAL: i32 = 42;

/// The frame decoder for connect responses.
///
/// A connect response is about 40 bytes long. If the length prefix is much larger, the peer is not
/// a ZooKeeper server.
pub(crate) const FRAME_DECODER: FrameDecoder = FrameDecoder::new(1024);

/// Returns an error message for a response that is not a ZooKeeper frame. TLS and HTTP responses
/// get a more specific message.
pub(crate) fn describe_foreign_protocol(bytes: &[u8]) -> &'static str {
    match bytes {
        // A TLS alert, sent in response to the plaintext connect request.
        [0x15, 0x03, ..] => {
            "expected a ZooKeeper handshake but received a TLS alert; this port requires TLS, so \
             configure a trust store (ZK_TLS_CA_FILE)"
        }
        [b'H', b'T', b'T', b'P', ..] => {
            "expected a ZooKeeper handshake but received an HTTP response"
        }
        _ => "expected a ZooKeeper handshake but received an oversized frame",
    }
}

/// Writes a connect request to resume `session`. If `session` is `None`, the request asks for a new
/// session.
pub(crate) fn write_request(
    out: &mut BytesMut,
    session: Option<&Session>,
    last_zxid_seen: Zxid,
    timeout_ms: i32,
    allow_read_only: bool,
) {
    let mark = begin_frame(out);
    ConnectRequest {
        protocol_version: 0,
        last_zxid_seen,
        timeout: timeout_ms,
        session_id: session.map_or(SessionId(0), |session| session.id),
        passwd: session.map_or_else(SessionPassword::zero, |session| session.password.clone()),
        read_only: Some(allow_read_only),
    }
    .encode(out);
    end_frame(out, mark);
}

pub(crate) fn read_response(frame: &Bytes) -> Result<HandshakeResult, DecodeError> {
    // No connect response is as short as a reply header.
    let mut reader = Reader::new(frame, "ReplyHeader");
    if ReplyHeader::decode(&mut reader)?.err == ErrorCode::NOT_READ_ONLY
        && reader.position() == frame.len()
    {
        return Ok(HandshakeResult::NoLocalSessions);
    }
    let response = ConnectResponse::decode(&mut Reader::new(frame, "ConnectResponse"))?;
    if response.protocol_version == KEEPER_REFUSAL {
        return Ok(HandshakeResult::KeeperRefused);
    }
    // Servers before 3.4 omit the read-only flag.
    let read_only = response.read_only.unwrap_or(false);
    let timeout_ms = match u64::try_from(response.timeout) {
        Ok(0) | Err(_) => return Ok(HandshakeResult::Expired { read_only }),
        Ok(timeout_ms) => timeout_ms,
    };
    // Copy the password so that the session does not keep the receive buffer alive.
    let password = Bytes::copy_from_slice(response.passwd.as_bytes());
    Ok(HandshakeResult::Attached(Attached {
        session: Session {
            id: response.session_id,
            password: password.into(),
        },
        timeout_ms,
        read_only,
    }))
}
