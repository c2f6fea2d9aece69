//! A plaintext gateway to a server that requires TLS and SASL.
//!
//! The fault proxy and the raw client parse plaintext frames. The gateway does TLS and logs in on
//! their behalf, so that the same tests can run on a secured server.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use zk_auth::sasl::{Initiator, Login, Port, Service};
use zk_client::{ClientConfig, Transport};
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::{Decode as _, Encode as _, Reader};
use zk_proto::session::{ConnectResponse, ReplyHeader, RequestHeader, SaslRequest, SaslResponse};
use zk_proto::{OpCode, Xid};

use super::Members;

/// A listener that forwards to one secured server. Dropping it closes all its connections.
#[derive(Debug)]
pub(super) struct Gateway {
    addr: SocketAddr,
    _stop_tx: oneshot::Sender<()>,
}

/// Starts a gateway for each member, and replaces the member's address with the gateway's. The
/// client settings are unchanged, so they bypass the gateway.
pub(super) fn in_front_of(mut members: Members) -> Result<(Members, Vec<Gateway>), String> {
    let mut gateways = Vec::new();
    for (addr, config) in &mut members {
        let gateway = Gateway::start(config.clone()).map_err(|error| error.to_string())?;
        *addr = gateway.addr;
        gateways.push(gateway);
    }
    Ok((members, gateways))
}

impl Gateway {
    /// Starts a gateway to the server that `config` describes, on a dedicated thread.
    fn start(config: ClientConfig) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let (addr, upstream) = (listener.local_addr()?, config);
        let serve = async move {
            let listener = TcpListener::from_std(listener)?;
            // A failure closes the connection, which is all that a client would see of it.
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, upstream.clone()));
            }
            io::Result::Ok(())
        };
        let (_stop_tx, stop_rx) = oneshot::channel();
        runtime.spawn(serve);
        std::thread::Builder::new().spawn(move || runtime.block_on(stop_rx))?;
        Ok(Self { addr, _stop_tx })
    }
}

async fn forward(mut client: TcpStream, config: ClientConfig) -> io::Result<()> {
    client.set_nodelay(true)?;
    let builder = config.builder().map_err(io::Error::other)?;
    let mut server = builder.open(&builder.hosts()[0]).await?;
    // A four-letter word starts with a letter, and a connect request with a zero.
    let mut first = [0xff];
    client.peek(&mut first).await?;
    if first == [0] {
        server.write_all(&read_frame(&mut client).await?).await?;
        server.flush().await?;
        let frame = read_frame(&mut server).await?;
        let response = ConnectResponse::decode(&mut Reader::new(&frame.slice(4..), "Connect"))
            .map_err(io::Error::other)?;
        if response.timeout > 0 {
            log_in(&mut server, &config).await?;
        }
        client.write_all(&frame).await?;
    }
    tokio::io::copy_bidirectional(&mut client, &mut server)
        .await
        .map(drop)
}

async fn log_in(server: &mut Box<dyn Transport>, config: &ClientConfig) -> io::Result<()> {
    let sasl = config.sasl.clone().unwrap_or_default();
    let (user, password) = sasl
        .user
        .zip(sasl.password)
        .ok_or(io::ErrorKind::InvalidInput)?;
    let password = password.expose_secret().into();
    let initiator = Initiator::new(
        &Login::DigestMd5 { user, password },
        Port::Client,
        Service::default(),
    );
    let started = initiator.and_then(|initiator| initiator.start_blocking("localhost"));
    let (mut exchange, first) = started.map_err(io::Error::other)?;
    let mut next = Some(first);
    while let Some(token) = next {
        let (token, mut out) = (Bytes::from(token).into(), BytesMut::new());
        let mark = begin_frame(&mut out);
        RequestHeader {
            xid: Xid(1),
            op: OpCode::SASL,
        }
        .encode(&mut out);
        SaslRequest { token }.encode(&mut out);
        end_frame(&mut out, mark);
        server.write_all(&out).await?;
        server.flush().await?;
        let mut frame = read_frame(server).await?;
        frame.advance(4);
        let mut reader = Reader::new(&frame, "SaslResponse");
        let reply =
            ReplyHeader::decode(&mut reader).and_then(|_| SaslResponse::decode(&mut reader));
        let token = reply.map_err(io::Error::other)?.token;
        next = exchange
            .step(token.0.as_deref())
            .map_err(io::Error::other)?;
    }
    Ok(())
}

/// Reads one frame, including its length prefix.
async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let len = stream.read_u32().await?;
    let mut frame = len.to_be_bytes().to_vec();
    stream.take(len.into()).read_to_end(&mut frame).await?;
    Ok(frame.into())
}
