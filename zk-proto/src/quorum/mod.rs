//! The server-to-server protocols: leader election and ZAB replication.
//!
//! ```
//! use bytes::BytesMut;
//! use zk_proto::Zxid;
//! use zk_proto::quorum::{PacketDecoder, QuorumMessage};
//!
//! let mut wire = BytesMut::new();
//! QuorumMessage::Commit(Zxid::new(1, 7)).encode(&mut wire);
//!
//! let packet = PacketDecoder::new(1024).decode(&mut wire)?.expect("packet is complete");
//! assert_eq!(QuorumMessage::from_packet(&packet)?, QuorumMessage::Commit(Zxid::new(1, 7)));
//! # Ok::<(), zk_proto::DecodeError>(())
//! ```
//!
//! * On the election port, the connecting peer first sends an [`InitialMessage`]. Both peers then
//!   send each vote as a [`Notification`] in a [frame](crate::frame).
//! * On the quorum port, the leader and a learner exchange unframed [`QuorumPacket`]s, each of
//!   which decodes to a [`QuorumMessage`].
//!
//! A [`Snap`](QuorumMessage::Snap) message is followed by a raw snapshot rather than a packet. It
//! contains the records of a snapshot file, from the session table to the last node, followed by
//! [`SNAPSHOT_SIGNATURE`]. Use a [`SnapshotDecoder`] to find where it ends.
//!
//! If quorum SASL authentication is enabled, connections on both ports start with an
//! [`AuthPacket`].

mod auth;
mod election;
mod message;
mod packet;
mod snapshot;

pub use auth::{AUTH_MAGIC, AuthPacket};
pub use election::{
    InitialMessage, MAX_NOTIFICATION_BYTES, Notification, PeerState, ProtocolVersion, ServerId,
    Vote,
};
pub use message::{ForwardedRequest, LearnerInfo, QuorumMessage, TouchedSession};
pub use packet::{PacketDecoder, PacketKind, QuorumPacket};
pub use snapshot::{SnapshotChunk, SnapshotDecoder};

/// The string that terminates the snapshot sent after a SNAP packet.
pub const SNAPSHOT_SIGNATURE: &str = "BenWasHere";
