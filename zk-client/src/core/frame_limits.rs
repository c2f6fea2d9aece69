//! How long frames may be, each way.
//!
//! A server closes the connection on a request that is longer than it takes, without a word: to everybody on the connection
//! that looks like a fault of the network. So such a request is refused before it is sent. An answer that is longer than
//! this client takes costs its own request only: its header is read, the rest is passed over as it comes, and the
//! connection goes on. It must not know what a request asks.

use bytes::{Buf, BytesMut};
use zk_proto::frame::FrameError;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{ReplyHeader, Secret};
use zk_proto::{OpCode, Xid};

use super::event::{ReplyTo, Submission, Time};
use super::frames::{Body, ProtocolViolation};
use super::inflight::HEADER_BYTES;
use super::{SessionCore, auth, watches};
use crate::error::{ErrorKind, Outcome};

/// The length of a frame, and a reply's header.
const LENGTH_PREFIX_BYTES: usize = 4;
const REPLY_HEADER_BYTES: usize = 16;

/// Refuses a request frame of so many bytes if a server would close the connection on it.
fn check_size(bytes: usize, limit: usize) -> Result<(), ErrorKind> {
    if bytes <= limit {
        return Ok(());
    }
    Err(ErrorKind::RequestTooLarge { bytes, limit })
}

/// Refuses credentials that no server takes: with them every connection would be closed, now and later.
pub(crate) fn check_credentials(
    scheme: &str,
    auth: &Secret,
    limit: usize,
) -> Result<(), ErrorKind> {
    check_size(auth::frame_bytes(scheme, auth), limit)
}

/// What an answer that is too long says of its request: the server sends it after the deed. A multi that failed is answered
/// with the same header as one that did not.
pub(super) fn oversized_reply_outcome(op: OpCode) -> Outcome {
    if op == OpCode::MULTI {
        Outcome::Unknown
    } else {
        Outcome::Done
    }
}

impl<S: ReplyTo> SessionCore<S> {
    /// Why a request cannot be sent on any connection. One that watches must fit twice: as it is, and as part of what sets
    /// its watch again.
    pub(super) fn request_size_error(&self, submission: &Submission<'_>) -> Option<ErrorKind> {
        let request = HEADER_BYTES + submission.body.len();
        let bytes = match (submission.watch, &submission.path) {
            (Some(_), Some(path)) => request.max(watches::set_watches_bytes(path)),
            _ => request,
        };
        check_size(bytes, self.config.max_request_bytes).err()
    }

    /// Takes the header of a frame that is too long, and leaves the rest to be passed over; false if the header is not there
    /// yet.
    pub(super) fn on_oversized_frame(
        &mut self,
        now: Time,
        error: FrameError,
        bytes: &mut BytesMut,
    ) -> Result<bool, ProtocolViolation> {
        let length = usize::try_from(error.length).map_err(|_| "a frame of negative length")?;
        let Some(header) = bytes.get(LENGTH_PREFIX_BYTES..LENGTH_PREFIX_BYTES + REPLY_HEADER_BYTES)
        else {
            return Ok(false);
        };
        let header = header.to_vec().into();
        let header = ReplyHeader::decode(&mut Reader::new(&header, "ReplyHeader"))
            .map_err(|_| "a reply without a header")?;
        bytes.advance(LENGTH_PREFIX_BYTES + REPLY_HEADER_BYTES);
        self.bytes_to_skip = length.saturating_sub(REPLY_HEADER_BYTES);
        if header.xid == Xid::NOTIFICATION {
            // What may be watched by itself always fits: this is of a node below a recursive watch.
            tracing::warn!(session = %self.session_id(), length, "an event is too long, and told as a gap");
            let gaps = self.watches.gaps();
            self.deliver(gaps);
        } else {
            self.on_response(now, header, Body::TooLarge(length))?;
        }
        Ok(true)
    }

    /// Throws away what has come of a frame that is too long.
    pub(super) fn skip_oversized_body(&mut self, bytes: &mut BytesMut) {
        let skipped = self.bytes_to_skip.min(bytes.len());
        bytes.advance(skipped);
        self.bytes_to_skip -= skipped;
    }
}
