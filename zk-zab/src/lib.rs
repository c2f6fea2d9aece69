//! ZAB, the ZooKeeper Atomic Broadcast protocol, as sans-I/O state machines.
//!
//! **Internal:** any release may change this crate's API.
//!
//! The state machines perform no I/O, read no clock and use no randomness. The messages they
//! exchange are defined in [`zk_proto::quorum`].
//!
//! [`Member`] implements the whole protocol for one server: leader election, synchronization,
//! broadcast and reconfiguration. It also forwards client requests to the leader. This example
//! drives a single-member ensemble:
//!
//! ```
//! use std::time::Duration;
//! use bytes::{Bytes, BytesMut};
//! use zk_proto::jute::Encode;
//! use zk_proto::quorum::{ForwardedRequest, ServerId};
//! use zk_proto::txn::TxnHeader;
//! use zk_proto::{OpCode, SessionId, Xid};
//! use zk_zab::{QuorumConfig, RecoveredState, Timeouts, Member, Output, Role, Txn};
//!
//! let now = Duration::ZERO;
//! let timeouts = Timeouts::new(Duration::from_secs(2), 10, 5);
//! let quorum = QuorumConfig::majority([ServerId(1)]);
//! let recovered = RecoveredState::default();
//! let mut member = Member::start(now, ServerId(1), quorum.into(), timeouts, recovered);
//!
//! let mut tree = Vec::new();
//! while let Some(output) = member.poll_output() {
//!     match output {
//!         // A real server would write and fsync before reporting completion.
//!         Output::Write(ticket, _) => member.on_persisted(now, ticket),
//!         Output::Role(Role::Leading(_)) => {
//!             // A client sends a write, followed by a sync.
//!             member.forward(ForwardedRequest {
//!                 session: SessionId(0x1001),
//!                 cxid: Xid(1),
//!                 op: OpCode::SET_DATA,
//!                 body: Bytes::new(),
//!                 authinfo: Some([].into()),
//!             });
//!             member.sync(now, 7);
//!         }
//!         // The leader validates the request and turns it into a transaction.
//!         Output::Prepare { request, .. } => {
//!             let zxid = member.next_zxid().expect("the member is the leader");
//!             let header = TxnHeader {
//!                 client_id: request.session,
//!                 cxid: request.cxid,
//!                 zxid,
//!                 time: 0,
//!                 op: request.op,
//!             };
//!             let mut bytes = BytesMut::new();
//!             header.encode(&mut bytes);
//!             member.propose(Txn { zxid, bytes: bytes.freeze() });
//!         }
//!         Output::Deliver(txn) => tree.push(txn),
//!         Output::Synced(token) => assert_eq!((token, tree.len()), (7, 1)),
//!         _ => {}
//!     }
//! }
//! assert_eq!(tree.len(), 1);
//! ```
//!
//! [`Election`] implements leader election on its own. A [`QuorumConfig`] defines the voters. Pass
//! events to the election and execute the actions that it returns:
//!
//! ```
//! use std::time::Duration;
//! use zk_proto::quorum::ServerId;
//! use zk_zab::{Action, Candidate, Election, QuorumConfig};
//!
//! let ids = [1, 2, 3].map(ServerId);
//! let quorum = QuorumConfig::majority(ids);
//! let mut members = ids.map(|id| Election::new(id, quorum.clone().into()));
//! let now = Duration::ZERO;
//! for member in &mut members {
//!     member.look_for_leader(now, Candidate::default());
//! }
//! let mut leader = None;
//! while leader.is_none() {
//!     for from in 0..3 {
//!         while let Some(action) = members[from].poll_action() {
//!             match action {
//!                 Action::Send(to, notification) => {
//!                     let to = usize::try_from(to.0 - 1)?;
//!                     members[to].on_notification(now, ids[from], &notification);
//!                 }
//!                 Action::Elected(vote) => leader = Some(vote.leader),
//!             }
//!         }
//!     }
//!     for member in &mut members {
//!         member.tick(now + Duration::from_millis(200));
//!     }
//! }
//! assert_eq!(leader, Some(ServerId(3)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::match_bool))]

mod disk;
mod election;
mod election_connections;
mod epoch;
mod epoch_ends;
mod history;
mod member;
mod membership;
mod origin;
mod quorum_config;

pub use disk::{Ticket, Write};
pub use election::{Action, Candidate, Election};
pub use election_connections::{ConnectionAction, ElectionConnId, ElectionConnections};
pub use epoch::Epoch;
pub use epoch_ends::EpochEnds;
pub use history::Txn;
pub use member::{
    Counters, EndReason, LearnerStats, Member, Output, QuorumConnId, RecoveredState, Role,
    SyncStage, Timeouts,
};
pub use membership::{Membership, ReconfigError};
pub use origin::{EnsembleId, Origin};
pub use quorum_config::{InvalidConfig, QuorumConfig};
pub use zk_proto::quorum::{MemberConfig, join_host};
