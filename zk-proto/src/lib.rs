//! Encoders and decoders for the wire and disk formats of Apache ZooKeeper 3.8 to 3.10.
//!
//! **Internal:** any release may change this crate's API, except for what `zk-client` re-exports.
//!
//! To connect to a server, use the `zk-client` crate instead.
//!
//! ```
//! use bytes::BytesMut;
//! use zk_proto::frame::{FrameDecoder, begin_frame, end_frame};
//! use zk_proto::jute::{Decode, Encode, Reader};
//! use zk_proto::session::ConnectRequest;
//!
//! let mut wire = BytesMut::new();
//! let mark = begin_frame(&mut wire);
//! ConnectRequest { timeout: 10_000, ..Default::default() }.encode(&mut wire);
//! end_frame(&mut wire, mark);
//!
//! let frame = FrameDecoder::new(1024).decode(&mut wire)?.expect("frame is complete");
//! let request = ConnectRequest::decode(&mut Reader::new(&frame, "ConnectRequest"))?;
//! assert_eq!(request.timeout, 10_000);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Overview
//!
//! * [`frame`] splits a byte stream into length-prefixed frames and builds new ones.
//! * [`session`] defines the client protocol; [`session::Request`] covers every request type.
//! * [`txn`] defines transaction log and snapshot records; [`txn::decode_txn`] decodes a log entry.
//! * [`quorum`] defines the leader election and ZAB messages exchanged within an ensemble.
//! * [`ZPath`], [`ZPathBuf`] and [`zpath!`] validate, join and split node paths.
//! * [`Stat`] holds a node's metadata; [`StatPersisted`] is the form stored in snapshots.
//! * [`Acl`], [`Id`] and [`Perms`] describe access control lists (ACLs).
//! * [`quota`] parses and formats the data of quota nodes.
//! * [`properties`] parses server and client configuration files.
//! * [`OpCode`] and [`ErrorCode`] identify operations and errors.
//!
//! Decoding never copies node data: strings borrow from the frame, and buffers share its memory.
//! Unknown codes are preserved rather than rejected. No input can cause a panic or an allocation
//! larger than the frame. The crate performs no I/O and never reads a clock.
//!
//! The `serde` feature implements `Serialize` and `Deserialize` for ids, paths, ACLs, codes and
//! [`Stat`]. In human-readable formats, zxids and session ids are hexadecimal strings, because many
//! JSON parsers round 64-bit integers.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::match_bool))]

pub mod acl;
pub mod code;
pub mod create_mode;
pub mod error;
pub mod frame;
pub mod ids;
pub mod jute;
pub mod path;
pub mod properties;
pub mod quorum;
pub mod quota;
pub mod session;
pub mod stat;
mod text;
pub mod txn;

pub use acl::{Acl, Id, Perms};
pub use code::{ErrorCode, OpCode};
pub use create_mode::{CreateMode, EphemeralOwner};
pub use error::{DecodeError, DecodeErrorKind};
pub use ids::{SessionId, Xid, Zxid};
pub use path::{PathError, PathErrorKind, ZPath, ZPathBuf};
pub use stat::{Stat, StatPersisted};
pub use text::ParseError;
