//! In-process client connections.
//!
//! These connections do not use a TCP port, and they work while tokio's time is paused.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

use crate::config::ClientPorts;
use crate::net::client::accept::connectable;
use crate::runtime::clock::TimeSource;
use crate::runtime::shared::Shared;
use crate::sync::Mutex;

/// The buffer size for each direction of a connection.
const DUPLEX_BUFFER_BYTES: usize = 64 << 10;

/// The client side of an in-process connection.
///
/// Returned by [`ZkServer::connect_duplex`](crate::ZkServer::connect_duplex) and by connectors.
///
/// A write fails with [`io::ErrorKind::Unsupported`] if the caller and the server use
/// [different clocks](crate::ZkServer#paused-time). Once the server is dropped, writes are discarded
/// and reads return EOF.
pub struct InProcessStream {
    stream: DuplexStream,
    time: TimeSource,
    is_server_dropped: Arc<AtomicBool>,
}

/// The `Debug` output omits the buffered bytes, because they may contain credentials.
impl std::fmt::Debug for InProcessStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InProcessStream").finish_non_exhaustive()
    }
}

impl InProcessStream {
    /// Connects to a server. If the server has stopped or refuses the connection, reads return EOF.
    pub(super) fn open(shared: &Shared) -> Self {
        let (stream, server_end) = tokio::io::duplex(DUPLEX_BUFFER_BYTES);
        if !shared.hooks.should_refuse_connection() && !shared.shutdown.token().is_cancelled() {
            shared.poll_waker.add_pipe(server_end);
        }
        Self {
            stream,
            time: shared.clock.source.clone(),
            is_server_dropped: Arc::clone(&shared.hooks.is_dropped),
        }
    }

    /// Cuts the connection in two, and returns the streams to the client and to the server. The
    /// caller must relay the data between them.
    pub(crate) fn intercept(&mut self) -> (DuplexStream, DuplexStream) {
        let (stream, to_client) = tokio::io::duplex(DUPLEX_BUFFER_BYTES);
        (to_client, std::mem::replace(&mut self.stream, stream))
    }
}

impl AsyncRead for InProcessStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for InProcessStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // A test that ends drops its server before its clients send `closeSession`. An error would
        // make them warn about a session that ended with the server.
        if self.is_server_dropped.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(bytes.len()));
        }
        self.time.check_caller()?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// A handle to the currently running server, used to open in-process connections.
///
/// When the server restarts, the handle is updated to refer to the new instance.
#[derive(Debug, Clone, Default)]
pub(crate) struct CurrentServer {
    server: Arc<Mutex<Weak<Shared>>>,
    /// Each instance's [`Shared::client_ports`]. It keeps its value while the server is stopped.
    pub(super) client_ports: Arc<Mutex<ClientPorts>>,
}

impl CurrentServer {
    /// Directs new connections to `server`.
    pub(super) fn set(&self, server: &Arc<Shared>) {
        *self.server.lock() = Arc::downgrade(server);
    }

    /// Returns the address that TCP clients connect to, if there is one.
    pub(crate) fn addr(&self) -> Option<SocketAddr> {
        self.client_ports.lock().main().map(connectable)
    }

    /// Connects to the currently running server.
    ///
    /// # Errors
    ///
    /// Returns `ConnectionRefused` if no server is running, and `Unsupported` if the caller uses
    /// another clock.
    pub(crate) fn connect(&self) -> io::Result<InProcessStream> {
        let server = self.server.lock().upgrade();
        let server = server.ok_or(io::ErrorKind::ConnectionRefused)?;
        server.clock.source.check_caller()?;
        Ok(InProcessStream::open(&server))
    }
}
