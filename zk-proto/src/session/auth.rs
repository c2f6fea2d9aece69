//! Authentication records: auth packets, SASL and `whoAmI`.

use std::fmt;

use bytes::{Bytes, BytesMut};

use crate::error::DecodeError;
use crate::ids::newtype_field;
use crate::jute::{Field, Reader, Ustring, record};

record! {
    /// A request to add authentication credentials to the connection.
    pub struct AuthPacket<'a> {
        /// Always 0.
        pub auth_type: i32,
        /// The authentication scheme, such as `digest`.
        pub scheme: Ustring<'a>,
        /// The scheme-specific credentials, such as `user:password`.
        pub auth: Secret,
    }
}

record! {
    /// The client's message in one round of a SASL exchange.
    pub struct SaslRequest {
        /// The SASL token.
        pub token: Secret,
    }
}

record! {
    /// The server's message in one round of a SASL exchange.
    pub struct SaslResponse {
        /// The SASL token; null if the server is not configured for SASL.
        pub token: Secret,
    }
}

record! {
    /// One of the client's authenticated identities, as reported by `whoAmI`.
    pub struct ClientInfo<'a> {
        /// The authentication scheme.
        pub auth_scheme: Ustring<'a>,
        /// The user name portion of the id.
        pub user: Ustring<'a>,
    }
}

record! {
    /// The reply to `whoAmI`.
    pub struct WhoAmIResponse<'a> {
        /// The connection's identities, in no particular order.
        pub client_info: Option<Vec<ClientInfo<'a>>>,
    }
}

/// Credentials that are redacted in `Debug` output to keep them out of logs.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secret(pub Option<Bytes>);

impl Secret {
    /// Returns the credentials, or an empty slice if they are null.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }
}

impl From<Bytes> for Secret {
    fn from(bytes: Bytes) -> Self {
        Self(Some(bytes))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "<hidden>" } else { "null" })
    }
}

newtype_field!(Secret, Option<Bytes>);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auth_packet_debug_output_omits_credentials() {
        let packet = AuthPacket {
            auth_type: 0,
            scheme: "digest".into(),
            auth: Bytes::from_static(b"bob:hunter2").into(),
        };
        let shown = format!("{packet:?}");
        assert!(
            shown.contains("<hidden>") && !shown.contains("hunter2"),
            "{shown}"
        );
    }
}
