//! What a member needs of the network to the others, whether that is a [`MemoryTransport`](super::memory_transport::MemoryTransport) in this process or sockets.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use zk_zab::QuorumConnId;

use super::inbox::Inbox;
use crate::pipeline::Command;

/// Somebody who wants a connection to the member's quorum port, by a number that is used once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct AcceptId(pub(super) u64);

/// The election port and the quorum port of one member, and its connections to those of the others.
pub(crate) trait PeerTransport: Debug + Send + Sync {
    /// The member begins, and finds there what the others say.
    fn join(&self) -> io::Result<Arc<Inbox>>;

    /// Does what the member wants, in order. Other members' business and files are none of this.
    fn execute(&self, commands: &mut dyn Iterator<Item = Command>);

    /// The member accepts a connection, with this number.
    fn accept(&self, conn_id: QuorumConnId, accept_id: AcceptId);

    /// The member has read a piece of an image: the next one can come.
    fn ack_snapshot_chunk(&self, conn_id: QuorumConnId);

    /// The member ends, and all its connections.
    fn leave(&self);
}
