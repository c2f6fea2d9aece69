//! The poller's state machine for a single client connection.
//!
//! A client sends either a four-letter word, or a session handshake followed by requests.
//!
//! The poller reads into a buffer shared by all connections, so an idle connection needs no buffer
//! of its own. Complete requests are passed to the engine as a batch. Any requests that the engine
//! cannot accept yet are buffered, and the poller stops reading from the connection until they have
//! been handled.

use std::collections::VecDeque;
use std::io;
use std::mem::take;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zk_proto::SessionId;
use zk_proto::frame::{FrameDecoder, FrameError};

use super::auth::{AuthProgress, AuthState, Authenticator};
use crate::config::{ClientPort, TlsMode, Whitelist, Word};
use crate::net::{TLS_ALERT, TLS_HANDSHAKE_RECORD};
use crate::runtime::conn_handle::ConnHandle;
use crate::runtime::disconnect_reason::DisconnectReason;
use crate::runtime::shared::{Scratch, Shared};
use crate::runtime::shutdown::ShuttingDown;

/// A function that executes a four-letter word with its argument, then responds and closes the
/// connection. It runs on the poller thread, so it must not block.
pub(crate) type WordHandler =
    Box<dyn Fn(&Shared, &Arc<ConnHandle>, Word, Option<i64>) -> Result<(), ShuttingDown> + Send>;

/// Whether the poller can assume that a socket has no more data after a short read.
///
/// This is safe with epoll and kqueue, which report a new readiness event when more data arrives.
const SHORT_READ_DRAINS_SOCKET: bool = cfg!(any(
    target_os = "linux",
    target_os = "android",
    target_os = "macos",
    target_os = "ios",
    target_os = "freebsd",
    target_os = "netbsd",
    target_os = "openbsd",
    target_os = "dragonfly",
));

/// The maximum capacity of a receive buffer that is kept for reuse. Larger buffers are freed.
const MAX_RETAINED_BUFFER_BYTES: usize = 1 << 20;

/// The maximum size of a read that may contain TLS. Per byte, key updates and tiny records cost
/// several times as much as requests, so a full read buffer would be an unfairly long turn.
const MAX_TLS_READ_BYTES: usize = 16 << 10;
/// The maximum size of an incomplete frame from a client that has no session yet or must still
/// authenticate. It allows for the largest SASL token.
const MAX_UNTRUSTED_FRAME_BYTES: usize = zk_auth::sasl::MAX_TOKEN_BYTES + 1024;

/// What the poller calls on a connection's behalf.
pub(crate) struct Handlers {
    pub(crate) on_word: WordHandler,
    pub(crate) auth: Authenticator,
}

/// The lifecycle stage of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Waiting for a connect request or a four-letter word.
    Handshake,
    /// Processing requests.
    Serving,
    /// Executing a four-letter word. The connection closes after the response.
    FourLetterWord,
    /// Flushing the remaining output before closing.
    Closing,
}

/// The poller's next action for a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    /// Wait for a readiness event or a wakeup.
    Wait,
    /// Process the connection again after the other ready connections.
    Requeue,
    /// Call [`Connection::end_login_delay`] after [`LOGIN_DELAY`](super::auth::LOGIN_DELAY).
    DelayLogin,
    /// Remove the connection.
    Remove,
}

/// Input that has been received but not yet processed.
#[derive(Debug, Default)]
struct PendingInput {
    /// Complete requests that the engine has not accepted yet.
    frames: VecDeque<Bytes>,
    /// The bytes received so far of an incomplete frame.
    partial: BytesMut,
    /// The decoding error, if the client sent an invalid frame length.
    ///
    /// The connection is closed once the valid requests in `frames` have been handled.
    frame_error: Option<FrameError>,
}

/// The state of a login that is throttled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LoginDelay {
    Running,
    Over,
}

/// The poller's state for one client connection. See the [module documentation](self).
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) handle: Arc<ConnHandle>,
    pending: Option<Box<PendingInput>>,
    /// The port that accepted the connection, or `None` for an in-process one.
    pub(super) port: Option<ClientPort>,
    /// Whether the port accepts TLS. `None` once the first byte has arrived.
    tls_mode: Option<TlsMode>,
    /// `None` unless a TLS handshake or a SASL login is in progress.
    pub(super) auth: Option<Box<AuthState>>,
    /// `None` unless the first pending frame is a throttled login.
    login_delay: Option<LoginDelay>,
    pub(super) stage: Stage,
    /// Whether the socket may have data to read.
    pub(super) readable: bool,
    /// Whether the client has shut down its write side. If so, the poller keeps reading until EOF.
    pub(super) read_closed: bool,
    /// Whether the client has sent `close_notify`, which the next read treats as EOF.
    has_tls_eof: bool,
    /// Whether the engine has put off the first input, which leaves later input unread.
    is_handshake_held: bool,
    /// Whether all further input arrives after the connect response.
    is_past_handshake: bool,
    /// Whether the connection is in the poller's ready queue.
    pub(super) queued: bool,
}

/// Reusable buffers that are shared by all of the poller's connections.
#[derive(Debug)]
pub(super) struct Buffers {
    /// The buffer for socket reads. If the connection has a partial frame, the data read is then
    /// appended to that frame.
    pub(super) read_buf: Box<[u8]>,
    pub(super) scratch: Scratch,
}

impl Connection {
    pub(super) fn new(
        handle: Arc<ConnHandle>,
        port: Option<ClientPort>,
        tls_mode: TlsMode,
    ) -> Self {
        Self {
            handle,
            pending: None,
            port,
            tls_mode: Some(tls_mode),
            auth: None,
            login_delay: None,
            stage: Stage::Handshake,
            readable: false,
            read_closed: false,
            has_tls_eof: false,
            is_handshake_held: false,
            is_past_handshake: false,
            queued: false,
        }
    }

    /// Performs any pending work for the connection without blocking.
    ///
    /// Reads from the socket at most once per call.
    pub(super) fn process(
        &mut self,
        shared: &Shared,
        buffers: &mut Buffers,
        handlers: &Handlers,
    ) -> Result<NextStep, ShuttingDown> {
        let next = self.advance(shared, buffers, handlers)?;
        let is_drained = !self.readable && self.pending.is_none();
        if !self.is_past_handshake && self.stage == Stage::Serving && is_drained {
            self.is_past_handshake = shared.lock()?.engine.end_pipelining(self.handle.id);
        }
        Ok(next)
    }

    fn advance(
        &mut self,
        shared: &Shared,
        buffers: &mut Buffers,
        handlers: &Handlers,
    ) -> Result<NextStep, ShuttingDown> {
        self.handle.clear_wake_pending();
        if self.handle.is_pipe() {
            self.readable = true;
        }
        if self.handle.is_blocked() {
            // Retry even without a writable event, because a socket does not become writable when
            // only a little buffer space is freed.
            self.handle.retry_flush();
            shared.pull_output(&self.handle)?;
        }
        if self.handle.is_aborted() {
            return Ok(NextStep::Remove);
        }
        if self.handle.is_blackholed() {
            return Ok(NextStep::Wait);
        }
        match self.stage {
            Stage::Closing => return Ok(self.finish_closing()),
            Stage::Handshake if self.handle.is_closing() => return Ok(NextStep::Remove),
            Stage::Serving | Stage::FourLetterWord if self.handle.is_closing() => {
                self.stage = Stage::Closing;
                return Ok(self.finish_closing());
            }
            Stage::FourLetterWord => return Ok(NextStep::Wait),
            Stage::Handshake | Stage::Serving => {}
        }
        if let Some(auth) = &mut self.auth {
            let progress = auth.advance(shared, &handlers.auth, &self.handle)?;
            self.auth.take_if(|auth| auth.is_idle());
            match progress {
                AuthProgress::Ready => {}
                AuthProgress::Busy => return Ok(NextStep::Wait),
                AuthProgress::Failed => return Ok(NextStep::Remove),
                AuthProgress::Established { plaintext, is_eof } => {
                    self.set_tls_eof(is_eof);
                    return self.on_input(shared, buffers, handlers, plaintext);
                }
            }
        }
        if !self.handle.can_read() || self.login_delay == Some(LoginDelay::Running) {
            return Ok(NextStep::Wait);
        }
        if let Some(pending) = &mut self.pending
            && !pending.frames.is_empty()
        {
            buffers.scratch.frames = take(&mut pending.frames);
            // A leader replies to a handshake at once, so look first for a write that arrived during
            // the election. The next read reports an error or EOF again.
            if self.is_handshake_held
                && pending.frame_error.is_none()
                && let Ok(bytes_read @ 1..) = self
                    .handle
                    .read(&mut buffers.read_buf[..MAX_TLS_READ_BYTES])
            {
                self.is_handshake_held = false;
                shared.lock()?.engine.mark_pipelined(self.handle.id);
                return self.on_read(shared, buffers, handlers, bytes_read);
            }
            return self.submit_frames(shared, buffers, handlers);
        }
        if !self.readable {
            return Ok(NextStep::Wait);
        }
        if self.has_tls_eof {
            self.finish_closing();
            return Ok(dropped_by_client(shared));
        }
        let may_be_tls_handshake = self.tls_mode.is_some() || self.is_in_tls_handshake();
        let max_bytes = if may_be_tls_handshake || self.handle.is_tls() {
            MAX_TLS_READ_BYTES
        } else {
            buffers.read_buf.len()
        };
        let bytes_read = match self.handle.read(&mut buffers.read_buf[..max_bytes]) {
            Ok(0) => return Ok(dropped_by_client(shared)),
            Ok(bytes_read) => bytes_read,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.readable = false;
                self.read_closed = false;
                return Ok(NextStep::Wait);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                return Ok(NextStep::Requeue);
            }
            Err(error) => {
                tracing::debug!(
                    peer = %self.handle.peer(),
                    %error,
                    "failed to read from client; closing the connection"
                );
                return Ok(dropped_by_client(shared));
            }
        };
        // An in-memory pipe registers its waker only when a read finds no data, so keep reading
        // from it even after a short read.
        let short_read_drains = SHORT_READ_DRAINS_SOCKET && !self.handle.is_pipe();
        if short_read_drains && bytes_read < max_bytes && !self.read_closed {
            self.readable = false;
        }
        if may_be_tls_handshake
            && let Some(next) = self.on_handshake_input(shared, &buffers.read_buf[..bytes_read])
        {
            return Ok(next);
        }
        self.on_read(shared, buffers, handlers, bytes_read)
    }

    pub(super) fn end_login_delay(&mut self) {
        self.login_delay = Some(LoginDelay::Over);
    }

    fn set_tls_eof(&mut self, is_eof: bool) {
        self.has_tls_eof = is_eof;
        self.readable |= is_eof;
    }

    pub(super) fn is_in_tls_handshake(&self) -> bool {
        self.auth
            .as_ref()
            .is_some_and(|auth| auth.is_in_tls_handshake())
    }

    /// Handles the first bytes of a connection, or more of its TLS handshake. Returns `None` if the
    /// connection is plaintext.
    fn on_handshake_input(&mut self, shared: &Shared, input: &[u8]) -> Option<NextStep> {
        let reason = match (self.tls_mode.take(), input[0] == TLS_HANDSHAKE_RECORD) {
            (Some(TlsMode::Off | TlsMode::Optional), false) => return None,
            (Some(TlsMode::Off), true) => DisconnectReason::UnexpectedTls,
            (Some(TlsMode::Required), false) => {
                self.handle.push(TLS_ALERT[..].into());
                self.handle.flush();
                DisconnectReason::UnexpectedPlaintext
            }
            _ => {
                self.auth.get_or_insert_default().on_tls_input(input);
                // The poller applies its limit on handshakes before this one's next turn.
                return Some(NextStep::Requeue);
            }
        };
        shared.log_disconnect(self.handle.peer(), SessionId(0), reason);
        Some(NextStep::Remove)
    }

    fn reject(&self, shared: &Shared, reason: DisconnectReason) -> Result<NextStep, ShuttingDown> {
        let session = shared.lock()?.engine.session_of(self.handle.id);
        shared.log_disconnect(self.handle.peer(), session, reason);
        Ok(NextStep::Remove)
    }

    fn finish_closing(&self) -> NextStep {
        if self.handle.is_flushed() {
            self.handle.finish_tls();
            NextStep::Remove
        } else {
            NextStep::Wait
        }
    }

    /// Processes the first `bytes_read` bytes of the read buffer.
    fn on_read(
        &mut self,
        shared: &Shared,
        buffers: &mut Buffers,
        handlers: &Handlers,
        bytes_read: usize,
    ) -> Result<NextStep, ShuttingDown> {
        let partial = self.pending.take().map(|pending| pending.partial);
        let mut bytes = match partial {
            Some(partial) => partial,
            None => {
                let mut bytes = take(&mut buffers.scratch.bytes);
                bytes.clear();
                bytes
            }
        };
        match self
            .handle
            .decode(&buffers.read_buf[..bytes_read], &mut bytes)
        {
            Ok(is_eof) => {
                self.set_tls_eof(is_eof);
                self.on_input(shared, buffers, handlers, bytes)
            }
            Err(reason) => {
                // The scratch space is shared with the other connections.
                buffers.scratch.frames.clear();
                self.reject(shared, DisconnectReason::TlsFailed(reason))
            }
        }
    }

    /// Processes `bytes`, which is all the plaintext that has not been decoded yet.
    fn on_input(
        &mut self,
        shared: &Shared,
        buffers: &mut Buffers,
        handlers: &Handlers,
        mut bytes: BytesMut,
    ) -> Result<NextStep, ShuttingDown> {
        if self.stage == Stage::Handshake {
            match parse_preamble(&bytes, &shared.config.four_letter_words) {
                Preamble::Frame => {}
                Preamble::Incomplete => {
                    self.pending_mut().partial = bytes;
                    return Ok(self.next_step());
                }
                Preamble::Word(word, argument) => {
                    (handlers.on_word)(shared, &self.handle, word, argument)?;
                    self.stage = Stage::FourLetterWord;
                    return Ok(NextStep::Requeue);
                }
            }
        }
        let decoder = FrameDecoder::new(shared.config.jute_max_buffer);
        let decoded = decode_frames(decoder, &mut bytes, &mut buffers.scratch.frames);
        let has_frames = !buffers.scratch.frames.is_empty();
        // Notify the engine now if the client has pipelined requests after its connect request. The
        // handshake could complete before the engine receives the next frame.
        let may_be_pipelined = match self.stage {
            Stage::Handshake => {
                has_frames && (buffers.scratch.frames.len() > 1 || !bytes.is_empty())
            }
            _ => !has_frames,
        };
        if may_be_pipelined {
            shared.lock()?.engine.mark_pipelined(self.handle.id);
        }
        if let Err(error) = decoded {
            self.pending_mut().frame_error = Some(error);
        } else if !bytes.is_empty() {
            self.pending_mut().partial = if has_frames {
                BytesMut::from(&bytes[..])
            } else {
                // Take the buffer, so that a large frame is not copied again on every read.
                take(&mut bytes)
            };
        }
        if bytes.capacity() <= MAX_RETAINED_BUFFER_BYTES {
            buffers.scratch.bytes = bytes;
        }
        self.submit_frames(shared, buffers, handlers)
    }

    /// Passes buffered requests to the engine until none are left or the engine stops accepting
    /// them.
    fn submit_frames(
        &mut self,
        shared: &Shared,
        buffers: &mut Buffers,
        handlers: &Handlers,
    ) -> Result<NextStep, ShuttingDown> {
        let (scratch, mut is_throttled) = (&mut buffers.scratch, false);
        if !scratch.frames.is_empty() {
            if self.read_closed && shared.lock()?.engine.is_pipelined_reconnect(self.handle.id) {
                scratch.frames.clear();
                return Ok(NextStep::Remove);
            }
            let is_first = std::mem::replace(&mut self.stage, Stage::Serving) == Stage::Handshake;
            let ip = self.handle.peer().ip();
            shared.process_frames(&self.handle, scratch, |frame| {
                is_throttled = !(handlers.auth).admit(ip, frame, self.login_delay.take().is_some());
                !is_throttled
            })?;
            self.is_handshake_held =
                (is_first || self.is_handshake_held) && !scratch.frames.is_empty();
            shared.flush_all(scratch);
            if let Some(token) = scratch.sasl_token.take() {
                let auth = self.auth.get_or_insert_default();
                auth.on_sasl_token(shared, &handlers.auth, &self.handle, token)?;
            }
            // Enforce the budget for unsent replies now. By this connection's next turn, every
            // other connection could have added its own.
            if self.handle.is_blocked() {
                shared.pull_output(&self.handle)?;
                shared
                    .with_engine(|engine, now| engine.run_pending(now, shared.clock.wall_ms()))?;
            }
        }
        if !scratch.frames.is_empty() {
            self.pending_mut().frames = take(&mut scratch.frames);
            if is_throttled {
                self.login_delay = Some(LoginDelay::Running);
                return Ok(NextStep::DelayLogin);
            }
            return Ok(self.next_step());
        }
        let Some(error) = self
            .pending
            .as_ref()
            .and_then(|pending| pending.frame_error)
        else {
            if self.is_buffering_untrusted_frame(shared)? {
                return self.reject(shared, DisconnectReason::LoginLimit);
            }
            // Free the allocation, so that an idle connection holds no buffers.
            self.pending.take_if(|pending| pending.partial.is_empty());
            return Ok(self.next_step());
        };
        if self.handle.close() {
            let session = shared.lock()?.engine.session_of(self.handle.id);
            shared.log_disconnect(
                self.handle.peer(),
                session,
                DisconnectReason::InvalidFrame(error),
            );
        }
        Ok(match self.stage {
            Stage::Handshake => NextStep::Remove,
            // Requests before the invalid frame are still valid, so flush their output first.
            Stage::Serving | Stage::FourLetterWord | Stage::Closing => NextStep::Requeue,
        })
    }

    fn is_buffering_untrusted_frame(&self, shared: &Shared) -> Result<bool, ShuttingDown> {
        let partial_bytes = self
            .pending
            .as_ref()
            .map_or(0, |pending| pending.partial.len());
        let is_enforced = !shared.config.security.access.required_schemes.is_empty();
        Ok(partial_bytes > MAX_UNTRUSTED_FRAME_BYTES
            && (self.stage == Stage::Handshake
                || is_enforced && shared.lock()?.engine.needs_auth(self.handle.id)))
    }

    /// Returns `Requeue` if there is more input to process right away, and `Wait` otherwise.
    fn next_step(&self) -> NextStep {
        let has_frames = self
            .pending
            .as_ref()
            .is_some_and(|pending| !pending.frames.is_empty());
        if self.handle.can_read() && (has_frames || self.readable) {
            NextStep::Requeue
        } else {
            NextStep::Wait
        }
    }

    fn pending_mut(&mut self) -> &mut PendingInput {
        self.pending.get_or_insert_default()
    }
}

/// The result of parsing the first bytes received on a connection.
///
/// These bytes are the start of either a four-letter word or a frame.
enum Preamble {
    Incomplete,
    Word(Word, Option<i64>),
    Frame,
}

fn parse_preamble(bytes: &[u8], whitelist: &Whitelist) -> Preamble {
    let Some(first) = bytes.first_chunk() else {
        return Preamble::Incomplete;
    };
    match Word::parse(first) {
        None => Preamble::Frame,
        // `stmk` is followed by an 8-byte argument, which a refusal does not wait for.
        Some(word @ Word::Stmk) if whitelist.allows(word.name()) => {
            match bytes[4..].first_chunk() {
                None => Preamble::Incomplete,
                Some(argument) => Preamble::Word(word, Some(i64::from_be_bytes(*argument))),
            }
        }
        Some(word) => Preamble::Word(word, None),
    }
}

/// Moves all complete frames from the front of `bytes` into `frames`.
///
/// # Errors
///
/// Returns an error if a frame has an invalid length.
fn decode_frames(
    decoder: FrameDecoder,
    bytes: &mut BytesMut,
    frames: &mut VecDeque<Bytes>,
) -> Result<(), FrameError> {
    while let Some(frame) = decoder.decode(bytes)? {
        frames.push_back(frame);
    }
    Ok(())
}

/// Counts a connection that the client has closed or reset.
fn dropped_by_client(shared: &Shared) -> NextStep {
    shared.metrics.record_dropped_connection();
    NextStep::Remove
}
