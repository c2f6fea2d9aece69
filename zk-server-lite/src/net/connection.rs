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

use crate::driver::end_reason::EndReason;
use crate::driver::halt::Halted;
use crate::driver::link::Link;
use crate::driver::shared::{Scratch, Shared};
use crate::four_letter::{self, Word};

/// Whether the socket is empty after a read that did not fill the buffer, and the poller is told when more arrives. That is
/// so with epoll and kqueue.
const SHORT_READ_EMPTIES: bool = cfg!(any(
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
const KEPT: usize = 1 << 20;

/// How far a connection is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Nobody knows yet what it wants.
    Beginning,
    /// It sends requests.
    Serving,
    /// It has said a four-letter word, and ends with the answer.
    Asking,
    /// It ends when its output is sent.
    Ending,
}

/// What a connection needs next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// News.
    Nothing,
    /// Another turn, after the others had theirs.
    Turn,
    /// Nothing ever: it is over.
    Removal,
}

/// Received bytes that are not handled yet.
#[derive(Debug, Default)]
struct Received {
    /// Complete requests that the engine has not taken.
    frames: VecDeque<Bytes>,
    /// The beginning of a frame whose rest has not arrived.
    partial: BytesMut,
    /// An invalid length after the complete requests. The connection ends with it.
    broken: Option<FrameError>,
}

/// See the [module page](self).
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) link: Arc<Link>,
    received: Option<Box<Received>>,
    pub(super) stage: Stage,
    /// There may be something to read.
    pub(super) readable: bool,
    /// Whether the client has closed its side, which is found only by reading to the end.
    pub(super) closed: bool,
    /// Whether it is queued for a turn.
    pub(super) queued: bool,
}

/// Memory of the poller that each connection uses during its turn.
#[derive(Debug)]
pub(super) struct Tools {
    /// Received bytes, until they are copied in one piece behind what they continue.
    pub(super) window: Box<[u8]>,
    pub(super) scratch: Scratch,
}

impl Connection {
    pub(super) fn new(link: Arc<Link>) -> Self {
        Self {
            link,
            received: None,
            stage: Stage::Beginning,
            readable: false,
            closed: false,
            queued: false,
        }
    }

    /// Does what can be done now, reading at most once.
    pub(super) fn turn(&mut self, shared: &Shared, tools: &mut Tools) -> Result<Next, Halted> {
        self.link.looked_at();
        if self.link.is_pipe() {
            self.readable = true;
        }
        if self.link.is_blocked() {
            // There may be less room than sockets tell of.
            self.link.flush_blocked();
            shared.pull(&self.link)?;
        }
        if self.link.is_cut() {
            return Ok(Next::Removal);
        }
        if self.link.is_silent() {
            return Ok(Next::Nothing);
        }
        match self.stage {
            Stage::Ending => return Ok(self.end()),
            Stage::Beginning if self.link.is_closing() => return Ok(Next::Removal),
            Stage::Serving | Stage::Asking if self.link.is_closing() => {
                self.stage = Stage::Ending;
                return Ok(self.end());
            }
            Stage::Asking => return Ok(Next::Nothing),
            Stage::Beginning | Stage::Serving => {}
        }
        if !self.link.may_read() {
            return Ok(Next::Nothing);
        }
        if let Some(received) = &mut self.received
            && !received.frames.is_empty()
        {
            tools.scratch.frames = std::mem::take(&mut received.frames);
            return self.hand_over(shared, tools);
        }
        if !self.readable {
            return Ok(Next::Nothing);
        }
        let received = match self.link.read(&mut tools.window) {
            Ok(0) => return Ok(Next::Removal),
            Ok(received) => received,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.readable = false;
                self.closed = false;
                return Ok(Next::Nothing);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(Next::Turn),
            Err(error) => {
                tracing::debug!(peer = %self.link.peer(), %error, "cannot receive");
                return Ok(Next::Removal);
            }
        };
        // A pipe registers its waker only when it is found empty.
        let told_of_more = SHORT_READ_EMPTIES && !self.link.is_pipe();
        if told_of_more && received < tools.window.len() && !self.closed {
            self.readable = false;
        }
        self.take(shared, tools, received)
    }

    fn end(&self) -> Next {
        if self.link.is_flushed() {
            Next::Removal
        } else {
            Next::Nothing
        }
    }

    /// Handles what is in the window.
    fn take(
        &mut self,
        shared: &Shared,
        tools: &mut Tools,
        received: usize,
    ) -> Result<Next, Halted> {
        let partial = self.received.take().map(|received| received.partial);
        let mut bytes = match partial {
            Some(partial) => partial,
            None => {
                let mut bytes = std::mem::take(&mut tools.scratch.bytes);
                bytes.clear();
                bytes
            }
        };
        bytes.extend_from_slice(&tools.window[..received]);
        if self.stage == Stage::Beginning {
            match first_bytes(&bytes) {
                First::Frame => {}
                First::Incomplete => {
                    self.received().partial = bytes;
                    return Ok(self.more());
                }
                First::Word(word, argument) => {
                    four_letter::ask(shared, &self.link, word, argument)?;
                    self.stage = Stage::Asking;
                    return Ok(Next::Turn);
                }
            }
        }
        let decoder = FrameDecoder::new(shared.config.jute_max_buffer);
        let sound = cut_frames(decoder, &mut bytes, &mut tools.scratch.frames);
        let whole = !tools.scratch.frames.is_empty();
        // The handshake could complete before the engine is passed the frame that follows it.
        let may_be_pipelined = match self.stage {
            Stage::Beginning => whole && (tools.scratch.frames.len() > 1 || !bytes.is_empty()),
            _ => !whole,
        };
        if may_be_pipelined {
            shared.lock()?.engine.mark_pipelined(self.link.id);
        }
        if let Err(error) = sound {
            self.received().broken = Some(error);
        } else if !bytes.is_empty() {
            self.received().partial = if whole {
                BytesMut::from(&bytes[..])
            } else {
                // Not copied again for each piece that arrives.
                std::mem::take(&mut bytes)
            };
        }
        if bytes.capacity() <= KEPT {
            tools.scratch.bytes = bytes;
        }
        self.hand_over(shared, tools)
    }

    /// Hands the complete requests to the engine, as many as it takes now.
    fn hand_over(&mut self, shared: &Shared, tools: &mut Tools) -> Result<Next, Halted> {
        let scratch = &mut tools.scratch;
        if !scratch.frames.is_empty() {
            self.stage = Stage::Serving;
            shared.feed(&self.link, scratch)?;
            shared.deliver(scratch);
        }
        if !scratch.frames.is_empty() {
            self.received().frames = std::mem::take(&mut scratch.frames);
            return Ok(self.more());
        }
        let Some(error) = self.received.as_ref().and_then(|received| received.broken) else {
            // An idle connection owns nothing.
            self.received
                .take_if(|received| received.partial.is_empty());
            return Ok(self.more());
        };
        if self.link.close() {
            let session = shared.lock()?.engine.session_of(self.link.id);
            shared.log_end(self.link.peer(), session, EndReason::Frame(error));
        }
        Ok(match self.stage {
            Stage::Beginning => Next::Removal,
            // What came before it counts.
            Stage::Serving | Stage::Asking | Stage::Ending => Next::Turn,
        })
    }

    /// Whether there is something to do as soon as the others had their turn.
    fn more(&self) -> Next {
        let waiting = self
            .received
            .as_ref()
            .is_some_and(|received| !received.frames.is_empty());
        if self.link.may_read() && (waiting || self.readable) {
            Next::Turn
        } else {
            Next::Nothing
        }
    }

    fn received(&mut self) -> &mut Received {
        self.received.get_or_insert_default()
    }
}

/// What a connection begins with.
enum First {
    Incomplete,
    Word(Word, Option<i64>),
    Frame,
}

fn first_bytes(bytes: &[u8]) -> First {
    let Some(first) = bytes.first_chunk() else {
        return First::Incomplete;
    };
    match Word::parse(first) {
        None => First::Frame,
        Some(word) if !word.has_argument() => First::Word(word, None),
        Some(word) => match bytes[4..].first_chunk() {
            None => First::Incomplete,
            Some(argument) => First::Word(word, Some(i64::from_be_bytes(*argument))),
        },
    }
}

/// Cuts every whole frame off the front.
///
/// # Errors
/// When a length follows that no frame may have.
fn cut_frames(
    decoder: FrameDecoder,
    bytes: &mut BytesMut,
    frames: &mut VecDeque<Bytes>,
) -> Result<(), FrameError> {
    while let Some(frame) = decoder.decode(bytes)? {
        frames.push_back(frame);
    }
    Ok(())
}
