//! Request and reply headers.

use crate::code::{ErrorCode, OpCode};
use crate::ids::{Xid, Zxid};
use crate::jute::record;

record! {
    /// The header that precedes every request.
    #[derive(Copy, Hash)]
    pub struct RequestHeader {
        /// The client-assigned request id.
        pub xid: Xid,
        /// The request type.
        pub op: OpCode,
    }
}

record! {
    /// The header that precedes every reply and watch event.
    #[derive(Copy, Hash)]
    pub struct ReplyHeader {
        /// The xid of the request, or a reserved xid.
        pub xid: Xid,
        /// The zxid of the last transaction that the server processed before sending this reply.
        pub zxid: Zxid,
        /// The result code. A reply with a nonzero code normally has no body.
        pub err: ErrorCode,
    }
}
