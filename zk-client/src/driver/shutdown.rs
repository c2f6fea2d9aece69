//! The last bytes on a connection whose runtime is gone: written at once or not at all. Knows no frame.
//!
//! They end the session, and with it what hangs on it. Where that is still in use, by a task that has not come to an await
//! point since the runtime was told to end, they wait for the last [`SessionGuard`].
//!
//! A server may not read them if the connection ends too early. Apache ZooKeeper reads requests one by one, and gives a
//! connection up at the first answer that it cannot deliver: of twenty requests that were under way when a process ended it
//! read a handful, and never the goodbye behind them. So where answers are outstanding, and only there, the connection
//! is held until the server has ended it, for a moment that all connections of the process share.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use tokio::io::AsyncWrite;

use super::transport::{Stream, Transport};

/// How long all connections of a process are held together, when a runtime ends.
const GRACE_PERIOD: Duration = Duration::from_millis(100);
/// Runtimes that end further apart have a moment each.
const GRACE_PERIOD_REUSE_WINDOW: Duration = Duration::from_secs(1);

/// What is to be written last, and where.
pub(super) struct FinalWrite {
    stream: DetachedStream,
    bytes: BytesMut,
    /// The server still owes answers to earlier requests.
    replies_outstanding: bool,
}

/// A connection in which the runtime, which may be gone, has no part any more.
enum DetachedStream {
    Tcp(std::net::TcpStream),
    Custom(Box<dyn Transport>),
}

impl FinalWrite {
    /// # Errors
    /// When the runtime does not give the socket back.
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

    /// Writes it, and ends the connection.
    fn send(mut self) {
        // Lazy, so that a failed write does not use up the grace period that all connections share.
        let grace_deadline = || {
            self.replies_outstanding
                .then(|| shared_grace_deadline(Instant::now()))
        };
        // A stream of the user's own may not bear to be used here, and a panic while another one ends the runtime would end
        // the process.
        let result = catch_unwind(AssertUnwindSafe(|| match self.stream {
            DetachedStream::Tcp(stream) => write_tcp(stream, &mut self.bytes, grace_deadline),
            DetachedStream::Custom(stream) => write_custom(stream, &mut self.bytes, grace_deadline),
        }));
        match result.unwrap_or_else(|_| Err(io::Error::other("the stream panicked"))) {
            Ok(()) => tracing::debug!("the runtime is gone; the server is told"),
            Err(error) => tracing::warn!(
                %error,
                "the runtime is gone, and the server could not be told: the session ends by its timeout"
            ),
        }
    }
}

/// Who uses what hangs on the session, and the farewell that waits for them.
#[derive(Default)]
pub(crate) struct GuardRegistry(Mutex<RegistryState>);

#[derive(Default)]
struct RegistryState {
    guard_count: usize,
    final_write: Option<FinalWrite>,
}

impl GuardRegistry {
    /// Says farewell now, or when the last use ends.
    pub(super) fn send_when_unguarded(&self, final_write: FinalWrite) {
        let mut state = self.lock();
        if state.guard_count > 0 {
            tracing::debug!(
                "the runtime is gone; the server is told when nobody uses the session any more"
            );
            state.final_write = Some(final_write);
            return;
        }
        drop(state);
        final_write.send();
    }

    /// The lock guards a count that no panic leaves half changed.
    fn lock(&self) -> MutexGuard<'_, RegistryState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for GuardRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Uses")
            .field(&self.lock().guard_count)
            .finish()
    }
}

/// Something that hangs on the session is in use. From [`Client::session_guard`](crate::Client::session_guard).
#[derive(Debug)]
#[must_use = "the use ends when this is dropped"]
pub struct SessionGuard(Arc<GuardRegistry>);

impl SessionGuard {
    pub(crate) fn new(registry: &Arc<GuardRegistry>) -> Self {
        registry.lock().guard_count += 1;
        Self(Arc::clone(registry))
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.guard_count -= 1;
        let final_write = match state.guard_count {
            0 => state.final_write.take(),
            _ => None,
        };
        drop(state);
        if let Some(final_write) = final_write {
            final_write.send();
        }
    }
}

fn write_tcp(
    mut stream: std::net::TcpStream,
    bytes: &mut BytesMut,
    grace_deadline: impl FnOnce() -> Option<Instant>,
) -> io::Result<()> {
    // It does not block: the runtime made it so.
    while !bytes.is_empty() {
        match stream.write(bytes)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            count => bytes.advance(count),
        }
    }
    stream.shutdown(Shutdown::Write)?;
    // What was received and not read would turn the end of the connection into a reset.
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

/// The end of the moment that all connections share which end now.
fn shared_grace_deadline(now: Instant) -> Instant {
    static STARTED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let mut started_at = STARTED_AT.lock().unwrap_or_else(PoisonError::into_inner);
    let shared = started_at.filter(|started_at| {
        now.saturating_duration_since(*started_at) < GRACE_PERIOD_REUSE_WINDOW
    });
    *started_at.insert(shared.unwrap_or(now)) + GRACE_PERIOD
}

/// Streams of the user's own are asked once, by nobody who could be woken.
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
    // Streams that encrypt may still hold what they took.
    match Pin::new(&mut stream).poll_flush(cx)? {
        Poll::Ready(()) => {}
        Poll::Pending => return Err(io::ErrorKind::WouldBlock.into()),
    }
    // Whether or not the end arrives, the bytes before it do.
    let _ = Pin::new(&mut stream).poll_shutdown(cx);
    if let Some(deadline) = grace_deadline() {
        // When the server has ended it cannot be seen: a runtime that is gone tells nobody that there is something to read.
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
    fn tcp_stream_drains_replies_until_server_closes() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.set_nonblocking(true).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        server.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        server.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let grace_deadline = || Some(Instant::now() + WAIT_TIMEOUT);
        let closing =
            std::thread::spawn(move || write_tcp(client, &mut "close".into(), grace_deadline));

        assert_eq!(io::read_to_string(&mut server).unwrap(), "close");
        // More than the socket buffers take, so this fails unless the client keeps reading.
        server.write_all(&vec![0; 32 << 20]).unwrap();
        assert!(!closing.is_finished());
        drop(server);
        closing.join().unwrap().unwrap();
    }

    #[test]
    fn connections_closing_together_share_grace_period() {
        let start = Instant::now() + Duration::from_secs(3600);
        let after = |ms| start + Duration::from_millis(ms);
        assert_eq!(shared_grace_deadline(start), after(100));
        assert_eq!(shared_grace_deadline(after(90)), after(100));
        assert_eq!(shared_grace_deadline(after(999)), after(100));
        assert_eq!(shared_grace_deadline(after(1_000)), after(1_100));
    }
}
