//! The mapping from opcodes to request and response records.

use bytes::{Bytes, BytesMut};

use super::{
    AclResponse, AddWatchRequest, AuthPacket, CheckVersionRequest, Children2Response,
    ChildrenResponse, CreateRequest, CreateResponse, CreateTtlRequest, DeleteRequest,
    EphemeralsResponse, ErrorResponse, GetDataResponse, MultiRequest, MultiResponse, PathRequest,
    PathResponse, PathWatchRequest, ReconfigRequest, SaslRequest, SaslResponse, SetAclRequest,
    SetDataRequest, SetWatches, SetWatches2, StatResponse, TotalResponse, WatcherTypeRequest,
    WhoAmIResponse,
};
use crate::code::OpCode;
use crate::error::DecodeError;
use crate::jute::{Decode, Encode, Reader};

macro_rules! bodies {
    ($(#[$meta:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident($($op:ident)|+, $record:ty);)* } empty { $($empty:ident)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum $name<'a> {
            $($(#[$doc])* $variant($record),)*
            /// An empty body, used by operations such as `ping` that carry no data.
            Empty,
            /// The raw body of an operation with an unknown opcode.
            Unknown(Bytes),
        }

        impl<'a> $name<'a> {
            /// Decodes the body for opcode `op`.
            ///
            /// Trailing bytes are left unread, matching the behavior of ZooKeeper servers.
            ///
            /// # Errors
            /// Fails if the body is truncated or malformed.
            pub fn decode(op: OpCode, reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
                Ok(match op {
                    $($(OpCode::$op)|+ => Self::$variant(Decode::decode(reader)?),)*
                    $(OpCode::$empty)|* => Self::Empty,
                    _ => Self::Unknown(reader.rest()),
                })
            }
        }

        impl Encode for $name<'_> {
            fn encode(&self, out: &mut BytesMut) {
                match self {
                    $(Self::$variant(record) => record.encode(out),)*
                    Self::Empty => {}
                    Self::Unknown(bytes) => out.extend_from_slice(bytes),
                }
            }
        }
    };
}

bodies! {
    /// The body of a request.
    ///
    /// Several opcodes share a record type, so the variant alone does not identify the operation.
    ///
    /// ```
    /// use bytes::{Bytes, BytesMut};
    /// use zk_proto::jute::{Decode, Encode, Reader};
    /// use zk_proto::session::{PathWatchRequest, Request, RequestHeader};
    /// use zk_proto::{OpCode, Xid};
    ///
    /// let mut frame = BytesMut::new();
    /// RequestHeader { xid: Xid(1), op: OpCode::GET_DATA }.encode(&mut frame);
    /// PathWatchRequest { path: "/a".into(), watch: true }.encode(&mut frame);
    ///
    /// let frame = frame.freeze();
    /// let mut reader = Reader::new(&frame, "Request");
    /// let header = RequestHeader::decode(&mut reader)?;
    /// let request = Request::decode(header.op, &mut reader)?;
    /// let Request::PathWatch(get_data) = request else { unreachable!() };
    /// assert_eq!(get_data.path.as_str(), Some("/a"));
    /// # Ok::<(), zk_proto::DecodeError>(())
    /// ```
    Request {
        /// A `create`, `create2` or `createContainer` request.
        Create(CREATE | CREATE2 | CREATE_CONTAINER, CreateRequest<'a>);
        /// A `createTTL` request.
        CreateTtl(CREATE_TTL, CreateTtlRequest<'a>);
        /// A `delete` request.
        Delete(DELETE, DeleteRequest<'a>);
        /// An `exists`, `getData`, `getChildren` or `getChildren2` request.
        PathWatch(EXISTS | GET_DATA | GET_CHILDREN | GET_CHILDREN2, PathWatchRequest<'a>);
        /// A `getACL`, `sync`, `getEphemerals`, `getAllChildrenNumber` or `deleteContainer`
        /// request.
        Path(GET_ACL | SYNC | GET_EPHEMERALS | GET_ALL_CHILDREN_NUMBER | DELETE_CONTAINER, PathRequest<'a>);
        /// A `setData` request.
        SetData(SET_DATA, SetDataRequest<'a>);
        /// A `setACL` request.
        SetAcl(SET_ACL, SetAclRequest<'a>);
        /// A `check` request.
        Check(CHECK, CheckVersionRequest<'a>);
        /// A `multi` or `multiRead` request.
        Multi(MULTI | MULTI_READ, MultiRequest<'a>);
        /// A `reconfig` request.
        Reconfig(RECONFIG, ReconfigRequest<'a>);
        /// A `checkWatches` or `removeWatches` request.
        WatcherType(CHECK_WATCHES | REMOVE_WATCHES, WatcherTypeRequest<'a>);
        /// An `auth` request.
        Auth(AUTH, AuthPacket<'a>);
        /// A `setWatches` request.
        SetWatches(SET_WATCHES, SetWatches<'a>);
        /// A `setWatches2` request.
        SetWatches2(SET_WATCHES2, SetWatches2<'a>);
        /// A `sasl` request.
        Sasl(SASL, SaslRequest);
        /// An `addWatch` request.
        AddWatch(ADD_WATCH, AddWatchRequest<'a>);
    } empty { PING CLOSE_SESSION WHO_AM_I }
}

bodies! {
    /// The body of a successful reply, whose type depends on the request's opcode.
    Response {
        /// The reply to `create` or `sync`.
        Path(CREATE | SYNC, PathResponse<'a>);
        /// The reply to `create2`, `createContainer` or `createTTL`.
        Create(CREATE2 | CREATE_CONTAINER | CREATE_TTL, CreateResponse<'a>);
        /// The reply to `exists`, `setData` or `setACL`.
        Stat(EXISTS | SET_DATA | SET_ACL, StatResponse);
        /// The reply to `getData` or `reconfig`.
        Data(GET_DATA | RECONFIG, GetDataResponse);
        /// The reply to `getACL`.
        Acl(GET_ACL, AclResponse);
        /// The reply to `getChildren`.
        Children(GET_CHILDREN, ChildrenResponse<'a>);
        /// The reply to `getChildren2`.
        Children2(GET_CHILDREN2, Children2Response<'a>);
        /// The reply to `multi` or `multiRead`.
        Multi(MULTI | MULTI_READ, MultiResponse<'a>);
        /// The reply to `sasl`.
        Sasl(SASL, SaslResponse);
        /// The reply to `getEphemerals`.
        Ephemerals(GET_EPHEMERALS, EphemeralsResponse<'a>);
        /// The reply to `getAllChildrenNumber`.
        Total(GET_ALL_CHILDREN_NUMBER, TotalResponse);
        /// The reply to `addWatch`.
        Error(ADD_WATCH, ErrorResponse);
        /// The reply to `whoAmI`.
        WhoAmI(WHO_AM_I, WhoAmIResponse<'a>);
    } empty { DELETE PING CHECK_WATCHES REMOVE_WATCHES AUTH SET_WATCHES SET_WATCHES2 CLOSE_SESSION DELETE_CONTAINER CHECK }
}
