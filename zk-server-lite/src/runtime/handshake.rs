//! The results of one step of a TLS handshake.
#![cfg_attr(
    not(feature = "tls"),
    allow(dead_code, reason = "only the `tls` feature runs a handshake")
)]

use bytes::BytesMut;

pub(crate) type HandshakeStep<Session> = Result<Progress<Session>, HandshakeFailure>;

pub(crate) enum Progress<Session> {
    /// The client must receive `flight` and reply.
    Continue { session: Session, flight: BytesMut },
    /// The handshake is complete, though `session` may still have its last flight to write.
    Established {
        session: Session,
        /// The subject of the client's certificate.
        subject: Option<String>,
        /// The data that arrived with the client's last flight.
        plaintext: BytesMut,
        /// Whether `close_notify` followed that data.
        is_eof: bool,
    },
}

pub(crate) struct HandshakeFailure {
    pub(crate) reason: String,
    /// The alert to send before closing the connection.
    pub(crate) alert: BytesMut,
    /// What was wrong with the client's certificate, if that was the cause.
    pub(crate) certificate_problem: Option<&'static str>,
}
