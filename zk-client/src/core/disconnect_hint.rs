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
    pub(super) fn tls_close_reason(&self) -> String {
        let causes = self.refusal_causes("may not accept TLS on this port");
        format!("the server closed the connection during the TLS handshake; {causes}")
    }

    /// Lists the possible causes of a refused handshake. Once a server has accepted this client's
    /// settings, `tls_cause` is no longer one of them.
    fn refusal_causes(&self, tls_cause: &str) -> String {
        let other = if self.attempts.last_server().is_empty() {
            format!(", {tls_cause},")
        } else if self.last_zxid.0 > 0 && matches!(self.phase, Phase::Handshaking { .. }) {
            format!(", may be lagging behind zxid {},", self.last_zxid)
        } else {
            String::new()
        };
        format!("it may be starting or without a quorum{other} or may be at maxClientCnxns")
    }

    /// Returns a hint about why the server may have closed the connection. The hint depends on
    /// whether the handshake had completed.
    pub(super) fn disconnect_hint(&self) -> Option<String> {
        match self.phase {
            Phase::Handshaking { .. } if self.is_logging_in() => {
                Some("the SASL login was in progress; check the server's log".to_owned())
            }
            Phase::Handshaking { .. } => {
                Some(self.refusal_causes("may require TLS or a client certificate"))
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
