//! Newtypes for request ids (xids), transaction ids (zxids) and session ids.

use std::fmt;

use bytes::BytesMut;

use crate::error::DecodeError;
use crate::jute::{Field, Reader};

/// A client-assigned request id, which the server treats as opaque and echoes in the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(transparent)
)]
pub struct Xid(pub i32);

impl Xid {
    /// The xid reserved for watch events. Only servers send it.
    pub const NOTIFICATION: Self = Self(-1);
    /// The xid reserved for pings and their replies.
    pub const PING: Self = Self(-2);
    /// The xid reserved for auth packets and their replies.
    pub const AUTH: Self = Self(-4);
    /// The xid reserved for `setWatches` requests, which re-register watches after a reconnect.
    pub const SET_WATCHES: Self = Self(-8);
}

impl fmt::Display for Xid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A transaction id, which defines the total order of transactions in an ensemble.
///
/// The high 32 bits hold the epoch and the low 32 bits hold a counter.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Zxid(pub i64);

impl Zxid {
    /// Creates a zxid from an epoch and a counter.
    #[must_use]
    pub fn new(epoch: u32, counter: u32) -> Self {
        Self((i64::from(epoch) << 32) | i64::from(counter))
    }

    /// Returns the epoch of the leader that proposed the transaction.
    #[must_use]
    pub fn epoch(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// Returns the transaction's sequence number within its epoch.
    #[must_use]
    pub fn counter(self) -> u32 {
        self.0 as u32
    }
}

impl fmt::Display for Zxid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0x{:x}", self.0)
    }
}

impl fmt::Debug for Zxid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A session id.
///
/// A client sends 0 in its connect request to create a new session.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct SessionId(pub i64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0x{:x}", self.0)
    }
}

impl fmt::Debug for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

macro_rules! newtype_field {
    ($name:ty, $inner:ty) => {
        impl<'a> Field<'a> for $name {
            fn read(reader: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
                <$inner as Field<'a>>::read(reader, field).map(Self)
            }
            fn write(&self, out: &mut BytesMut) {
                self.0.write(out);
            }
        }
    };
}
pub(crate) use newtype_field;

newtype_field!(Xid, i32);
newtype_field!(Zxid, i64);
newtype_field!(SessionId, i64);
