//! Remembering that a client can read the nodes that it creates, which saves a round trip.

use zk_client::__private::ClientExt as _;
use zk_proto::Acl;

use crate::contender::wait_queue::WaitQueue;
use crate::sync::Mutex;
use crate::znode::child_path;

/// The last ACL under which a client has read a contender node of its own.
#[derive(Debug, Default)]
struct ReadableAcl(Mutex<Option<Vec<Acl>>>);

impl WaitQueue {
    /// Returns whether the client is known to be allowed to read its nodes in this queue.
    pub(super) fn can_read_own_nodes(&self) -> bool {
        let acl = Some(self.node_acl());
        *self.client.extension::<ReadableAcl>().0.lock() == acl
    }

    pub(super) fn on_own_node_read(&self) {
        let acl = Some(self.node_acl());
        *self.client.extension::<ReadableAcl>().0.lock() = acl;
    }

    fn node_acl(&self) -> Vec<Acl> {
        let path = child_path(self.path(), self.rules.lock_name());
        self.client.default_acl(&path)
    }
}
