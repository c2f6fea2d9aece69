//! Closes a session from another connection, as Curator's tests do. For demonstrations only.

use std::io;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, InvalidInput, UnexpectedEof};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use zk_proto::frame::{DEFAULT_MAX_FRAME_BYTES, FrameDecoder, begin_frame, end_frame};
use zk_proto::jute::{Decode as _, Encode, Reader};
use zk_proto::session::{ConnectRequest, ConnectResponse, ReplyHeader, RequestHeader};
use zk_proto::{ErrorCode, OpCode, Xid, Zxid};
use zk_recipes::zk_client::__private::ClientExt as _;
use zk_recipes::zk_client::{Client, DEFAULT_PORT};

/// How long to spend trying to kill the session on one server before moving on to the next.
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Kills the session of `client` by resuming it on a new connection and then closing it.
///
/// `hosts` is a connect string, whose servers are tried in order.
///
/// # Errors
///
/// If the attempt fails on every server, returns the error from the last server.
///
/// # Cancellation
///
/// If the future is dropped, the session may or may not have been closed.
pub async fn kill(hosts: &str, client: &Client) -> io::Result<()> {
    let (session_id, passwd) = client
        .session_credentials()
        .ok_or_else(|| io::Error::other("no session to kill"))?;
    let takeover = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: Zxid(0),
        timeout: 10_000,
        session_id,
        passwd,
        read_only: Some(false),
    };
    let mut result = Err(io::Error::other("no hosts given"));
    for host in hosts.split('/').next().unwrap_or_default().split(',') {
        result = timeout(TIMEOUT, close_on(host, &takeover))
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()));
        if result.is_ok() {
            break;
        }
    }
    result
}

async fn close_on(host: &str, takeover: &ConnectRequest) -> io::Result<()> {
    // The client that owns the session reconnects immediately and can take the session back at any
    // point, so retry until the session is closed.
    loop {
        match try_close(host, takeover).await {
            Ok(true) => return Ok(()),
            Err(error) if !matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) => {
                return Err(error);
            }
            Ok(false) | Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

/// Makes one attempt to close the session. Returns `true` if the server confirms that the session
/// no longer exists.
async fn try_close(host: &str, takeover: &ConnectRequest) -> io::Result<bool> {
    let mut stream = match TcpStream::connect(host).await {
        // `host` does not include a port, so use the default port.
        Err(error) if error.kind() == InvalidInput => {
            TcpStream::connect((host, DEFAULT_PORT)).await?
        }
        stream => stream?,
    };
    let reply = call(&mut stream, takeover).await?;
    let reply = ConnectResponse::decode(&mut Reader::new(&reply, "ConnectResponse"));
    // A timeout of zero means that the session no longer exists.
    if reply.map_err(io::Error::other)?.timeout <= 0 {
        return Ok(true);
    }
    let close = RequestHeader {
        xid: Xid(1),
        op: OpCode::CLOSE_SESSION,
    };
    let reply = call(&mut stream, &close).await?;
    let reply = ReplyHeader::decode(&mut Reader::new(&reply, "ReplyHeader"));
    Ok(reply.map_err(io::Error::other)?.err == ErrorCode::OK)
}

/// Sends a request frame and returns the next frame received.
async fn call(stream: &mut TcpStream, request: &impl Encode) -> io::Result<Bytes> {
    let mut buffer = BytesMut::new();
    let mark = begin_frame(&mut buffer);
    request.encode(&mut buffer);
    end_frame(&mut buffer, mark);
    stream.write_all_buf(&mut buffer).await?;
    let decoder = FrameDecoder::new(DEFAULT_MAX_FRAME_BYTES);
    loop {
        if let Some(frame) = decoder.decode(&mut buffer).map_err(io::Error::other)? {
            return Ok(frame);
        }
        if stream.read_buf(&mut buffer).await? == 0 {
            return Err(UnexpectedEof.into());
        }
    }
}
