//! The interface that ensemble members use to communicate with each other.
//!
//! There are two implementations: a TCP transport and the in-process
//! `MemoryTransport`.

use std::fmt::Debug;
use std::sync::Arc;

use tokio::runtime::Handle;
use zk_zab::QuorumConnId;

use super::inbox::{AcceptId, Inbox};
use crate::engine::Command;

/// A transport that manages a member's election port, quorum port and peer connections.
pub(crate) trait PeerTransport: Debug + Send + Sync {
    /// Returns whether the runtime needs an I/O driver, which takes several file descriptors.
    fn uses_sockets(&self) -> bool;

    /// Starts the transport on `runtime` and returns the inbox that receives peer events.
    fn join(&self, runtime: &Handle) -> Arc<Inbox>;

    /// Executes network commands in order. Other commands, such as disk writes, are ignored.
    fn execute(&self, commands: &mut dyn Iterator<Item = Command>);

    /// Accepts the pending connection `accept_id` and assigns it `conn_id`.
    fn accept(&self, conn_id: QuorumConnId, accept_id: AcceptId);

    /// Acknowledges a snapshot chunk, which lets the transport deliver the next one.
    fn ack_snapshot_chunk(&self, conn_id: QuorumConnId);

    /// Stops the transport and closes all its connections.
    fn leave(&self);
}
