//! The election port: who dials says who it is, and then both sides tell each other their votes.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::error::{DecodeError, DecodeErrorKind};
use crate::ids::{Zxid, newtype_field};
use crate::jute::{Field, Reader};

/// The longest frame that Apache ZooKeeper accepts on this port, in bytes.
pub const MAX_NOTIFICATION_BYTES: usize = 512 << 10;

/// The longest list of addresses in a greeting, in bytes.
const MAX_ADDRESS_LIST_BYTES: usize = 2048;

/// The number of a member, as in its file `myid`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct ServerId(pub i64);

impl ServerId {
    /// Nobody: what those say who have no vote.
    pub const NONE: Self = Self(i64::MIN);
}

impl fmt::Display for ServerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

newtype_field!(ServerId, i64);

/// How a greeting is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ProtocolVersion {
    /// One address: what every release since 3.5 understands.
    #[default]
    V1,
    /// Several addresses with bars between them; only where all members have `multiAddress.enabled`.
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

/// The first thing that whoever dials says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMessage {
    /// How it is written.
    pub version: ProtocolVersion,
    /// Who dials.
    pub sid: ServerId,
    /// Where it can be dialled back: `host:port`. Empty from releases before 3.5.
    pub addresses: Vec<String>,
}

impl InitialMessage {
    /// Appends it to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        if self.addresses.is_empty() {
            // As releases before 3.5 do.
            out.put_i64(self.sid.0);
            return;
        }
        out.put_i64(self.version.wire_value());
        out.put_i64(self.sid.0);
        let addresses = self.addresses.join("|");
        out.put_u32(addresses.len().try_into().expect("addresses are short"));
        out.put_slice(addresses.as_bytes());
    }

    /// Takes a greeting off the front of `buffer`; `None` when it has not arrived whole.
    ///
    /// # Errors
    /// When it is none, or its addresses are longer than 2048 bytes.
    pub fn decode(buffer: &mut BytesMut) -> Result<Option<Self>, DecodeError> {
        let error = |field, offset, value| DecodeError {
            record: "Greeting",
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
            // Releases before 3.5 say who they are, and nothing else.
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

/// What a member is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum PeerState {
    /// It looks for a leader.
    #[default]
    Looking,
    /// It follows one.
    Following,
    /// It leads.
    Leading,
    /// It follows one, and has no vote.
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

/// Whom a member wants to lead, or knows to lead, and why that one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Vote {
    /// The leader.
    pub leader: ServerId,
    /// The last transaction in the leader's log.
    pub zxid: Zxid,
    /// The leader's epoch.
    pub peer_epoch: i64,
}

/// A vote, with the round in which it was given.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Notification {
    /// What the sender is doing.
    pub state: PeerState,
    /// Its vote.
    pub vote: Vote,
    /// The round of the election.
    pub round: i64,
    /// The members as the sender knows them, in the text form of `zoo.cfg.dynamic`; `None` from releases before 3.5.
    pub config: Option<Bytes>,
}

impl Notification {
    /// The number of the form with a configuration.
    const VERSION: i32 = 2;

    /// Appends the content of a frame to `out`.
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
        out.put_u32(config.len().try_into().expect("a configuration is short"));
        out.put_slice(config);
    }

    /// Reads the content of a frame.
    ///
    /// # Errors
    /// When it is none.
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
        // Releases before 3.4 end here.
        let peer_epoch = if reader.remaining() == 0 {
            zxid.epoch().into()
        } else {
            reader.long("peerEpoch")?
        };
        // Java reads no version where nothing stands behind it.
        let has_config = reader.remaining() > 4 && reader.int("version")? >= Self::VERSION;
        Ok(Self {
            state,
            vote: Vote {
                leader,
                zxid,
                peer_epoch,
            },
            round,
            config: if has_config {
                reader.buffer("config")?
            } else {
                None
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_message_decodes_only_when_complete() {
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
    fn initial_message_accepts_legacy_form_and_rejects_bad_fields() {
        let decode = |bytes: &[i64]| {
            let bytes: Vec<_> = bytes.iter().flat_map(|value| value.to_be_bytes()).collect();
            InitialMessage::decode(&mut BytesMut::from(&bytes[..]))
        };
        let old = decode(&[2]).unwrap().unwrap();
        assert_eq!((old.sid, old.addresses.len()), (ServerId(2), 0));
        assert_eq!(decode(&[-7]).unwrap_err().field, "version");
        // "GET / HT" is a large number.
        assert!(decode(&[0x4745_5420_2f20_4854]).unwrap().is_some());
        for length in [0, -1, 2049] {
            let error = decode(&[-65536, 2, length << 32]).unwrap_err();
            assert_eq!(error.field, "addresses");
        }
    }

    #[test]
    fn legacy_notifications_decode() {
        let notification = Notification {
            state: PeerState::Leading,
            vote: Vote {
                leader: ServerId(2),
                zxid: Zxid::new(3, 4),
                peer_epoch: 3,
            },
            round: 5,
            config: Some(Bytes::from_static(b"version=0")),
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
