//! The last bytes on a connection whose runtime is gone: written at once or not at all. Knows no frame.
//!
//! They end the session, and with it what hangs on it. Where that is still in use, by a task that has not come to an await
//! point since the runtime was told to end, they wait for the last [`SessionUse`].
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
const LONGEST_HOLD: Duration = Duration::from_millis(100);
/// Runtimes that end further apart have a moment each.
const APART: Duration = Duration::from_secs(1);

/// What is to be written last, and where.
pub(super) struct Farewell {
    to: Peer,
    last: BytesMut,
    /// The server still owes answers to earlier requests.
    outstanding: bool,
}

/// A connection in which the runtime, which may be gone, has no part any more.
enum Peer {
    Tcp(std::net::TcpStream),
    Custom(Box<dyn Transport>),
}

impl Farewell {
    /// # Errors
    /// When the runtime does not give the socket back.
    pub(super) fn new(stream: Stream, last: BytesMut, outstanding: bool) -> io::Result<Self> {
        let to = match stream {
            Stream::Tcp(stream) => Peer::Tcp(stream.into_std()?),
            Stream::Custom(stream) => Peer::Custom(stream),
        };
        Ok(Self {
            to,
            last,
            outstanding,
        })
    }

    /// Writes it, and ends the connection.
    fn say(mut self) {
        // Lazy, so that a failed write does not use up the grace period that all connections share.
        let hold = || self.outstanding.then(|| hold_until(Instant::now()));
        // A stream of the user's own may not bear to be used here, and a panic while another one ends the runtime would end
        // the process.
        let said = catch_unwind(AssertUnwindSafe(|| match self.to {
            Peer::Tcp(stream) => over_tcp(stream, &mut self.last, hold),
            Peer::Custom(stream) => over(stream, &mut self.last, hold),
        }));
        match said.unwrap_or_else(|_| Err(io::Error::other("the stream panicked"))) {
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
pub(crate) struct Uses(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    uses: usize,
    farewell: Option<Farewell>,
}

impl Uses {
    /// Says farewell now, or when the last use ends.
    pub(super) fn leave(&self, farewell: Farewell) {
        let mut waiting = self.lock();
        if waiting.uses > 0 {
            tracing::debug!(
                "the runtime is gone; the server is told when nobody uses the session any more"
            );
            waiting.farewell = Some(farewell);
            return;
        }
        drop(waiting);
        farewell.say();
    }

    /// The lock guards a count that no panic leaves half changed.
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Uses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Uses").field(&self.lock().uses).finish()
    }
}

/// Something that hangs on the session is in use. From [`Client::use_session`](crate::Client::use_session).
#[derive(Debug)]
#[must_use = "the use ends when this is dropped"]
pub struct SessionUse(Arc<Uses>);

impl SessionUse {
    pub(crate) fn begin(uses: &Arc<Uses>) -> Self {
        uses.lock().uses += 1;
        Self(Arc::clone(uses))
    }
}

impl Drop for SessionUse {
    fn drop(&mut self) {
        let mut waiting = self.0.lock();
        waiting.uses -= 1;
        let farewell = match waiting.uses {
            0 => waiting.farewell.take(),
            _ => None,
        };
        drop(waiting);
        if let Some(farewell) = farewell {
            farewell.say();
        }
    }
}

fn over_tcp(
    mut stream: std::net::TcpStream,
    last: &mut BytesMut,
    hold: impl FnOnce() -> Option<Instant>,
) -> io::Result<()> {
    // It does not block: the runtime made it so.
    while !last.is_empty() {
        match stream.write(last)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            count => last.advance(count),
        }
    }
    stream.shutdown(Shutdown::Write)?;
    // What was received and not read would turn the end of the connection into a reset.
    let mut unread = [0; 4096];
    while matches!(stream.read(&mut unread), Ok(1..)) {}
    if let Some(until) = hold() {
        stream.set_nonblocking(false)?;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            stream.set_read_timeout(Some(left))?;
            if !matches!(stream.read(&mut unread), Ok(1..)) {
                break;
            }
        }
    }
    Ok(())
}

/// The end of the moment that all connections share which end now.
fn hold_until(now: Instant) -> Instant {
    static BEGUN: Mutex<Option<Instant>> = Mutex::new(None);
    let mut begun = BEGUN.lock().unwrap_or_else(PoisonError::into_inner);
    let shared = begun.filter(|begun| now.saturating_duration_since(*begun) < APART);
    *begun.insert(shared.unwrap_or(now)) + LONGEST_HOLD
}

/// Streams of the user's own are asked once, by nobody who could be woken.
fn over(
    mut stream: Box<dyn Transport>,
    last: &mut BytesMut,
    hold: impl FnOnce() -> Option<Instant>,
) -> io::Result<()> {
    let cx = &mut Context::from_waker(Waker::noop());
    while !last.is_empty() {
        match Pin::new(&mut stream).poll_write(cx, last)? {
            Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
            Poll::Ready(count) => last.advance(count),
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
    if let Some(until) = hold() {
        // When the server has ended it cannot be seen: a runtime that is gone tells nobody that there is something to read.
        while let Some(left) = until.checked_duration_since(Instant::now())
            && !left.is_zero()
        {
            std::thread::park_timeout(left);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use testkit::wait::PATIENCE;

    use super::*;

    #[test]
    fn tcp_connection_accepts_replies_until_the_server_closes_it() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.set_nonblocking(true).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        server.set_read_timeout(Some(PATIENCE)).unwrap();
        server.set_write_timeout(Some(PATIENCE)).unwrap();
        let hold = || Some(Instant::now() + PATIENCE);
        let closing = std::thread::spawn(move || over_tcp(client, &mut "close".into(), hold));

        assert_eq!(io::read_to_string(&mut server).unwrap(), "close");
        // More than the socket buffers take, so this fails unless the client keeps reading.
        server.write_all(&vec![0; 32 << 20]).unwrap();
        assert!(!closing.is_finished());
        drop(server);
        closing.join().unwrap().unwrap();
    }

    #[test]
    fn connections_that_end_together_share_one_moment() {
        let start = Instant::now() + Duration::from_secs(3600);
        let after = |ms| start + Duration::from_millis(ms);
        assert_eq!(hold_until(start), after(100));
        assert_eq!(hold_until(after(90)), after(100));
        assert_eq!(hold_until(after(999)), after(100));
        assert_eq!(hold_until(after(1_000)), after(1_100));
    }
}
