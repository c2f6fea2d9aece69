//! Election port messages: the initial handshake and vote notifications.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::error::{DecodeError, DecodeErrorKind};
use crate::ids::{Zxid, newtype_field};
use crate::jute::{Field, Reader};

/// The maximum frame size that Apache ZooKeeper accepts on the election port.
pub const MAX_NOTIFICATION_BYTES: usize = 512 << 10;

const MAX_ADDRESS_LIST_BYTES: usize = 2048;

/// A server id (sid), as stored in the server's `myid` file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct ServerId(pub i64);

impl ServerId {
    /// A placeholder id. Non-voting members send it in their votes instead of a candidate's id.
    pub const NONE: Self = Self(i64::MIN);
}

impl fmt::Display for ServerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

newtype_field!(ServerId, i64);

/// The format version of an [`InitialMessage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ProtocolVersion {
    /// The message carries a single address. Supported by every release since 3.5.
    #[default]
    V1,
    /// The message carries multiple addresses separated by `|`. Requires `multiAddress.enabled` on
    /// all members.
    V2,
}

impl ProtocolVersion {
    const fn wire_value(self) -> i64 {
        match self {
            Self::V1 => -65536,
            Self::V2 => -65535,
        }
    }
}

/// The first message on an election connection. The connecting peer sends it to identify itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMessage {
    /// The format version.
    pub version: ProtocolVersion,
    /// The sender's server id.
    pub sid: ServerId,
    /// The sender's election addresses, as `host:port`. Empty if the sender runs a release older
    /// than 3.5.
    pub addresses: Vec<String>,
}

impl InitialMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        if self.addresses.is_empty() {
            // Use the pre-3.5 format, which contains only the sid.
            out.put_i64(self.sid.0);
            return;
        }
        out.put_i64(self.version.wire_value());
        out.put_i64(self.sid.0);
        let addresses = self.addresses.join("|");
        out.put_u32(
            addresses
                .len()
                .try_into()
                .expect("address list length fits in a u32"),
        );
        out.put_slice(addresses.as_bytes());
    }

    /// Removes an initial message from the front of `buffer` and returns it.
    ///
    /// Returns `None` if the message is still incomplete.
    ///
    /// # Errors
    /// Fails if the protocol version is unknown, or if the address list is empty, longer than 2048
    /// bytes or not valid UTF-8.
    pub fn decode(buffer: &mut BytesMut) -> Result<Option<Self>, DecodeError> {
        let error = |field, offset, value| DecodeError {
            record: "InitialMessage",
            field,
            offset,
            kind: DecodeErrorKind::BadValue(value),
        };
        let mut rest = &buffer[..];
        let Ok(first) = rest.try_get_i64() else {
            return Ok(None);
        };
        let versions = [ProtocolVersion::V1, ProtocolVersion::V2];
        let version = versions
            .into_iter()
            .find(|version| version.wire_value() == first);
        let Some(version) = version else {
            if first < 0 {
                return Err(error("version", 0, first));
            }
            // Releases before 3.5 send only their sid.
            buffer.advance(8);
            return Ok(Some(Self {
                version: ProtocolVersion::V1,
                sid: ServerId(first),
                addresses: Vec::new(),
            }));
        };
        let (Ok(sid), Ok(length)) = (rest.try_get_i64(), rest.try_get_i32()) else {
            return Ok(None);
        };
        let length = match usize::try_from(length) {
            Ok(length) if (1..=MAX_ADDRESS_LIST_BYTES).contains(&length) => length,
            _ => return Err(error("addresses", 16, length.into())),
        };
        let Some(addresses) = rest.get(..length) else {
            return Ok(None);
        };
        let Ok(addresses) = std::str::from_utf8(addresses) else {
            return Err(error("addresses", 20, 0));
        };
        let addresses = addresses.split('|').map(str::to_owned).collect();
        buffer.advance(20 + length);
        Ok(Some(Self {
            version,
            sid: ServerId(sid),
            addresses,
        }))
    }
}

/// The role of an ensemble member, as reported in election notifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum PeerState {
    /// The member has no leader and is running leader election (LOOKING).
    #[default]
    Looking,
    /// The member is a follower (FOLLOWING).
    Following,
    /// The member is the leader (LEADING).
    Leading,
    /// The member is an observer, which follows the leader without voting (OBSERVING).
    Observing,
}

impl PeerState {
    const ALL: [Self; 4] = [
        Self::Looking,
        Self::Following,
        Self::Leading,
        Self::Observing,
    ];
}

/// A vote in a leader election.
///
/// It identifies the proposed or current leader, and includes the epoch and zxid that are used to
/// compare candidates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Vote {
    /// The candidate's server id.
    pub leader: ServerId,
    /// The zxid of the last transaction in the candidate's log.
    pub zxid: Zxid,
    /// The candidate's epoch.
    pub peer_epoch: i64,
}

/// An election message that carries the sender's current vote.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Notification {
    /// The sender's state.
    pub state: PeerState,
    /// The sender's vote.
    pub vote: Vote,
    /// The election round (`electionEpoch` in Apache ZooKeeper).
    pub round: i64,
    /// The sender's ensemble configuration, in `zoo.cfg.dynamic` format. `None` if the sender runs
    /// a release older than 3.5.
    pub config: Option<Bytes>,
    /// The bytes after the configuration. Apache ZooKeeper sends none and ignores them. They are
    /// encoded and decoded only if there is a configuration.
    pub extension: Bytes,
}

impl Notification {
    /// The earliest notification format version that includes the ensemble configuration.
    const VERSION: i32 = 2;

    /// Appends the encoded notification to `out`, without a length prefix.
    pub fn encode(&self, out: &mut BytesMut) {
        let state = PeerState::ALL.iter().position(|state| *state == self.state);
        out.put_i32(state.map_or(0, |state| state as i32));
        out.put_i64(self.vote.leader.0);
        out.put_i64(self.vote.zxid.0);
        out.put_i64(self.round);
        out.put_i64(self.vote.peer_epoch);
        let Some(config) = &self.config else {
            out.put_i32(1);
            return;
        };
        out.put_i32(Self::VERSION);
        out.put_u32(
            config
                .len()
                .try_into()
                .expect("configuration length fits in a u32"),
        );
        out.put_slice(config);
        out.put_slice(&self.extension);
    }

    /// Decodes a notification from a frame's payload.
    ///
    /// # Errors
    /// Fails if the payload is truncated or malformed, or if the peer state is unknown.
    pub fn decode(frame: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(frame, "Notification");
        let state = reader.int("state")?;
        let known = usize::try_from(state)
            .ok()
            .and_then(|index| PeerState::ALL.get(index));
        let state = *known.ok_or_else(|| reader.bad_value("state", state.into()))?;
        let leader = ServerId::read(&mut reader, "leader")?;
        let zxid = Zxid::read(&mut reader, "zxid")?;
        let round = reader.long("electionEpoch")?;
        // Releases before 3.4 omit `peerEpoch` and all later fields.
        let peer_epoch = if reader.remaining() == 0 {
            zxid.epoch().into()
        } else {
            reader.long("peerEpoch")?
        };
        // Like Apache ZooKeeper, read the version only if more data follows it.
        let has_config = reader.remaining() > 4 && reader.int("version")? >= Self::VERSION;
        let config = if has_config {
            reader.buffer("config")?
        } else {
            None
        };
        let extension = match config {
            Some(_) => frame.slice(frame.len() - reader.remaining()..),
            None => Bytes::new(),
        };
        Ok(Self {
            state,
            vote: Vote {
                leader,
                zxid,
                peer_epoch,
            },
            round,
            config,
            extension,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_message_is_decoded_only_when_complete() {
        let message = InitialMessage {
            version: ProtocolVersion::V2,
            sid: ServerId(3),
            addresses: vec!["10.0.0.1:3888".into(), "[::1]:3888".into()],
        };
        let mut wire = BytesMut::new();
        message.encode(&mut wire);
        for len in 0..wire.len() {
            let mut partial = BytesMut::from(&wire[..len]);
            assert_eq!(
                InitialMessage::decode(&mut partial),
                Ok(None),
                "{len} bytes"
            );
        }
        wire.put_u8(7);
        assert_eq!(InitialMessage::decode(&mut wire), Ok(Some(message)));
        assert_eq!(&wire[..], [7]);
    }

    #[test]
    fn initial_message_decoder_accepts_legacy_format_and_rejects_invalid_fields() {
        let decode = |bytes: &[i64]| {
            let bytes: Vec<_> = bytes.iter().flat_map(|value| value.to_be_bytes()).collect();
            InitialMessage::decode(&mut BytesMut::from(&bytes[..]))
        };
        let old = decode(&[2]).unwrap().unwrap();
        assert_eq!((old.sid, old.addresses.len()), (ServerId(2), 0));
        assert_eq!(decode(&[-7]).unwrap_err().field, "version");
        // An HTTP request ("GET / HT") parses as a large pre-3.5 sid.
        assert!(decode(&[0x4745_5420_2f20_4854]).unwrap().is_some());
        for length in [0, -1, 2049] {
            let error = decode(&[-65536, 2, length << 32]).unwrap_err();
            assert_eq!(error.field, "addresses");
        }
    }

    #[test]
    fn notifications_from_older_releases_are_decoded() {
        let notification = Notification {
            state: PeerState::Leading,
            vote: Vote {
                leader: ServerId(2),
                zxid: Zxid::new(3, 4),
                peer_epoch: 3,
            },
            round: 5,
            config: Some(Bytes::from_static(b"version=0")),
            extension: Bytes::new(),
        };
        let mut wire = BytesMut::new();
        notification.encode(&mut wire);
        let wire = wire.freeze();
        assert_eq!(Notification::decode(&wire), Ok(notification.clone()));
        let old = Notification {
            config: None,
            ..notification
        };
        for length in [28, 36, 40] {
            assert_eq!(
                Notification::decode(&wire.slice(..length)),
                Ok(old.clone()),
                "{length}"
            );
        }
        for length in [0, 27, 30, 42, wire.len() - 1] {
            assert!(
                Notification::decode(&wire.slice(..length)).is_err(),
                "{length}"
            );
        }
    }
}
