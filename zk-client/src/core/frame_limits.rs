//! Size limits for request and reply frames.
//!
//! A server that receives an oversized request closes the connection without a reply, so all other
//! in-flight requests fail as if the network were down. The client therefore rejects oversized
//! requests before sending them.
//!
//! An oversized reply fails only the request that it belongs to. The client reads the header,
//! discards the body as it arrives, and keeps the connection.

use bytes::{Buf, Bytes, BytesMut};
use zk_proto::frame::FrameError;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{ReplyHeader, Secret};
use zk_proto::{OpCode, Xid};

use super::encode::HEADER_BYTES;
use super::event::{ProtocolViolation, ReplyTo, Submission, Time};
use super::{SessionCore, auth, watches};
use crate::error::{ErrorKind, Outcome};

const LENGTH_PREFIX_BYTES: usize = 4;
const REPLY_HEADER_BYTES: usize = 16;

/// Returns an error if a request frame is so large that the server would close the connection.
fn check_size(bytes: usize, limit: usize) -> Result<(), ErrorKind> {
    if bytes <= limit {
        return Ok(());
    }
    Err(ErrorKind::RequestTooLarge { bytes, limit })
}

/// Returns an error if the credentials are too large to send. Credentials are resent on every
/// reconnect, so oversized ones would break every connection.
pub(crate) fn check_credentials(
    scheme: &str,
    auth: &Secret,
    limit: usize,
) -> Result<(), ErrorKind> {
    check_size(auth::frame_bytes(scheme, auth), limit)
}

/// Returns the outcome of a request whose reply was too large to read.
///
/// The server only replies after executing a request, so the outcome is normally `Done`. For a
/// multi, the outcome is `Unknown`, because the reply header does not show whether the transaction
/// succeeded.
pub(super) fn oversized_reply_outcome(op: OpCode) -> Outcome {
    if op == OpCode::MULTI {
        Outcome::Unknown
    } else {
        Outcome::Done
    }
}

impl<S: ReplyTo> SessionCore<S> {
    /// Returns an error if the request is too large to send.
    ///
    /// A request that sets a watch is also rejected if its path is too long for the `setWatches`
    /// request that would restore the watch after a reconnect.
    pub(super) fn request_size_error(&self, submission: &Submission<'_>) -> Option<ErrorKind> {
        let request = HEADER_BYTES + submission.body.len();
        let bytes = match (submission.watch, &submission.path) {
            (Some(_), Some(path)) => request.max(watches::set_watches_bytes(path)),
            _ => request,
        };
        check_size(bytes, self.config.max_request_bytes).err()
    }

    /// Consumes the header of an oversized frame and marks its body to be skipped.
    ///
    /// Returns `false` if the header has not fully arrived.
    pub(super) fn on_oversized_frame(
        &mut self,
        now: Time,
        error: FrameError,
        bytes: &mut BytesMut,
    ) -> Result<bool, ProtocolViolation> {
        let length =
            usize::try_from(error.length).map_err(|_| "received a frame with a negative length")?;
        let Some(header) = bytes.get(LENGTH_PREFIX_BYTES..LENGTH_PREFIX_BYTES + REPLY_HEADER_BYTES)
        else {
            return Ok(false);
        };
        let header = header.to_vec().into();
        let header = ReplyHeader::decode(&mut Reader::new(&header, "ReplyHeader"))
            .map_err(|_| "received a reply with a truncated header")?;
        bytes.advance(LENGTH_PREFIX_BYTES + REPLY_HEADER_BYTES);
        self.bytes_to_skip = length.saturating_sub(REPLY_HEADER_BYTES);
        if header.xid == Xid::NOTIFICATION {
            // An event for a directly watched path is never too large, so this event must be for a
            // descendant of a recursively watched node.
            tracing::warn!(
                session_id = %self.session_id(),
                length,
                "dropping a watch event that exceeds max_reply_bytes; persistent watches will \
                 receive a Gap event"
            );
            let gaps = self.watches.gaps();
            self.deliver(gaps);
        } else {
            self.on_response(now, header, Body::TooLarge(length))?;
        }
        Ok(true)
    }

    /// Discards any buffered bytes that belong to the body of an oversized frame.
    pub(super) fn skip_oversized_body(&mut self, bytes: &mut BytesMut) {
        let skipped = self.bytes_to_skip.min(bytes.len());
        bytes.advance(skipped);
        self.bytes_to_skip -= skipped;
    }
}

/// The body of a reply.
pub(super) enum Body {
    Complete(Bytes),
    /// The body was skipped because the frame exceeds the reply size limit. Holds the frame size in
    /// bytes.
    TooLarge(usize),
}
