//! What the members of an ensemble send each other: votes on the election port, and the packets between a leader and its learners on the
//! quorum port.
//!
//! ```
//! use bytes::BytesMut;
//! use zk_proto::Zxid;
//! use zk_proto::quorum::{PacketDecoder, QuorumMessage};
//!
//! let mut wire = BytesMut::new();
//! QuorumMessage::Commit(Zxid::new(1, 7)).encode(&mut wire);
//!
//! let packet = PacketDecoder::new(1024).decode(&mut wire)?.expect("it is whole");
//! assert_eq!(QuorumMessage::from_packet(&packet)?, QuorumMessage::Commit(Zxid::new(1, 7)));
//! # Ok::<(), zk_proto::DecodeError>(())
//! ```
//!
//! | port | first | then |
//! |---|---|---|
//! | election | whoever dials sends a [`InitialMessage`] | both send a [`Notification`] in a [frame](crate::frame) for each vote |
//! | quorum | nothing | both send [`QuorumPacket`]s, one after the other, whose meaning is a [`QuorumMessage`] |
//!
//! Behind a [`Snap`](QuorumMessage::Snap) follows the image of the tree, which is no packet: the records of a snapshot file from its sessions
//! to its last node, and [`SNAPSHOT_SIGNATURE`]. An [`SnapshotDecoder`] finds its end. With SASL between members an [`AuthPacket`] is the first thing on either port.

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

/// The string behind the image of a tree.
pub const SNAPSHOT_SIGNATURE: &str = "BenWasHere";
