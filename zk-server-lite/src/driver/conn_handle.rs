//! A connection as all threads see it: the socket or the stream inside the process, and the output that is to be sent on it.
//!
//! Output is queued while the engine's lock is held, so it has the engine's order. It is sent after the lock is released, by
//! the thread that queued it. If another thread is sending on the same connection, that thread sends it too.
//!
//! When the client does not take more, the connection is *blocked*. The poller then waits until the client reads again, and
//! further output stays in the engine, which limits it.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use bytes::{Buf, BytesMut};
use mio::net::TcpStream;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

use super::poll_waker::{PollWaker, PollerIndex};
use crate::pipeline::ConnId;

/// The way to the client.
#[derive(Debug)]
pub(crate) enum Transport {
    /// A socket that the poller is told about when there is something to read or room to write.
    Tcp(TcpStream),
    /// A pipe inside the process.
    Pipe(Box<Pipe>),
}

/// The server's end of a pipe.
#[derive(Debug)]
pub(crate) struct Pipe {
    stream: Mutex<DuplexStream>,
    /// Wakes the poller when the stream can be read or written again.
    waker: Waker,
}

/// Who calls the poller when a pipe has bytes or room.
#[derive(Debug)]
struct PipeWaker {
    poll_waker: Arc<PollWaker>,
    index: PollerIndex,
}

impl Wake for PipeWaker {
    fn wake(self: Arc<Self>) {
        self.poll_waker.wake_connection(self.index);
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.poll_waker.wake_connection(self.index);
    }
}

impl Transport {
    pub(crate) fn pipe(
        stream: DuplexStream,
        poll_waker: Arc<PollWaker>,
        index: PollerIndex,
    ) -> Self {
        Self::Pipe(Box::new(Pipe {
            stream: Mutex::new(stream),
            waker: Arc::new(PipeWaker { poll_waker, index }).into(),
        }))
    }

    /// Reads what is there. [`io::ErrorKind::WouldBlock`] when nothing is: then the poller will hear of it.
    fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => (&*stream).read(buf),
            Self::Pipe(pipe) => {
                let mut buf = ReadBuf::new(buf);
                let mut cx = Context::from_waker(&pipe.waker);
                match Pin::new(&mut *lock(&pipe.stream)).poll_read(&mut cx, &mut buf) {
                    Poll::Ready(result) => result.map(|()| buf.filled().len()),
                    Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
                }
            }
        }
    }

    /// Writes what can be written now, as [`read`](Self::read).
    fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => (&*stream).write(bytes),
            Self::Pipe(pipe) => {
                let mut cx = Context::from_waker(&pipe.waker);
                match Pin::new(&mut *lock(&pipe.stream)).poll_write(&mut cx, bytes) {
                    Poll::Ready(result) => result,
                    Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
                }
            }
        }
    }
}

/// Why output is held back: a fault hook wants it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HoldReason {
    /// A reply comes late.
    Delay = 1,
    /// The client hears nothing.
    Blackhole = 2,
}

/// Output that is held back.
#[derive(Debug, Default)]
struct HeldOutput {
    /// The [`HoldReason`]s that last, as bits.
    reasons: u8,
    bytes: BytesMut,
}

#[derive(Debug, Default)]
struct OutputState {
    queued: BytesMut,
    /// Output that a fault hook holds back. It is sent after `queued`. `None` outside of tests.
    held: Option<Box<HeldOutput>>,
    /// Whether a thread is sending. It will also send what is queued meanwhile.
    is_writing: bool,
}

/// The connection goes on.
const OPEN: u8 = 0;
/// It ends when its output is sent.
const CLOSING: u8 = 1;
/// It ends now.
const ABORTED: u8 = 2;

/// What became of an attempt to send everything.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FlushOutcome {
    /// Nothing is left, here. A buffer may be had for the pool.
    Complete(Option<BytesMut>),
    /// The peer does not take more now.
    Blocked,
    /// Another thread is at it.
    InProgress,
}

/// See the [module page](self).
#[derive(Debug)]
pub(crate) struct ConnHandle {
    pub(crate) id: ConnId,
    /// The client's address, in two fields because these take less memory than a `SocketAddr`.
    ip: IpAddr,
    port: u16,
    index: PollerIndex,
    transport: Transport,
    out: Mutex<OutputState>,
    blocked: AtomicBool,
    /// Bytes that were left when the client took no more.
    unsent_bytes: AtomicUsize,
    /// Whether the engine wants requests of this connection now.
    read_enabled: AtomicBool,
    close_state: AtomicU8,
    /// Whether a fault hook has cut this client off: nothing is read from it or sent to it.
    blackholed: AtomicBool,
    /// Whether a fault hook has swallowed a reply, after which nothing more is sent.
    muted: AtomicBool,
    /// Whether the poller was told about this connection and has not looked at it yet.
    wake_pending: AtomicBool,
    poll_waker: Arc<PollWaker>,
}

impl ConnHandle {
    pub(crate) fn new(
        id: ConnId,
        peer: SocketAddr,
        index: PollerIndex,
        transport: Transport,
        poll_waker: Arc<PollWaker>,
    ) -> Self {
        Self {
            id,
            ip: peer.ip(),
            port: peer.port(),
            index,
            transport,
            out: Mutex::default(),
            blocked: AtomicBool::new(false),
            unsent_bytes: AtomicUsize::new(0),
            read_enabled: AtomicBool::new(true),
            close_state: AtomicU8::new(OPEN),
            blackholed: AtomicBool::new(false),
            muted: AtomicBool::new(false),
            wake_pending: AtomicBool::new(false),
            poll_waker,
        }
    }

    /// Where it came from.
    pub(crate) fn peer(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.port)
    }

    /// Whether this is a stream inside the process. The system does not report when it can be read, so the poller always
    /// tries.
    pub(crate) fn is_pipe(&self) -> bool {
        matches!(self.transport, Transport::Pipe(_))
    }

    /// Reads once, for the poller.
    pub(crate) fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        self.transport.read(buf)
    }

    /// Queues bytes. Called with the engine's lock held.
    pub(crate) fn push(&self, bytes: BytesMut) {
        if self.muted.load(Ordering::Acquire) {
            return;
        }
        let mut out = lock(&self.out);
        let out = &mut *out;
        let queue = match &mut out.held {
            Some(held) => &mut held.bytes,
            None => &mut out.queued,
        };
        if queue.is_empty() {
            *queue = bytes;
        } else {
            queue.extend_from_slice(&bytes);
        }
    }

    /// Sends what is queued, until the client takes no more. Does nothing for a blocked connection.
    pub(crate) fn flush(&self) -> FlushOutcome {
        if self.is_blocked() {
            return FlushOutcome::Blocked;
        }
        let outcome = self.write_queued();
        if outcome == FlushOutcome::Blocked {
            self.wake_poller();
        }
        outcome
    }

    /// As [`flush`](Self::flush), also for a blocked connection. For the poller, which knows when the client may read again.
    pub(crate) fn retry_flush(&self) -> FlushOutcome {
        self.blocked.store(false, Ordering::Release);
        self.write_queued()
    }

    fn write_queued(&self) -> FlushOutcome {
        let mut out = lock(&self.out);
        if out.is_writing {
            return FlushOutcome::InProgress;
        }
        let mut spare_buffer = None;
        while !out.queued.is_empty() {
            let mut bytes = std::mem::take(&mut out.queued);
            out.is_writing = true;
            drop(out);
            let result = self.write_all(&mut bytes);
            out = lock(&self.out);
            out.is_writing = false;
            match result {
                Ok(true) => spare_buffer = Some(bytes),
                Ok(false) => {
                    bytes.extend_from_slice(&out.queued);
                    out.queued = bytes;
                    self.unsent_bytes.store(out.queued.len(), Ordering::Release);
                    self.blocked.store(true, Ordering::Release);
                    return FlushOutcome::Blocked;
                }
                Err(error) => {
                    tracing::debug!(peer = %self.peer(), %error, "cannot send");
                    out.queued = BytesMut::new();
                    drop(out);
                    self.abort();
                    return FlushOutcome::Complete(None);
                }
            }
        }
        self.unsent_bytes.store(0, Ordering::Release);
        drop(out);
        if self.is_closing() {
            self.wake_poller();
        }
        FlushOutcome::Complete(spare_buffer)
    }

    /// Whether nothing waits to be written.
    pub(crate) fn is_flushed(&self) -> bool {
        let out = lock(&self.out);
        let has_held = out.held.as_ref().is_some_and(|held| !held.bytes.is_empty());
        out.queued.is_empty() && !out.is_writing && !has_held
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked.load(Ordering::Acquire)
    }

    /// Bytes that wait for the peer to take some.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.unsent_bytes.load(Ordering::Acquire)
    }

    /// Ends the connection once its output is sent. Whether nobody had ended it before.
    pub(crate) fn close(&self) -> bool {
        self.advance_close_state(CLOSING)
    }

    /// Ends the connection, whatever is unsent. Whether nobody had ended it before.
    pub(crate) fn abort(&self) -> bool {
        self.advance_close_state(ABORTED)
    }

    /// As [`abort`](Self::abort), and closes the socket at once, even if another thread still uses this value.
    pub(crate) fn shutdown_socket(&self) {
        self.abort();
        if let Transport::Tcp(stream) = &self.transport {
            // One that is gone already has nothing to be told.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    fn advance_close_state(&self, state: u8) -> bool {
        let previous = self.close_state.fetch_max(state, Ordering::AcqRel);
        if previous < state {
            self.wake_poller();
        }
        previous == OPEN
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.close_state.load(Ordering::Acquire) != OPEN
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.close_state.load(Ordering::Acquire) == ABORTED
    }

    /// Notes whether the engine wants this connection read; calls the poller if it now does.
    pub(crate) fn set_read_enabled(&self, enabled: bool) {
        if self.read_enabled.swap(enabled, Ordering::AcqRel) != enabled && enabled {
            self.wake_poller();
        }
    }

    pub(crate) fn can_read(&self) -> bool {
        self.read_enabled.load(Ordering::Acquire) && !self.is_blackholed()
    }

    /// Holds back what is queued from now on. Says whether it was held for this reason already.
    pub(crate) fn hold_output(&self, reason: HoldReason) -> bool {
        let mut out = lock(&self.out);
        let held = out.held.get_or_insert_default();
        let previous = held.reasons;
        held.reasons |= reason as u8;
        previous & reason as u8 != 0
    }

    /// Queues what was held back, unless it is held for another reason too.
    pub(crate) fn release_output(&self, reason: HoldReason) {
        let mut out = lock(&self.out);
        if let Some(held) = &mut out.held {
            held.reasons &= !(reason as u8);
            if held.reasons == 0
                && let Some(held) = out.held.take()
            {
                out.queued.extend_from_slice(&held.bytes);
            }
        }
    }

    /// The client hears nothing from now on, and nothing of it is read, until [`stop_blackhole`](Self::stop_blackhole).
    pub(crate) fn start_blackhole(&self) {
        self.blackholed.store(true, Ordering::Release);
        self.hold_output(HoldReason::Blackhole);
    }

    /// Ends [`start_blackhole`](Self::start_blackhole). What was held back is sent at the next turn.
    pub(crate) fn stop_blackhole(&self) {
        self.blackholed.store(false, Ordering::Release);
        self.release_output(HoldReason::Blackhole);
        self.flush();
        self.wake_poller();
    }

    pub(crate) fn is_blackholed(&self) -> bool {
        self.blackholed.load(Ordering::Acquire)
    }

    /// Drops all further output: what is queued now is the last the peer hears.
    pub(crate) fn mute(&self) {
        self.muted.store(true, Ordering::Release);
    }

    /// Makes the poller look at this connection.
    pub(crate) fn wake_poller(&self) {
        if !self.wake_pending.swap(true, Ordering::AcqRel) {
            self.poll_waker.wake_connection(self.index);
        }
    }

    /// The poller looks: whatever changes from now on is another call.
    pub(crate) fn clear_wake_pending(&self) {
        self.wake_pending.swap(false, Ordering::AcqRel);
    }

    /// True when all is written; false when the peer takes no more now.
    fn write_all(&self, bytes: &mut BytesMut) -> io::Result<bool> {
        let mut offset = 0;
        while offset < bytes.len() {
            match self.transport.write(&bytes[offset..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => offset += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    bytes.advance(offset);
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        bytes.clear();
        Ok(true)
    }
}

/// These locks guard plain values that no panic leaves half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
