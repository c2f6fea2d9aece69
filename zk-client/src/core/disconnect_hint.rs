//! Hints for error messages about why a server closed the connection.
//!
//! Servers reject some handshakes and requests by closing the connection without a reply. The
//! client guesses the cause from its own state. Hints never affect behavior.

use super::event::ReplyTo;
use super::{Phase, SessionCore};
use crate::error::MethodName;

/// The smallest request that may plausibly exceed a lowered `jute.maxbuffer`.
const LARGE_REQUEST_BYTES: usize = 64 * 1024;

impl<S: ReplyTo> SessionCore<S> {
    /// Returns the likely causes if the server closes the connection in the current phase.
    pub(super) fn disconnect_hint(&self) -> Option<String> {
        match self.phase {
            Phase::Handshaking { .. } => {
                let reasons = "the server may not be serving yet, may require TLS or a client \
                    certificate, or may have too many connections from this address \
                    (maxClientCnxns)";
                Some(if self.last_zxid.0 > 0 {
                    let last_zxid = self.last_zxid;
                    format!(
                        "{reasons}; it may also be lagging behind zxid {last_zxid}, which this \
                         session has seen"
                    )
                } else {
                    reasons.to_owned()
                })
            }
            Phase::Connected { .. } => {
                let (op, bytes) = self.requests.largest()?;
                (bytes >= LARGE_REQUEST_BYTES).then(|| {
                    format!(
                        "a {} of {bytes} bytes was in flight and may have exceeded the server's \
                         jute.maxbuffer",
                        MethodName(op)
                    )
                })
            }
            _ => None,
        }
    }
}
