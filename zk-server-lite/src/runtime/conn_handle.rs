//! Thread-safe handle to a client connection's transport and output queue.
//!
//! Threads queue output while they hold the engine lock, which preserves its order. Each thread
//! then sends its output after releasing the lock. If another thread is already writing to the
//! connection, that thread sends the new output instead.
//!
//! A connection is *blocked* when a write would block because the client is not reading. The poller
//! then waits for the connection to become writable. In the meantime, new output is buffered in the
//! engine, and the engine limits the size of that buffer.

use std::io::{self, IoSlice, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};

use bytes::{Buf, BytesMut};
use mio::net::TcpStream;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

use super::poll_waker::{PollWaker, PollerIndex};
use super::tls::TlsSession;
use crate::engine::ConnId;
use crate::sync::Mutex;

/// The byte stream between the server and a client.
#[derive(Debug)]
pub(crate) enum Transport {
    /// A TCP socket registered with the poller.
    Tcp(TcpStream),
    /// An in-process pipe.
    Pipe(Box<Pipe>),
}

/// The server's end of an in-process pipe.
#[derive(Debug)]
pub(crate) struct Pipe {
    stream: Mutex<DuplexStream>,
    /// Wakes the poller when the stream becomes readable or writable.
    waker: Waker,
}

/// A waker that notifies the poller when a pipe becomes readable or writable.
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

    /// Reads without blocking.
    ///
    /// After [`io::ErrorKind::WouldBlock`], the poller is woken when more data arrives.
    fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => (&*stream).read(buf),
            Self::Pipe(pipe) => {
                let mut buf = ReadBuf::new(buf);
                let mut cx = Context::from_waker(&pipe.waker);
                match Pin::new(&mut *pipe.stream.lock()).poll_read(&mut cx, &mut buf) {
                    Poll::Ready(result) => result.map(|()| buf.filled().len()),
                    Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
                }
            }
        }
    }
}

impl Write for &Transport {
    /// Writes without blocking.
    ///
    /// After [`io::ErrorKind::WouldBlock`], the poller is woken when the stream becomes writable.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Transport::Tcp(stream) => (&*stream).write(bytes),
            Transport::Pipe(pipe) => {
                let mut cx = Context::from_waker(&pipe.waker);
                match Pin::new(&mut *pipe.stream.lock()).poll_write(&mut cx, bytes) {
                    Poll::Ready(result) => result,
                    Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
                }
            }
        }
    }

    /// Writes several TLS records with one system call.
    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Transport::Tcp(stream) => (&*stream).write_vectored(slices),
            Transport::Pipe(_) => self.write(slices.first().map_or(&[], |slice| slice)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The kind of injected fault that is delaying a connection's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HoldReason {
    /// A reply is being delayed.
    Delay = 1,
    /// The connection is blackholed.
    Blackhole = 2,
}

/// Output held back by injected faults.
#[derive(Debug, Default)]
struct HeldOutput {
    /// A bitmask of the active [`HoldReason`]s.
    reasons: u8,
    bytes: BytesMut,
}

#[derive(Debug, Default)]
struct OutputState {
    queued: BytesMut,
    /// The number of sent bytes that still occupy the allocation of `queued`.
    sent_prefix: usize,
    /// Output delayed by an injected fault. It is sent after `queued`. Always `None` outside of
    /// tests.
    held: Option<Box<HeldOutput>>,
    /// Whether a thread is currently writing to the connection. If so, that thread will also send
    /// any newly queued output.
    is_writing: bool,
}

/// The connection is open.
const OPEN: u8 = 0;
/// The connection will be closed after its output has been flushed.
const CLOSING: u8 = 1;
/// The connection will be closed immediately, and unsent output will be discarded.
const ABORTED: u8 = 2;

/// The result of flushing a connection's output queue.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FlushOutcome {
    /// All output has been written. Contains the emptied buffer, if any, so that the caller can
    /// return it to the pool.
    Complete(Option<BytesMut>),
    /// The write would block because the client is not reading.
    Blocked,
    /// Another thread is already writing and will send the queued output.
    InProgress,
}

/// A client connection, shared between threads.
#[derive(Debug)]
pub(crate) struct ConnHandle {
    pub(crate) id: ConnId,
    /// The client's IP address. The port is stored separately because a `SocketAddr` would take
    /// more space.
    ip: IpAddr,
    port: u16,
    index: PollerIndex,
    transport: Transport,
    /// Set once a TLS handshake has completed. Output is encrypted from then on.
    tls: OnceLock<Box<Mutex<TlsSession>>>,
    out: Mutex<OutputState>,
    blocked: AtomicBool,
    /// The number of bytes still queued when the connection became blocked.
    unsent_bytes: AtomicUsize,
    /// Whether the engine currently accepts requests from this connection.
    read_enabled: AtomicBool,
    close_state: AtomicU8,
    /// Whether an injected fault has suspended both reads and writes.
    blackholed: AtomicBool,
    /// Whether all new output is discarded. Set when an injected fault drops a reply.
    muted: AtomicBool,
    /// Whether the poller has a pending wakeup for this connection.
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
            tls: OnceLock::new(),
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

    /// Returns the client's address.
    pub(crate) fn peer(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.port)
    }

    /// Returns whether this is an in-process pipe.
    ///
    /// The OS reports no readiness events for pipes, so the poller always attempts to read from
    /// them.
    pub(crate) fn is_pipe(&self) -> bool {
        matches!(self.transport, Transport::Pipe(_))
    }

    /// Performs one non-blocking read. Called by the poller.
    pub(crate) fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        self.transport.read(buf)
    }

    /// Switches to TLS, and sends the last flight of the handshake.
    pub(crate) fn start_tls(&self, session: TlsSession) {
        let tls = self.tls.get_or_init(|| Box::new(Mutex::new(session)));
        // What is left after an error goes out with the first reply, or fails again then.
        let _ = tls.lock().write(&[], &mut &self.transport);
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.tls.get().is_some()
    }

    /// Appends the plaintext of `input`, which was just read, to `plaintext`. Returns whether the
    /// client has ended its TLS stream.
    pub(crate) fn decode(&self, input: &[u8], plaintext: &mut BytesMut) -> Result<bool, String> {
        match self.tls.get() {
            Some(tls) => return tls.lock().decrypt(input, plaintext),
            None => plaintext.extend_from_slice(input),
        }
        Ok(false)
    }

    /// Ends a TLS stream whose output has been flushed.
    pub(crate) fn finish_tls(&self) {
        if let Some(tls) = self.tls.get() {
            let mut tls = tls.lock();
            tls.close();
            // The client may be gone already.
            let _ = tls.write(&[], &mut &self.transport);
        }
    }

    /// Queues output. Must be called with the engine lock held, once the engine produces any.
    pub(crate) fn push(&self, bytes: BytesMut) {
        if self.muted.load(Ordering::Acquire) {
            return;
        }
        let mut out = self.out.lock();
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

    /// Writes queued output until the queue is empty or the write would block.
    ///
    /// Does nothing if the connection is already blocked.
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

    /// Clears the blocked state and flushes like [`flush`](Self::flush).
    ///
    /// The poller calls this when the connection may have become writable.
    pub(crate) fn retry_flush(&self) -> FlushOutcome {
        self.blocked.store(false, Ordering::Release);
        self.write_queued()
    }

    fn write_queued(&self) -> FlushOutcome {
        let mut out = self.out.lock();
        if out.is_writing {
            return FlushOutcome::InProgress;
        }
        let mut spare_buffer = None;
        while !out.queued.is_empty() {
            let mut bytes = std::mem::take(&mut out.queued);
            let end = std::mem::take(&mut out.sent_prefix) + bytes.len();
            out.is_writing = true;
            drop(out);
            let result = self.write_all(&mut bytes);
            out = self.out.lock();
            out.is_writing = false;
            match result {
                Ok(true) => spare_buffer = Some(bytes),
                Ok(false) => {
                    // The budget for unsent output counts only the rest, so it must not keep a much
                    // larger buffer alive.
                    match end - bytes.len() {
                        sent if sent > bytes.len() => bytes = BytesMut::from(&bytes[..]),
                        sent => out.sent_prefix = sent,
                    }
                    bytes.extend_from_slice(&out.queued);
                    out.queued = bytes;
                    self.unsent_bytes.store(out.queued.len(), Ordering::Release);
                    self.blocked.store(true, Ordering::Release);
                    return FlushOutcome::Blocked;
                }
                Err(error) => {
                    tracing::debug!(
                        peer = %self.peer(),
                        %error,
                        "failed to write to client; closing the connection"
                    );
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

    /// Returns whether all output has been written, including output held back by an injected
    /// fault.
    pub(crate) fn is_flushed(&self) -> bool {
        let out = self.out.lock();
        let has_held = out.held.as_ref().is_some_and(|held| !held.bytes.is_empty());
        out.queued.is_empty() && !out.is_writing && !has_held
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked.load(Ordering::Acquire)
    }

    /// Returns the number of bytes that could not be sent because the connection is blocked.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.unsent_bytes.load(Ordering::Acquire)
    }

    /// Closes the connection once its output is flushed. Returns `true` if it was still open.
    pub(crate) fn close(&self) -> bool {
        self.advance_close_state(CLOSING)
    }

    /// Closes the connection, discarding unsent output. Returns `true` if it was still open.
    pub(crate) fn abort(&self) -> bool {
        // Free the memory now, because a busy poller may take long to remove the connection.
        if self.is_blocked() {
            self.out.lock().queued = BytesMut::new();
        }
        self.advance_close_state(ABORTED)
    }

    /// Returns a second handle to the TCP socket, or `None` if there is no socket or no free file
    /// descriptor.
    pub(crate) fn duplicate_socket(&self) -> Option<std::net::TcpStream> {
        let Transport::Tcp(stream) = &self.transport else {
            return None;
        };
        let socket = socket2::SockRef::from(stream).try_clone().ok()?;
        Some(socket.into())
    }

    /// Calls [`abort`](Self::abort) and shuts the socket down immediately, even if another thread
    /// still holds this handle.
    pub(crate) fn shutdown_socket(&self) {
        self.abort();
        if let Transport::Tcp(stream) = &self.transport {
            // Ignore errors, since the client may already have disconnected.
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

    /// Enables or disables reading, and wakes the poller if reading was just enabled.
    pub(crate) fn set_read_enabled(&self, enabled: bool) {
        if self.read_enabled.swap(enabled, Ordering::AcqRel) != enabled && enabled {
            self.wake_poller();
        }
    }

    pub(crate) fn can_read(&self) -> bool {
        self.read_enabled.load(Ordering::Acquire) && !self.is_blackholed()
    }

    /// Starts holding back new output to simulate a fault.
    ///
    /// Returns `true` if output was already being held back for `reason`.
    pub(crate) fn hold_output(&self, reason: HoldReason) -> bool {
        let mut out = self.out.lock();
        let held = out.held.get_or_insert_default();
        let previous = held.reasons;
        held.reasons |= reason as u8;
        previous & reason as u8 != 0
    }

    /// Stops holding back output for `reason`.
    ///
    /// If no other [`HoldReason`] is active, the output that was held back is queued for sending.
    pub(crate) fn release_output(&self, reason: HoldReason) {
        let mut out = self.out.lock();
        if let Some(held) = &mut out.held {
            held.reasons &= !(reason as u8);
            if held.reasons == 0
                && let Some(held) = out.held.take()
            {
                out.queued.extend_from_slice(&held.bytes);
            }
        }
    }

    /// Suspends reads and holds back output until [`stop_blackhole`](Self::stop_blackhole) is
    /// called.
    pub(crate) fn start_blackhole(&self) {
        self.blackholed.store(true, Ordering::Release);
        self.hold_output(HoldReason::Blackhole);
    }

    /// Undoes [`start_blackhole`](Self::start_blackhole), flushing the held output and resuming
    /// reads.
    pub(crate) fn stop_blackhole(&self) {
        self.blackholed.store(false, Ordering::Release);
        self.release_output(HoldReason::Blackhole);
        self.flush();
        self.wake_poller();
    }

    pub(crate) fn is_blackholed(&self) -> bool {
        self.blackholed.load(Ordering::Acquire)
    }

    /// Discards all subsequent output. Output that is already queued is still sent.
    pub(crate) fn mute(&self) {
        self.muted.store(true, Ordering::Release);
    }

    /// Schedules this connection for processing by the poller.
    pub(crate) fn wake_poller(&self) {
        if !self.wake_pending.swap(true, Ordering::AcqRel) {
            self.poll_waker.wake_connection(self.index);
        }
    }

    /// Marks the pending wakeup as handled, so that any later change wakes the poller again.
    pub(crate) fn clear_wake_pending(&self) {
        self.wake_pending.swap(false, Ordering::AcqRel);
    }

    /// Writes as much of `bytes` as possible without blocking. Returns `true` if everything was
    /// written.
    fn write_all(&self, bytes: &mut BytesMut) -> io::Result<bool> {
        let mut offset = 0;
        while offset < bytes.len() {
            let (rest, mut transport) = (&bytes[offset..], &self.transport);
            let written = match self.tls.get() {
                Some(tls) => tls.lock().write(rest, &mut transport),
                None => transport.write(rest),
            };
            match written {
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
