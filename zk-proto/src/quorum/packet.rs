//! Wire-level packets exchanged between a leader and its learners, and a streaming decoder for
//! them.

use std::fmt;

use bytes::{Bytes, BytesMut};

use crate::acl::Id;
use crate::error::{DecodeError, DecodeErrorKind};
use crate::ids::{Zxid, newtype_field};
use crate::jute::{Decode, Field, Reader, record};

/// The maximum number of identities accepted in a packet's `authinfo`. Real connections have far
/// fewer.
const MAX_AUTH_IDS: usize = 1000;

/// The type code of a [`QuorumPacket`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct PacketKind(pub i32);

macro_rules! kinds {
    ($($number:literal $name:ident)*) => {
        #[allow(missing_docs, reason = "the packet types are documented on `QuorumMessage`")]
        impl PacketKind {
            $(pub const $name: Self = Self($number);)*

            /// Returns the protocol name of the packet type, or `None` if the type is unknown.
            #[must_use]
            pub fn name(self) -> Option<&'static str> {
                match self {
                    $(Self::$name => Some(stringify!($name)),)*
                    _ => None,
                }
            }
        }
    };
}

kinds! {
    1 REQUEST
    2 PROPOSAL
    3 ACK
    4 COMMIT
    5 PING
    6 REVALIDATE
    7 SYNC
    8 INFORM
    9 COMMITANDACTIVATE
    10 NEWLEADER
    11 FOLLOWERINFO
    12 UPTODATE
    13 DIFF
    14 TRUNC
    15 SNAP
    16 OBSERVERINFO
    17 LEADERINFO
    18 ACKEPOCH
    19 INFORMANDACTIVATE
}

impl fmt::Display for PacketKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => f.write_str(name),
            None => write!(f, "packet {}", self.0),
        }
    }
}

impl fmt::Debug for PacketKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

newtype_field!(PacketKind, i32);

record! {
    /// A wire-level quorum packet. See [`QuorumMessage`](super::QuorumMessage) for the typed form.
    pub struct QuorumPacket {
        /// The packet type.
        pub kind: PacketKind,
        /// A zxid, or a placeholder if the packet type does not use one.
        pub zxid: Zxid,
        /// The type-specific payload.
        pub data: Option<Bytes>,
        /// The client's authenticated identities, if the packet is a forwarded request.
        pub authinfo: Option<Vec<Id>>,
    }
}

/// A decoder that splits a byte stream into quorum packets.
///
/// Packets have no length prefix, so the decoder finds the end of each one by scanning its fields.
#[derive(Debug, Clone, Copy)]
pub struct PacketDecoder {
    max: usize,
}

impl PacketDecoder {
    /// Creates a decoder with a size limit of `max` bytes.
    ///
    /// The limit applies separately to a packet's data and to each string in its `authinfo`.
    #[must_use]
    pub const fn new(max: usize) -> Self {
        Self { max }
    }

    /// Removes the next packet from `buffer` and returns it.
    ///
    /// Returns `None` if the packet is still incomplete. No memory is reserved for data that has
    /// not arrived.
    ///
    /// # Errors
    /// Fails if a length is less than -1 or exceeds the limit. The stream cannot be decoded past
    /// this point.
    pub fn decode(&self, buffer: &mut BytesMut) -> Result<Option<QuorumPacket>, DecodeError> {
        let Some(length) = self.packet_length(buffer)? else {
            return Ok(None);
        };
        let packet = buffer.split_to(length).freeze();
        QuorumPacket::decode(&mut Reader::new(&packet, "QuorumPacket")).map(Some)
    }

    /// Returns the length of the first packet in `buffer`, or `None` if it is incomplete.
    fn packet_length(&self, buffer: &[u8]) -> Result<Option<usize>, DecodeError> {
        let mut end = 12;
        let Some(data_len) = peek_length(buffer, end, "QuorumPacket", "data", self.max)? else {
            return Ok(None);
        };
        end += 4 + data_len;
        let Some(id_count) = peek_length(buffer, end, "QuorumPacket", "authinfo", MAX_AUTH_IDS)?
        else {
            return Ok(None);
        };
        end += 4;
        for _ in 0..2 * id_count {
            let Some(string_len) = peek_length(buffer, end, "QuorumPacket", "authinfo", self.max)?
            else {
                return Ok(None);
            };
            end += 4 + string_len;
        }
        Ok((buffer.len() >= end).then_some(end))
    }
}

/// Reads the length or count at `offset` without consuming it. A null value (-1) is returned as 0.
/// Returns `None` if the bytes have not arrived yet.
pub(super) fn peek_length(
    buffer: &[u8],
    offset: usize,
    record: &'static str,
    field: &'static str,
    max: usize,
) -> Result<Option<usize>, DecodeError> {
    let error = |kind| DecodeError {
        record,
        field,
        offset,
        kind,
    };
    let Some(bytes) = buffer.get(offset..).and_then(<[u8]>::first_chunk) else {
        return Ok(None);
    };
    match i32::from_be_bytes(*bytes) {
        -1 => Ok(Some(0)),
        length => match usize::try_from(length) {
            Ok(length) if length <= max => Ok(Some(length)),
            Ok(_) => Err(error(DecodeErrorKind::BadValue(length.into()))),
            Err(_) => Err(error(DecodeErrorKind::NegativeLength(length))),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jute::Encode;

    fn packet() -> QuorumPacket {
        QuorumPacket {
            kind: PacketKind::REQUEST,
            zxid: Zxid(-1),
            data: Some(Bytes::from_static(b"data")),
            authinfo: Some(vec![Id::new("ip", "127.0.0.1"), Id::new("digest", "")]),
        }
    }

    #[test]
    fn packet_is_decoded_only_when_complete() {
        let mut wire = BytesMut::new();
        packet().encode(&mut wire);
        let length = wire.len();
        packet().encode(&mut wire);
        let decoder = PacketDecoder::new(9);
        for prefix_len in 0..length {
            let mut partial = BytesMut::from(&wire[..prefix_len]);
            assert_eq!(decoder.decode(&mut partial), Ok(None), "{prefix_len} bytes");
            assert_eq!(partial.len(), prefix_len);
        }
        for _ in 0..2 {
            assert_eq!(decoder.decode(&mut wire), Ok(Some(packet())));
        }
        assert!(wire.is_empty());
    }

    #[test]
    fn invalid_length_is_rejected_before_payload_arrives() {
        let mut wire = BytesMut::new();
        packet().encode(&mut wire);
        let error = PacketDecoder::new(8).decode(&mut wire).unwrap_err();
        assert_eq!(
            (error.field, error.kind),
            ("authinfo", DecodeErrorKind::BadValue(9))
        );
        let mut head = BytesMut::from(&wire[..12]);
        head.extend_from_slice(&(-2_i32).to_be_bytes());
        let error = PacketDecoder::new(8).decode(&mut head).unwrap_err();
        assert_eq!(error.kind, DecodeErrorKind::NegativeLength(-2));
        head.truncate(12);
        head.extend_from_slice(&(-1_i32).to_be_bytes());
        head.extend_from_slice(&i32::MAX.to_be_bytes());
        let error = PacketDecoder::new(usize::MAX)
            .decode(&mut head)
            .unwrap_err();
        assert_eq!(error.kind, DecodeErrorKind::BadValue(i32::MAX.into()));
    }

    #[test]
    fn packet_kind_displays_protocol_name() {
        assert_eq!(format!("{}", PacketKind::NEWLEADER), "NEWLEADER");
        assert_eq!(format!("{:?}", PacketKind(20)), "packet 20");
    }
}
