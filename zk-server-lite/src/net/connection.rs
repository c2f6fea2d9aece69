//! One connection, from its first bytes to its end. It begins with a four-letter word or a handshake, and then sends
//! requests.
//!
//! The poller reads all available bytes into a buffer that all connections share, and hands all complete requests to the
//! engine together. Requests that the engine does not take yet stay here, and nothing more is read before they are handled.
//! So an idle connection has no buffer.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zk_proto::frame::{FrameDecoder, FrameError};

use crate::driver::conn_handle::ConnHandle;
use crate::driver::disconnect_reason::DisconnectReason;
use crate::driver::shared::{Scratch, Shared};
use crate::driver::shutdown::ShuttingDown;
use crate::four_letter::{self, Word};

/// Whether the socket is empty after a read that did not fill the buffer, and the poller is told when more arrives. That is
/// so with epoll and kqueue.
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

/// The largest room for received bytes that is kept for the next turn.
const MAX_RETAINED_BUFFER_BYTES: usize = 1 << 20;

/// How far a connection is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Nobody knows yet what it wants.
    Handshake,
    /// It sends requests.
    Serving,
    /// It has said a four-letter word, and ends with the answer.
    FourLetterWord,
    /// It ends when its output is sent.
    Closing,
}

/// What a connection needs next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextStep {
    /// News.
    Wait,
    /// Another turn, after the others had theirs.
    Requeue,
    /// Nothing ever: it is over.
    Remove,
}

/// Received bytes that are not handled yet.
#[derive(Debug, Default)]
struct PendingInput {
    /// Complete requests that the engine has not taken.
    frames: VecDeque<Bytes>,
    /// The beginning of a frame whose rest has not arrived.
    partial: BytesMut,
    /// An invalid length after the complete requests. The connection ends with it.
    frame_error: Option<FrameError>,
}

/// See the [module page](self).
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) handle: Arc<ConnHandle>,
    pending: Option<Box<PendingInput>>,
    pub(super) stage: Stage,
    /// There may be something to read.
    pub(super) readable: bool,
    /// Whether the client has closed its side, which is found only by reading to the end.
    pub(super) read_closed: bool,
    /// Whether it is queued for a turn.
    pub(super) queued: bool,
}

/// Memory of the poller that each connection uses during its turn.
#[derive(Debug)]
pub(super) struct Buffers {
    /// Received bytes, until they are copied in one piece behind what they continue.
    pub(super) read_buf: Box<[u8]>,
    pub(super) scratch: Scratch,
}

impl Connection {
    pub(super) fn new(handle: Arc<ConnHandle>) -> Self {
        Self {
            handle,
            pending: None,
            stage: Stage::Handshake,
            readable: false,
            read_closed: false,
            queued: false,
        }
    }

    /// Does what can be done now, reading at most once.
    pub(super) fn process(
        &mut self,
        shared: &Shared,
        buffers: &mut Buffers,
    ) -> Result<NextStep, ShuttingDown> {
        self.handle.clear_wake_pending();
        if self.handle.is_pipe() {
            self.readable = true;
        }
        if self.handle.is_blocked() {
            // There may be less room than sockets tell of.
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
        if !self.handle.can_read() {
            return Ok(NextStep::Wait);
        }
        if let Some(pending) = &mut self.pending
            && !pending.frames.is_empty()
        {
            buffers.scratch.frames = std::mem::take(&mut pending.frames);
            return self.submit_frames(shared, buffers);
        }
        if !self.readable {
            return Ok(NextStep::Wait);
        }
        let bytes_read = match self.handle.read(&mut buffers.read_buf) {
            Ok(0) => return Ok(NextStep::Remove),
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
                tracing::debug!(peer = %self.handle.peer(), %error, "cannot receive");
                return Ok(NextStep::Remove);
            }
        };
        // A pipe registers its waker only when it is found empty.
        let short_read_drains = SHORT_READ_DRAINS_SOCKET && !self.handle.is_pipe();
        if short_read_drains && bytes_read < buffers.read_buf.len() && !self.read_closed {
            self.readable = false;
        }
        self.on_read(shared, buffers, bytes_read)
    }

    fn finish_closing(&self) -> NextStep {
        if self.handle.is_flushed() {
            NextStep::Remove
        } else {
            NextStep::Wait
        }
    }

    /// Handles what is in the window.
    fn on_read(
        &mut self,
        shared: &Shared,
        buffers: &mut Buffers,
        bytes_read: usize,
    ) -> Result<NextStep, ShuttingDown> {
        let partial = self.pending.take().map(|pending| pending.partial);
        let mut bytes = match partial {
            Some(partial) => partial,
            None => {
                let mut bytes = std::mem::take(&mut buffers.scratch.bytes);
                bytes.clear();
                bytes
            }
        };
        bytes.extend_from_slice(&buffers.read_buf[..bytes_read]);
        if self.stage == Stage::Handshake {
            match parse_preamble(&bytes) {
                Preamble::Frame => {}
                Preamble::Incomplete => {
                    self.pending_mut().partial = bytes;
                    return Ok(self.next_step());
                }
                Preamble::Word(word, argument) => {
                    four_letter::dispatch(shared, &self.handle, word, argument)?;
                    self.stage = Stage::FourLetterWord;
                    return Ok(NextStep::Requeue);
                }
            }
        }
        let decoder = FrameDecoder::new(shared.config.jute_max_buffer);
        let decoded = decode_frames(decoder, &mut bytes, &mut buffers.scratch.frames);
        let has_frames = !buffers.scratch.frames.is_empty();
        // The handshake could complete before the engine is passed the frame that follows it.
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
                // Not copied again for each piece that arrives.
                std::mem::take(&mut bytes)
            };
        }
        if bytes.capacity() <= MAX_RETAINED_BUFFER_BYTES {
            buffers.scratch.bytes = bytes;
        }
        self.submit_frames(shared, buffers)
    }

    /// Hands the complete requests to the engine, as many as it takes now.
    fn submit_frames(
        &mut self,
        shared: &Shared,
        buffers: &mut Buffers,
    ) -> Result<NextStep, ShuttingDown> {
        let scratch = &mut buffers.scratch;
        if !scratch.frames.is_empty() {
            self.stage = Stage::Serving;
            shared.process_frames(&self.handle, scratch)?;
            shared.flush_all(scratch);
        }
        if !scratch.frames.is_empty() {
            self.pending_mut().frames = std::mem::take(&mut scratch.frames);
            return Ok(self.next_step());
        }
        let Some(error) = self
            .pending
            .as_ref()
            .and_then(|pending| pending.frame_error)
        else {
            // An idle connection owns nothing.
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
            // What came before it counts.
            Stage::Serving | Stage::FourLetterWord | Stage::Closing => NextStep::Requeue,
        })
    }

    /// Whether there is something to do as soon as the others had their turn.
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

/// What a connection begins with.
enum Preamble {
    Incomplete,
    Word(Word, Option<i64>),
    Frame,
}

fn parse_preamble(bytes: &[u8]) -> Preamble {
    let Some(first) = bytes.first_chunk() else {
        return Preamble::Incomplete;
    };
    match Word::parse(first) {
        None => Preamble::Frame,
        Some(word) if !word.has_argument() => Preamble::Word(word, None),
        Some(word) => match bytes[4..].first_chunk() {
            None => Preamble::Incomplete,
            Some(argument) => Preamble::Word(word, Some(i64::from_be_bytes(*argument))),
        },
    }
}

/// Cuts every whole frame off the front.
///
/// # Errors
/// When a length follows that no frame may have.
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
