//! Closes a session from another connection, as Curator's tests do. For demonstrations only.

use std::io;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, InvalidInput, UnexpectedEof};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zk_client::{DEFAULT_PORT, SessionId};
use zk_proto::frame::{DEFAULT_MAX_FRAME, FrameDecoder, begin_frame, end_frame};
use zk_proto::jute::{Decode as _, Encode, Reader};
use zk_proto::session::{ConnectRequest, ConnectResponse, Password, RequestHeader};
use zk_proto::{OpCode, Xid, Zxid};

/// Takes the session over on the first reachable server in `hosts` (each `host` or `host:port`),
/// and closes it.
///
/// # Errors
///
/// If no server is reachable, or its reply is invalid.
///
/// # Cancellation
///
/// The session may or may not be closed.
pub async fn session(hosts: &str, session_id: SessionId, passwd: Password) -> io::Result<()> {
    let takeover = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: Zxid(0),
        timeout: 10_000,
        session_id,
        passwd,
        read_only: Some(false),
    };
    let close = RequestHeader {
        xid: Xid(1),
        op: OpCode::CLOSE_SESSION,
    };
    loop {
        let mut stream = connect(hosts).await?;
        let attempt = async {
            let reply = call(&mut stream, &takeover).await?;
            let reply = ConnectResponse::decode(&mut Reader::new(&reply, "ConnectResponse"));
            // A timeout of zero means that the session no longer exists.
            if reply.map_err(io::Error::other)?.timeout > 0 {
                call(&mut stream, &close).await?;
            }
            io::Result::Ok(())
        };
        match attempt.await {
            // The session's client has taken it back.
            Err(error) if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) => {}
            result => return result,
        }
    }
}

async fn connect(hosts: &str) -> io::Result<TcpStream> {
    let mut result = Err(io::Error::other("no hosts given"));
    for host in hosts.split(',') {
        result = match TcpStream::connect(host).await {
            Err(error) if error.kind() == InvalidInput => {
                TcpStream::connect((host, DEFAULT_PORT)).await
            }
            result => result,
        };
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Sends one frame and returns the next one received.
async fn call(stream: &mut TcpStream, request: &impl Encode) -> io::Result<Bytes> {
    let mut buffer = BytesMut::new();
    let mark = begin_frame(&mut buffer);
    request.encode(&mut buffer);
    end_frame(&mut buffer, mark);
    stream.write_all_buf(&mut buffer).await?;
    let decoder = FrameDecoder::new(DEFAULT_MAX_FRAME);
    loop {
        if let Some(frame) = decoder.decode(&mut buffer).map_err(io::Error::other)? {
            return Ok(frame);
        }
        if stream.read_buf(&mut buffer).await? == 0 {
            return Err(UnexpectedEof.into());
        }
    }
}
