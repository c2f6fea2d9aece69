//! Accepts HTTP connections and enforces their limits.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use zk_auth::tls::rustls::Error;
use zk_auth::tls::{Side, explain};

use super::peer::{Flags, Peer};
use super::routes::{Port, Router};
use super::stream::{LastActive, Stream};
use super::tls::{Https, Io};
use crate::net::client::accept::is_connection_error;
use crate::net::descriptors::FdLimit;
use crate::runtime::closed_port::Listener;

/// The maximum number of connections per port.
const MAX_CONNECTIONS: usize = 64;
/// The size of a connection's buffers, and therefore the limit for a request's headers.
const MAX_BUFFER_BYTES: usize = 16 << 10;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

struct Connection {
    ip: IpAddr,
    flags: Arc<Flags>,
    last_active: LastActive,
    task: JoinHandle<()>,
}

pub(super) async fn run(
    listener: Listener<TcpListener>,
    port: Port,
    https: Option<Https>,
    router: Arc<Router>,
) {
    let shared = &router.shared;
    let _guard = shared.shutdown.panic_guard("HTTP listener");
    let should_log = |kind| shared.log_limiter.should_log(kind, shared.clock.now());
    let mut connections: Vec<Connection> = Vec::new();
    loop {
        let (socket, peer) = match listener.0.accept().await {
            Ok(accepted) => accepted,
            Err(error) if is_connection_error(&error) => continue,
            Err(error) => {
                if should_log("HTTP accept failure") {
                    tracing::warn!(%error, "failed to accept an HTTP connection; retrying");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        connections.retain(|connection| !connection.task.is_finished());
        // Make room instead of refusing, or idle connections could lock out health probes.
        let is_out_of_fds = !FdLimit::current().has_free_fd((&socket).into());
        let counted = connections
            .iter()
            .filter(|connection| !connection.flags.is_waiting.load(Ordering::Relaxed));
        if is_out_of_fds || counted.count() >= MAX_CONNECTIONS {
            if should_log("HTTP connection limit") {
                tracing::warn!(%peer, is_out_of_fds, "too many HTTP connections; closing one");
            }
            // One connection may use a reserved descriptor, so that a full server passes probes.
            evict(&mut connections).await;
        }
        let stream = Stream::new(socket, shared.config.http.idle_timeout);
        let peer = Peer {
            address: peer,
            tls: None,
            flags: Arc::default(),
        };
        connections.push(Connection {
            flags: Arc::clone(&peer.flags),
            ip: peer.address.ip(),
            last_active: stream.last_active(),
            task: tokio::spawn(serve(
                stream,
                peer,
                port,
                https.clone(),
                Arc::clone(&router),
            )),
        });
        tokio::task::yield_now().await;
    }
}

/// Closes the least recently active connection of the address that has the most, sparing those
/// that have logged in or are waiting to.
async fn evict(connections: &mut Vec<Connection>) {
    let victim = (0..connections.len()).max_by_key(|&index| {
        let connection = &connections[index];
        let from_same_ip = connections.iter().filter(|other| other.ip == connection.ip);
        (
            !connection.flags.is_authorized.load(Ordering::Relaxed),
            !connection.flags.is_waiting.load(Ordering::Relaxed),
            from_same_ip.count(),
            Reverse(*connection.last_active.lock()),
        )
    });
    if let Some(index) = victim {
        let task = connections.swap_remove(index).task;
        task.abort();
        // Wait until the socket is closed. The result is the cancellation.
        let _ = task.await;
    }
}

async fn serve(
    stream: Stream,
    mut peer: Peer,
    port: Port,
    https: Option<Https>,
    router: Arc<Router>,
) {
    let (shared, address) = (&router.shared, peer.address);
    let idle_timeout = shared.config.http.idle_timeout;
    let stream: Box<dyn Io> = match https {
        None => Box::new(stream),
        Some(https) => match tokio::time::timeout(idle_timeout, https.accept(stream)).await {
            Ok(Ok((stream, session))) => {
                peer.tls = session;
                stream
            }
            Ok(Err(error)) => {
                if let Some(error) = error.get_ref().and_then(|error| error.downcast_ref())
                    && (shared.log_limiter).should_log("HTTPS failure", shared.clock.now())
                {
                    let reason = match error {
                        Error::InvalidMessage(_) => "the client must use https://".to_owned(),
                        Error::NoCertificatesPresented => {
                            "the client sent no certificate".to_owned()
                        }
                        error => explain(error, Side::Server),
                    };
                    tracing::warn!(peer = %address, "HTTPS handshake failed: {reason}");
                }
                return;
            }
            Err(_) => return tracing::debug!(peer = %address, "HTTPS handshake timed out"),
        },
    };
    let (router, peer) = (&router, &peer);
    let service =
        service_fn(|request| async move { Ok::<_, !>(router.handle(port, peer, request).await) });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(idle_timeout)
        .max_buf_size(MAX_BUFFER_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(peer = %address, %error, "closed an HTTP connection");
    }
}
