//! Node metadata, in its client-visible and persisted forms.

use crate::ids::{SessionId, Zxid};
use crate::jute::record;

record! {
    /// A node's metadata as returned to clients (68 bytes on the wire).
    #[derive(Copy, Hash)]
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
    #[doc(alias = "ZnodeStat")]
    pub struct Stat {
        /// The zxid of the transaction that created the node.
        pub czxid: Zxid,
        /// The zxid of the transaction that last modified the node's data.
        pub mzxid: Zxid,
        /// The time the node was created, in milliseconds since the Unix epoch. It is taken from
        /// the leader's clock.
        pub ctime: i64,
        /// The time the node's data was last modified, in milliseconds since the Unix epoch. It is
        /// taken from the leader's clock.
        pub mtime: i64,
        /// The number of changes to the node's data. Wraps on overflow.
        pub version: i32,
        /// The number of child creations and deletions. Wraps on overflow.
        pub cversion: i32,
        /// The number of changes to the node's ACL. Wraps on overflow.
        pub aversion: i32,
        /// The owning session of an ephemeral node; 0 for persistent, container and TTL nodes.
        pub ephemeral_owner: SessionId,
        /// The length of the node's data in bytes; 0 if the data is null.
        pub data_length: i32,
        /// The number of direct children.
        pub num_children: i32,
        /// The zxid of the transaction that last created or deleted a child.
        pub pzxid: Zxid,
    }
}

record! {
    /// A node's metadata as stored in a snapshot (60 bytes).
    #[derive(Copy, Hash)]
    pub struct StatPersisted {
        /// The zxid of the transaction that created the node.
        pub czxid: Zxid,
        /// The zxid of the transaction that last modified the node's data.
        pub mzxid: Zxid,
        /// The creation time in milliseconds since the Unix epoch.
        pub ctime: i64,
        /// The time of the last data change in milliseconds since the Unix epoch.
        pub mtime: i64,
        /// The data version.
        pub version: i32,
        /// The total number of children created under this node.
        ///
        /// This differs from the `cversion` reported to clients, which also counts deletions and is
        /// computed as `2 * cversion - num_children`.
        pub cversion: i32,
        /// The ACL version.
        pub aversion: i32,
        /// The encoded [`EphemeralOwner`](crate::create_mode::EphemeralOwner).
        pub ephemeral_owner: i64,
        /// The zxid of the transaction that last created or deleted a child.
        pub pzxid: Zxid,
    }
}
