//! Hints for error messages that suggest why a server closed the connection.
//!
//! Servers reject some handshakes and requests by closing the connection without a reply. The
//! client infers the likely cause from its own state. These hints never affect behavior.

use super::event::ReplyTo;
use super::{Phase, SessionCore};
use crate::error::MethodName;

/// The minimum size of a large request. If the server disconnects while a large request is in
/// flight, the error message suggests that `jute.maxbuffer` may be too low.
const LARGE_REQUEST_BYTES: usize = 64 * 1024;

impl<S: ReplyTo> SessionCore<S> {
    /// Returns a hint about why the server may have closed the connection. The hint depends on
    /// whether the handshake had completed.
    pub(super) fn disconnect_hint(&self) -> Option<String> {
        match self.phase {
            Phase::Handshaking { .. } if self.is_logging_in() => {
                Some("the SASL login was in progress; check the server's log".to_owned())
            }
            Phase::Handshaking { .. } => {
                let reasons = "the server may be stopped or not serving yet, may require TLS or a \
                    client certificate, or may have too many connections from this address \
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
                        "an in-flight {} request of {bytes} bytes may have exceeded the server's \
                         jute.maxbuffer",
                        MethodName(op)
                    )
                })
            }
            _ => None,
        }
    }
}
