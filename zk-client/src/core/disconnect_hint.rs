//! Why a server may have hung up without a word. Servers refuse some things by closing the connection: what this client
//! knows of the moment tells which of them is likely. Words only; nothing is decided by them.

use super::event::ReplyTo;
use super::{Phase, SessionCore};
use crate::error::MethodName;

/// Servers may be told to take less than their default; below this nobody does.
const LARGE_REQUEST_BYTES: usize = 64 * 1024;

impl<S: ReplyTo> SessionCore<S> {
    /// What the other side may have had against this connection, if it ends now.
    pub(super) fn disconnect_hint(&self) -> Option<String> {
        match self.phase {
            Phase::Handshaking { .. } => {
                let reasons = "servers refuse a handshake so that do not serve yet, expect TLS or a certificate, or have \
                               too many connections from one address (maxClientCnxns)";
                Some(if self.last_zxid.0 > 0 {
                    let last_zxid = self.last_zxid;
                    format!(
                        "{reasons}, or have not seen zxid {last_zxid} yet, which this session has"
                    )
                } else {
                    reasons.to_owned()
                })
            }
            Phase::Connected { .. } => {
                let (op, bytes) = self.requests.largest()?;
                (bytes >= LARGE_REQUEST_BYTES).then(|| {
                    format!(
                        "a {} of {bytes} bytes was under way, and servers close on more than their jute.maxbuffer",
                        MethodName(op)
                    )
                })
            }
            _ => None,
        }
    }
}
