//! The client protocol: handshake, headers, operations, multi, watches and authentication.
//!
//! A request frame consists of a [`RequestHeader`] and a body whose type depends on the opcode (see
//! [`Request`]). A reply frame consists of a [`ReplyHeader`] and, if the error code is 0, a
//! response body. The two handshake frames have no header.

mod auth;
mod connect;
mod header;
mod multi;
mod ops;
mod reconfig;
mod request;
mod watch;

pub use auth::{AuthPacket, ClientInfo, SaslRequest, SaslResponse, Secret, WhoAmIResponse};
pub use connect::{ConnectRequest, ConnectResponse, SessionPassword};
pub use header::{ReplyHeader, RequestHeader};
pub use multi::{
    MultiHeader, MultiOp, MultiRequest, MultiResponse, MultiResult, QUORUM_HEARTBEAT,
    put_multi_end, put_multi_op,
};
pub use ops::{
    AclResponse, CheckVersionRequest, Children2Response, ChildrenResponse, CreateRequest,
    CreateResponse, CreateTtlRequest, DeleteRequest, EphemeralsResponse, ErrorResponse,
    GetDataResponse, PathRequest, PathResponse, PathWatchRequest, SetAclRequest, SetDataRequest,
    StatResponse, TotalResponse,
};
pub use reconfig::ReconfigRequest;
pub use request::{Request, Response};
pub use watch::{
    AddWatchMode, AddWatchRequest, EventType, KeeperState, SetWatches, SetWatches2, WatcherEvent,
    WatcherType, WatcherTypeRequest,
};
