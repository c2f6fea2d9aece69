//! The session handshake: the first frame in each direction, sent without a header.

use bytes::{Bytes, BytesMut};

use crate::error::DecodeError;
use crate::ids::{SessionId, Zxid, newtype_field};
use crate::jute::{Field, Reader, record};

record! {
    /// The first message from a client, which creates or resumes a session.
    #[derive(Hash)]
    pub struct ConnectRequest {
        /// Always 0. Servers do not check it.
        pub protocol_version: i32,
        /// The highest zxid the client has seen in a reply.
        ///
        /// If the server has not yet reached this zxid, it closes the connection.
        pub last_zxid_seen: Zxid,
        /// The requested session timeout in milliseconds, which the server clamps to its limits.
        pub timeout: i32,
        /// The session to resume, or 0 to create a new one.
        pub session_id: SessionId,
        /// The session password. For a new session, it is 16 zero bytes, empty or null.
        pub passwd: SessionPassword,
        /// Whether the client allows connecting to a read-only server. Clients older than 3.4 omit
        /// this field.
        pub read_only: Option<bool>,
    }
}

record! {
    /// The server's reply to a [`ConnectRequest`].
    #[derive(Hash)]
    pub struct ConnectResponse {
        /// Always 0.
        pub protocol_version: i32,
        /// The negotiated session timeout in milliseconds.
        ///
        /// A value of 0 or less means that the session was rejected or has expired.
        pub timeout: i32,
        /// The session id, or 0 if the session was rejected.
        pub session_id: SessionId,
        /// The session password, or all zeros if the session was rejected.
        pub passwd: SessionPassword,
        /// Whether the server is read-only. Present only if the request included `read_only`.
        pub read_only: Option<bool>,
    }
}

/// A session password, which is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct SessionPassword(pub Option<Bytes>);

impl SessionPassword {
    /// The length in bytes of the passwords that servers issue.
    pub const LENGTH: usize = 16;

    /// Returns the all-zero password that is used when there is no session.
    #[must_use]
    pub const fn zero() -> Self {
        Self(Some(Bytes::from_static(&[0; Self::LENGTH])))
    }

    /// Returns the password, or an empty slice if it is null.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }
}

impl std::fmt::Debug for SessionPassword {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Hide the password, because anyone who knows it and the session id can hijack the session.
        f.write_str(if self.0.is_some() { "<hidden>" } else { "null" })
    }
}

impl From<Bytes> for SessionPassword {
    fn from(bytes: Bytes) -> Self {
        Self(Some(bytes))
    }
}

newtype_field!(SessionPassword, Option<Bytes>);
