//! Tracks which operations the server supports.
//!
//! The protocol has no version negotiation. A server replies to an unknown opcode with
//! `Unimplemented` and closes the connection, which fails every other request in flight. To limit
//! the damage:
//!
//! * The first request that needs ZooKeeper 3.6 or later is sent alone.
//! * After a rejection, the client reconnects to the same host and fails such requests locally.
//! * Upgrading a server restarts it, so the client forgets the rejection when it loses a connection
//!   for any other reason. It therefore notices a rolling upgrade without polling.
//!
//! ClickHouse Keeper gets only basic reads. It ends a session before its timeout when a server
//! shuts down, which breaks mutual exclusion, and its recursive watches report the wrong path. It
//! also ends the session without a reply on an opcode that is turned off, so it cannot be probed.

use zk_proto::OpCode;

use super::event::{ReplyTo, Time};
use super::{Phase, SessionCore};
use crate::server_version::ServerVersion;

/// The reads that ClickHouse Keeper serves without a feature flag.
const KEEPER_READS: [OpCode; 6] = [
    OpCode::EXISTS,
    OpCode::GET_ACL,
    OpCode::GET_CHILDREN,
    OpCode::GET_CHILDREN2,
    OpCode::GET_DATA,
    OpCode::SYNC,
];

pub(super) const KEEPER_REASON: &str = "the server is ClickHouse Keeper, which is unsupported \
    because it can end a lock holder's session early, misreports recursive watches and disconnects \
    on some requests; only basic reads work, so use Apache ZooKeeper 3.6 or later";

#[derive(Debug)]
pub(super) struct Capabilities {
    /// Whether the latest handshake was with ClickHouse Keeper.
    pub(super) is_keeper: bool,
    /// The newest release that the server is assumed to run.
    confirmed: ServerVersion,
    /// The opcodes that the server has rejected.
    missing: Vec<OpCode>,
    /// The number of consecutive connections on which persistent watches could not be restored.
    rejected_restores: usize,
}

impl Capabilities {
    pub(super) fn new() -> Self {
        Self {
            is_keeper: false,
            confirmed: ServerVersion::V3_5,
            missing: Vec::new(),
            rejected_restores: 0,
        }
    }

    /// Returns whether the server is known to lack `op`.
    pub(super) fn lacks(&self, op: OpCode) -> bool {
        if self.is_keeper {
            return !KEEPER_READS.contains(&op);
        }
        self.missing.iter().any(|missing| {
            // Other implementations provide only some 3.5 operations, such as `create2` without
            // containers, so a missing one implies nothing about the rest.
            let version = ServerVersion::required_for(*missing);
            *missing == op
                || version > Some(ServerVersion::V3_5) && ServerVersion::required_for(op) >= version
        })
    }

    /// Returns whether `op` is newer than every operation that a server has accepted.
    pub(super) fn is_unconfirmed(&self, op: OpCode) -> bool {
        ServerVersion::required_for(op) > Some(self.confirmed)
    }

    /// Records that the server recognized `op`.
    pub(super) fn on_supported(&mut self, op: OpCode) {
        if let Some(version) = ServerVersion::required_for(op) {
            self.confirmed = self.confirmed.max(version);
        }
        if op == OpCode::SET_WATCHES2 {
            self.rejected_restores = 0;
        }
    }

    /// Forgets the rejections, because the next server may be newer.
    pub(super) fn on_connection_lost(&mut self) {
        self.missing.clear();
    }
}

impl<S: ReplyTo> SessionCore<S> {
    /// Handles the server's rejection of an opcode that it does not know.
    ///
    /// The server is about to close the connection. Closing it first keeps queued requests from
    /// being sent and lost.
    pub(super) fn on_unsupported(&mut self, now: Time, op: OpCode, required: ServerVersion) {
        let Phase::Connected { host, .. } = self.phase else {
            return;
        };
        let reason =
            format!("the server does not support {op}, which requires ZooKeeper {required}");
        tracing::info!(session_id = %self.session_id(), "{reason}; reconnecting");
        let capabilities = &mut self.capabilities;
        if capabilities.confirmed >= required {
            capabilities.confirmed = ServerVersion::V3_5;
        }
        if op == OpCode::SET_WATCHES2 {
            // Another server accepted these watches, so try every host before giving them up.
            capabilities.rejected_restores += 1;
            if capabilities.rejected_restores < self.rotation.host_count() {
                return self.drop_connection(now, reason.into());
            }
            capabilities.rejected_restores = 0;
        }
        let mut missing = std::mem::take(&mut capabilities.missing);
        missing.push(op);
        self.rotation.on_success();
        self.rotation.prefer(host);
        self.drop_connection(now, reason.into());
        self.capabilities.missing = missing;
    }
}
