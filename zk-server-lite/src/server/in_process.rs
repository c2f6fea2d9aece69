//! In-process client connections.
//!
//! These connections do not use a TCP port, and they work while tokio's time is paused.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

use crate::server::runtime::shared::Shared;
use crate::sync::Mutex;

/// The buffer size for each direction of a connection.
const DUPLEX_BUFFER_BYTES: usize = 64 << 10;

/// The client side of an in-process connection.
///
/// Returned by [`ZkServer::connect_duplex`](crate::ZkServer::connect_duplex).
///
/// The stream also works while tokio's time is paused. In that case, each write blocks until the
/// server has replied, so that a timeout cannot fire before the reply arrives.
pub struct InProcessStream {
    stream: DuplexStream,
    server: Weak<Shared>,
}

/// The `Debug` output omits the buffered bytes, because they may contain credentials.
impl std::fmt::Debug for InProcessStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InProcessStream").finish_non_exhaustive()
    }
}

impl InProcessStream {
    /// Connects to a server. If the server has stopped or refuses the connection, reads return EOF.
    pub(super) fn open(server: &Weak<Shared>) -> Self {
        let (stream, server_end) = tokio::io::duplex(DUPLEX_BUFFER_BYTES);
        if let Some(shared) = server.upgrade()
            && !shared.hooks.should_refuse_connection()
            && !shared.shutdown.token().is_cancelled()
        {
            shared.poll_waker.add_pipe(server_end);
        }
        Self {
            stream,
            server: Weak::clone(server),
        }
    }

    fn quiesce(&self) {
        if let Some(server) = self.server.upgrade() {
            server.quiesce();
        }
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
        if let Some(server) = self.server.upgrade() {
            server.sync_clock();
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        if written.is_ready() {
            self.quiesce();
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.quiesce();
        result
    }
}

/// A handle to the currently running server, used to open in-process connections.
///
/// When the server restarts, the handle is updated to refer to the new instance.
#[derive(Debug, Clone, Default)]
pub(crate) struct CurrentServer(Arc<Mutex<Weak<Shared>>>);

impl CurrentServer {
    /// Directs new connections to `server`.
    pub(super) fn set(&self, server: &Arc<Shared>) {
        *self.0.lock() = Arc::downgrade(server);
    }

    /// Connects to the currently running server.
    ///
    /// # Errors
    ///
    /// Returns `ConnectionRefused` if no server is running.
    pub(crate) fn connect(&self) -> io::Result<InProcessStream> {
        let server = self.0.lock();
        if server.strong_count() == 0 {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(InProcessStream::open(&server))
    }
}
