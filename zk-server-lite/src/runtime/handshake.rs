//! The results of one step of a TLS handshake.
#![cfg_attr(
    not(feature = "tls"),
    allow(dead_code, reason = "only the `tls` feature runs a handshake")
)]

use bytes::BytesMut;

use super::tls::TlsSession;

pub(crate) type HandshakeStep = Result<Progress, HandshakeFailure>;

pub(crate) enum Progress {
    /// The client must receive `flight` and reply.
    Continue {
        session: TlsSession,
        flight: BytesMut,
    },
    /// The handshake is complete, though `session` may still have its last flight to write.
    Established {
        session: TlsSession,
        /// The subject of the client's certificate.
        subject: Option<String>,
        /// The data that arrived with the client's last flight.
        plaintext: BytesMut,
    },
}

pub(crate) struct HandshakeFailure {
    pub(crate) reason: String,
    /// The alert to send before closing the connection.
    pub(crate) alert: BytesMut,
    /// Whether the client's certificate was missing or invalid.
    pub(crate) is_failed_login: bool,
}
