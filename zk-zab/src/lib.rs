//! How the members of a ZooKeeper ensemble agree. State machines that decide, and do nothing else: no I/O, no clock, no randomness. What they
//! say to each other is in [`zk_proto::quorum`].
//!
//! [`Member`] is one member's whole part: it finds a leader, takes its history or gives its own, and then one transaction after the other. It passes
//! on what clients ask of the leader. This is one that is alone, and what a server does for it:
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
//! let limits = Timeouts { tick: Duration::from_secs(2), init: 10, sync: 5 };
//! let alone = QuorumConfig::majority([ServerId(1)]);
//! let mut member = Member::start(now, ServerId(1), alone, "version=0".into(), limits, RecoveredState::default());
//!
//! let mut tree = Vec::new();
//! while let Some(output) = member.poll_output() {
//!     match output {
//!         // Here the disk is done at once.
//!         Output::Write(ticket, _) => member.written(now, ticket),
//!         Output::Role(Role::Leading(_)) => {
//!             // A client writes, and then wants to read what is newest.
//!             member.forward(ForwardedRequest {
//!                 session: SessionId(0x1001),
//!                 cxid: Xid(1),
//!                 op: OpCode::SET_DATA,
//!                 body: Bytes::new(),
//!                 authinfo: Some([].into()),
//!             });
//!             member.sync(now, 7);
//!         }
//!         // The leader's preparation checks the request, and makes a transaction of it.
//!         Output::Prepare { request, .. } => {
//!             let zxid = member.next_zxid().expect("it leads");
//!             let header = TxnHeader { client_id: request.session, cxid: request.cxid, zxid, time: 0, op: request.op };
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
//! [`Election`] is the first step by itself. It finds a leader among the members of an [`QuorumConfig`]. Give it what happens, and do what it says:
//!
//! ```
//! use std::time::Duration;
//! use zk_proto::quorum::ServerId;
//! use zk_zab::{Action, Candidate, Election, QuorumConfig};
//!
//! let ensemble = QuorumConfig::majority([1, 2, 3].map(ServerId));
//! let mut members = [1, 2, 3].map(|id| Election::new(ServerId(id), ensemble.clone(), "version=0".into()));
//! let now = Duration::ZERO;
//! for member in &mut members {
//!     member.look_for_leader(now, Candidate::default());
//! }
//! let mut leader = None;
//! while leader.is_none() {
//!     for from in 0..3 {
//!         while let Some(action) = members[from].poll_action() {
//!             match action {
//!                 Action::Send(to, vote) => {
//!                     let to = usize::try_from(to.0 - 1)?;
//!                     members[to].receive(now, ServerId(from as i64 + 1), &vote);
//!                 }
//!                 Action::Elected(vote) => leader = Some(vote.leader),
//!                 Action::PeerReconfigEnabled(other) => panic!("{other} changes its list of members"),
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

mod disk;
mod election;
mod election_connections;
mod history;
mod member;
mod quorum_config;

pub use disk::{Ticket, Write};
pub use election::{Action, Candidate, Election};
pub use election_connections::{ConnectionAction, ElectionConnId, ElectionConnections};
pub use history::Txn;
pub use member::{
    Counters, LearnerStats, Member, Output, QuorumConnId, RecoveredState, Role, Timeouts,
};
pub use quorum_config::{InvalidGroups, QuorumConfig};
