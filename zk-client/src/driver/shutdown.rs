//! A best-effort attempt to close the session after the client's runtime has shut down.
//!
//! The driver passes its final outgoing bytes, which end with the close request, to this module.
//! The bytes are written as is, without blocking.
//!
//! Closing the session releases its ephemeral nodes and locks. However, other tasks keep running
//! until their next await point and may still rely on those locks. The write is therefore deferred
//! until the last of the client's [guards](super::guards) is dropped.
//!
//! The server may never read the close request if the connection closes too early. Apache ZooKeeper
//! reads requests one at a time and drops a connection as soon as it fails to deliver a reply. In a
//! test with twenty requests in flight at process exit, the server read only a few of them and
//! never reached the close request. If replies are outstanding, the client therefore keeps the
//! connection open until the server closes it, or until a short process-wide grace period ends.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use tokio::io::AsyncWrite;

use super::stream::{Stream, Transport};
use crate::sync::Mutex;

/// How long connections are kept open at runtime shutdown. All clients in the process share this
/// time budget.
const GRACE_PERIOD: Duration = Duration::from_millis(100);
/// How long after the start of a grace period other runtime shutdowns still share that period. A
/// later shutdown starts a new grace period.
const GRACE_PERIOD_REUSE_WINDOW: Duration = Duration::from_secs(1);

/// The last bytes to send before disconnecting, and the connection to send them on. The bytes end
/// with the `closeSession` request.
pub(super) struct FinalWrite {
    stream: DetachedStream,
    bytes: BytesMut,
    /// Whether earlier requests are still waiting for replies.
    replies_outstanding: bool,
}

/// A connection that has been detached from the runtime so that it can be used after the runtime
/// shuts down.
enum DetachedStream {
    Tcp(std::net::TcpStream),
    Custom(Box<dyn Transport>),
}

impl FinalWrite {
    /// Detaches `stream` from the runtime.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be deregistered from the runtime.
    pub(super) fn new(
        stream: Stream,
        bytes: BytesMut,
        replies_outstanding: bool,
    ) -> io::Result<Self> {
        let detached = match stream {
            Stream::Tcp(stream) => DetachedStream::Tcp(stream.into_std()?),
            Stream::Custom(stream) => DetachedStream::Custom(stream),
        };
        Ok(Self {
            stream: detached,
            bytes,
            replies_outstanding,
        })
    }

    /// Writes the bytes and closes the connection.
    pub(super) fn send(mut self) {
        // Start the grace period lazily, so that a failed write does not use up time that all
        // connections share.
        let grace_deadline = || {
            self.replies_outstanding
                .then(|| shared_grace_deadline(Instant::now()))
        };
        // A custom stream may panic when used without its runtime. If the runtime is being dropped
        // during unwinding, a second panic would abort the process.
        let result = catch_unwind(AssertUnwindSafe(|| match self.stream {
            DetachedStream::Tcp(stream) => write_tcp(stream, &self.bytes, grace_deadline),
            DetachedStream::Custom(stream) => write_custom(stream, &mut self.bytes, grace_deadline),
        }));
        match result.unwrap_or_else(|_| Err(io::Error::other("the stream panicked"))) {
            Ok(()) => tracing::debug!("runtime shut down; sent the session close request"),
            Err(error) => tracing::warn!(
                %error,
                "failed to close the session at runtime shutdown; it will expire after the session \
                 timeout"
            ),
        }
    }
}

fn write_tcp(
    mut stream: std::net::TcpStream,
    bytes: &[u8],
    grace_deadline: impl FnOnce() -> Option<Instant>,
) -> io::Result<()> {
    // Tokio leaves the socket in non-blocking mode, so this write does not block.
    stream.write_all(bytes)?;
    stream.shutdown(Shutdown::Write)?;
    // Drain the receive buffer: closing a socket with unread data resets the connection.
    let mut unread = [0; 4096];
    while matches!(stream.read(&mut unread), Ok(1..)) {}
    if let Some(deadline) = grace_deadline() {
        stream.set_nonblocking(false)?;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                break;
            }
            stream.set_read_timeout(Some(remaining))?;
            if !matches!(stream.read(&mut unread), Ok(1..)) {
                break;
            }
        }
    }
    Ok(())
}

/// Returns the end of the current grace period. Starts a new grace period if the previous one began
/// at least `GRACE_PERIOD_REUSE_WINDOW` ago.
fn shared_grace_deadline(now: Instant) -> Instant {
    static STARTED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let mut started_at = STARTED_AT.lock();
    let shared = started_at.filter(|started_at| {
        now.saturating_duration_since(*started_at) < GRACE_PERIOD_REUSE_WINDOW
    });
    *started_at.insert(shared.unwrap_or(now)) + GRACE_PERIOD
}

/// Writes `bytes` to a custom stream without blocking. Fails if a write or flush returns `Pending`,
/// because there is no task left to wake.
fn write_custom(
    mut stream: Box<dyn Transport>,
    bytes: &mut BytesMut,
    grace_deadline: impl FnOnce() -> Option<Instant>,
) -> io::Result<()> {
    let cx = &mut Context::from_waker(Waker::noop());
    while !bytes.is_empty() {
        match Pin::new(&mut stream).poll_write(cx, bytes)? {
            Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
            Poll::Ready(count) => bytes.advance(count),
            Poll::Pending => return Err(io::ErrorKind::WouldBlock.into()),
        }
    }
    // A TLS stream may still be buffering the bytes.
    match Pin::new(&mut stream).poll_flush(cx)? {
        Poll::Ready(()) => {}
        Poll::Pending => return Err(io::ErrorKind::WouldBlock.into()),
    }
    // The bytes are already flushed, so a failed shutdown is harmless.
    let _ = Pin::new(&mut stream).poll_shutdown(cx);
    if let Some(deadline) = grace_deadline() {
        // Without a runtime there are no readiness events to signal that the server has closed the
        // connection, so wait out the whole grace period.
        while let Some(remaining) = deadline.checked_duration_since(Instant::now())
            && !remaining.is_zero()
        {
            std::thread::park_timeout(remaining);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use testkit::wait::WAIT_TIMEOUT;

    use super::*;

    #[test]
    fn client_drains_replies_until_server_closes_tcp_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.set_nonblocking(true).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        server.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        server.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let grace_deadline = || Some(Instant::now() + WAIT_TIMEOUT);
        let closing = std::thread::spawn(move || write_tcp(client, b"close", grace_deadline));

        assert_eq!(io::read_to_string(&mut server).unwrap(), "close");
        // This write is larger than the socket buffers, so it fails unless the client keeps
        // reading.
        server.write_all(&vec![0; 32 << 20]).unwrap();
        assert!(!closing.is_finished());
        drop(server);
        closing.join().unwrap().unwrap();
    }

    #[test]
    fn grace_period_is_shared_by_connections_that_close_together() {
        let start = Instant::now() + Duration::from_secs(3600);
        let after = |ms| start + Duration::from_millis(ms);
        assert_eq!(shared_grace_deadline(start), after(100));
        assert_eq!(shared_grace_deadline(after(90)), after(100));
        assert_eq!(shared_grace_deadline(after(999)), after(100));
        assert_eq!(shared_grace_deadline(after(1_000)), after(1_100));
    }
}
