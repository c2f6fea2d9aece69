//! SASL authentication between ensemble members.

use bytes::Bytes;

use crate::jute::record;

/// The magic number at the start of every [`AuthPacket`].
pub const AUTH_MAGIC: i64 = 0x5f24_3501_3501_edcc;

record! {
    /// One step of the SASL exchange between two ensemble members.
    pub struct AuthPacket {
        /// Always [`AUTH_MAGIC`].
        pub magic: i64,
        /// The state of the exchange: 0 for in progress, 1 for success, -1 for failure.
        pub status: i32,
        /// The SASL token.
        pub token: Option<Bytes>,
    }
}
