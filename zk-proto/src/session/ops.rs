//! Request and response records for individual node operations.

use bytes::Bytes;

use crate::acl::Acl;
use crate::code::ErrorCode;
use crate::jute::{Ustring, record};
use crate::stat::Stat;

record! {
    /// A `create`, `create2` or `createContainer` request.
    pub struct CreateRequest<'a> {
        /// The path to create. In sequential modes, the server appends a sequence number.
        pub path: Ustring<'a>,
        /// The node's initial data. `None` (null) is distinct from an empty buffer.
        pub data: Option<Bytes>,
        /// The node's ACL.
        pub acl: Option<Vec<Acl>>,
        /// The [`CreateMode`](crate::CreateMode), encoded as an integer.
        pub flags: i32,
    }
}

record! {
    /// A `createTTL` request.
    pub struct CreateTtlRequest<'a> {
        /// The path to create. In sequential modes, the server appends a sequence number.
        pub path: Ustring<'a>,
        /// The node's initial data.
        pub data: Option<Bytes>,
        /// The node's ACL.
        pub acl: Option<Vec<Acl>>,
        /// The create mode, encoded as an integer. Must be one of the TTL modes (5 or 6).
        pub flags: i32,
        /// The TTL in milliseconds.
        pub ttl: i64,
    }
}

record! {
    /// A `delete` request.
    pub struct DeleteRequest<'a> {
        /// The path of the node to delete.
        pub path: Ustring<'a>,
        /// The expected data version, or -1 to match any version.
        pub version: i32,
    }
}

record! {
    /// A read request that can optionally set a watch: `exists`, `getData`, `getChildren` or
    /// `getChildren2`.
    pub struct PathWatchRequest<'a> {
        /// The path of the node to read.
        pub path: Ustring<'a>,
        /// Whether to set a one-shot watch.
        pub watch: bool,
    }
}

record! {
    /// A request that contains only a path.
    ///
    /// Used by `getACL`, `sync`, `getAllChildrenNumber` and `getEphemerals`.
    pub struct PathRequest<'a> {
        /// The node's path, or a path prefix for `getEphemerals`.
        pub path: Ustring<'a>,
    }
}

record! {
    /// A `setData` request.
    pub struct SetDataRequest<'a> {
        /// The path of the node to update.
        pub path: Ustring<'a>,
        /// The new data. `None` (null) is distinct from an empty buffer.
        pub data: Option<Bytes>,
        /// The expected data version, or -1 to match any version.
        pub version: i32,
    }
}

record! {
    /// A `setACL` request.
    pub struct SetAclRequest<'a> {
        /// The path of the node to update.
        pub path: Ustring<'a>,
        /// The new ACL.
        pub acl: Option<Vec<Acl>>,
        /// The expected ACL version, or -1 to match any version.
        pub version: i32,
    }
}

record! {
    /// A `check` operation, which asserts a node's version inside a multi.
    pub struct CheckVersionRequest<'a> {
        /// The path of the node to check.
        pub path: Ustring<'a>,
        /// The expected data version, or -1 to check only that the node exists.
        pub version: i32,
    }
}

record! {
    /// The reply to `create` or `sync`.
    pub struct PathResponse<'a> {
        /// The node's path. For a sequential node, this includes the sequence number.
        pub path: Ustring<'a>,
    }
}

record! {
    /// The reply to `create2`, `createContainer` or `createTTL`.
    pub struct CreateResponse<'a> {
        /// The path of the new node. For a sequential node, this includes the sequence number.
        pub path: Ustring<'a>,
        /// The new node's metadata.
        pub stat: Stat,
    }
}

record! {
    /// The reply to `exists`, `setData` or `setACL`.
    #[derive(Copy, Hash)]
    pub struct StatResponse {
        /// The node's metadata.
        pub stat: Stat,
    }
}

record! {
    /// The reply to `getData`.
    pub struct GetDataResponse {
        /// The node's data. `None` (null) is distinct from an empty buffer.
        pub data: Option<Bytes>,
        /// The node's metadata.
        pub stat: Stat,
    }
}

record! {
    /// The reply to `getACL`.
    pub struct AclResponse {
        /// The node's ACL. Digest hashes are masked unless the caller has `ADMIN` permission.
        pub acl: Option<Vec<Acl>>,
        /// The node's metadata.
        pub stat: Stat,
    }
}

record! {
    /// The reply to `getChildren`.
    pub struct ChildrenResponse<'a> {
        /// The names (not full paths) of the children, in no particular order.
        pub children: Option<Vec<Ustring<'a>>>,
    }
}

record! {
    /// The reply to `getChildren2`.
    pub struct Children2Response<'a> {
        /// The names (not full paths) of the children, in no particular order.
        pub children: Option<Vec<Ustring<'a>>>,
        /// The node's metadata.
        pub stat: Stat,
    }
}

record! {
    /// The reply to `getEphemerals`.
    pub struct EphemeralsResponse<'a> {
        /// The full paths of the session's ephemeral nodes.
        pub ephemerals: Option<Vec<Ustring<'a>>>,
    }
}

record! {
    /// The reply to `getAllChildrenNumber`.
    #[derive(Copy, Hash)]
    pub struct TotalResponse {
        /// The number of descendants of the node.
        pub total_number: i32,
    }
}

record! {
    /// A response that contains only a result code. It is used for error results in a multi and as
    /// the reply to `addWatch`.
    #[derive(Copy, Hash)]
    pub struct ErrorResponse {
        /// The result code.
        pub err: ErrorCode,
    }
}
