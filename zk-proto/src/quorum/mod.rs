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
//! * On the quorum port, the leader and a learner exchange [`QuorumPacket`]s without length
//!   prefixes. Each packet decodes to a [`QuorumMessage`].
//!
//! A [`Snap`](QuorumMessage::Snap) message is followed by a raw snapshot rather than a packet. The
//! snapshot contains the same records as a snapshot file, from the session table to the last node,
//! and ends with [`SNAPSHOT_SIGNATURE`]. Use a [`SnapshotDecoder`] to read it.
//!
//! If quorum SASL authentication is enabled, connections on both ports start with an
//! [`AuthPacket`].

mod auth;
mod election;
mod member;
mod message;
mod packet;
mod snapshot;

pub use auth::{AUTH_MAGIC, AuthPacket};
pub use election::{
    InitialMessage, MAX_NOTIFICATION_BYTES, Notification, PeerState, ProtocolVersion, ServerId,
    Vote,
};
pub use member::{MemberConfig, join_host};
pub use message::{ForwardedRequest, LearnerInfo, QuorumMessage, TouchedSession};
pub use packet::{PacketDecoder, PacketKind, QuorumPacket};
pub use snapshot::{SnapshotChunk, SnapshotDecoder};

/// The string that marks the end of a snapshot sent from the leader to a learner.
pub const SNAPSHOT_SIGNATURE: &str = "BenWasHere";
