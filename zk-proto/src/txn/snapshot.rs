//! The records in a snapshot file. A snapshot contains sessions, ACLs, nodes and a digest, in that
//! order.

use bytes::Bytes;

use crate::acl::Acl;
use crate::ids::{SessionId, Zxid};
use crate::jute::{Ustring, record};
use crate::stat::StatPersisted;

record! {
    /// An entry in a snapshot's session table.
    #[derive(Copy, Hash)]
    pub struct SessionEntry {
        /// The session id.
        pub id: SessionId,
        /// The session timeout in milliseconds.
        pub timeout: i32,
    }
}

record! {
    /// An entry in a snapshot's ACL table. Nodes refer to these entries by id.
    pub struct AclEntry {
        /// The ACL id. The id -1 stands for `OPEN_ACL_UNSAFE` and never appears in the table.
        pub id: i64,
        /// The ACL.
        pub acl: Option<Vec<Acl>>,
    }
}

record! {
    /// A node in a snapshot.
    ///
    /// Parents precede their children. The root has an empty path, and the path `/` marks the end
    /// of the tree.
    pub struct NodeEntry<'a> {
        /// The node's full path.
        pub path: Ustring<'a>,
        /// The node's data.
        pub data: Option<Bytes>,
        /// The id of the node's ACL in the ACL table.
        pub acl_id: i64,
        /// The node's metadata.
        pub stat: StatPersisted,
    }
}

record! {
    /// The digest of the data tree, taken after all nodes were written to the snapshot.
    #[derive(Copy, Hash)]
    pub struct SnapshotDigest {
        /// The zxid of the last transaction included in the digest, or 0 if there is none.
        pub zxid: Zxid,
        /// The digest format version, currently 2.
        pub version: i32,
        /// The sum of all node digests.
        pub digest: i64,
    }
}
